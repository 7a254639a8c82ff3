"""Compares real routers in front of real vLLM servers. Takes about two hours.

cargo build --release -p kvindex-cli
KVINDEX_BIN=target/release/kvindex testing/e2e/python -m router.bench.arena.ttft

The servers' forward pass is a sleep, except for the load `real model`. All tokenizers are the fast ones.

A run is one load with one router and one seed. Each router starts afresh, and gets the same texts and empty caches.

Each run is added to a file when it ends, and is not repeated while its load, settings and programs stay the same. So
the same command resumes after an interruption, and measures only kvindex again after a new build.
"""

import argparse
import os
import sys
from itertools import accumulate
from statistics import geometric_mean, mean

from bench.report import print_results
from rig import processes, tools
from router.bench.arena.loads import LOADS, play
from router.bench.arena.routers import PEERS, ROUTERS
from router.bench.arena.runs import (
    Case,
    Counter,
    CpuTicks,
    Runs,
    add_run_arguments,
    interval,
    is_disturbed,
    rotated,
    start_with_empty_caches,
    verdict,
    with_interval,
    with_range,
)

DEFAULT_ROUTERS = ["round robin", "SMG, tuned", "Dynamo, tuned", "kvindex"]
# Dynamo was not tuned on this load. In three seeds, its defaults took 0.62 s there, and its tuned settings 0.69 s.
ROUTERS_BY_LOAD = {
    "long answers": ["round robin", "SMG, tuned", "Dynamo, defaults", "kvindex"]
}
# The routers of `--pickers`.
PICKERS = ["llm-d, chart", "llm-d, sticky", "kvindex, picker"]
# On this load, llm-d's chart and its sticky filter leave engines idle, and take several times as long.
PICKERS_BY_LOAD = {"long answers": ["llm-d, by load", "kvindex, picker"]}
# The peers were tuned on seed 1.
DEFAULT_SEEDS = [2, 3, 4, 5, 6]
# The highest mean time to first token of kvindex that counts as a success, as a multiple of the best peer's, in the
# geometric mean of the loads.
TARGET_RATIO = 0.95


def routers_for(load, options):
    if options.pickers:
        return PICKERS_BY_LOAD.get(load, PICKERS)
    return options.routers or ROUTERS_BY_LOAD.get(load, DEFAULT_ROUTERS)


def plan(options):
    """Yields all cases."""
    for load in options.loads:
        routers = routers_for(load, options)
        for turn, seed in enumerate(options.seeds):
            for router in rotated(routers, turn):
                yield Case(load, router, seed)


def measure(case, engines):
    """Runs a case and returns its figures. Times are in seconds."""
    load = LOADS[case.load]
    router = ROUTERS[case.router]
    if not load.fleet.has_model:
        load.set_speed(engines)
    with processes.scope(f"arena/{case.folder_name}"):
        addresses = start_with_empty_caches(router, engines, load.fleet)
        requests = Counter(engines, "request_success_total")
        prompt_tokens = Counter(engines, "prompt_tokens_total")
        cached_tokens = Counter(engines, "prompt_tokens_cached_total")
        ticks_before = CpuTicks.read()
        answers = play(addresses, load, case.seed)
        cpu_shares = CpuTicks.read().shares_since(ticks_before)
        if load.fleet.has_events:
            router.check(addresses[0], sum(cached_tokens.growth()))
    return {
        **times(answers),
        "hit_rate": sum(cached_tokens.growth()) / sum(prompt_tokens.growth()),
        "requests_by_engine": requests.growth(),
        "most_open_requests": most_open_requests(answers),
        **cpu_shares,
    }


