"""The endpoint picker's protocol behind a real Envoy, with faults of engines, index and picker.

Also checks the shipped Envoy configuration.
"""

import hashlib
import http.client
import json
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest
import yaml

from rig import KVINDEX, ROOT, processes, tools, web
from rig.endpoints import EchoEngine, Endpoint, SimulatedEngine
from rig.gateway import (
    BYTE_TOKENS,
    DESTINATION,
    ENVOY,
    PATIENT,
    Envoy,
    InferencePool,
    Picker,
)
from rig.node import Node
from rig.processes import until

pytestmark = pytest.mark.needs(tools.ENVOY)
# Envoy finds the picked engine in metadata, as in the shipped configuration and in Istio, or in a header.
both_ways = pytest.mark.parametrize("by", ["metadata", "header"])

STORY = "Once upon a time" * 32
PAIR_HEADERS = [
    "x-llm-d-prefiller-host-port",
    "x-prefiller-host-port",
    "x-openfuyao-prefill-pod-address-port",
    "x-openfuyao-decode-pod-address-port",
]
HOLD = {"x-hold": "during"}


def chat(text=STORY, **fields):
    return {
        "model": "simulated",
        "messages": [{"role": "user", "content": text}],
        "max_tokens": 2,
        **fields,
    }


CHAT = chat()


class Gateway:
    """Node, pool, pickers and Envoy. Unless a node is given, the last engine has cached STORY."""

    def __init__(
        self, engines=None, node=None, by="metadata", flags=PATIENT, replicas=1, **envoy
    ):
        self.engines = [EchoEngine(), EchoEngine()] if engines is None else engines
        self.node = node or Node()
        for engine in [] if node else self.engines:
            cached = list(STORY.encode()) if engine is self.engines[-1] else [0] * 16
            self.node.add_worker(
                engine.address, "simulated", cached, address=engine.address
            )
        self.pool = InferencePool(self.engines)
        self.pickers = [
            Picker(self.node, *BYTE_TOKENS, *flags, pool=self.pool)
            for _ in range(replicas)
        ]
        self.picker = self.pickers[0]
        for picker in self.pickers:
            picker.wait("indexed_endpoints", len(self.engines))
        self.envoy = Envoy(
            self.pickers, self.engines if by == "metadata" else None, **envoy
        )

    def send(self, body=CHAT, **options):
        return self.envoy.send(body, **options)

    def json(self, body=CHAT, **options):
        response = self.send(body, **options)
        text = response.read()
        assert response.status == 200, text
        return json.loads(text)

    def served(self, body=CHAT, **options):
        """Returns the position of the echo engine that served a request."""
        return [engine.address for engine in self.engines].index(
            self.json(body, **options)["engine"]
        )

    def served_alone(self, body=CHAT, **options):
        """Like `served`, and waits until the node knows the end. One request in flight can outweigh STORY's match."""
        position = self.served(body, **options)
        self.wait_at_node("requests", 0)
        return position

    def wait_at_node(self, field, total):
        """Waits for a sum over the engines' load. The node learns it later than the client gets its response."""

        def load():
            return sum(
                engine[field]
                for engine in self.node.call("/v1/schedule")["models"][0]["engines"]
            )

        until(f"the node counts {total} {field}", lambda: load() == total)

    def refusal(self, body=CHAT, **options):
        """Returns the status and the reason of a request that the picker refuses."""
        response = self.send(body, **options)
        assert json.load(response)["error"]["code"] == response.status
        return response.status, response.headers["x-llm-d-request-dropped-reason"]

    def explain(self, body=CHAT):
        """Returns the reason for a pick, and the reason why it was blind."""
        response = self.send(body)
        assert response.status == 200 and response.read()
        return response.headers["x-kvindex-reason"], response.headers[
            "x-kvindex-unknown"
        ]


def matched(node, text):
    """Returns the longest match of a chat at a simulated engine."""
    tokens = [byte + 3 for byte in f"<|user|>{text}".encode()]
    return node.match("simulated", tokens)[0]["matched_tokens"]


