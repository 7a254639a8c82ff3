"""vLLM's own scheduler judges the matches for fixed seeds of the fuzzer. fuzzer/README.md explains it."""

import pytest

from fuzzer import verdict
from fuzzer.player import Player
from fuzzer.scenario import draw
from rig import processes, tools

pytestmark = pytest.mark.needs(tools.VLLM)

SEEDS = range(30)
DEVICE_ONLY = {"host_size": 0, "full_reports": 0}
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
    "a layout that kvindex cannot follow": [
        draw(0, layout="uneven window", lookahead=1, **DEVICE_ONLY)
    ],
}


@pytest.fixture(scope="module")
def runs(module_scope):
    """Maps each case to its runs. All play at once, because each mostly waits for the node."""
    cases = {f"seed {seed}": [draw(seed)] for seed in SEEDS} | FOUND
    with processes.within(module_scope):
        played = Player().play([each for case in cases.values() for each in case])
        return {name: [next(played) for _ in case] for name, case in cases.items()}


@pytest.mark.parametrize("case", [*(f"seed {seed}" for seed in SEEDS), *FOUND])
def test_matches_equal_those_of_vllm(runs, case):
    for run in runs[case]:
        assert not run.trace.engine_error, run.trace.engine_error
        assert any(answer.query.reused_tokens for answer in run.answers)
        if found := verdict.faults(run):
            pytest.fail(verdict.describe_failure(run, found), pytrace=False)


def test_a_stream_that_matches_almost_nothing_is_partial(runs):
    (run,) = runs["a layout that kvindex cannot follow"]
    matched = sum(answer.matched_tokens for answer in run.answers)
    reused = sum(answer.query.reused_tokens for answer in run.answers)
    assert matched < reused / 10
    assert {answer.state for answer in run.answers[20:]} == {"partial"}
