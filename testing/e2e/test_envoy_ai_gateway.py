"""The picker behind the configuration that Envoy AI Gateway's real controllers generate for the chart's objects.

The chart's pool and route give hits. The gateway obeys refusals and removed fields, and reports failures.
"""

import hashlib
import json
import secrets
from collections import Counter

import pytest

from rig import chart, envoy_ai_gateway, processes, tools
from rig.endpoints import EchoEngine, SimulatedEngine
from rig.envoy_ai_gateway import EnvoyAiGateway
from rig.gateway import BYTE_TOKENS, PATIENT, InferencePool, Picker
from rig.processes import until

pytestmark = pytest.mark.needs(tools.ENVOY_AI_GATEWAY, tools.ENVOY, tools.HELM)


@pytest.fixture(scope="module")
def configuration(module_scope):
    objects = chart.objects(chart.rendered("picker"))
    with processes.within(module_scope):
        return envoy_ai_gateway.translate(
            objects["InferencePool", "llama"], objects["HTTPRoute", "llama"]
        )


def start_picker(node, engines):
    picker = Picker(node, *PATIENT, *BYTE_TOKENS, pool=InferencePool(engines))
    picker.wait("indexed_endpoints", len(engines))
    return picker


def echo_engines(node):
    engines = [EchoEngine() for _ in range(3)]
    for engine in engines:
        node.add_worker(engine.address, "simulated", [0] * 16, address=engine.address)
    return engines


def new_chat(**fields):
    message = {"role": "user", "content": secrets.token_hex(1000)}
    return {"model": "simulated", "messages": [message], "max_tokens": 2, **fields}


def cached_tokens(gateway, chat):
    with gateway.send(chat) as response:
        text = response.read()
    assert response.status == 200, text
    return json.loads(text)["usage"]["prompt_tokens_details"]["cached_tokens"]


def test_repeated_prompts_hit_the_cache(configuration, node):
    engines = [SimulatedEngine(node) for _ in range(3)]
    pickers = [start_picker(node, engines) for _ in range(2)]
    gateway = EnvoyAiGateway(configuration, pickers)
    for chat in (new_chat() for _ in range(6)):
        assert cached_tokens(gateway, chat) == 0
        assert cached_tokens(gateway, chat) >= 2000
    assert gateway.send(new_chat(stream=True)).read().rstrip().endswith(b"[DONE]")
    assert cached_tokens(gateway, new_chat(user="x" * 1_500_000)) == 0
    assert not any("WARN" in picker.process.log.read_text() for picker in pickers)


def test_the_gateway_obeys_refusals_and_removed_fields(configuration, node):
    engines = echo_engines(node)
    picker = start_picker(node, engines)
    gateway = EnvoyAiGateway(configuration, [picker])

    adapter = {"lora_name": "a", "lora_path": "b"}
    assert gateway.send(adapter, "/v1/load_lora_adapter").status == 404

    peer = {"do_remote_prefill": True, "remote_host": "127.9.9.9", "remote_port": 1}
    chat = new_chat(kv_transfer_params=peer)
    prefiller = "x-prefiller-host-port"
    seen = json.load(gateway.send(chat, headers={prefiller: "127.9.9.9:1"}))
    assert seen["body"] != hashlib.sha1(json.dumps(chat).encode()).hexdigest()
    assert prefiller not in map(str.lower, seen["headers"])

    for engine in engines:
        engine.waiting = 500
    picker.wait("waiting_requests", 1500)
    sheddable = {"x-gateway-inference-objective": "nightly"}
    until(
        "a sheddable request is refused",
        lambda: gateway.send(new_chat(), headers=sheddable).status == 429,
    )


def test_the_picker_sees_failures_and_ejects_the_engine(configuration, node):
    engines = echo_engines(node)
    picker = start_picker(node, engines)
    gateway = EnvoyAiGateway(configuration, [picker])
    engines[0].fault = 500
    statuses = Counter()

    def is_ejected():
        statuses[gateway.send(new_chat()).status] += 1
        return picker.metric("ejections_total") > 0

    until("the engine is ejected", is_ejected)
    assert statuses.total() - statuses[200] < 10, statuses
