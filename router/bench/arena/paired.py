"""Answers "Do KV events pay?" with paired runs on the same four vLLM servers, and with nodes that join late.

cargo build --release -p kvindex-cli
KVINDEX_BIN=target/release/kvindex testing/e2e/python -m router.bench.arena.paired --trace agent-sessions-a.jsonl.gz

The load `tight` compares kvindex's routers with and without events, and takes about 25 minutes. The load `long` compares
them with HAProxy's sticky table on long conversations of agents, and takes about 65 minutes.

Each run is added to a file when it ends, so the same command resumes after an interruption or a time limit.
"""

import argparse
import math
import os
import re
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path
from statistics import mean, median
from typing import Any

from bench.report import print_results
from rig import TARGET, processes, tools
from rig.engines import Vllm
from rig.node import Node
from rig.processes import until
from router.bench.arena import loads, replicas, ttft
from router.bench.arena.loads import REPLAY_STEPS, Answer, Fleet, ask_briefly, hit_rate
from router.bench.arena.replicas import (
    EXAMPLE,
    OWN,
    OWN_WITHOUT_EVENTS,
    REPLICAS,
    TABLE,
    Clients,
    Phase,
)
from router.bench.arena.routers import KEY_HEADER, Router, StickyTable, current_node
from router.bench.arena.runs import (
    TICKS_PER_SECOND,
    Case,
    CpuTicks,
    Runs,
    add_file_arguments,
    interval,
    is_disturbed,
    rotated,
    session_ticks,
    start_with_empty_caches,
    verdict,
    with_interval,
)
from router.bench.arena.traced import Trace, TracedAgents

# A line of the file of runs, or a row of a table.
type Row = dict[str, Any]

TIGHT = "tight"
LONG = "long"
# The seeds are fixed before any comparison, so that no result can influence their number.
SEEDS = {TIGHT: range(101, 113), LONG: range(101, 107)}
TUNING_SEEDS = range(1, 3)
SMOKE_SEEDS = range(1)

# The best expiry of the sticky table in the simulation of `long`.
DEFAULT_EXPIRY = "10s"
# A pause of `long` takes at most 6 s. With the last expiry, no entry expires during a run.
TUNING_EXPIRIES = ["2s", "5s", "10s", "30m"]

ROUTERS_WITH_NODE = {
    OWN: replicas.KVINDEX,
    OWN_WITHOUT_EVENTS: replace(replicas.KVINDEX, gets_events=False),
    EXAMPLE: replicas.MATCH,
}
# Maps the values of `--also` to routers.
OPTIONAL_ROUTERS = {"kvindex": OWN, "no-events": OWN_WITHOUT_EVENTS, "example": EXAMPLE}

# Allowances for the time limit. The second covers a router's start, and the answers that are open when a load ends.
ENGINE_START_SECONDS = 180
RUN_OVERHEAD_SECONDS = 40

# A request is a hit if at least this share of its prompt was cached.
HIT_SHARE = 0.9
# Maps each figure of a run to its name, its unit, and the factor that converts it to that unit.
FIGURES = {
    "hit_rate": ("hit rate", "%", 100),
    "mean": ("mean TTFT", "ms", 1000),
    "median": ("median TTFT", "ms", 1000),
    "p90": ("p90 TTFT", "ms", 1000),
    "hit_median": ("median TTFT of hits", "ms", 1000),
    "throughput": ("throughput", "requests/s", 1),
    "router_cpu": ("router CPU per request", "ms", 1000),
    "node_cpu": ("node CPU per request", "ms", 1000),
    "engine_cpu": ("engine CPU per request", "ms", 1000),
}


@dataclass(frozen=True)
class TightCaches:
    """The load with tight caches of `replicas.py`, with the interface of `TracedAgents`."""

    load: loads.Load = replicas.LOADS[replicas.TIGHT]
    warm_up: Phase = replicas.WARM_UP
    steady: Phase = replicas.STEADY

    @property
    def fleet(self) -> Fleet:
        return self.load.fleet

    @property
    def seconds(self) -> float:
        """Returns an upper estimate of the time in which the clients send requests."""
        turns = (self.warm_up.requests + self.steady.requests) / self.load.clients
        longest_pause: float = self.load.pause_seconds[1]
        return turns * longest_pause

    def set_speed(self, engines: list[Vllm]) -> None:
        self.load.set_speed(engines)

    def play(self, addresses: list[str], seed: int) -> tuple[int, list[Answer]]:
        """Returns the number of all requests, and the answers to those that were sent after the warm-up."""
        clients = Clients(self.load, seed, lambda session, _: {KEY_HEADER: session})
        warm_up = clients.send(self.warm_up, addresses)
        measured = clients.send(self.steady, addresses)
        return len(warm_up) + len(measured), measured


