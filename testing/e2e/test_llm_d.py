"""llm-d's real picker with kvindex's plugin, behind Envoy and in front of real vLLM servers.

Runs Go's checks and tests, and checks:
- Predictions equal the engine's count for each kind of request.
- A frozen engine is skipped, and no request fails while nodes hang or are down.
- Renewed credentials are used, and each mistake is reported.
"""

import json
import os
import random
import shutil
import signal
import time

import pytest

from rig import KVINDEX, certificates, llm_d, processes, requests, tools, web
from rig.engines import ADAPTER, ALIAS, CHAT, COMPLETIONS, MODEL, VisionVllm, Vllm
from rig.kubefake import Kubefake
from rig.llm_d import KVINDEX_PRODUCER, TOKENS, plugin
from rig.node import Node, start_cluster
from rig.processes import ports, until
from rig.truth import Observer, cached_tokens, prompt_tokens, usable

needs_engines = pytest.mark.needs(
    llm_d.PICKER, tools.ENVOY, tools.VLLM, tools.MODEL_FILES
)

# Each is one token.
WORDS = "the of and to in is for that with on as by this from at or an be are it was not".split()
FROM_KVINDEX = {"prefixMatchInfoProducerName": KVINDEX_PRODUCER}
# The number of event batches that an engine can replay. vLLM's default is 10,000.
REPLAY_BUFFER = 20
# Keeps a busy machine from turning a match into an estimate.
PATIENT = {"timeout": "60s"}
SGLANG_KINDS = ["sglang_generate", "sglang_generate_ids"]
VLLM_KINDS = [kind for kind in requests.all_kinds() if kind not in SGLANG_KINDS]

texts = random.Random(1)


def message(role, tokens):
    return {"role": role, "content": " ".join(texts.choices(WORDS, k=tokens))}


def next_turn(messages):
    return [*messages, message("assistant", 5), message("user", 40)]


def chat(address, messages, **fields):
    """Returns the tokens that the engine found in its cache."""
    body = {"model": MODEL, "messages": messages, "max_tokens": 1} | fields
    usage = json.loads(web.call(address, CHAT, body))["usage"]
    return usage["prompt_tokens_details"]["cached_tokens"]


def picker_config(nodes, *, tokens=(TOKENS,), **parameters):
    """Returns a configuration that chooses the longest match, and then the lowest load."""
    addresses = [node.address for node in nodes]
    stages = [
        {"pluginRef": KVINDEX_PRODUCER},
        {"pluginRef": "prefix-cache-scorer", "weight": 10},
        {"pluginRef": "active-request-scorer", "weight": 1},
    ]
    return {
        "plugins": [
            *tokens,
            plugin(KVINDEX_PRODUCER, **{"nodes": addresses} | parameters),
            plugin("prefix-cache-scorer", **FROM_KVINDEX),
            plugin("active-request-scorer"),
            # llm-d always adds this filter, which drops an engine whose metrics are older than 200 ms unless all are.
            # `Gateway` scrapes once a second, so a request between two engines' scrapes would have only one of them.
            plugin("utilization-detector", metricsStalenessThreshold="1h"),
        ],
        "schedulingProfiles": [{"name": "default", "plugins": stages}],
    }


class Gateway:
    """Envoy and a picker. `endpoints` are addresses, or map each address to its labels."""

    def __init__(self, config, endpoints):
        if not isinstance(endpoints, dict):
            endpoints = dict.fromkeys(endpoints, {})
        entries = [llm_d.endpoint(each, labels=endpoints[each]) for each in endpoints]
        self.picker = llm_d.Picker(config, entries, "--refresh-metrics-interval=1s")
        self.address = llm_d.Envoy([self.picker.wait_until_ready()]).address

    def ask(self, messages, **fields):
        """Returns the tokens that the plugin has predicted, and those that the engine had cached."""
        before = self.picker.predicted_tokens(KVINDEX_PRODUCER)
        cached = chat(self.address, messages, **fields)
        return self.picker.predicted_tokens(KVINDEX_PRODUCER) - before, cached

    def count(self, result):
        return self.picker.metric("kvindex_plugin_requests_total", result=result)

    def wait_for_result(self, result):
        """Sends new prompts until one has this result."""
        before = self.count(result)

        def has_result():
            chat(self.address, [message("user", 20)])
            return self.count(result) > before

        until(f"a request has the result {result}", has_result)


