"""The schedulers of vLLM and SGLang judge the matches for fixed seeds of the fuzzer. fuzzer/README.md explains it.

Each match equals the engine's own lookup, or has a listed error.
"""

import pytest

from fuzzer import verdict
from fuzzer.player import Player
from fuzzer.scenario import draw
from rig import processes, tools

NEEDS_VLLM = pytest.mark.needs(tools.VLLM)
NEEDS_SGLANG = pytest.mark.needs(tools.SGLANG)

SEEDS = range(30)
DEVICE_ONLY = {"host_size": 0, "full_reports": 0}
SMALL_CACHE = {
    "cache_tokens": 14_000,
    "full_reports": 0,
    "resets": None,
    "closing_tokens": 0,
    "self_describing_events": True,
}
HOST_CHUNKS = SMALL_CACHE | {"host_size": 2, "host_chunk_blocks": 4}
COMMON_ENDING = DEVICE_ONLY | {"closing_tokens": 300, "requests": 60, "resets": None}
# Each of these has failed. They name their settings, because a seed's draws change with the fuzzer.
FOUND = {
    "blocks of over 4,096 tokens": [
        draw(0, layout="Nemotron 3 Nano, FP8", requests=60, **DEVICE_ONLY)
    ],
    "small window blocks": [
        draw(0, layout="Gemma 4 26B", images=True, **DEVICE_ONLY),
    ],
    "small window blocks and lookahead": [
        draw(0, layout="DeepSeek-V4 Flash, MTP", **DEVICE_ONLY),
    ],
    "a unit that lookahead splits between events": [
        draw(
            9,
            layout="Gemma 4 26B",
            lookahead=1,
            retention_blocks=4,
            host_size=0,
            **SMALL_CACHE,
        )
    ],
    "small window blocks in host chunks": [
        draw(
            seed,
            layout="Gemma 4 26B",
            cache_tokens=14_000,
            host_size=4,
            host_chunk_blocks=2,
            full_reports=0,
            resets=None,
        )
        for seed in range(2)
    ],
    "small Mamba blocks": [
        draw(0, layout="small mamba", images=True, requests=120, **DEVICE_ONLY)
    ],
    "a clear that reaches the host": [
        draw(
            0,
            layout="full",
            cache_tokens=14_000,
            host_size=4,
            resets="device_and_host",
            full_reports=0,
        )
    ],
    "documents that a Mamba hybrid computes again": [
        draw(
            seed,
            layout="mamba",
            documents=150,
            mix=(1, 6, 1, 0),
            clients=1,
            pauses=0.8,
            overlapping_steps=True,
            step_tokens=8192,
            cache_tokens=60_000,
            retention_blocks=0,
            resets=None,
            **DEVICE_ONLY,
        )
        for seed in range(6)
    ],
    "an evicted small block inside a window": [
        draw(5001, layout="Gemma 4 26B", host_size=0, retention_blocks=0, **SMALL_CACHE)
    ],
    "chunked local attention": [
        draw(
            5030,
            layout="Llama 4 Scout",
            system_tokens=9000,
            requests=40,
            host_size=0,
            **SMALL_CACHE,
        )
    ],
    "groups on different tiers": [
        draw(
            5084,
            layout="Qwen3.5 27B",
            requests=150,
            host_size=0.7,
            host_chunk_blocks=1,
            **SMALL_CACHE,
        )
    ],
    "less than a host chunk": [draw(5096, layout="Llama 3.1 70B", **HOST_CHUNKS)],
    "host chunks of a window": [draw(5092, layout="gpt-oss 120B", **HOST_CHUNKS)],
    "host chunks whose size only the metrics show": [
        draw(seed, layout=layout, **HOST_CHUNKS | {"self_describing_events": False})
        for seed, layout in [(5096, "Llama 3.1 70B"), (5092, "gpt-oss 120B")]
    ],
    "partial blocks": [draw(0, layout="Kimi K3, unit 128", **COMMON_ENDING)],
    "partial blocks with DCP": [draw(0, layout="Kimi K3, DCP 8", **COMMON_ENDING)],
    "a layout that kvindex cannot follow": [
        draw(0, layout="uneven window", lookahead=1, **DEVICE_ONLY)
    ],
}
VLLM_CASES = {f"seed {seed}": [draw(seed)] for seed in SEEDS} | FOUND

# A scenario takes SGLang about three seconds, so these cover each cache with few seeds.
SGLANG_CASES = {
    "plain, with EAGLE's keys": [draw(1, "sglang", layout="plain", lookahead=1)],
    "plain, with a host tier and flushes": [
        draw(14, "sglang", layout="plain", host_size=2, resets="device_and_host")
    ],
    "window": [draw(11, "sglang", layout="window", host_size=0)],
    "window, with a host tier": [draw(9, "sglang", layout="window", host_size=1.2)],
    "Mamba": [draw(20, "sglang", layout="mamba", host_size=0)],
    "a late start and lost batches": [
        draw(
            3,
            "sglang",
            layout="plain",
            host_size=2,
            event_format=None,
            late_start=40,
            outages=0.03,
        )
    ],
    "host pages that are announced twice": [
        draw(
            2,
            "sglang",
            layout="Qwen3.5, Qwen3-Next on B200",
            cache_tokens=14_000,
            mamba_states=24,
            host_size=1.2,
            host_write_policy="write_through",
            late_start=0,
            outages=0,
            mix=(1, 6, 1, 0),
            documents=16,
            system_tokens=200,
            reasoning_tokens=0,
            salts=False,
            adapters=False,
            resets=None,
        )
    ],
}


def play(cases, scope):
    """Maps each case to its runs. All play at once, because each mostly waits for the node."""
    with processes.within(scope):
        played = Player().play([each for case in cases.values() for each in case])
        return {name: [next(played) for _ in case] for name, case in cases.items()}


@pytest.fixture(scope="module")
def runs(module_scope):
    return play(VLLM_CASES, module_scope)


@pytest.fixture(scope="module")
def sglang_runs(module_scope):
    return play(SGLANG_CASES, module_scope)


def assert_no_faults(runs):
    for run in runs:
        assert not run.trace.engine_error, run.trace.engine_error
        assert any(answer.query.reused_tokens for answer in run.answers)
        if found := verdict.faults(run):
            pytest.fail(verdict.describe_failure(run, found), pytrace=False)


@NEEDS_VLLM
@pytest.mark.parametrize("case", VLLM_CASES)
def test_matches_equal_those_of_vllm(runs, case):
    assert_no_faults(runs[case])


@NEEDS_SGLANG
@pytest.mark.parametrize("case", SGLANG_CASES)
def test_matches_equal_the_pages_of_sglang(sglang_runs, case):
    assert_no_faults(sglang_runs[case])


@NEEDS_VLLM
def test_a_stream_that_matches_almost_nothing_is_partial(runs):
    (run,) = runs["a layout that kvindex cannot follow"]
    matched = sum(answer.matched_tokens for answer in run.answers)
    reused = sum(answer.query.reused_tokens for answer in run.answers)
    assert matched < reused / 10
    assert {answer.state for answer in run.answers[20:]} == {"partial"}
