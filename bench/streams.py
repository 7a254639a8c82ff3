"""Measures a node's CPU time per event batch with few and with many connected streams, at the same total rate.

cargo build --release -p kvindex-cli
KVINDEX_BIN=target/release/kvindex testing/e2e/python bench/streams.py

2,000 streams need a hard limit of 48,000 open files (docs/limits.md). A limit of 20,000 fits `--streams 600`.
"""

import argparse
import time
from statistics import median

from report import print_results

from rig import processes
from rig.background import repeating
from rig.node import Node
from rig.processes import cpu_seconds, until
from rig.publisher import BLOCKS_PER_BATCH, Publisher

FEW_STREAMS = 20
ROUNDS = 3
BATCHES_PER_S = 4000
SECONDS = 10


def play(engines, node, batches):
    """Returns the node's CPU seconds for these batches, which arrive evenly."""
    before = cpu_seconds(node.process)
    began = time.monotonic()
    for number in range(batches):
        time.sleep(max(0, began + number / BATCHES_PER_S - time.monotonic()))
        engines.publish()
    spent = cpu_seconds(node.process) - before
    until(
        "all are applied",
        lambda: node.metric("index_entries") == engines.batches * BLOCKS_PER_BATCH,
    )
    return spent


def microseconds_per_batch(streams):
    with (
        processes.scope("bench-streams"),
        Publisher(streams) as engines,
        repeating(engines.answer_replays, 0.1),
    ):
        node = Node()
        engines.register(node, "m")
        play(engines, node, 2 * BATCHES_PER_S)
        batches = BATCHES_PER_S * SECONDS
        return play(engines, node, batches) / batches * 1e6


parser = argparse.ArgumentParser(
    description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
)
parser.add_argument(
    "--streams", type=int, default=2000, help="the larger number of streams"
)
stream_counts = (FEW_STREAMS, parser.parse_args().streams)

processes.isolate_network()
rounds = [
    [microseconds_per_batch(streams) for streams in stream_counts]
    for _ in range(ROUNDS)
]
rows = [
    {
        "streams": streams,
        "µs/batch": median(times),
        "µs/batch (min)": min(times),
        "µs/batch (max)": max(times),
    }
    for streams, times in zip(stream_counts, zip(*rounds, strict=True), strict=True)
]
ratio = {"many ÷ few streams": median(many / few for few, many in rounds)}
print_results(
    {"batches/s": BATCHES_PER_S, "rounds": ROUNDS}, {"streams": rows, "ratio": [ratio]}
)