def send_directly(engine, text):
    return web.call(engine.address, "/v1/chat/completions", chat(text))


def cached_tokens(answer):
    return answer["usage"]["prompt_tokens_details"]["cached_tokens"]


@both_ways
def test_streamed_chat_goes_to_the_engine_with_the_prefix_and_is_not_buffered(node, by):
    gateway = Gateway([SimulatedEngine(node) for _ in range(2)], node, by)
    for engine in gateway.engines:
        prompt = engine.host + STORY
        send_directly(engine, prompt)
        until("the index has the prompt", lambda: matched(node, prompt) >= 512)
        for _ in range(2):
            # The whole response would take 20 s.
            response = gateway.send(chat(prompt + "?", stream=True, max_tokens=4000))
            assert engine.address.encode() in response.readline()
            assert gateway.picker.metric("running_requests") == 1
            response.close()
            gateway.picker.wait("running_requests", 0)


def test_a_prompt_returns_to_its_engine_until_the_queue_there_is_long():
    gateway = Gateway()
    prompt = chat("new " + STORY)
    assert len({gateway.served_alone(prompt) for _ in range(3)}) == 1
    assert gateway.served_alone() == 1
    assert gateway.served_alone({"input": STORY}, path="/v1/responses") == 1
    assert gateway.explain() == ("best_match", None)
    gateway.engines[1].waiting = 20
    gateway.wait_at_node("other_requests", 20)
    assert gateway.explain() == ("best_match_busy", None)
    assert gateway.served() == 0
    assert "best match busy" in web.call(gateway.picker.admin, "/")
    processes.wait_for_log(gateway.picker.process, "best_match_busy")


@both_ways
def test_header_and_metadata_have_the_same_address(by):
    gateway = Gateway(by=by)
    for _ in range(4):
        echo = gateway.json()
        assert (
            echo["engine"] == echo["headers"][DESTINATION] == gateway.engines[1].address
        )
        gateway.wait_at_node("requests", 0)
    assert gateway.picker.metric('served_total{by="pick"}') == (
        4 if by == "metadata" else 0
    )


def test_a_subset_limits_the_pick_and_an_unknown_one_is_refused():
    gateway = Gateway(subsets=True)
    first, second = (engine.address for engine in gateway.engines)
    for subset in [f"{first};", first, f"10.0.0.1:1;{first}", gateway.engines[0].host]:
        assert gateway.served(headers={"x-subset": subset}) == 0, subset
    assert gateway.served(headers={"x-subset": f"{first}, {second}"}) == 1
    for subset in ["10.0.0.1:1", ";", ""]:
        assert gateway.refusal(headers={"x-subset": subset}) == (503, "empty_subset"), (
            subset
        )


def test_the_rank_with_the_prefix_is_picked(node):
    first = EchoEngine()
    node.add_worker("w", "simulated", list(b"0" * 512), address=first.address)
    event = {
        "type": "stored",
        "block_hashes": list(range(100, 132)),
        "token_ids": list(b"1" * 512),
        "block_size": 16,
    }
    node.call(
        "/v1/publish",
        {"worker_id": "w", "dp_rank": 1, "generation": 1, "seq": 0, "events": [event]},
    )
    # Two ports of a pod are two endpoints.
    gateway = Gateway([first, EchoEngine(first.host, 8001)], node)
    assert [gateway.served_alone(chat(rank * 512)) for rank in "1100"] == [1, 1, 0, 0]
    # Behind one port, a header names the rank, until that rank is busy.
    gateway = Gateway([first], node)
    held = [gateway.send(chat("1" * 512), headers=HOLD) for _ in range(30)]
    ranks = [
        json.loads(response.readline())["headers"].get("x-data-parallel-rank")
        for response in held
    ]
    assert (ranks[:3], set(ranks)) == (["1"] * 3, {"0", "1"})