@dataclass(frozen=True)
class Comparison:
    """A load, the routers that run it by their names, and the seeds."""

    name: str
    load: TightCaches | TracedAgents
    routers: dict[str, Router]
    seeds: range

    def cases(self) -> list[Case]:
        return [
            Case(self.name, router, seed)
            for seed in self.seeds
            for router in rotated(list(self.routers), seed)
        ]

    def pairs(self) -> Iterator[tuple[str, str]]:
        """Yields the routers to compare, each with its rival."""
        if {OWN, OWN_WITHOUT_EVENTS} <= self.routers.keys():
            yield OWN, OWN_WITHOUT_EVENTS
        with_node = [name for name in self.routers if name in ROUTERS_WITH_NODE]
        tables = [name for name in self.routers if name not in ROUTERS_WITH_NODE]
        yield from product(with_node, tables)


def seeds_for(load: str, options: argparse.Namespace) -> range:
    if options.smoke:
        return SMOKE_SEEDS
    return TUNING_SEEDS if options.tune else SEEDS[load]


def tight_comparison(options: argparse.Namespace) -> Comparison:
    load = TightCaches()
    if options.smoke:
        load = TightCaches(warm_up=Phase("warm-up", 16), steady=Phase("steady", 48))
    routers = {name: ROUTERS_WITH_NODE[name] for name in (OWN, OWN_WITHOUT_EVENTS)}
    return Comparison(TIGHT, load, routers, seeds_for(TIGHT, options))


def long_comparison(options: argparse.Namespace) -> Comparison:
    load = TracedAgents(options.trace)
    if options.smoke:
        load = replace(load, ramp_seconds=2, warm_up_seconds=2, measured_seconds=10)
    names = [] if options.tune else [OWN]
    names += [OPTIONAL_ROUTERS[choice] for choice in options.also]
    routers = {name: ROUTERS_WITH_NODE[name] for name in names}
    for expiry in options.expiries:
        routers[f"{TABLE}, {expiry}"] = StickyTable(expiry=expiry, replicas=REPLICAS)
    return Comparison(LONG, load, routers, seeds_for(LONG, options))


def start_engines(fleet: Fleet) -> list[Vllm]:
    """Returns engines whose replay no longer reaches their first event, so that the first node joins late too."""

    def overflow_replay_buffer(engine: Vllm) -> None:
        for _ in range(REPLAY_STEPS + 10):
            ask_briefly(engine.address)

    engines: list[Vllm] = fleet.start()
    with ThreadPoolExecutor(len(engines)) as pool:
        list(pool.map(overflow_replay_buffer, engines))
    return engines


def check_late_join(node: Node, engines: list[Vllm]) -> None:
    """Fails unless the node has missed events of every engine. Each late join counts as one gap."""
    until(
        "the node has missed the first events of every engine",
        lambda: node.metric("ingest_gaps_total") >= len(engines),
        process=node.process,
    )


def measure(case: Case, comparison: Comparison, engines: list[Vllm]) -> Row:
    """Runs a case and returns its figures. Times are in seconds."""
    load = comparison.load
    gets_events = case.router in (OWN, EXAMPLE)
    with processes.scope(f"paired/{case.folder_name}") as scope:
        load.set_speed(engines)
        router = comparison.routers[case.router]
        addresses = start_with_empty_caches(router, engines, load.fleet)
        node = current_node()
        if gets_events:
            check_late_join(node, engines)

        cpu_before = {each: processes.cpu_seconds(each) for each in scope.processes}
        ticks_before = CpuTicks.read()
        engine_sessions = {engine.process.pid for engine in engines}
        engine_ticks_before = session_ticks(engine_sessions)
        requests, answers = load.play(addresses, case.seed)
        engine_ticks = session_ticks(engine_sessions) - engine_ticks_before
        cpu_shares = CpuTicks.read().shares_since(ticks_before)
        cpu_per_request = {
            process: (processes.cpu_seconds(process) - before) / requests
            for process, before in cpu_before.items()
        }

        node_cpu = None
        if node:
            node_cpu = cpu_per_request.pop(node.process)
            batches = node.metric("ingest_batches_received_total")
            assert bool(batches) == gets_events, (
                f"{case}: the node received {batches:.0f} batches of events; see {node.process.log}"
            )
    return {
        **answer_figures(answers),
        "router_cpu": sum(cpu_per_request.values()),
        "node_cpu": node_cpu,
        "engine_cpu": engine_ticks / TICKS_PER_SECOND / requests,
        **cpu_shares,
    }


