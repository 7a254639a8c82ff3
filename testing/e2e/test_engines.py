"""kvindex against real vLLM and SGLang servers. The truth is each response's `cached_tokens`.

One file, because its tests share engines that take half a minute to start.
"""

import json
import random
from collections import defaultdict
from types import SimpleNamespace

import pytest

from rig import KVINDEX, processes, requests, tools, web
from rig.engines import Sglang, Vllm
from rig.gateway import PATIENT, Envoy, Picker
from rig.node import Node
from rig.processes import ports, until
from rig.requests import chat, completion, message, text
from rig.truth import LossyRelay, Observer, cached_tokens

NEEDS = {
    "vllm": pytest.mark.needs(tools.VLLM, tools.MODEL_FILES),
    "sglang": pytest.mark.needs(tools.SGLANG, tools.MODEL_FILES),
}
# SGLang does not tell the token ids of Responses and Messages, and does not truncate. An adapter would need weights.
NOT_FOR_SGLANG = ("responses", "messages", "truncated", "lora", "lora_and_salt")
KINDS = {
    "vllm": list(requests.all_kinds()),
    "sglang": [kind for kind in requests.all_kinds() if kind not in NOT_FOR_SGLANG],
}
both_engines = pytest.mark.parametrize("engine", [pytest.param(k, marks=NEEDS[k]) for k in NEEDS], indirect=True)


@pytest.fixture(scope="module")
def engines():
    """The running engines by kind. `engine` starts each on first use."""
    return {}


@pytest.fixture
def engine(request, engines, module_scope):
    """A shared engine, which may have cached the prompts of other tests."""
    if request.param not in engines:
        with processes.within(module_scope):
            engines[request.param] = {"vllm": Vllm, "sglang": Sglang}[request.param]()
    return engines[request.param].wait_until_ready()


def observe(engine, node):
    engine.register(node)
    return Observer(engine, node)


# The index, by the engine's own token ids


def mixed_traffic(observer, rounds):
    """Yields kind and outcome of requests whose prefixes repeat, and are more than the engine's cache holds."""
    dice, conversations, earlier = random.Random(1), defaultdict(list), []

    def check(kind, rank, prefix, question):
        return kind, observer.check(*requests.all_kinds(prefix, question)[kind], rank)

    for _ in range(rounds):
        for kind in KINDS[observer.engine.kind]:
            earlier.append((kind, dice.randrange(observer.engine.ranks), text(dice.random(), dice.randrange(200, 400))))
            # A miss, a hit, and a new question about a prefix that may be evicted in whole or in part.
            yield check(*earlier[-1], "Why?")
            yield check(*earlier[-1], "Why?")
            yield check(*dice.choice(earlier[-20:]), text(dice.random(), 30))
        for user in range(2):
            conversations[user].append(message("user", text(dice.random(), 60)))
            outcome = observer.check(*chat(*conversations[user], max_tokens=20))
            answer = json.loads(outcome.response)["choices"][0]["message"]["content"]
            conversations[user].append(message("assistant", answer or ""))
            yield "conversation", outcome
        yield "after an aborted stream", check_after_abort(observer, message("user", text(dice.random(), 200)))


def check_after_abort(observer, prompt):
    path, body = chat(prompt, stream=True, max_tokens=500, ignore_eos=True)
    with web.send(observer.engine.address, path, body, observer.rank_header(0)) as response:
        assert response.readline()
    until("the engine has ended the request", lambda: observer.engine.running_requests() == 0)
    return observer.check(*chat(prompt))


def assert_exact(name, observer, record_property, rounds=2):
    outcomes = list(mixed_traffic(observer, rounds))
    low = [(kind, it.predicted, it.cached) for kind, it in outcomes if it.predicted < it.cached]
    high = [(kind, it.predicted, it.cached) for kind, it in outcomes if it.predicted > it.cached]
    hits = [kind for kind, outcome in outcomes if outcome.cached]
    equal = len(outcomes) - len(low) - len(high)
    title = f"{observer.engine.kind} {observer.engine.version()}, {name}"
    record_property("truth", (title, len(outcomes), len(hits), equal, len(low), len(high)))
    assert not low + high, "kind, predicted and cached tokens"
    assert set(hits) >= set(KINDS[observer.engine.kind]), "each kind must be tested with a hit"


