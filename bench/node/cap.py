"""The cost of ingest and the latency of queries, in a node at its memory cap and in a node below its cap.

Both nodes receive the same events. The engines never remove a block, so the node at its cap must evict one entry for
each new one.
"""

import contextlib
import random
import time
from array import array
from collections import defaultdict
from dataclasses import dataclass
from enum import StrEnum
from itertools import chain, count, islice, product
from pathlib import Path
from statistics import median

import msgpack

from bench.node.engines import BLOCK_TOKENS
from bench.node.measured import (
    MODEL,
    MeasuredNode,
    Program,
    Sample,
    in_turn,
    kvindex,
    microseconds,
    progress,
    ratio_columns,
)
from rig import processes
from rig.background import repeating
from rig.processes import until

ENGINES = [f"engine-{number}" for number in range(64)]
PROMPT_BLOCKS = 64
PROMPT_TOKENS = PROMPT_BLOCKS * BLOCK_TOKENS
PROMPTS_PER_BATCH = 16
BATCH_BLOCKS = PROMPT_BLOCKS * PROMPTS_PER_BATCH
# The first token makes a prompt unique, and with it all its blocks.
PROMPT_ENDING = list(range(1, PROMPT_TOKENS))
PACKER = msgpack.Packer()
# Packed once, because packing would take most of the run's time.
PACKED_ENDING = b"".join(map(PACKER.pack, PROMPT_ENDING))
# Twice the rate of 1,000 engines in docs/operate/sizing.md.
BLOCKS_PER_S = 200_000
QUERY_PAUSE_S = 0.001
# Blocks of a round as a share of the entries at the cap. An eviction frees 5 %, so a round has about two.
ROUND_SHARE = 0.1
UNREACHED_CAP_MIB = 65_536


class Fill(StrEnum):
    BELOW = "below the cap"
    AT = "at the cap"


@dataclass(frozen=True)
class Batch:
    engine: str
    seq: int
    payload: bytes
    # The first token of its last prompt.
    first_token: int


def stored_event(first_token, hashes):
    """Returns the packed event that stores one prompt, in vLLM's format."""
    fields = {
        "type": "BlockStored",
        "block_hashes": hashes,
        "parent_block_hash": None,
        "block_size": BLOCK_TOKENS,
        "medium": "GPU",
    }
    parts = [PACKER.pack_map_header(len(fields) + 1)]
    parts += map(PACKER.pack, chain(*fields.items()))
    parts += [PACKER.pack("token_ids"), PACKER.pack_array_header(PROMPT_TOKENS)]
    parts += [PACKER.pack(first_token), PACKED_ENDING]
    return b"".join(parts)


def all_batches():
    """Yields batches of new prompts. The engines take turns, and each has its own hashes."""
    source = random.Random(1)
    for number in count():
        seq, engine = divmod(number, len(ENGINES))
        first_tokens = range(
            number * PROMPTS_PER_BATCH, (number + 1) * PROMPTS_PER_BATCH
        )
        parts = [PACKER.pack_array_header(2), PACKER.pack(time.time())]
        parts.append(PACKER.pack_array_header(PROMPTS_PER_BATCH))
        for first_token in first_tokens:
            hashes = array("Q", source.randbytes(8 * PROMPT_BLOCKS)).tolist()
            parts.append(stored_event(first_token, hashes))
        yield Batch(ENGINES[engine], seq, b"".join(parts), first_tokens[-1])


def resident_bytes(node):
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    kibibytes = status.partition("VmRSS:")[2].split()[0]
    return 1024 * int(kibibytes)


def query_for(batch):
    prompt = kvindex.token_prompt(MODEL, [batch.first_token, *PROMPT_ENDING])
    return kvindex.match_request(prompt, lengths=False, skip_hits=True)


class CappedNode(MeasuredNode):
    def __init__(self, program, cap_mib):
        super().__init__(program, "--max-index", f"{cap_mib}MiB")
        self._cap_bytes = cap_mib << 20
        for engine in ENGINES:
            self.register(engine)
        self.empty_bytes = resident_bytes(self)

    def store(self, batch):
        self.publish(batch.engine, batch.seq, batch.payload)

    def evicted(self):
        return int(self.metric("index_tenant_evicted_total"))

    def finish(self, last_batch):
        """Waits for the evictions that the batches cause, and checks that the newest prompt has survived them."""
        until("the index fits", lambda: self.metric("index_bytes") <= self._cap_bytes)
        best = self.client.match(query_for(last_batch)).workers[0]
        assert best.worker_id == last_batch.engine, best
        assert best.matched_blocks == PROMPT_BLOCKS, best


