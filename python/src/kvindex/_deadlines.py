"""The deadlines of calls. A gRPC channel connects at its first call, which can take longer than a routing call may."""

from __future__ import annotations

import time
from contextlib import contextmanager
from typing import Iterator

#: Further time for a new client's calls, in seconds. It covers a DNS lookup and a TLS handshake on a busy machine.
_CONNECT_S = 1.0


class Deadlines:
    """Gives calls more time until the first one has ended. So a node that is down causes this delay only once."""

    def __init__(self) -> None:
        self._connect_s = _CONNECT_S

    @contextmanager
    def of_call(self, timeout: float) -> Iterator[float]:
        """Yields the deadline of a call, on the clock `time.monotonic`."""
        try:
            yield time.monotonic() + timeout + self._connect_s
        finally:
            self._connect_s = 0.0
