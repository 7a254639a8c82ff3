"""kvindex against real vLLM and SGLang servers. The truth is each response's `cached_tokens`.

One file, because its tests share engines that take half a minute to start.

Checks, also behind Envoy:
- The index's match equals `cached_tokens`, also after restarts and lost events.
- For each kind of request in rig/requests.py, so do the matches of picker, router and `match --request`.
- The embedder's example notices a killed engine.
- The examples of the SDKs and of an own router work.
"""

import functools
import itertools
import json
import random
import re
import shutil
import sys
from collections import defaultdict

import pytest

from rig import ROOT, pages, processes, requests, tools, web
from rig.embedder import Embedder
from rig.endpoints import EchoEngine
from rig.engines import ADAPTER, BLOCK_SIZE, MODEL, RustVllm, Sglang, VisionVllm, Vllm
from rig.gateway import PATIENT, Fronts
from rig.kubefake import Kubefake
from rig.node import Node
from rig.own_router import ScheduleRouter
from rig.processes import until
from rig.requests import (
    MATCHED_WORDS,
    chat,
    completion,
    image,
    message,
    text,
    with_images,
)
from rig.truth import (
    LossyRelay,
    Observer,
    Outcome,
    add_to_truth_table,
    cached_tokens,
    hits_compared,
    prompt_tokens,
    usable,
)

ENGINES = {
    "vllm": Vllm,
    "sglang": Sglang,
    # vLLM's default: `/tokenize` is its only way to token ids.
    "vllm_without_render": lambda: Vllm("--no-enable-scale-out"),
    "vllm_without_flags": lambda: Vllm(
        "--no-enable-scale-out", "--no-enable-prompt-tokens-details"
    ),
    "vllm_with_images": lambda: VisionVllm(
        "--mm-processor-kwargs",
        '{"do_image_splitting": false}',
        "--trust-request-mm-kwargs",
    ),
}
NEEDS = {
    "vllm": pytest.mark.needs(tools.VLLM, tools.MODEL_FILES),
    "sglang": pytest.mark.needs(tools.SGLANG, tools.MODEL_FILES),
    "vllm_without_render": pytest.mark.needs(tools.VLLM, tools.MODEL_FILES),
    "vllm_without_flags": pytest.mark.needs(tools.VLLM, tools.MODEL_FILES),
    "vllm_with_images": pytest.mark.needs(tools.VLLM, tools.VISION_MODEL_FILES),
}
# Kinds of requests that an engine does not have. SGLang does not truncate, lists only one name, and its adapter would
# need weights.
NOT_SERVED = {
    "vllm": ["sglang_generate", "sglang_generate_ids"],
    "sglang": ["vllm_generate", "truncated", "alias", "lora", "lora_and_salt"],
    "vllm_without_render": ["sglang_generate", "sglang_generate_ids", "vllm_generate"],
}
# Kinds whose token ids an engine does not tell, with the reason that kvindex must give.
# `/tokenize` reads neither Responses nor Messages, and does not truncate.
ONLY_BY_RENDER = dict.fromkeys(
    ["responses", "responses_tools", "messages", "messages_tools"], "no_render_route"
)
NO_TOKEN_IDS = {
    "vllm": {},
    "sglang": ONLY_BY_RENDER,
    "vllm_without_render": ONLY_BY_RENDER | {"truncated": "truncated"},
}
# Kinds for which every prediction must be exact.
KINDS = {
    name: [
        kind
        for kind in requests.all_kinds()
        if kind not in [*NOT_SERVED[name], *NO_TOKEN_IDS[name]]
    ]
    for name in NOT_SERVED
}


def on_engines(*names):
    return pytest.mark.parametrize(
        "engine",
        [pytest.param(name, marks=NEEDS[name]) for name in names],
        indirect=True,
    )


both_engines = on_engines("vllm", "sglang")


@pytest.fixture(scope="module")
def engines(module_scope):
    """Returns a function that returns a shared engine by its name in ENGINES, and starts it on first use."""

    @functools.cache
    def start(name):
        with processes.within(module_scope):
            return ENGINES[name]()

    return lambda name: start(name).wait_until_ready()


@pytest.fixture
def engine(request, engines):
    """A shared engine, which may have cached the prompts of other tests."""
    return engines(request.param)


def observe(engine, node):
    engine.register(node)
    return Observer(engine, node)