@both_ways
def test_requests_without_a_body_are_spread(by):
    gateway = Gateway(by=by)
    assert {gateway.served(None, path="/version") for _ in range(2)} == {0, 1}


def test_bodies_of_every_shape_arrive_unchanged():
    gateway = Gateway()
    text = json.dumps(CHAT).encode()
    large = json.dumps(chat(user="x" * (12 << 20))).encode()

    def in_pieces():
        for start in range(0, len(text), 7):
            time.sleep(0.002)
            yield text[start : start + 7]

    for path, body, expected in [
        ("/v1/chat/completions", in_pieces(), text),
        ("/v1/chat/completions", large, large),
        ("/v1/audio/translations", b"\xff", b"\xff"),
        ("/v1/audio/translations", b"", b""),
        ("/v1/audio/translations", iter([]), b""),
    ]:
        echo = gateway.json(body, path=path, headers={"content-type": "text/plain"})
        assert echo["body"] == hashlib.sha1(expected).hexdigest()


def test_bodies_that_cannot_be_matched_have_a_reason():
    gateway = Gateway()
    assert {gateway.refusal(body) for body in [b"", b"{", b"[]"]} == {
        (400, "invalid_body")
    }
    assert gateway.explain({"messages": CHAT["messages"]}) == ("best_match", None), (
        "no model"
    )
    image = {"type": "image_url", "image_url": {"url": "http://a"}}
    assert gateway.explain(chat([image])) == ("least_loaded", "multimodal")
    assert gateway.explain(chat("x" * (9 << 20))) == ("least_loaded", "too_large")


def test_a_short_prompt_needs_no_tokenizer_and_is_not_blind():
    gateway = Gateway()
    for engine in gateway.engines:
        engine.tokenizer_hangs = True
    assert gateway.explain(chat("Hello")) == ("least_loaded", None)
    gateway.picker.wait('requests_total{outcome="estimated",reason="too_short"}', 1)
    assert gateway.picker.metric("blind_total") == 0


def test_sheddable_requests_get_429_while_all_engines_are_busy():
    gateway = Gateway(flags=[*PATIENT, "--sheddable", "batch"])

    def of(objective):
        return {"x-llm-d-inference-objective": objective}

    def is_refused(objective):
        with gateway.send(headers=of(objective)) as response:
            return response.status == 429 and int(response.headers["retry-after"]) > 0

    for busy, engine in enumerate(gateway.engines, 1):
        gateway.json(headers=of("batch"))
        engine.waiting = 500
        gateway.picker.wait("waiting_requests", 500 * busy)
    # The flag names the first objective, and an InferenceObjective of the pool the second.
    for objective in "batch", "nightly":
        until(f"{objective} is refused", lambda: is_refused(objective))
        assert gateway.refusal(headers=of(objective)) == (429, "saturated")
    assert gateway.json(headers=of("foreign"))
    assert gateway.json()


def test_an_empty_or_deleted_pool_gives_503():
    assert Gateway([]).refusal() == (503, "no_endpoints")
    gateway = Gateway()
    gateway.pool.delete(
        "/apis/inference.networking.k8s.io/v1/namespaces/ai-inference/inferencepools/pool"
    )
    gateway.picker.wait("endpoints", 0)
    assert gateway.refusal() == (503, "no_endpoints")


def test_the_second_address_serves_if_the_first_is_dead():
    gateway = Gateway(flags=[*PATIENT, "--fallbacks", 1])
    fallback, best = gateway.engines
    # The node's connection for metrics stays open, so the picker does not notice.
    best.shows_load = False
    best.waiting = 1
    gateway.picker.wait("waiting_requests", 1)
    best.refuse_connections()
    echo = gateway.json({"prompt": list(STORY.encode())}, path="/v1/completions")
    assert echo["headers"][DESTINATION] == f"{best.address},{fallback.address}"
    assert gateway.picker.metric('served_total{by="fallback"}') == 1


