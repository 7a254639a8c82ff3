"""Measures the CPU time that long conversations cost vLLM's API servers, with and without the router.

cargo build --release -p kvindex-cli
KVINDEX_BIN=target/release/kvindex testing/e2e/python -m router.bench.gateway.tokenizing
"""

import argparse
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import count
from statistics import median

from bench.report import print_results
from rig import processes, tools, web
from rig.engines import BLOCK_SIZE, CHAT, Vllm
from rig.gateway import Router
from rig.node import Node
from rig.requests import STREAMED, chat, message, text
from rig.truth import Observer, cached_tokens, prompt_tokens

ENGINES = 2
# More than engines, so that an engine is sometimes idle while the other has two turns.
CONVERSATIONS = 3
TURNS = 20
CALLS = 5
# The router renders a long prompt up to half a second after its request.
SETTLE_SECONDS = 1.5
MAX_CPU_RATIO = 1.25
MIN_FOUND_PERCENT = 99
seeds = count()


@dataclass
class Round:
    cpu_seconds: float
    later_turns: int
    found_turns: int


def start_engines():
    flags = ["--max-model-len", 131_072, "--num-gpu-blocks-override", 40_000]
    # Without it, the engine ignores the token ids in a chat.
    flags.append("--enable-prompt-token-ids")
    env = {"VLLM_ALLOW_LONG_MAX_MODEL_LEN": 1}
    engines = [
        Vllm(*flags, events={"buffer_steps": 10}, env=env) for _ in range(ENGINES)
    ]
    return [engine.wait_until_ready() for engine in engines]


def words_for(engine, tokens):
    sample = 5000
    ids = engine.token_ids(*chat(message("user", text(next(seeds), sample))))
    return tokens * sample // len(ids)


def turns_of(words):
    """Returns the messages of each turn of a new conversation that grows evenly to this many words."""
    messages = []
    turns = []
    for _ in range(TURNS):
        messages.append(message("user", text(next(seeds), words // TURNS)))
        turns.append(list(messages))
        messages.append(message("assistant", "Next."))
    return turns


def converse(address, turns):
    """Returns for each later turn whether its engine had the prompt of the turn before."""
    found = []
    previous = None
    for messages in turns:
        response = web.call(address, *chat(*messages, **STREAMED))
        if previous is not None:
            found.append(cached_tokens(response) > previous - 2 * BLOCK_SIZE)
        previous = prompt_tokens(response)
    return found


def cpu_seconds(engines):
    return sum(processes.cpu_seconds(engine.process) for engine in engines)


def measure_round(engines, addresses, words):
    conversations = [turns_of(words) for _ in addresses]
    before = cpu_seconds(engines)
    with ThreadPoolExecutor(len(addresses)) as threads:
        results = list(threads.map(converse, addresses, conversations))
    time.sleep(SETTLE_SECONDS)
    found = [turn for turns in results for turn in turns]
    return Round(cpu_seconds(engines) - before, len(found), sum(found))


def measure_direct(engines, words):
    """Each client stays with one engine. No part of kvindex runs."""
    for engine in engines:
        engine.clear_cache()
    addresses = [engines[number % ENGINES].address for number in range(CONVERSATIONS)]
    return measure_round(engines, addresses, words)


def measure_routed(engines, words):
    """The node's readings of the engines' metrics count too."""
    with processes.scope("bench-tokenizing-router"):
        node = Node()
        for engine in engines:
            engine.register(node)
            # From this event on, the node has missed nothing.
            engine.clear_cache()
            Observer(engine, node).catch_up()
        router = Router(node)
        router.wait("indexed_endpoints", ENGINES)
        return measure_round(engines, [router.address] * CONVERSATIONS, words)


def conversation_tables(engines, words, rounds):
    direct = []
    routed = []
    for number in range(rounds):
        direct.append(measure_direct(engines, words))
        routed.append(measure_routed(engines, words))
        print(f"round {number + 1}: {direct[-1]}, {routed[-1]}", file=sys.stderr)
    ratios = [
        one.cpu_seconds / other.cpu_seconds
        for one, other in zip(routed, direct, strict=True)
    ]

    def row(way, results):
        seconds = [result.cpu_seconds / CONVERSATIONS for result in results]
        later = sum(result.later_turns for result in results)
        found = sum(result.found_turns for result in results)
        return {
            "client": way,
            "CPU for a conversation, s": median(seconds),
            "CPU for a conversation, s (min)": min(seconds),
            "CPU for a conversation, s (max)": max(seconds),
            "later turns": later,
            "found their prefix, %": 100 * found / later,
        }

    rows = [row("direct", direct), row("through the router", routed)]
    found_percent = rows[1]["found their prefix, %"]
    targets = [
        {
            "figure": "CPU time ÷ direct, median of the rounds",
            "measured": median(ratios),
            "target": f"≤ {MAX_CPU_RATIO}",
            "reached": median(ratios) <= MAX_CPU_RATIO,
        },
        {
            "figure": "later turns that found their prefix, %",
            "measured": found_percent,
            "target": f"≥ {MIN_FOUND_PERCENT}",
            "reached": found_percent >= MIN_FOUND_PERCENT,
        },
    ]
    return {"conversations": rows, "targets": targets}


def measure_calls(engine, words):
    """Yields the cost of the last turn for each way to get its token ids. The engine has its prompt cached."""
    _, body = chat(*turns_of(words)[-1])
    ids = engine.token_ids(CHAT, body)
    web.call(engine.address, CHAT, body)
    plain = CHAT, body
    render = f"{CHAT}/render", body
    with_ids = CHAT, body | {"kv_transfer_params": {"prompt_token_ids": ids}}
    ways = {
        "the chat alone": [plain],
        "render, then the chat": [render, plain],
        "render, then the chat with those token ids": [render, with_ids],
        "the chat with return_token_ids": [(CHAT, body | {"return_token_ids": True})],
    }
    times = {way: [] for way in ways}
    sizes = {}
    for _ in range(CALLS):
        for way, calls in ways.items():
            before = cpu_seconds([engine])
            responses = [web.call(engine.address, *call) for call in calls]
            times[way].append(1000 * (cpu_seconds([engine]) - before))
            sent = sum(len(json.dumps(request)) for _, request in calls)
            sizes[way] = sent + sum(map(len, responses))
    alone = median(times["the chat alone"])
    for way in ways:
        yield {
            "calls": way,
            "CPU, ms": median(times[way]),
            "÷ the chat alone": median(times[way]) / alone,
            "sent and received, kB": sizes[way] // 1000,
        }


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tokens", type=int, default=100_000, help="of a last turn")
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    tools.VLLM.install()
    tools.MODEL_FILES.install()
    processes.isolate_network()
    with processes.scope("bench-tokenizing"):
        engines = start_engines()
        words = words_for(engines[0], arguments.tokens)
        # The first chat of an engine loads its template.
        for engine in engines:
            web.call(engine.address, *chat(message("user", "Hello."), **STREAMED))
        tables = conversation_tables(engines, words, arguments.rounds)
        tables["one turn"] = list(measure_calls(engines[0], words))
        conditions = {
            "vLLM": engines[0].version(),
            "engines": ENGINES,
            "concurrent conversations": CONVERSATIONS,
            "turns": TURNS,
            "tokens of the last turn": arguments.tokens,
            "rounds": arguments.rounds,
        }
    print_results(conditions, tables)


main()
