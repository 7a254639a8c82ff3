"""Router and picker in front of four real vLLM servers: long conversations, and engines that cannot serve.

TEST_FULL=1 selects larger sizes and the default deadlines, which need an optimised binary and an idle machine.

Checks these limits, and a run ends with its measurements:
- At least 99 % of a conversation's later turns hit, by chat and by Messages, with one picker and with two. At full
  size, a conversation has 150,000 tokens.
- With one engine of four failing, at most 1 % of the requests fail. They count from 5 s after status 500 or a kill, and
  from 15 s after the engine's core or all its processes have stopped.
- While all engines pause for 16 s, none is ejected, and no request fails or moves.
- The hit rate of `kvindex hits` is within 3 points of the engines' counters, and `hits` names the tools that coding
  clients change.

Further cases are sleeping and drained engines, and `previous_response_id`. The time that the picker adds is printed and
never asserted. The small sizes and long deadlines let the test pass on a busy machine. `.ci/nightly routing` runs the
full sizes.
"""

import http.client
import os
import random
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import count
from statistics import median

import pytest

from rig import IS_FULL, agents, processes, tools, web
from rig.engines import BLOCK_SIZE, CHAT, COMPLETIONS, MESSAGES, MODEL, RESPONSES, Vllm
from rig.gateway import FORWARD_TIME, PATIENT, Envoy, Fronts, Picker, Router
from rig.node import Node
from rig.processes import until
from rig.requests import (
    MATCHED_WORDS,
    MESSAGES_TOOLS,
    STREAMED,
    TOOLS,
    chat,
    message,
    text,
)
from rig.truth import Observer, cached_tokens, hits_compared, prompt_tokens

pytestmark = pytest.mark.needs(tools.VLLM, tools.MODEL_FILES, tools.ENVOY)

DEADLINES = () if IS_FULL else PATIENT
FRONTS = "picker", "router"
SCRAPE_SECONDS = 1
# No two prompts of a run are equal.
seeds = count()


class Fleet:
    """A new node that follows the engines, whose caches are empty."""

    def __init__(self, engines):
        self.engines = engines
        self.node = Node()
        for engine in engines:
            engine.register(self.node)
            # From this event on, the node has missed nothing.
            engine.clear_cache()
        self.catch_up()

    def catch_up(self):
        for engine in self.engines:
            Observer(engine, self.node).catch_up()

    def cache_prefix(self, engine, words=MATCHED_WORDS):
        """Returns a new message that only this engine has cached. By default it has about 450 tokens."""
        prefix = message("system", text(next(seeds), words))
        observer = Observer(engine, self.node)
        observer.send(*question(prefix))
        observer.catch_up()
        return prefix


@pytest.fixture(scope="module")
def engines():
    """Four engines with room for 640,000 tokens each. They replay only a little of the earlier tests."""
    sizes = [
        "--max-model-len",
        262_144,
        "--num-gpu-blocks-override",
        40_000,
        "--max-num-batched-tokens",
        512,
    ]
    env = {"VLLM_ALLOW_LONG_MAX_MODEL_LEN": 1, "VLLM_ENABLE_RESPONSES_API_STORE": 1}
    return [Vllm(*sizes, events={"buffer_steps": 100}, env=env) for _ in range(4)]


def repair(engine):
    """Ends all faults of an engine."""
    if engine.process.poll() is not None:
        engine.start()
    os.killpg(engine.process.pid, signal.SIGCONT)
    engine.wait_until_ready().fail_paths({})
    engine.set_token_seconds(0)
    web.call(engine.address, "/wake_up", method="POST")
    until("the engine is idle", lambda: engine.running_requests() == 0)


@pytest.fixture
def fleet(engines, request):
    """A parameter limits the number of engines."""
    for engine in engines:
        repair(engine)
    return Fleet(engines[: getattr(request, "param", None)])


@pytest.fixture
def fronts(fleet):
    return Fronts(fleet.node, fleet.engines, *DEADLINES)


def question(prefix, **fields):
    return chat(prefix, message("user", text(next(seeds), 20)), **STREAMED, **fields)


def read(response):
    with response:
        answer = response.read().decode()
    assert response.status == 200, answer
    return answer


def hits(fronts, front, prefix):
    """Returns true if a question is served by an engine that has its prefix."""
    return cached_tokens(read(fronts.send(front, *question(prefix)))) > 200


