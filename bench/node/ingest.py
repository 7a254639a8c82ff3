"""Measures what KV events cost at the pace of real engines, beside Dynamo's indexer on the same sockets.

cargo build --release --bin kvindex
KVINDEX_BIN=target/release/kvindex testing/e2e/python -m bench.node.ingest

Fails if a node loses a block. `README.md` explains the tables.
"""

import argparse
import functools
import http.client
import json
import os
import random
import statistics
import sys
import time
from collections import deque
from pathlib import Path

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
from rig import processes, web
from rig.node import Node, start_cluster
from rig.processes import cpu_seconds, until
from rig.publisher import BLOCK_SIZE, Publisher

# In each step, this many of an engine's running requests fill a block.
RUNNING_REQUESTS = 8
DECODE_BLOCKS = 2
# About once a second, a step also computes a prompt.
PREFILL_BLOCKS = 256
CONVERSATION_BLOCKS = 512
CACHE_BLOCKS = 1024
BUSIEST = "cores of the busiest node"
LAYOUTS = {"one node": lambda *flags: [Node(*flags)], "three nodes": start_cluster}
# The engines, and the batches that each sends a second. An engine publishes one batch for each step.
FLEETS = [(8, 30), (8, 100), (8, 200), (64, 30)]
# Three nodes and Dynamo saturate two cores at about 200 engines.
CASES = [(layout, *fleet) for fleet in FLEETS for layout in LAYOUTS]
CASES += [("one node", 256, 30)]
# The blocks of the two events whose delay is measured.
PROBES = {"prompt": 64, "block": 1}

dice = random.Random(1)
TOKENS = [dice.randrange(130_000) for _ in range(4 * CONVERSATION_BLOCKS * BLOCK_SIZE)]


class Engine:
    """Makes the batches of a vLLM whose cache is full: it removes one block of an old conversation for each new one."""

    def __init__(self):
        self.held_blocks = 0
        self.changed_blocks = 0
        # The block hashes of each conversation. The last one gets the prompts.
        self._running = [[] for _ in range(RUNNING_REQUESTS + 1)]
        self._finished = deque()

    def step(self, pace):
        events = []
        for slot in dice.sample(range(RUNNING_REQUESTS), DECODE_BLOCKS):
            events += self._extend(slot, 1)
        if dice.randrange(pace) == 0:
            events += self._extend(RUNNING_REQUESTS, PREFILL_BLOCKS)
        return batch(events)

    def prefill(self):
        events = self._extend(RUNNING_REQUESTS, PREFILL_BLOCKS)
        return batch(events)

    def _extend(self, slot, blocks):
        conversation = self._running[slot]
        self.held_blocks += blocks
        events = list(self._evict())
        parent = conversation[-1] if conversation else None
        hashes = [dice.getrandbits(63) for _ in range(blocks)]
        start = dice.randrange(len(TOKENS) - blocks * BLOCK_SIZE)
        tokens = TOKENS[start : start + blocks * BLOCK_SIZE]
        tokens[0] = dice.randrange(130_000)
        events.append(stored(hashes, parent, tokens))
        self.changed_blocks += len(events) - 1 + blocks
        conversation += hashes
        if len(conversation) >= CONVERSATION_BLOCKS:
            self._finished.append(conversation)
            self._running[slot] = []
        return events

    def _evict(self):
        """vLLM sends one event for each removed block."""
        while self.held_blocks > CACHE_BLOCKS and self._finished:
            oldest = self._finished[0]
            hashes = [oldest.pop()]
            if not oldest:
                self._finished.popleft()
            self.held_blocks -= 1
            yield {
                "type": "BlockRemoved",
                "block_hashes": hashes,
                "medium": "GPU",
                "group_idx": 0,
            }


