"""The fleets of `cost.py`: engines of plain and hybrid models, their events, and the matches that they would serve.

The events have the form of the recordings `hybrid-swa-v0.35.0` and `hybrid-mamba-v0.35.0`. With its default settings,
vLLM announces every block of full attention. Of the other groups it announces only the blocks that a later request
needs to continue at a *checkpoint*: where two prompts part, or where a prompt ends.

All engines hold prefixes of one shared text. Positions count tokens:

    0            2,048                 fork           fork + 128
    | system prompt | part of a document | own question |
                    ^ checkpoint         ^ checkpoint   ^ checkpoint
"""

import random
import time
from dataclasses import dataclass
from enum import StrEnum

import msgpack

BLOCK_TOKENS = 16
SYSTEM_TOKENS = 2048
# The system prompt and the whole document.
SHARED_TEXT = list(range(3840))
QUESTION_TOKENS = 128
# The largest block of any group, so that all groups have a boundary at each fork.
FORK_STEP_TOKENS = 64
FORKS = range(SYSTEM_TOKENS + FORK_STEP_TOKENS, len(SHARED_TEXT) + 1, FORK_STEP_TOKENS)
# One engine in this many has begun to evict its second request.
EVICTING_EVERY = 5
# Seeded by the position, because all engines give a shared block the same hash.
SHARED_HASHES = [
    random.Random(end).getrandbits(64)
    for end in range(BLOCK_TOKENS, len(SHARED_TEXT) + 1, BLOCK_TOKENS)
]


class Kind(StrEnum):
    """The kind of a KV-cache group, as vLLM's events name it."""

    FULL = "full_attention"
    WINDOW = "sliding_window"
    MAMBA = "mamba"


class Prefixes(StrEnum):
    """Which parts of the shared text the engines of a fleet hold."""

    EQUAL = "equal"
    DIFFERENT = "different"


@dataclass(frozen=True)
class Group:
    kind: Kind
    block_tokens: int = BLOCK_TOKENS
    window_tokens: int | None = None

    def needed(self, length):
        """Returns the ends of the blocks that this group needs to serve a prefix of `length` tokens."""
        reach = {
            Kind.FULL: length,
            Kind.WINDOW: self.window_tokens,
            Kind.MAMBA: self.block_tokens,
        }[self.kind]
        start = max(length - reach, 0)
        return range(start + self.block_tokens, length + 1, self.block_tokens)


@dataclass(frozen=True)
class Model:
    name: str
    groups: tuple[Group, ...]
    media: tuple[str, ...] = ("GPU",)


FULL = Group(Kind.FULL)
PLAIN = Model("plain", (FULL,))
TWO_TIERS = Model("plain, two tiers", (FULL,), media=("GPU", "CPU"))
HYBRIDS = [
    # gpt-oss alternates between both kinds of layers, and Gemma 3 has five layers with a window for each full one.
    Model("window (gpt-oss)", (FULL, Group(Kind.WINDOW, window_tokens=128))),
    Model("windows (Gemma 3)", (FULL, *5 * [Group(Kind.WINDOW, window_tokens=1024)])),
    Model("Mamba", (FULL, Group(Kind.MAMBA, block_tokens=64))),
]


class Engine:
    """One engine's cache, and the events that led to it. `tokens` makes its own question end at that position."""

    def __init__(self, model, number, prefixes, tokens=None):
        self.name = f"engine-{number}"
        self._model = model
        self._events = []
        # For each group, the ends of its blocks.
        self._held = [set() for _ in model.groups]
        is_equal = prefixes == Prefixes.EQUAL
        self._fork = SYSTEM_TOKENS if is_equal else FORKS[number % len(FORKS)]
        end = (
            tokens - tokens % FORK_STEP_TOKENS
            if tokens
            else self._fork + QUESTION_TOKENS
        )
        own = random.Random(self.name)
        self.tokens = SHARED_TEXT[: self._fork] + (end - self._fork) * [10_000 + number]
        self._hashes = SHARED_HASHES[: self._fork // BLOCK_TOKENS]
        self._hashes += [
            own.getrandbits(64) for _ in range(self._fork, end, BLOCK_TOKENS)
        ]

        self._store(0, checkpoints=[SYSTEM_TOKENS])
        self._store(SYSTEM_TOKENS, checkpoints=[self._fork, end])
        if not is_equal and number % EVICTING_EVERY == 0:
            self._evict()

    def _hash(self, block_end):
        return self._hashes[block_end // BLOCK_TOKENS - 1]

    def _announce(self, event):
        self._events += [event | {"medium": medium} for medium in self._model.media]

    def _store(self, start, checkpoints):
        """Computes the tokens from `start` to the last checkpoint. An event has all tokens, also if it omits blocks."""
        for index, group in enumerate(self._model.groups):
            kept = {end for length in checkpoints for end in group.needed(length)}
            new = sorted(kept - self._held[index])
            self._held[index] |= kept
            self._announce(
                {
                    "type": "BlockStored",
                    "block_hashes": [self._hash(end) for end in new],
                    "parent_block_hash": self._hash(start) if start else None,
                    "token_ids": self.tokens[start : checkpoints[-1]],
                    "block_size": group.block_tokens,
                    "extra_keys": len(new) * [None],
                    "group_idx": index,
                    "kv_cache_spec_kind": group.kind,
                    "kv_cache_spec_sliding_window": group.window_tokens,
                }
            )

    def _evict(self):
        """Removes the question from full attention, and the block before the fork from the other groups.

        A hybrid model's match then falls back to an earlier length, although full attention has all blocks.
        """
        for index, group in enumerate(self._model.groups):
            if group.kind == Kind.FULL:
                ends = [end for end in self._held[index] if end > self._fork]
            else:
                ends = [self._fork]
            for end in sorted(ends, reverse=True):
                self._held[index].remove(end)
                self._announce(
                    {
                        "type": "BlockRemoved",
                        "block_hashes": [self._hash(end)],
                        "group_idx": index,
                    }
                )

    def payload(self):
        """Returns all events as one batch in vLLM's format."""
        return msgpack.packb([time.time(), self._events])

    def matched_tokens(self):
        """Returns the longest prefix of the shared text that all groups can serve."""
        groups = list(zip(self._model.groups, self._held, strict=True))
        for length in range(self._fork, 0, -BLOCK_TOKENS):
            if all(
                length % group.block_tokens == 0
                and held.issuperset(group.needed(length))
                for group, held in groups
            ):
                return length
        return 0
