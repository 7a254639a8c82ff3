"""Scheduling, shared by both clients: the messages of a call, and the reports about its request."""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Sequence
from contextlib import closing
from typing import Any, Optional, Union

import grpc

from . import _calls, v1
from ._answer import CallError, Unknown, call_error, unknown, warn
from ._channels import Channel
from ._deadlines import MAX_TIMEOUT_S, prefill_timeout, token_count
from ._engine_list import EngineList, Names, candidate_sets
from ._settings import Settings, Token
from ._waiting import ListName, WaitLists

#: The engines that a request may go to; empty means the model's workers.
Candidates = Union[Names, EngineList]

#: The largest age and queue timeout in the protocol.
_MAX_MS = 2**32 - 1
#: Number of nodes that a batch of reports is offered to.
_ATTEMPTS = 2
#: Answers to a batch of reports that another node would give too.
_REFUSALS = ("resource_exhausted", "permission_denied", "invalid_argument")
#: Open requests are reported again at this interval. That renews their leases, and informs a node that takes over.
_RENEW_S = 1.0
_LEASE_MS = 3000
_PAUSE_S = 0.005
_BATCH = 512


class Reporter:
    """Sends all reports of a client from a thread, which starts with the first report."""

    def __init__(self, settings: Settings, token: Token) -> None:
        self._settings = settings
        self._token = token
        self._open: dict[int, v1.RequestReport] = {}
        self._changed: dict[int, v1.RequestReport] = {}
        #: The reports that have no reservation.
        self._others: list[v1.RequestReport] = []
        self._condition = threading.Condition()
        self._started = self._closed = False

    def report(
        self,
        progress: v1.RequestReport,
        *,
        is_open: bool,
        is_news: bool = True,
    ) -> None:
        request_id = progress.request.request_id
        with self._condition:
            if self._closed:
                return
            self._open.pop(request_id, None)
            if is_open:
                self._open[request_id] = progress
            if is_news:
                if request_id:
                    self._changed[request_id] = progress
                else:
                    self._others.append(progress)
                self._condition.notify()
            if not self._started:
                self._started = True
                threading.Thread(
                    target=self._run, name="kvindex-reports", daemon=True
                ).start()

    def cancel(self, record: v1.RoutedRequest) -> None:
        progress = v1.RequestReport(request=record, state="REQUEST_STATE_CANCELLED")
        self.report(progress, is_open=False)

    def close(self) -> None:
        with self._condition:
            self._closed = True
            self._condition.notify()

    def _run(self) -> None:
        renew_at = time.monotonic() + _RENEW_S
        is_last = False
        with closing(Channel(self._settings, self._token)) as channel:
            while not is_last:
                with self._condition:
                    self._condition.wait_for(
                        lambda: self._changed or self._others or self._closed,
                        renew_at - time.monotonic(),
                    )
                    if time.monotonic() >= renew_at:
                        renew_at = time.monotonic() + _RENEW_S
                        self._changed.update(self._open)
                    due = [*self._changed.values(), *self._others]
                    self._others = []
                    self._changed = {}
                    is_last = self._closed
                for start in range(0, len(due), _BATCH):
                    # If no node answers, the next renewal or the end of the lease does the work.
                    if not self._send(channel, due[start : start + _BATCH]):
                        break
                time.sleep(_PAUSE_S)

    def _send(self, channel: Channel, reports: list[v1.RequestReport]) -> bool:
        """Returns whether a node has answered. A node that refuses one batch may accept the next."""
        # The channel takes another node for each attempt.
        for _ in range(_ATTEMPTS):
            batch = v1.ReportRequest(reports=reports)
            try:
                channel.call(_calls.REPORT, batch, MAX_TIMEOUT_S)
                return True
            except grpc.RpcError as error:
                failure = call_error(error)
            if failure.code in _REFUSALS:
                warn("kvindex has refused reports about requests: %s", failure.message)
                return True
            # The first node may have got the batch.
            reports = [_repeatable(one) for one in reports if one.request.request_id]
        return False


def _repeatable(report: v1.RequestReport) -> v1.RequestReport:
    """Returns the part of a report that may reach two nodes. Each node would count the rest."""
    part = v1.RequestReport()
    part.CopyFrom(report)
    part.ClearField("result")
    part.request.ClearField("unmatched")
    return part


