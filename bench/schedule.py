"""Measures a node's CPU time for `Schedule` and for `Match`, with 1,000 engines and 10,000 requests in flight.

cargo build --release -p kvindex-cli
KVINDEX_BIN=target/release/kvindex testing/e2e/python bench/schedule.py

The time of `Schedule` includes its reports, the renewal of all open requests, and the checks of progress.
"""

import sys
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from statistics import median

from report import print_results

from rig import ROOT, processes, tools
from rig.node import Node

GRPC = tools.Tool("grpc", wheels=("grpcio", "protobuf"))
GRPC.install()
sys.path += [str(GRPC.folder), str(ROOT / "python/src")]
from kvindex import Client, prompt_of_tokens, question  # noqa: E402
from kvindex.v1.schedule_pb2 import CandidateSet  # noqa: E402

ENGINES = 1000
IN_FLIGHT = 10_000
CALLS = 2000
CALLERS = 2
ROUNDS = 3
SYSTEM_PROMPT = list(range(2048))
PACKED = prompt_of_tokens("m", SYSTEM_PROMPT).token_ids_le
numbers = count(1)


def prompt(tokens):
    return prompt_of_tokens(
        "m",
        PACKED + next(numbers).to_bytes(4, "little") * (tokens - len(SYSTEM_PROMPT)),
    )


def microseconds(node, call, *arguments):
    def one_round():
        before = processes.cpu_seconds(node.process)
        with ThreadPoolExecutor(CALLERS) as pool:
            assert all(pool.map(lambda _: call(*arguments), range(CALLS)))
        return 1e6 * (processes.cpu_seconds(node.process) - before) / CALLS

    return median(one_round() for _ in range(ROUNDS))


def main(node):
    client = Client(node.address, routing_timeout=30)
    in_flight = deque()
    workers = [f"engine-{number}" for number in range(ENGINES)]
    for worker in workers:
        node.add_worker(worker, "m", SYSTEM_PROMPT)
    # As a gateway names them.
    named = [CandidateSet(names=workers, dp_rank=0, role="aggregate")]

    def match(tokens, lengths):
        return bool(client.match(question(prompt(tokens), top_k=16, lengths=lengths)))

    def schedule(tokens, candidates=()):
        reservation = client.schedule(
            prompt(tokens),
            candidates,
            conversation=str(next(numbers)),
            queue_timeout_ms=0,
        )
        reservation.first_token()
        in_flight.append(reservation)
        if len(in_flight) > IN_FLIGHT:
            in_flight.popleft().end()
        return bool(reservation)

    # First, so that they do not pay for the scheduler's background work.
    matches = {
        tokens: [microseconds(node, match, tokens, it) for it in (False, True)]
        for tokens in (4000, 100_000)
    }
    assert all(schedule(4000) for _ in range(IN_FLIGHT))
    time.sleep(3)
    rows = []
    for tokens, (best, lengths) in matches.items():
        row = {
            "tokens": tokens,
            "Match, best 16, µs": best,
            "Match with all lengths, µs": lengths,
        }
        for column, candidates in [
            ("Schedule, µs", ()),
            ("Schedule with named candidates, µs", named),
        ]:
            row[column] = microseconds(node, schedule, tokens, candidates)
            row[f"{column} (ratio)"] = row[column] / lengths
        rows.append(row)
    (model,) = node.call("/v1/schedule")["models"]
    at_end = sum(engine["requests"] for engine in model["engines"])
    print_results(
        {"engines": ENGINES, "in flight": IN_FLIGHT, "in flight at the end": at_end},
        {"calls": rows},
    )


processes.isolate_network()
with processes.scope("schedule"):
    main(Node())
