"""The scheduler behind real fronts: waiting across replicas, and the loss of the scheduling node under load.

No request fails when that node is killed or frozen. The picker runs behind Envoy.
"""

import http.client
import json
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from types import SimpleNamespace

import pytest

from rig import tools, web
from rig.background import repeating
from rig.endpoints import EchoEngine
from rig.engines import COMPLETIONS
from rig.gateway import EXPLAIN, PATIENT, Fronts
from rig.processes import until

pytestmark = pytest.mark.needs(tools.ENVOY)
numbers = count(1000)
# A prefill of this length does not expire during a test.
LONG = 100_000
# Long enough to wait for its engine: a new scheduler expects 0.46 s for it, and a prompt is long from 0.15 s on.
WAITING = 10_000


def completion(tokens):
    return {"model": "m", "prompt": [next(numbers)] * tokens, "stream": True}


def start_engines(node, number):
    engines = [EchoEngine() for _ in range(number)]
    for engine in engines:
        node.add_worker(engine.host, "m", list(range(16)), address=engine.address)
    return engines


def begin(address, tokens, hold):
    """Sends a request that its engine does not finish. Returns the connection."""
    connection = http.client.HTTPConnection(address, timeout=120)
    connection.request(
        "POST", COMPLETIONS, json.dumps(completion(tokens)), {"x-hold": hold, **EXPLAIN}
    )
    return connection


def status(node):
    """Returns the scheduling node, and its numbers of requests in flight and of waiting requests."""
    for model in node.call("/v1/schedule")["models"]:
        return (
            model["node_id"],
            sum(engine["requests"] for engine in model["engines"]),
            model["waiting_requests"],
        )
    return None, 0, 0


def until_requests(node, *expected):
    until(
        f"requests in flight and waiting are {expected}",
        lambda: status(node)[1:] == expected,
    )


@pytest.mark.parametrize(
    ("first", "second"), [("picker", "router"), ("router", "picker")]
)
def test_long_prompt_waits_for_that_of_another_replica(node, first, second):
    (engine,) = start_engines(node, 1)
    fronts = Fronts(node, [engine], *PATIENT, "--queue-timeout", "300s")
    running = begin(fronts.addresses[first], LONG, "before")
    until_requests(node, 1, 0)

    leaving = begin(fronts.addresses[second], WAITING, "before")
    until_requests(node, 1, 1)
    leaving.close()
    until_requests(node, 1, 0)

    waiting = begin(fronts.addresses[second], WAITING, "before")
    until_requests(node, 1, 1)
    assert node.metric("schedule_waiting_tokens") == LONG + WAITING
    with fronts.send(second, COMPLETIONS, completion(100)) as short:
        assert short.headers["x-kvindex-waited-ms"] == "0"
    engine.release.set()
    assert running.getresponse().status == 200
    assert int(waiting.getresponse().headers["x-kvindex-waited-ms"]) > 0
    # The alert for slow queries must not see the time of a call that waits.
    assert (
        node.metric('api_calls_total{method="schedule",transport="grpc",code="ok"}')
        == 2
    )


def test_plain_http_call_waits_until_other_clients_use_the_engine(node):
    (engine,) = start_engines(node, 1)

    def schedule():
        prompt = {"model": "m", "token_ids": [next(numbers)] * LONG}
        return node.call(
            "/v1/schedule",
            {"prompt": prompt, "queue_timeout_ms": 300_000, "lease_ms": 600_000},
        )

    schedule()
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(schedule)
        until_requests(node, 1, 1)
        engine.waiting = 5
        assert waiting.result(60)["plan"][0]["engine"]["address"] == engine.address


@pytest.mark.parametrize(
    "fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"]
)
def test_no_request_fails_when_the_scheduling_node_is_lost(cluster, fault, record):
    engines = start_engines(cluster[0], 2)
    seconds = []
    fronts = Fronts(
        SimpleNamespace(address=",".join(node.address for node in cluster)),
        engines,
        "--match-timeout",
        "200ms",
    )
    streams = [
        begin(address, 100, "during").getresponse()
        for address in [*fronts.addresses.values()] * 10
    ]
    until_requests(cluster[0], len(streams), 0)

    def send():
        for address in fronts.addresses.values():
            began = time.monotonic()
            web.call(address, COMPLETIONS, completion(5000))
            seconds.append(time.monotonic() - began)

    def matched():
        return fronts.metric('requests_total{outcome="matched"}')

    with repeating(send, 0.02, threads=4):
        until("requests flow", lambda: len(seconds) > 50)
        lost_id = until("a node schedules", lambda: status(cluster[0])[0])
        *others, lost = sorted(
            cluster, key=lambda node: node.call("/v1/cluster")["node_id"] == lost_id
        )
        lost.process.send_signal(fault)
        began = time.monotonic()

        def has_successor():
            (one, requests, _), (other, *_) = map(status, others)
            return one == other != lost_id and requests >= len(streams)

        until("another node knows the open requests", has_successor)
        took = time.monotonic() - began
        before = matched()
        until(
            "both fronts use it",
            lambda: all(now > before[front] + 20 for front, now in matched().items()),
        )
    for engine in engines:
        engine.release.set()
    assert all(stream.read().endswith(b"done") for stream in streams)
    until_requests(others[0], 0, 0)
    record(
        f"taken over after {took:.2f} s; {len(seconds)} requests, none failed, the slowest took {max(seconds):.2f} s"
    )
