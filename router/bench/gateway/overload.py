"""Measures how many requests the router completes when three times its capacity arrives.

cargo build --release -p kvindex-cli
KVINDEX_BIN=target/release/kvindex testing/e2e/python -m router.bench.gateway.overload

The router's memory budget limits its open requests, and the engines have no limit. Each round first measures the
capacity, with as many clients as fit. The exit status is 1 if the router misses the target, or ends a begun request.
"""

import asyncio
import itertools
import random
import sys
import time
from statistics import mean, median

from bench.report import print_results
from rig import processes
from rig.gateway import PATIENT, Router
from rig.node import Node
from rig.publisher import Publisher
from router.bench.gateway.engines import InstantFleet
from router.bench.gateway.http1 import start_event_loop
from router.bench.gateway.loads import (
    Client,
    Conversation,
    Timing,
    from_all_clients,
    sleep_until,
)

ENGINES = 4
ROUNDS = 3
# About 110 open requests, so that the clients need only a small part of a core.
MEMORY_BUDGET = "8MiB"
PROMPT_BYTES = 500
# An answer takes 1 to 3 s. Equal answers would end in waves, and the result would depend on where the window cuts one.
ANSWER_TOKENS = range(4, 13)
TOKEN_MS = 250
ANSWER_SECONDS = mean(ANSWER_TOKENS) * TOKEN_MS / 1000
# The router fills up during the first answers, so those do not count.
TIMING = Timing(lead_seconds=3, seconds=7)
OVERLOAD = 3
TARGET = 0.9
answer_lengths = itertools.cycle(ANSWER_TOKENS)


async def chat(client, tokens):
    return await client.chat(Conversation(PROMPT_BYTES), tokens, TOKEN_MS)


async def chat_once(address, tokens):
    client = Client(address)
    try:
        return await chat(client, tokens)
    finally:
        client.close()


async def count_places(address, fleet):
    """Returns how many requests the router accepts at once. It adds endless ones until one is refused."""
    requests = []
    while not any(request.done() for request in requests):
        begun = fleet.calls("/v1/chat/completions")
        requests.append(asyncio.create_task(chat_once(address, tokens=10_000)))
        while fleet.calls("/v1/chat/completions") == begun and not requests[-1].done():
            await asyncio.sleep(0.001)
    *accepted, refused = requests
    assert refused.done() and refused.result().status == 429, "a request has failed"
    for request in accepted:
        request.cancel()
    return len(accepted)


def completed_per_second(answers, window):
    completed = sum(
        answer.is_complete and answer.ended_at in window for answer in answers
    )
    return completed / window.seconds


async def measure_capacity(address, places):
    """Returns the requests per second of clients that keep all places in use."""
    window = TIMING.next_window()

    async def send(number, client):
        await asyncio.sleep(ANSWER_SECONDS * number / places)
        while time.monotonic() < window.end:
            yield await chat(client, next(answer_lengths))

    answers = await from_all_clients(places, address, send)
    assert all(answer.is_complete for answer in answers), "a request has failed"
    return completed_per_second(answers, window)


async def flood(address, per_second, window):
    """Returns the answers of requests that arrive at random times, each on a new connection."""
    arrivals = random.Random(1)
    requests = []
    due = time.monotonic()
    while due < window.end:
        await sleep_until(due)
        request = chat_once(address, next(answer_lengths))
        requests.append(asyncio.create_task(request))
        due += arrivals.expovariate(per_second)
    return await asyncio.gather(*requests)


def measure_round(router, fleet, places):
    router.wait("running_requests", 0)
    capacity = run(measure_capacity(router.address, places))
    window = TIMING.next_window()
    calls = fleet.calls("/v1/chat/completions")
    answers = run(flood(router.address, OVERLOAD * capacity, window))
    begun = fleet.calls("/v1/chat/completions") - calls
    durations = [
        answer.ended_at - answer.sent_at for answer in answers if answer.is_complete
    ]
    completed = len(durations)
    refused = sum(answer.status == 429 for answer in answers)
    sent = sum(answer.sent_at in window for answer in answers)
    rate = completed_per_second(answers, window)
    return {
        "capacity, requests/s": capacity,
        "sent, requests/s": sent / window.seconds,
        "completed, requests/s": rate,
        "completed ÷ capacity": rate / capacity,
        "mean answer, s": mean(durations),
        "refused with 429": refused,
        "other failures": len(answers) - completed - refused,
        "begun and not completed": begun - completed,
    }


processes.isolate_network()
run = start_event_loop()
with processes.scope("bench-overload"), Publisher(ENGINES) as publisher:
    fleet = InstantFleet(publisher, run)
    node = Node()
    fleet.register(node)
    router = Router(node, *PATIENT, "--memory-budget", MEMORY_BUDGET, explains=False)
    router.wait("indexed_endpoints", ENGINES)
    places = run(count_places(router.address, fleet))
    rounds = [measure_round(router, fleet, places) for _ in range(ROUNDS)]
    fleet.stop()

ratio = median(row["completed ÷ capacity"] for row in rounds)
is_reached = ratio >= TARGET
result = {"completed ÷ capacity": ratio, "target": TARGET, "reached": is_reached}
conditions = {
    "memory budget": MEMORY_BUDGET,
    "open requests that fit": places,
    "mean answer, s": ANSWER_SECONDS,
}
print_results(conditions, {"rounds": rounds, "result": [result]})
if not is_reached or any(row["begun and not completed"] for row in rounds):
    sys.exit("the router has missed the target, or has ended a begun request")
