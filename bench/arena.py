"""Compares real routers in front of four real vLLM servers, whose forward pass is a sleep. Takes about an hour.

cargo build --release -p kvindex-cli
KVINDEX_BIN=target/release/kvindex testing/e2e/python bench/arena.py > bench/results/arena.json

Conversations run in a closed loop. Every router gets the same texts and empty caches.
"""

import argparse
import json
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import groupby
from statistics import mean

from report import print_results

from rig import processes, tools, web
from rig.engines import BLOCK_SIZE, CHAT, MODEL, Vllm
from rig.gateway import Router
from rig.node import Node
from rig.processes import ports, until

PEERS = tools.Tool("routers", wheels=("smg==1.13.0", "vllm-router==0.1.17"))
# Each is one token.
WORDS = "the of and to in is for that with on as by this from at or an be are it was not which have has can".split()
ANSWER_TOKENS = 8


@dataclass(frozen=True)
class Load:
    """Lengths are in tokens, pauses in seconds. A pair is a range."""

    system: int
    first_message: tuple
    later_messages: tuple
    turns: tuple
    clients: int = 16
    requests: int = 14
    pause: tuple = (1, 4)
    # Of each engine: tokens in its cache, tokens a second, tokens in a step.
    engine: tuple = (32_768, 4000, 2048)


LOADS = {
    "agents": Load(4000, (1000, 3000), (100, 700), (6, 12)),
    "documents": Load(200, (500, 9000), (30, 120), (2, 6)),
    "long": Load(
        20_000,
        (30_000, 40_000),
        (200, 1500),
        (3, 8),
        8,
        6,
        (2, 6),
        (131_072, 16_000, 8192),
    ),
}


def start_engines(cache_tokens, tokens_per_second, step_tokens):
    flags = [
        "--num-gpu-blocks-override",
        cache_tokens // BLOCK_SIZE,
        "--max-model-len",
        cache_tokens * 3 // 4,
    ]
    env = {"VLLM_ALLOW_LONG_MAX_MODEL_LEN": 1, "NO_MODEL_STEP_SECONDS": 0.025}
    flags += ["--max-num-batched-tokens", step_tokens]
    engines = [Vllm(*flags, events={"buffer_steps": 100}, env=env) for _ in range(4)]
    for engine in engines:
        # The first request of an engine is slow.
        ask(
            engine.wait_until_ready().address,
            [{"role": "user", "content": "the " * 100}],
        )
        engine.set_token_seconds(1 / tokens_per_second)
    return engines


def start_peer(engines, program, *arguments, ready="/health"):
    port = next(ports)
    urls = [f"http://{engine.address}" for engine in engines]
    flags = [
        "--host",
        "127.0.0.1",
        "--port",
        port,
        "--prometheus-port",
        next(ports),
        "--worker-urls",
        *urls,
    ]
    process = processes.start(
        program,
        PEERS / f"bin/{program}",
        *arguments,
        *flags,
        env={"PYTHONPATH": PEERS.folder},
    )
    until(
        f"{program} is ready",
        lambda: web.send(f"127.0.0.1:{port}", ready).status == 200,
        process=process,
    )
    return [f"127.0.0.1:{port}"]


def start_kvindex(engines, replicas):
    node = Node()
    for engine in engines:
        engine.register(node)
    routers = [Router(node) for _ in range(replicas)]
    for router in routers:
        router.wait("indexed_endpoints", len(engines))
    return [router.address for router in routers]


ROUTERS = {
    "round robin": lambda engines: start_peer(
        engines, "vllm-router", "--policy", "round_robin"
    ),
    "SMG": lambda engines: start_peer(
        engines,
        "smg",
        "launch",
        "--policy",
        "cache_aware",
        "--disable-tokenizer-autoload",
        ready="/readiness",
    ),
    "vllm-router": lambda engines: start_peer(
        engines, "vllm-router", "--policy", "cache_aware"
    ),
    "kvindex": lambda engines: start_kvindex(engines, 1),
    "kvindex, 3 replicas": lambda engines: start_kvindex(engines, 3),
}


