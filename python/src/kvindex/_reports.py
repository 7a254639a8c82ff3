"""Reports about routes, shared by both clients."""

from __future__ import annotations

import abc
import contextlib
from typing import Any, Optional

from .v1 import query_pb2


class RouteReports(abc.ABC):
    """Sends the reports for `kvindex hits` in the background. Nodes expect them from the first report on."""

    def __init__(self) -> None:
        self._will_report = False
        # gRPC cancels a call that has no reference.
        self._open_reports: set[Any] = set()

    def routed(self, worker: query_pb2.WorkerMatch) -> None:
        """Reports the chosen worker of an answer, if the query was sampled. Returns at once and never raises."""
        self._report(worker)

    def served(
        self, worker: query_pb2.WorkerMatch, cached_tokens: Optional[int] = None
    ) -> None:
        """Like `routed`, at the end of the response, with its `usage.prompt_tokens_details.cached_tokens`."""
        self._report(worker, served=True, cached_tokens=cached_tokens)

    def _report(self, worker: query_pb2.WorkerMatch, **more: Any) -> None:
        self._will_report = True
        with contextlib.suppress(Exception):
            if worker.sample_id:
                report = query_pb2.ReportRouteRequest(
                    sample_id=worker.sample_id,
                    worker_id=worker.worker_id,
                    dp_rank=worker.dp_rank,
                    **more,
                )
                call = self._start_report(report)
                self._open_reports.add(call)
                call.add_done_callback(self._open_reports.discard)

    def _announce(self, request: query_pb2.MatchRequest) -> query_pb2.MatchRequest:
        """Returns the query to send. Does not change the caller's."""
        if not self._will_report:
            return request
        announced = query_pb2.MatchRequest(will_report=True)
        announced.MergeFrom(request)
        return announced

    @abc.abstractmethod
    def _start_report(self, report: query_pb2.ReportRouteRequest) -> Any:
        """Starts the call, and returns its future."""