@both_engines
def test_the_node_learns_the_worker_from_its_address(engine, node):
    engine.register(node)
    until(
        "the node has asked the engine",
        lambda: (node.workers()[0]["served"] or {}).get("block_size"),
    )
    (worker,) = node.workers()
    assert (worker["model"], worker["engine"], worker["engine_version"]) == (
        "smol",
        engine.kind,
        engine.version(),
    )
    sockets = [
        (stream["endpoint"], stream["replay_endpoint"]) for stream in worker["streams"]
    ]
    assert sockets == [
        (
            f"tcp://127.0.0.1:{engine.event_port}",
            f"tcp://127.0.0.1:{engine.replay_port}",
        )
    ]
    names, adapters = (
        (["smol", "smol-latest"], ["adapter"])
        if engine.kind == "vllm"
        else (["smol"], [])
    )
    served = dict(worker["served"])
    assert served.pop("max_model_len") > 0
    assert list(served.pop("adapter_paths")) == adapters
    assert served == {
        "names": names,
        "adapters": adapters,
        "block_size": 16,
        "cache_tokens": 512 * 16,
        "cache_entries": 512 if engine.kind == "vllm" else 0,
        "metrics_port": 0,
        "age_ms": None,
    }
    assert worker["problems"] == []


@both_engines
def test_discovery_learns_the_worker_of_a_pod_whose_flags_are_in_a_file(engine):
    container = {"name": "engine", "image": engine.kind, "command": ["/start.sh"]}
    container["ports"] = [{"containerPort": engine.port}]
    pod = {"kind": "Pod", "metadata": {"name": "engine", "labels": {"app": "engine"}}}
    api = Kubefake(
        [pod | {"spec": {"containers": [container]}, "status": {"podIP": engine.host}}]
    )
    flags = "--discovery-source", "kubernetes", "--discovery-pod-selector", "app=engine"
    node = Node(*flags, env={"KUBECONFIG": api.kubeconfig})
    (worker,) = until("the pod is a worker", node.workers)
    assert (worker["model"], worker["engine"], worker["engine_version"]) == (
        "smol",
        engine.kind,
        engine.version(),
    )
    sockets = [
        (stream["endpoint"], stream["replay_endpoint"]) for stream in worker["streams"]
    ]
    assert sockets == [
        (
            f"tcp://127.0.0.1:{engine.event_port}",
            f"tcp://127.0.0.1:{engine.replay_port}",
        )
    ]


# The index, by the engine's own token ids


def mixed_traffic(observer, rounds):
    """Yields kind and outcome of requests whose prefixes repeat, and are more than the engine's cache holds."""
    dice = random.Random(1)
    conversations = defaultdict(list)
    earlier = []

    def check(kind, rank, prefix, question):
        return kind, observer.check(*requests.all_kinds(prefix, question)[kind], rank)

    for _ in range(rounds):
        for kind in KINDS[observer.engine.kind]:
            earlier.append(
                (
                    kind,
                    dice.randrange(observer.engine.ranks),
                    text(dice.random(), dice.randrange(200, 400)),
                )
            )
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
        yield (
            "after an aborted stream",
            check_after_abort(observer, message("user", text(dice.random(), 200))),
        )


def check_after_abort(observer, prompt):
    path, body = chat(prompt, stream=True, max_tokens=500, ignore_eos=True)
    with web.send(
        observer.engine.address, path, body, observer.rank_header(0)
    ) as response:
        assert response.readline()
    until(
        "the engine has ended the request",
        lambda: observer.engine.running_requests() == 0,
    )
    return observer.check(*chat(prompt))


def record_exact(name, engine, outcomes, record_property):
    """Adds a row to the truth table, and checks that it is exact. `outcomes` has pairs of a kind and an `Outcome`."""
    pairs = [(outcome.predicted, outcome.cached) for _, outcome in outcomes]
    add_to_truth_table(record_property, engine, name, pairs)
    wrong = [
        (kind, outcome.predicted, outcome.cached)
        for kind, outcome in outcomes
        if outcome.predicted != outcome.cached
    ]
    assert not wrong, "kind, predicted and cached tokens"


