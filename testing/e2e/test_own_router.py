"""The example router on `Schedule`, with faults of engines, clients and the node. test_engines.py runs it with vLLM."""

import http.client
import json

import pytest

from rig import processes, tools, web
from rig.endpoints import EchoEngine, SimulatedEngine
from rig.engines import COMPLETIONS
from rig.own_router import ScheduleRouter

needs_aiohttp = pytest.mark.needs(tools.VLLM)
MODEL = "simulated"
TOKENS = list(range(4096))
REQUEST = {"model": MODEL, "prompt": TOKENS}
LONG_STREAM = {"model": MODEL, "prompt": "Hello", "stream": True, "max_tokens": 4096}


def echo_engines(node):
    """Returns two engines. The first has cached the prompt of `REQUEST`, so it is tried first."""
    engines = [EchoEngine(), EchoEngine()]
    for engine, cached in zip(engines, [TOKENS, TOKENS[:16]], strict=True):
        node.add_worker(engine.host, MODEL, cached, address=engine.address)
    return engines


@needs_aiohttp
@pytest.mark.parametrize("fault", [500, "reset"])
def test_a_failure_is_reported_and_another_engine_serves(node, fault):
    failing, healthy = engines = echo_engines(node)
    failing.fault = fault
    router = ScheduleRouter(node, MODEL, engines)
    answer = json.loads(web.call(router.address, COMPLETIONS, REQUEST))
    assert answer["engine"] == healthy.address
    assert router.states(2) == ["failed", "ended"]

    healthy.fault = fault
    assert web.send(router.address, COMPLETIONS, REQUEST).status == 502
    assert router.states(4)[2:] == ["failed", "failed"]


@needs_aiohttp
def test_a_bad_request_and_a_client_that_leaves_blame_no_engine(node):
    router = ScheduleRouter(node, MODEL, [SimulatedEngine(node)])
    assert web.send(router.address, COMPLETIONS, b"[]").status == 400
    assert web.send(router.address, COMPLETIONS, {"model": MODEL}).status == 400
    assert router.states(1) == ["cancelled"]

    with web.send(router.address, COMPLETIONS, LONG_STREAM) as response:
        assert response.readline().startswith(b"data: {")
    assert router.states(2)[1] in ("cancelled", "ended")


@needs_aiohttp
def test_an_engine_that_dies_in_a_stream_breaks_the_response(node):
    engine = SimulatedEngine(node)
    router = ScheduleRouter(node, MODEL, [engine])
    with web.send(router.address, COMPLETIONS, LONG_STREAM) as response:
        response.readline()
        processes.kill(engine.process)
        with pytest.raises((http.client.IncompleteRead, ConnectionError)):
            response.read()
    assert router.states(1) == ["failed"]


@needs_aiohttp
def test_requests_are_served_while_the_node_is_down(node):
    engines = echo_engines(node)
    router = ScheduleRouter(node, MODEL, engines)
    web.call(router.address, COMPLETIONS, REQUEST)
    processes.kill(node.process)
    web.call(router.address, COMPLETIONS, REQUEST)
    assert router.states(2) == ["ended", "ended"]
