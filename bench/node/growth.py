"""Measures how the cost of each command and call grows when its input grows tenfold.

cargo build --release --bin kvindex
KVINDEX_BIN=target/release/kvindex testing/e2e/python -m bench.node.growth [WORD...]

With words, only the parts whose names contain one of them run. Needs GNU time. Fails if a CPU time or a peak memory
grows more than `MAX_GROWTH` times.
"""

import gzip
import itertools
import json
import os
import queue
import random
import resource
import struct
import sys
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from bench.report import print_results
from rig import KVINDEX, ROOT, processes, web
from rig.node import Node

MAX_GROWTH = 15
MODEL = "m"
BLOCK_TOKENS = 16
# The clock of a node also counts its background work, so a call is repeated for this much CPU time.
SAMPLE_S = 0.3
MAX_CALLS = 200
COMMAND_RUNS = 3
POLLS = 6
LATIN = "etaoinshrdl  "
CHINESE = "".join(map(chr, range(0x4E00, 0x4F00)))


@dataclass(frozen=True)
class Cost:
    milliseconds: float
    # The peak memory of a command, or the size of a call's response.
    mebibytes: float


type Costs = Iterator[tuple[str, Cost]]


def write(name: str, content: str | bytes) -> Path:
    path: Path = processes.folder() / name
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return path


def command(*words: object, node: Node | None = None, runs: int = COMMAND_RUNS) -> Cost:
    """Returns the cost of a command's fastest run, with the CPU time of its node."""

    def cpu_seconds() -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        at_node: float = processes.cpu_seconds(node.process) if node else 0
        return children.ru_utime + children.ru_stime + at_node

    peak = processes.folder() / "peak"
    server = ["--server", node.address, "--timeout=60s"] if node else []
    costs = []
    for _ in range(runs):
        before = cpu_seconds()
        # A child's own peak would include the memory of this script.
        processes.run("time", "-qo", peak, "-f%M", KVINDEX, *words, *server)
        kibibytes = int(peak.read_text())
        costs.append(Cost(1000 * (cpu_seconds() - before), kibibytes / 1024))
    return min(costs, key=lambda cost: cost.milliseconds)


def call(node: Node, path: str, body: Callable[[int], Any] | Any = None) -> Cost:
    """Returns a node's mean cost of a call. `body` may be a function of the call's number."""
    before = processes.cpu_seconds(node.process)
    fixed = None if body is None or callable(body) else json.dumps(body).encode()
    for calls in range(1, MAX_CALLS + 1):
        sent = body(calls) if callable(body) else fixed
        response = web.call(node.address, path, sent, headers={"grpc-timeout": "60S"})
        seconds = processes.cpu_seconds(node.process) - before
        if seconds > SAMPLE_S:
            break
    return Cost(1000 * seconds / calls, len(response) / 2**20)


def token_ids(count: int, seed: int) -> list[int]:
    return random.Random(seed).choices(range(150_000), k=count)


def queries(node: Node, tokens: list[int]) -> Costs:
    query = {"prompt": {"model": MODEL, "token_ids": tokens}}
    yield "Match", call(node, "/v1/match", query)
    yield "Match, all rows", call(node, "/v1/match", query | {"top_k": 0})
    yield "MatchBatch", call(node, "/v1/match_batch", {"requests": 4 * [query]})
    yield "Explain", call(node, "/v1/explain", query)
    yield "Schedule", call(node, "/v1/schedule", query | {"queue_timeout_ms": 0})
    dynamo = {"model_name": MODEL, "token_ids": tokens}
    yield "Dynamo's /query", call(node, "/query", dynamo)
    request = json.dumps({"model": MODEL, "prompt": tokens})
    yield "Tokenize", call(node, "/v1/tokenize", {"request": request})
    prompt = "--tokens-file", write("tokens.json", json.dumps(tokens)), "--model", MODEL
    for name in "match", "explain":
        yield f"kvindex {name}", command(name, *prompt, node=node)


def listings(node: Node) -> Costs:
    for path in "workers", "hot", "hits", "traffic", "schedule", "cluster":
        yield f"GET /v1/{path}", call(node, f"/v1/{path}")
    yield "GET /metrics", call(node, "/metrics")
    for name in "workers", "hits", "prefixes", "doctor", "cluster status":
        yield f"kvindex {name}", command(*name.split(), node=node)


def workers(count: int) -> Costs:
    node = Node("--compat-dialects=dynamo")
    shared = token_ids(2048, seed=0)
    for number in range(count):
        node.add_worker(f"w{number}", MODEL, shared + token_ids(1024, seed=number + 1))
    yield from queries(node, shared + token_ids(1024, seed=1))
    yield from listings(node)
    backup = write("backup.json", node.command("workers", "-o", "json").stdout)
    restore = command("register", "--file", backup, node=Node(), runs=1)
    yield "kvindex register --file", restore
    for name in "drain", "undrain", "clear", "unregister":
        yield f"kvindex {name}", command(name, "w0", node=node)
    entries = (
        f"[[workers]]\nworker_id='w{number}'\nmodel='m'\nendpoint='tcp://127.0.0.1:{number + 1}'\n"
        for number in range(count)
    )
    config = write("workers.toml", "".join(entries))
    yield "kvindex config check", command("config", "check", "--config", config)


def models(count: int) -> Costs:
    node = Node()
    for number in range(count):
        node.add_worker(f"w{number}", f"m{number}", token_ids(64, seed=number))
    yield from listings(node)


