"""The arena's loads: engines, generated conversations, and the clients that send them."""

import json
import random
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import count

from rig import tools, web
from rig.engines import BLOCK_SIZE, CHAT, FASTOKENS_ENV, MODEL, Vllm, VllmWithModel

# Each is one token.
WORDS = "the of and to in is for that with on as by this from at or an be are it was not which have has can".split()
# Clients begin at random times within this period, so that a run does not start with one burst.
RAMP_SECONDS = 8
# A router with admission may hold a request for minutes without sending anything.
SILENCE_SECONDS = 900
RETRY_SECONDS = 1
# The batches of KV events that an engine keeps for a replay.
REPLAY_STEPS = 100


@dataclass(frozen=True)
class Fleet:
    """The settings of each engine that need a restart. Loads with an equal fleet share its processes."""

    cache_tokens: int
    step_tokens: int
    # The most requests that run at once. A load needs more clients than this to fill an engine.
    slots: int = 16
    engines: int = 4
    has_events: bool = True
    # Whether the engines compute a real model. Otherwise they sleep.
    has_model: bool = False

    @property
    def blocks(self):
        return self.cache_tokens // BLOCK_SIZE

    @property
    def longest_request(self):
        return self.cache_tokens * 3 // 4

    def start(self):
        """Returns the engines when they are ready."""
        tools.FASTOKENS.install()
        flags = [
            *("--num-gpu-blocks-override", self.blocks),
            *("--max-model-len", self.longest_request),
            *("--max-num-batched-tokens", self.step_tokens),
            *("--max-num-seqs", self.slots),
        ]
        env = {"VLLM_ALLOW_LONG_MAX_MODEL_LEN": 1} | FASTOKENS_ENV
        # llm-d reads the model's name from the topic.
        publisher = {"buffer_steps": REPLAY_STEPS, "topic": f"kv@engine@{MODEL}"}
        events = {"has_events": self.has_events, "events": publisher}
        kind = VllmWithModel if self.has_model else Vllm
        engines = [kind(*flags, **events, env=env) for _ in range(self.engines)]
        for engine in engines:
            engine.wait_until_ready()
            # The first request of an engine is slow.
            ask_briefly(engine.address)
        return engines


def set_speed(engines, step_seconds, token_seconds):
    """Lets a step of each engine take `step_seconds`, plus `token_seconds` for each of its tokens."""
    for engine in engines:
        engine.set_step_seconds(step_seconds)
        engine.set_token_seconds(token_seconds)


@dataclass(frozen=True)
class Load:
    """Each client sends a request, reads the answer, and pauses. Lengths are in tokens, and a pair is a range."""

    # All conversations share it.
    system_prompt: int
    first_message: tuple
    later_messages: tuple
    turns: tuple
    answer: tuple = (8, 8)
    clients: int = 16
    requests_per_client: int = 14
    pause_seconds: tuple = (1, 4)
    fleet: Fleet = Fleet(cache_tokens=32_768, step_tokens=2048)
    # A step of an engine takes `step_seconds`, plus its tokens at this speed.
    tokens_per_second: int = 4000
    step_seconds: float = 0.025

    def set_speed(self, engines):
        set_speed(engines, self.step_seconds, 1 / self.tokens_per_second)

    def requests(self, seed, script):
        """Yields a client's requests as the number of the conversation and its messages. The client appends each answer."""
        system_prompt = message("system", self.system_prompt, random.Random(seed))
        for conversation in count():
            messages = [system_prompt]
            for turn in range(script.randint(*self.turns)):
                lengths = self.later_messages if turn else self.first_message
                messages.append(message("user", script.randint(*lengths), script))
                yield conversation, messages


@dataclass(frozen=True, kw_only=True)
class SharedDocuments(Load):
    """Single questions about documents that all clients share. `system_prompt` has a length for each application,
    `first_message` is a document, and `later_messages` is a question."""

    documents_per_application: int

    def requests(self, seed, script):
        texts = random.Random(seed)
        prefixes = []
        for length in self.system_prompt:
            system_prompt = message("system", length, texts)
            for _ in range(self.documents_per_application):
                document = message("user", texts.randint(*self.first_message), texts)
                prefixes.append([system_prompt, document])
        for conversation in count():
            question = message("user", script.randint(*self.later_messages), script)
            yield conversation, [*script.choice(prefixes), question]


LOADS = {
    "agents": Load(
        system_prompt=4000,
        first_message=(1000, 3000),
        later_messages=(100, 700),
        turns=(6, 12),
    ),
    "documents": Load(
        system_prompt=200,
        first_message=(500, 9000),
        later_messages=(30, 120),
        turns=(2, 6),
    ),
    "long prompts": Load(
        system_prompt=20_000,
        first_message=(30_000, 40_000),
        later_messages=(200, 1500),
        turns=(3, 8),
        clients=8,
        requests_per_client=6,
        pause_seconds=(2, 6),
        fleet=Fleet(cache_tokens=131_072, step_tokens=8192),
        tokens_per_second=16_000,
    ),
    # An answer takes about 10 s and a pause 2.5 s, so the clients need 61 of the fleet's 64 slots on average.
    # The slow step keeps the streams at 1,100 chunks a second, which two cores can forward.
    "long answers": Load(
        system_prompt=4000,
        first_message=(50, 300),
        later_messages=(30, 120),
        turns=(1, 3),
        answer=(100, 250),
        clients=76,
        requests_per_client=4,
        step_seconds=0.05,
    ),
    # An engine computes a few hundred tokens a second.
    "real model": Load(
        system_prompt=300,
        first_message=(300, 600),
        later_messages=(10, 30),
        turns=(5, 5),
        answer=(3, 3),
        clients=6,
        requests_per_client=10,
        pause_seconds=(1, 3),
        fleet=Fleet(cache_tokens=4096, step_tokens=128, engines=2, has_model=True),
    ),
}
LOADS["agents without events"] = replace(
    LOADS["agents"], fleet=replace(LOADS["agents"].fleet, has_events=False)
)


