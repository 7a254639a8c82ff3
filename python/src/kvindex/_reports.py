"""Reports about routes, shared by both clients."""

from __future__ import annotations

import contextlib
from typing import Optional

from ._schedule import Scheduling
from .v1 import query_pb2, schedule_pb2


class RouteReports:
    """Sends the reports for `kvindex hits` in the background. Nodes expect them from the first report on."""

    _scheduling: Scheduling

    def __init__(self) -> None:
        self._will_report = False

    def routed(self, worker: query_pb2.WorkerMatch) -> None:
        """Reports the chosen worker of an answer, if the query was sampled. Returns at once and never raises."""
        self._report(worker, schedule_pb2.REQUEST_STATE_SENT)

    def served(
        self,
        worker: query_pb2.WorkerMatch,
        cached_tokens: Optional[int] = None,
        prompt_tokens: Optional[int] = None,
    ) -> None:
        """Like `routed`, at the end of the response, with its `usage.prompt_tokens_details.cached_tokens` and its
        `usage.prompt_tokens`. The latter matters if the query had only a prefix of the prompt."""
        ended = schedule_pb2.REQUEST_STATE_ENDED
        self._report(worker, ended, cached_tokens, prompt_tokens)

    def _report(
        self,
        worker: query_pb2.WorkerMatch,
        state: schedule_pb2.RequestState,
        cached_tokens: Optional[int] = None,
        prompt_tokens: Optional[int] = None,
    ) -> None:
        self._will_report = True
        with contextlib.suppress(Exception):
            if worker.sample_id:
                step = schedule_pb2.ReservedStep(
                    kind=schedule_pb2.STEP_KIND_SERVE,
                    worker_id=worker.worker_id,
                    dp_rank=worker.dp_rank,
                )
                report = schedule_pb2.RequestReport(
                    request=schedule_pb2.RoutedRequest(
                        sample_id=worker.sample_id, plan=[step]
                    ),
                    state=state,
                    cached_tokens=cached_tokens,
                    prompt_tokens=prompt_tokens,
                )
                self._scheduling.reporter.report(report, is_open=False)

    def _announce(self, request: query_pb2.MatchRequest) -> query_pb2.MatchRequest:
        """Returns the query to send. Does not change the caller's."""
        if not self._will_report:
            return request
        announced = query_pb2.MatchRequest(will_report=True)
        announced.MergeFrom(request)
        return announced
