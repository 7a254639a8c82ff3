"""The results of routing calls, and the error of admin calls."""

from __future__ import annotations

import logging
import math
import time
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Mapping, Optional, Sequence, Union

import grpc

from . import v1
from ._enums import enum_name

_log = logging.getLogger("kvindex")

#: Minimum time between two warnings of one kind, in seconds. While the index is down, every request would cause one.
_WARNING_INTERVAL_S = 60.0
_last_warnings: dict[str, float] = {}

#: Where an answer has a match: its rank, its message, and its position in the lists of a `MatchLength`.
_Location = tuple[int, Union[v1.WorkerMatch, v1.MatchLength], int]


@dataclass(frozen=True)
class Known:
    """The index answered."""

    response: v1.MatchResponse

    @property
    def workers(self) -> Sequence[v1.WorkerMatch]:
        """The best matches in detail, 16 by default. Ties go to the lowest ids, so do not choose from these alone."""
        return self.response.workers

    @cached_property
    def lengths(self) -> Mapping[tuple[str, int], v1.MatchLength]:
        """The match of every worker in short form, by worker id and rank."""
        entries = self.response.lengths
        return {
            stream: entry
            for entry in entries
            for stream in zip(entry.worker_ids, entry.dp_ranks)
        }

    def length(
        self, name: str, dp_rank: Optional[int] = None
    ) -> Optional[v1.MatchLength]:
        """Like `worker`, but returns the entry of `lengths` that lists the worker.

        It builds no message, so use it to compare all engines of a large fleet.
        """
        longest = self._longest_by_address
        entry = longest.get(name) or longest.get(_host_and_port(name))
        if entry and dp_rank is None:
            return entry
        for rank, source, _ in self._locations(name):
            if dp_rank in (None, rank) and isinstance(source, v1.MatchLength):
                return source
        return None

    @cached_property
    def _longest_by_address(self) -> Mapping[str, v1.MatchLength]:
        found: dict[str, v1.MatchLength] = {}
        for entry in reversed(self.response.lengths):
            found.update(dict.fromkeys(entry.addresses, entry))
        found.pop("", None)
        return found

    def worker(
        self, name: str, dp_rank: Optional[int] = None
    ) -> Optional[v1.WorkerMatch]:
        """Returns the match of the worker with this address (`host:port` or a base URL) or else this id.

        A worker that has none of the prompt matches 0 tokens. `None` means that the index does not know the worker for
        this model, or that a filter excludes it.

        If several data-parallel ranks or workers share the name, the result is their longest match, and holds only for
        its `dp_rank`. Pass a `dp_rank` to get another. Only the matches in `workers` have labels and all tiers.
        """
        for rank, source, position in self._locations(name):
            if dp_rank in (None, rank):
                return self._row(source, position)
        return None

    def _locations(self, name: str) -> list[_Location]:
        # Addresses come first: a worker's id is often the address of only its first rank.
        by_address = self._by_name.get(("address", _host_and_port(name)), [])
        return by_address + self._by_name.get(("id", name), [])

    @cached_property
    def _by_name(self) -> Mapping[tuple[str, str], list[_Location]]:
        """The matches of each address and id, longest first. A detailed match precedes its short form."""
        found: dict[tuple[str, str], list[_Location]] = {}

        def add(worker_id: str, address: str, location: _Location) -> None:
            found.setdefault(("id", worker_id), []).append(location)
            if address:
                found.setdefault(("address", address), []).append(location)

        for row in self.workers:
            add(row.worker_id, row.address, (row.dp_rank, row, 0))
        for entry in self.response.lengths:
            streams = zip(entry.worker_ids, entry.addresses, entry.dp_ranks)
            for position, (worker_id, address, rank) in enumerate(streams):
                add(worker_id, address, (rank, entry, position))
        return found

    def _row(
        self, source: Union[v1.WorkerMatch, v1.MatchLength], position: int
    ) -> v1.WorkerMatch:
        if isinstance(source, v1.WorkerMatch):
            return source
        block_size = max(source.block_size, 1)
        device_blocks = source.device_tokens // block_size
        device = v1.TierMatch(
            tier="device",
            blocks=device_blocks,
            prefix_blocks=device_blocks,
            prefix_tokens=source.device_tokens,
        )
        return v1.WorkerMatch(
            worker_id=source.worker_ids[position],
            address=source.addresses[position] or None,
            dp_rank=source.dp_ranks[position],
            block_size=source.block_size,
            matched_blocks=source.matched_tokens // block_size,
            matched_tokens=source.matched_tokens,
            uncached_tokens=max(self.response.prompt_tokens - source.matched_tokens, 0),
            tiers=[device],
            trust=v1.Trust(state=source.state, generation=source.generations[position]),
            shows_evictions=source.shows_evictions,
            doubts=source.doubts,
            drained=source.drained,
            sample_id=source.sample_id,
        )

    @property
    def no_match(self) -> Optional[v1.NoMatch]:
        """Why the query cannot match, such as an unknown model. None for hits and for ordinary misses."""
        return self.response.no_match if self.response.HasField("no_match") else None

    @property
    def pool(self) -> Optional[v1.PoolMatch]:
        """The prefix in the model's pool. None unless the query has `pool=True` and the model has a pool."""
        return self.response.pool if self.response.HasField("pool") else None

    def __post_init__(self) -> None:
        # Short prompts and new adapters are part of normal traffic.
        if self.no_match and enum_name(self.no_match, "reason") not in (
            "short_prompt",
            "unknown_adapter",
        ):
            warn("query to kvindex cannot match: %s", self.response.no_match.message)

    def __bool__(self) -> bool:
        return True