@dataclass(frozen=True)
class Answer:
    """Times are those of `time.monotonic`."""

    text: str
    sent: float
    first_token: float
    ended: float
    # How often the request was refused and sent again. `sent` is the time of its first attempt.
    refusals: int
    prompt_tokens: int
    # None if the router does not pass it on.
    cached_tokens: int | None


def hit_rate(answers):
    """Returns the share of the prompts' tokens that were cached."""
    cached = sum(answer.cached_tokens for answer in answers)
    return cached / sum(answer.prompt_tokens for answer in answers)


class Refused(Exception):
    """A router has answered with status 429, or with that error in a stream."""


def ask(address, messages, answer_tokens, headers=None):
    """Streams a chat's answer, and retries refusals.

    A failed or short answer ends the benchmark, because it would count as a fast one.
    """
    body = {
        "model": MODEL,
        "messages": messages,
        "max_tokens": answer_tokens,
        "stream": True,
        "stream_options": {"include_usage": True},
    }
    sent = time.monotonic()
    for refusals in count():
        try:
            text, first_token, usage = read_stream(address, body, headers)
        except Refused:
            time.sleep(RETRY_SECONDS)
            continue
        assert usage["completion_tokens"] == answer_tokens, f"cut short: {text!r}"
        details = usage.get("prompt_tokens_details") or {}
        tokens = usage["prompt_tokens"], details.get("cached_tokens")
        return Answer(text, sent, first_token, time.monotonic(), refusals, *tokens)


def read_stream(address, body, headers):
    """Returns the text of an answer, the time of its first token, and its field `usage`."""
    pieces = []
    first_token = None
    usage = {}
    with web.send(address, CHAT, body, headers, timeout=SILENCE_SECONDS) as response:
        if response.status == 429:
            raise Refused
        assert response.status == 200, response.read()
        for chunk in chunks_of(response):
            usage = chunk.get("usage") or usage
            deltas = [choice["delta"] for choice in chunk["choices"]]
            # A router may send a chunk without text before the engine has a token.
            if piece := "".join(delta.get("content") or "" for delta in deltas):
                first_token = first_token or time.monotonic()
                pieces.append(piece)
    return "".join(pieces), first_token, usage


def chunks_of(response):
    for line in response:
        if not line.startswith(b"data: {"):
            continue
        chunk = json.loads(line.removeprefix(b"data: "))
        if chunk.get("error", {}).get("code") == 429:
            raise Refused
        assert "choices" in chunk, chunk
        yield chunk


def message(role, tokens, source):
    return {"role": role, "content": " ".join(source.choices(WORDS, k=tokens))}


def ask_briefly(address):
    """Sends a short request that shares no text with another."""
    ask(address, [message("user", 100, random)], answer_tokens=8)


class Client:
    """Holds one conversation after the other. Its texts and pauses depend only on the seed and on its number."""

    def __init__(self, load, seed, number):
        self._load = load
        self._name = f"{seed}-{number}"
        self._script = random.Random(f"{seed} {number}")
        self._requests = load.requests(seed, self._script)

    def ask(self, address, headers_for):
        """Sends the next request. `headers_for` returns its headers, from its session id and its messages."""
        conversation, messages = next(self._requests)
        headers = headers_for(f"{self._name}-{conversation}", messages)
        answer_tokens = self._script.randint(*self._load.answer)
        answer = ask(address, messages, answer_tokens, headers)
        messages.append({"role": "assistant", "content": answer.text})
        return answer

    def wait_for_start(self, ramp_seconds):
        time.sleep(self._script.uniform(0, ramp_seconds))

    def pause(self):
        time.sleep(self._script.uniform(*self._load.pause_seconds))


def converse(addresses, load, seed, number, names_sessions):
    """Returns the answers to one client."""

    def headers_for(session, _messages):
        return {"x-session-id": session} if names_sessions else {}

    client = Client(load, seed, number)
    replicas = random.Random(number)
    answers = []
    client.wait_for_start(RAMP_SECONDS)
    while True:
        answers.append(client.ask(replicas.choice(addresses), headers_for))
        if len(answers) == load.requests_per_client:
            return answers
        client.pause()


def play(addresses, load, seed, names_sessions=False):
    """Returns the answers to all clients. Each request goes to a random one of `addresses`.

    With `names_sessions`, each conversation has its own `x-session-id`.
    """
    with ThreadPoolExecutor(load.clients) as pool:
        clients = [
            pool.submit(converse, addresses, load, seed, client, names_sessions)
            for client in range(load.clients)
        ]
        return [answer for client in clients for answer in client.result()]