@both_engines
def test_the_match_equals_cached_tokens(engine, node, record_property):
    assert_exact("plain", observe(engine, node), record_property)


OFFLOADING = {
    "kv_connector": "OffloadingConnector",
    "kv_role": "kv_both",
    "kv_connector_extra_config": {"cpu_bytes_to_use": 16 << 20, "self_describing_kv_events": True},
}
SETUPS = {
    "two_ranks": lambda: Vllm(ranks=2),
    "sliding_window": lambda: Vllm(env={"NO_MODEL_WINDOW": 128}),
    "offloading": lambda: Vllm("--kv-transfer-config", json.dumps(OFFLOADING)),
}


@NEEDS["vllm"]
@pytest.mark.parametrize("setup", SETUPS)
def test_the_match_equals_cached_tokens_of_vllm_with(setup, node, record_property):
    engine = SETUPS[setup]().wait_until_ready()
    assert_exact(setup.replace("_", " "), observe(engine, node), record_property)
    if setup == "offloading":
        assert web.metric(engine.address, "vllm:external_prefix_cache_hits_total") > 0, "some hits came from the host"


@pytest.fixture
def prompt(request):
    """Returns a function that makes a request which no other test sends."""
    return lambda name="", **fields: completion(text((request.node.name, name), 300), **fields)


def assert_hit(outcome):
    assert outcome.predicted == outcome.cached > 0


def assert_miss(outcome):
    assert outcome.predicted == outcome.cached == 0


@both_engines
def test_a_salt_separates_equal_prompts(engine, node, prompt):
    observer = observe(engine, node)
    for salt in [{"cache_salt": "a"}, {}, {"cache_salt": "b"}]:
        assert_miss(observer.check(*prompt(**salt)))
        assert_hit(observer.check(*prompt(**salt)))


# Restarts and lost events


@both_engines
def test_a_node_that_starts_late_or_restarts_replays_the_cache(engine, node, prompt):
    observer = Observer(engine, node)
    observer.send(*prompt("before the node"))
    engine.register(node)
    assert_hit(observer.check(*prompt("before the node")))
    processes.kill(node.process)
    observer.send(*prompt("while it is down"))
    node.start()
    engine.register(node)
    assert_hit(observer.check(*prompt("before the node")))
    assert_hit(observer.check(*prompt("while it is down")))


@both_engines
def test_a_cleared_cache_has_no_matches(engine, node, prompt):
    observer = observe(engine, node)
    assert_miss(observer.check(*prompt()))
    engine.clear_cache()
    assert_miss(observer.check(*prompt()))


@both_engines
@pytest.mark.parametrize("replay", [True, False], ids=["with_replay", "without_replay"])
def test_lost_batches_never_make_a_match_too_long(engine, node, prompt, replay, request):
    relay, witness = LossyRelay(engine), observe(engine, Node())
    request.addfinalizer(relay.close)
    engine.register(node, relay.port, replay)
    observer = Observer(engine, node)
    observer.wait_for_subscription()
    observer.send(*prompt("cleared"))
    assert_hit(observer.check(*prompt("cleared")))
    relay.drops = True
    engine.clear_cache()
    observer.send(*prompt("stored"))
    witness.catch_up()
    last_seq = witness.node.workers()[0]["streams"][0]["trust"]["applied_seq"]
    until("the relay has dropped these batches", lambda: relay.last_seq >= last_seq)
    relay.drops = False
    assert_miss(observer.check(*prompt("cleared")))
    state = observer.match([0] * 16)["trust"]["state"]
    if replay:
        assert_hit(observer.check(*prompt("stored")))
    assert state == ("live" if replay else "rebuilding")


@both_engines
def test_a_restarted_engine_has_a_new_generation_without_old_blocks(engine, node, prompt):
    observer = observe(engine, node)
    observer.send(*prompt())
    assert_hit(observer.check(*prompt()))

    def trust():
        return observer.match([0] * 16)["trust"]

    generation = trust()["generation"]
    processes.kill(engine.process)
    until("the stream is suspect", lambda: trust()["state"] == "suspect")
    engine.start()
    engine.wait_until_ready()
    assert_miss(observer.check(*prompt()))
    assert_hit(observer.check(*prompt()))
    assert trust()["generation"] > generation