@dataclass(frozen=True)
class Unknown:
    """The index did not answer. Route without it."""

    #: gRPC status code in lower case, such as `deadline_exceeded`, `unavailable` or `invalid_argument`.
    code: str
    #: Error message, for logs.
    reason: str

    @property
    def workers(self) -> Sequence[v1.WorkerMatch]:
        """Always empty."""
        return ()

    @property
    def lengths(self) -> Mapping[tuple[str, int], v1.MatchLength]:
        """Always empty."""
        return {}

    def length(
        self, name: str, dp_rank: Optional[int] = None
    ) -> Optional[v1.MatchLength]:
        """Always None."""
        return None

    def worker(
        self, name: str, dp_rank: Optional[int] = None
    ) -> Optional[v1.WorkerMatch]:
        """Always None."""
        return None

    @property
    def no_match(self) -> None:
        """Always None."""

    @property
    def pool(self) -> None:
        """Always None."""

    def __post_init__(self) -> None:
        warn("no answer from kvindex; routing without it: %s", self.reason)

    def __bool__(self) -> bool:
        return False


#: The result of a routing call.
Answer = Union[Known, Unknown]

_RETRYABLE = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.ABORTED,
    grpc.StatusCode.DEADLINE_EXCEEDED,
)


class CallError(Exception):
    """A failed admin call, or any call that the node has refused as invalid. Arguments that cannot be sent raise Python's
    own exceptions instead, such as `TypeError`."""

    def __init__(self, code: str, message: str, *, retryable: bool) -> None:
        super().__init__(f"{code}: {message}")
        #: gRPC status code in lower case, such as `not_found`.
        self.code = code
        #: Error message. Starts with the invalid field, if there is one.
        self.message = message
        #: Whether the same call may succeed later: the node was unreachable or overloaded.
        self.retryable = retryable


def closed() -> CallError:
    """Returns the error for calls of a closed client."""
    return CallError("cancelled", "the client is closed", retryable=False)


def call_error(error: Exception) -> CallError:
    """Converts an exception to the error of an admin call."""
    code, message = _parts(error)
    return CallError(
        _word(code), message, retryable=code in _RETRYABLE or _is_overload(error)
    )


def _host_and_port(name: str) -> str:
    """Returns `host:port` for a base URL such as `https://host/v1`, as a node stores it."""
    scheme, _, authority = name.rstrip("/").removesuffix("/v1").rpartition("://")
    if not scheme or (":" in authority and not authority.endswith("]")):
        return authority
    return f"{authority}:{443 if scheme == 'https' else 80}"


def _is_overload(error: Exception) -> bool:
    """Overload and an oversized request have the same code, but only overload comes with a time to retry."""
    metadata: Any = getattr(error, "trailing_metadata", tuple)() or ()
    return any(key == "retry-after" for key, _ in metadata)


def unknown(error: Exception) -> Unknown:
    """Converts the exception of a routing call to its result. Raises `CallError` if the node has found a mistake in
    the call, because no later call would work either."""
    failed = error if isinstance(error, CallError) else call_error(error)
    if failed.code == "invalid_argument":
        raise failed
    return Unknown(failed.code, failed.message)


def from_result(result: v1.MatchResult) -> Answer:
    """Converts one result of a batch."""
    if result.HasField("response"):
        return Known(result.response)
    return Unknown(result.error.code or "unknown", result.error.message)


def warn(text: str, reason: str) -> None:
    """Logs the first event of a kind as a warning, later ones at most once a minute."""
    now = time.monotonic()
    is_due = now - _last_warnings.get(text, -math.inf) >= _WARNING_INTERVAL_S
    if is_due:
        _last_warnings[text] = now
    _log.log(logging.WARNING if is_due else logging.DEBUG, text, reason)


def _parts(error: Exception) -> tuple[Any, str]:
    if isinstance(error, grpc.RpcError) and hasattr(error, "code"):
        return error.code(), getattr(error, "details", lambda: "")() or ""
    return grpc.StatusCode.UNKNOWN, f"{type(error).__name__}: {error}"


def _word(code: Any) -> str:
    return str(code.name).lower() if isinstance(code, grpc.StatusCode) else "unknown"
