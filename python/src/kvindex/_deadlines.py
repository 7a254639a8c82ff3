"""The deadlines of calls. A gRPC channel connects at its first call, which can take longer than a routing call may."""

from __future__ import annotations

import time
from contextlib import contextmanager
from typing import Iterator, Union

from . import v1

#: A routing call may take this share of the time that an engine needs for the whole prompt.
_PREFILL_SHARE = 0.25
#: Applies unless a node has reported the model's speed: that of a mid-sized model on one GPU.
_DEFAULT_TOKENS_PER_S = 20_000
#: A node that has not answered within this time counts as frozen.
MAX_TIMEOUT_S = 0.5

#: Further time for a new client's calls, in seconds. It covers a DNS lookup and a TLS handshake on a busy machine.
_CONNECT_S = 1.0


def token_count(request: Union[v1.MatchRequest, v1.ScheduleRequest]) -> int:
    prompt = request.prompt
    token_ids = len(prompt.token_ids) + len(prompt.token_ids_le) // 4
    blocks = len(prompt.sequence_hashes) + len(prompt.engine_block_hashes)
    return max(request.total_tokens, token_ids + blocks * prompt.block_size)


def prefill_timeout(tokens: int, tokens_per_s: int = 0) -> float:
    """Returns the seconds that an answer is worth waiting for. They grow with the prefill time that it can save."""
    prefill_s = tokens / (tokens_per_s or _DEFAULT_TOKENS_PER_S)
    return min(_PREFILL_SHARE * prefill_s, MAX_TIMEOUT_S)


class Deadlines:
    """Gives calls more time until the first one has ended. So a node that is down causes this delay only once."""

    def __init__(self) -> None:
        self._connect_s = _CONNECT_S

    @contextmanager
    def for_call(self, timeout: float) -> Iterator[float]:
        """Yields the deadline of a call, on the clock `time.monotonic`."""
        try:
            yield time.monotonic() + timeout + self._connect_s
        finally:
            self._connect_s = 0.0
