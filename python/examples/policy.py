"""Chooses an engine by prefix match and load. docs/use/route-by-match.md explains each rule."""

import random
import time
from dataclasses import dataclass, field

from kvindex import v1

# The cost of a request whose prompt is fully cached, in tokens.
BASE_TOKENS = 100


@dataclass
class Engine:
    """What the router itself knows about an engine."""

    address: str
    in_flight: int = 0  # requests that were sent and have not ended
    passed_over: int = 0  # requests that went to other engines since its last one
    drained: bool = False  # as of the last answer that listed the engine
    cooldown_until: float = 0  # set after a failure, by time.monotonic()


@dataclass
class Turn:
    """The previous request of a conversation."""

    address: str
    tokens: int
    ended: float = field(default_factory=time.monotonic)


def choose(engines, answer, tokens, last_turn=None):
    """Returns the engine for a prompt of `tokens` tokens.

    `answer` is the result of `match`, or None if the prompt could not be tokenized.
    """

    def rank(engine):
        cached = 0
        shows_evictions = False
        if answer is not None and (match := answer.length(engine.address)):
            engine.drained = match.drained
            cached = match.matched_tokens
            shows_evictions = match.shows_evictions
            # The engine may have evicted these blocks, or restarted.
            if match.state == v1.TRUST_STATE_SUSPECT:
                cached //= 2

        # The index may have missed the last turn, or may not show it yet.
        if last_turn and last_turn.address == engine.address:
            is_recent = time.monotonic() < last_turn.ended + 1
            if is_recent or not shows_evictions:
                cached = max(cached, last_turn.tokens)

        # A prefill delays this request and all others at the engine.
        uncached = max(tokens - cached, 0)
        cost = (uncached + BASE_TOKENS) * (engine.in_flight + 1)
        # Jitter spreads requests over engines whose costs are nearly equal.
        cost *= random.uniform(1, 1.25)
        # An engine that gets no requests becomes cheaper, so that a new one is warmed.
        missed_rounds = engine.passed_over / len(engines)
        cost /= max(missed_rounds - 1, 1)

        # Drained and failing engines are the last resort.
        is_failing = time.monotonic() < engine.cooldown_until
        return engine.drained, is_failing, cost

    chosen = min(engines, key=rank)
    for engine in engines:
        engine.passed_over = 0 if engine is chosen else engine.passed_over + 1
    return chosen
