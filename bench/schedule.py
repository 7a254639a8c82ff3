"""Measures how a node's CPU time for `Schedule` grows with the fleet and with the queue.

cargo build --release -p kvindex-cli
KVINDEX_BIN=target/release/kvindex testing/e2e/python bench/schedule.py

Each row has a node of its own. All engines have the prompt's system prompt, and the caller names them as a gateway does:
once, and then by id, with one exclusion. The time includes the report that cancels the request, and all
that the node does in the background.
"""

import contextlib
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from statistics import median

from report import print_results

from rig import ROOT, processes, tools
from rig.background import repeating
from rig.node import Node

GRPC = tools.Tool("grpc", wheels=("grpcio", "protobuf"))
GRPC.install()
sys.path += [str(GRPC.folder), str(ROOT / "python/src")]
from kvindex import Client, EngineList, prompt_of_tokens  # noqa: E402

FEW_ENGINES = 64
MANY_ENGINES = 4000
WAITING = 2000
CALLS = 3000
CALLERS = 2
ROUNDS = 5
PROMPT_TOKENS = 4000
SYSTEM_PROMPT = list(range(2048))
PACKED = prompt_of_tokens("m", SYSTEM_PROMPT).token_ids_le
# The waiting requests may use only these engines. Each has a prefill that outlasts the measurement.
BUSY_ENGINES = [f"engine-{number}" for number in range(8)]
LONG_PREFILL_TOKENS = 4_000_000
WAITING_CLIENT = 1
numbers = count(1)


def prompt():
    own_tokens = PROMPT_TOKENS - len(SYSTEM_PROMPT)
    own_part = next(numbers).to_bytes(4, "little") * own_tokens
    return prompt_of_tokens("m", PACKED + own_part)


def waiting_requests(node):
    models = node.call("/v1/schedule")["models"]
    return sum(model["waiting_requests"] for model in models)


def submit(node, engines, **fields):
    """Submits a request with a prompt of its own. Returns at once, also if the request waits."""
    request = {
        "prompt": {"model": "m", "token_ids": [next(numbers)] * PROMPT_TOKENS},
        "candidates": [{"names": engines}],
        "streamed": True,
        "lease_ms": 600_000,
        "wait_ms": 0,
    }
    return node.call("/v1/schedule", request | fields)


@contextlib.contextmanager
def queue_of(node, length):
    """Keeps `length` requests waiting, for one client that polls."""
    for engine in BUSY_ENGINES:
        submit(node, [engine], total_tokens=LONG_PREFILL_TOKENS, queue_timeout_ms=0)
    if length == 0:
        yield
        return

    def add_request():
        return submit(
            node, BUSY_ENGINES, client_id=WAITING_CLIENT, queue_timeout_ms=300_000
        )

    poll = {
        "model": "m",
        "client_id": WAITING_CLIENT,
        "wait_list_id": add_request()["wait_list_id"],
    }
    with repeating(lambda: node.call("/v1/poll_decisions", poll), 0.01):
        for _ in range(length - 1):
            add_request()
        yield


def microseconds(node, call):
    def one_round():
        before = processes.cpu_seconds(node.process)
        with ThreadPoolExecutor(CALLERS) as pool:
            assert all(pool.map(lambda _: call(), range(CALLS)))
        return 1e6 * (processes.cpu_seconds(node.process) - before) / CALLS

    return median(one_round() for _ in range(ROUNDS))


def measure(engines, waiting):
    """Returns the CPU time of one call in µs, and the number of requests that still wait at the end."""
    node = Node()
    names = [f"engine-{number}" for number in range(engines)]
    for name in names:
        node.add_worker(name, "m", SYSTEM_PROMPT)
    selection = EngineList(names).without(names[-1])

    with Client(node.address, routing_timeout=30) as client, queue_of(node, waiting):

        def schedule():
            with client.schedule(
                prompt(),
                selection,
                conversation=str(next(numbers)),
                streamed=True,
                queue_timeout_ms=0,
            ) as reservation:
                # A prefill that ends at once would teach the scheduler that no request needs to wait.
                is_scheduled = bool(reservation)
                reservation.cancel()
                return is_scheduled

        assert waiting_requests(node) == waiting
        cost = microseconds(node, schedule)
        return cost, waiting_requests(node)


def main():
    rows = []
    for engines, waiting, target in [
        (FEW_ENGINES, 0, None),
        (MANY_ENGINES, 0, 2),
        (FEW_ENGINES, WAITING, 3),
    ]:
        with processes.scope(f"schedule-{engines}-{waiting}"):
            cost, still_waiting = measure(engines, waiting)
        ratio = cost / rows[0]["Schedule, µs"] if rows else None
        rows.append(
            {
                "engines": engines,
                "waiting requests": waiting,
                "waiting requests (at the end)": still_waiting,
                "Schedule, µs": cost,
                "÷ first row": ratio,
                "target": target,
                "reached": ratio <= target if rows else None,
            }
        )
    print_results({"prompt tokens": PROMPT_TOKENS}, {"calls": rows})


processes.isolate_network()
main()