def assert_exact(name, observer, record_property, rounds=2):
    outcomes = list(mixed_traffic(observer, rounds))
    record_exact(name, observer.engine, outcomes, record_property)
    hits = {kind for kind, outcome in outcomes if outcome.cached}
    assert hits >= set(KINDS[observer.engine.kind]), (
        "each kind must be tested with a hit"
    )


@both_engines
def test_the_match_equals_cached_tokens(engine, node, record_property):
    assert_exact("plain", observe(engine, node), record_property)


OFFLOADING = {
    "kv_connector": "OffloadingConnector",
    "kv_role": "kv_both",
    "kv_connector_extra_config": {
        "cpu_bytes_to_use": 16 << 20,
        "self_describing_kv_events": True,
    },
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
        assert (
            web.metric(engine.address, "vllm:external_prefix_cache_hits_total") > 0
        ), "some hits came from the host"


# A tiny OLMo 3, whose first layer has a sliding window.
WITH_WINDOW = {
    "architectures": ["Olmo2ForCausalLM"],
    "model_type": "olmo2",
    "layer_types": ["sliding_attention", "full_attention"],
    "sliding_window": 128,
    "num_hidden_layers": 2,
    "hidden_size": 64,
    "intermediate_size": 64,
    "num_attention_heads": 1,
    "num_key_value_heads": 1,
}


@NEEDS["sglang"]
def test_sglang_with_a_sliding_window_can_reuse_less_than_the_match(
    node, folder, record_property
):
    """SGLang frees a window without an event. docs/reference/inexact-matches.md must change with this test.

    The load is small, because SGLang's attention for CPUs crashes once the window's pool is full.
    """
    model = shutil.copytree(tools.MODEL_FILES / "files", folder / "model")
    config = model / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | WITH_WINDOW))
    engine = Sglang("--model-path", model, "--json-model-override-args", "{}")
    observer = observe(engine.wait_until_ready(), node)
    dice = random.Random(1)

    def tokens(length):
        return dice.choices(range(1000, 40_000), k=length)

    def check(prompt):
        outcome = observer.check(*completion(prompt))
        return outcome.predicted, outcome.cached

    first = tokens(1537)
    document = first[:1024]
    pairs = {
        "new": check(first),
        "repeated": check(first),
        "next turn": check(first + tokens(200)),
        "second question": check(document + tokens(300)),
        "third question": check(document + tokens(300)),
    }
    add_to_truth_table(record_property, engine, "sliding window", pairs.values())
    assert pairs == {
        "new": (0, 0),
        "repeated": (1536, 1536),
        "next turn": (1536, 1536),
        "second question": (1024, 0),
        "third question": (1024, 1024),
    }
    assert "hidden_states" in observer.match(document)["doubts"]
    assert "hybrid" in node.command("hits").stdout


@pytest.fixture
def prompt(request):
    """Returns a function that makes a request which no other test sends."""
    return lambda name="", **fields: completion(
        text((request.node.name, name), 300), **fields
    )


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
def test_hits_has_the_engines_counts_since_the_registration(engine, node, prompt):
    observer = Observer(engine, node)
    tokens = engine.token_ids(*prompt())
    observer.send(*prompt())
    engine.register(node)
    until("the history is replayed", lambda: observer.match(tokens)["matched_tokens"])
    until("the node has read the counters", lambda: node.workers()[0]["served"])

    def hits():
        return node.call("/v1/hits")["models"][0]

    assert (hits()["computed_tokens"], hits()["engines"]) == (0, None)
    answer = observer.send(*prompt())
    counted = until("the node has read them again", lambda: hits()["engines"])
    assert (counted["prompt_tokens"], counted["cached_tokens"]) == (
        prompt_tokens(answer),
        cached_tokens(answer),
    )


@both_engines
def test_a_cleared_cache_has_no_matches(engine, node, prompt):
    observer = observe(engine, node)
    assert_miss(observer.check(*prompt()))
    engine.clear_cache()
    assert_miss(observer.check(*prompt()))


@both_engines
@pytest.mark.parametrize("replay", [True, False], ids=["with_replay", "without_replay"])
def test_lost_batches_never_make_a_match_too_long(
    engine, node, prompt, replay, request
):
    relay = LossyRelay(engine)
    witness = observe(engine, Node())
    request.addfinalizer(relay.close)
    engine.register(node, relay.port, replay=replay)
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

    def state():
        return observer.match([0] * 16)["trust"]["state"]

    if replay:
        # The stream is behind until the replay has ended, which may be after its last batch is applied.
        until("the stream is live", lambda: state() == "live")
        assert_hit(observer.check(*prompt("stored")))
    else:
        assert state() == "partial"


