"""Measures the throughput that remains when a node gets more long queries than it can answer, and the time to recover.

cargo build --release --bin kvindex
KVINDEX_BIN=target/release/kvindex testing/e2e/python -m bench.node.overload

Needs two idle cores. The callers get one. The node shares the other with busy loops, like a pod with a low CPU limit,
because callers in Python could not overload a whole core.
"""

import asyncio
import json
import os
import re
import sys
import time
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from statistics import median

from bench.node.engines import PLAIN, Engine, Prefixes
from bench.node.measured import MODEL, MeasuredNode, kvindex, progress
from bench.report import print_results
from rig import KVINDEX, processes

TIMEOUT_S = 0.5
RETRY_PAUSE_S = 0.1
BUSY_LOOPS = 7
ADDRESSES = 16
ROUNDS = 3
# The time in which the queue builds up, the time that is measured after it, and the time at half the capacity.
WARM_S = 2
SAMPLE_S = 4
RECOVERY_S = 5


class HttpCaller:
    """Sends a JSON list over plain HTTP from several addresses. Like most HTTP libraries, it does not announce its
    timeout, and closes its connection when that has passed."""

    name = f"JSON from {ADDRESSES} addresses"

    def __init__(self, node, tokens):
        self._server = node.address.split(":")
        body = json.dumps({"prompt": {"model": MODEL, "token_ids": tokens}})
        head = f"POST /v1/match HTTP/1.1\r\nhost: localhost\r\ncontent-length: {len(body)}\r\n\r\n"
        self._request = (head + body).encode()
        self._idle = {f"127.2.0.{number + 1}": [] for number in range(ADDRESSES)}
        self._sources = cycle(self._idle)

    async def __call__(self):
        source = next(self._sources)
        idle = self._idle[source]
        writer = None
        is_reusable = False
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reader, writer = idle.pop() if idle else await self._connect(source)
                writer.write(self._request)
                head = await reader.readuntil(b"\r\n\r\n")
                length = int(re.search(rb"content-length: (\d+)", head)[1])
                await reader.readexactly(length)
            is_reusable = b"connection: close" not in head
            return head.startswith(b"HTTP/1.1 200")
        except (OSError, EOFError):
            return False
        finally:
            if is_reusable:
                idle.append((reader, writer))
            elif writer:
                writer.transport.abort()

    async def _connect(self, source):
        return await asyncio.open_connection(*self._server, local_addr=(source, 0))

    async def close(self):
        for connections in self._idle.values():
            for _, writer in connections:
                writer.close()


class ClientCaller:
    """Sends packed token ids over gRPC with the Python client, which resets a call's stream at its timeout."""

    name = "Python client"

    def __init__(self, node, tokens):
        self._client = kvindex.AsyncClient(node.address, routing_timeout=TIMEOUT_S)
        self._prompt = kvindex.token_prompt(MODEL, tokens)

    async def __call__(self):
        return bool(await self._client.match(self._prompt))

    async def close(self):
        await self._client.close()


@dataclass(frozen=True)
class Load:
    caller: type
    #: The rate of new queries, as a multiple of the capacity.
    factor: float
    tries: int
    tokens: int = 100_000


LOADS = (
    Load(HttpCaller, 3, 1),
    Load(HttpCaller, 2, 3),
    Load(HttpCaller, 2, 3, tokens=30_000),
    Load(ClientCaller, 1.3, 1),
)


async def capacity(call):
    """Returns the answers per second that four callers get, each of which waits for its answer."""
    end = time.monotonic() + SAMPLE_S

    async def repeat():
        answers = 0
        while time.monotonic() < end:
            answers += await call()
        return answers

    return sum(await asyncio.gather(*(repeat() for _ in range(4)))) / SAMPLE_S


async def query(call, tries):
    """Returns whether one of the tries was answered."""
    for attempt in range(tries):
        if attempt:
            await asyncio.sleep(RETRY_PAUSE_S)
        if await call():
            return True
    return False


async def start_queries(call, tries, rate, seconds):
    """Starts queries at a fixed rate. Returns the task of each, by the seconds after which it began."""
    began = time.monotonic()
    tasks = {}
    for number in range(int(rate * seconds)):
        await asyncio.sleep(began + number / rate - time.monotonic())
        tasks[number / rate] = asyncio.create_task(query(call, tries))
    return tasks


async def overload(call, load):
    """Returns the share of the capacity that remains, and when the last query began that was lost afterwards."""
    full = await capacity(call)
    rate = load.factor * full
    during = await start_queries(call, load.tries, rate, WARM_S + SAMPLE_S)
    after = await start_queries(call, load.tries, full / 2, RECOVERY_S)
    await asyncio.gather(*during.values(), *after.values())
    answers = sum(task.result() for began, task in during.items() if began >= WARM_S)
    lost = [began for began, task in after.items() if not task.result()]
    return answers / SAMPLE_S / full, max(lost, default=0)


async def run_rounds(node, tokens, load):
    call = load.caller(node, tokens)
    rounds = [await overload(call, load) for _ in range(ROUNDS)]
    await call.close()
    return rounds


def peak_mib(node):
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(re.search(r"VmHWM:\s+(\d+)", status)[1]) // 1024


def spread(name, values):
    return {
        name: median(values),
        f"{name} (min)": min(values),
        f"{name} (max)": max(values),
    }


def measure(load, node_core, caller_core):
    os.sched_setaffinity(0, {node_core})
    node = MeasuredNode(KVINDEX)
    engine = Engine(PLAIN, 0, Prefixes.EQUAL, tokens=load.tokens)
    with node.client:
        node.register(engine.name)
        node.publish(engine.name, 0, engine.payload())
        for number in range(BUSY_LOOPS):
            processes.start(f"busy-{number}", sys.executable, "-c", "while True: pass")
        os.sched_setaffinity(0, {caller_core})
    rounds = asyncio.run(run_rounds(node, engine.tokens, load))
    shares, recovery_times = zip(*rounds, strict=True)
    return {
        "caller": load.caller.name,
        "tokens": load.tokens,
        "load ÷ capacity": load.factor,
        "tries": load.tries,
        **spread("answers ÷ capacity", shares),
        **spread("time to recover, s", recovery_times),
        "peak MiB": peak_mib(node),
    }


def main():
    node_core, caller_core, *_ = sorted(os.sched_getaffinity(0))
    rows = []
    for load in LOADS:
        progress(f"{load.caller.name}, {load.factor} times the capacity")
        with processes.scope("bench-overload"):
            rows.append(measure(load, node_core, caller_core))
    conditions = {
        "timeout, s": TIMEOUT_S,
        "pause before a retry, s": RETRY_PAUSE_S,
        "busy loops beside the node": BUSY_LOOPS,
        "rounds": ROUNDS,
    }
    print_results(conditions, {"overload": rows})


processes.isolate_network()
main()
