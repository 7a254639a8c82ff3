"""Paths and message types of all calls, shared by both clients."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Callable

from . import v1

_QUERY = "/kvindex.v1.QueryService/"
_SCHEDULE = "/kvindex.v1.ScheduleService/"
_INGEST = "/kvindex.v1.IngestService/"
_CLUSTER = "/kvindex.v1.ClusterService/"


@dataclass(frozen=True)
class Call:
    """A gRPC method."""

    path: str
    serialize: Callable[[Any], bytes]
    parse: Callable[[bytes], Any]
    #: Whether the call is idempotent and may be retried.
    repeatable: bool = True


MATCH = Call(
    _QUERY + "Match",
    v1.MatchRequest.SerializeToString,
    v1.MatchResponse.FromString,
)
MATCH_BATCH = Call(
    _QUERY + "MatchBatch",
    v1.MatchBatchRequest.SerializeToString,
    v1.MatchBatchResponse.FromString,
)
EXPLAIN = Call(
    _QUERY + "Explain",
    v1.ExplainRequest.SerializeToString,
    v1.ExplainResponse.FromString,
)
TOKENIZE = Call(
    _QUERY + "Tokenize",
    v1.TokenizeRequest.SerializeToString,
    v1.TokenizeResponse.FromString,
)
LIST_WORKERS = Call(
    _QUERY + "ListWorkers",
    v1.ListWorkersRequest.SerializeToString,
    v1.ListWorkersResponse.FromString,
)
HITS = Call(
    _QUERY + "Hits",
    v1.HitsRequest.SerializeToString,
    v1.HitsResponse.FromString,
)
WATCH = Call(
    _QUERY + "Watch",
    v1.WatchRequest.SerializeToString,
    v1.WatchResponse.FromString,
)
REGISTER = Call(
    _INGEST + "Register",
    v1.RegisterRequest.SerializeToString,
    v1.RegisterResponse.FromString,
)
UNREGISTER = Call(
    _INGEST + "Unregister",
    v1.UnregisterRequest.SerializeToString,
    v1.UnregisterResponse.FromString,
    # A retry of a call that took effect would return false.
    repeatable=False,
)
DRAIN = Call(
    _INGEST + "Drain",
    v1.DrainRequest.SerializeToString,
    v1.DrainResponse.FromString,
    # A retry of a call that took effect would return false.
    repeatable=False,
)
CLEAR = Call(
    _INGEST + "Clear",
    v1.ClearRequest.SerializeToString,
    v1.ClearResponse.FromString,
    # A retry would also remove blocks that were stored in the meantime.
    repeatable=False,
)
PUBLISH = Call(
    _INGEST + "Publish",
    v1.PublishRequest.SerializeToString,
    v1.PublishResponse.FromString,
)
CLUSTER_STATUS = Call(
    _CLUSTER + "ClusterStatus",
    v1.ClusterStatusRequest.SerializeToString,
    v1.ClusterStatusResponse.FromString,
)
SCHEDULE = Call(
    _SCHEDULE + "Schedule",
    v1.ScheduleRequest.SerializeToString,
    v1.ScheduleResponse.FromString,
)
REPORT = Call(
    _SCHEDULE + "Report",
    v1.ReportRequest.SerializeToString,
    v1.ReportResponse.FromString,
)
POLL_DECISIONS = Call(
    _SCHEDULE + "PollDecisions",
    v1.PollDecisionsRequest.SerializeToString,
    v1.PollDecisionsResponse.FromString,
)