@NEEDS["vllm"]
@pytest.mark.needs(tools.ENVOY)
def test_a_node_that_starts_after_the_replay_buffer_has_overflowed_learns_from_the_picker(node, prompt):
    engine = Vllm(events={"buffer_steps": 5}).wait_until_ready()
    observer, tokens = Observer(engine, node), engine.token_ids(*prompt())
    observer.send(*prompt())
    for _ in range(10):
        observer.send_marker()
    engine.register(node)
    observer.catch_up()
    row = observer.match(tokens)
    assert (row["matched_tokens"], row["trust"]["state"]) == (0, "rebuilding")
    envoy = start_gateway(node)
    path, body = prompt()
    until("the node has the prompt", lambda: envoy.send(body, path).read() and observer.match(tokens)["matched_tokens"])
    assert_hit(observer.check(*prompt()))


# The way from a request to a match


def start_gateway(node, flags=PATIENT):
    picker = Picker(node, *flags)
    picker.wait("indexed_endpoints", 1)
    return Envoy([picker])


# Faults of today's request path: front, engines, kinds of requests, cause. The fix of a fault must delete its row.
KNOWN_FAULTS = [
    ("picker", "vllm sglang", "second_name", "a second model name counts as an adapter"),
    ("picker", "vllm sglang", "thinking_part", "a thinking part counts as an image"),
    ("picker", "vllm sglang", "list_of_one_text list_of_one_id_list", "a list of prompts is not tokenized"),
    ("picker", "vllm", "messages", "Messages are not matched"),
    ("picker", "vllm", "truncated", "truncation is ignored"),
    ("picker", "sglang", "tool_choice_none", "tool_choice does not reach the tokenizer"),
    ("picker", "sglang", "documents", "documents are tokenized, but the engine ignores them"),
    ("picker", "sglang", "continued", "the tokenizer refuses add_generation_prompt: false"),
    ("command", "vllm sglang", "tools tool_choice_none tool_result", "the keys of tools are sorted"),
    ("command", "vllm sglang", "template_kwargs reasoning_effort salt", "fields of the request are dropped"),
    ("command", "sglang", "continued", "fields of the request are dropped"),
    ("command", "vllm", "documents truncated lora lora_and_salt messages", "fields of the request are dropped"),
    ("command", "vllm sglang", "thinking_part list_of_one_text list_of_one_id_list responses", "it is refused"),
    ("router", "vllm sglang", "second_name lora lora_and_salt", "503: no engine serves the model"),
    ("router", "vllm", "responses messages", "404"),
]


class WrongAnswer(AssertionError):
    """A front has missed the match or refused the request. A crash or a timeout is never an expected failure."""


def expect(found, expected):
    if found != expected:
        raise WrongAnswer(f"found {found!r}, expected {expected!r}")


def known_fault(cause):
    return pytest.mark.xfail(reason=cause, raises=WrongAnswer)


def each_kind(front):
    """Runs a test for each engine and kind of request. Known faults are strict expected failures."""
    cases = []
    for engine, kinds in KINDS.items():
        for kind in kinds:
            marks = [NEEDS[engine]]
            for faulty_front, engines, faulty_kinds, cause in KNOWN_FAULTS:
                if faulty_front == front and engine in engines.split() and kind in faulty_kinds.split():
                    marks.append(known_fault(cause))
            cases.append(pytest.param(engine, kind, marks=marks, id=f"{engine}-{kind}"))
    return pytest.mark.parametrize(("engine", "cached_request"), cases, indirect=True)


@pytest.fixture(scope="module")
def all_fronts():
    return {}


@pytest.fixture
def fronts(engine, all_fronts, module_scope):
    """A node that follows the shared engine, with a picker behind Envoy and a router."""
    if engine.kind not in all_fronts:
        with processes.within(module_scope):
            node, router = Node(), f"127.0.0.1:{next(ports)}"
            observer = observe(engine, node)
            observer.catch_up()
            processes.start(
                f"router-{engine.kind}", KVINDEX, "router", "serve", "--index", node.address, "--listen", router
            )
            until("the router serves", lambda: web.call(router, *completion("Hello")))
            all_fronts[engine.kind] = SimpleNamespace(observer=observer, envoy=start_gateway(node), router=router)
    return all_fronts[engine.kind]


