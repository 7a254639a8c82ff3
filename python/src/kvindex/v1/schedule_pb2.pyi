from kvindex.v1 import hits_pb2 as _hits_pb2
from kvindex.v1 import match_pb2 as _match_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class SchedulePolicy(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SCHEDULE_POLICY_UNSPECIFIED: _ClassVar[SchedulePolicy]
    SCHEDULE_POLICY_COST: _ClassVar[SchedulePolicy]
    SCHEDULE_POLICY_RANDOM: _ClassVar[SchedulePolicy]
    SCHEDULE_POLICY_LENGTH_BUCKETS: _ClassVar[SchedulePolicy]
    SCHEDULE_POLICY_ROUND_ROBIN: _ClassVar[SchedulePolicy]

class DeadlineAction(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DEADLINE_ACTION_UNSPECIFIED: _ClassVar[DeadlineAction]
    DEADLINE_ACTION_SEND: _ClassVar[DeadlineAction]
    DEADLINE_ACTION_REFUSE: _ClassVar[DeadlineAction]

class StepKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    STEP_KIND_UNSPECIFIED: _ClassVar[StepKind]
    STEP_KIND_PULL: _ClassVar[StepKind]
    STEP_KIND_PREFILL: _ClassVar[StepKind]
    STEP_KIND_DECODE: _ClassVar[StepKind]
    STEP_KIND_SERVE: _ClassVar[StepKind]

class ScheduleReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SCHEDULE_REASON_UNSPECIFIED: _ClassVar[ScheduleReason]
    SCHEDULE_REASON_BEST_MATCH: _ClassVar[ScheduleReason]
    SCHEDULE_REASON_BEST_MATCH_BUSY: _ClassVar[ScheduleReason]
    SCHEDULE_REASON_SAME_CONVERSATION: _ClassVar[ScheduleReason]
    SCHEDULE_REASON_LEAST_LOADED: _ClassVar[ScheduleReason]
    SCHEDULE_REASON_RANDOM: _ClassVar[ScheduleReason]
    SCHEDULE_REASON_LENGTH_BUCKET: _ClassVar[ScheduleReason]
    SCHEDULE_REASON_ROUND_ROBIN: _ClassVar[ScheduleReason]
    SCHEDULE_REASON_PULL: _ClassVar[ScheduleReason]

class BlindReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    BLIND_REASON_UNSPECIFIED: _ClassVar[BlindReason]
    BLIND_REASON_NOT_INDEXED: _ClassVar[BlindReason]
    BLIND_REASON_SUSPECT: _ClassVar[BlindReason]

class RequestState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REQUEST_STATE_UNSPECIFIED: _ClassVar[RequestState]
    REQUEST_STATE_SENT: _ClassVar[RequestState]
    REQUEST_STATE_PREFILLED: _ClassVar[RequestState]
    REQUEST_STATE_ENDED: _ClassVar[RequestState]
    REQUEST_STATE_CANCELLED: _ClassVar[RequestState]
    REQUEST_STATE_FAILED: _ClassVar[RequestState]

class RequestResult(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REQUEST_RESULT_UNSPECIFIED: _ClassVar[RequestResult]
    REQUEST_RESULT_SERVED: _ClassVar[RequestResult]
    REQUEST_RESULT_CANCELLED: _ClassVar[RequestResult]
    REQUEST_RESULT_INVALID: _ClassVar[RequestResult]
    REQUEST_RESULT_FAILED: _ClassVar[RequestResult]
    REQUEST_RESULT_UNKNOWN: _ClassVar[RequestResult]
SCHEDULE_POLICY_UNSPECIFIED: SchedulePolicy
SCHEDULE_POLICY_COST: SchedulePolicy
SCHEDULE_POLICY_RANDOM: SchedulePolicy
SCHEDULE_POLICY_LENGTH_BUCKETS: SchedulePolicy
SCHEDULE_POLICY_ROUND_ROBIN: SchedulePolicy
DEADLINE_ACTION_UNSPECIFIED: DeadlineAction
DEADLINE_ACTION_SEND: DeadlineAction
DEADLINE_ACTION_REFUSE: DeadlineAction
STEP_KIND_UNSPECIFIED: StepKind
STEP_KIND_PULL: StepKind
STEP_KIND_PREFILL: StepKind
STEP_KIND_DECODE: StepKind
STEP_KIND_SERVE: StepKind
SCHEDULE_REASON_UNSPECIFIED: ScheduleReason
SCHEDULE_REASON_BEST_MATCH: ScheduleReason
SCHEDULE_REASON_BEST_MATCH_BUSY: ScheduleReason
SCHEDULE_REASON_SAME_CONVERSATION: ScheduleReason
SCHEDULE_REASON_LEAST_LOADED: ScheduleReason
SCHEDULE_REASON_RANDOM: ScheduleReason
SCHEDULE_REASON_LENGTH_BUCKET: ScheduleReason
SCHEDULE_REASON_ROUND_ROBIN: ScheduleReason
SCHEDULE_REASON_PULL: ScheduleReason
BLIND_REASON_UNSPECIFIED: BlindReason
BLIND_REASON_NOT_INDEXED: BlindReason
BLIND_REASON_SUSPECT: BlindReason
REQUEST_STATE_UNSPECIFIED: RequestState
REQUEST_STATE_SENT: RequestState
REQUEST_STATE_PREFILLED: RequestState
REQUEST_STATE_ENDED: RequestState
REQUEST_STATE_CANCELLED: RequestState
REQUEST_STATE_FAILED: RequestState
REQUEST_RESULT_UNSPECIFIED: RequestResult
REQUEST_RESULT_SERVED: RequestResult
REQUEST_RESULT_CANCELLED: RequestResult
REQUEST_RESULT_INVALID: RequestResult
REQUEST_RESULT_FAILED: RequestResult
REQUEST_RESULT_UNKNOWN: RequestResult

class ScheduleRequest(_message.Message):
    __slots__ = ("prompt", "candidates", "total_tokens", "conversation", "streamed", "request_id", "queue_timeout_ms", "at_deadline", "age_ms", "lease_ms", "policy", "fallbacks", "always_split", "scope", "previous", "unmatched", "priority", "flow", "request_priority", "request_priority_crosses_flows", "sheddable", "sequences", "max_output_tokens", "keep_candidates", "candidates_id", "excluded", "client_id", "adapter_on_demand", "accepts_pulls", "outranked", "admission")
    PROMPT_FIELD_NUMBER: _ClassVar[int]
    CANDIDATES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_TOKENS_FIELD_NUMBER: _ClassVar[int]
    CONVERSATION_FIELD_NUMBER: _ClassVar[int]
    STREAMED_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    QUEUE_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    AT_DEADLINE_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    LEASE_MS_FIELD_NUMBER: _ClassVar[int]
    POLICY_FIELD_NUMBER: _ClassVar[int]
    FALLBACKS_FIELD_NUMBER: _ClassVar[int]
    ALWAYS_SPLIT_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    UNMATCHED_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    FLOW_FIELD_NUMBER: _ClassVar[int]
    REQUEST_PRIORITY_FIELD_NUMBER: _ClassVar[int]
    REQUEST_PRIORITY_CROSSES_FLOWS_FIELD_NUMBER: _ClassVar[int]
    SHEDDABLE_FIELD_NUMBER: _ClassVar[int]
    SEQUENCES_FIELD_NUMBER: _ClassVar[int]
    MAX_OUTPUT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    KEEP_CANDIDATES_FIELD_NUMBER: _ClassVar[int]
    CANDIDATES_ID_FIELD_NUMBER: _ClassVar[int]
    EXCLUDED_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ADAPTER_ON_DEMAND_FIELD_NUMBER: _ClassVar[int]
    ACCEPTS_PULLS_FIELD_NUMBER: _ClassVar[int]
    OUTRANKED_FIELD_NUMBER: _ClassVar[int]
    ADMISSION_FIELD_NUMBER: _ClassVar[int]
    prompt: _match_pb2.Prompt
    candidates: _containers.RepeatedCompositeFieldContainer[CandidateSet]
    total_tokens: int
    conversation: str
    streamed: bool
    request_id: int
    queue_timeout_ms: int
    at_deadline: DeadlineAction
    age_ms: int
    lease_ms: int
    policy: SchedulePolicy
    fallbacks: int
    always_split: bool
    scope: int
    previous: PreviousTurn
    unmatched: str
    priority: int
    flow: str
    request_priority: int
    request_priority_crosses_flows: bool
    sheddable: bool
    sequences: int
    max_output_tokens: int
    keep_candidates: bool
    candidates_id: str
    excluded: _containers.RepeatedScalarFieldContainer[int]
    client_id: int
    adapter_on_demand: bool
    accepts_pulls: bool
    outranked: bool
    admission: bool
    def __init__(self, prompt: _Optional[_Union[_match_pb2.Prompt, _Mapping]] = ..., candidates: _Optional[_Iterable[_Union[CandidateSet, _Mapping]]] = ..., total_tokens: _Optional[int] = ..., conversation: _Optional[str] = ..., streamed: bool = ..., request_id: _Optional[int] = ..., queue_timeout_ms: _Optional[int] = ..., at_deadline: _Optional[_Union[DeadlineAction, str]] = ..., age_ms: _Optional[int] = ..., lease_ms: _Optional[int] = ..., policy: _Optional[_Union[SchedulePolicy, str]] = ..., fallbacks: _Optional[int] = ..., always_split: bool = ..., scope: _Optional[int] = ..., previous: _Optional[_Union[PreviousTurn, _Mapping]] = ..., unmatched: _Optional[str] = ..., priority: _Optional[int] = ..., flow: _Optional[str] = ..., request_priority: _Optional[int] = ..., request_priority_crosses_flows: bool = ..., sheddable: bool = ..., sequences: _Optional[int] = ..., max_output_tokens: _Optional[int] = ..., keep_candidates: bool = ..., candidates_id: _Optional[str] = ..., excluded: _Optional[_Iterable[int]] = ..., client_id: _Optional[int] = ..., adapter_on_demand: bool = ..., accepts_pulls: bool = ..., outranked: bool = ..., admission: bool = ...) -> None: ...

class CandidateSet(_message.Message):
    __slots__ = ("names", "dp_rank", "role", "pd_group")
    NAMES_FIELD_NUMBER: _ClassVar[int]
    DP_RANK_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    PD_GROUP_FIELD_NUMBER: _ClassVar[int]
    names: _containers.RepeatedScalarFieldContainer[str]
    dp_rank: int
    role: str
    pd_group: str
    def __init__(self, names: _Optional[_Iterable[str]] = ..., dp_rank: _Optional[int] = ..., role: _Optional[str] = ..., pd_group: _Optional[str] = ...) -> None: ...

class PreviousTurn(_message.Message):
    __slots__ = ("worker_id", "dp_rank", "tokens", "is_latest")
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    DP_RANK_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    IS_LATEST_FIELD_NUMBER: _ClassVar[int]
    worker_id: str
    dp_rank: int
    tokens: int
    is_latest: bool
    def __init__(self, worker_id: _Optional[str] = ..., dp_rank: _Optional[int] = ..., tokens: _Optional[int] = ..., is_latest: bool = ...) -> None: ...

class ScheduleResponse(_message.Message):
    __slots__ = ("plan", "fallbacks", "reason", "best_match_tokens", "waited_ms", "blind", "reservation", "freshness", "retry_after_ms", "candidates_id", "unknown_candidates", "wait_list_id", "prefill_tokens_per_s")
    PLAN_FIELD_NUMBER: _ClassVar[int]
    FALLBACKS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    BEST_MATCH_TOKENS_FIELD_NUMBER: _ClassVar[int]
    WAITED_MS_FIELD_NUMBER: _ClassVar[int]
    BLIND_FIELD_NUMBER: _ClassVar[int]
    RESERVATION_FIELD_NUMBER: _ClassVar[int]
    FRESHNESS_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    CANDIDATES_ID_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_CANDIDATES_FIELD_NUMBER: _ClassVar[int]
    WAIT_LIST_ID_FIELD_NUMBER: _ClassVar[int]
    PREFILL_TOKENS_PER_S_FIELD_NUMBER: _ClassVar[int]
    plan: _containers.RepeatedCompositeFieldContainer[PlanStep]
    fallbacks: _containers.RepeatedCompositeFieldContainer[ScheduledEngine]
    reason: ScheduleReason
    best_match_tokens: int
    waited_ms: int
    blind: BlindReason
    reservation: RoutedRequest
    freshness: _match_pb2.Freshness
    retry_after_ms: int
    candidates_id: str
    unknown_candidates: bool
    wait_list_id: int
    prefill_tokens_per_s: int
    def __init__(self, plan: _Optional[_Iterable[_Union[PlanStep, _Mapping]]] = ..., fallbacks: _Optional[_Iterable[_Union[ScheduledEngine, _Mapping]]] = ..., reason: _Optional[_Union[ScheduleReason, str]] = ..., best_match_tokens: _Optional[int] = ..., waited_ms: _Optional[int] = ..., blind: _Optional[_Union[BlindReason, str]] = ..., reservation: _Optional[_Union[RoutedRequest, _Mapping]] = ..., freshness: _Optional[_Union[_match_pb2.Freshness, _Mapping]] = ..., retry_after_ms: _Optional[int] = ..., candidates_id: _Optional[str] = ..., unknown_candidates: bool = ..., wait_list_id: _Optional[int] = ..., prefill_tokens_per_s: _Optional[int] = ...) -> None: ...

class PlanStep(_message.Message):
    __slots__ = ("kind", "engine", "pull")
    KIND_FIELD_NUMBER: _ClassVar[int]
    ENGINE_FIELD_NUMBER: _ClassVar[int]
    PULL_FIELD_NUMBER: _ClassVar[int]
    kind: StepKind
    engine: ScheduledEngine
    pull: PullSource
    def __init__(self, kind: _Optional[_Union[StepKind, str]] = ..., engine: _Optional[_Union[ScheduledEngine, _Mapping]] = ..., pull: _Optional[_Union[PullSource, _Mapping]] = ...) -> None: ...

class PullSource(_message.Message):
    __slots__ = ("host", "port", "tokens")
    HOST_FIELD_NUMBER: _ClassVar[int]
    PORT_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    host: str
    port: int
    tokens: int
    def __init__(self, host: _Optional[str] = ..., port: _Optional[int] = ..., tokens: _Optional[int] = ...) -> None: ...

class PollDecisionsRequest(_message.Message):
    __slots__ = ("model", "tenant", "client_id", "wait_list_id", "acknowledged")
    MODEL_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    WAIT_LIST_ID_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_FIELD_NUMBER: _ClassVar[int]
    model: str
    tenant: str
    client_id: int
    wait_list_id: int
    acknowledged: int
    def __init__(self, model: _Optional[str] = ..., tenant: _Optional[str] = ..., client_id: _Optional[int] = ..., wait_list_id: _Optional[int] = ..., acknowledged: _Optional[int] = ...) -> None: ...

class PollDecisionsResponse(_message.Message):
    __slots__ = ("decisions", "lost")
    DECISIONS_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    decisions: _containers.RepeatedCompositeFieldContainer[WaitDecision]
    lost: bool
    def __init__(self, decisions: _Optional[_Iterable[_Union[WaitDecision, _Mapping]]] = ..., lost: bool = ...) -> None: ...

class WaitDecision(_message.Message):
    __slots__ = ("number", "request_id", "response")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_FIELD_NUMBER: _ClassVar[int]
    number: int
    request_id: int
    response: ScheduleResponse
    def __init__(self, number: _Optional[int] = ..., request_id: _Optional[int] = ..., response: _Optional[_Union[ScheduleResponse, _Mapping]] = ...) -> None: ...

class ScheduledEngine(_message.Message):
    __slots__ = ("worker_id", "dp_rank", "address", "cached_tokens", "backlog_tokens", "device_tokens", "block_size", "state", "shows_evictions")
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    DP_RANK_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    CACHED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_TOKENS_FIELD_NUMBER: _ClassVar[int]
    DEVICE_TOKENS_FIELD_NUMBER: _ClassVar[int]
    BLOCK_SIZE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SHOWS_EVICTIONS_FIELD_NUMBER: _ClassVar[int]
    worker_id: str
    dp_rank: int
    address: str
    cached_tokens: int
    backlog_tokens: int
    device_tokens: int
    block_size: int
    state: _match_pb2.TrustState
    shows_evictions: bool
    def __init__(self, worker_id: _Optional[str] = ..., dp_rank: _Optional[int] = ..., address: _Optional[str] = ..., cached_tokens: _Optional[int] = ..., backlog_tokens: _Optional[int] = ..., device_tokens: _Optional[int] = ..., block_size: _Optional[int] = ..., state: _Optional[_Union[_match_pb2.TrustState, str]] = ..., shows_evictions: bool = ...) -> None: ...

class RoutedRequest(_message.Message):
    __slots__ = ("request_id", "model", "tenant", "plan", "prompt_tokens", "cached_tokens", "conversation", "lease_ms", "sample_id", "unmatched", "sequences", "unverified")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    PROMPT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    CACHED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    CONVERSATION_FIELD_NUMBER: _ClassVar[int]
    LEASE_MS_FIELD_NUMBER: _ClassVar[int]
    SAMPLE_ID_FIELD_NUMBER: _ClassVar[int]
    UNMATCHED_FIELD_NUMBER: _ClassVar[int]
    SEQUENCES_FIELD_NUMBER: _ClassVar[int]
    UNVERIFIED_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    model: str
    tenant: str
    plan: _containers.RepeatedCompositeFieldContainer[ReservedStep]
    prompt_tokens: int
    cached_tokens: int
    conversation: int
    lease_ms: int
    sample_id: int
    unmatched: str
    sequences: int
    unverified: bool
    def __init__(self, request_id: _Optional[int] = ..., model: _Optional[str] = ..., tenant: _Optional[str] = ..., plan: _Optional[_Iterable[_Union[ReservedStep, _Mapping]]] = ..., prompt_tokens: _Optional[int] = ..., cached_tokens: _Optional[int] = ..., conversation: _Optional[int] = ..., lease_ms: _Optional[int] = ..., sample_id: _Optional[int] = ..., unmatched: _Optional[str] = ..., sequences: _Optional[int] = ..., unverified: bool = ...) -> None: ...

class ReservedStep(_message.Message):
    __slots__ = ("kind", "worker_id", "dp_rank", "pulled_tokens")
    KIND_FIELD_NUMBER: _ClassVar[int]
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    DP_RANK_FIELD_NUMBER: _ClassVar[int]
    PULLED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    kind: StepKind
    worker_id: str
    dp_rank: int
    pulled_tokens: int
    def __init__(self, kind: _Optional[_Union[StepKind, str]] = ..., worker_id: _Optional[str] = ..., dp_rank: _Optional[int] = ..., pulled_tokens: _Optional[int] = ...) -> None: ...

class ReportRequest(_message.Message):
    __slots__ = ("reports",)
    REPORTS_FIELD_NUMBER: _ClassVar[int]
    reports: _containers.RepeatedCompositeFieldContainer[RequestReport]
    def __init__(self, reports: _Optional[_Iterable[_Union[RequestReport, _Mapping]]] = ...) -> None: ...

class RequestReport(_message.Message):
    __slots__ = ("request", "state", "ttft_ms", "token_ms", "cached_tokens", "output_tokens", "prompt_tokens", "result", "loss", "rejected_by")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    TTFT_MS_FIELD_NUMBER: _ClassVar[int]
    TOKEN_MS_FIELD_NUMBER: _ClassVar[int]
    CACHED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    PROMPT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    REJECTED_BY_FIELD_NUMBER: _ClassVar[int]
    request: RoutedRequest
    state: RequestState
    ttft_ms: float
    token_ms: float
    cached_tokens: int
    output_tokens: int
    prompt_tokens: int
    result: RequestResult
    loss: _hits_pb2.LostPrefix
    rejected_by: str
    def __init__(self, request: _Optional[_Union[RoutedRequest, _Mapping]] = ..., state: _Optional[_Union[RequestState, str]] = ..., ttft_ms: _Optional[float] = ..., token_ms: _Optional[float] = ..., cached_tokens: _Optional[int] = ..., output_tokens: _Optional[int] = ..., prompt_tokens: _Optional[int] = ..., result: _Optional[_Union[RequestResult, str]] = ..., loss: _Optional[_Union[_hits_pb2.LostPrefix, _Mapping]] = ..., rejected_by: _Optional[str] = ...) -> None: ...

class ReportResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ScheduleStatusRequest(_message.Message):
    __slots__ = ("model", "tenant")
    MODEL_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    model: str
    tenant: str
    def __init__(self, model: _Optional[str] = ..., tenant: _Optional[str] = ...) -> None: ...

class ScheduleStatusResponse(_message.Message):
    __slots__ = ("models",)
    MODELS_FIELD_NUMBER: _ClassVar[int]
    models: _containers.RepeatedCompositeFieldContainer[ModelSchedule]
    def __init__(self, models: _Optional[_Iterable[_Union[ModelSchedule, _Mapping]]] = ...) -> None: ...

class ModelSchedule(_message.Message):
    __slots__ = ("tenant", "model", "node_id", "waiting_requests", "waiting_tokens", "engines", "decisions", "queue_bytes", "queue_overflows", "shed_requests", "demand_tokens", "pull_problems", "pulls", "admission")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    WAITING_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    WAITING_TOKENS_FIELD_NUMBER: _ClassVar[int]
    ENGINES_FIELD_NUMBER: _ClassVar[int]
    DECISIONS_FIELD_NUMBER: _ClassVar[int]
    QUEUE_BYTES_FIELD_NUMBER: _ClassVar[int]
    QUEUE_OVERFLOWS_FIELD_NUMBER: _ClassVar[int]
    SHED_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    DEMAND_TOKENS_FIELD_NUMBER: _ClassVar[int]
    PULL_PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    PULLS_FIELD_NUMBER: _ClassVar[int]
    ADMISSION_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    model: str
    node_id: int
    waiting_requests: int
    waiting_tokens: int
    engines: _containers.RepeatedCompositeFieldContainer[EngineSchedule]
    decisions: _containers.RepeatedCompositeFieldContainer[ScheduleDecision]
    queue_bytes: int
    queue_overflows: int
    shed_requests: int
    demand_tokens: int
    pull_problems: _containers.RepeatedCompositeFieldContainer[PullProblem]
    pulls: ModelPulls
    admission: ModelAdmission
    def __init__(self, tenant: _Optional[str] = ..., model: _Optional[str] = ..., node_id: _Optional[int] = ..., waiting_requests: _Optional[int] = ..., waiting_tokens: _Optional[int] = ..., engines: _Optional[_Iterable[_Union[EngineSchedule, _Mapping]]] = ..., decisions: _Optional[_Iterable[_Union[ScheduleDecision, _Mapping]]] = ..., queue_bytes: _Optional[int] = ..., queue_overflows: _Optional[int] = ..., shed_requests: _Optional[int] = ..., demand_tokens: _Optional[int] = ..., pull_problems: _Optional[_Iterable[_Union[PullProblem, _Mapping]]] = ..., pulls: _Optional[_Union[ModelPulls, _Mapping]] = ..., admission: _Optional[_Union[ModelAdmission, _Mapping]] = ...) -> None: ...

class ModelAdmission(_message.Message):
    __slots__ = ("admitted_conversations", "waiting_conversations", "hold_ms", "ranks_without_capacity")
    ADMITTED_CONVERSATIONS_FIELD_NUMBER: _ClassVar[int]
    WAITING_CONVERSATIONS_FIELD_NUMBER: _ClassVar[int]
    HOLD_MS_FIELD_NUMBER: _ClassVar[int]
    RANKS_WITHOUT_CAPACITY_FIELD_NUMBER: _ClassVar[int]
    admitted_conversations: int
    waiting_conversations: int
    hold_ms: int
    ranks_without_capacity: int
    def __init__(self, admitted_conversations: _Optional[int] = ..., waiting_conversations: _Optional[int] = ..., hold_ms: _Optional[int] = ..., ranks_without_capacity: _Optional[int] = ...) -> None: ...

class PullProblem(_message.Message):
    __slots__ = ("worker_id", "message", "remedy")
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    REMEDY_FIELD_NUMBER: _ClassVar[int]
    worker_id: str
    message: str
    remedy: str
    def __init__(self, worker_id: _Optional[str] = ..., message: _Optional[str] = ..., remedy: _Optional[str] = ...) -> None: ...

class EngineSchedule(_message.Message):
    __slots__ = ("worker_id", "dp_rank", "requests", "waiting_requests", "backlog_tokens", "context_tokens", "other_requests", "slowness", "ttft_ms", "backlog_ms", "batch_slots", "occupancy", "discounted_requests", "peer", "stalled_ms")
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    DP_RANK_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    WAITING_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_TOKENS_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    OTHER_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    SLOWNESS_FIELD_NUMBER: _ClassVar[int]
    TTFT_MS_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_MS_FIELD_NUMBER: _ClassVar[int]
    BATCH_SLOTS_FIELD_NUMBER: _ClassVar[int]
    OCCUPANCY_FIELD_NUMBER: _ClassVar[int]
    DISCOUNTED_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    STALLED_MS_FIELD_NUMBER: _ClassVar[int]
    worker_id: str
    dp_rank: int
    requests: int
    waiting_requests: int
    backlog_tokens: int
    context_tokens: int
    other_requests: int
    slowness: float
    ttft_ms: float
    backlog_ms: float
    batch_slots: int
    occupancy: float
    discounted_requests: int
    peer: PeerSchedule
    stalled_ms: int
    def __init__(self, worker_id: _Optional[str] = ..., dp_rank: _Optional[int] = ..., requests: _Optional[int] = ..., waiting_requests: _Optional[int] = ..., backlog_tokens: _Optional[int] = ..., context_tokens: _Optional[int] = ..., other_requests: _Optional[int] = ..., slowness: _Optional[float] = ..., ttft_ms: _Optional[float] = ..., backlog_ms: _Optional[float] = ..., batch_slots: _Optional[int] = ..., occupancy: _Optional[float] = ..., discounted_requests: _Optional[int] = ..., peer: _Optional[_Union[PeerSchedule, _Mapping]] = ..., stalled_ms: _Optional[int] = ...) -> None: ...

class ModelPulls(_message.Message):
    __slots__ = ("done", "slow", "failed", "unknown", "pulled_tokens", "timed", "total_ms", "ms_per_10k_tokens", "accepted", "proven")
    DONE_FIELD_NUMBER: _ClassVar[int]
    SLOW_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_FIELD_NUMBER: _ClassVar[int]
    PULLED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    TIMED_FIELD_NUMBER: _ClassVar[int]
    TOTAL_MS_FIELD_NUMBER: _ClassVar[int]
    MS_PER_10K_TOKENS_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    PROVEN_FIELD_NUMBER: _ClassVar[int]
    done: int
    slow: int
    failed: int
    unknown: int
    pulled_tokens: int
    timed: int
    total_ms: float
    ms_per_10k_tokens: float
    accepted: bool
    proven: bool
    def __init__(self, done: _Optional[int] = ..., slow: _Optional[int] = ..., failed: _Optional[int] = ..., unknown: _Optional[int] = ..., pulled_tokens: _Optional[int] = ..., timed: _Optional[int] = ..., total_ms: _Optional[float] = ..., ms_per_10k_tokens: _Optional[float] = ..., accepted: bool = ..., proven: bool = ...) -> None: ...

class PeerSchedule(_message.Message):
    __slots__ = ("peers", "connected_peers", "cooldown_ms", "host_fill", "source_pulls", "bad_source_pulls", "is_source")
    PEERS_FIELD_NUMBER: _ClassVar[int]
    CONNECTED_PEERS_FIELD_NUMBER: _ClassVar[int]
    COOLDOWN_MS_FIELD_NUMBER: _ClassVar[int]
    HOST_FILL_FIELD_NUMBER: _ClassVar[int]
    SOURCE_PULLS_FIELD_NUMBER: _ClassVar[int]
    BAD_SOURCE_PULLS_FIELD_NUMBER: _ClassVar[int]
    IS_SOURCE_FIELD_NUMBER: _ClassVar[int]
    peers: int
    connected_peers: int
    cooldown_ms: int
    host_fill: float
    source_pulls: int
    bad_source_pulls: int
    is_source: bool
    def __init__(self, peers: _Optional[int] = ..., connected_peers: _Optional[int] = ..., cooldown_ms: _Optional[int] = ..., host_fill: _Optional[float] = ..., source_pulls: _Optional[int] = ..., bad_source_pulls: _Optional[int] = ..., is_source: bool = ...) -> None: ...

class ScheduleDecision(_message.Message):
    __slots__ = ("age_ms", "plan", "reason", "prompt_tokens", "cached_tokens", "best_match_tokens", "backlog_tokens", "waited_ms")
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    PROMPT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    CACHED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    BEST_MATCH_TOKENS_FIELD_NUMBER: _ClassVar[int]
    BACKLOG_TOKENS_FIELD_NUMBER: _ClassVar[int]
    WAITED_MS_FIELD_NUMBER: _ClassVar[int]
    age_ms: int
    plan: _containers.RepeatedCompositeFieldContainer[ReservedStep]
    reason: ScheduleReason
    prompt_tokens: int
    cached_tokens: int
    best_match_tokens: int
    backlog_tokens: int
    waited_ms: int
    def __init__(self, age_ms: _Optional[int] = ..., plan: _Optional[_Iterable[_Union[ReservedStep, _Mapping]]] = ..., reason: _Optional[_Union[ScheduleReason, str]] = ..., prompt_tokens: _Optional[int] = ..., cached_tokens: _Optional[int] = ..., best_match_tokens: _Optional[int] = ..., backlog_tokens: _Optional[int] = ..., waited_ms: _Optional[int] = ...) -> None: ...