@pytest.mark.parametrize(
    ("fault", "padding"),
    [(fault, 0) for fault in ["404", "429", "500", "503", "reset"]]
    + [("500", 12 << 20), ("reset", 12 << 20)],
)
def test_envoy_sends_a_failed_request_to_the_fallback(fault, padding):
    gateway = Gateway(
        [EchoEngine() for _ in range(2)], flags=[*PATIENT, "--fallbacks", 2]
    )
    body = json.dumps({"prompt": list(STORY.encode()), "user": "x" * padding}).encode()
    healthy, failing = gateway.engines
    failing.fault = fault
    echo = gateway.json(body, path="/v1/completions")
    assert (echo["engine"], echo["body"]) == (
        healthy.address,
        hashlib.sha1(body).hexdigest(),
    )
    assert gateway.picker.metric('served_total{by="fallback"}') == 1


def failing_gateway(fault):
    """Four engines that fail every request. The picker lists all that its budget allows."""
    gateway = Gateway(
        [EchoEngine() for _ in range(4)], flags=[*PATIENT, "--fallbacks", 3]
    )
    for engine in gateway.engines:
        engine.fault = fault
    return gateway


def failed_chats(gateway):
    """Returns the number of calls without the probes, which are no chats."""
    return sum(
        engine.failed_paths.count("/v1/chat/completions") for engine in gateway.engines
    )


@pytest.mark.parametrize(("fault", "status"), [("500", 500), ("reset", 503)])
def test_envoy_sends_a_harmful_request_to_one_more_engine(fault, status):
    gateway = failing_gateway(fault)
    assert gateway.send(headers={"x-envoy-max-retries": 9}).status == status
    assert failed_chats(gateway) == 2


@pytest.mark.parametrize("status", [404, 429, 503])
def test_envoys_retries_have_a_budget_and_refusals_eject_nothing(status):
    gateway = failing_gateway(str(status))
    requests = 50
    for _ in range(requests):
        response = gateway.send()
        assert (response.status, response.read()) == (status, b"the engine has failed")
    # One free retry at each further engine, the reserve, and a fifth of the requests.
    assert requests < failed_chats(gateway) <= requests + 3 + 10 + requests / 5
    assert gateway.picker.metric("ejections_total") == 0


def test_envoy_has_no_time_limit_that_would_end_or_repeat_a_slow_answer():
    config = yaml.safe_load((ROOT / "deploy/envoy/envoy.yaml").read_text())
    (listener,) = config["static_resources"]["listeners"]
    manager = listener["filter_chains"][0]["filters"][0]["typed_config"]
    # Envoy's defaults are 5 minutes and 15 s.
    assert manager["stream_idle_timeout"] == "0s"
    for route in manager["route_config"]["virtual_hosts"][0]["routes"]:
        assert route["route"]["timeout"] == "0s"
        assert not any("timeout" in key for key in route["route"]["retry_policy"])


def test_envoy_retries_only_at_the_engines_of_the_pick():
    gateway = Gateway(
        [EchoEngine() for _ in range(3)],
        flags=[*PATIENT, "--fallbacks", 2],
        subsets=True,
    )
    for engine in gateway.engines[1:]:
        engine.fault = "500"
    for subset in gateway.engines[1:], gateway.engines[2:]:
        headers = {
            "x-subset": ",".join(engine.address for engine in subset),
            "x-envoy-max-retries": 9,
        }
        response = gateway.send(headers=headers)
        assert (response.status, response.read()) == (500, b"the engine has failed")


def test_a_dead_engine_is_avoided():
    gateway = Gateway([EchoEngine(), Endpoint()])
    alive = gateway.engines[0].address
    until(
        "the picker avoids the dead engine",
        lambda: gateway.send().headers["x-kvindex-endpoint"] == alive,
    )


def test_a_response_from_outside_the_pool_is_counted_and_logged():
    gateway = Gateway()
    foreign = EchoEngine()
    gateway.envoy = Envoy(gateway.pickers, [foreign])
    assert gateway.json()["engine"] == foreign.address
    assert gateway.picker.metric('served_total{by="other"}') == 1
    processes.wait_for_log(gateway.picker.process, "ignored the pick")


