"""Paths and message types of all calls, shared by both clients."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Callable

from .v1 import cluster_pb2, ingest_pb2, query_pb2, schedule_pb2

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
    query_pb2.MatchRequest.SerializeToString,
    query_pb2.MatchResponse.FromString,
)
MATCH_BATCH = Call(
    _QUERY + "MatchBatch",
    query_pb2.MatchBatchRequest.SerializeToString,
    query_pb2.MatchBatchResponse.FromString,
)
EXPLAIN = Call(
    _QUERY + "Explain",
    query_pb2.ExplainRequest.SerializeToString,
    query_pb2.ExplainResponse.FromString,
)
TOKENIZE = Call(
    _QUERY + "Tokenize",
    query_pb2.TokenizeRequest.SerializeToString,
    query_pb2.TokenizeResponse.FromString,
)
LIST_WORKERS = Call(
    _QUERY + "ListWorkers",
    query_pb2.ListWorkersRequest.SerializeToString,
    query_pb2.ListWorkersResponse.FromString,
)
HITS = Call(
    _QUERY + "Hits",
    query_pb2.HitsRequest.SerializeToString,
    query_pb2.HitsResponse.FromString,
)
WATCH = Call(
    _QUERY + "Watch",
    query_pb2.WatchRequest.SerializeToString,
    query_pb2.WatchResponse.FromString,
)
REGISTER = Call(
    _INGEST + "Register",
    ingest_pb2.RegisterRequest.SerializeToString,
    ingest_pb2.RegisterResponse.FromString,
)
UNREGISTER = Call(
    _INGEST + "Unregister",
    ingest_pb2.UnregisterRequest.SerializeToString,
    ingest_pb2.UnregisterResponse.FromString,
    # A retry of a call that took effect would return false.
    repeatable=False,
)
DRAIN = Call(
    _INGEST + "Drain",
    ingest_pb2.DrainRequest.SerializeToString,
    ingest_pb2.DrainResponse.FromString,
    # A retry of a call that took effect would return false.
    repeatable=False,
)
CLEAR = Call(
    _INGEST + "Clear",
    ingest_pb2.ClearRequest.SerializeToString,
    ingest_pb2.ClearResponse.FromString,
    # A retry would also remove blocks that were stored in the meantime.
    repeatable=False,
)
PUBLISH = Call(
    _INGEST + "Publish",
    ingest_pb2.PublishRequest.SerializeToString,
    ingest_pb2.PublishResponse.FromString,
)
CLUSTER_STATUS = Call(
    _CLUSTER + "ClusterStatus",
    cluster_pb2.ClusterStatusRequest.SerializeToString,
    cluster_pb2.ClusterStatusResponse.FromString,
)
SCHEDULE = Call(
    _SCHEDULE + "Schedule",
    schedule_pb2.ScheduleRequest.SerializeToString,
    schedule_pb2.ScheduleResponse.FromString,
)
REPORT = Call(
    _SCHEDULE + "Report",
    schedule_pb2.ReportRequest.SerializeToString,
    schedule_pb2.ReportResponse.FromString,
)
POLL_DECISIONS = Call(
    _SCHEDULE + "PollDecisions",
    schedule_pb2.PollDecisionsRequest.SerializeToString,
    schedule_pb2.PollDecisionsResponse.FromString,
)
