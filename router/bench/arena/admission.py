"""Compares the throughput of routers when agents exceed the caches of two real vLLM servers threefold.

cargo build --release -p kvindex-cli
KVINDEX_BIN=target/release/kvindex testing/e2e/python -m router.bench.arena.admission

The servers' forward pass is a sleep. Each router gets the same agents, which stream their answers and retry refusals. A
run lasts until every agent has finished. One seed takes about ten minutes.
"""

import argparse
import json
import re
import sys
from statistics import mean, median

from bench.report import print_results
from rig import processes, tools
from router.bench.arena.loads import Fleet, Load, play
from router.bench.arena.routers import PEERS, VLLM_ROUTER, Kvindex, SglangFork
from router.bench.arena.runs import (
    Counter,
    CpuTicks,
    start_with_empty_caches,
    with_range,
)

# A context has about 7,500 tokens of its own, so four fit into a cache, and eight into the fleet.
LOAD = Load(
    system_prompt=1000,
    first_message=(5000, 7000),
    later_messages=(100, 400),
    turns=(14, 14),
    answer=(12, 20),
    clients=24,
    requests_per_client=14,
    pause_seconds=(0.2, 1.2),
    fleet=Fleet(cache_tokens=32_768, step_tokens=2048, engines=2),
    tokens_per_second=8000,
)

# vllm-router is told the engines' capacity and speeds, and needs a session header.
PROGRAM_SCHEDULING = {
    "program_scheduling_enable_key": "auto",
    "global_queue": True,
    "binding_strategy": "least_program_count",
    "token_capacity_per_dp_rank": LOAD.fleet.cache_tokens,
    # It keeps no room for an idle agent until it has this many samples. The default of 100 is a third of a run.
    "stats_window_size": 20,
    "prefill_cost_model": {
        "intercept_seconds": LOAD.step_seconds,
        "linear_seconds_per_1k_tokens": 1000 / LOAD.tokens_per_second,
        "quadratic_seconds_per_1k_tokens_squared": 0,
        "decode_throughput_alpha": 0.1,
    },
    "decode_throughput_model": {
        "fixed_step_seconds": LOAD.step_seconds,
        "batch_step_seconds_per_request": 1 / LOAD.tokens_per_second,
        "context_step_seconds_per_token": 0,
    },
}
PROGRAM_FLAGS = (
    "--policy cache_aware --enable-program-scheduling --program-scheduling-config-json "
    + json.dumps(PROGRAM_SCHEDULING, separators=(",", ":"))
)

OWN = "kvindex --admission"
ROUTERS = {
    "SMG, tuned": PEERS["SMG, tuned"],
    "vllm-router, program scheduling": SglangFork(
        VLLM_ROUTER, PROGRAM_FLAGS, "/health"
    ),
    "kvindex": Kvindex(),
    OWN: Kvindex("--admission", replicas=2),
}
# The least ratio of the turns a second with admission to those of a peer.
TARGETS = {"SMG, tuned": 1.5, "vllm-router, program scheduling": 1.0}
# Seed 1 is for tuning.
DEFAULT_SEEDS = [2, 3]


def measure(name, seed, engines):
    """Runs all agents through one router. Times are in seconds."""
    router = ROUTERS[name]
    with processes.scope("admission/" + re.sub(r"\W+", "-", f"{name} {seed}")):
        addresses = start_with_empty_caches(router, engines, LOAD.fleet)
        prompt_tokens = Counter(engines, "prompt_tokens_total")
        cached_tokens = Counter(engines, "prompt_tokens_cached_total")
        ticks_before = CpuTicks.read()
        names_sessions = not isinstance(router, Kvindex)
        answers = play(addresses, LOAD, seed, names_sessions)
        cpu_shares = CpuTicks.read().shares_since(ticks_before)
    began = min(answer.sent for answer in answers)
    ended = max(answer.ended for answer in answers)
    waits = [answer.first_token - answer.sent for answer in answers]
    return {
        "turns_per_second": len(answers) / (ended - began),
        "hit_rate": sum(cached_tokens.growth()) / sum(prompt_tokens.growth()),
        "median": median(waits),
        "mean": mean(waits),
        "longest": max(waits),
        "refusals": sum(answer.refusals for answer in answers),
        **cpu_shares,
    }


def values(runs, figure):
    return [run[figure] for run in runs]


def router_row(name, runs):
    rates = values(runs, "turns_per_second")
    return {
        "router": name,
        **with_range("turns/s", mean(rates), rates),
        "hit rate, %": 100 * mean(values(runs, "hit_rate")),
        "median TTFT, s": mean(values(runs, "median")),
        "mean TTFT, s": mean(values(runs, "mean")),
        "longest, s": max(values(runs, "longest")),
        "refusals": sum(values(runs, "refusals")),
        "other programs, % of the machine": 100 * max(values(runs, "busy_with_others")),
    }


def ratio_row(peer, runs):
    own = values(runs[OWN], "turns_per_second")
    other = values(runs[peer], "turns_per_second")
    by_seed = [mine / theirs for mine, theirs in zip(own, other, strict=True)]
    ratio = mean(own) / mean(other)
    return {
        "peer": peer,
        **with_range("turns/s ÷ peer", ratio, by_seed),
        "target": TARGETS[peer],
        "reached": ratio >= TARGETS[peer],
    }


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seeds", nargs="+", type=int, default=DEFAULT_SEEDS)
    parser.add_argument("--routers", nargs="+", choices=ROUTERS, default=list(ROUTERS))
    options = parser.parse_args()
    for tool in tools.VLLM, tools.MODEL_FILES:
        tool.install()
    for name in options.routers:
        ROUTERS[name].install()

    processes.isolate_network()
    runs = {name: [] for name in options.routers}
    with processes.scope("admission/engines"):
        engines = LOAD.fleet.start()
        LOAD.set_speed(engines)
        for seed in options.seeds:
            for name in options.routers:
                runs[name].append(measure(name, seed, engines))
                print(f"{name}; seed {seed}: {runs[name][-1]}", file=sys.stderr)

    tables = {"routers": [router_row(name, runs[name]) for name in runs]}
    if OWN in runs:
        tables["ratios"] = [ratio_row(peer, runs) for peer in TARGETS if peer in runs]
    conditions = {
        "seeds": ", ".join(map(str, options.seeds)),
        "agents at once": LOAD.clients,
        "turns of a run": LOAD.clients * LOAD.requests_per_client,
    }
    print_results(conditions, tables)


if __name__ == "__main__":
    main()