def wait_until_idle(fleet):
    """Waits until the node counts no request. It learns of a request's end later than the client does."""

    def load():
        models = fleet.node.call("/v1/schedule")["models"]
        engines = [engine for model in models for engine in model["engines"]]
        return sum(engine["requests"] + engine["other_requests"] for engine in engines)

    until("the node counts no request", lambda: load() == 0)


def wait_until_used(fleet, fronts, engine):
    for front in FRONTS:
        until(
            f"the {front} uses the engine",
            lambda: hits(fronts, front, fleet.cache_prefix(engine)),
        )


# Long conversations

FINAL_TOKENS = 150_000
CONVERSATIONS, TURNS = (4, 51) if IS_FULL else (2, 10)
TOKENS_PER_WORD = 1.4


class Conversation:
    """A coding agent: each turn adds the last answer and a long result of a tool."""

    def __init__(self, path):
        self.path = path
        self.tokens = 0
        self.system = text(next(seeds), 500)
        self.messages = [message("user", text(next(seeds), 500))]

    def request(self):
        if self.path == CHAT:
            return chat(
                message("system", self.system), *self.messages, tools=TOOLS, **STREAMED
            )[1]
        return chat(
            *self.messages, system=self.system, tools=MESSAGES_TOOLS, stream=True
        )[1]

    def grow(self, tokens):
        call = f"call-{len(self.messages)}"
        result = text(next(seeds), int(tokens / TOKENS_PER_WORD))
        if self.path == CHAT:
            use = {
                "id": call,
                "type": "function",
                "function": {"name": "weather", "arguments": "{}"},
            }
            self.messages += [
                message("assistant", "Next.", tool_calls=[use]),
                message("tool", result, tool_call_id=call),
            ]
        else:
            use = {"type": "tool_use", "id": call, "name": "weather", "input": {}}
            result = {"type": "tool_result", "tool_use_id": call, "content": result}
            self.messages += [message("assistant", [use]), message("user", [result])]


@dataclass
class Turn:
    tokens: int
    # Whether the engine had the previous turn's prompt.
    is_hit: bool
    worker: str
    reason: str | None
    pick_ms: float
    forward_ms: float


def take_turn(conversation, picker, envoy):
    seconds_before = picker.metric("pick_duration_seconds_sum")
    response = envoy.send(conversation.request(), conversation.path)
    answer = read(response)
    headers = response.headers
    is_hit = cached_tokens(answer) > conversation.tokens - 2 * BLOCK_SIZE
    conversation.tokens = prompt_tokens(answer)
    pick_ms = 1000 * (picker.metric("pick_duration_seconds_sum") - seconds_before)
    forward_ms = int(headers[FORWARD_TIME]) / 1000
    return Turn(
        conversation.tokens,
        is_hit,
        headers["x-kvindex-worker"],
        headers["x-kvindex-outcome-reason"],
        pick_ms,
        forward_ms,
    )


def converse(fleet, path, replicas):
    """Returns the turns of all conversations, round by round. The rounds alternate between the pickers."""
    pickers = [
        Picker(fleet.node, "--plaintext", "--fallbacks", 2, *DEADLINES)
        for _ in range(replicas)
    ]
    envoys = [Envoy([picker], fleet.engines) for picker in pickers]
    for picker in pickers:
        picker.wait("indexed_endpoints", len(fleet.engines))
    conversations = [Conversation(path) for _ in range(CONVERSATIONS)]
    # After a first turn of a tenth of the second, the scheduler would rightly prefer an empty engine.
    for conversation in conversations:
        conversation.grow(FINAL_TOKENS / TURNS)
    rounds = []
    while min(it.tokens for it in conversations) < FINAL_TOKENS:
        replica = len(rounds) % replicas
        rounds.append(
            [take_turn(it, pickers[replica], envoys[replica]) for it in conversations]
        )
        for conversation in conversations:
            conversation.grow(FINAL_TOKENS / TURNS)
        # The time in which an agent runs its tool.
        fleet.catch_up()
    return rounds


def assert_turns_hit(turns, record):
    hit = sum(turn.is_hit for turn in turns)
    long = [turn for turn in turns if turn.tokens >= 100_000]
    record(f"{hit} of {len(turns)} later turns hit, up to {turns[-1].tokens} tokens")
    record(
        f"p50 of {len(long)} turns of 100,000 tokens or more: pick {median(turn.pick_ms for turn in long):.1f} ms, "
        f"from Envoy's first byte in to its last byte out {median(turn.forward_ms for turn in long):.1f} ms"
    )
    assert hit >= 0.99 * len(turns), [turn for turn in turns if not turn.is_hit]