@both_engines
def test_a_restarted_engine_has_a_new_generation_without_old_blocks(
    engine, node, prompt
):
    observer = observe(engine, node)
    observer.send(*prompt())
    assert_hit(observer.check(*prompt()))

    def trust():
        return observer.match([0] * 16)["trust"]

    # It starts after the prompt was cached, so it needs the replay.
    embedder = Embedder(engine)
    tokens = engine.token_ids(*prompt())

    def until_embedder_agrees(state):
        expected = f": {observer.match(tokens)['matched_tokens']} tokens, {state}"
        until(
            f"the embedder prints {expected!r}",
            lambda: expected in embedder.match(tokens),
            process=embedder.process,
        )

    until_embedder_agrees("live")

    generation = trust()["generation"]
    processes.kill(engine.process)
    until("the stream is suspect", lambda: trust()["state"] == "suspect")
    until_embedder_agrees("suspect (the engine is disconnected)")
    assert "exact" not in embedder.match(tokens)
    engine.start()
    engine.wait_until_ready()
    assert_miss(observer.check(*prompt()))
    assert_hit(observer.check(*prompt()))
    assert trust()["generation"] > generation
    until_embedder_agrees("live")


# The way from a request to a match

needs_envoy = pytest.mark.needs(tools.ENVOY)
both_fronts = pytest.mark.parametrize(
    "front",
    [pytest.param(name, marks=pytest.mark.fronts) for name in ["picker", "router"]],
)


def each_kind(kinds):
    """Runs a test for each engine with each of its kinds of requests."""
    cases = [
        pytest.param(name, kind, marks=NEEDS[name])
        for name in kinds
        for kind in kinds[name]
    ]
    return pytest.mark.parametrize(("engine", "kind"), cases, indirect=["engine"])


class Deployment:
    """A node that follows one engine, with a router and a picker."""

    def __init__(self, engine, *flags):
        self.node = Node()
        self.observer = observe(engine, self.node)
        self.observer.catch_up()
        self.fronts = Fronts(self.node, [engine], *PATIENT, *flags)

    def cache(self, path, body):
        """Sends a request straight to the engine, so that only the index knows it. Returns the request."""
        self.observer.send(path, body)
        self.observer.catch_up()
        return path, body

    def ask(self, front, path, body):
        """Returns the outcome with its reason, the matched tokens, and the text of the response."""
        with self.fronts.send(front, path, body) as response:
            answer = response.read().decode()
        assert response.status == 200, answer
        outcome = response.headers["x-kvindex-outcome"]
        if outcome != "matched":
            outcome += f": {response.headers['x-kvindex-outcome-reason']}"
        return outcome, int(response.headers.get("x-kvindex-matched-tokens", 0)), answer

    def match_request(self, body, **options):
        flags = ["--request", "-", "--output", "json", "--timeout", "60s"]
        return self.node.command("match", *flags, input=json.dumps(body), **options)


@pytest.fixture(scope="module")
def deployments(module_scope):
    @functools.cache
    def start(engine):
        with processes.within(module_scope):
            return Deployment(engine)

    return start


@pytest.fixture
def deployment(engine, deployments):
    """The shared deployment of the test's engine."""
    return deployments(engine)


@pytest.fixture
def new_request(request):
    """Returns a function that makes a request of some kind, with a prompt that no other test sends."""
    return lambda kind, name="": requests.all_kinds(
        text((request.node.name, name), MATCHED_WORDS), "Why?"
    )[kind]


def assert_equals_cached_tokens(matched, answer):
    length = prompt_tokens(answer)
    assert matched <= length
    assert usable(matched, length) == usable(cached_tokens(answer), length) >= 128


@needs_envoy
@both_fronts
@each_kind(KINDS)
def test_the_match_of_a_front_equals_cached_tokens(
    deployment, new_request, kind, front
):
    outcome, matched, answer = deployment.ask(
        front, *deployment.cache(*new_request(kind))
    )
    assert outcome == "matched"
    assert_equals_cached_tokens(matched, answer)


