#!/usr/bin/env python3
"""Measures the time and the CPU that the endpoint picker adds behind a real Envoy.

    cargo build --release -p kvindex-cli -p kubefake && KVINDEX_BIN=target/release/kvindex bench/picker.py
"""

import http.client
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from statistics import median

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "testing/rigs"))
from gateway import EchoEngine, EchoHandler, Envoy, Picker, Pool, enter
from processes import Node, stop_all

REQUESTS, CALLERS = 400, 20
numbers = count()


def ids(length):
    return list(range(10_000, 10_000 + length))


# Four bytes for each token, as in English text. Prepared, so that tokenizing takes no time.
SIZES = [16_000, 220_000]
TOKENIZED = {size: json.dumps({"tokens": ids(size // 4)}, separators=(",", ":")) for size in SIZES}
EchoHandler.tokenize = lambda _, request: TOKENIZED[len(request["messages"][0]["content"])]


def chat(size, number=0):
    text = f"{number} " + ("lorem ipsum " * 8 + "\n") * (size // 90)
    return json.dumps({"model": "m", "messages": [{"role": "user", "content": text[:size]}]}).encode()


def timer(envoy):
    """Returns a function that sends a request on an open connection and returns its milliseconds."""
    connection = http.client.HTTPConnection("127.0.0.1", envoy.port)

    def timed(body, path="/v1/chat/completions"):
        began = time.perf_counter()
        connection.request("POST", path, body, {"content-type": "text/plain"})
        response = connection.getresponse()
        assert response.read() and response.status == 200
        return (time.perf_counter() - began) * 1000

    return timed


def cpu_ms(owner):
    return sum(int(file.read_text().split()[0]) for file in Path(f"/proc/{owner.process.pid}/task").glob("*/schedstat")) / 1e6


def pool(size, *flags):
    index, engines = Node(""), [EchoEngine() for _ in range(size)]
    for engine in engines:
        index.add_worker(engine.host, "m", ids(2048), address=engine.address)
    picker = Picker(Pool(engines), index.port, *flags)
    picker.wait("indexed_endpoints", size)
    return engines, picker


enter()
SOURCES = {
    "none: the body passes unread": lambda size: (chat(size), "/other"),
    "cached": lambda size: (chat(size),),
    "from an engine": lambda size: (chat(size, next(numbers)),),
}
for name, flags in [("Without TLS", ["--plaintext"]), ("With TLS", [])]:
    # A slow index or engine must not make picks blind, which would be cheaper.
    engines, picker = pool(8, "--match-timeout", 5000, "--tokenize-timeout", 5000, *flags)
    envoy = Envoy([picker], engines)
    alone, picked = timer(Envoy([], engines)), timer(envoy)
    print(f"{name}, in milliseconds:\n\n| body | token ids | Envoy alone | added by the picker | CPU of the picker | CPU of Envoy |\n" + "| --- " * 6 + "|")
    for size in SIZES:
        for source, request in SOURCES.items():
            base, total = map(median, zip(*[[timed(*request(size)) for timed in (alone, picked)] for _ in range(REQUESTS)]))
            before = cpu_ms(picker), cpu_ms(envoy)
            with ThreadPoolExecutor(CALLERS) as threads:
                list(threads.map(lambda timed: [timed(*request(size)) for _ in range(REQUESTS // CALLERS)], [timer(envoy) for _ in range(CALLERS)]))
            cpu = (cpu_ms(picker) - before[0]) / REQUESTS, (cpu_ms(envoy) - before[1]) / REQUESTS
            print(f"| {size // 1000} kB | {source} | {base:.2f} | {total - base:.2f} | {cpu[0]:.2f} | {cpu[1]:.2f} |")
    assert picker.metric("matched_tokens_total") >= 8 * REQUESTS * 2048
    print()
    stop_all()

engines, picker = pool(8)
picked = timer(Envoy([picker], engines))
for engine in engines:
    engine.tokenizer_hangs = True
first, *others = [time.sleep(0.03) or picked(chat(SIZES[0], next(numbers))) for _ in range(101)]
print(f"All tokenizers hang: the first request takes {first:.0f} ms; of 100 more in 3 s, the longest takes {max(others):.1f} ms.")

engines, picker = pool(100)
for engine in engines:
    engine.other_metrics = 'vllm:time_to_first_token_seconds_bucket{engine="0",le="0.5",model_name="meta-llama/Llama-3.1-8B"} 1.0\n' * 700
time.sleep(2)
before = cpu_ms(picker)
time.sleep(10)
print(f"\nIdle with 100 pods, each with 70 kB of metrics: {(cpu_ms(picker) - before) / 10_000:.3f} cores.")
