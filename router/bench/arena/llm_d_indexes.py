"""Compares the indexes of llm-d's picker with kvindex's plugin, for one picker and for four.

cargo build --release -p kvindex-cli
KVINDEX_BIN=target/release/kvindex testing/e2e/python -m router.bench.arena.llm_d_indexes

Takes half an hour a load. Engines and loads are those of `replicas.py`. Each run is added to a file when it ends, so the same
command resumes after an interruption.
"""

import argparse
import os
import sys
from dataclasses import replace

from bench.report import print_results
from rig import processes, tools
from router.bench.arena import replicas
from router.bench.arena.replicas import DOCUMENTS, FLEET, LOADS, TIGHT, Cell, Phase, Run
from router.bench.arena.routers import STICKY, Index, tuned_llm_d
from router.bench.arena.runs import (
    Case,
    Counter,
    CpuTicks,
    Runs,
    add_run_arguments,
    is_disturbed,
)

# llm-d's filter and scorers were tuned on seed 1.
DEFAULT_SEEDS = [2, 3, 4]
PICKER_COUNTS = 4, 1
LOAD_NAMES = TIGHT, DOCUMENTS

WARM_UP = Phase("warm-up", 96)
STEADY = Phase("steady", 176)
RESTARTED = Phase("after the pickers restart", 176)


def router_name(pickers, index):
    return f"{pickers} × {index.value}"


ROUTERS = {
    router_name(pickers, index): replace(
        tuned_llm_d(sticky=STICKY, request_weight=500, index=index), replicas=pickers
    )
    for pickers in PICKER_COUNTS
    for index in Index
}


def measure(case, engines):
    """Runs a case. Returns the figures of each phase, and how busy the machine was in the busier one."""
    router = ROUTERS[case.router]
    with processes.scope(f"llm-d-indexes/{case.folder_name}"):
        run = Run(case, router, engines)
        cached_tokens = Counter(engines, "prompt_tokens_cached_total")
        run.play(WARM_UP)
        phases = {}
        shares = []
        for phase in STEADY, RESTARTED:
            if phase == RESTARTED:
                run.restart_routers()
            ticks_before = CpuTicks.read()
            phases[phase.name] = run.play(phase)
            shares.append(CpuTicks.read().shares_since(ticks_before))
            router.check(run.addresses[0], sum(cached_tokens.growth()))
    highest_shares = {name: max(each[name] for each in shares) for name in shares[0]}
    return {"phases": phases, **highest_shares}


def measure_all(cases, runs):
    if not cases:
        return
    print(f"starting vLLM for {len(cases)} runs", file=sys.stderr)
    with processes.scope("llm-d-indexes/engines"):
        engines = FLEET.start()
        for case in cases:
            figures = measure(case, engines)
            runs.add(case, figures)
            print(f"{case}: {replicas.describe(figures)}", file=sys.stderr)


def print_summary(runs, cases, loads, seeds):
    def cell(load, phase, pickers, index):
        router = router_name(pickers, index)
        of_router = [runs.get(Case(load, router, seed)) for seed in seeds]
        return Cell(router, [run["phases"][phase.name] for run in of_router])

    tables = {f"plugin in {pickers}": [] for pickers in PICKER_COUNTS}
    for load in loads:
        for phase in STEADY, RESTARTED:
            situation = f"{load}, {phase.name}"
            tables[situation] = []
            for pickers in PICKER_COUNTS:
                cells = {index: cell(load, phase, pickers, index) for index in Index}
                tables[situation] += [each.row() for each in cells.values()]
                plugin = cells.pop(Index.KVINDEX)
                for rival in cells.values():
                    row = {"situation": situation, **plugin.comparison(rival)}
                    tables[f"plugin in {pickers}"].append(row)
    reported = [runs.get(case) for case in cases]
    conditions = {
        "seeds": ", ".join(map(str, seeds)),
        "cores": os.cpu_count(),
        "runs": len(reported),
        "runs that other programs disturbed": sum(map(is_disturbed, reported)),
        "busiest machine, %": 100 * max(run["busy"] for run in reported),
    }
    print_results(conditions, tables)


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--loads", nargs="+", choices=LOAD_NAMES, default=LOAD_NAMES)
    add_run_arguments(parser, DEFAULT_SEEDS, "llm-d-indexes-runs.jsonl")
    options = parser.parse_args()
    for tool in tools.VLLM, tools.MODEL_FILES, tools.FASTOKENS:
        tool.install()
    versions = {name: router.install() for name, router in ROUTERS.items()}

    def conditions(case):
        phases = WARM_UP, STEADY, RESTARTED
        return LOADS[case.load], phases, ROUTERS[case.router], versions[case.router]

    runs = Runs(options.runs, conditions)

    cases = [
        Case(load, router, seed)
        for seed in options.seeds
        for load in options.loads
        for router in ROUTERS
    ]
    processes.isolate_network()
    measure_all(runs.due(cases, options.repeat_disturbed), runs)
    print_summary(runs, cases, options.loads, options.seeds)


if __name__ == "__main__":
    main()