@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("path", [CHAT, MESSAGES], ids=["chat", "messages"])
def test_a_long_conversation_stays_on_its_engine(fleet, path, replicas, record):
    with hits_compared(fleet.node, fleet.engines, record):
        rounds = converse(fleet, path, replicas)
        assert_turns_hit([turn for turns in rounds[1:] for turn in turns], record)
    assert {turn.reason for turn in rounds[-1]} == {"known_prefix"}, (
        "a long turn does not wait for a tokenizer"
    )


def test_a_long_conversation_stays_on_its_engine_without_token_ids(fleet, record):
    for engine in fleet.engines:
        # As without --enable-scale-out.
        engine.fail_paths({"/render": 404})
    with hits_compared(fleet.node, fleet.engines, record):
        rounds = converse(fleet, MESSAGES, replicas=2)
        assert_turns_hit([turn for turns in rounds[1:] for turn in turns], record)
    assert {turn.reason for turns in rounds for turn in turns} == {"no_render_route"}


@pytest.mark.parametrize("front", FRONTS)
@pytest.mark.parametrize("fleet", [None, 1], ids=["all", "one"], indirect=True)
def test_hits_names_the_tools_that_coding_clients_change(fleet, fronts, front, record):
    previous_prompts = {}
    lost_tokens = 0
    for client in agents.codex, agents.opencode, agents.qwen_code:
        for turn in client(project=next(seeds)):
            address = fronts.addresses[front]
            answer = read(web.send(address, turn.path, turn.body, turn.headers))
            if turn.has_changed_tools:
                reusable = previous_prompts[turn.conversation]
                lost_tokens += reusable - cached_tokens(answer)
            previous_prompts[turn.conversation] = prompt_tokens(answer)

    def changes():
        losses = fleet.node.call("/v1/hits")["models"][0]["losses"]
        return [loss for loss in losses if loss["cause"].endswith("_changed")]

    until(
        "the node has both changes",
        lambda: sum(loss["requests"] for loss in changes()) >= 2,
    )
    [loss] = changes()
    record(f"{loss['tokens']} lost tokens; by the engines' responses {lost_tokens}")
    assert loss["cause"] == "tools_changed"
    assert loss["tokens"] == pytest.approx(lost_tokens, abs=2 * BLOCK_SIZE)
    assert loss["estimated_tokens"] == 0
    printed = fleet.node.command("hits").stdout
    losses = fleet.node.call("/v1/hits")["models"][0]["losses"]
    # The scheduler may take detours on purpose, to spread the conversations over empty engines.
    avoidable = [loss["cause"] for loss in losses if loss["cause"] != "detour"]
    assert avoidable[0] == "tools_changed", losses
    if len(fleet.engines) == 1:
        assert "1. The tools changed" in printed
    assert "The tools changed in 2 requests" in printed
    assert "`tools[6]` changed in 1 request of opencode" in printed
    assert "`tools[7]` was added in 1 request of QwenCode" in printed


# Priorities


def test_an_urgent_prompt_passes_a_batch_job(fleet):
    router = Router(
        fleet.node,
        *DEADLINES,
        *("--queue-timeout", "300s"),
        *("--trust-gateway-headers", "--objective", "chat=10"),
    )
    router.wait("indexed_endpoints", len(fleet.engines))
    for engine in fleet.engines:
        engine.set_token_seconds(0.0005)

    def ask(objective):
        prompt = random.Random(next(seeds)).choices(range(1000, 9000), k=5000)
        body = {"model": MODEL, "prompt": prompt, "max_tokens": 1}
        headers = {"x-gateway-inference-objective": objective}
        web.call(router.address, COMPLETIONS, body, headers=headers)

    with ThreadPoolExecutor(32) as threads:
        batch = [threads.submit(ask, "batch") for _ in range(32)]
        until(
            "most of the batch waits",
            lambda: fleet.node.metric("schedule_waiting_requests") >= 20,
        )
        ask("chat")
        # In the order of arrival, only the prompts at the three other engines could be left.
        assert sum(not request.done() for request in batch) >= 8
        for engine in fleet.engines:
            engine.set_token_seconds(0)
    for request in batch:
        request.result()


# Engines that cannot serve


