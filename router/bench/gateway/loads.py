"""The clients of the gateway's benchmarks, and the loads of `cost.py`."""

import asyncio
import itertools
import json
import random
import time
from dataclasses import dataclass, field

from router.bench.gateway.engines import MODEL
from router.bench.gateway.http1 import read_body, read_head, read_pieces

# Code and prose, with characters that JSON must escape.
WORDS = ["the", "value", "return", "self.", "if", "error", "\n   ", '"name"', "of", "="]
TEXT = " ".join(random.Random(1).choices(WORDS, k=20_000))
# An agent's history has many messages, which cost a parser more than one long text.
MESSAGE_BYTES = 2000
# A gateway that answers nothing for this long has failed.
TIMEOUT_SECONDS = 30
conversation_numbers = itertools.count()


class Conversation:
    """The messages of a chat, as JSON. It shares no block with another conversation."""

    def __init__(self, size):
        number = next(conversation_numbers)
        self._random = random.Random(number)
        self._roles = itertools.cycle(["user", "assistant"])
        self.messages = b'{"role":"system","content":"Conversation %d."}' % number
        self.grow(size)

    def grow(self, size):
        """Adds messages with about `size` bytes."""
        added = []
        while size > 0:
            start = self._random.randrange(len(TEXT) - MESSAGE_BYTES)
            content = TEXT[start : start + min(size, MESSAGE_BYTES)]
            message = {"role": next(self._roles), "content": content}
            added.append(json.dumps(message, separators=(",", ":")).encode())
            size -= len(added[-1])
        self.messages = b",".join([self.messages, *added])


@dataclass
class Answer:
    # 0 if no response has arrived.
    status: int = 0
    # Times are those of `time.monotonic`.
    sent_at: float = field(default_factory=time.monotonic)
    ended_at: float = 0
    is_complete: bool = False
    # When each token has arrived, and how long after the engine had sent it.
    token_times: list[float] = field(default_factory=list)
    token_delays: list[float] = field(default_factory=list)
    prompt_tokens: int = 0
    cached_tokens: int = 0

    def add_event(self, data):
        now = time.monotonic()
        if not data.startswith(b"data: {"):
            return
        event = json.loads(data.removeprefix(b"data: "))
        if usage := event.get("usage"):
            self.prompt_tokens = usage["prompt_tokens"]
            self.cached_tokens = usage["prompt_tokens_details"]["cached_tokens"]
            self.is_complete = len(self.token_times) == usage["completion_tokens"]
        elif "choices" in event:
            self.token_times.append(now)
            self.token_delays.append(now - event["sent_ns"] / 1e9)


class Client:
    """Sends one chat at a time, and keeps its connection while the answers are complete."""

    def __init__(self, address):
        self._host, self._port = address.split(":")
        self._writer = None

    async def chat(self, conversation, tokens=8, token_ms=0):
        body = (
            b'{"model":"%b","stream":true,"stream_options":{"include_usage":true},'
            b'"max_tokens":%d,"seed":%d,"messages":[%b]}'
        ) % (MODEL.encode(), tokens, token_ms, conversation.messages)
        answer = Answer()
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS + tokens * token_ms / 1000):
                await self._exchange(body, answer)
        except (OSError, asyncio.IncompleteReadError):
            answer.is_complete = False
        answer.ended_at = time.monotonic()
        if not answer.is_complete:
            self.close()
        return answer

    async def _exchange(self, body, answer):
        if not self._writer:
            connection = await asyncio.open_connection(self._host, self._port)
            self._reader, self._writer = connection
        self._writer.write(
            b"POST /v1/chat/completions HTTP/1.1\r\nhost: gateway\r\ncontent-type: application/json\r\n"
            b"content-length: %d\r\n\r\n%b" % (len(body), body)
        )
        head = await read_head(self._reader)
        answer.status = head.status
        if head.status != 200:
            await read_body(self._reader, head)
            return
        unfinished = b""
        async for piece in read_pieces(self._reader, head):
            *events, unfinished = (unfinished + piece).split(b"\n\n")
            for data in events:
                answer.add_event(data)

    def close(self):
        if self._writer:
            self._writer.close()
            self._writer = None


