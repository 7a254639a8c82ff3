"""Measures a node's CPU time for the prompts of coding agents, with 1,000 engines.

cargo build --release --bin kvindex
KVINDEX_BIN=target/release/kvindex testing/e2e/python -m bench.node.long_prompts

The fleets are those of `cost.py`. One more engine holds all of the prompt but its last turn. Fails if an answer is
wrong.
"""

import os
from functools import partial

from bench.node.calls import Fleet, start
from bench.node.engines import HYBRIDS, PLAIN, Engine, Prefixes
from bench.node.measured import MODEL, Program, kvindex, microseconds, progress
from bench.report import print_results
from rig import KVINDEX, processes

ENGINES = 1000
LENGTHS = {PLAIN: [100_000, 150_000, 1_000_000]} | {
    model: [100_000] for model in HYBRIDS
}
NEW_TOKENS = 512
SAMPLE_S = 2


def measure(caller, model, length):
    node = caller.node
    holder = Engine(model, ENGINES + length, Prefixes.EQUAL, tokens=length - NEW_TOKENS)
    node.register(holder.name)
    node.publish(holder.name, 0, holder.payload())
    tokens = holder.tokens + NEW_TOKENS * [1]
    prompt = kvindex.token_prompt(MODEL, tokens)

    def schedule():
        options = {"streamed": True, "queue_timeout_ms": 0}
        with node.client.schedule(prompt, **options) as reservation:
            assert reservation, reservation
            engine = reservation.engine
            reservation.cancel()
        assert engine.device_tokens == len(holder.tokens), engine

    def match():
        best = node.client.match(prompt, skip_hits=True).workers[0]
        assert best.matched_tokens == len(holder.tokens), best

    def match_by_json():
        query = {"prompt": {"model": MODEL, "token_ids": tokens}}
        best = node.call("/v1/match", query | {"skip_hits": True})["workers"][0]
        assert best["matched_tokens"] == len(holder.tokens), best

    sample = partial(caller.sample, seconds=SAMPLE_S)
    return {
        "model": model.name,
        "tokens": length,
        "Schedule, ms": microseconds([sample(schedule)]) / 1000,
        "Match, ms": microseconds([sample(match)]) / 1000,
        "Match with a JSON list, ms": microseconds([sample(match_by_json)]) / 1000,
    }


def main():
    rows = []
    for model, lengths in LENGTHS.items():
        with processes.scope("bench-long-prompts"):
            fleet = Fleet(model, ENGINES, Prefixes.DIFFERENT)
            (caller,) = start(fleet, {Program.MEASURED: KVINDEX}).values()
            with caller.node.client:
                for length in lengths:
                    progress(f"{length} tokens")
                    rows.append(measure(caller, model, length))
    conditions = {"cores": len(os.sched_getaffinity(0)), "engines": ENGINES}
    print_results(conditions, {"long prompts": rows})


processes.isolate_network()
main()