def ask(address, messages):
    """Returns the seconds to the first token, the prompt's tokens, and the cached ones. A failure ends the run."""
    body = {
        "model": MODEL,
        "messages": messages,
        "max_tokens": ANSWER_TOKENS,
        "ignore_eos": True,
        "stream": True,
    }
    began = time.monotonic()
    with web.send(
        address, CHAT, body | {"stream_options": {"include_usage": True}}
    ) as response:
        assert response.status == 200, response.read()
        events = [
            (time.monotonic(), line) for line in response if line.startswith(b"data: {")
        ]
    usage = json.loads(events[-1][1].removeprefix(b"data: "))["usage"]
    return (
        events[0][0] - began,
        usage["prompt_tokens"],
        (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0),
    )


def converse(addresses, load, seed, client):
    texts = random.Random(f"{seed} {client}")
    replicas = random.Random(client)
    results = []

    def message(role, tokens, source=texts):
        return {"role": role, "content": " ".join(source.choices(WORDS, k=tokens))}

    time.sleep(texts.uniform(0, 8))
    while True:
        messages = [message("system", load.system, random.Random(seed))]
        for turn in range(texts.randint(*load.turns)):
            messages.append(
                message(
                    "user",
                    texts.randint(
                        *(load.later_messages if turn else load.first_message)
                    ),
                )
            )
            results.append(ask(replicas.choice(addresses), messages))
            if len(results) == load.requests:
                return results
            messages.append(message("assistant", ANSWER_TOKENS))
            time.sleep(texts.uniform(*load.pause))


def run(engines, name, router, seed):
    load = LOADS[name]
    with (
        processes.scope(f"arena/{name}-{seed}-{router}"),
        ThreadPoolExecutor(load.clients) as pool,
    ):
        addresses = ROUTERS[router](engines)
        # Peers add their workers in the background.
        time.sleep(1)
        for engine in engines:
            engine.clear_cache()
        results = pool.map(
            lambda client: converse(addresses, load, seed, client), range(load.clients)
        )
        times, tokens, cached = zip(
            *sorted(result for of_client in results for result in of_client),
            strict=True,
        )
    figures = {
        "mean": mean(times),
        "p90": times[len(times) * 9 // 10],
        "hit_rate": sum(cached) / sum(tokens),
    }
    return {"load": name, "router": router, "seed": seed, **figures}


def average(runs, load, router, figure="mean"):
    return mean(
        run[figure] for run in runs if (run["load"], run["router"]) == (load, router)
    )


def averages(runs, loads, routers):
    for load in loads:
        best = min(
            (
                average(runs, load, router)
                for router in routers
                if "kvindex" not in router
            ),
            default=None,
        )
        for router in routers:
            yield {
                "load": load,
                "router": router,
                "mean, s": average(runs, load, router),
                "p90, s": average(runs, load, router, "p90"),
                "hit rate, %": 100 * average(runs, load, router, "hit_rate"),
                "mean ÷ best peer": average(runs, load, router) / best
                if best
                else None,
            }


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS))
    parser.add_argument("--routers", nargs="+", choices=ROUTERS, default=list(ROUTERS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    args = parser.parse_args()
    runs = []
    for tool in tools.VLLM, tools.MODEL_FILES, PEERS:
        tool.install()
    processes.isolate_network()
    for engine, loads in groupby(args.loads, lambda name: LOADS[name].engine):
        with processes.scope("arena/engines"):
            engines = start_engines(*engine)
            for case in [
                (load, router, seed)
                for load in loads
                for seed in args.seeds
                for router in args.routers
            ]:
                runs.append(run(engines, *case))
                print(json.dumps(runs[-1]), file=sys.stderr)
    print_results(
        {"seeds": len(args.seeds)},
        {"routers": list(averages(runs, args.loads, args.routers))},
    )


if __name__ == "__main__":
    main()