def prompt_tokens(count: int) -> Costs:
    node = Node("--compat-dialects=dynamo")
    tokens = token_ids(count, seed=0)
    node.add_worker("w", MODEL, tokens[: count // 2])
    yield from queries(node, tokens)

    def batch(number: int) -> dict[str, Any]:
        hashes = range(number * count, number * count + count // BLOCK_TOKENS)
        event = {
            "type": "stored",
            "block_hashes": list(hashes),
            "token_ids": [number, *tokens[1:]],
            "block_size": BLOCK_TOKENS,
        }
        return {"worker_id": "w", "generation": 1, "seq": number, "events": [event]}

    yield "Publish", call(node, "/v1/publish", batch)


def blocks(count: int) -> Costs:
    data = processes.folder() / "data"
    node = Node("--data-dir", data)
    for number in range(10):
        cached = token_ids(BLOCK_TOKENS * count // 10, seed=number)
        node.add_worker(f"w{number}", MODEL, cached)
    yield "GET /v1/cluster, digests", call(node, "/v1/cluster?digests=true")
    yield "kvindex prefixes", command("prefixes", node=node)
    yield "kvindex clear", command("clear", "w0", node=node, runs=1)
    node.process.terminate()
    node.process.wait()
    yield "kvindex dump", command("dump", "--data-dir", data)


def chat(letters: str, messages: int, turns: int, seed: int) -> list[str]:
    """Returns the last `turns` requests of a conversation."""
    own = random.Random(seed)
    history = [
        {
            "role": ("user", "assistant")[number % 2],
            "content": "".join(own.choices(letters, k=300)),
        }
        for number in range(messages + 1)
    ]
    ends = range(messages + 3 - 2 * turns, messages + 2, 2)
    requests = ({"model": MODEL, "messages": history[:end]} for end in ends)
    return [json.dumps(request, ensure_ascii=False) + "\n" for request in requests]


def logged_requests(count: int) -> Costs:
    chats = (chat(LATIN, 10, 5, seed) for seed in range(count // 5))
    log = write("log.jsonl", "".join(request for each in chats for request in each))
    yield "kvindex explain --prompts", command("explain", "--prompts", log, runs=1)


def messages(count: int) -> Costs:
    for name, letters in ("Latin", LATIN), ("Chinese", CHINESE):
        log = write("log.jsonl", "".join(chat(letters, count, 4, seed=0)))
        yield f"kvindex explain --prompts, {name}", command("explain", "--prompts", log)
    earlier, later = chat(CHINESE, count, 2, seed=0)
    previous = "--previous", write("previous.json", earlier)
    request = "--request", write("request.json", later)
    yield "kvindex explain --previous", command("explain", *previous, *request)


def adapters(count: int) -> Costs:
    """A node polls an engine whose list of adapters keeps changing."""
    polls = queue.Queue[None]()
    steps = itertools.count()

    class Engine(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            first = next(steps)
            names = (f"adapter-{number}" for number in range(first, first + count))
            cards = [{"id": MODEL}, *({"id": name, "parent": MODEL} for name in names)]
            is_list = self.path == "/v1/models"
            body = json.dumps({"data": cards}).encode() if is_list else b""
            self.send_response(200 if is_list else 404)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)
            if is_list:
                polls.put(None)

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Engine) as engine:
        threading.Thread(target=engine.serve_forever, daemon=True).start()
        node = Node(f"127.0.0.1:{engine.server_port}")
        before = processes.cpu_seconds(node.process)
        for _ in range(POLLS):
            polls.get()
        seconds = processes.cpu_seconds(node.process) - before
        listing = call(node, "/v1/workers")
        yield "a poll of the engine", Cost(1000 * seconds / POLLS, listing.mebibytes)
        yield "GET /v1/workers", listing
        engine.shutdown()


def recorded_batches(count: int) -> Costs:
    case = gzip.decompress((ROOT / "crates/emulator/cases/basic.kvrec.gz").read_bytes())
    header = case[: 11 + int.from_bytes(case[7:11])]
    payload = random.Random(0).randbytes(1000)
    head = struct.Struct(">IQQHI")
    records = (head.pack(0, n, n, 0, len(payload)) + payload for n in range(count))
    path = write("events.kvrec.gz", gzip.compress(header + b"".join(records), 1))
    yield "kvindex replay", command("replay", path, "--wait=0", "--linger=0")


# The parts, with their usual sizes.
PARTS: dict[Callable[[int], Costs], int] = {
    workers: 100,
    models: 50,
    prompt_tokens: 48_000,
    blocks: 50_000,
    logged_requests: 500,
    messages: 200,
    adapters: 300,
    recorded_batches: 5_000,
}


def measure(part: Callable[[int], Costs], usual: int) -> Iterator[dict[str, Any]]:
    costs = []
    for size in usual, 10 * usual:
        print(f"{size} {part.__name__}", file=sys.stderr)
        with processes.scope("bench-growth"):
            costs.append(dict(part(size)))
    for name, small in costs[0].items():
        large = costs[1][name]
        yield {
            "usual input": f"{usual:,} {part.__name__.replace('_', ' ')}",
            "command or call": name,
            "CPU, ms": round(small.milliseconds, 2),
            "tenfold, ms": round(large.milliseconds, 2),
            "CPU growth": round(large.milliseconds / small.milliseconds, 1),
            "tenfold, MiB": round(large.mebibytes, 2),
            "MiB growth": round(large.mebibytes / small.mebibytes, 1),
        }


def main() -> None:
    processes.isolate_network()
    rows: list[dict[str, Any]] = []
    for part, usual in PARTS.items():
        if not sys.argv[1:] or any(word in part.__name__ for word in sys.argv[1:]):
            rows += measure(part, usual)
    print_results({"cores": len(os.sched_getaffinity(0))}, {"growth": rows})
    for row in rows:
        if max(row["CPU growth"], row["MiB growth"]) > MAX_GROWTH:
            sys.exit(f"grows more than {MAX_GROWTH} times: {row}")


main()
