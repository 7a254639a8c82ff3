"""Measures the throughput that remains when a node gets more long queries than it can answer.

cargo build --release --bin kvindex
KVINDEX_BIN=target/release/kvindex testing/e2e/python -m bench.node.overload

Needs two idle cores. The callers get one. The node shares the other with busy loops, like a pod with a low CPU limit,
because callers in Python could not overload a whole core.
"""

import http.client
import json
import os
import re
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

from bench.node.engines import PLAIN, Engine, Prefixes
from bench.node.measured import MODEL, MeasuredNode, kvindex, progress
from bench.report import print_results
from rig import KVINDEX, processes

TOKENS = 100_000
DEADLINE_S = 0.5
BUSY_LOOPS = 5
ROUNDS = 3
# The time in which the queue builds up, and the time that is measured after it.
WARM_S = 3
SAMPLE_S = 3
MAX_CALLS = 1000


class HttpCaller:
    """Sends a JSON list over plain HTTP, with a connection for each open call."""

    name = "plain HTTP, JSON"

    def __init__(self, node, tokens):
        self._address = node.address
        self._body = json.dumps(
            {"prompt": {"model": MODEL, "token_ids": tokens}}
        ).encode()
        self._thread = threading.local()

    def __call__(self):
        if not hasattr(self._thread, "connection"):
            self._thread.connection = http.client.HTTPConnection(
                self._address, timeout=10
            )
        connection = self._thread.connection
        try:
            connection.request(
                "POST",
                "/v1/match",
                self._body,
                {"grpc-timeout": f"{DEADLINE_S * 1000:.0f}m"},
            )
            response = connection.getresponse()
            response.read()
        except (OSError, http.client.HTTPException):
            connection.close()
            return False
        return response.status == 200


class ClientCaller:
    """Sends packed token ids over gRPC with the Python client, which has its own rules for a node that refuses."""

    name = "Python client"

    def __init__(self, node, tokens):
        self._client = kvindex.Client(node.address, routing_timeout=DEADLINE_S)
        self._prompt = kvindex.token_prompt(MODEL, tokens)

    def __call__(self):
        return bool(self._client.match(self._prompt))


def capacity(call):
    """Returns the answers per second that four callers get, each of which waits for its answer."""
    end = time.monotonic() + SAMPLE_S

    def repeat(_):
        answers = 0
        while time.monotonic() < end:
            answers += call()
        return answers

    with ThreadPoolExecutor(4) as pool:
        return sum(pool.map(repeat, range(4))) / SAMPLE_S


def timely_answers(call, rate, warm_s, sample_s):
    """Starts calls at a fixed rate. Returns the answers per second that came within the deadline, after `warm_s`."""

    def is_timely(due):
        return call() and time.monotonic() <= due + DEADLINE_S

    began = time.monotonic()
    calls = []
    with ThreadPoolExecutor(MAX_CALLS) as pool:
        for number in range(int(rate * (warm_s + sample_s))):
            due = began + number / rate
            time.sleep(max(due - time.monotonic(), 0))
            calls.append(pool.submit(is_timely, due))
    return sum(done.result() for done in calls[int(rate * warm_s) :]) / sample_s


def peak_mib(node):
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(re.search(r"VmHWM:\s+(\d+)", status)[1]) // 1024


def measure(caller_type, factor, node_core, caller_core):
    os.sched_setaffinity(0, {node_core})
    node = MeasuredNode(KVINDEX)
    engine = Engine(PLAIN, 0, Prefixes.EQUAL, tokens=TOKENS)
    with node.client:
        node.register(engine.name)
        node.publish(engine.name, 0, engine.payload())
        for number in range(BUSY_LOOPS):
            processes.start(f"busy-{number}", sys.executable, "-c", "while True: pass")
        os.sched_setaffinity(0, {caller_core})
    call = caller_type(node, engine.tokens)
    shares = []
    recovered = []
    for _ in range(ROUNDS):
        full = capacity(call)
        shares.append(timely_answers(call, factor * full, WARM_S, SAMPLE_S) / full)
        recovered.append(timely_answers(call, full / 2, 1, 1) / (full / 2))
    return {
        "caller": call.name,
        "load ÷ capacity": factor,
        "answers ÷ capacity": median(shares),
        "answers ÷ capacity (min)": min(shares),
        "answers ÷ capacity (max)": max(shares),
        "answered at half the capacity, 1 s later": min(recovered),
        "peak MiB": peak_mib(node),
    }


def main():
    node_core, caller_core, *_ = sorted(os.sched_getaffinity(0))
    rows = []
    for caller_type, factor in (HttpCaller, 3), (ClientCaller, 1.3):
        progress(caller_type.name)
        with processes.scope("bench-overload"):
            rows.append(measure(caller_type, factor, node_core, caller_core))
    conditions = {
        "tokens": TOKENS,
        "deadline, s": DEADLINE_S,
        "busy loops beside the node": BUSY_LOOPS,
        "rounds": ROUNDS,
    }
    print_results(conditions, {"overload": rows})


processes.isolate_network()
main()
