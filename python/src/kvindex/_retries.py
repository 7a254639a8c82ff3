"""Retries of calls that failed because a node became unavailable, limited by a budget.

gRPC's own `retryPolicy` is not used: with it, in gRPC 1.85, a call waits for its deadline when its connection is lost.
"""

from __future__ import annotations

import threading
import time
from typing import Optional

import grpc

#: Maximum attempts of a call.
ATTEMPTS = 3
#: Budget added by each call: one retry for every ten calls.
_SHARE = 0.1
#: Initial and maximum budget, in retries.
_RESERVE = 10.0


class Retries:
    """A token bucket: calls fill it, retries empty it."""

    def __init__(self) -> None:
        self._left = _RESERVE
        self._lock = threading.Lock()

    def earn(self) -> None:
        """Records a call."""
        with self._lock:
            self._left = min(self._left + _SHARE, _RESERVE)

    def may_retry(self, error: grpc.RpcError, attempt: int, until: float) -> bool:
        """Returns whether the call may be retried, and if so takes the retry from the budget."""
        code: Optional[grpc.StatusCode] = (
            error.code() if hasattr(error, "code") else None
        )
        if (
            code is not grpc.StatusCode.UNAVAILABLE
            or attempt >= ATTEMPTS
            or time.monotonic() >= until
        ):
            return False
        with self._lock:
            if self._left < 1.0:
                return False
            self._left -= 1.0
            return True