@needs_envoy
@NEEDS["vllm"]
def test_the_match_equals_cached_tokens_behind_the_rust_frontend(
    new_request, record_property
):
    deployment = Deployment(RustVllm().wait_until_ready())
    assert deployment.node.workers()[0]["engine"] == "vllm"
    outcomes = []
    for kind in requests.all_kinds():
        with web.send(
            deployment.observer.engine.address, *new_request(kind, "try")
        ) as response:
            response.read()
        if response.status in (400, 404):
            # This frontend lacks some APIs and fields.
            continue
        request = deployment.cache(*new_request(kind))
        _, matched, answer = deployment.ask("router", *request)
        length = prompt_tokens(answer)
        outcome = Outcome(
            usable(matched, length), usable(cached_tokens(answer), length), answer
        )
        assert outcome.cached > 0, kind
        outcomes.append((kind, outcome))
    assert {"chat", "streamed", "tools", "completion"} <= set(dict(outcomes))
    record_exact("Rust frontend", deployment.observer.engine, outcomes, record_property)


@needs_envoy
@each_kind(KINDS)
def test_match_request_equals_cached_tokens(deployment, new_request, kind):
    path, body = deployment.cache(*new_request(kind))
    output = json.loads(deployment.match_request(body).stdout)
    assert "estimate" not in output
    assert_equals_cached_tokens(
        output["workers"][0]["matched_tokens"], deployment.observer.send(path, body)
    )


QUICK_STARTS = {
    "python": [sys.executable, "-B", ROOT / "python/examples/quick_start.py"],
    "rust": [ROOT / "target/debug/examples/quick_start"],
}


@needs_envoy
@on_engines("vllm")
@pytest.mark.needs(tools.NEWEST_GRPC)
@pytest.mark.parametrize("client", QUICK_STARTS)
def test_tokenize_and_match_of_a_client_equal_cached_tokens(
    deployment, new_request, client, record
):
    """The chats have the same tokens, so a client that drops the salt or the adapter matches too much."""
    env = {"PYTHONPATH": f"{ROOT}/python/src:{tools.NEWEST_GRPC.folder}"}

    def match(body):
        command = [*QUICK_STARTS[client], deployment.node.address, json.dumps(body)]
        # A busy machine may miss the default deadline, and the example then prints nothing.
        output = until(
            "the client has an answer",
            lambda: processes.run(*command, env=env, check=False).stdout,
        )
        return int(re.search(r"(\d+) tokens cached", output)[1])

    path, plain = new_request("chat")
    for fields in {}, {"cache_salt": client}, {"model": ADAPTER}:
        for is_cached in False, True:
            deployment.observer.catch_up()
            matched = match(plain | fields)
            answer = deployment.observer.send(path, plain | fields)
            record(f"{fields}: matched {matched}, cached {cached_tokens(answer)}")
            assert usable(matched, prompt_tokens(answer)) == cached_tokens(answer)
            assert (matched >= 128) == is_cached


# The field that has the long text of each kind of request.
LONG_FIELDS = {
    "tools": "messages[0].content",
    "tool_result": "messages[0].content",
    "completion": "prompt",
}
RENDERED_LONG_FIELDS = {
    "responses_tools": "instructions",
    "messages_tools": "system[0].text",
}


@needs_envoy
@each_kind({"vllm": LONG_FIELDS | RENDERED_LONG_FIELDS, "sglang": LONG_FIELDS})
def test_explain_names_the_field_and_the_text_that_changed(deployment, kind, folder):
    # Short, so that the marked copy also fits the context of 2,048 tokens.
    start, end = (text((kind, part), 40) for part in ["explain", "end"])
    # The question repeats the text around the change, so a search for that text would find two fields.
    previous, changed = (
        requests.all_kinds(f"{start} {word} {end}", f"{start} Tuesday {end}")[kind]
        for word in ["Monday", "Tuesday"]
    )
    deployment.cache(*previous)
    (folder / "previous.json").write_text(json.dumps(previous[1]))

    def explain(*flags):
        flags += ("--request", "-", "--output", "json", "--timeout", "60s")
        body = json.dumps(changed[1])
        return json.loads(deployment.node.command("explain", *flags, input=body).stdout)

    field = (LONG_FIELDS | RENDERED_LONG_FIELDS)[kind]
    block = explain()["missing_block"]
    assert block["place"]["fields"] == [field], block
    assert "Tuesday" in block["text"]["at"]

    compared = explain("--previous", folder / "previous.json")
    assert [change["field"] for change in compared["changes"]] == [field]
    difference = compared["prompts"]["difference"]
    assert difference["text"]["at"] == " Tuesday"
    assert difference["place"]["fields"] == [field]
    assert 0 <= difference["first_token"] - block["first_token"] < block["tokens"]


