from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class HitRateOrigin(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    HIT_RATE_ORIGIN_UNSPECIFIED: _ClassVar[HitRateOrigin]
    HIT_RATE_ORIGIN_ENGINES: _ClassVar[HitRateOrigin]
    HIT_RATE_ORIGIN_RESPONSES: _ClassVar[HitRateOrigin]
    HIT_RATE_ORIGIN_MIXED: _ClassVar[HitRateOrigin]

class EngineStatus(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ENGINE_STATUS_UNSPECIFIED: _ClassVar[EngineStatus]
    ENGINE_STATUS_UP: _ClassVar[EngineStatus]
    ENGINE_STATUS_ASLEEP: _ClassVar[EngineStatus]
    ENGINE_STATUS_UNREACHABLE: _ClassVar[EngineStatus]
    ENGINE_STATUS_UNKNOWN: _ClassVar[EngineStatus]
    ENGINE_STATUS_DRAINED: _ClassVar[EngineStatus]
HIT_RATE_ORIGIN_UNSPECIFIED: HitRateOrigin
HIT_RATE_ORIGIN_ENGINES: HitRateOrigin
HIT_RATE_ORIGIN_RESPONSES: HitRateOrigin
HIT_RATE_ORIGIN_MIXED: HitRateOrigin
ENGINE_STATUS_UNSPECIFIED: EngineStatus
ENGINE_STATUS_UP: EngineStatus
ENGINE_STATUS_ASLEEP: EngineStatus
ENGINE_STATUS_UNREACHABLE: EngineStatus
ENGINE_STATUS_UNKNOWN: EngineStatus
ENGINE_STATUS_DRAINED: EngineStatus

class TrafficRequest(_message.Message):
    __slots__ = ("model", "tenant", "minutes")
    MODEL_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    MINUTES_FIELD_NUMBER: _ClassVar[int]
    model: str
    tenant: str
    minutes: int
    def __init__(self, model: _Optional[str] = ..., tenant: _Optional[str] = ..., minutes: _Optional[int] = ...) -> None: ...

class TrafficResponse(_message.Message):
    __slots__ = ("total", "models", "minutes", "step_ms", "start_ms", "missing_nodes")
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    MODELS_FIELD_NUMBER: _ClassVar[int]
    MINUTES_FIELD_NUMBER: _ClassVar[int]
    STEP_MS_FIELD_NUMBER: _ClassVar[int]
    START_MS_FIELD_NUMBER: _ClassVar[int]
    MISSING_NODES_FIELD_NUMBER: _ClassVar[int]
    total: TrafficSeries
    models: _containers.RepeatedCompositeFieldContainer[ModelTraffic]
    minutes: int
    step_ms: int
    start_ms: int
    missing_nodes: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, total: _Optional[_Union[TrafficSeries, _Mapping]] = ..., models: _Optional[_Iterable[_Union[ModelTraffic, _Mapping]]] = ..., minutes: _Optional[int] = ..., step_ms: _Optional[int] = ..., start_ms: _Optional[int] = ..., missing_nodes: _Optional[_Iterable[int]] = ...) -> None: ...

class ModelTraffic(_message.Message):
    __slots__ = ("tenant", "model", "series", "engines")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    SERIES_FIELD_NUMBER: _ClassVar[int]
    ENGINES_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    model: str
    series: TrafficSeries
    engines: _containers.RepeatedCompositeFieldContainer[EngineTraffic]
    def __init__(self, tenant: _Optional[str] = ..., model: _Optional[str] = ..., series: _Optional[_Union[TrafficSeries, _Mapping]] = ..., engines: _Optional[_Iterable[_Union[EngineTraffic, _Mapping]]] = ...) -> None: ...

class TrafficSeries(_message.Message):
    __slots__ = ("summary", "steps", "hit_rate_origin", "waiting_now")
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    HIT_RATE_ORIGIN_FIELD_NUMBER: _ClassVar[int]
    WAITING_NOW_FIELD_NUMBER: _ClassVar[int]
    summary: TrafficFigures
    steps: _containers.RepeatedCompositeFieldContainer[TrafficFigures]
    hit_rate_origin: HitRateOrigin
    waiting_now: int
    def __init__(self, summary: _Optional[_Union[TrafficFigures, _Mapping]] = ..., steps: _Optional[_Iterable[_Union[TrafficFigures, _Mapping]]] = ..., hit_rate_origin: _Optional[_Union[HitRateOrigin, str]] = ..., waiting_now: _Optional[int] = ...) -> None: ...

class TrafficFigures(_message.Message):
    __slots__ = ("hit_rate", "prompt_tokens", "ttft_p50_ms", "ttft_p95_ms", "ttft_requests", "requests", "errors", "invalid_requests", "error_rate", "waiting", "usage_requests", "cancelled_requests", "queries", "query_p50_ms", "query_p99_ms", "matched_share")
    HIT_RATE_FIELD_NUMBER: _ClassVar[int]
    PROMPT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    TTFT_P50_MS_FIELD_NUMBER: _ClassVar[int]
    TTFT_P95_MS_FIELD_NUMBER: _ClassVar[int]
    TTFT_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    ERRORS_FIELD_NUMBER: _ClassVar[int]
    INVALID_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    ERROR_RATE_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    USAGE_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    QUERIES_FIELD_NUMBER: _ClassVar[int]
    QUERY_P50_MS_FIELD_NUMBER: _ClassVar[int]
    QUERY_P99_MS_FIELD_NUMBER: _ClassVar[int]
    MATCHED_SHARE_FIELD_NUMBER: _ClassVar[int]
    hit_rate: float
    prompt_tokens: int
    ttft_p50_ms: float
    ttft_p95_ms: float
    ttft_requests: int
    requests: int
    errors: int
    invalid_requests: int
    error_rate: float
    waiting: int
    usage_requests: int
    cancelled_requests: int
    queries: int
    query_p50_ms: float
    query_p99_ms: float
    matched_share: float
    def __init__(self, hit_rate: _Optional[float] = ..., prompt_tokens: _Optional[int] = ..., ttft_p50_ms: _Optional[float] = ..., ttft_p95_ms: _Optional[float] = ..., ttft_requests: _Optional[int] = ..., requests: _Optional[int] = ..., errors: _Optional[int] = ..., invalid_requests: _Optional[int] = ..., error_rate: _Optional[float] = ..., waiting: _Optional[int] = ..., usage_requests: _Optional[int] = ..., cancelled_requests: _Optional[int] = ..., queries: _Optional[int] = ..., query_p50_ms: _Optional[float] = ..., query_p99_ms: _Optional[float] = ..., matched_share: _Optional[float] = ...) -> None: ...

class EngineTraffic(_message.Message):
    __slots__ = ("worker_id", "status", "running", "waiting", "cache_use", "hit_rate", "requests", "errors", "ttft_mean_ms", "rejected")
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    CACHE_USE_FIELD_NUMBER: _ClassVar[int]
    HIT_RATE_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    ERRORS_FIELD_NUMBER: _ClassVar[int]
    TTFT_MEAN_MS_FIELD_NUMBER: _ClassVar[int]
    REJECTED_FIELD_NUMBER: _ClassVar[int]
    worker_id: str
    status: EngineStatus
    running: int
    waiting: int
    cache_use: float
    hit_rate: float
    requests: int
    errors: int
    ttft_mean_ms: float
    rejected: int
    def __init__(self, worker_id: _Optional[str] = ..., status: _Optional[_Union[EngineStatus, str]] = ..., running: _Optional[int] = ..., waiting: _Optional[int] = ..., cache_use: _Optional[float] = ..., hit_rate: _Optional[float] = ..., requests: _Optional[int] = ..., errors: _Optional[int] = ..., ttft_mean_ms: _Optional[float] = ..., rejected: _Optional[int] = ...) -> None: ...