@dataclass(frozen=True)
class Timing:
    """How long a load runs before it is measured, and how long it is measured.

    The lead opens the connections, and lets work that a gateway defers count too. The measured time should be whole
    seconds, because gateways and nodes poll once a second.
    """

    lead_seconds: float
    seconds: float

    def next_window(self):
        start = time.monotonic() + self.lead_seconds
        return Window(start, start + self.seconds)


BRIEF = Timing(lead_seconds=0.4, seconds=2)
# After a pause, a node's hit statistics analyse every prompt, until they have adapted to the rate.
AFTER_ADAPTING = Timing(lead_seconds=3, seconds=4)


@dataclass(frozen=True)
class Window:
    """The time in which a run is measured."""

    start: float
    end: float

    @property
    def seconds(self):
        return self.end - self.start

    def __contains__(self, moment):
        return self.start <= moment < self.end


async def sleep_until(moment):
    await asyncio.sleep(moment - time.monotonic())


async def from_all_clients(count, address, send):
    """Calls `send` with the number of each client and the client. Returns all answers that these calls yield."""

    async def run(number):
        client = Client(address)
        try:
            return [answer async for answer in send(number, client)]
        finally:
            client.close()

    answers = await asyncio.gather(*map(run, range(count)))
    return list(itertools.chain.from_iterable(answers))


@dataclass(frozen=True)
class Chats:
    """Requests at a fixed rate, whose answers come in one piece."""

    per_second: int
    prompt_bytes: int
    # What a turn adds to its conversation. With 0, each request begins a new conversation.
    turn_bytes: int = 0
    timing: Timing = AFTER_ADAPTING
    clients = 8
    unit = "request"

    async def prepare(self, address):
        """Returns a conversation for each client, which the gateway has seen."""
        conversations = [Conversation(self.prompt_bytes) for _ in range(self.clients)]
        client = Client(address)
        for conversation in conversations:
            await client.chat(conversation)
        client.close()
        return conversations

    async def run(self, address, conversations, window):
        began = time.monotonic()

        async def send(number, client):
            for position in itertools.count(number, self.clients):
                due = began + position / self.per_second
                if max(due, time.monotonic()) >= window.end:
                    return
                await sleep_until(due)
                if self.turn_bytes:
                    conversations[number].grow(self.turn_bytes)
                else:
                    conversations[number] = Conversation(self.prompt_bytes)
                yield await client.chat(conversations[number])

        return await from_all_clients(self.clients, address, send)

    def latencies(self, answers, window):
        """Returns the time to the first token of each request in the window."""
        measured = (answer for answer in answers if answer.sent_at in window)
        return [answer.token_times[0] - answer.sent_at for answer in measured]


@dataclass(frozen=True)
class Streams:
    """Answers that last for the whole run, with one token in each chunk."""

    clients: int
    token_ms: int
    timing = BRIEF
    unit = "chunk"

    @property
    def per_second(self):
        return self.clients * 1000 // self.token_ms

    async def prepare(self, address):
        """A stream needs no earlier turn."""

    async def run(self, address, _, window):
        async def send(number, client):
            # Staggered, because a gateway handles chunks that arrive together more cheaply.
            await asyncio.sleep(number / self.per_second)
            tokens = int((window.end - time.monotonic()) * 1000 / self.token_ms)
            yield await client.chat(Conversation(500), tokens, self.token_ms)

        return await from_all_clients(self.clients, address, send)

    def latencies(self, answers, window):
        """Returns the time from engine to client of each chunk in the window."""
        return [
            delay
            for answer in answers
            for arrival, delay in zip(
                answer.token_times, answer.token_delays, strict=True
            )
            if arrival in window
        ]


LOADS = {
    "short-chat": Chats(per_second=200, prompt_bytes=500, timing=BRIEF),
    "turn-400kB": Chats(per_second=20, prompt_bytes=400_000, turn_bytes=1000),
    "chunk": Streams(clients=40, token_ms=20),
    # The loads of the picker's targets.
    "turn-16kB": Chats(per_second=20, prompt_bytes=16_000, turn_bytes=100),
    "turn-220kB": Chats(per_second=20, prompt_bytes=220_000, turn_bytes=1000),
    "new-220kB": Chats(per_second=10, prompt_bytes=220_000),
}