def answer_figures(answers: list[Answer]) -> Row:
    def median_ttft(selected: list[Answer]) -> float:
        return median(answer.first_token - answer.sent for answer in selected)

    hits = [answer for answer in answers if hit_rate([answer]) >= HIT_SHARE]
    sent = [answer.sent for answer in answers]
    return {
        **ttft.times(answers),
        "median": median_ttft(answers),
        "hit_median": median_ttft(hits) if hits else None,
        "hit_rate": hit_rate(answers),
        "throughput": len(answers) / (max(sent) - min(sent)),
    }


def describe(run: Row) -> str:
    return (
        f"hits {run['hit_rate']:.1%}, mean TTFT {run['mean']:.3f} s, median {run['median']:.3f} s; "
        f"machine {run['busy']:.0%} busy, {run['busy_with_others']:.0%} with other programs"
    )


def measure_all(
    comparison: Comparison, cases: list[Case], runs: Runs, deadline: float
) -> None:
    """Measures the cases that can end before `deadline`, a time of `time.monotonic`. Starts engines only if one can."""
    last_start = deadline - comparison.load.seconds - RUN_OVERHEAD_SECONDS
    if not cases or time.monotonic() + ENGINE_START_SECONDS > last_start:
        return
    print(f"starting vLLM for {len(cases)} runs", file=sys.stderr)
    with processes.scope(f"paired/engines-{comparison.name}"):
        engines = start_engines(comparison.load.fleet)
        for case in cases:
            if time.monotonic() > last_start:
                return
            figures = measure(case, comparison, engines)
            runs.add(case, figures)
            print(f"{case}: {describe(figures)}", file=sys.stderr)


def finished_runs(comparison: Comparison, router: str, runs: Runs) -> dict[int, Row]:
    """Returns a router's finished runs by their seeds."""
    cases = [Case(comparison.name, router, seed) for seed in comparison.seeds]
    return {case.seed: run for case in cases if (run := runs.get(case))}


def router_rows(comparison: Comparison, runs: Runs) -> Iterator[Row]:
    """Yields each router's means over its seeds."""
    for router in comparison.routers:
        finished = finished_runs(comparison, router, runs).values()
        if not finished:
            continue
        row: Row = {"router": router, "seeds": len(finished)}
        for figure, (name, unit, factor) in FIGURES.items():
            values = [run[figure] for run in finished if run[figure] is not None]
            row[f"{name}, {unit}"] = factor * mean(values) if values else None
        yield row


def ratio_rows(comparison: Comparison, runs: Runs) -> Iterator[Row]:
    """Yields the ratio of each figure for each pair of routers, over the seeds that both have finished."""
    for router, rival in comparison.pairs():
        own = finished_runs(comparison, router, runs)
        other = finished_runs(comparison, rival, runs)
        for figure, (name, _, _) in FIGURES.items():
            ratios = [
                own[seed][figure] / other[seed][figure]
                for seed in own
                if seed in other and own[seed][figure] and other[seed][figure]
            ]
            if not ratios:
                continue
            ratio, low, high = interval(ratios)
            yield {
                "router": router,
                "rival": rival,
                "figure": name,
                "seeds": len(ratios),
                **with_interval("router ÷ rival", ratio, low, high),
                "result": verdict(low, high),
            }