def cache(node, address, messages, **fields):
    """Sends a chat straight to an engine, and waits until the node has applied its events."""
    chat(address, messages, **fields)
    # Events arrive in order, so it is enough to wait for those of a later prompt.
    marker = [texts.randrange(100, 10_000) for _ in range(33)]
    web.call(address, COMPLETIONS, {"model": MODEL, "prompt": marker, "max_tokens": 1})
    until(
        "the node has the engine's events",
        lambda: any(row["matched_tokens"] for row in node.match(MODEL, marker)),
    )


def follow(node, engines):
    """Registers the engines, and returns when their streams are live."""
    for engine in engines:
        engine.register(node)

    def are_live():
        for engine in engines:
            chat(engine.address, [message("user", 20)])
        rows = node.match(MODEL, [1] * 16)
        return [row["trust"]["state"] for row in rows] == ["live"] * len(engines)

    until("the streams are live", are_live)
    return node


@pytest.fixture(scope="module")
def engines(module_scope):
    with processes.within(module_scope):
        started = [Vllm() for _ in range(2)]
    return [engine.wait_until_ready() for engine in started]


@pytest.fixture(scope="module")
def index(module_scope, engines):
    with processes.within(module_scope):
        return follow(Node(), engines)


@pytest.fixture(scope="module")
def gateway(module_scope, engines, index):
    with processes.within(module_scope):
        return Gateway(picker_config([index], **PATIENT), addresses(engines))


@pytest.fixture(scope="module")
def rewriting_gateway(module_scope, engines, index):
    """Its picker adds a priority to each request, and so serializes the request again after tokenizing it."""
    config = picker_config([index], **PATIENT)
    config["requestHandler"] = {"propagatePriority": True}
    with processes.within(module_scope):
        return Gateway(config, addresses(engines))


def addresses(engines):
    return [engine.address for engine in engines]


@needs_engines
@pytest.mark.parametrize(
    ("first", "second", "is_hit"),
    [
        pytest.param({}, {}, True, id="chat"),
        pytest.param({"model": ALIAS}, {"model": ALIAS}, True, id="alias"),
        pytest.param({"model": ADAPTER}, {"model": ADAPTER}, True, id="adapter"),
        pytest.param({"model": ADAPTER}, {}, False, id="adapter, then base"),
        pytest.param({}, {"model": ADAPTER}, False, id="base, then adapter"),
        pytest.param({"cache_salt": "a"}, {"cache_salt": "a"}, True, id="salt"),
        pytest.param({"cache_salt": "a"}, {"cache_salt": "b"}, False, id="other salt"),
    ],
)
def test_predictions_equal_the_engines_count(
    gateway, index, engines, first, second, is_hit
):
    matched = gateway.count("matched")
    for engine in engines:
        messages = [message("system", 300)]
        cache(index, engine.address, messages, **first)
        predicted, cached = gateway.ask(next_turn(messages), **second)
        assert predicted == cached
        assert (cached > 250) == is_hit
    assert gateway.count("matched") == matched + len(engines)


@needs_engines
@pytest.mark.parametrize("kind", VLLM_KINDS)
@pytest.mark.parametrize("front", ["gateway", "rewriting_gateway"])
def test_the_prediction_is_exact_for_each_kind_of_request(
    request, index, engines, front, kind
):
    gateway = request.getfixturevalue(front)
    for engine in engines:
        seed = front, kind, engine.worker_id
        prefix = requests.text(seed, requests.MATCHED_WORDS)
        path, body = requests.all_kinds(prefix, "Why?")[kind]
        observer = Observer(engine, index)
        observer.send(path, body)
        observer.catch_up()
        matched_before = gateway.count("matched")
        predicted_before = gateway.picker.predicted_tokens(KVINDEX_PRODUCER)

        response = web.call(gateway.address, path, body)

        predicted = gateway.picker.predicted_tokens(KVINDEX_PRODUCER) - predicted_before
        length = prompt_tokens(response)
        whole_prompt = usable(length, length)
        assert gateway.count("matched") == matched_before + 1
        assert usable(cached_tokens(response), length) == whole_prompt >= 128
        assert usable(predicted, length) == whole_prompt


