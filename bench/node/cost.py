"""Measures what real nodes need: CPU time for a query and for `Schedule`, and CPU time and memory for ingest.

cargo build --release --bin kvindex
KVINDEX_BIN=target/release/kvindex testing/e2e/python -m bench.node.cost --profile release

Fails if an answer is wrong. `README.md` explains the tables.
"""

import argparse
import os
from dataclasses import dataclass
from pathlib import Path

from bench.node.calls import PROMPT_TOKENS, by_fleet, under_steady_load
from bench.node.cap import BLOCKS_PER_S, at_cap
from bench.node.measured import Program
from bench.report import print_results
from rig import KVINDEX, processes


@dataclass(frozen=True)
class Size:
    # Three fleet sizes, the smallest first.
    engines: tuple[int, int, int]
    waiting: int
    cap_mib: int
    rounds: int
    # The length of one sample: of nodes that take turns, and of a node under steady load.
    sample_s: float
    steady_s: float


FULL = Size(
    engines=(64, 256, 1000),
    waiting=2000,
    cap_mib=96,
    rounds=6,
    sample_s=0.12,
    steady_s=1.0,
)
SMOKE = Size(
    engines=(16, 20, 32), waiting=4, cap_mib=16, rounds=1, sample_s=0.01, steady_s=0.01
)
PARTS = {"calls": by_fleet, "steady": under_steady_load, "cap": at_cap}


def arguments():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--profile",
        required=True,
        choices=["dev", "release", "profiling"],
        help="the cargo profile that the programs were built with, for the conditions",
    )
    parser.add_argument(
        "--earlier",
        nargs=2,
        metavar=("PROGRAM", "DESCRIPTION"),
        help="a kvindex program of an earlier commit, to measure in turn with KVINDEX_BIN",
    )
    parser.add_argument(
        "--only", nargs="+", choices=PARTS, default=list(PARTS), help="parts to run"
    )
    parser.add_argument(
        "--smoke", action="store_true", help="one short round, as a quick check"
    )
    return parser.parse_args()


def main():
    args = arguments()
    size = SMOKE if args.smoke else FULL
    programs = {Program.MEASURED: KVINDEX}
    earlier_description = None
    if args.earlier:
        path, earlier_description = args.earlier
        programs[Program.EARLIER] = Path(path).resolve()
    conditions = {
        "build profile": args.profile,
        "earlier program": earlier_description,
        "cores": len(os.sched_getaffinity(0)),
        "rounds": size.rounds,
        "prompt tokens": PROMPT_TOKENS,
        "sample of calls, s": size.sample_s,
        "sample under steady load, s": size.steady_s,
        "cap, MiB": size.cap_mib,
        "blocks/s during queries": BLOCKS_PER_S,
    }
    tables = {}
    for part in args.only:
        tables |= PARTS[part](programs, size)
    print_results(conditions, tables)


processes.isolate_network()
main()
