"""The load and the bookkeeping of router/bench/arena/paired.py, without engines. test_bench.py runs it with them.

Checks that the long conversations scale their trace, and that runs resume.
"""

import gzip
import json
import sys
import time
from dataclasses import replace
from itertools import islice, pairwise
from pathlib import Path
from typing import Any

import pytest

from rig import ROOT, processes, tools

sys.path.append(str(ROOT))
from router.bench.arena import loads, paired, routers  # noqa: E402
from router.bench.arena.loads import Answer  # noqa: E402
from router.bench.arena.replicas import OWN, OWN_WITHOUT_EVENTS  # noqa: E402
from router.bench.arena.runs import Case  # noqa: E402
from router.bench.arena.traced import (  # noqa: E402
    TEMPLATE_TOKENS,
    Request,
    Trace,
    TracedAgents,
)

type Json = Any

SHARED_BLOCKS = 10
# The full blocks of each turn of a session.
TURN_BLOCKS = [40, 41, 41, 44, 46]
# The last pause exceeds the load's limit.
DELAYS_MS = [0, 2000, 2000, 2000, 600_000]


def write_trace(path: Path, sessions: int = 3) -> Path:
    lines = []
    for session in range(sessions):
        first_own = 1000 * (session + 1)
        ids = [*range(SHARED_BLOCKS), *range(first_own, first_own + 100)]
        for turn, blocks in enumerate(TURN_BLOCKS):
            partial_block = first_own + 500 + turn
            request = {
                "session": session,
                "delay": DELAYS_MS[turn],
                "input_length": 512 * blocks + 100,
                "output_length": 64,
                "hash_ids": [*ids[:blocks], partial_block],
            }
            lines.append(json.dumps(request))
    path.write_bytes(gzip.compress("\n".join(lines).encode()))
    return path


@pytest.fixture
def trace(folder: Path) -> Path:
    return write_trace(folder / "trace.jsonl.gz")


def whole_session(load: TracedAgents, seed: int = 1, agent: int = 0) -> list[Request]:
    """Returns an agent's second conversation, because the first begins in mid-session."""
    requests = islice(load.requests(seed, agent), 2 * len(TURN_BLOCKS))
    return [each for each in requests if each.session_id == f"{seed}-{agent}-1"]


def words(request: Request) -> list[str]:
    return " ".join(message["content"] for message in request.messages).split()


def test_each_turn_extends_the_one_before(trace: Path) -> None:
    session = whole_session(TracedAgents(Trace(trace)))
    assert [len(request.messages) for request in session] == [2, 4, 4, 6, 8]
    for before, after in pairwise(session):
        assert after.messages[: len(before.messages)] == before.messages
        assert after.messages[-1]["role"] == "user"


@pytest.mark.parametrize("factor", [8, 16])
def test_sizes_and_pauses_scale(trace: Path, factor: int) -> None:
    load = TracedAgents(Trace(trace), token_factor=factor, time_factor=factor)
    session = whole_session(load)
    for request, blocks in zip(session, TURN_BLOCKS, strict=True):
        roles = [message["role"] for message in request.messages]
        text_tokens = len(words(request)) - roles.count("assistant")
        template_tokens = TEMPLATE_TOKENS * roles.count("user")
        assert text_tokens + template_tokens == 512 * blocks / factor
        assert request.answer_tokens == 64 / factor
    pauses = [request.pause_seconds * factor for request in session]
    assert pauses == [0, 2, 2, 2, 120]
    assert load.fleet.cache_tokens == 512_000 / factor


def test_replays_of_one_session_share_only_the_trace_s_shared_blocks(
    trace: Path,
) -> None:
    load = TracedAgents(Trace(trace))
    # There are more agents than sessions.
    prompts = [words(whole_session(load, agent=agent)[0]) for agent in range(6)]
    shared = SHARED_BLOCKS * 32 - TEMPLATE_TOKENS
    assert len({tuple(prompt[:shared]) for prompt in prompts}) == 1
    assert len({tuple(prompt[: shared + 16]) for prompt in prompts}) == len(prompts)


def test_requests_depend_only_on_the_seed(trace: Path) -> None:
    first, second = (whole_session(TracedAgents(Trace(trace))) for _ in range(2))
    assert first == second
    other = whole_session(TracedAgents(Trace(trace)), seed=2)
    assert other[0].messages[0] != first[0].messages[0]