def print_summary(comparisons: list[Comparison], runs: Runs) -> None:
    """Prints the results of the finished runs."""
    conditions: Row = {}
    tables = {}
    for comparison in comparisons:
        name = comparison.name
        conditions[f"seeds of {name}"] = ", ".join(map(str, comparison.seeds))
        tables[f"{name}: routers"] = list(router_rows(comparison, runs))
        tables[f"{name}: ratios"] = list(ratio_rows(comparison, runs))
    cases = [case for comparison in comparisons for case in comparison.cases()]
    finished = [run for case in cases if (run := runs.get(case))]
    missing = len(cases) - len(finished)
    conditions |= {
        "cores": os.cpu_count(),
        "runs": len(finished),
        "missing runs": missing,
        "runs that other programs disturbed": sum(map(is_disturbed, finished)),
        "busiest machine, %": max(
            (100 * run["busy"] for run in finished), default=None
        ),
    }
    print_results(conditions, {name: rows for name, rows in tables.items() if rows})
    if missing:
        advice = "repeat the command to measure them"
        print(f"{missing} of {len(cases)} runs are missing; {advice}", file=sys.stderr)


def open_runs(path: Path, comparisons: list[Comparison], build: str | None) -> Runs:
    """Installs the routers, and opens the file of runs. `build` replaces the digest of kvindex's programs."""
    conditions = {}
    for comparison in comparisons:
        for name, router in comparison.routers.items():
            is_named = build and name in ROUTERS_WITH_NODE
            version = build if is_named else router.install()
            conditions[comparison.name, name] = comparison.load, router, version
    return Runs(path, lambda case: conditions[case.load, case.router])


def parse_trace(path: str) -> Trace:
    try:
        return Trace(Path(path))
    except (OSError, EOFError, ValueError) as error:
        raise argparse.ArgumentTypeError(f"cannot read {path}: {error}") from error


def parse_expiry(text: str) -> str:
    if not re.fullmatch(r"[1-9]\d*(ms|s|m)", text):
        raise argparse.ArgumentTypeError(f"{text} is not a time such as 10s or 30m")
    return text


def parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--trace", type=parse_trace, help="the trace of sessions for the load `long`"
    )
    parser.add_argument(
        "--loads",
        nargs="+",
        choices=SEEDS,
        help="default: both, or `long` with --tune",
    )
    parser.add_argument(
        "--expiries",
        nargs="+",
        type=parse_expiry,
        help=f"of the sticky table (default: {DEFAULT_EXPIRY}, or {' '.join(TUNING_EXPIRIES)} with --tune)",
    )
    parser.add_argument(
        "--also",
        nargs="+",
        choices=OPTIONAL_ROUTERS,
        default=[],
        help="further routers for the load `long`",
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--tune",
        action="store_true",
        help="compare the sticky table's expiries on the tuning seeds",
    )
    mode.add_argument(
        "--smoke",
        action="store_true",
        help="run each router for a few seconds, and ignore --runs; the figures are meaningless",
    )
    parser.add_argument(
        "--minutes",
        type=float,
        default=math.inf,
        help="start no run that would end after this time; 0 only reports the finished runs",
    )
    parser.add_argument(
        "--build",
        help="a name for kvindex's build, such as its commit; runs with another name are repeated "
        "(default: a digest of the binary)",
    )
    add_file_arguments(parser, "paired-runs.jsonl")
    options = parser.parse_args(arguments)
    if not options.loads:
        options.loads = [LONG] if options.tune else [TIGHT, LONG]
    if not options.expiries:
        options.expiries = TUNING_EXPIRIES if options.tune else [DEFAULT_EXPIRY]
    if LONG in options.loads and not options.trace:
        parser.error("the load `long` needs a trace; pass --trace, or --loads tight")
    return options


def plan(options: argparse.Namespace) -> list[Comparison]:
    builders = {TIGHT: tight_comparison, LONG: long_comparison}
    return [builders[load](options) for load in dict.fromkeys(options.loads)]


def main(arguments: Sequence[str] | None = None) -> None:
    options = parse_arguments(arguments)
    deadline = time.monotonic() + 60 * options.minutes
    if options.smoke:
        options.runs = TARGET / "paired-smoke-runs.jsonl"
        options.runs.unlink(missing_ok=True)
    comparisons = plan(options)
    runs = open_runs(options.runs, comparisons, options.build)
    if options.minutes > 0:
        for tool in tools.VLLM, tools.MODEL_FILES, tools.FASTOKENS:
            tool.install()
        processes.isolate_network()
        for comparison in comparisons:
            due = runs.due(comparison.cases(), options.repeat_disturbed)
            measure_all(comparison, due, runs, deadline)
    print_summary(comparisons, runs)


if __name__ == "__main__":
    # The scopes then end the engines, which have their own sessions.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    main()