@pytest.fixture
def cached_request(request, fronts):
    """A request of one kind that the engine has just served, and the index's match by its true token ids."""
    path, body = requests.all_kinds(text(request.node.name, 200), "Why?")[request.param]
    fronts.observer.send(path, body)
    fronts.observer.catch_up()
    matched = fronts.observer.predict(path, body)
    if not matched:
        raise LookupError("the index does not have the request")
    return SimpleNamespace(path=path, body=body, matched=matched)


@pytest.mark.needs(tools.ENVOY)
@each_kind("picker")
def test_the_picker_finds_the_match(engine, fronts, cached_request):
    with fronts.envoy.send(cached_request.body, cached_request.path) as response:
        assert response.status == 200 and response.read()
    expect(response.headers["x-kvindex-unknown"], None)
    expect(int(response.headers["x-kvindex-matched-tokens"]), cached_request.matched)


@pytest.mark.needs(tools.ENVOY)
@each_kind("command")
def test_match_request_finds_the_match(engine, fronts, cached_request):
    flags = ["--request", "-", "--output", "json", "--timeout", 60_000]
    done = fronts.observer.node.command("match", *flags, input=json.dumps(cached_request.body), check=False)
    assert done.returncode in (0, 1, 2), done.stderr
    expect(done.returncode, 0)
    expect([row["matched_tokens"] for row in json.loads(done.stdout)["workers"]], [cached_request.matched])


@pytest.mark.needs(tools.ENVOY)
@each_kind("router")
def test_the_router_serves(engine, fronts, cached_request):
    """The router's deadlines are fixed, so its match would depend on the machine's speed."""
    with web.send(fronts.router, cached_request.path, cached_request.body) as response:
        answer = response.read()
    assert response.status in (200, 404, 503), answer
    expect(response.status, 200)


@pytest.fixture(scope="module")
def long_context_engine():
    """vLLM with a long context, and without the `/render` routes, which are off by default."""
    flags = ["--max-model-len", 262_144, "--num-gpu-blocks-override", 40_000, "--no-enable-scale-out"]
    return Vllm(*flags, env={"VLLM_ALLOW_LONG_MAX_MODEL_LEN": 1}).wait_until_ready()


@pytest.fixture
def long_prompt_sent_twice(long_context_engine, node, request):
    """Returns the second response to a prompt that takes several times the picker's deadline to tokenize."""
    observer = observe(long_context_engine, node)
    envoy = start_gateway(node, flags=["--match-timeout", 30_000])
    path, body = chat(message("user", text(request.node.name, 150_000)))
    for _ in range(2):
        observer.catch_up()
        response = envoy.send(body, path)
        answer = response.read().decode()
    if cached_tokens(answer) < 150_000:
        raise LookupError(f"the engine does not have the prompt: {answer}")
    return response


@NEEDS["vllm"]
@pytest.mark.needs(tools.ENVOY)
@known_fault("the tokenizer misses its deadline, and its late result is discarded")
def test_the_picker_finds_the_match_of_a_long_prompt(long_prompt_sent_twice):
    expect(long_prompt_sent_twice.headers["x-kvindex-unknown"], None)


@NEEDS["vllm"]
@pytest.mark.needs(tools.ENVOY)
@known_fault("Responses are tokenized only with --enable-scale-out")
def test_the_picker_finds_the_match_of_responses_with_vllms_default_flags(long_context_engine, node):
    observer = observe(long_context_engine, node)
    path, body = requests.all_kinds(text("responses", 200), "Why?")["responses"]
    observer.send(path, body)
    observer.catch_up()
    expect(start_gateway(node).send(body, path).headers["x-kvindex-unknown"], None)


@NEEDS["vllm"]
@pytest.mark.needs(tools.ENVOY)
@known_fault("a blind request sends no query, so it is in no bin")
def test_hits_counts_blind_requests(long_context_engine, node):
    observe(long_context_engine, node).catch_up()
    envoy = start_gateway(node)
    long_and_blind = requests.all_kinds(text("blind", 1000), "Why?")["list_of_one_text"]
    for path, body in [long_and_blind, completion(text("matched", 50))]:
        envoy.send(body, path).read()

    def counted_tokens():
        return sum(it["tokens"] for model in node.call("/v1/hits")["models"] for it in model["bins"])

    expect(until("a request is counted", counted_tokens) > 1000, True)