# A router's own bugs, and a write to a client that has left. Any client may be able to cause these at will.
_NOT_THE_ENGINE = (
    AssertionError,
    AttributeError,
    LookupError,
    NameError,
    TypeError,
    BrokenPipeError,
)


class Reservation:
    """A scheduled request. It counts as load until the end of its `with` block, or until `end`, `cancel` or `fail`.

    An exception that leaves the block counts as the engine's failure, so call `cancel` first if the fault is the
    request's or its client's. No engine is blamed for the cancellation of a task, for `BrokenPipeError`, or for a
    bug: `AssertionError`, `AttributeError`, `LookupError`, `NameError` or `TypeError`.

    False if no node has chosen an engine: choose one yourself then, and `announce` it. But if `retry_after` is
    set, refuse the request. No method waits.
    """

    def __init__(self, reporter: Reporter) -> None:
        #: The plan and the reason; empty if no node has chosen.
        self.choice = v1.ScheduleResponse()
        #: Why no node has chosen.
        self.unknown: Optional[Unknown] = None
        #: Set if the node has refused the request: the seconds after which a new attempt may succeed.
        self.retry_after: Optional[float] = None
        self._reporter = reporter
        self._output_tokens = 0
        #: The last report, which the reporter repeats while the request is open.
        self._progress = v1.RequestReport()
        self._began = time.monotonic()
        self._record: Optional[v1.RoutedRequest] = None
        self._ttft_ms: Optional[float] = None
        self._cached_tokens: Optional[int] = None
        self._prompt_tokens: Optional[int] = None

    @property
    def plan(self) -> Sequence[v1.PlanStep]:
        """One `serve` step, or a `prefill` and a `decode` step. A `pull` step may come first."""
        return self.choice.plan

    @property
    def engine(self) -> v1.ScheduledEngine:
        """The engine that computes the prompt. Without prefill and decode engines, it also responds."""
        for step in self.plan:
            if step.kind != v1.STEP_KIND_PULL:
                return step.engine
        return v1.ScheduledEngine()

    @property
    def responder(self) -> v1.ScheduledEngine:
        """The engine that generates the response."""
        return self.plan[-1].engine if self else v1.ScheduledEngine()

    def kv_transfer_params(self) -> Optional[dict[str, Any]]:
        """Returns the field `kv_transfer_params` that makes `engine` do the plan's pull; `None` without a pull.

        Only a call with `accepts_pulls=True` gets pulls. Send the field to no other engine. Remove it from your
        clients' requests, because it lets them make an engine connect to any host.
        """
        if not self or not self.plan[0].HasField("pull"):
            return None
        source = self.plan[0].pull
        return {
            "remote_kv_source": {
                "kv_request_id": f"kvindex-{secrets.token_hex(8)}",
                "remote_host": source.host,
                "remote_port": source.port,
            }
        }

    def first_token(self) -> None:
        """Reports that the first token of a streamed response has just arrived. Further calls do nothing."""
        if self._ttft_ms is None:
            self._ttft_ms = self._elapsed_ms()
            self.prefilled()

    def prefilled(self, cached_tokens: Optional[int] = None) -> None:
        """Reports that the prefill engine of a pair has just answered. Its `cached_tokens` outrank those given to
        `end`, because a decode engine may count all tokens as cached."""
        self._learn_cached_tokens(cached_tokens)
        self._report("prefilled", is_open=True)

    def set_output_tokens(self, tokens: int) -> None:
        """Records the tokens generated so far, in all answers. Cheap enough for each chunk: the next renewal sends it."""
        self._output_tokens = tokens
        self._progress.output_tokens = tokens

    def end(
        self,
        cached_tokens: Optional[int] = None,
        output_tokens: int = 0,
        prompt_tokens: Optional[int] = None,
    ) -> None:
        """Ends the request, with the counts from its response's `usage`. The `cached_tokens` count in `hits`, and show
        the scheduler whether a pull has worked. The `prompt_tokens` replace an estimate, so that a request that was
        not tokenized counts in the hit rate too."""
        if self._record is None:
            return
        if prompt_tokens is not None:
            self._prompt_tokens = prompt_tokens
            self._record.prompt_tokens = prompt_tokens
        self._output_tokens = output_tokens or self._output_tokens
        # The answers of a request are generated side by side.
        steps = self._output_tokens // max(self._record.sequences, 1)
        token_ms = None
        if self._ttft_ms is not None and steps > 1:
            token_ms = (self._elapsed_ms() - self._ttft_ms) / (steps - 1)
        self._learn_cached_tokens(cached_tokens)
        self._report("ended", result="REQUEST_RESULT_SERVED", token_ms=token_ms)

    def cancel(self) -> None:
        """Ends a request that was not sent, or that the engine refused for the request's own fault."""
        # A request that has left the queue has had no engine, and does not count in `traffic`.
        has_plan = self._record is not None and bool(self._record.plan)
        self._report(
            "cancelled", result="REQUEST_RESULT_CANCELLED" if has_plan else None
        )

    def fail(self) -> None:
        """Ends a request that failed because of its engine. The scheduler avoids that engine for a few seconds."""
        self._report("failed", result="REQUEST_RESULT_FAILED")

    def __bool__(self) -> bool:
        return bool(self.plan)

    def __enter__(self) -> Reservation:
        return self

    def __exit__(self, _: object, error: Optional[BaseException], *__: object) -> None:
        if error is None:
            self.end()
        elif isinstance(error, Exception) and not isinstance(error, _NOT_THE_ENGINE):
            self.fail()
        else:
            # `CancelledError`, `GeneratorExit` and `KeyboardInterrupt` say nothing about the engine either.
            self.cancel()

    def __del__(self) -> None:
        # A forgotten request must not be renewed for ever.
        self.end()

    def _learn_cached_tokens(self, tokens: Optional[int]) -> None:
        if self._cached_tokens is None:
            self._cached_tokens = tokens

    def _elapsed_ms(self) -> float:
        return 1000 * (time.monotonic() - self._began)

    def _report(self, state: str, *, is_open: bool = False, **more: Any) -> None:
        record = self._record
        ttft_ms = self._ttft_ms
        if record is not None:
            self._record = record if is_open else None
            name = f"REQUEST_STATE_{state.upper()}"
            self._progress = v1.RequestReport(
                request=record,
                state=name,
                ttft_ms=ttft_ms,
                cached_tokens=self._cached_tokens,
                prompt_tokens=self._prompt_tokens,
                output_tokens=self._output_tokens,
                **more,
            )
            self._reporter.report(
                self._progress, is_open=is_open, is_news=state != "sent" or not self
            )


