"""Engines that do almost no work, so that a benchmark on few cores measures the gateway in front of them.

They answer chats like vLLM, render prompts, publish KV events, and have a page of metrics of the usual size. Four bytes
of a request's messages are one token. No block is ever evicted.
"""

import asyncio
import functools
import json
import re
import time
import zlib
from collections import Counter

from rig.processes import ports
from rig.publisher import BLOCK_SIZE
from router.bench.gateway.http1 import chunk, read_body, read_head

MODEL = "m"
BYTES_PER_TOKEN = 4
BLOCK_BYTES = BLOCK_SIZE * BYTES_PER_TOKEN
VOCABULARY = 50_021
# Text is rendered in pieces of this size, so that the known pieces of a conversation take no time.
PIECE_BYTES = 4096
# A prompt is announced after its first token has reached the client, because a large event takes long to encode.
STORE_DELAY_SECONDS = 0.01
# vLLM's page has about 70 kB, most of it histograms.
HISTOGRAMS = "".join(
    f'vllm:time_to_first_token_seconds_bucket{{engine="0",le="{bound}",model_name="meta-llama/Llama-3.1-8B"}} 1.0\n'
    for bound in range(680)
)
MODEL_CARD = {
    "id": MODEL,
    "object": "model",
    "owned_by": "vllm",
    "max_model_len": 1_000_000,
}
FIXED_PAGES = {
    "/health": {},
    "/version": {"version": "0.35.0"},
    "/v1/models": {"object": "list", "data": [MODEL_CARD]},
}


def token_ids(text):
    whole = len(text) - len(text) % BYTES_PER_TOKEN
    return [word % VOCABULARY for word in memoryview(text[:whole]).cast("I")]


@functools.lru_cache(maxsize=4096)
def render_piece(piece):
    return ",".join(map(str, token_ids(piece))).encode()


def render(prompt):
    starts = range(0, len(prompt), PIECE_BYTES)
    pieces = (render_piece(prompt[start : start + PIECE_BYTES]) for start in starts)
    return b'{"token_ids":[%b]}' % b",".join(filter(None, pieces))


def prompt_of(body):
    """Returns the text of a chat's messages. Parsing a long body as JSON would cost as much as the gateway does."""
    start = body.find(b'"messages":[')
    return body[start : body.rfind(b"]")] if start >= 0 else b""


def number_in(body, field):
    """Returns a number near the start or the end of a JSON body, or 0."""
    found = re.search(rb'"%b":(\d+)' % field, body[:256] + body[-256:])
    return int(found[1]) if found else 0


def event(**fields):
    """Returns an event of a streamed chat. `sent_ns` lets the client measure its delay."""
    common = {
        "id": "chatcmpl-0123456789abcdef",
        "object": "chat.completion.chunk",
        "created": 1_790_000_000,
        "model": MODEL,
        "sent_ns": time.monotonic_ns(),
    }
    return chunk(b"data: %b\n\n" % json.dumps(common | fields).encode())


