"""Scheduling, shared by both clients: the messages of a call, and the reports about its request."""

from __future__ import annotations

import contextlib
import secrets
import threading
import time
from typing import Any, Iterable, Optional, Union

import grpc

from . import _calls
from ._answer import CallError, Unknown, unknown
from ._settings import Settings, Token
from .v1 import query_pb2, schedule_pb2

#: Worker ids, addresses, or sets of them with a rank or a role.
Candidates = Iterable[Union[str, schedule_pb2.CandidateSet]]

#: A node answers for a held request at this interval. Without an answer within the timeout, it counts as frozen.
_HEARTBEAT_MS = 250
_TIMEOUT_S = 0.5
_DEFAULT_MAX_HOLD_MS = 30_000
#: Open requests are reported again at this interval. That renews their leases, and informs a node that takes over.
_RENEW_S = 1.0
_LEASE_MS = 3000
_PAUSE_S = 0.005
_BATCH = 512


class Reporter:
    """Sends the states of requests from a thread, which starts with the first request."""

    def __init__(self, settings: Settings, token: Token) -> None:
        self._settings = settings
        self._token = token
        self._open: dict[int, schedule_pb2.Progress] = {}
        self._changed: dict[int, schedule_pb2.Progress] = {}
        self._condition = threading.Condition()
        self._started = self._closed = False

    def report(
        self, progress: schedule_pb2.Progress, *, is_open: bool, is_news: bool = True
    ) -> None:
        request_id = progress.reservation.request_id
        with self._condition:
            if self._closed:
                return
            self._open.pop(request_id, None)
            if is_open:
                self._open[request_id] = progress
            if is_news:
                self._changed[request_id] = progress
                self._condition.notify()
            if not self._started:
                self._started = True
                threading.Thread(
                    target=self._run, name="kvindex-reports", daemon=True
                ).start()

    def close(self) -> None:
        with self._condition:
            self._closed = True
            self._condition.notify()

    def _run(self) -> None:
        call = _calls.REPORT_PROGRESS
        renew_at = time.monotonic() + _RENEW_S
        is_last = False
        with self._settings.channel() as channel:
            send = channel.unary_unary(call.path, call.serialize, call.parse)
            while not is_last:
                with self._condition:
                    self._condition.wait_for(
                        lambda: self._changed or self._closed,
                        renew_at - time.monotonic(),
                    )
                    if time.monotonic() >= renew_at:
                        renew_at = time.monotonic() + _RENEW_S
                        self._changed.update(self._open)
                    due = list(self._changed.values())
                    self._changed = {}
                    is_last = self._closed
                # After an error, the next renewal or the end of the lease does the work.
                with contextlib.suppress(grpc.RpcError):
                    for start in range(0, len(due), _BATCH):
                        batch = schedule_pb2.ReportProgressRequest(
                            requests=due[start : start + _BATCH]
                        )
                        try:
                            send(
                                batch,
                                timeout=_TIMEOUT_S,
                                metadata=self._token.metadata(),
                            )
                        except grpc.RpcError:
                            # The channel takes the next node.
                            send(
                                batch,
                                timeout=_TIMEOUT_S,
                                metadata=self._token.metadata(),
                            )
                time.sleep(_PAUSE_S)