@needs_envoy
@on_engines("vllm")
@pytest.mark.parametrize("heading", ["The OpenAI SDK", "The Anthropic SDK"])
def test_the_example_of_an_sdk_prints_what_its_page_shows(deployment, heading):
    section = pages.section("docs/router/clients.md", heading)
    (code,) = pages.code_blocks(section, "python")
    code = code.replace("127.0.0.1:8080", deployment.fronts.router.address)
    code = code.replace("Qwen/Qwen3-8B", MODEL)
    done = processes.run(tools.VLLM / "bin/python", "-c", code, env={"no_proxy": "*"})
    assert [done.stdout] == pages.code_blocks(section, "text")


@needs_envoy
@on_engines("vllm")
@pytest.mark.parametrize("fields", [{}, requests.STREAMED], ids=["whole", "streamed"])
def test_the_example_of_an_own_router_expects_and_reports_cached_tokens(
    engine, deployment, new_request, fields
):
    router = ScheduleRouter(deployment.node, MODEL, [engine])
    path, body = deployment.cache(*new_request("tools"))
    answer = web.call(router.address, path, body | fields)
    (end,) = router.ends(1)
    assert end == {
        "state": "ended",
        "has_first_token": bool(fields),
        "cached_tokens": cached_tokens(answer),
    }
    expected = re.search(r"should have (\d+) tokens", router.process.log.read_text())
    assert_equals_cached_tokens(int(expected[1]), answer)


@needs_envoy
@both_engines
@both_fronts
def test_a_front_finds_no_match_under_another_salt(deployment, new_request, front):
    path, body = deployment.cache(*new_request("salt"))
    outcome, matched, answer = deployment.ask(
        front, path, body | {"cache_salt": text(front, 8)}
    )
    assert (outcome, matched, cached_tokens(answer)) == ("matched", 0, 0)


@needs_envoy
@both_engines
@both_fronts
def test_a_short_prompt_is_served_without_a_match(deployment, front):
    request = chat(message("user", text(front, 100)))
    assert deployment.ask(front, *request)[0] == "estimated: too_short"


@needs_envoy
@each_kind(NO_TOKEN_IDS)
def test_a_request_without_token_ids_is_an_estimate(
    deployment, new_request, kind, request
):
    reason = NO_TOKEN_IDS[request.node.callspec.params["engine"]][kind]
    path, body = deployment.cache(*new_request(kind))
    for front in "picker", "router":
        assert deployment.ask(front, path, body)[0] == f"estimated: {reason}", front
    done = deployment.match_request(body, check=False)
    assert done.returncode != 0 and "--enable-scale-out" in done.stderr, done


@needs_envoy
@on_engines("vllm_without_render")
def test_a_render_service_gives_the_token_ids_that_the_engine_does_not(
    engine, engines, new_request
):
    deployment = Deployment(engine, "--render-service", engines("vllm").address)
    for kind, front in itertools.product(
        NO_TOKEN_IDS["vllm_without_render"], ["picker", "router"]
    ):
        outcome, matched, answer = deployment.ask(
            front, *deployment.cache(*new_request(kind, (kind, front)))
        )
        assert outcome == "matched", (kind, front)
        assert_equals_cached_tokens(matched, answer)


@needs_envoy
@both_engines
@both_fronts
@pytest.mark.parametrize("kind", ["completion", "token_ids"])
def test_a_batch_is_estimated_by_its_first_prompt(deployment, new_request, kind, front):
    path, body = deployment.cache(*new_request(kind))
    alone = deployment.observer.send(path, body)
    batch = [body["prompt"], new_request(kind, "second")[1]["prompt"]]
    outcome, matched, _ = deployment.ask(front, path, body | {"prompt": batch})
    assert outcome == "estimated: first_of_batch"
    assert_equals_cached_tokens(matched, alone)


# Prompts with images

# The placeholder tokens of an image that is not split.
IMAGE_TOKENS = 64

