"""Compares kvindex's predictions and hit rates with what real engines report."""

import contextlib
import random
import re
import threading
from dataclasses import dataclass

import zmq

from rig import requests, web
from rig.engines import ADAPTER, BLOCK_SIZE, MODEL
from rig.processes import ports, until

# No two markers of a run are equal.
markers = random.Random(0)


@dataclass
class Outcome:
    predicted: int
    cached: int
    response: str


class Observer:
    """Sends requests to an engine, and asks a node what the engine has cached."""

    def __init__(self, engine, node):
        self.engine = engine
        self.node = node

    def send(self, path, body, rank=0):
        return web.call(self.engine.address, path, body, headers=self.rank_header(rank))

    def rank_header(self, rank):
        return {"x-data-parallel-rank": rank} if self.engine.ranks > 1 else {}

    def match(self, tokens, rank=0, **prompt):
        """Returns the node's row for a rank. It has none before the rank's first event."""
        rows = self.node.match(MODEL, tokens, skip_hits=True, **prompt)
        own = (
            row
            for row in rows
            if (row["worker_id"], row["dp_rank"]) == (self.engine.worker_id, rank)
        )
        return next(own, {"matched_tokens": 0})

    def send_marker(self, rank=0):
        """Makes the engine store one new block, and returns a condition: the node has that block."""
        tokens = markers.choices(range(100, 4000), k=BLOCK_SIZE + 1)
        self.send(*requests.completion(tokens, max_tokens=1), rank)
        return lambda: self.match(tokens, rank)["matched_tokens"] > 0

    def wait_for_subscription(self):
        """Without a replay socket, events are lost until the subscription has reached the engine."""
        sent = []
        until(
            "an event arrives",
            lambda: (
                any(arrived() for arrived in sent) or sent.append(self.send_marker())
            ),
        )

    def catch_up(self, rank=0):
        """Waits until the node has applied all events of earlier requests. They arrive before those of a marker."""
        until("the node has the engine's last event", self.send_marker(rank))

    def predict(self, path, body, rank=0):
        """Returns the match of a request, by the token ids that the engine computes for it."""
        identity = {
            "cache_salt": body.get("cache_salt"),
            "lora_name": ADAPTER if body.get("model") == ADAPTER else None,
        }
        return self.match(self.engine.token_ids(path, body), rank, **identity)[
            "matched_tokens"
        ]

    def check(self, path, body, rank=0):
        """Predicts a request's hit, and then sends the request."""
        self.catch_up(rank)
        predicted = self.predict(path, body, rank)
        length = len(self.engine.token_ids(path, body))
        response = self.send(path, body, rank)
        return Outcome(
            usable(predicted, length), usable(cached_tokens(response), length), response
        )


def usable(matched_tokens, prompt_tokens):
    """An engine always computes the last token, so a hit ends with the block before it."""
    return min(matched_tokens, (prompt_tokens - 1) // BLOCK_SIZE * BLOCK_SIZE)


def usage(response, field):
    """Returns a count in the text of a whole or streamed response; 0 if it is missing."""
    return max(map(int, re.findall(rf'"{field}": ?(\d+)', response)), default=0)


def cached_tokens(response):
    """Returns the hit in a response of any API."""
    return usage(response, "(?:cached_tokens|cache_read_input_tokens)")


def prompt_tokens(response):
    """Returns the length of the prompt in a response of any API. Messages count it in three parts."""
    last_usage = response[max(response.rfind('"input_tokens"'), 0) :]
    parts = "input_tokens", "cache_read_input_tokens", "cache_creation_input_tokens"
    return usage(response, "prompt_tokens") or sum(
        usage(last_usage, part) for part in parts
    )


def add_to_truth_table(record_property, engine, name, pairs):
    """Adds a row to the table at the end of the run. `pairs` has the predicted and the cached tokens of each request."""
    hits = sum(cached > 0 for _, cached in pairs)
    low = sum(predicted < cached for predicted, cached in pairs)
    high = sum(predicted > cached for predicted, cached in pairs)
    title = f"{engine.kind} {engine.version()}, {name}"
    record_property(
        "truth", (title, len(pairs), hits, len(pairs) - low - high, low, high)
    )


@contextlib.contextmanager
def hits_compared(node, engines, record, figures=("hit_rate", "routed_hit_rate")):
    """Checks that `hits` is within 3 points of the engines' counters, for a new node and the block's requests.

    The headline, `hit_rate`, also counts requests that went straight to an engine before the block. A test that sends
    many of them compares only `routed_hit_rate`.
    """

    def counters():
        return map(
            sum, zip(*(engine.counted_tokens() for engine in engines), strict=True)
        )

    cached_before, total_before = counters()
    yield
    cached, total = counters()
    cached = cached - cached_before
    total = total - total_before
    model = {}

    def agree():
        nonlocal model
        (model,) = node.call("/v1/hits")["models"]
        # Reports follow their responses.
        rates = [model.get(figure) for figure in figures]
        return model["prompt_tokens"] >= 0.9 * total and all(
            rate is not None and abs(rate - cached / total) <= 0.03 for rate in rates
        )

    try:
        until("the hit rates agree", agree)
    except TimeoutError:
        raise AssertionError(
            f"the engines had cached {cached} of {total} tokens; hits: {model}"
        ) from None
    record(
        f"hits {model['routed_hit_rate']:.1%}, the engines' counters {cached / total:.1%} of {total:.0f} tokens"
    )


class LossyRelay:
    """Forwards an engine's event batches to a port of its own, except while `drops` is true."""

    def __init__(self, engine):
        self.port = next(ports)
        self.drops = False
        self.last_seq = -1
        self.context = zmq.Context()
        threading.Thread(
            target=self.forward, args=[engine.event_port], daemon=True
        ).start()

    def forward(self, engine_port):
        with (
            self.context.socket(zmq.SUB) as source,
            self.context.socket(zmq.PUB) as sink,
        ):
            source.subscribe(b"")
            source.connect(f"tcp://127.0.0.1:{engine_port}")
            sink.linger = 0
            sink.bind(f"tcp://127.0.0.1:{self.port}")
            try:
                while True:
                    _topic, seq, _payload = batch = source.recv_multipart()
                    if not self.drops:
                        sink.send_multipart(batch)
                    self.last_seq = int.from_bytes(seq)
            except zmq.ContextTerminated:
                pass

    def close(self):
        self.context.term()