@needs_engines
@pytest.mark.parametrize("kind", SGLANG_KINDS)
def test_a_route_that_vllm_lacks_gets_the_engines_answer(gateway, engines, kind):
    def answer(address):
        with web.send(address, *requests.all_kinds("A prompt.")[kind]) as response:
            return response.status, response.read()

    assert answer(gateway.address) == answer(engines[0].address)


@needs_engines
def test_conversations_stay_if_no_engine_tokenizes(engines, index):
    gateway = Gateway(picker_config([index], **PATIENT), addresses(engines))
    conversations = [[message("system", 300)] for _ in range(8)]
    try:
        for engine in engines:
            engine.fail_paths({"/render": 404})
        for messages in conversations:
            chat(gateway.address, messages)
            assert chat(gateway.address, next_turn(messages)) > 250
    finally:
        for engine in engines:
            engine.fail_paths({})
    assert gateway.count("no_tokens") == 2 * len(conversations)


@needs_engines
@pytest.mark.needs(tools.VISION_MODEL_FILES)
def test_predictions_tell_images_apart():
    engine = VisionVllm().wait_until_ready()
    node = follow(Node(), [engine])
    gateway = Gateway(picker_config([node], **PATIENT), [engine.address])
    before, after = (
        {"type": "text", "text": message("user", 100)["content"]} for _ in range(2)
    )
    first, other = (
        [{"role": "user", "content": [before, requests.image(shade), after]}]
        for shade in (10, 200)
    )
    cache(node, engine.address, first)

    predicted, with_same_image = gateway.ask(next_turn(first))
    assert predicted == with_same_image
    predicted, with_other_image = gateway.ask(next_turn(other))
    assert predicted == with_other_image
    assert 0 < with_other_image < with_same_image - 100


class VllmWithPortPerRank(Vllm):
    """Two data-parallel ranks, each with its own HTTP port. vLLM allows that only for a model with experts."""

    def __init__(self):
        self.rank_ports = [next(ports) for _ in range(2)]
        self.rank_addresses = [f"127.0.0.1:{port}" for port in self.rank_ports]
        super().__init__(
            *("--hf-overrides", '{"num_local_experts": 2}'),
            *(
                "--data-parallel-size-local",
                2,
                "--data-parallel-multi-port-external-lb",
            ),
            *("--data-parallel-supervisor-port", next(ports)),
            # vLLM has no adapters with this kind of load balancing.
            "--no-enable-lora",
            port=self.rank_ports[0],
            ranks=2,
        )

    def wait_until_ready(self):
        def are_ready():
            return all(web.call(each, "/version") for each in self.rank_addresses)

        until("both ranks are ready", are_ready, seconds=900, process=self.process)
        return self

    def pod(self):
        _python, *command = self.process.args
        return {
            "kind": "Pod",
            "metadata": {"name": "vllm", "labels": {"app": "vllm"}},
            "spec": {"containers": [{"name": "vllm", "command": command}]},
            "status": {"podIP": self.host},
        }


@needs_engines
def test_each_rank_with_a_port_has_its_own_match():
    """As in llm-d's wide expert parallelism, the node learns the ranks' ports from the pod's command line."""
    engine = VllmWithPortPerRank().wait_until_ready()
    kubernetes = Kubefake([engine.pod()])
    flags = "--discovery-source", "kubernetes", "--discovery-pod-selector", "app=vllm"
    node = Node(*flags, env={"KUBECONFIG": kubernetes.kubeconfig})
    until("the node has the worker", lambda: node.match(MODEL, [1] * 16))
    gateway = Gateway(picker_config([node], **PATIENT), engine.rank_addresses)
    for address in engine.rank_addresses * 4:
        messages = [message("system", 300)]
        cache(node, address, messages)
        predicted, cached = gateway.ask(next_turn(messages))
        assert predicted == cached > 250