def _new_lease() -> dict[str, Any]:
    return {"request_id": secrets.randbits(64) or 1, "lease_ms": _LEASE_MS}


def announce(reporter: Reporter, record: v1.RoutedRequest) -> Reservation:
    record.MergeFrom(v1.RoutedRequest(**_new_lease()))
    reservation = Reservation(reporter)
    reservation._record = record
    reservation._report("sent", is_open=True)
    return reservation


class Scheduling:
    """What the scheduled requests of a client share."""

    def __init__(self, settings: Settings, token: Token) -> None:
        self.reporter = Reporter(settings, token)
        self.wait_lists = WaitLists(settings, token, self.reporter.cancel)
        self._routing_timeout = settings.routing_timeout
        self._prefill_tokens_per_s: dict[tuple[str, str], int] = {}

    def timeout(self, request: v1.ScheduleRequest) -> float:
        """Returns the timeout of a call. It grows with the prefill time that a good choice can save."""
        prompt = request.prompt
        speed = self._prefill_tokens_per_s.get((prompt.tenant, prompt.model), 0)
        return max(prefill_timeout(token_count(request), speed), self._routing_timeout)

    def learn_speed(self, prompt: v1.Prompt, tokens_per_s: int) -> None:
        if tokens_per_s:
            self._prefill_tokens_per_s[prompt.tenant, prompt.model] = tokens_per_s

    def close(self) -> None:
        self.wait_lists.close()
        self.reporter.close()