def test_a_terminating_pod_gets_no_new_request_and_finishes_running_ones():
    gateway = Gateway()
    running = gateway.send(headers=HOLD)
    engine = gateway.engines[1]
    assert json.loads(running.readline())["engine"] == engine.address
    pod = f"/api/v1/namespaces/ai-inference/pods/{engine.host}"
    gateway.pool.delete(pod + "?gracePeriodSeconds=600")
    gateway.picker.wait("endpoints", 1)
    assert gateway.served() == gateway.served() == 0
    assert "deletionTimestamp" in web.call(gateway.pool.address, pod)
    engine.release.set()
    assert running.read() == b"done"


@both_ways
def test_no_response_of_a_fast_engine_is_cut(by):
    gateway = Gateway([EchoEngine()], by=by)
    gateway.engines[0].release.set()
    for _ in range(1000):
        assert gateway.json()
        assert gateway.send(headers=HOLD).read().endswith(b"}\ndone")
    gateway.picker.wait("open_streams", 0)


def test_a_second_picker_takes_over_after_sigterm_without_a_failed_request():
    gateway = Gateway(
        [EchoEngine()], flags=[*PATIENT, "--drain-delay", "1s"], replicas=2
    )
    held = [gateway.send(headers=HOLD) for _ in range(4)]
    leaving = max(
        gateway.pickers, key=lambda picker: picker.metric("running_requests")
    ).process
    deadline = time.monotonic() + 60

    def load():
        while leaving.poll() is None and time.monotonic() < deadline:
            gateway.json()

    with ThreadPoolExecutor() as threads:
        clients = [threads.submit(load) for _ in range(2)]
        leaving.terminate()
        gateway.envoy.wait_for_pickers(1)
        time.sleep(2)
        assert leaving.poll() is None, "running responses outlast the drain delay"
        gateway.engines[0].release.set()
    for client in clients:
        client.result()
    assert all(response.read().endswith(b"done") for response in held)
    assert leaving.poll() == 0
    assert gateway.json()


def test_without_a_picker_only_fail_open_serves():
    gateway = Gateway()
    fail_open = Envoy(gateway.pickers, gateway.engines, fail_open=True)
    processes.kill(gateway.picker.process)
    for envoy in gateway.envoy, fail_open:
        envoy.wait_for_pickers(0)
    assert gateway.send().status == 500
    # Round robin, whatever the client's own header says.
    echoes = [
        json.load(
            fail_open.send(CHAT, headers={DESTINATION: gateway.engines[0].address})
        )
        for _ in range(2)
    ]
    assert {echo["engine"] for echo in echoes} == {
        engine.address for engine in gateway.engines
    }


def test_picks_go_on_blind_while_the_index_is_frozen_or_gone():
    gateway = Gateway(flags=["--tokenize-timeout", "30s", "--match-timeout", "500ms"])
    for fault in [signal.SIGSTOP, signal.SIGKILL]:
        gateway.node.process.send_signal(fault)
        until(
            "a pick is blind",
            lambda: gateway.explain() == ("same_conversation", "index_unavailable"),
        )
    assert gateway.served() == gateway.served()
    assert gateway.picker.metric('blind_total{reason="index_unavailable"}') >= 4


def test_an_engine_that_serves_without_events_is_suspect(node):
    engine = SimulatedEngine(node)
    until(
        "the index has the prompt",
        lambda: send_directly(engine, STORY) and matched(node, STORY),
    )
    processes.kill(engine.process)
    gateway = Gateway([EchoEngine(engine.host)], node)
    until("a pick is suspect", lambda: gateway.explain()[1] == "suspect")