@pytest.mark.parametrize("stream", [False, True], ids=["whole", "streamed"])
def test_previous_response_id_reaches_the_engine_that_has_the_response(fronts, stream):
    def respond(front, **fields):
        body = {
            "model": MODEL,
            "input": text(next(seeds), 50),
            "max_output_tokens": 16,
            "stream": stream,
            **fields,
        }
        response = fronts.send(front, RESPONSES, body)
        return re.search(r'"id": ?"(resp_\w+)"', read(response))[1], response.headers[
            "x-kvindex-worker"
        ]

    chains = [(front, *respond(front)) for front in FRONTS for _ in range(6)]
    assert len({worker for *_, worker in chains}) > 1
    random.Random(0).shuffle(chains)
    for front, response_id, worker in chains:
        # The last one has not seen the response, like another replica.
        for follower in front, front, *set(FRONTS) - {front}:
            response_id, served = respond(follower, previous_response_id=response_id)
            assert served == worker


def test_a_sleeping_engine_gets_no_requests(fleet, fronts):
    engine = fleet.engines[0]
    prefixes = {front: fleet.cache_prefix(engine) for front in FRONTS}
    # At this level, the engine keeps its cache, and holds requests until it wakes up.
    web.call(engine.address, "/sleep?level=0", method="POST")
    fronts.wait("available_endpoints", 3)
    assert not any(hits(fronts, front, prefixes[front]) for front in FRONTS)
    web.call(engine.address, "/wake_up", method="POST")
    wait_until_used(fleet, fronts, engine)


def test_a_drained_engine_finishes_its_answers_and_keeps_its_blocks(fleet, fronts):
    engine = fleet.engines[0]
    observer = Observer(fleet.engines[0], fleet.node)
    # A short match would not outweigh a request that the engine already has.
    before, during, after = (
        {front: fleet.cache_prefix(engine, words=1000) for front in FRONTS}
        for _ in range(3)
    )
    running = [
        fronts.send(front, *question(before[front], max_tokens=3000, ignore_eos=True))
        for front in FRONTS
    ]
    assert all(response.readline() for response in running)
    engine.set_token_seconds(0.1)
    fleet.node.command("drain", engine.worker_id)
    fronts.wait("available_endpoints", 3)
    assert not any(hits(fronts, front, during[front]) for front in FRONTS)
    assert engine.running_requests() == 2
    engine.set_token_seconds(0)
    assert all('"completion_tokens":3000' in read(response) for response in running)
    assert observer.predict(*question(after["picker"])) > 200
    fleet.node.command("undrain", engine.worker_id)
    fronts.wait("available_endpoints", 4)
    for front in FRONTS:
        wait_until_idle(fleet)
        assert hits(fronts, front, after[front]), front


def test_a_long_prefill_ejects_nothing(fleet, fronts, record):
    def wait_for_first_token(front, prefix):
        began = time.monotonic()
        response = fronts.send(front, *question(prefix))
        assert response.readline()
        seconds = time.monotonic() - began
        # Without progress, an engine is probed after 2 s and 0.5 ms for each token. It is ejected 4 s later.
        assert (
            seconds
            > 2 + 0.0005 * prompt_tokens(read(response)) + 3 + 2 * SCRAPE_SECONDS
        ), "the prefill is long enough"

    prompts = []
    for engine in fleet.engines[:2]:
        start = fleet.cache_prefix(engine)["content"]
        prompts.append(
            message(
                "system", f"{start} {text(next(seeds), int(8000 / TOKENS_PER_WORD))}"
            )
        )
    for engine in fleet.engines:
        engine.set_token_seconds(0.0018)
    with (
        hits_compared(fleet.node, fleet.engines, record),
        ThreadPoolExecutor() as threads,
    ):
        list(threads.map(wait_for_first_token, FRONTS, prompts))
    assert fronts.metric("ejections_total") == {"picker": 0, "router": 0}


# Twice the time after which an engine that hangs alone is ejected, and loses requests.
PAUSE_SECONDS = 16


def test_a_pause_of_all_engines_ejects_nothing_and_moves_no_request(fleet, fronts):
    def rollout(front, prefix):
        request = chat(
            prefix, message("user", "Go on."), max_tokens=100, ignore_eos=True
        )
        return read(fronts.send(front, *request, timeout=120))

    def call_all(path):
        for engine in fleet.engines:
            web.call(engine.address, path, method="POST")

    def counted_prompt_tokens():
        return sum(engine.counted_tokens()[1] for engine in fleet.engines)

    prefixes = [fleet.cache_prefix(engine) for engine in fleet.engines]
    counted_before = counted_prompt_tokens()
    for engine in fleet.engines:
        engine.set_token_seconds(0.05)
    with ThreadPoolExecutor(len(prefixes)) as threads:
        rollouts = [
            threads.submit(rollout, front, prefix)
            for front, prefix in zip(FRONTS * 2, prefixes, strict=True)
        ]
        until(
            "all rollouts run",
            lambda: (
                sum(engine.running_requests() for engine in fleet.engines)
                == len(rollouts)
            ),
        )
        try:
            call_all("/pause?mode=keep&clear_cache=false")
            time.sleep(PAUSE_SECONDS)
            assert not all(request.done() for request in rollouts)
        finally:
            call_all("/resume")
        for request in rollouts:
            assert '"completion_tokens":100' in request.result()
    # By their own count, the engines got each prompt once. The surplus is that of the probes.
    lengths = [prompt_tokens(request.result()) for request in rollouts]
    surplus = counted_prompt_tokens() - counted_before - sum(lengths)
    assert 0 <= surplus < min(lengths)
    for series in "ejections_total", 'served_total{by="fallback"}':
        assert fronts.metric(series) == {"picker": 0, "router": 0}, series


