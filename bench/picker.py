"""Measures the picker's delay while all tokenizers hang, and its CPU time in a large idle pool.

cargo build --release -p kvindex-cli -p kubefake
KVINDEX_BIN=target/release/kvindex testing/e2e/python bench/picker.py

`gateway_cost.py` measures the cost of requests.
"""

import http.client
import json
import time

from report import print_results

from rig import processes, tools
from rig.endpoints import EchoEngine
from rig.gateway import Envoy, InferencePool, Picker
from rig.node import Node

PROMPT_BYTES = 16_000


def ids(length):
    return list(range(10_000, 10_000 + length))


def chat(number):
    text = f"{number} " + ("lorem ipsum " * 8 + "\n") * (PROMPT_BYTES // 90)
    return json.dumps(
        {"model": "m", "messages": [{"role": "user", "content": text[:PROMPT_BYTES]}]}
    ).encode()


def timer(envoy):
    """Returns a function that sends a request on an open connection and returns its milliseconds."""
    connection = http.client.HTTPConnection(envoy.address)

    def timed(body):
        began = time.perf_counter()
        connection.request(
            "POST", "/v1/chat/completions", body, {"content-type": "text/plain"}
        )
        response = connection.getresponse()
        assert response.read() and response.status == 200
        return (time.perf_counter() - began) * 1000

    return timed


def cpu_ms(owner):
    return processes.cpu_seconds(owner.process) * 1000


def pool(size):
    index = Node()
    engines = [EchoEngine() for _ in range(size)]
    for engine in engines:
        index.add_worker(engine.host, "m", ids(2048), address=engine.address)
    picker = Picker(index, pool=InferencePool(engines))
    picker.wait("indexed_endpoints", size)
    return engines, picker


def measure_hanging_tokenizers():
    engines, picker = pool(8)
    picked = timer(Envoy([picker], engines))
    for engine in engines:
        engine.tokenizer_hangs = True
    first, *others = [time.sleep(0.03) or picked(chat(number)) for number in range(101)]
    yield {"first request, ms": first, "longest of the next 100, ms": max(others)}


def measure_idle_picker():
    engines, picker = pool(100)
    line = 'vllm:time_to_first_token_seconds_bucket{engine="0",le="0.5",model_name="meta-llama/Llama-3.1-8B"} 1.0\n'
    for engine in engines:
        engine.other_metrics = line * 700
    time.sleep(2)
    before = cpu_ms(picker)
    time.sleep(10)
    yield {"pods": len(engines), "cores": (cpu_ms(picker) - before) / 10_000}


tools.ENVOY.install()
processes.isolate_network()
tables = {}
for name, measure in [
    ("hanging tokenizers", measure_hanging_tokenizers),
    ("idle", measure_idle_picker),
]:
    with processes.scope("bench-picker"):
        tables[name] = list(measure())
print_results({}, tables)