class InstantEngine:
    """An engine on the current event loop. A chat's `seed` is the time for each token, in milliseconds."""

    host = "127.0.0.1"

    def __init__(self, publish):
        """`publish` sends a KV event."""
        self.port = next(ports)
        self.address = f"{self.host}:{self.port}"
        self.calls = Counter()
        self._publish = publish
        self._running = 0
        self._generated_tokens = 0
        # The cached blocks of each conversation, by its first block. Conversations only grow, and share nothing.
        self._cached_blocks = Counter()

    async def listen(self):
        await asyncio.start_server(self._serve, self.host, self.port, backlog=1024)

    async def _serve(self, reader, writer):
        try:
            while True:
                head = await read_head(reader)
                body = await read_body(reader, head)
                await self._answer(head.path, body, writer)
        except (ConnectionError, asyncio.IncompleteReadError):
            writer.close()

    async def _answer(self, path, body, writer):
        self.calls[path] += 1
        status = 200
        kind = "application/json"
        if path == "/v1/chat/completions":
            return await self._chat(body, writer)
        if path == "/v1/chat/completions/render":
            page = render(prompt_of(body))
        elif path == "/metrics":
            kind = "text/plain"
            page = self._metrics().encode()
        elif path in FIXED_PAGES:
            page = json.dumps(FIXED_PAGES[path]).encode()
        else:
            status = 404
            page = b'{"detail":"Not Found"}'
        head = f"HTTP/1.1 {status} -\r\ncontent-type: {kind}\r\ncontent-length: {len(page)}\r\n\r\n"
        writer.write(head.encode() + page)

    def _metrics(self):
        return (
            f"{HISTOGRAMS}"
            f'vllm:cache_config_info{{engine="0",block_size="{BLOCK_SIZE}",num_gpu_blocks="1000000"}} 1.0\n'
            f'vllm:num_requests_running{{engine="0"}} {self._running}.0\n'
            f'vllm:num_requests_waiting{{engine="0"}} 0.0\n'
            f'vllm:generation_tokens_total{{engine="0"}} {self._generated_tokens}.0\n'
        )

    async def _chat(self, body, writer):
        prompt = prompt_of(body)
        cached_tokens = self._cached_blocks[prompt[:BLOCK_BYTES]] * BLOCK_SIZE
        tokens = number_in(body, b"max_tokens")
        token_seconds = number_in(body, b"seed") / 1000
        unsent = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n"
        asyncio.get_running_loop().call_later(STORE_DELAY_SECONDS, self._store, prompt)
        self._running += 1
        try:
            for _ in range(tokens):
                choice = {"index": 0, "delta": {"content": " word"}}
                unsent += event(choices=[choice | {"finish_reason": None}])
                self._generated_tokens += 1
                if token_seconds:
                    writer.write(unsent)
                    unsent = b""
                    await writer.drain()
                    await asyncio.sleep(token_seconds)
        finally:
            self._running -= 1
        usage = {
            "prompt_tokens": len(prompt) // BYTES_PER_TOKEN,
            "completion_tokens": tokens,
            "prompt_tokens_details": {"cached_tokens": cached_tokens},
        }
        unsent += event(choices=[], usage=usage)
        writer.write(unsent + chunk(b"data: [DONE]\n\n") + chunk(b""))

    def _store(self, prompt):
        """Caches and announces the prompt's new blocks."""
        conversation = prompt[:BLOCK_BYTES]
        start = self._cached_blocks[conversation]
        end = len(prompt) // BLOCK_BYTES
        if end <= start:
            return
        self._cached_blocks[conversation] = end
        first_hash = zlib.crc32(conversation) << 31
        hashes = list(range(first_hash + start, first_hash + end))
        parent = first_hash + start - 1 if start else None
        tokens = token_ids(prompt[start * BLOCK_BYTES : end * BLOCK_BYTES])
        self._publish(["BlockStored", hashes, parent, tokens, BLOCK_SIZE, None, "GPU"])


class InstantFleet:
    """Engines with the sockets of a `Publisher`. `run` runs a coroutine on their event loop."""

    def __init__(self, publisher, run):
        self.engines = [
            InstantEngine(functools.partial(publisher.send, number))
            for number in range(publisher.engines)
        ]
        self._publisher = publisher
        self._run = run
        self._replays = None
        for engine in self.engines:
            run(engine.listen())

    def register(self, node):
        addresses = [engine.address for engine in self.engines]
        self._publisher.register(node, MODEL, addresses)
        self._run(self._start_replays())

    def calls(self, path):
        return sum(engine.calls[path] for engine in self.engines)

    def stop(self):
        """Call it before the publisher closes its sockets."""
        self._run(self._stop())

    async def _stop(self):
        if self._replays:
            self._replays.cancel()
        # The last prompts are still to be announced.
        await asyncio.sleep(2 * STORE_DELAY_SECONDS)

    async def _start_replays(self):
        async def answer_replays():
            while True:
                self._publisher.answer_replays()
                await asyncio.sleep(0.05)

        self._replays = asyncio.create_task(answer_replays())