with_vision = on_engines("vllm_with_images")
each_image_api = pytest.mark.parametrize("api", ["chat", "messages", "responses"])


def check_match_request(deployment, path, body):
    """Predicts a request's hit with `match --request`, and then sends the request."""
    deployment.observer.catch_up()
    output = json.loads(deployment.match_request(body).stdout)
    assert ("estimate" in output) == (body["model"] == ADAPTER), output
    matched = max((row["matched_tokens"] for row in output["workers"]), default=0)
    answer = deployment.observer.send(path, body)
    predicted = usable(matched, prompt_tokens(answer))
    return Outcome(predicted, cached_tokens(answer), answer)


@needs_envoy
@with_vision
@each_image_api
def test_the_match_with_images_equals_cached_tokens(
    engine, deployment, api, record_property
):
    intro, question, more = (text((api, part), 40) for part in range(3))
    prompts = {
        "new": [image(0), question],
        "other": [image(1), question],
        "same": [image(0), question, more],
        "second": [image(0), question, image(1), more],
        "both": [image(0), question, image(1), more],
    }
    outcomes = [
        (kind, check_match_request(deployment, *with_images(api, intro, *parts)))
        for kind, parts in prompts.items()
    ]
    record_exact(f"images, {api}", engine, outcomes, record_property)
    hits = {kind: outcome.cached for kind, outcome in outcomes}
    assert hits["new"] < hits["other"] < hits["same"] - IMAGE_TOKENS
    assert hits["second"] < hits["both"] - IMAGE_TOKENS


@needs_envoy
@with_vision
def test_an_image_with_another_identity_equals_cached_tokens(
    engine, deployment, record_property
):
    def question(picture, **fields):
        before, after = text("identity", 40), text("question", 40)
        return with_images("chat", before, picture, after, **fields)

    deployment.cache(*question(image(2)))
    # `match` fails for an adapter that has no blocks at all.
    deployment.cache(*completion(text("adapter", 40), model=ADAPTER))
    changed = {
        "uuid": question(image(2) | {"uuid": "photo-1"}),
        "processor": question(image(2), mm_processor_kwargs={"do_normalize": False}),
        "salt": question(image(2), cache_salt="tenant-1"),
        "adapter": question(image(2), model=ADAPTER),
    }
    outcomes = []
    for kind, request in changed.items():
        first = check_match_request(deployment, *request)
        repeated = check_match_request(deployment, *request)
        assert repeated.cached - first.cached > IMAGE_TOKENS, kind
        outcomes += [(kind, first), (kind, repeated)]
    record_exact("images, identity", engine, outcomes, record_property)


@needs_envoy
@with_vision
def test_explain_finds_the_image_that_changed(deployment, folder):
    previous, changed = (
        with_images("chat", text("explain", 40), image(shade), text("question", 40))[1]
        for shade in [3, 4]
    )
    (folder / "previous.json").write_text(json.dumps(previous))
    flags = "--request", "-", "--previous", folder / "previous.json", "--output", "json"
    done = deployment.node.command(
        "explain", *flags, "--timeout", "60s", input=json.dumps(changed)
    )
    prompts = json.loads(done.stdout)["prompts"]
    assert prompts["common_tokens"] >= 40 and prompts["lost_tokens"] > IMAGE_TOKENS


@needs_envoy
@with_vision
@both_fronts
def test_the_text_before_a_new_image_matches(deployment, front):
    before = text(front, MATCHED_WORDS)
    deployment.cache(*with_images("chat", before, image(0)))
    outcome, matched, answer = deployment.ask(
        front, *with_images("chat", before, image(255))
    )
    assert outcome == "estimated: before_media"
    assert_equals_cached_tokens(matched, answer)
    assert matched < prompt_tokens(answer) - 3 * BLOCK_SIZE, (
        "the engine has read the image"
    )


def ask_until_known(deployment, front, path, body):
    """Repeats a request until the front has had it rendered. Returns its match and its response."""

    def ask():
        deployment.observer.catch_up()
        outcome, *result = deployment.ask(front, path, body)
        return outcome == "estimated: known_prefix" and result

    return until("the front knows the images", ask)


