"""The results of routing calls, and the error of admin calls."""

from __future__ import annotations

import logging
import math
import time
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Mapping, Optional, Sequence, Union

import grpc

from ._words import word
from .v1 import query_pb2

_log = logging.getLogger("kvindex")

#: Minimum time between two warnings of one kind, in seconds. While the index is down, every request would cause one.
_WARNING_INTERVAL_S = 60.0
_last_warnings: dict[str, float] = {}


@dataclass(frozen=True)
class Known:
    """The index answered."""

    response: query_pb2.MatchResponse

    @property
    def workers(self) -> Sequence[query_pb2.WorkerMatch]:
        """The best workers, best first."""
        return self.response.workers

    @cached_property
    def lengths(self) -> Mapping[tuple[str, int], query_pb2.MatchLength]:
        """The match of every worker in short form, by worker id and rank. Empty unless the query asked for lengths."""
        entries = self.response.lengths
        return {
            stream: entry
            for entry in entries
            for stream in zip(entry.worker_ids, entry.dp_ranks)
        }

    def match_of(self, worker_id: str, dp_rank: int = 0) -> query_pb2.WorkerMatch:
        """Returns a worker's row for `routed` and `served`. Outside `workers`, it has only the length of the match."""
        for row in self.workers:
            if (row.worker_id, row.dp_rank) == (worker_id, dp_rank):
                return row
        length = self.lengths.get((worker_id, dp_rank), query_pb2.MatchLength())
        return query_pb2.WorkerMatch(
            worker_id=worker_id,
            dp_rank=dp_rank,
            matched_tokens=length.matched_tokens,
            sample_id=length.sample_id,
        )

    @property
    def no_match(self) -> Optional[query_pb2.NoMatch]:
        """Why the query cannot match, such as an unknown model. None for hits and for ordinary misses."""
        return self.response.no_match if self.response.HasField("no_match") else None

    @property
    def pool(self) -> Optional[query_pb2.PoolMatch]:
        """The prefix in the model's pool. None unless the query has `pool=True` and the model has a pool."""
        return self.response.pool if self.response.HasField("pool") else None

    def __post_init__(self) -> None:
        # Short prompts and new adapters are part of normal traffic.
        if self.no_match and word(self.no_match, "reason") not in (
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
    def workers(self) -> Sequence[query_pb2.WorkerMatch]:
        """Always empty."""
        return ()

    @property
    def lengths(self) -> Mapping[tuple[str, int], query_pb2.MatchLength]:
        """Always empty."""
        return {}

    def match_of(self, worker_id: str, dp_rank: int = 0) -> query_pb2.WorkerMatch:
        """Returns a row without a match."""
        return query_pb2.WorkerMatch(worker_id=worker_id, dp_rank=dp_rank)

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
    return CallError(_word(code), message, retryable=code in _RETRYABLE)


def unknown(error: Exception) -> Unknown:
    """Converts the exception of a routing call to its result. Raises `CallError` if the node has found a mistake in
    the call, because no later call would work either."""
    failed = error if isinstance(error, CallError) else call_error(error)
    if failed.code == "invalid_argument":
        raise failed
    return Unknown(failed.code, failed.message)


def of_result(result: query_pb2.MatchResult) -> Answer:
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