def times(answers):
    """Returns figures of the time to first token, and as `whole` the mean time to the last token."""
    first_tokens = sorted(answer.first_token - answer.sent for answer in answers)
    return {
        "mean": mean(first_tokens),
        "p90": first_tokens[len(first_tokens) * 9 // 10],
        "longest": first_tokens[-1],
        "whole": mean(answer.ended - answer.sent for answer in answers),
    }


def most_open_requests(answers):
    changes = [(answer.sent, 1) for answer in answers]
    changes += [(answer.ended, -1) for answer in answers]
    return max(accumulate(change for _, change in sorted(changes)))


def describe(run):
    text = (
        f"first token {run['mean']:.3f} s, whole {run['whole']:.2f} s, hits {run['hit_rate']:.0%}, "
        f"requests {run['requests_by_engine']}, at most {run['most_open_requests']} open, "
        f"machine {run['busy']:.0%} busy, {run['busy_with_others']:.0%} with other programs"
    )
    if is_disturbed(run):
        text += "; disturbed, so run again with --repeat-disturbed"
    return text


def measure_all(cases, runs):
    """Starts each fleet once, and only if a case needs it."""
    by_fleet = {}
    for case in cases:
        by_fleet.setdefault(LOADS[case.load].fleet, []).append(case)
    for fleet, fleet_cases in by_fleet.items():
        print(f"starting vLLM for {len(fleet_cases)} runs", file=sys.stderr)
        with processes.scope(f"arena/engines-{fleet.cache_tokens}"):
            engines = fleet.start()
            for case in fleet_cases:
                figures = measure(case, engines)
                runs.add(case, figures)
                print(f"{case}: {describe(figures)}", file=sys.stderr)


class Series:
    """The runs of one router on one load, in the order of the seeds."""

    def __init__(self, load, router, runs):
        self.load = load
        self.router = router
        self.runs = runs

    def values(self, figure):
        return [run[figure] for run in self.runs]

    def mean(self, figure):
        return mean(self.values(figure))

    def row(self):
        return {
            "load": self.load,
            "router": self.router,
            **with_range("mean, s", self.mean("mean"), self.values("mean")),
            "p90, s": self.mean("p90"),
            "longest, s": max(self.values("longest")),
            "whole request, s": self.mean("whole"),
            "hit rate, %": 100 * self.mean("hit_rate"),
            "machine busy, %": 100 * self.mean("busy"),
        }

    def ratios(self, peer, figure):
        """Returns its figure ÷ the peer's for each seed."""
        pairs = zip(self.values(figure), peer.values(figure), strict=True)
        return [own / other for own, other in pairs]

    def comparison(self, peer):
        ratio, low, high = interval(self.ratios(peer, "mean"))
        whole = interval(self.ratios(peer, "whole"))
        return {
            "load": self.load,
            "router": self.router,
            "peer": peer.router,
            **with_interval("TTFT ÷ peer", ratio, low, high),
            "result": verdict(low, high),
            **with_interval("whole request ÷ peer", *whole),
        }


def total_row(rows):
    """Returns the result of all loads. `rows` compare one router with the best peer of each."""
    ratio = geometric_mean(row["TTFT ÷ peer"] for row in rows)
    later = sum(row["result"] == "higher" for row in rows)
    return {
        "router": rows[0]["router"],
        "TTFT ÷ best peer, geometric mean": ratio,
        "target": TARGET_RATIO,
        "loads with a later first token": later,
        "reached": ratio <= TARGET_RATIO and not later,
    }


def print_summary(runs, options):
    tables = {"routers": []}
    reported = []
    for load in options.loads:
        all_series = []
        for router in routers_for(load, options):
            of_router = [runs.get(Case(load, router, seed)) for seed in options.seeds]
            all_series.append(Series(load, router, of_router))
            reported += of_router
        tables["routers"] += [series.row() for series in all_series]
        peers = [series for series in all_series if series.router in PEERS]
        best = min(peers, key=lambda peer: peer.mean("mean"), default=None)
        plain = next((peer for peer in peers if peer.router == "round robin"), None)
        for series in all_series:
            for table, peer in ("best peer", best), ("round robin", plain):
                if peer and series not in peers:
                    tables.setdefault(table, []).append(series.comparison(peer))
    by_router = {}
    for row in tables.get("best peer", []):
        by_router.setdefault(row["router"], []).append(row)
    if by_router:
        tables["all loads"] = [total_row(rows) for rows in by_router.values()]
    conditions = {
        "seeds": ", ".join(map(str, options.seeds)),
        "cores": os.cpu_count(),
        "runs": len(reported),
        "runs that other programs disturbed": sum(map(is_disturbed, reported)),
    }
    print_results(conditions, tables)


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--loads",
        nargs="+",
        choices=LOADS,
        default=list(LOADS),
        metavar="LOAD",
        help=f"default: {list(LOADS)}",
    )
    routers = parser.add_mutually_exclusive_group()
    routers.add_argument(
        "--pickers",
        action="store_true",
        help="compare kvindex's endpoint picker with llm-d's",
    )
    routers.add_argument(
        "--routers",
        nargs="+",
        choices=ROUTERS,
        metavar="ROUTER",
        help=f"any of {list(ROUTERS)}; default: kvindex, round robin and the best peers",
    )
    add_run_arguments(parser, DEFAULT_SEEDS, "arena-runs.jsonl")
    return parser.parse_args()


def main():
    options = parse_arguments()
    for tool in tools.VLLM, tools.MODEL_FILES, tools.MODEL_WEIGHTS, tools.FASTOKENS:
        tool.install()
    cases = list(plan(options))
    routers = {case.router for case in cases}
    try:
        versions = {router: ROUTERS[router].install() for router in routers}
    except tools.Unavailable as error:
        sys.exit(str(error))

    def conditions(case):
        return LOADS[case.load], ROUTERS[case.router], versions[case.router]

    runs = Runs(options.runs, conditions)

    processes.isolate_network()
    measure_all(runs.due(cases, options.repeat_disturbed), runs)
    print_summary(runs, options)


if __name__ == "__main__":
    main()
