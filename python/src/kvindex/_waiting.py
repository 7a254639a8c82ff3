"""Waits for the decisions about requests in the scheduler's queue, for both clients.

A node puts a client's waiting requests for one model on a *wait list*. One thread polls each list, so a waiting request
has no call of its own, and its prompt is not sent again.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections import deque
from concurrent.futures import Future
from typing import Any, Callable, NamedTuple, Optional

import grpc

from . import _calls, v1
from ._answer import CallError, closed
from ._channels import Channel
from ._settings import Settings, Token

#: A node answers a poll after this time at the latest.
_POLL_S = 0.25
#: A poll may be this late, or as late as a routing call. Then its node counts as frozen, and the next one is asked.
_MIN_POLL_MARGIN_S = 0.25
#: After polls have failed for this long, the list counts as lost. That is enough to pass two frozen nodes.
_GIVE_UP_S = 1.5
#: Pause after a failed poll or a lost list, so that a node with a lasting fault is not called in a loop.
_RETRY_PAUSE_S = 0.05
#: Number of remembered requests whose callers have left. The reservation of an older one ends with its lease.
_MAX_ABANDONED = 4096


class ListName(NamedTuple):
    tenant: str
    model: str
    wait_list_id: int


class WaitLists:
    """The waiting requests of a client.

    The future of a request gets its decision, or `None` if its list is lost and it must be submitted again.
    """

    def __init__(
        self,
        settings: Settings,
        token: Token,
        cancel: Callable[[v1.RoutedRequest], None],
    ) -> None:
        self.client_id = secrets.randbits(64) or 1
        self._settings = settings
        self._token = token
        self._cancel = cancel
        #: If the cancellation of one of these is lost, the polls keep its request alive.
        self._abandoned: deque[int] = deque(maxlen=_MAX_ABANDONED)
        self._lock = threading.Lock()
        self._futures: dict[int, Future[Optional[v1.ScheduleResponse]]] = {}
        #: The ids of the requests on each list. A list is here as long as its thread runs.
        self._lists: dict[ListName, set[int]] = {}
        self._channel: Optional[Channel] = None
        self._closed = False

    def expect(self, request_id: int) -> Future[Optional[v1.ScheduleResponse]]:
        """Call this before `Schedule`, because a running poll may bring the decision before that call returns."""
        future: Future[Optional[v1.ScheduleResponse]] = Future()
        # From now on, only this class can end it.
        future.set_running_or_notify_cancel()
        with self._lock:
            self._futures[request_id] = future
        return future

    def join(self, request_id: int, name: ListName) -> None:
        """Records the list of a request that waits, and polls that list."""
        with self._lock:
            if self._closed:
                raise closed()
            if request_id not in self._futures:
                return
            if self._channel is None:
                self._channel = Channel(self._settings, self._token)
            if name not in self._lists:
                threading.Thread(
                    target=self._poll,
                    args=(self._channel, name),
                    name="kvindex-decisions",
                    daemon=True,
                ).start()
            self._lists.setdefault(name, set()).add(request_id)

    def leave(self, request_id: int) -> Optional[Future[Optional[v1.ScheduleResponse]]]:
        """Forgets a request. Returns its future, unless the request has left before."""
        with self._lock:
            for members in self._lists.values():
                members.discard(request_id)
            return self._futures.pop(request_id, None)

    def abandon(self, request_id: int) -> None:
        """Records that a request is cancelled, so that a later decision about it is cancelled too."""
        with self._lock:
            self._abandoned.append(request_id)

    def close(self) -> None:
        with self._lock:
            self._closed = True
            futures = list(self._futures.values())
            self._futures.clear()
        for future in futures:
            future.set_exception(closed())
        if self._channel is not None:
            self._channel.close()

    def _poll(self, channel: Channel, name: ListName) -> None:
        request = v1.PollDecisionsRequest(client_id=self.client_id, **name._asdict())
        while not self._end_if_empty(name):
            response = self._next_response(channel, request)
            for decision in response.decisions:
                request.acknowledged = max(request.acknowledged, decision.number)
                self._deliver(decision)
            if response.lost:
                time.sleep(_RETRY_PAUSE_S)
                self._lose(name)

    def _end_if_empty(self, name: ListName) -> bool:
        with self._lock:
            if self._lists[name] and not self._closed:
                return False
            del self._lists[name]
            return True

    def _next_response(self, channel: Channel, request: Any) -> Any:
        timeout = _POLL_S + max(_MIN_POLL_MARGIN_S, self._settings.routing_timeout)
        give_up_at = time.monotonic() + _GIVE_UP_S
        while not self._closed and time.monotonic() < give_up_at:
            try:
                return channel.call(_calls.POLL_DECISIONS, request, timeout)
            except (grpc.RpcError, ValueError):  # ValueError: the channel is closed
                time.sleep(_RETRY_PAUSE_S)
        # If the fault lasts, the next `Schedule` call reports it.
        return v1.PollDecisionsResponse(lost=True)

    def _deliver(self, decision: v1.WaitDecision) -> None:
        future = self.leave(decision.request_id)
        if future is None:
            with self._lock:
                is_abandoned = decision.request_id in self._abandoned
            if is_abandoned and decision.response.plan:
                self._cancel(decision.response.reservation)
            return
        if decision.HasField("response"):
            future.set_result(decision.response)
        else:
            message = "all engines of the request have gone while it waited"
            future.set_exception(
                CallError("failed_precondition", message, retryable=False)
            )

    def _lose(self, name: ListName) -> None:
        with self._lock:
            members = list(self._lists[name])
        for request_id in members:
            future = self.leave(request_id)
            if future is not None:
                future.set_result(None)