@needs_engines
def test_a_new_picker_knows_a_system_prompt_that_the_engine_cannot_replay(record):
    engine = Vllm(events={"buffer_steps": REPLAY_BUFFER}).wait_until_ready()
    old_node = follow(Node(), [engine])
    system = message("system", 200)
    for _ in range(2 * REPLAY_BUFFER):
        cache(old_node, engine.address, [system, message("user", 30)])
    new_node = Node()
    engine.register(new_node)

    def predicted_share(node):
        gateway = Gateway(picker_config([node], **PATIENT), [engine.address])
        pairs = []
        for _ in range(20):
            messages = [system, message("user", 300)]
            cache(node, engine.address, messages)
            pairs.append(gateway.ask(next_turn(messages)))
        assert all(predicted <= cached for predicted, cached in pairs)
        predicted, cached = map(sum, zip(*pairs, strict=True))
        record(f"{predicted} of {cached} cached tokens predicted")
        return predicted / cached

    assert predicted_share(old_node) == 1
    assert predicted_share(new_node) >= 0.9
    (row,) = new_node.match(MODEL, [1] * 16)
    assert row["trust"]["state"] == "partial", "the replay buffer has wrapped"


@needs_engines
def test_a_drained_engine_gets_no_request(gateway, index, engines):
    drained = engines[0]
    messages = [message("system", 300)]
    cache(index, drained.address, messages)
    index.command("drain", drained.worker_id)
    try:
        queried = drained.counted_tokens()
        assert gateway.ask(next_turn(messages))[1] < 32
        for _ in range(20):
            chat(gateway.address, [message("system", 40)])
        assert drained.counted_tokens() == queried
    finally:
        index.command("undrain", drained.worker_id)


@needs_engines
def test_no_request_fails_while_nodes_hang_or_are_down(engines, record):
    nodes = start_cluster()
    follow(nodes[0], engines)
    gateway = Gateway(picker_config(nodes), addresses(engines))

    def hang(node):
        node.process.send_signal(signal.SIGSTOP)

    def kill(node):
        processes.kill(node.process)

    def wait_for_matches_in_a_row(count):
        def all_match():
            before = gateway.count("matched")
            for _ in range(count):
                chat(gateway.address, [message("user", 20)])
            return gateway.count("matched") == before + count

        until(f"{count} requests in a row get matches", all_match)

    def assert_conversations_stay():
        for _ in range(8):
            messages = [message("system", 300)]
            chat(gateway.address, messages)
            assert chat(gateway.address, next_turn(messages)) > 250

    wait_for_matches_in_a_row(20)
    for fault in hang, kill:
        fault(nodes[0])
        wait_for_matches_in_a_row(20)
    # The last node has no quorum, but still answers.
    kill(nodes[1])
    wait_for_matches_in_a_row(20)

    for fault in hang, kill:
        fault(nodes[2])
        assert_conversations_stay()
        gateway.wait_for_result("unavailable")

    for node in nodes:
        node.start(wait=False)
    wait_for_matches_in_a_row(20)
    record(f"{gateway.count('timeout'):.0f} queries timed out")


@needs_engines
def test_the_token_and_the_certificates_are_renewed_without_a_restart(engines, folder):
    secret = folder / "secret"

    def renew():
        """Replaces the authority, the certificate that node and picker share, and the token."""
        shutil.rmtree(secret, ignore_errors=True)
        certificates.issue(secret, "localhost")
        flags = "--name llm-d --rights read --tenants default --output json".split()
        made = json.loads(processes.run(KVINDEX, "token", "new", *flags).stdout)
        (secret / "token").write_text(made["token"])
        (secret / "access.toml").write_text(made["entry"])

    renew()
    node = Node(
        *("--tls-cert", secret / "tls.crt", "--tls-key", secret / "tls.key"),
        *("--tls-client-ca", secret / "ca.crt"),
        *("--access-file", secret / "access.toml"),
        config="".join(
            f'[[workers]]\naddress = "{each.address}"\n' for each in engines
        ),
        wait=False,
    )
    files = {"caFile": "ca.crt", "certFile": "tls.crt", "keyFile": "tls.key"}
    config = picker_config(
        [node],
        tokenFile=str(secret / "token"),
        tls={"serverName": "localhost"}
        | {name: str(secret / file) for name, file in files.items()},
    )
    gateway = Gateway(config, addresses(engines))
    gateway.wait_for_result("matched")

    (secret / "token").write_text("kvi_wrong")
    gateway.wait_for_result("refused")

    processes.kill(node.process)
    renew()
    node.start(wait=False)
    gateway.wait_for_result("matched")