def ingest_sample(node, batches):
    """Stores the batches at full speed, and returns the node's CPU time."""
    before = node.cpu_seconds()
    for batch in batches:
        node.store(batch)
    node.finish(batches[-1])
    return Sample(node.cpu_seconds() - before, len(batches) * BATCH_BLOCKS)


def latencies_during_ingest(node, batches):
    """Stores the batches at a steady rate, and returns the milliseconds of the queries in that time."""
    request = query_for(batches[0])
    latencies = []

    def query():
        began = time.perf_counter()
        answer = node.client.match(request)
        latencies.append(1000 * (time.perf_counter() - began))
        assert answer, answer

    query()
    with repeating(query, QUERY_PAUSE_S):
        began = time.monotonic()
        for number, batch in enumerate(batches):
            due = began + number * BATCH_BLOCKS / BLOCKS_PER_S
            time.sleep(max(0, due - time.monotonic()))
            node.store(batch)
        node.finish(batches[-1])
    return latencies


def fill(nodes, batches):
    """Stores batches until the measured program has reached its cap. Returns the number of entries."""
    capped = nodes[Fill.AT, Program.MEASURED]
    entries = 0
    while not capped.evicted():
        for batch in islice(batches, len(ENGINES)):
            entries += BATCH_BLOCKS
            for node in nodes.values():
                node.store(batch)
    return entries


def memory_row(program, node):
    entries = node.metric("index_entries")
    return {
        "program": program,
        "M entries": entries / 1e6,
        "counted by the index, bytes/entry": node.metric("index_bytes") / entries,
        "resident, bytes/entry": (resident_bytes(node) - node.empty_bytes) / entries,
    }


def measure(nodes, size):
    batches = all_batches()
    progress("filling the nodes")
    entries = fill(nodes, batches)
    evicted_before = {key: node.evicted() for key, node in nodes.items()}
    batch_count = round(ROUND_SHARE * entries / BATCH_BLOCKS)
    samples = defaultdict(list)
    latencies = defaultdict(list)
    for round_number in range(size.rounds):
        progress(f"round {round_number + 1}: ingest")
        unpaced = list(islice(batches, batch_count))
        paced = list(islice(batches, batch_count))
        for key, node in in_turn(nodes.items(), round_number):
            samples[key].append(ingest_sample(node, unpaced))
            latencies[key] += latencies_during_ingest(node, paced)

    def row(level, program):
        key = level, program
        evicted = nodes[key].evicted() - evicted_before[key]
        assert (evicted > 0) == (level == Fill.AT), f"{key}: {evicted} evicted"
        return {
            "program": program,
            "node": level,
            "M entries at the end": nodes[key].metric("index_entries") / 1e6,
            "M evicted": evicted / 1e6,
            "µs/block": microseconds(samples[key]),
            **ratio_columns("÷ below", samples[key], samples[Fill.BELOW, program]),
            "queries": len(latencies[key]),
            "p50, ms": median(latencies[key]),
            "p99, ms": sorted(latencies[key])[len(latencies[key]) * 99 // 100],
            "longest, ms": max(latencies[key]),
        }

    memory = [
        memory_row(program, node)
        for (level, program), node in nodes.items()
        if level == Fill.BELOW
    ]
    return {"cap": [row(*key) for key in nodes], "memory": memory}


def at_cap(programs, size):
    """Returns the tables of the cap and of the memory for each entry."""
    caps_mib = {Fill.BELOW: UNREACHED_CAP_MIB, Fill.AT: size.cap_mib}
    with processes.scope("bench-node-cap"), contextlib.ExitStack() as clients:
        nodes = {}
        for program, level in product(programs, Fill):
            node = CappedNode(programs[program], caps_mib[level])
            clients.enter_context(node.client)
            nodes[level, program] = node
        return measure(nodes, size)
