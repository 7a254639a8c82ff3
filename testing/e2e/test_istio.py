"""The picker behind a stock Envoy with the configuration that a real istiod generated for the chart.

test_istiod.py records that configuration in istio/generated.json, and checks that it is current.

Requests succeed with the chart's filter, and the log names each cause of status 500. Also checks Istio's retries.
"""

import functools
import json
import secrets
import socket

import pytest

from rig import chart, processes, tools
from rig.certificates import OPENSSL
from rig.endpoints import EchoEngine, SimulatedEngine
from rig.gateway import BYTE_TOKENS, PATIENT, InferencePool, Picker
from rig.istio import RECORDING, RecordedGateway, apply_envoy_filter, istiod_inputs

pytestmark = pytest.mark.needs(tools.ENVOY, tools.HELM)

WRONG_ROUTE = "the gateway ignored the pick"


@functools.cache
def chart_objects():
    return chart.objects(chart.rendered("istio"))


def without_filter():
    return json.loads(RECORDING.read_text())["configuration"]


def with_filter():
    configuration = without_filter()
    envoy_filter = chart_objects()["EnvoyFilter", f"kvindex-picker.{chart.NAMESPACE}"]
    configuration["picker"] = apply_envoy_filter(configuration["picker"], envoy_filter)
    return configuration


def start_picker(node, engines, *flags):
    picker = Picker(node, *PATIENT, *BYTE_TOKENS, *flags, pool=InferencePool(engines))
    picker.wait("indexed_endpoints", len(engines))
    return picker


def new_chat(**fields):
    message = {"role": "user", "content": secrets.token_hex(1000)}
    return {"model": "simulated", "messages": [message], "max_tokens": 2, **fields}


def cached_tokens(gateway, chat):
    with gateway.send(chat) as response:
        text = response.read()
    assert response.status == 200, text
    return json.loads(text)["usage"]["prompt_tokens_details"]["cached_tokens"]


def assert_repeated_prompts_hit(gateway):
    for chat in (new_chat() for _ in range(4)):
        assert cached_tokens(gateway, chat) == 0
        assert cached_tokens(gateway, chat) >= 2000


def test_the_recording_was_made_with_the_present_chart():
    recorded = json.loads(RECORDING.read_text())["inputs"]
    assert recorded == istiod_inputs(chart_objects()), (
        "record it again: testing/e2e/run test_istiod.py -k recording --write"
    )


def test_requests_hit_the_cache_behind_the_charts_objects(node):
    engines = [SimulatedEngine(node) for _ in range(3)]
    pickers = [start_picker(node, engines) for _ in range(2)]
    gateway = RecordedGateway(with_filter(), pickers, engines)
    assert_repeated_prompts_hit(gateway)
    assert gateway.send(new_chat(stream=True)).read().rstrip().endswith(b"[DONE]")
    # Several times the filter's stream window.
    assert cached_tokens(gateway, new_chat(user="x" * 1_500_000)) == 0
    assert not any("WARN" in picker.process.log.read_text() for picker in pickers)


def test_the_users_own_certificate_works_too(node, folder):
    key = folder / "tls.key"
    certificate = folder / "tls.crt"
    processes.run(
        *(OPENSSL, "req", "-x509", "-subj", "/CN=pickers.example", "-noenc"),
        *("-newkey", "rsa:2048", "-keyout", key, "-out", certificate),
    )
    engines = [SimulatedEngine(node) for _ in range(2)]
    picker = start_picker(node, engines, "--tls-cert", certificate, "--tls-key", key)
    assert_repeated_prompts_hit(RecordedGateway(with_filter(), [picker], engines))


def without_destination_rule():
    configuration = with_filter()
    del configuration["picker"]["transport_socket"]
    return configuration


def with_verification():
    """As for a user's DestinationRule that trusts only the system's CAs."""
    configuration = with_filter()
    tls = configuration["picker"]["transport_socket"]["typed_config"]
    trusted = {"filename": "/etc/ssl/certs/ca-certificates.crt"}
    tls["common_tls_context"]["validation_context"] = {"trusted_ca": trusted}
    return configuration


@pytest.mark.parametrize(
    ("configuration", "remedy"),
    [
        (without_filter, "EnvoyFilter"),
        (without_destination_rule, "DestinationRule"),
        (with_verification, "picker.tlsSecretName"),
    ],
)
def test_the_log_says_why_every_request_gets_500(node, configuration, remedy):
    engines = [SimulatedEngine(node)]
    picker = start_picker(node, engines)
    # A TCP health check is no gateway that fails.
    socket.create_connection(("127.0.0.1", picker.port)).close()
    gateway = RecordedGateway(configuration(), [picker], engines)
    requests = 20
    assert {gateway.send(new_chat()).status for _ in range(requests)} == {500}
    log = processes.wait_for_log(picker.process, remedy)
    warnings = [line for line in log.splitlines() if "WARN" in line]
    assert all(remedy in line for line in warnings), log
    assert len(warnings) < requests


@pytest.mark.parametrize("cause", ["refuses connections", "is new to the gateway"])
def test_another_engine_of_the_pool_counts_as_a_retry(node, cause):
    chat = {"prompt": list(b"x" * 512)}
    other, picked = EchoEngine(), EchoEngine()
    node.add_worker("other", "simulated", [0] * 16, address=other.address)
    node.add_worker("picked", "simulated", chat["prompt"], address=picked.address)
    picker = start_picker(node, [other, picked])
    known = [other]
    if cause == "refuses connections":
        # The node's connection for metrics stays open, so only the gateway notices.
        picked.shows_load = False
        picked.waiting = 1
        picker.wait("waiting_requests", 1)
        picked.refuse_connections()
        known.append(picked)
    gateway = RecordedGateway(with_filter(), [picker], known)
    requests = 10
    for _ in range(requests):
        assert (
            json.load(gateway.send(chat, "/v1/completions"))["engine"] == other.address
        )
    log = processes.wait_for_log(picker.process, "request ended", times=requests)
    assert picker.metric('served_total{by="retry"}') > 0
    assert picker.metric('served_total{by="other"}') == 0
    assert picker.metric("ejections_total") == 0
    assert WRONG_ROUTE not in log