@needs_engines
def test_each_mistake_shows_in_the_metric_and_once_in_the_log(engines, index):
    incomplete = follow(Node(), engines[:1])
    configs = {
        "estimated_tokens": picker_config([index], tokens=(), **PATIENT),
        "unknown_model": picker_config([index], tenant="other", **PATIENT),
        "unknown_endpoint": picker_config([incomplete], **PATIENT),
    }
    without_render = plugin(
        "token-producer", modelName=MODEL, vllm={"url": f"http://{index.address}"}
    )
    configs["no_tokens"] = picker_config([index], tokens=[without_render], **PATIENT)
    for result, config in configs.items():
        gateway = Gateway(config, addresses(engines))
        for _ in range(3):
            chat(gateway.address, [message("user", 100)])
        assert gateway.count(result) == 3
        log = gateway.picker.process.log.read_text()
        assert log.count(f'"{result}"') == 1


@pytest.mark.needs(llm_d.PICKER)
def test_a_wrong_setting_stops_the_picker_with_the_remedy(node):
    unread = picker_config([node])
    unread["plugins"][2] = plugin("prefix-cache-scorer")
    remedies = {
        "add prefixMatchInfoProducerName: kvindex-producer": unread,
        "mount the Secret with the token": picker_config([node], tokenFile="/missing"),
    }
    for remedy, config in remedies.items():
        process = llm_d.Picker(config, []).process
        assert process.wait(timeout=60) == 1
        assert remedy in process.log.read_text()


@needs_engines
def test_llm_ds_decider_and_flow_control_use_the_matches(engines, index):
    config = picker_config([index], **PATIENT)
    (profile,) = config["schedulingProfiles"]
    roles = "decode", "prefill"
    config["featureGates"] = ["flowControl"]
    config["plugins"] += [
        *(plugin(f"{role}-filter") for role in roles),
        plugin("prefix-based-pd-decider", nonCachedTokens=200, **FROM_KVINDEX),
        plugin(
            "disagg-profile-handler", deciders={"prefill": "prefix-based-pd-decider"}
        ),
    ]
    config["schedulingProfiles"] = [
        {
            "name": role,
            "plugins": [{"pluginRef": f"{role}-filter"}, *profile["plugins"]],
        }
        for role in roles
    ]
    labels = ({"llm-d.ai/role": role} for role in roles)
    gateway = Gateway(config, dict(zip(addresses(engines), labels, strict=True)))

    def decisions(kind):
        series = "llm_d_epp_disagg_decision_total"
        return gateway.picker.metric(series, decision_type=kind)

    messages = [message("system", 300)]
    cache(index, engines[0].address, messages)
    gateway.ask(next_turn(messages))
    assert (decisions("decode-only"), decisions("prefill-decode")) == (1, 0)
    gateway.ask([message("system", 340)])
    assert (decisions("decode-only"), decisions("prefill-decode")) == (1, 1)

    # The plugin follows the filter by role, so it keeps the only decode engine.
    index.command("drain", engines[0].worker_id)
    try:
        gateway.ask([message("system", 40)])
    finally:
        index.command("undrain", engines[0].worker_id)


@needs_engines
def test_a_frozen_engine_delays_only_the_first_request_that_meets_it(
    engines, index, record
):
    healthy, frozen = engines
    gateway = Gateway(picker_config([index], **PATIENT), addresses(engines))
    messages = [message("system", 300)]
    cache(index, healthy.address, messages)
    gateway.wait_for_result("matched")
    matched_before = gateway.count("matched")

    seconds = []
    os.killpg(frozen.process.pid, signal.SIGSTOP)
    try:
        # llm-d tokenizes at the engines in turn.
        for _ in range(6):
            start = time.monotonic()
            predicted, cached = gateway.ask(next_turn(messages))
            seconds.append(round(time.monotonic() - start, 1))
            assert predicted == cached > 250
    finally:
        os.killpg(frozen.process.pid, signal.SIGCONT)

    record(f"the turns took {seconds} s")
    assert gateway.count("matched") == matched_before + len(seconds)
    # The plugin needs 2.5 s to find that an engine is frozen.
    *others, slowest = sorted(seconds)
    assert slowest < 10
    assert max(others) < 2.5