def test_only_one_request_waits_for_each_tokenizer_that_hangs():
    gateway = Gateway(flags=["--tokenize-timeout", "2s", "--match-timeout", "30s"])
    prompts = (chat(f"{i}{STORY}") for i in count())
    gateway.engines[0].tokenizer_hangs = True
    reasons = [gateway.explain(next(prompts))[1] for _ in range(10)]
    assert reasons.count(None) >= 9, "the other engine answers"
    gateway.engines[1].tokenizer_hangs = True
    began = time.monotonic()
    reasons += [gateway.explain(next(prompts))[1] for _ in range(12)]
    assert time.monotonic() < began + 14
    assert [reason for reason in reasons if reason][:3] == [
        "tokenizer_late",
        "tokenizer_late",
        "tokenizer_skipped",
    ]
    assert set(reasons[-10:]) == {"tokenizer_skipped"}
    for engine in gateway.engines:
        engine.release.set()
    until(
        "the tokenizers are used again",
        lambda: gateway.explain(next(prompts))[1] is None,
    )


@both_ways
def test_a_clients_own_routing_headers_and_transfer_fields_have_no_effect(by):
    gateway = Gateway(by=by)
    names = [
        DESTINATION,
        *PAIR_HEADERS,
        "x-data-parallel-rank",
        "x-data-parallel-host-port",
        "x-llm-d-encoder-hosts-ports",
        "x-llm-d-kv-cache-source-host-port",
        "x-llm-d-kv-cache-source-p2p-host-port",
        "x-llm-d-kv-cache-prefill-p2p-host-port",
        "x-llm-d-prefiller-data-parallel-rank",
        "x-llm-d-pin-host-port",
    ]
    echo = gateway.json(headers=dict.fromkeys(names, gateway.engines[0].address))
    assert echo["engine"] == gateway.engines[1].address
    assert gateway.engines[0].address not in echo["headers"].values()
    for path in ["/v1/completion%73", "/invocations", "/v1/load_lora_adapter"]:
        assert gateway.refusal({"prompt": [1]}, path=path) == (404, "other_route")
    for path in ["/v1/completions", "/team/v1/completions", "/v1/embeddings"]:
        echo = gateway.json(
            {"prompt": [1], "kv_transfer_params": {"remote_host": "a"}}, path=path
        )
        assert echo["body"] == hashlib.sha1(b'{"prompt":[1]}').hexdigest()


@pytest.mark.parametrize("when", ["before", "during"])
def test_a_client_that_leaves_releases_the_engines_load(when):
    gateway = Gateway()
    connection = http.client.HTTPConnection(gateway.envoy.address)
    connection.request(
        "POST", "/v1/chat/completions", json.dumps(CHAT), {"x-hold": when}
    )
    if when == "during":
        connection.getresponse().readline()
    gateway.picker.wait("running_requests", 1)
    connection.close()
    gateway.picker.wait("running_requests", 0)


LLM_D_PODS = [{"llm-d.ai/role": role} for role in ["decode", "prefill", "prefill"]]
INFERNEX_PODS = [
    {"openfuyao.com/pdRole": role, "openfuyao.com/pdGroupID": group}
    for role, group in [
        ("decode", "b"),
        ("decode", "a"),
        ("prefill", "a"),
        ("prefill", "b"),
    ]
]


@pytest.mark.parametrize("pods", [LLM_D_PODS, INFERNEX_PODS], ids=["llm-d", "infernex"])
def test_the_decode_pod_is_the_destination_and_headers_name_the_pair(pods):
    gateway = Gateway(
        [EchoEngine(labels=labels) for labels in pods],
        flags=[*PATIENT, "--always-split"],
    )
    decode = gateway.engines[0].address
    prefill = gateway.engines[-1].address
    for _ in range(2):
        echo = gateway.json()
        assert echo["engine"] == decode
        assert [echo["headers"].get(name) for name in PAIR_HEADERS] == [
            prefill,
            prefill,
            prefill,
            decode,
        ]
        gateway.wait_at_node("requests", 0)
    assert PAIR_HEADERS[0] not in gateway.json(None, path="/version")["headers"]


