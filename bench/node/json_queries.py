"""Measures the CPU time of Dynamo's own `/query`, at a node and at Dynamo's indexer.

cargo build --release --bin kvindex
KVINDEX_BIN=target/release/kvindex testing/e2e/python -m bench.node.json_queries

Both follow the same 64 engines. All hold the prompt's first 2,048 tokens, and one holds all of it. Fails if an answer is
wrong.
"""

import http.client
import json
import os
import random
import time
from statistics import median

from bench.node.dynamo import (
    DYNAMO,
    MODEL,
    DynamoIndexer,
    batch,
    matched_tokens,
    register_engines,
    stored,
)
from bench.report import print_results
from rig import processes
from rig.node import Node
from rig.processes import cpu_seconds, until
from rig.publisher import BLOCK_SIZE, Publisher

ENGINES = 64
SHARED_TOKENS = 2048
# The calls in a round, by the prompt's length.
CALLS = {4096: 500, 100_000: 100}
# The pauses between two calls. A server that has slept needs more CPU time for a call.
PAUSES_MS = [0, 1]
ROUNDS = 5

dice = random.Random(1)
# Tokenizers give small ids to frequent words, so the ids of a text have two to six digits.
TOKENS = [int(10 * 15_000 ** dice.random()) for _ in range(max(CALLS))]


def publish_prefix(publisher, engine, length):
    hashes = list(range(1, length // BLOCK_SIZE + 1))
    publisher.send_payload(engine, batch([stored(hashes, None, TOKENS[:length])]))


def cpu_ms_per_call(server, length, pause_ms):
    query = json.dumps({"model_name": MODEL, "token_ids": TOKENS[:length]}).encode()
    connection = http.client.HTTPConnection(server.address)
    before = cpu_seconds(server.process)
    for _ in range(CALLS[length]):
        connection.request(
            "POST", "/query", query, {"content-type": "application/json"}
        )
        matches = json.load(connection.getresponse())["instances"].values()
        assert len(matches) == ENGINES
        assert max(match["longest_matched"] for match in matches) == length
        if pause_ms:
            time.sleep(pause_ms / 1000)
    connection.close()
    return 1000 * (cpu_seconds(server.process) - before) / CALLS[length]


def measure(node, dynamo, length, pause_ms):
    ours = []
    theirs = []
    for _ in range(ROUNDS):
        ours.append(cpu_ms_per_call(node, length, pause_ms))
        theirs.append(cpu_ms_per_call(dynamo, length, pause_ms))
    ratios = [one / other for one, other in zip(ours, theirs, strict=True)]
    return {
        "tokens": length,
        "pause, ms": pause_ms,
        "kvindex, CPU ms": median(ours),
        "Dynamo, CPU ms": median(theirs),
        "÷ Dynamo": median(ratios),
        "÷ Dynamo (min)": min(ratios),
        "÷ Dynamo (max)": max(ratios),
    }


def main():
    DYNAMO.install()
    processes.isolate_network()
    with processes.scope("bench-json-queries"), Publisher(ENGINES) as publisher:
        node = Node("--compat-dialects", "dynamo")
        dynamo = DynamoIndexer(publisher)
        register_engines(node, publisher)
        # Until both servers have subscribed.
        time.sleep(3)
        for engine in range(1, ENGINES):
            publish_prefix(publisher, engine, SHARED_TOKENS)
        time.sleep(1)
        publish_prefix(publisher, 0, len(TOKENS))
        for server in node, dynamo:
            until(
                "the prompt is indexed",
                lambda: matched_tokens(server, TOKENS) == len(TOKENS),
            )
        rows = [
            measure(node, dynamo, length, pause_ms)
            for length in CALLS
            for pause_ms in PAUSES_MS
        ]
    conditions = {
        "cores": len(os.sched_getaffinity(0)),
        "rounds": ROUNDS,
        "Dynamo": DYNAMO.wheels[0],
    }
    print_results(conditions, {"queries": rows})


main()