# Requests per second at each front, and the seconds for which failures are counted.
RATE = 10
COUNTED_SECONDS = 60 if IS_FULL else 10
# A client gives up after this many seconds of silence.
CLIENT_SECONDS = 10
# How to cause each fault, and the seconds after which failures count. `killed` is last, because a restart takes long.
FAULTS = {
    "500": (lambda engine: engine.fail_paths({CHAT: 500, COMPLETIONS: 500}), 5),
    # The engine still serves the probe, which is a completion.
    "500_for_chats": (lambda engine: engine.fail_paths({CHAT: 500}), 5),
    # The HTTP server still answers health checks, serves metrics, and begins responses.
    "hanging": (lambda engine: engine.signal_core(signal.SIGSTOP), 15),
    "stopped": (lambda engine: os.killpg(engine.process.pid, signal.SIGSTOP), 15),
    "killed": (lambda engine: processes.kill(engine.process), 5),
}


def failure(fronts, front, prefix):
    """Sends a short streamed request. Returns how it failed, or None."""
    try:
        with fronts.send(front, *question(prefix), timeout=CLIENT_SECONDS) as response:
            answer = response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        return repr(error)
    is_complete = (
        response.status == 200
        and prompt_tokens(answer)
        and answer.endswith("data: [DONE]\n\n")
    )
    return None if is_complete else f"{response.status} {answer[-200:]}"


def send_load(fronts, prefixes, seconds):
    """Asks about the prefixes at a fixed rate. Returns the start in seconds and the failure of each request."""
    sent = {front: [] for front in FRONTS}
    began = time.monotonic()
    with ThreadPoolExecutor(len(FRONTS) * RATE * CLIENT_SECONDS) as threads:
        for number in range(seconds * RATE):
            time.sleep(max(0, began + number / RATE - time.monotonic()))
            for front in FRONTS:
                sent[front].append(
                    (
                        number / RATE,
                        threads.submit(failure, fronts, front, next(prefixes[front])),
                    )
                )
    return {
        front: [(start, request.result()) for start, request in sent[front]]
        for front in FRONTS
    }


def mixed_prefixes(fleet, faulty, seconds):
    """Returns prefixes of all engines. Once a second, there is a new one that only the faulty engine has."""
    usual = [fleet.cache_prefix(engine) for engine in fleet.engines]
    new = [fleet.cache_prefix(faulty) for _ in range(seconds)]
    return (new[i // RATE] if i % RATE == 0 else usual[i % len(usual)] for i in count())


@pytest.mark.parametrize("fault", FAULTS)
def test_at_most_one_percent_fail_with_a_failing_engine(fleet, fault, record):
    # With the default deadlines, because a request must not wait long for a stopped tokenizer.
    fronts = Fronts(fleet.node, fleet.engines)
    (cause, grace_seconds) = FAULTS[fault]
    (faulty, *healthy) = fleet.engines
    seconds = grace_seconds + COUNTED_SECONDS
    prefixes = {front: mixed_prefixes(fleet, faulty, seconds) for front in FRONTS}
    cause(faulty)
    with hits_compared(fleet.node, healthy, record, figures=["routed_hit_rate"]):
        results = send_load(fronts, prefixes, seconds)
    for front, requests in results.items():
        failed = [(start, how) for start, how in requests if how]
        counted = [(start, how) for start, how in failed if start >= grace_seconds]
        total = RATE * COUNTED_SECONDS
        record(
            f"{front}: {len(counted)} of {total} failed from {grace_seconds} s on, {len(failed) - len(counted)} before"
        )
        assert len(counted) <= total / 100, front
    assert all(fronts.metric("ejections_total").values())
    if fault != "killed":
        repair(faulty)
        wait_until_used(fleet, fronts, faulty)
