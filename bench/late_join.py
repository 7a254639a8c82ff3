"""Measures what prefix recovery costs a node, and how long a fleet takes to recover after a late join.

cargo build --release --bin kvindex
KVINDEX_BIN=target/release/kvindex testing/e2e/python bench/late_join.py

The engines are stand-ins that push their events. Fails if a match is too long.
"""

import hashlib
import os
import random
import struct
import time
from itertools import count

from node_rig import MODEL, MeasuredNode, in_turn, ingest_pb2, kvindex, progress
from report import print_results

from rig import KVINDEX, processes

BLOCK_SIZE = 16
ENGINES = 64
SYSTEM_PROMPTS = 20
SYSTEM_TOKENS = 2048
QUESTION_TOKENS = 256
# The first batch that the node receives of an engine that already runs.
LATE_SEQ = 100_000
# Queries a second, and the tokens of each.
LOADS = [(15, 1000), (200, 1000), (50, 8000), (20, 100_000)]
ROUNDS = 2
SAMPLE_S = 6

dice = random.Random(1)


def tokens(length):
    return dice.choices(range(1000, 100_000), k=length)


def paced(rate):
    """Yields the seconds since the start, `rate` times a second."""
    start = time.monotonic()
    for number in count():
        time.sleep(max(0, start + number / rate - time.monotonic()))
        yield time.monotonic() - start


def sglang_hashes(prompt):
    hashes = []
    digest = b""
    for start in range(0, len(prompt), BLOCK_SIZE):
        page = struct.pack(f"<{BLOCK_SIZE}I", *prompt[start : start + BLOCK_SIZE])
        digest = hashlib.sha256(digest + page).digest()
        hashes.append(int.from_bytes(digest[:8]))
    return hashes


class Engine:
    """A registered engine, which has stored one block. Its hashes are SGLang's."""

    def __init__(self, node, name, first_seq, **registration):
        self.name = name
        self._node = node
        self._numbers = count(first_seq)
        node.change("/v1/workers", {"worker_id": name, "model": MODEL, **registration})
        self.store(tokens(BLOCK_SIZE), cached=0)

    def store(self, prompt, cached):
        hashes = sglang_hashes(prompt)
        first = cached // BLOCK_SIZE
        event = ingest_pb2.PublishEvent(
            type=ingest_pb2.EVENT_TYPE_STORED,
            block_size=BLOCK_SIZE,
            block_hashes=hashes[first:],
            parent_block_hash=hashes[first - 1] if first else None,
            token_ids=prompt[cached:],
        )
        batch = ingest_pb2.PublishRequest(
            worker_id=self.name, generation=1, seq=next(self._numbers), events=[event]
        )
        self._node.client.publish(batch)


def query(prompt, **options):
    return kvindex.question(kvindex.prompt_of_tokens(MODEL, prompt), **options)


def cpu_percent(node, rate, queries):
    before = node.cpu_seconds()
    for number, seconds in enumerate(paced(rate)):
        if seconds >= SAMPLE_S:
            return 100 * (node.cpu_seconds() - before) / seconds
        node.client.match(queries[number % len(queries)])


def cost():
    """Compares a node that has all events with one that has joined late. vLLM costs most, because two profiles are tried."""
    nodes = {"complete": MeasuredNode(KVINDEX), "late": MeasuredNode(KVINDEX)}
    for name, node in nodes.items():
        for number in range(ENGINES):
            first_seq = LATE_SEQ if name == "late" else 0
            Engine(node, f"engine-{number}", first_seq, engine_version="0.36.0")
    for rate, length in LOADS:
        progress(f"{rate} queries a second of {length} tokens")
        queries = [query(tokens(length), top_k=4) for _ in range(20)]
        # Uses up the budget that was saved.
        for _, seconds in zip(range(rate), paced(rate), strict=False):
            nodes["late"].client.match(queries[int(seconds * rate) % len(queries)])
        percent = dict.fromkeys(nodes, 0)
        for round_number in range(ROUNDS):
            for name in in_turn(nodes, round_number):
                percent[name] += cpu_percent(nodes[name], rate, queries) / ROUNDS
        yield {
            "queries/s": rate,
            "tokens": length,
            "complete, % of a core": percent["complete"],
            "late, % of a core": percent["late"],
            "recovery, % of a core": percent["late"] - percent["complete"],
        }


def recovery_time(rate):
    """Every engine holds every system prompt, and requests go to random engines, which is the slowest case."""
    progress(f"recovery at {rate} requests a second")
    node = MeasuredNode(KVINDEX)
    engines = [
        Engine(node, f"engine-{number}", LATE_SEQ, engine="sglang")
        for number in range(ENGINES)
    ]
    systems = [tokens(SYSTEM_TOKENS) for _ in range(SYSTEM_PROMPTS)]
    matched_tokens = [0] * SYSTEM_PROMPTS
    for requests, seconds in enumerate(paced(rate)):
        number = dice.randrange(SYSTEM_PROMPTS)
        prompt = systems[number] + tokens(QUESTION_TOKENS)
        matches = [
            worker.matched_tokens for worker in node.client.match(query(prompt)).workers
        ]
        assert max(matches) <= SYSTEM_TOKENS
        matched_tokens[number] = sum(matches)
        if sum(matched_tokens) >= 0.95 * ENGINES * SYSTEM_PROMPTS * SYSTEM_TOKENS:
            return {"requests/s": rate, "requests": requests, "s": seconds}
        dice.choice(engines).store(prompt, cached=SYSTEM_TOKENS)


def main():
    with processes.scope("bench-late-join"):
        tables = {"cost": list(cost()), "time to 95 %": [recovery_time(64)]}
    conditions = {
        "cores": len(os.sched_getaffinity(0)),
        "engines": ENGINES,
        "system prompts": SYSTEM_PROMPTS,
    }
    print_results(conditions, tables)


processes.isolate_network()
main()
