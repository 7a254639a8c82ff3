"""The layouts of real models: the tables of the page "Is my model exact?", and real vLLM servers with two block sizes.

The tables come from vLLM's engine core and SGLang's scheduler. The servers have the layouts of Gemma 4 and DeepSeek-V4,
with which router, `hits`, `explain` and prefix recovery are checked. Another test has a layout that kvindex cannot
follow.
"""

import json
import random
import re
import time
from dataclasses import asdict

import pytest

from fuzzer import page, verdict
from fuzzer.layouts import Group, Layout, real_layout
from fuzzer.player import Player
from rig import ROOT, processes, tools, web
from rig.engines import MODEL, Vllm
from rig.gateway import EXPLAIN, PATIENT, Router
from rig.processes import until
from rig.requests import chat, completion, message, text
from rig.truth import cached_tokens, hits_compared

pytestmark = pytest.mark.needs(tools.VLLM, tools.MODEL_FILES)

PAGE = ROOT / "docs/engines/models.md"
ENGINES = 4
REPLAY_BUFFER = 5
RECENT_TURN_SECONDS = 3

dice = random.Random(1)


def tokens(length):
    return dice.choices(range(1000, 40_000), k=length)


def test_the_page_shows_the_fuzzers_results_for_vllm(write):
    check_table("deployments", page.table(play(page.scenarios())), write)


@pytest.mark.needs(tools.SGLANG)
def test_the_page_shows_the_fuzzers_results_for_sglang(write):
    check_table("sglang", page.sglang_table(play(page.sglang_scenarios())), write)


def play(scenarios):
    """Returns the runs, which must have passed."""
    runs = list(Player().play(scenarios))
    for run in runs:
        assert not run.trace.engine_error, run.trace.engine_error
        assert not (found := verdict.faults(run)), verdict.describe_failure(run, found)
    return runs


def check_table(marker, table, write):
    place = re.compile(rf"(?<=<!-- {marker} -->\n\n).*?(?=\n\n<!-- end -->)", re.S)
    current, tables = place.subn(lambda _: table, PAGE.read_text())
    assert tables == 1, f"{PAGE} needs one `<!-- {marker} -->`"
    if write:
        PAGE.write_text(current)
    assert PAGE.read_text() == current, (
        f"{PAGE} is out of date; run `testing/e2e/run test_models.py -k page --write`"
    )


def start_engines(layout, count):
    """Returns ready servers with these KV-cache groups."""
    engines = [
        Vllm(
            *("--block-size", min(group.block for group in layout.groups)),
            *("--num-gpu-blocks-override", 50_000, "--max-model-len", 8192),
            events={"buffer_steps": REPLAY_BUFFER},
            env={"NO_MODEL_LAYOUT": json.dumps(asdict(layout))},
        )
        for _ in range(count)
    ]
    return [engine.wait_until_ready() for engine in engines]


class Fleet:
    """Servers with the layout of a deployment."""

    def __init__(self, name):
        layout = real_layout(name)
        self.block = layout.full_block
        self.engines = start_engines(layout, ENGINES)

    def follow(self, node, engines):
        """Registers the engines. Their earlier events are replayed or lost."""
        for engine in engines:
            engine.register(node)
        for engine in engines:
            self.catch_up(node, engine)

    def catch_up(self, node, engine):
        """Waits until the node has all events of the engine. They arrive before those of a new prompt."""
        marker = tokens(self.block + 9)
        serve(engine, marker)
        until("the node has the last event", lambda: match(node, engine, marker))


@pytest.fixture(scope="module", params=["Gemma 4 26B", "DeepSeek-V4 Flash, MTP"])
def fleet(request, module_scope):
    with processes.within(module_scope):
        fleet = Fleet(request.param)
    yield fleet
    for engine in fleet.engines:
        processes.kill(engine.process)


def serve(engine, prompt):
    """Returns the cached tokens."""
    return cached_tokens(web.call(engine.address, *completion(prompt)))


def match(node, engine, prompt):
    rows = node.match(MODEL, prompt, skip_hits=True)
    (row,) = (row for row in rows if row["worker_id"] == engine.worker_id)
    return row["matched_tokens"]


class Conversation:
    """It is long enough for the router to query its later turns by their hashes."""

    def __init__(self, seed, engine):
        self.engine = engine
        self._seed = seed
        self._messages = [message("system", text(seed, 1600))]

    def take_turn(self, address):
        """Returns the response's headers and its cached tokens."""
        self._messages.append(
            message("user", text((self._seed, len(self._messages)), 150))
        )
        with web.send(address, *chat(*self._messages), EXPLAIN) as response:
            body = response.read().decode()
        assert response.status == 200, body
        answer = json.loads(body)["choices"][0]["message"]["content"]
        self._messages.append(message("assistant", answer))
        return response.headers, cached_tokens(body)