class Fleet:
    """Engines that publish at random times, each `pace` batches a second."""

    def __init__(self, publisher, pace):
        self.publisher = publisher
        self.pace = pace
        self.engines = [Engine() for _ in range(publisher.engines)]

    def fill(self):
        for _ in range(CACHE_BLOCKS // PREFILL_BLOCKS):
            for number, engine in enumerate(self.engines):
                self.publisher.send_payload(number, engine.prefill())

    def prepare(self, seconds):
        """Returns batches with their times. They are made beforehand, so that sending them takes little CPU time."""
        batches = []
        due = 0
        while (due := due + dice.expovariate(self.pace * len(self.engines))) < seconds:
            number = dice.randrange(len(self.engines))
            batches.append((due, number, self.engines[number].step(self.pace)))
        return batches

    def play(self, batches, wait=time.sleep):
        began = time.monotonic()
        for due, number, payload in batches:
            if (early := began + due - time.monotonic()) > 0:
                wait(early)
            self.publisher.send_payload(number, payload)

    def until_indexed(self, nodes):
        held = sum(engine.held_blocks for engine in self.engines)
        until(
            "every node has every block",
            lambda: all(node.metric("index_entries") == held for node in nodes),
        )

    def changed_blocks(self):
        return sum(engine.changed_blocks for engine in self.engines)


class VisibilityProbe:
    """Lets a busy engine store a new prompt or a single block, and repeats Dynamo's `/query` until it is found.

    A delay includes one query. The pause between two queries grows with the delay, so that it adds at most an eighth.
    """

    def __init__(self, publisher, servers):
        self.delays = {name: [] for name in PROBES}
        self._publisher = publisher
        self._connections = [http.client.HTTPConnection(it.address) for it in servers]
        self._pauses = self._run()
        self._next_at = 0

    def wait(self, seconds):
        """Probes for this long."""
        end = time.monotonic() + seconds
        while (now := time.monotonic()) < end:
            if now < self._next_at:
                time.sleep(min(self._next_at, end) - now)
            else:
                self._next_at = next(self._pauses) + time.monotonic()

    def _run(self):
        """Yields the seconds to pause."""
        while True:
            for name, blocks in PROBES.items():
                tokens = dice.sample(TOKENS, blocks * BLOCK_SIZE)
                hashes = [dice.getrandbits(63) for _ in range(blocks)]
                payload = batch([stored(hashes, None, tokens)])
                engine = dice.randrange(self._publisher.engines)
                connection = dice.choice(self._connections)
                sent_at = time.monotonic()
                self._publisher.send_payload(engine, payload)
                while not self._is_found(connection, tokens[:BLOCK_SIZE]):
                    yield (time.monotonic() - sent_at) / 8
                self.delays[name].append(1000 * (time.monotonic() - sent_at))
                yield dice.uniform(0.005, 0.05)

    def _is_found(self, connection, tokens):
        query = json.dumps({"model_name": MODEL, "token_ids": tokens}).encode()
        headers = {"content-type": "application/json"}
        connection.request("POST", "/query", query, headers)
        matches = json.load(connection.getresponse())["instances"].values()
        return any(match["longest_matched"] for match in matches)


def cores_of(servers, work):
    """Returns the cores that each server uses during `work`, and its seconds."""
    before = [cpu_seconds(server.process) for server in servers]
    began = time.monotonic()
    work()
    seconds = time.monotonic() - began
    used = [
        cpu_seconds(server.process) - start
        for server, start in zip(servers, before, strict=True)
    ]
    return [each / seconds for each in used], seconds


def visible_after_ms(fleet, servers, seconds):
    """Returns the medians and the 95th percentiles of the time until a query finds an event, beside the fleet's load."""
    probe = VisibilityProbe(fleet.publisher, servers)
    while min(map(len, probe.delays.values())) < 100:
        fleet.play(fleet.prepare(seconds / 4), probe.wait)
    figures = {}
    for name, delays in probe.delays.items():
        twentieths = statistics.quantiles(delays, n=20)
        figures |= {
            f"{name}, median ms": twentieths[9],
            f"{name}, p95 ms": twentieths[18],
        }
    return figures


@functools.cache
def visible_at_dynamo_ms(engines, pace, seconds):
    """Measures Dynamo alone, because the nodes would compete with it for the cores at each event."""
    with processes.scope("bench-paced-ingest"), Publisher(engines) as publisher:
        dynamo = DynamoIndexer(publisher)
        time.sleep(3)
        fleet = Fleet(publisher, pace)
        fleet.fill()
        check_indexed_by(dynamo, fleet)
        return visible_after_ms(fleet, [dynamo], seconds)


def sample_load(fleet, nodes, dynamo, seconds):
    """Returns the rates and the CPU times of one round."""
    blocks_before = fleet.changed_blocks()
    batches = fleet.prepare(seconds)
    entries_before = log_entries(nodes[0])
    written_before = written_bytes(nodes[0])
    cores, took = cores_of([*nodes, dynamo], lambda: fleet.play(batches))
    *node_cores, dynamo_cores = cores
    blocks = fleet.changed_blocks() - blocks_before
    return {
        "batches/s": len(batches) / took,
        "blocks/s": blocks / took,
        "received bytes/block": sum(len(payload) for *_, payload in batches) / blocks,
        "written MB/s": (written_bytes(nodes[0]) - written_before) / took / 1e6,
        "log entries/s": (log_entries(nodes[0]) - entries_before) / took,
        BUSIEST: max(node_cores),
        "cores of Dynamo": dynamo_cores,
        "÷ Dynamo": max(node_cores) / dynamo_cores,
    }


def measure(layout, engines, pace, seconds, rounds):
    print(f"{layout}, {engines} engines at {pace}", file=sys.stderr)
    theirs = visible_at_dynamo_ms(engines, pace, seconds)
    with processes.scope("bench-paced-ingest"), Publisher(engines) as publisher:
        nodes = LAYOUTS[layout]("--compat-dialects", "dynamo")
        dynamo = DynamoIndexer(publisher)
        register_engines(nodes[0], publisher)
        # Until all servers have subscribed.
        time.sleep(3)
        fleet = Fleet(publisher, pace)
        fleet.fill()
        fleet.until_indexed(nodes)

        samples = [sample_load(fleet, nodes, dynamo, seconds) for _ in range(rounds)]
        fleet.until_indexed(nodes)

        check_indexed_by(dynamo, fleet)
        processes.kill(dynamo.process)
        ours = visible_after_ms(fleet, nodes, seconds)
    medians = {
        column: statistics.median(sample[column] for sample in samples)
        for column in samples[0]
    }
    ratios = [sample["÷ Dynamo"] for sample in samples]
    return {
        "nodes": layout,
        "engines": engines,
        "pace": pace,
        **medians,
        "÷ Dynamo (min)": min(ratios),
        "÷ Dynamo (max)": max(ratios),
        **ours,
        **{f"Dynamo's {column}": delay for column, delay in theirs.items()},
        "prompt ÷ Dynamo": ours["prompt, median ms"] / theirs["prompt, median ms"],
    }


def check_indexed_by(dynamo, fleet):
    """Fails unless Dynamo follows the engines, because its CPU time would otherwise mean nothing."""
    tokens = BLOCK_SIZE * [1]
    fleet.publisher.send_payload(0, batch([stored([1], None, tokens)]))
    until(
        "Dynamo has a new block", lambda: matched_tokens(dynamo, tokens) == BLOCK_SIZE
    )


def written_bytes(node):
    """Returns the bytes that the kernel has written to disks for a node, which are whole pages."""
    lines = Path(f"/proc/{node.process.pid}/io").read_text().splitlines()
    return int(dict(line.split(": ") for line in lines)["write_bytes"])


def log_entries(node):
    lines = web.call(node.address, "/metrics").splitlines()
    applied = (line for line in lines if line.startswith("kvindex_shard_applied{"))
    return sum(float(line.split()[-1]) for line in applied)


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=8, help="length of a round")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of each row")
    args = parser.parse_args()
    DYNAMO.install()
    processes.isolate_network()
    rows = {case: measure(*case, args.seconds, args.rounds) for case in CASES}
    small_fleets = [
        {
            "nodes": layout,
            "cores for 8 engines ÷ 64": rows[layout, 8, 30][BUSIEST]
            / rows[layout, 64, 30][BUSIEST],
        }
        for layout in LAYOUTS
    ]
    conditions = {
        "cores": len(os.sched_getaffinity(0)),
        "rounds": args.rounds,
        "seconds": args.seconds,
        "Dynamo": DYNAMO.wheels[0],
    }
    print_results(
        conditions, {"paced engines": list(rows.values()), "small fleets": small_fleets}
    )


main()