class Reservation:
    """A scheduled request. It counts as load until the end of its `with` block, or until `end`, `cancel` or `fail`.

    False if no node has chosen an engine: choose one yourself then, and `announce` it. No method waits.
    """

    def __init__(self, reporter: Reporter) -> None:
        #: The engines and the reason; empty if no node has chosen.
        self.choice = schedule_pb2.ScheduleResponse()
        #: Why no node has chosen.
        self.unknown: Optional[Unknown] = None
        self._reporter = reporter
        self._began = time.monotonic()
        self._record: Optional[schedule_pb2.Reservation] = None
        self._first_token_ms: Optional[float] = None

    @property
    def engine(self) -> schedule_pb2.ScheduledEngine:
        """The engine that computes the prompt."""
        return self.choice.engine

    def first_token(self) -> None:
        """Reports that the first token of a streamed response has just arrived. Further calls do nothing."""
        if self._first_token_ms is None:
            self._first_token_ms = self._elapsed_ms()
            self.prefilled()

    def prefilled(self) -> None:
        """Reports that the prefill engine of a pair has just answered."""
        self._report("prefilled", is_open=True)

    def end(self, cached_tokens: Optional[int] = None, output_tokens: int = 0) -> None:
        """Ends the request, with its response's `cached_tokens` for `hits` and its number of generated tokens."""
        token_ms = None
        if self._first_token_ms is not None and output_tokens > 1:
            token_ms = (self._elapsed_ms() - self._first_token_ms) / (output_tokens - 1)
        self._report("ended", cached_tokens=cached_tokens, token_ms=token_ms)

    def cancel(self) -> None:
        """Ends a request that was not sent, or that the engine refused for the request's own fault."""
        self._report("cancelled")

    def fail(self) -> None:
        """Ends a request that failed because of its engine. The scheduler avoids that engine for a few seconds."""
        self._report("failed")

    def __bool__(self) -> bool:
        return self.choice.HasField("engine")

    def __enter__(self) -> Reservation:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        self._report("ended" if error_type is None else "cancelled")

    def __del__(self) -> None:
        # A forgotten request must not be renewed for ever.
        self.end()

    def _elapsed_ms(self) -> float:
        return 1000 * (time.monotonic() - self._began)

    def _report(self, state: str, *, is_open: bool = False, **more: Any) -> None:
        record = self._record
        first_token_ms = self._first_token_ms
        if record is not None:
            self._record = record if is_open else None
            name = f"PROGRESS_STATE_{state.upper()}"
            progress = schedule_pb2.Progress(
                reservation=record, state=name, first_token_ms=first_token_ms, **more
            )
            self._reporter.report(
                progress, is_open=is_open, is_news=state != "sent" or not self
            )


def _new_lease() -> dict[str, Any]:
    return {"request_id": secrets.randbits(64) or 1, "lease_ms": _LEASE_MS}


def _candidate_sets(candidates: Candidates) -> list[schedule_pb2.CandidateSet]:
    given = list(candidates)
    names = [it for it in given if isinstance(it, str)]
    sets = [it for it in given if not isinstance(it, str)]
    return [*sets, schedule_pb2.CandidateSet(names=names)] if names else sets


def announce(reporter: Reporter, **fields: Any) -> Reservation:
    reservation = Reservation(reporter)
    reservation._record = schedule_pb2.Reservation(**_new_lease(), **fields)
    reservation._report("sent", is_open=True)
    return reservation


class ScheduleCall:
    """The calls for one request. A client sends `request` until `receive` returns true, within a `with` block."""

    def __init__(self, reporter: Reporter, timeout: float) -> None:
        self.reservation = Reservation(reporter)
        self.timeout = timeout
        # A heartbeat may be as late as any routing call.
        self._heartbeat_timeout = max(_TIMEOUT_S, _HEARTBEAT_MS / 1000 + timeout)

    def begin(
        self, prompt: query_pb2.Prompt, candidates: Candidates, more: dict[str, Any]
    ) -> None:
        named = _candidate_sets(candidates)
        own = _new_lease()
        self._max_hold_ms = more.setdefault("max_hold_ms", _DEFAULT_MAX_HOLD_MS)
        self.request = schedule_pb2.ScheduleRequest(
            prompt=prompt, candidates=named, wait_ms=0, **own, **more
        )
        self.reservation._record = schedule_pb2.Reservation(
            model=prompt.model, tenant=prompt.tenant, **own
        )

    def receive(self, response: schedule_pb2.ScheduleResponse) -> bool:
        if response.HasField("engine"):
            self.reservation.choice = response
            self.reservation._record = response.reservation
            self.reservation._report("sent", is_open=True)
            return True
        left_ms = int(self._max_hold_ms - self.reservation._elapsed_ms())
        if left_ms < -1000 * self._heartbeat_timeout:
            raise CallError(
                "deadline_exceeded",
                "the node holds the request for longer than max_hold_ms",
                retryable=False,
            )
        self.request.wait_ms = _HEARTBEAT_MS
        self.request.max_hold_ms = max(left_ms, 0)
        self.request.skip_hits = True
        self.timeout = self._heartbeat_timeout
        return False

    def __enter__(self) -> ScheduleCall:
        return self

    def __exit__(self, _: object, error: Optional[BaseException], *__: object) -> bool:
        """Gives up the request's place after an error or a cancellation. Only the cancellation is raised."""
        if error is not None:
            self.reservation.cancel()
        if isinstance(error, Exception):
            self.reservation.unknown = unknown(error)
        return isinstance(error, Exception)