def test_conversations_continue_at_their_engines_through_the_router(fleet, node):
    fleet.follow(node, fleet.engines)
    conversations = [
        Conversation(number, engine) for number, engine in enumerate(fleet.engines * 3)
    ]
    dice.shuffle(conversations)
    for conversation in conversations:
        conversation.take_turn(conversation.engine.address)
    router = Router(node, *PATIENT)
    router.wait("indexed_endpoints", ENGINES)

    def take_turns():
        """Returns the router's reasons for estimates."""
        for engine in fleet.engines:
            fleet.catch_up(node, engine)
        reasons = set()
        for conversation in conversations:
            headers, cached = conversation.take_turn(router.address)
            assert headers["x-kvindex-worker"] == conversation.engine.worker_id
            assert 0 < int(headers["x-kvindex-matched-tokens"]) <= cached
            reasons.add(headers.get("x-kvindex-outcome-reason"))
        return reasons

    assert take_turns() == {None}, "the router queries an unknown prompt by its tokens"
    assert take_turns() == {"known_prefix"}, "and then by its prefix hashes"
    for worker in node.workers():
        assert [stream["trust"]["state"] for stream in worker["streams"]] == ["live"]
    node.command("doctor")


def test_hits_equals_the_engines_counters(fleet, node, record):
    fleet.follow(node, fleet.engines)
    router = Router(node, *PATIENT)
    router.wait("indexed_endpoints", ENGINES)
    conversations = [Conversation(("hits", number), None) for number in range(8)]
    with hits_compared(node, fleet.engines, record, figures=["routed_hit_rate"]):
        for _ in range(4):
            for conversation in conversations:
                conversation.take_turn(router.address)


def test_explain_says_why_a_match_ends(fleet, node):
    engine = fleet.engines[0]
    fleet.follow(node, [engine])

    def explain(prompt):
        fleet.catch_up(node, engine)
        query = {"prompt": {"model": MODEL, "token_ids": prompt}}
        (worker,) = node.call("/v1/explain", query)["workers"]
        assert worker["matched"]["block_size"] == fleet.block
        return worker["reason"], worker.get("broke_at")

    document = tokens(20 * fleet.block + 9)
    serve(engine, document)
    assert explain(document) == ("complete", None)
    # The reason depends on whether the node has missed the engine's events of other tests.
    assert explain(document + tokens(fleet.block))[1] == 20
    # The engine has kept the windows only before the document's end.
    assert explain(document[: 5 * fleet.block + 9]) == ("group_lacks", 0)
    engine.clear_cache()
    assert explain(document) == ("cleared", 0)


def test_a_system_prompt_is_recovered_after_a_late_join(fleet, node):
    engine = fleet.engines[1]
    system = tokens(8 * fleet.block + 5)
    serve(engine, system + tokens(9))
    for _ in range(2 * REPLAY_BUFFER):
        serve(engine, tokens(fleet.block + 9))
    fleet.follow(node, [engine])

    def second_turn_matches():
        first_turn = system + tokens(10 * fleet.block + 9)
        node.match(MODEL, first_turn)
        assert serve(engine, first_turn) == 8 * fleet.block, (
            "its events continue missed ones"
        )
        fleet.catch_up(node, engine)
        second_turn = first_turn + tokens(50)
        return match(node, engine, second_turn) == serve(engine, second_turn)

    until("a conversation with the system prompt matches", second_turn_matches)


def test_a_layout_that_cannot_be_followed_is_routed_like_one_without_events(node):
    # The window covers one and a half full-attention blocks, so lookahead hides all positions.
    groups = Group("window", 16, 48), Group("full", 32)
    engines = start_engines(Layout(groups, lookahead=1), 2)
    for engine in engines:
        engine.register(node)
        # A prompt inside the window does get a position, so the model has some block in the index.
        serve(engine, tokens(40))
        serve(engine, tokens(4000))

    def reasons():
        trusts = [worker["streams"][0]["trust"] for worker in node.workers()]
        return [(trust["state"], "layout" in trust["reason"]) for trust in trusts]

    until("both streams are partial", lambda: reasons() == [("partial", True)] * 2)
    doctor = node.command("doctor", check=False)
    assert doctor.returncode == 1
    assert "KV-cache layout may be unsupported" in " ".join(doctor.stdout.split())

    router = Router(node, *PATIENT)
    router.wait("endpoints", 2)
    conversations = [Conversation(number, None) for number in range(9)]
    for conversation in conversations:
        conversation.take_turn(router.address)
    for _ in range(3):
        # The router also remembers a turn for some seconds, until its events must have arrived.
        time.sleep(RECENT_TURN_SECONDS)
        dice.shuffle(conversations)
        for conversation in conversations:
            _, cached = conversation.take_turn(router.address)
            assert cached > 0, "the turn has left its engine"