class ScheduleCall:
    """The calls for one request, without their I/O. Within a `with` block, and until `is_done`, a client

    1. sends `prepare()` and passes the response to `receive`;
    2. if `waits`, waits up to `time_left()` for the future `decision`, and calls `end_wait`.
    """

    def __init__(
        self,
        scheduling: Scheduling,
        request: v1.ScheduleRequest,
        candidates: Candidates,
    ) -> None:
        """Raises `TypeError` or `ValueError` for an argument that cannot be sent."""
        self.reservation = Reservation(scheduling.reporter)
        self.is_done = False
        self.waits = False
        self._scheduling = scheduling
        self._lease = _new_lease()
        self._engines: Optional[EngineList] = None
        self._is_repeated = False
        self._request = request
        request.MergeFrom(
            v1.ScheduleRequest(client_id=scheduling.wait_lists.client_id, **self._lease)
        )
        if isinstance(candidates, EngineList):
            self._engines = candidates
            candidates._refer(self._request)
        else:
            self._request.candidates.extend(candidate_sets(candidates))
        self._first_age_ms = self._request.age_ms
        self.timeout = self._scheduling.timeout(self._request)
        self.reservation._record = v1.RoutedRequest(
            model=request.prompt.model, tenant=request.prompt.tenant, **self._lease
        )

    def prepare(self) -> v1.ScheduleRequest:
        """Returns the message of the next `Schedule` call."""
        if self._is_repeated and self.time_left() <= 0:
            raise _too_late()
        self._is_repeated = True
        self.decision = self._scheduling.wait_lists.expect(self._request.request_id)
        return self._request

    def receive(self, response: v1.ScheduleResponse) -> None:
        prompt = self._request.prompt
        self._scheduling.learn_speed(prompt, response.prefill_tokens_per_s)
        if self._engines is not None:
            self._engines._learn_id(response)
        if response.plan:
            self.reservation.choice = response
            self.reservation._record = response.reservation
            self.reservation._report("sent", is_open=True)
            self.is_done = True
        elif response.HasField("retry_after_ms"):
            self.reservation.retry_after = response.retry_after_ms / 1000
            self.reservation._record = None
            self.is_done = True
        elif response.wait_list_id:
            name = ListName(prompt.tenant, prompt.model, response.wait_list_id)
            self._scheduling.wait_lists.join(self._request.request_id, name)
            self.waits = True
        elif self._engines is not None and self._request.candidates_id:
            # The node has answered `unknown_candidates`.
            self._engines._spell_out(self._request)
        else:
            message = "the node has neither chosen an engine nor queued the request"
            raise CallError("internal", message, retryable=False)

    def time_left(self) -> float:
        """Returns the seconds until the decision is overdue."""
        request = self._request
        is_refused = request.at_deadline == v1.DEADLINE_ACTION_REFUSE
        # A held request is not sent at its deadline.
        may_be_held = request.admission and not is_refused
        timeout_ms = _MAX_MS if may_be_held else request.queue_timeout_ms
        longest_wait_ms = max(timeout_ms - self._first_age_ms, 0)
        left_ms = longest_wait_ms - self.reservation._elapsed_ms()
        return min(left_ms / 1000 + MAX_TIMEOUT_S + self.timeout, threading.TIMEOUT_MAX)

    def end_wait(self) -> None:
        self.waits = False
        if not self.decision.done():
            raise _too_late()
        response = self.decision.result()
        if response is not None:
            self.receive(response)
        else:
            # All requests of the lost list are submitted again at once, so the node may need longer for each.
            self.timeout = max(self.timeout, MAX_TIMEOUT_S)
            age_ms = self._first_age_ms + int(self.reservation._elapsed_ms())
            self._request.age_ms = min(age_ms, _MAX_MS)

    def __enter__(self) -> ScheduleCall:
        return self

    def __exit__(self, _: object, error: Optional[BaseException], *__: object) -> bool:
        """Gives up the request's place after an error or a cancellation. Only a cancellation and a mistake in the call are
        raised."""
        self._scheduling.wait_lists.leave(self._lease["request_id"])
        if error is not None:
            self._scheduling.wait_lists.abandon(self._lease["request_id"])
            self.reservation.cancel()
        if isinstance(error, Exception):
            self.reservation.unknown = unknown(error)
        return isinstance(error, Exception)


def _too_late() -> CallError:
    message = "the node has not chosen an engine within queue_timeout_ms"
    return CallError("deadline_exceeded", message, retryable=False)