def test_without_response_bodies_a_request_counts_until_its_response_is_over():
    gateway = Gateway([EchoEngine()], response_body=False)
    read, abandoned = (gateway.send(chat(stream=True), headers=HOLD) for _ in range(2))
    assert read.readline() and abandoned.readline()
    assert gateway.picker.metric("running_requests") == 2
    gateway.wait_at_node("requests", 2)
    abandoned.close()
    gateway.wait_at_node("requests", 1)
    gateway.engines[0].release.set()
    assert read.read() == b"done"
    gateway.wait_at_node("requests", 0)
    gateway.picker.wait("running_requests", 0)
    gateway.picker.wait("open_streams", 0)
    gateway.picker.wait("responses_total", 2)
    log = processes.wait_for_log(gateway.picker.process, "unreported", times=2)
    assert log.count("unreported") == 2


def test_without_bodies_and_trailers_the_pickers_stream_ends_before_the_response():
    gateway = Gateway(response_body=False, response_trailers=False)
    response = gateway.send(headers=HOLD)
    gateway.picker.wait("open_streams", 0)
    gateway.engines[1].release.set()
    assert response.read().endswith(b"done")


@pytest.mark.parametrize("flags", [[], ["--test-headers"]], ids=["off", "on"])
def test_the_headers_of_the_conformance_tests_need_their_flag(flags):
    gateway = Gateway(flags=[*PATIENT, *flags])
    response = gateway.send(
        headers={"test-epp-endpoint-selection": gateway.engines[0].host}
    )
    expected = gateway.engines[0 if flags else 1].address
    assert json.load(response)["engine"] == expected
    assert response.headers["x-conformance-test-served-endpoint"] == (
        expected if flags else None
    )


@pytest.mark.parametrize("replicas", [1, 3])
def test_every_turn_hits_with_any_number_of_replicas(node, replicas):
    gateway = Gateway(
        [SimulatedEngine(node) for _ in range(3)], node, replicas=replicas
    )
    hits = 0
    for text in [
        f"{user}{STORY * 4 * turn}" for turn in (1, 2, 3) for user in range(7)
    ]:
        hits += cached_tokens(gateway.json(chat(text)))
        until("the index has the prompt", lambda: matched(node, text) >= len(text) - 16)
    assert hits == 7 * (2048 + 4096)
    assert all(picker.metric("matched_tokens_total") > 0 for picker in gateway.pickers)


@pytest.mark.needs(tools.SHELL)
@pytest.mark.parametrize("service", ["", "readiness", "inference-extension"])
def test_each_name_of_the_health_service_reports_readiness(node, service):
    picker = Picker(node, "--drain-delay", "10m")

    def grpc_frame(message):
        return f"\0\0\0\0{chr(len(message))}{message}"

    def has_status(status):
        """Field 1 of the request is the service, and field 1 of the response is its status."""
        done = processes.run(
            *(
                tools.SHELL / "bin/curl",
                "--http2-prior-knowledge",
                "--data-binary",
                "@-",
            ),
            *("--header", "content-type: application/grpc"),
            f"http://{picker.admin}/grpc.health.v1.Health/Check",
            input=grpc_frame(f"\x0a{chr(len(service))}{service}"),
            check=False,
        )
        return done.stdout == grpc_frame(f"\x08{chr(status)}")

    until("the status is SERVING", lambda: has_status(1))
    picker.process.terminate()
    until("the status is NOT_SERVING", lambda: has_status(2))


def test_picker_try():
    assert (
        "saved 98 %" in processes.run(KVINDEX, "picker", "try", "--envoy", ENVOY).stdout
    )


def test_the_index_gets_the_engines_cached_tokens(node):
    gateway = Gateway([SimulatedEngine(node) for _ in range(2)], node)
    cached = sum(cached_tokens(gateway.json()) for _ in range(3))
    assert cached > 0
    until(
        "all reports count",
        lambda: node.call("/v1/hits")["models"][0]["bins"][0]["tokens"] == cached,
    )