def test_the_warm_up_is_not_measured(
    trace: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def ask(*_: object) -> Answer:
        now = time.monotonic()
        return Answer("", now, now + 0.01, now + 0.02, 0, 100, 95)

    monkeypatch.setattr(loads, "ask", ask)
    load = TracedAgents(Trace(trace), agents=2, time_factor=2000, ramp_seconds=0)
    load = replace(load, warm_up_seconds=0.5, measured_seconds=0.5)
    began = time.monotonic()
    requests, measured = load.play(["unused"], seed=1)
    assert 0 < len(measured) < requests
    assert min(answer.sent for answer in measured) >= began + 0.5
    assert paired.answer_figures(measured)["hit_median"] == pytest.approx(0.01)


def test_a_failed_request_ends_the_load(
    trace: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def ask(*_: object) -> Answer:
        raise ConnectionRefusedError

    monkeypatch.setattr(loads, "ask", ask)
    with pytest.raises(ConnectionRefusedError):
        TracedAgents(Trace(trace), ramp_seconds=0).play(["unused"], seed=1)


def test_a_trace_without_sessions_is_refused(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = folder / "chat.jsonl"
    path.write_text('{"timestamp": 0, "input_length": 9, "hash_ids": [1]}')
    with pytest.raises(SystemExit):
        paired.main(["--trace", str(path)])
    assert "line 1 must be JSON with session" in capsys.readouterr().err


class Arena:
    """Runs the command without engines or routers. Each run takes its allowance on a simulated clock."""

    def __init__(self, folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.now = 0.0
        self.measured: list[Case] = []
        self._runs = folder / "runs.jsonl"
        self._capsys = capsys

    def monotonic(self) -> float:
        return self.now

    def start_engines(self, _fleet: object) -> list[object]:
        self.now += paired.ENGINE_START_SECONDS
        return []

    def measure(self, case: Case, comparison: paired.Comparison, _: object) -> Json:
        """kvindex with events takes 0.25 s on even seeds and 1 s on odd ones. Other routers take 1 s."""
        self.now += comparison.load.seconds + paired.RUN_OVERHEAD_SECONDS
        self.measured.append(case)
        figures: Json = dict.fromkeys(paired.FIGURES, 1.0)
        if case.router == OWN and case.seed % 2 == 0:
            figures["mean"] = 0.25
        if case.router not in paired.ROUTERS_WITH_NODE:
            figures["node_cpu"] = None
        return figures | {"busy": 0.5, "busy_with_others": 0}

    def run(self, *flags: object, build: str = "one") -> Json:
        self.now = 0
        self.measured = []
        paired.main([*map(str, flags), "--runs", str(self._runs), "--build", build])
        return json.loads(self._capsys.readouterr().out)


@pytest.fixture
def arena(
    folder: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Arena:
    arena = Arena(folder, capsys)
    monkeypatch.setitem(paired.SEEDS, paired.LONG, range(101, 109))
    monkeypatch.setattr(paired, "time", arena)
    monkeypatch.setattr(paired, "start_engines", arena.start_engines)
    monkeypatch.setattr(paired, "measure", arena.measure)
    monkeypatch.setattr(processes, "isolate_network", lambda: None)
    for tool in tools.VLLM, tools.MODEL_FILES, tools.FASTOKENS, routers.HAPROXY:
        monkeypatch.setattr(type(tool), "install", lambda _: None)
    return arena


def test_a_later_command_resumes_after_the_time_limit(
    arena: Arena, trace: Path
) -> None:
    results = arena.run("--loads", "long", "--trace", trace, "--minutes", 25)
    first_piece = arena.measured
    assert len(first_piece) == 3
    assert arena.now <= 25 * 60
    assert results["conditions"]["missing runs"] == 13
    assert {row["seeds"] for row in results["tables"]["long: ratios"]} == {1}

    moved = trace.rename(trace.with_name("moved.gz"))
    results = arena.run("--loads", "long", "--trace", moved)
    assert len(arena.measured) == 13
    assert not set(first_piece) & set(arena.measured)
    assert results["conditions"]["missing runs"] == 0

    assert arena.run("--loads", "long", "--trace", moved, "--minutes", 0) == results
    assert arena.measured == []


def test_no_engine_starts_if_no_run_can_end_in_time(arena: Arena, trace: Path) -> None:
    results = arena.run("--trace", trace, "--minutes", 4)
    assert arena.now == 0
    assert results["tables"] == {}


def test_changed_conditions_repeat_only_their_runs(arena: Arena, trace: Path) -> None:
    arena.run("--trace", trace)
    arena.run("--trace", trace, build="two")
    assert {case.router for case in arena.measured} == {OWN, OWN_WITHOUT_EVENTS}
    arena.run("--trace", write_trace(trace, sessions=4), build="two")
    assert {case.load for case in arena.measured} == {"long"}


def test_the_routers_take_turns_to_go_first(arena: Arena) -> None:
    arena.run("--loads", "tight")
    order = [case.router for case in arena.measured[:4]]
    assert order == [OWN_WITHOUT_EVENTS, OWN, OWN, OWN_WITHOUT_EVENTS]


def test_tuning_has_its_own_seeds(arena: Arena, trace: Path) -> None:
    results = arena.run("--tune", "--trace", trace)
    assert len(results["tables"]["long: routers"]) == len(paired.TUNING_EXPIRIES)
    tuning_seeds = {case.seed for case in arena.measured}
    arena.run("--trace", trace)
    assert not tuning_seeds & {case.seed for case in arena.measured}


def test_ratios_are_geometric_with_student_s_interval(
    arena: Arena, trace: Path
) -> None:
    rows = arena.run("--loads", "long", "--trace", trace)["tables"]["long: ratios"]
    [row] = [row for row in rows if row["figure"] == "mean TTFT"]
    ratios = [row[f"router ÷ rival{end}"] for end in ("", " (low)", " (high)")]
    assert ratios == pytest.approx([0.5, 0.269, 0.928], abs=0.001)
    assert row["result"] == "lower"