@needs_envoy
@with_vision
@both_fronts
@each_image_api
def test_a_known_image_matches_at_a_front(deployment, front, api):
    intro, question = (text((front, api, part), 40) for part in range(2))
    known = with_images(api, intro, image(5), question)
    assert deployment.ask(front, *known)[0] == "estimated: multimodal"
    assert_equals_cached_tokens(*ask_until_known(deployment, front, *known))
    other = with_images(api, intro, image(6), question)
    assert deployment.ask(front, *other)[:2] == ("estimated: multimodal", 0)


@needs_envoy
@with_vision
def test_a_conversation_with_an_image_returns_to_its_engine(engine):
    deployment = Deployment(engine)
    path, body = with_images("chat", image(7), text("conversation", 100))
    _, answer = ask_until_known(deployment, "router", path, body)
    # An idle engine that has served nothing yet. Its answers have no `cached_tokens`.
    other = EchoEngine()
    deployment.node.add_worker("other", MODEL, [1] * BLOCK_SIZE, address=other.address)
    deployment.fronts.router.wait("indexed_endpoints", 2)

    body["messages"] += [message("assistant", "Grey."), message("user", text(1, 40))]
    outcome, matched, second = deployment.ask("router", path, body)
    assert outcome == "estimated: known_prefix"
    assert matched == prompt_tokens(answer) // BLOCK_SIZE * BLOCK_SIZE
    assert_equals_cached_tokens(matched, second)


@needs_envoy
@on_engines(*KINDS)
def test_hits_equals_the_engines_counters_with_all_kinds_of_requests(
    engine, new_request, record, request
):
    deployment = Deployment(engine)
    name = request.node.callspec.params["engine"]
    with hits_compared(deployment.node, [engine], record):
        # Requests without token ids hit more often, so leaving them out would change the rate.
        for kind in [*KINDS[name], *list(NO_TOKEN_IDS[name]) * 4]:
            for front in "picker", "router":
                deployment.ask(front, *new_request(kind, kind))


# Responses echo their tools, and this one looks like a usage.
DECOY = {"usage": {"input_tokens_details": {"cached_tokens": 0}}}
DECOY_TOOL = {"type": "function", "name": "f", "parameters": {"default": DECOY}}
# Responses come first, because only they have `cached_tokens` without a flag.
MIXED_APIS = [
    ("responses", {"tools": [DECOY_TOOL]}),
    ("responses", {"stream": True}),
    ("chat", {}),
    ("chat", requests.STREAMED),
    # vLLM puts these after the usage.
    ("chat", {"return_token_ids": True, "return_prompt_text": True}),
    ("completion", {}),
    ("completion", requests.STREAMED),
    ("messages", {}),
    ("messages", {"stream": True}),
]


@needs_envoy
@on_engines("vllm", "vllm_without_flags", "sglang")
def test_the_hit_rate_of_mixed_apis_is_the_engines(engine, new_request, request):
    deployment = Deployment(engine)
    until(
        "the node has read the counters", lambda: deployment.node.workers()[0]["served"]
    )
    before = engine.counted_tokens()
    answers = []
    for number, (kind, fields) in enumerate(MIXED_APIS):
        path, body = new_request(kind, number)
        answers.append(deployment.ask("router", path, body | fields)[-1])
        deployment.observer.catch_up()
        for front in "picker", "router":
            answers.append(deployment.ask(front, path, body | fields)[-1])
    after = engine.counted_tokens()
    cached, total = after[0] - before[0], after[1] - before[1]
    sent = sum(map(prompt_tokens, answers))
    told = sum(map(cached_tokens, answers))

    def all_counted():
        (model,) = deployment.node.call("/v1/hits")["models"]
        is_read = model["engines"] and model["engines"]["prompt_tokens"] >= total
        return is_read and model["prompt_tokens"] >= sent and model

    model = until("the node has counted all requests", all_counted)
    bins = {row["name"]: row["tokens"] for row in model["bins"]}
    assert model["hit_rate"] == pytest.approx(cached / total, abs=0.01), model
    assert (model["prompt_tokens"], bins["reused"], bins["unused"]) == (sent, told, 0)
    causes = {finding["cause"] for finding in model["findings"]}
    assert causes <= {"unmatched"}, model
    has_flags = request.node.callspec.params["engine"] != "vllm_without_flags"
    assert (told == cached) == has_flags
    output = " ".join(deployment.node.command("hits").stdout.split())
    assert model["headline"] in output
    assert ("--enable-prompt-tokens-details" in output) != has_flags
