from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Consistency(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CONSISTENCY_UNSPECIFIED: _ClassVar[Consistency]
    CONSISTENCY_LOCAL: _ClassVar[Consistency]
    CONSISTENCY_LEASE: _ClassVar[Consistency]
    CONSISTENCY_LINEARIZABLE: _ClassVar[Consistency]

class TrustState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TRUST_STATE_UNSPECIFIED: _ClassVar[TrustState]
    TRUST_STATE_LIVE: _ClassVar[TrustState]
    TRUST_STATE_SUSPECT: _ClassVar[TrustState]
    TRUST_STATE_REBUILDING: _ClassVar[TrustState]
    TRUST_STATE_PENDING: _ClassVar[TrustState]

class Doubt(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DOUBT_UNSPECIFIED: _ClassVar[Doubt]
    DOUBT_HIDDEN_IDENTITY: _ClassVar[Doubt]
    DOUBT_REPEATED_REPORTS: _ClassVar[Doubt]
    DOUBT_UNKNOWN_GROUPS: _ClassVar[Doubt]
    DOUBT_UNPLACED_BLOCKS: _ClassVar[Doubt]
    DOUBT_SILENT_CLEAR: _ClassVar[Doubt]
    DOUBT_GUESSED_CHUNK: _ClassVar[Doubt]
    DOUBT_OTHER_BLOCK_SIZE: _ClassVar[Doubt]
    DOUBT_EXTERNAL_STORE: _ClassVar[Doubt]
    DOUBT_ASSUMED_FULL_ATTENTION: _ClassVar[Doubt]

class NoMatchReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    NO_MATCH_REASON_UNSPECIFIED: _ClassVar[NoMatchReason]
    NO_MATCH_REASON_UNKNOWN_MODEL: _ClassVar[NoMatchReason]
    NO_MATCH_REASON_FILTERED_OUT: _ClassVar[NoMatchReason]
    NO_MATCH_REASON_SHORT_PROMPT: _ClassVar[NoMatchReason]
    NO_MATCH_REASON_UNKNOWN_ADAPTER: _ClassVar[NoMatchReason]
    NO_MATCH_REASON_OTHER_BLOCK_SIZE: _ClassVar[NoMatchReason]

class PoolState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    POOL_STATE_UNSPECIFIED: _ClassVar[PoolState]
    POOL_STATE_LIVE: _ClassVar[PoolState]
    POOL_STATE_UNPROVEN: _ClassVar[PoolState]
    POOL_STATE_UNKNOWN: _ClassVar[PoolState]

class EndReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    END_REASON_UNSPECIFIED: _ClassVar[EndReason]
    END_REASON_COMPLETE: _ClassVar[EndReason]
    END_REASON_NEVER_STORED: _ClassVar[EndReason]
    END_REASON_REMOVED: _ClassVar[EndReason]
    END_REASON_EVICTED: _ClassVar[EndReason]
    END_REASON_CLEARED: _ClassVar[EndReason]
    END_REASON_LOST_IN_GAP: _ClassVar[EndReason]
    END_REASON_OTHER_NAMESPACE: _ClassVar[EndReason]
    END_REASON_GENERATION_CHANGED: _ClassVar[EndReason]
    END_REASON_GROUP_LACKS: _ClassVar[EndReason]
    END_REASON_NO_EVENTS: _ClassVar[EndReason]
    END_REASON_BEFORE_JOURNAL: _ClassVar[EndReason]

class RequestApi(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REQUEST_API_UNSPECIFIED: _ClassVar[RequestApi]
    REQUEST_API_CHAT: _ClassVar[RequestApi]
    REQUEST_API_COMPLETIONS: _ClassVar[RequestApi]
    REQUEST_API_RESPONSES: _ClassVar[RequestApi]
    REQUEST_API_MESSAGES: _ClassVar[RequestApi]
    REQUEST_API_VLLM_GENERATE: _ClassVar[RequestApi]
    REQUEST_API_SGLANG_GENERATE: _ClassVar[RequestApi]

class EngineKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ENGINE_KIND_UNSPECIFIED: _ClassVar[EngineKind]
    ENGINE_KIND_VLLM: _ClassVar[EngineKind]
    ENGINE_KIND_SGLANG: _ClassVar[EngineKind]
    ENGINE_KIND_OTHER: _ClassVar[EngineKind]

class WorkerOrigin(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    WORKER_ORIGIN_UNSPECIFIED: _ClassVar[WorkerOrigin]
    WORKER_ORIGIN_API: _ClassVar[WorkerOrigin]
    WORKER_ORIGIN_CONFIGURATION: _ClassVar[WorkerOrigin]
    WORKER_ORIGIN_DISCOVERY: _ClassVar[WorkerOrigin]

class GroupKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    GROUP_KIND_UNSPECIFIED: _ClassVar[GroupKind]
    GROUP_KIND_FULL_ATTENTION: _ClassVar[GroupKind]
    GROUP_KIND_SLIDING_WINDOW: _ClassVar[GroupKind]
    GROUP_KIND_MAMBA: _ClassVar[GroupKind]
    GROUP_KIND_DRAFTER_WINDOW: _ClassVar[GroupKind]

class CopyPolicy(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    COPY_POLICY_UNSPECIFIED: _ClassVar[CopyPolicy]
    COPY_POLICY_COUNT: _ClassVar[CopyPolicy]
    COPY_POLICY_SET: _ClassVar[CopyPolicy]

class GapPolicy(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    GAP_POLICY_UNSPECIFIED: _ClassVar[GapPolicy]
    GAP_POLICY_PURGE: _ClassVar[GapPolicy]
    GAP_POLICY_KEEP_AS_SUSPECT: _ClassVar[GapPolicy]

class ClearPolicy(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CLEAR_POLICY_UNSPECIFIED: _ClassVar[ClearPolicy]
    CLEAR_POLICY_DEVICE: _ClassVar[ClearPolicy]
    CLEAR_POLICY_ALL_TIERS: _ClassVar[ClearPolicy]

class HiddenIdentity(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    HIDDEN_IDENTITY_UNSPECIFIED: _ClassVar[HiddenIdentity]
    HIDDEN_IDENTITY_POSSIBLE: _ClassVar[HiddenIdentity]
    HIDDEN_IDENTITY_UNUSED: _ClassVar[HiddenIdentity]

class HashCheck(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    HASH_CHECK_UNSPECIFIED: _ClassVar[HashCheck]
    HASH_CHECK_UNCHECKED: _ClassVar[HashCheck]
    HASH_CHECK_MATCHES: _ClassVar[HashCheck]
    HASH_CHECK_DIFFERS: _ClassVar[HashCheck]

class RequestKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    REQUEST_KIND_UNSPECIFIED: _ClassVar[RequestKind]
    REQUEST_KIND_MATCHED: _ClassVar[RequestKind]
    REQUEST_KIND_ESTIMATED: _ClassVar[RequestKind]
    REQUEST_KIND_UNMATCHED: _ClassVar[RequestKind]

class LossCause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LOSS_CAUSE_UNSPECIFIED: _ClassVar[LossCause]
    LOSS_CAUSE_TOOLS_CHANGED: _ClassVar[LossCause]
    LOSS_CAUSE_SYSTEM_CHANGED: _ClassVar[LossCause]
    LOSS_CAUSE_MESSAGE_CHANGED: _ClassVar[LossCause]
    LOSS_CAUSE_SETTING_CHANGED: _ClassVar[LossCause]
    LOSS_CAUSE_EVICTED: _ClassVar[LossCause]
    LOSS_CAUSE_DETOUR: _ClassVar[LossCause]
    LOSS_CAUSE_ENGINE_UNAVAILABLE: _ClassVar[LossCause]
    LOSS_CAUSE_UNEXPLAINED: _ClassVar[LossCause]
    LOSS_CAUSE_PULL_FAILED: _ClassVar[LossCause]

class PartEdit(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PART_EDIT_UNSPECIFIED: _ClassVar[PartEdit]
    PART_EDIT_CHANGED: _ClassVar[PartEdit]
    PART_EDIT_ADDED: _ClassVar[PartEdit]
    PART_EDIT_REMOVED: _ClassVar[PartEdit]
    PART_EDIT_REORDERED: _ClassVar[PartEdit]

class HitRateSource(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    HIT_RATE_SOURCE_UNSPECIFIED: _ClassVar[HitRateSource]
    HIT_RATE_SOURCE_RESPONSES: _ClassVar[HitRateSource]
    HIT_RATE_SOURCE_ENGINES: _ClassVar[HitRateSource]
    HIT_RATE_SOURCE_ESTIMATE: _ClassVar[HitRateSource]
    HIT_RATE_SOURCE_LOWER_BOUND: _ClassVar[HitRateSource]
    HIT_RATE_SOURCE_UNKNOWN: _ClassVar[HitRateSource]

class TokenFate(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TOKEN_FATE_UNSPECIFIED: _ClassVar[TokenFate]
    TOKEN_FATE_REUSED: _ClassVar[TokenFate]
    TOKEN_FATE_UNUSED: _ClassVar[TokenFate]
    TOKEN_FATE_AT_CHOSEN: _ClassVar[TokenFate]
    TOKEN_FATE_ELSEWHERE: _ClassVar[TokenFate]
    TOKEN_FATE_UNREPORTED: _ClassVar[TokenFate]
    TOKEN_FATE_EVICTED: _ClassVar[TokenFate]
    TOKEN_FATE_CLEARED: _ClassVar[TokenFate]
    TOKEN_FATE_NEVER_SEEN: _ClassVar[TokenFate]
    TOKEN_FATE_PARTIAL_BLOCK: _ClassVar[TokenFate]
    TOKEN_FATE_NOT_QUERIED: _ClassVar[TokenFate]
    TOKEN_FATE_UNKNOWN: _ClassVar[TokenFate]
    TOKEN_FATE_PULLED: _ClassVar[TokenFate]
    TOKEN_FATE_PULL_PLANNED: _ClassVar[TokenFate]
    TOKEN_FATE_PULL_FAILED: _ClassVar[TokenFate]

class ChangeKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CHANGE_KIND_UNSPECIFIED: _ClassVar[ChangeKind]
    CHANGE_KIND_STORED: _ClassVar[ChangeKind]
    CHANGE_KIND_REMOVED: _ClassVar[ChangeKind]
    CHANGE_KIND_CLEARED: _ClassVar[ChangeKind]
    CHANGE_KIND_GAP: _ClassVar[ChangeKind]
    CHANGE_KIND_GENERATION: _ClassVar[ChangeKind]
    CHANGE_KIND_REGISTERED: _ClassVar[ChangeKind]
    CHANGE_KIND_UNREGISTERED: _ClassVar[ChangeKind]
    CHANGE_KIND_DROPPED: _ClassVar[ChangeKind]

class KvConnector(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    KV_CONNECTOR_UNSPECIFIED: _ClassVar[KvConnector]
    KV_CONNECTOR_NIXL: _ClassVar[KvConnector]
    KV_CONNECTOR_MOONCAKE: _ClassVar[KvConnector]
    KV_CONNECTOR_OFFLOADING: _ClassVar[KvConnector]
    KV_CONNECTOR_SGLANG: _ClassVar[KvConnector]
    KV_CONNECTOR_SHARED_STORE: _ClassVar[KvConnector]
    KV_CONNECTOR_OTHER: _ClassVar[KvConnector]
CONSISTENCY_UNSPECIFIED: Consistency
CONSISTENCY_LOCAL: Consistency
CONSISTENCY_LEASE: Consistency
CONSISTENCY_LINEARIZABLE: Consistency
TRUST_STATE_UNSPECIFIED: TrustState
TRUST_STATE_LIVE: TrustState
TRUST_STATE_SUSPECT: TrustState
TRUST_STATE_REBUILDING: TrustState
TRUST_STATE_PENDING: TrustState
DOUBT_UNSPECIFIED: Doubt
DOUBT_HIDDEN_IDENTITY: Doubt
DOUBT_REPEATED_REPORTS: Doubt
DOUBT_UNKNOWN_GROUPS: Doubt
DOUBT_UNPLACED_BLOCKS: Doubt
DOUBT_SILENT_CLEAR: Doubt
DOUBT_GUESSED_CHUNK: Doubt
DOUBT_OTHER_BLOCK_SIZE: Doubt
DOUBT_EXTERNAL_STORE: Doubt
DOUBT_ASSUMED_FULL_ATTENTION: Doubt
NO_MATCH_REASON_UNSPECIFIED: NoMatchReason
NO_MATCH_REASON_UNKNOWN_MODEL: NoMatchReason
NO_MATCH_REASON_FILTERED_OUT: NoMatchReason
NO_MATCH_REASON_SHORT_PROMPT: NoMatchReason
NO_MATCH_REASON_UNKNOWN_ADAPTER: NoMatchReason
NO_MATCH_REASON_OTHER_BLOCK_SIZE: NoMatchReason
POOL_STATE_UNSPECIFIED: PoolState
POOL_STATE_LIVE: PoolState
POOL_STATE_UNPROVEN: PoolState
POOL_STATE_UNKNOWN: PoolState
END_REASON_UNSPECIFIED: EndReason
END_REASON_COMPLETE: EndReason
END_REASON_NEVER_STORED: EndReason
END_REASON_REMOVED: EndReason
END_REASON_EVICTED: EndReason
END_REASON_CLEARED: EndReason
END_REASON_LOST_IN_GAP: EndReason
END_REASON_OTHER_NAMESPACE: EndReason
END_REASON_GENERATION_CHANGED: EndReason
END_REASON_GROUP_LACKS: EndReason
END_REASON_NO_EVENTS: EndReason
END_REASON_BEFORE_JOURNAL: EndReason
REQUEST_API_UNSPECIFIED: RequestApi
REQUEST_API_CHAT: RequestApi
REQUEST_API_COMPLETIONS: RequestApi
REQUEST_API_RESPONSES: RequestApi
REQUEST_API_MESSAGES: RequestApi
REQUEST_API_VLLM_GENERATE: RequestApi
REQUEST_API_SGLANG_GENERATE: RequestApi
ENGINE_KIND_UNSPECIFIED: EngineKind
ENGINE_KIND_VLLM: EngineKind
ENGINE_KIND_SGLANG: EngineKind
ENGINE_KIND_OTHER: EngineKind
WORKER_ORIGIN_UNSPECIFIED: WorkerOrigin
WORKER_ORIGIN_API: WorkerOrigin
WORKER_ORIGIN_CONFIGURATION: WorkerOrigin
WORKER_ORIGIN_DISCOVERY: WorkerOrigin
GROUP_KIND_UNSPECIFIED: GroupKind
GROUP_KIND_FULL_ATTENTION: GroupKind
GROUP_KIND_SLIDING_WINDOW: GroupKind
GROUP_KIND_MAMBA: GroupKind
GROUP_KIND_DRAFTER_WINDOW: GroupKind
COPY_POLICY_UNSPECIFIED: CopyPolicy
COPY_POLICY_COUNT: CopyPolicy
COPY_POLICY_SET: CopyPolicy
GAP_POLICY_UNSPECIFIED: GapPolicy
GAP_POLICY_PURGE: GapPolicy
GAP_POLICY_KEEP_AS_SUSPECT: GapPolicy
CLEAR_POLICY_UNSPECIFIED: ClearPolicy
CLEAR_POLICY_DEVICE: ClearPolicy
CLEAR_POLICY_ALL_TIERS: ClearPolicy
HIDDEN_IDENTITY_UNSPECIFIED: HiddenIdentity
HIDDEN_IDENTITY_POSSIBLE: HiddenIdentity
HIDDEN_IDENTITY_UNUSED: HiddenIdentity
HASH_CHECK_UNSPECIFIED: HashCheck
HASH_CHECK_UNCHECKED: HashCheck
HASH_CHECK_MATCHES: HashCheck
HASH_CHECK_DIFFERS: HashCheck
REQUEST_KIND_UNSPECIFIED: RequestKind
REQUEST_KIND_MATCHED: RequestKind
REQUEST_KIND_ESTIMATED: RequestKind
REQUEST_KIND_UNMATCHED: RequestKind
LOSS_CAUSE_UNSPECIFIED: LossCause
LOSS_CAUSE_TOOLS_CHANGED: LossCause
LOSS_CAUSE_SYSTEM_CHANGED: LossCause
LOSS_CAUSE_MESSAGE_CHANGED: LossCause
LOSS_CAUSE_SETTING_CHANGED: LossCause
LOSS_CAUSE_EVICTED: LossCause
LOSS_CAUSE_DETOUR: LossCause
LOSS_CAUSE_ENGINE_UNAVAILABLE: LossCause
LOSS_CAUSE_UNEXPLAINED: LossCause
LOSS_CAUSE_PULL_FAILED: LossCause
PART_EDIT_UNSPECIFIED: PartEdit
PART_EDIT_CHANGED: PartEdit
PART_EDIT_ADDED: PartEdit
PART_EDIT_REMOVED: PartEdit
PART_EDIT_REORDERED: PartEdit
HIT_RATE_SOURCE_UNSPECIFIED: HitRateSource
HIT_RATE_SOURCE_RESPONSES: HitRateSource
HIT_RATE_SOURCE_ENGINES: HitRateSource
HIT_RATE_SOURCE_ESTIMATE: HitRateSource
HIT_RATE_SOURCE_LOWER_BOUND: HitRateSource
HIT_RATE_SOURCE_UNKNOWN: HitRateSource
TOKEN_FATE_UNSPECIFIED: TokenFate
TOKEN_FATE_REUSED: TokenFate
TOKEN_FATE_UNUSED: TokenFate
TOKEN_FATE_AT_CHOSEN: TokenFate
TOKEN_FATE_ELSEWHERE: TokenFate
TOKEN_FATE_UNREPORTED: TokenFate
TOKEN_FATE_EVICTED: TokenFate
TOKEN_FATE_CLEARED: TokenFate
TOKEN_FATE_NEVER_SEEN: TokenFate
TOKEN_FATE_PARTIAL_BLOCK: TokenFate
TOKEN_FATE_NOT_QUERIED: TokenFate
TOKEN_FATE_UNKNOWN: TokenFate
TOKEN_FATE_PULLED: TokenFate
TOKEN_FATE_PULL_PLANNED: TokenFate
TOKEN_FATE_PULL_FAILED: TokenFate
CHANGE_KIND_UNSPECIFIED: ChangeKind
CHANGE_KIND_STORED: ChangeKind
CHANGE_KIND_REMOVED: ChangeKind
CHANGE_KIND_CLEARED: ChangeKind
CHANGE_KIND_GAP: ChangeKind
CHANGE_KIND_GENERATION: ChangeKind
CHANGE_KIND_REGISTERED: ChangeKind
CHANGE_KIND_UNREGISTERED: ChangeKind
CHANGE_KIND_DROPPED: ChangeKind
KV_CONNECTOR_UNSPECIFIED: KvConnector
KV_CONNECTOR_NIXL: KvConnector
KV_CONNECTOR_MOONCAKE: KvConnector
KV_CONNECTOR_OFFLOADING: KvConnector
KV_CONNECTOR_SGLANG: KvConnector
KV_CONNECTOR_SHARED_STORE: KvConnector
KV_CONNECTOR_OTHER: KvConnector

class Prompt(_message.Message):
    __slots__ = ("model", "tenant", "lora_name", "cache_salt", "token_ids", "token_ids_le", "sequence_hashes", "engine_block_hashes", "block_size", "items")
    MODEL_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    LORA_NAME_FIELD_NUMBER: _ClassVar[int]
    CACHE_SALT_FIELD_NUMBER: _ClassVar[int]
    TOKEN_IDS_FIELD_NUMBER: _ClassVar[int]
    TOKEN_IDS_LE_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_HASHES_FIELD_NUMBER: _ClassVar[int]
    ENGINE_BLOCK_HASHES_FIELD_NUMBER: _ClassVar[int]
    BLOCK_SIZE_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    model: str
    tenant: str
    lora_name: str
    cache_salt: str
    token_ids: _containers.RepeatedScalarFieldContainer[int]
    token_ids_le: bytes
    sequence_hashes: _containers.RepeatedScalarFieldContainer[int]
    engine_block_hashes: _containers.RepeatedScalarFieldContainer[int]
    block_size: int
    items: _containers.RepeatedCompositeFieldContainer[PromptItem]
    def __init__(self, model: _Optional[str] = ..., tenant: _Optional[str] = ..., lora_name: _Optional[str] = ..., cache_salt: _Optional[str] = ..., token_ids: _Optional[_Iterable[int]] = ..., token_ids_le: _Optional[bytes] = ..., sequence_hashes: _Optional[_Iterable[int]] = ..., engine_block_hashes: _Optional[_Iterable[int]] = ..., block_size: _Optional[int] = ..., items: _Optional[_Iterable[_Union[PromptItem, _Mapping]]] = ...) -> None: ...

class PromptItem(_message.Message):
    __slots__ = ("identifier", "offset", "length")
    IDENTIFIER_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    LENGTH_FIELD_NUMBER: _ClassVar[int]
    identifier: str
    offset: int
    length: int
    def __init__(self, identifier: _Optional[str] = ..., offset: _Optional[int] = ..., length: _Optional[int] = ...) -> None: ...

class MatchRequest(_message.Message):
    __slots__ = ("prompt", "candidates", "role", "pd_group", "labels", "tier", "top_k", "min_matched_blocks", "group_rollup", "consistency", "report_applied", "pool", "will_report", "total_tokens", "skip_hits", "lengths", "with_prefix_hash")
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    PROMPT_FIELD_NUMBER: _ClassVar[int]
    CANDIDATES_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    PD_GROUP_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    TIER_FIELD_NUMBER: _ClassVar[int]
    TOP_K_FIELD_NUMBER: _ClassVar[int]
    MIN_MATCHED_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    GROUP_ROLLUP_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    REPORT_APPLIED_FIELD_NUMBER: _ClassVar[int]
    POOL_FIELD_NUMBER: _ClassVar[int]
    WILL_REPORT_FIELD_NUMBER: _ClassVar[int]
    TOTAL_TOKENS_FIELD_NUMBER: _ClassVar[int]
    SKIP_HITS_FIELD_NUMBER: _ClassVar[int]
    LENGTHS_FIELD_NUMBER: _ClassVar[int]
    WITH_PREFIX_HASH_FIELD_NUMBER: _ClassVar[int]
    prompt: Prompt
    candidates: _containers.RepeatedScalarFieldContainer[str]
    role: str
    pd_group: str
    labels: _containers.ScalarMap[str, str]
    tier: str
    top_k: int
    min_matched_blocks: int
    group_rollup: bool
    consistency: Consistency
    report_applied: bool
    pool: bool
    will_report: bool
    total_tokens: int
    skip_hits: bool
    lengths: bool
    with_prefix_hash: bool
    def __init__(self, prompt: _Optional[_Union[Prompt, _Mapping]] = ..., candidates: _Optional[_Iterable[str]] = ..., role: _Optional[str] = ..., pd_group: _Optional[str] = ..., labels: _Optional[_Mapping[str, str]] = ..., tier: _Optional[str] = ..., top_k: _Optional[int] = ..., min_matched_blocks: _Optional[int] = ..., group_rollup: bool = ..., consistency: _Optional[_Union[Consistency, str]] = ..., report_applied: bool = ..., pool: bool = ..., will_report: bool = ..., total_tokens: _Optional[int] = ..., skip_hits: bool = ..., lengths: bool = ..., with_prefix_hash: bool = ...) -> None: ...

class MatchResponse(_message.Message):
    __slots__ = ("workers", "prompt_tokens", "groups", "timing", "freshness", "no_match", "pool", "lengths", "prefix_hash")
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    PROMPT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    TIMING_FIELD_NUMBER: _ClassVar[int]
    FRESHNESS_FIELD_NUMBER: _ClassVar[int]
    NO_MATCH_FIELD_NUMBER: _ClassVar[int]
    POOL_FIELD_NUMBER: _ClassVar[int]
    LENGTHS_FIELD_NUMBER: _ClassVar[int]
    PREFIX_HASH_FIELD_NUMBER: _ClassVar[int]
    workers: _containers.RepeatedCompositeFieldContainer[WorkerMatch]
    prompt_tokens: int
    groups: _containers.RepeatedCompositeFieldContainer[GroupMatch]
    timing: Timing
    freshness: Freshness
    no_match: NoMatch
    pool: PoolMatch
    lengths: _containers.RepeatedCompositeFieldContainer[MatchLength]
    prefix_hash: int
    def __init__(self, workers: _Optional[_Iterable[_Union[WorkerMatch, _Mapping]]] = ..., prompt_tokens: _Optional[int] = ..., groups: _Optional[_Iterable[_Union[GroupMatch, _Mapping]]] = ..., timing: _Optional[_Union[Timing, _Mapping]] = ..., freshness: _Optional[_Union[Freshness, _Mapping]] = ..., no_match: _Optional[_Union[NoMatch, _Mapping]] = ..., pool: _Optional[_Union[PoolMatch, _Mapping]] = ..., lengths: _Optional[_Iterable[_Union[MatchLength, _Mapping]]] = ..., prefix_hash: _Optional[int] = ...) -> None: ...

class MatchLength(_message.Message):
    __slots__ = ("matched_tokens", "device_tokens", "block_size", "state", "drained", "worker_ids", "dp_ranks", "generations", "sample_id")
    MATCHED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    DEVICE_TOKENS_FIELD_NUMBER: _ClassVar[int]
    BLOCK_SIZE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    DRAINED_FIELD_NUMBER: _ClassVar[int]
    WORKER_IDS_FIELD_NUMBER: _ClassVar[int]
    DP_RANKS_FIELD_NUMBER: _ClassVar[int]
    GENERATIONS_FIELD_NUMBER: _ClassVar[int]
    SAMPLE_ID_FIELD_NUMBER: _ClassVar[int]
    matched_tokens: int
    device_tokens: int
    block_size: int
    state: TrustState
    drained: bool
    worker_ids: _containers.RepeatedScalarFieldContainer[str]
    dp_ranks: _containers.RepeatedScalarFieldContainer[int]
    generations: _containers.RepeatedScalarFieldContainer[int]
    sample_id: int
    def __init__(self, matched_tokens: _Optional[int] = ..., device_tokens: _Optional[int] = ..., block_size: _Optional[int] = ..., state: _Optional[_Union[TrustState, str]] = ..., drained: bool = ..., worker_ids: _Optional[_Iterable[str]] = ..., dp_ranks: _Optional[_Iterable[int]] = ..., generations: _Optional[_Iterable[int]] = ..., sample_id: _Optional[int] = ...) -> None: ...

class PoolMatch(_message.Message):
    __slots__ = ("pool_id", "state", "reason", "matched_tokens", "age_ms", "hosts")
    class HostsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    POOL_ID_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    MATCHED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    HOSTS_FIELD_NUMBER: _ClassVar[int]
    pool_id: str
    state: PoolState
    reason: str
    matched_tokens: int
    age_ms: int
    hosts: _containers.ScalarMap[str, int]
    def __init__(self, pool_id: _Optional[str] = ..., state: _Optional[_Union[PoolState, str]] = ..., reason: _Optional[str] = ..., matched_tokens: _Optional[int] = ..., age_ms: _Optional[int] = ..., hosts: _Optional[_Mapping[str, int]] = ...) -> None: ...

class NoMatch(_message.Message):
    __slots__ = ("reason", "message")
    REASON_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    reason: NoMatchReason
    message: str
    def __init__(self, reason: _Optional[_Union[NoMatchReason, str]] = ..., message: _Optional[str] = ...) -> None: ...

class Freshness(_message.Message):
    __slots__ = ("age_ms", "entries_behind", "applied")
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_BEHIND_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    age_ms: int
    entries_behind: int
    applied: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, age_ms: _Optional[int] = ..., entries_behind: _Optional[int] = ..., applied: _Optional[_Iterable[int]] = ...) -> None: ...

class WorkerMatch(_message.Message):
    __slots__ = ("worker_id", "address", "pod", "service", "role", "pd_group", "model", "dp_rank", "block_size", "matched_blocks", "matched_tokens", "uncached_tokens", "tiers", "trust", "ambiguous", "labels", "doubts", "with_pool_tokens", "sample_id", "drained")
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    POD_FIELD_NUMBER: _ClassVar[int]
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    PD_GROUP_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    DP_RANK_FIELD_NUMBER: _ClassVar[int]
    BLOCK_SIZE_FIELD_NUMBER: _ClassVar[int]
    MATCHED_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    MATCHED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    UNCACHED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    TIERS_FIELD_NUMBER: _ClassVar[int]
    TRUST_FIELD_NUMBER: _ClassVar[int]
    AMBIGUOUS_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    DOUBTS_FIELD_NUMBER: _ClassVar[int]
    WITH_POOL_TOKENS_FIELD_NUMBER: _ClassVar[int]
    SAMPLE_ID_FIELD_NUMBER: _ClassVar[int]
    DRAINED_FIELD_NUMBER: _ClassVar[int]
    worker_id: str
    address: str
    pod: Pod
    service: str
    role: str
    pd_group: str
    model: str
    dp_rank: int
    block_size: int
    matched_blocks: int
    matched_tokens: int
    uncached_tokens: int
    tiers: _containers.RepeatedCompositeFieldContainer[TierMatch]
    trust: Trust
    ambiguous: bool
    labels: _containers.ScalarMap[str, str]
    doubts: _containers.RepeatedScalarFieldContainer[Doubt]
    with_pool_tokens: int
    sample_id: int
    drained: bool
    def __init__(self, worker_id: _Optional[str] = ..., address: _Optional[str] = ..., pod: _Optional[_Union[Pod, _Mapping]] = ..., service: _Optional[str] = ..., role: _Optional[str] = ..., pd_group: _Optional[str] = ..., model: _Optional[str] = ..., dp_rank: _Optional[int] = ..., block_size: _Optional[int] = ..., matched_blocks: _Optional[int] = ..., matched_tokens: _Optional[int] = ..., uncached_tokens: _Optional[int] = ..., tiers: _Optional[_Iterable[_Union[TierMatch, _Mapping]]] = ..., trust: _Optional[_Union[Trust, _Mapping]] = ..., ambiguous: bool = ..., labels: _Optional[_Mapping[str, str]] = ..., doubts: _Optional[_Iterable[_Union[Doubt, str]]] = ..., with_pool_tokens: _Optional[int] = ..., sample_id: _Optional[int] = ..., drained: bool = ...) -> None: ...

class KvCacheGroup(_message.Message):
    __slots__ = ("group_idx", "kind", "block_size", "sliding_window")
    GROUP_IDX_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    BLOCK_SIZE_FIELD_NUMBER: _ClassVar[int]
    SLIDING_WINDOW_FIELD_NUMBER: _ClassVar[int]
    group_idx: int
    kind: GroupKind
    block_size: int
    sliding_window: int
    def __init__(self, group_idx: _Optional[int] = ..., kind: _Optional[_Union[GroupKind, str]] = ..., block_size: _Optional[int] = ..., sliding_window: _Optional[int] = ...) -> None: ...

class HashProfile(_message.Message):
    __slots__ = ("algorithm", "hash_seed", "none_hash")
    ALGORITHM_FIELD_NUMBER: _ClassVar[int]
    HASH_SEED_FIELD_NUMBER: _ClassVar[int]
    NONE_HASH_FIELD_NUMBER: _ClassVar[int]
    algorithm: str
    hash_seed: str
    none_hash: str
    def __init__(self, algorithm: _Optional[str] = ..., hash_seed: _Optional[str] = ..., none_hash: _Optional[str] = ...) -> None: ...

class Pod(_message.Message):
    __slots__ = ("namespace", "name", "uid")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    UID_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    name: str
    uid: str
    def __init__(self, namespace: _Optional[str] = ..., name: _Optional[str] = ..., uid: _Optional[str] = ...) -> None: ...

class TierMatch(_message.Message):
    __slots__ = ("tier", "blocks", "prefix_blocks", "prefix_tokens")
    TIER_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    PREFIX_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    PREFIX_TOKENS_FIELD_NUMBER: _ClassVar[int]
    tier: str
    blocks: int
    prefix_blocks: int
    prefix_tokens: int
    def __init__(self, tier: _Optional[str] = ..., blocks: _Optional[int] = ..., prefix_blocks: _Optional[int] = ..., prefix_tokens: _Optional[int] = ...) -> None: ...

class Trust(_message.Message):
    __slots__ = ("state", "generation", "applied_seq", "lag_ms", "reason")
    STATE_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    APPLIED_SEQ_FIELD_NUMBER: _ClassVar[int]
    LAG_MS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    state: TrustState
    generation: int
    applied_seq: int
    lag_ms: int
    reason: str
    def __init__(self, state: _Optional[_Union[TrustState, str]] = ..., generation: _Optional[int] = ..., applied_seq: _Optional[int] = ..., lag_ms: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class GroupMatch(_message.Message):
    __slots__ = ("pd_group", "prefill", "decode")
    PD_GROUP_FIELD_NUMBER: _ClassVar[int]
    PREFILL_FIELD_NUMBER: _ClassVar[int]
    DECODE_FIELD_NUMBER: _ClassVar[int]
    pd_group: str
    prefill: WorkerMatch
    decode: WorkerMatch
    def __init__(self, pd_group: _Optional[str] = ..., prefill: _Optional[_Union[WorkerMatch, _Mapping]] = ..., decode: _Optional[_Union[WorkerMatch, _Mapping]] = ...) -> None: ...

class Timing(_message.Message):
    __slots__ = ("decode_us", "hash_us", "search_us")
    DECODE_US_FIELD_NUMBER: _ClassVar[int]
    HASH_US_FIELD_NUMBER: _ClassVar[int]
    SEARCH_US_FIELD_NUMBER: _ClassVar[int]
    decode_us: int
    hash_us: int
    search_us: int
    def __init__(self, decode_us: _Optional[int] = ..., hash_us: _Optional[int] = ..., search_us: _Optional[int] = ...) -> None: ...

class MatchBatchRequest(_message.Message):
    __slots__ = ("requests",)
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    requests: _containers.RepeatedCompositeFieldContainer[MatchRequest]
    def __init__(self, requests: _Optional[_Iterable[_Union[MatchRequest, _Mapping]]] = ...) -> None: ...

class MatchBatchResponse(_message.Message):
    __slots__ = ("results",)
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[MatchResult]
    def __init__(self, results: _Optional[_Iterable[_Union[MatchResult, _Mapping]]] = ...) -> None: ...

class MatchResult(_message.Message):
    __slots__ = ("response", "error")
    RESPONSE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    response: MatchResponse
    error: Error
    def __init__(self, response: _Optional[_Union[MatchResponse, _Mapping]] = ..., error: _Optional[_Union[Error, _Mapping]] = ...) -> None: ...

class Error(_message.Message):
    __slots__ = ("code", "message", "field")
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    FIELD_FIELD_NUMBER: _ClassVar[int]
    code: str
    message: str
    field: str
    def __init__(self, code: _Optional[str] = ..., message: _Optional[str] = ..., field: _Optional[str] = ...) -> None: ...

class ExplainRequest(_message.Message):
    __slots__ = ("prompt", "candidates", "role", "pd_group", "labels", "tier", "top_k", "consistency")
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    PROMPT_FIELD_NUMBER: _ClassVar[int]
    CANDIDATES_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    PD_GROUP_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    TIER_FIELD_NUMBER: _ClassVar[int]
    TOP_K_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    prompt: Prompt
    candidates: _containers.RepeatedScalarFieldContainer[str]
    role: str
    pd_group: str
    labels: _containers.ScalarMap[str, str]
    tier: str
    top_k: int
    consistency: Consistency
    def __init__(self, prompt: _Optional[_Union[Prompt, _Mapping]] = ..., candidates: _Optional[_Iterable[str]] = ..., role: _Optional[str] = ..., pd_group: _Optional[str] = ..., labels: _Optional[_Mapping[str, str]] = ..., tier: _Optional[str] = ..., top_k: _Optional[int] = ..., consistency: _Optional[_Union[Consistency, str]] = ...) -> None: ...

class ExplainResponse(_message.Message):
    __slots__ = ("workers", "prompt_tokens", "timing", "no_match", "pool")
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    PROMPT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    TIMING_FIELD_NUMBER: _ClassVar[int]
    NO_MATCH_FIELD_NUMBER: _ClassVar[int]
    POOL_FIELD_NUMBER: _ClassVar[int]
    workers: _containers.RepeatedCompositeFieldContainer[WorkerExplanation]
    prompt_tokens: int
    timing: Timing
    no_match: NoMatch
    pool: PoolMatch
    def __init__(self, workers: _Optional[_Iterable[_Union[WorkerExplanation, _Mapping]]] = ..., prompt_tokens: _Optional[int] = ..., timing: _Optional[_Union[Timing, _Mapping]] = ..., no_match: _Optional[_Union[NoMatch, _Mapping]] = ..., pool: _Optional[_Union[PoolMatch, _Mapping]] = ...) -> None: ...

class WorkerExplanation(_message.Message):
    __slots__ = ("matched", "prompt_blocks", "broke_at", "held_beyond", "reason", "detail", "at_ms", "seq", "tier")
    MATCHED_FIELD_NUMBER: _ClassVar[int]
    PROMPT_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    BROKE_AT_FIELD_NUMBER: _ClassVar[int]
    HELD_BEYOND_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    SEQ_FIELD_NUMBER: _ClassVar[int]
    TIER_FIELD_NUMBER: _ClassVar[int]
    matched: WorkerMatch
    prompt_blocks: int
    broke_at: int
    held_beyond: int
    reason: EndReason
    detail: str
    at_ms: int
    seq: int
    tier: str
    def __init__(self, matched: _Optional[_Union[WorkerMatch, _Mapping]] = ..., prompt_blocks: _Optional[int] = ..., broke_at: _Optional[int] = ..., held_beyond: _Optional[int] = ..., reason: _Optional[_Union[EndReason, str]] = ..., detail: _Optional[str] = ..., at_ms: _Optional[int] = ..., seq: _Optional[int] = ..., tier: _Optional[str] = ...) -> None: ...

class TokenizeRequest(_message.Message):
    __slots__ = ("model", "tenant", "text", "request", "api", "with_text")
    MODEL_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    API_FIELD_NUMBER: _ClassVar[int]
    WITH_TEXT_FIELD_NUMBER: _ClassVar[int]
    model: str
    tenant: str
    text: str
    request: str
    api: RequestApi
    with_text: bool
    def __init__(self, model: _Optional[str] = ..., tenant: _Optional[str] = ..., text: _Optional[str] = ..., request: _Optional[str] = ..., api: _Optional[_Union[RequestApi, str]] = ..., with_text: bool = ...) -> None: ...

class TokenizeResponse(_message.Message):
    __slots__ = ("prompt", "estimate", "text")
    PROMPT_FIELD_NUMBER: _ClassVar[int]
    ESTIMATE_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    prompt: Prompt
    estimate: str
    text: str
    def __init__(self, prompt: _Optional[_Union[Prompt, _Mapping]] = ..., estimate: _Optional[str] = ..., text: _Optional[str] = ...) -> None: ...

class ListWorkersRequest(_message.Message):
    __slots__ = ("model", "tenant", "with_engine_states")
    MODEL_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    WITH_ENGINE_STATES_FIELD_NUMBER: _ClassVar[int]
    model: str
    tenant: str
    with_engine_states: bool
    def __init__(self, model: _Optional[str] = ..., tenant: _Optional[str] = ..., with_engine_states: bool = ...) -> None: ...

class ListWorkersResponse(_message.Message):
    __slots__ = ("workers", "pools", "list_version", "hashings", "engine_states", "awaited_workers", "max_index_bytes")
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    POOLS_FIELD_NUMBER: _ClassVar[int]
    LIST_VERSION_FIELD_NUMBER: _ClassVar[int]
    HASHINGS_FIELD_NUMBER: _ClassVar[int]
    ENGINE_STATES_FIELD_NUMBER: _ClassVar[int]
    AWAITED_WORKERS_FIELD_NUMBER: _ClassVar[int]
    MAX_INDEX_BYTES_FIELD_NUMBER: _ClassVar[int]
    workers: _containers.RepeatedCompositeFieldContainer[Worker]
    pools: _containers.RepeatedCompositeFieldContainer[Pool]
    list_version: ListVersion
    hashings: _containers.RepeatedCompositeFieldContainer[BlockHashing]
    engine_states: _containers.RepeatedCompositeFieldContainer[EngineState]
    awaited_workers: _containers.RepeatedCompositeFieldContainer[AwaitedWorker]
    max_index_bytes: int
    def __init__(self, workers: _Optional[_Iterable[_Union[Worker, _Mapping]]] = ..., pools: _Optional[_Iterable[_Union[Pool, _Mapping]]] = ..., list_version: _Optional[_Union[ListVersion, _Mapping]] = ..., hashings: _Optional[_Iterable[_Union[BlockHashing, _Mapping]]] = ..., engine_states: _Optional[_Iterable[_Union[EngineState, _Mapping]]] = ..., awaited_workers: _Optional[_Iterable[_Union[AwaitedWorker, _Mapping]]] = ..., max_index_bytes: _Optional[int] = ...) -> None: ...

class AwaitedWorker(_message.Message):
    __slots__ = ("worker_id", "reason")
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    worker_id: str
    reason: str
    def __init__(self, worker_id: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class EngineState(_message.Message):
    __slots__ = ("tenant", "model", "address", "scrape_id", "age_ms", "readable", "asleep", "progress", "running", "waiting", "ranks")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    SCRAPE_ID_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    READABLE_FIELD_NUMBER: _ClassVar[int]
    ASLEEP_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    RANKS_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    model: str
    address: str
    scrape_id: int
    age_ms: int
    readable: bool
    asleep: bool
    progress: int
    running: int
    waiting: int
    ranks: _containers.RepeatedCompositeFieldContainer[RankGauges]
    def __init__(self, tenant: _Optional[str] = ..., model: _Optional[str] = ..., address: _Optional[str] = ..., scrape_id: _Optional[int] = ..., age_ms: _Optional[int] = ..., readable: bool = ..., asleep: bool = ..., progress: _Optional[int] = ..., running: _Optional[int] = ..., waiting: _Optional[int] = ..., ranks: _Optional[_Iterable[_Union[RankGauges, _Mapping]]] = ...) -> None: ...

class RankGauges(_message.Message):
    __slots__ = ("rank", "running", "waiting", "kv_usage")
    RANK_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    KV_USAGE_FIELD_NUMBER: _ClassVar[int]
    rank: int
    running: int
    waiting: int
    kv_usage: float
    def __init__(self, rank: _Optional[int] = ..., running: _Optional[int] = ..., waiting: _Optional[int] = ..., kv_usage: _Optional[float] = ...) -> None: ...

class ListVersion(_message.Message):
    __slots__ = ("cluster_id", "shards", "origin", "recoveries")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    RECOVERIES_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    shards: _containers.RepeatedCompositeFieldContainer[ShardPosition]
    origin: int
    recoveries: int
    def __init__(self, cluster_id: _Optional[str] = ..., shards: _Optional[_Iterable[_Union[ShardPosition, _Mapping]]] = ..., origin: _Optional[int] = ..., recoveries: _Optional[int] = ...) -> None: ...

class ShardPosition(_message.Message):
    __slots__ = ("applied", "age_ms")
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    applied: int
    age_ms: int
    def __init__(self, applied: _Optional[int] = ..., age_ms: _Optional[int] = ...) -> None: ...

class BlockHashing(_message.Message):
    __slots__ = ("tenant", "model", "block_size", "salt", "lookahead", "item_offsets")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    BLOCK_SIZE_FIELD_NUMBER: _ClassVar[int]
    SALT_FIELD_NUMBER: _ClassVar[int]
    LOOKAHEAD_FIELD_NUMBER: _ClassVar[int]
    ITEM_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    model: str
    block_size: int
    salt: bool
    lookahead: int
    item_offsets: bool
    def __init__(self, tenant: _Optional[str] = ..., model: _Optional[str] = ..., block_size: _Optional[int] = ..., salt: bool = ..., lookahead: _Optional[int] = ..., item_offsets: bool = ...) -> None: ...

class Pool(_message.Message):
    __slots__ = ("pool_id", "model", "tenant", "state", "reason")
    POOL_ID_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    pool_id: str
    model: str
    tenant: str
    state: PoolState
    reason: str
    def __init__(self, pool_id: _Optional[str] = ..., model: _Optional[str] = ..., tenant: _Optional[str] = ..., state: _Optional[_Union[PoolState, str]] = ..., reason: _Optional[str] = ...) -> None: ...

class Worker(_message.Message):
    __slots__ = ("worker_id", "model", "tenant", "engine", "engine_version", "address", "pod", "service", "role", "pd_group", "labels", "copies", "gap_policy", "streams", "hash_profile", "groups", "cleared", "hidden_identity", "offload_chunk", "https", "drained", "served", "problems", "shard", "pod_unready", "without_events", "described", "transfer", "pod_terminating", "ranks", "pd_proxy", "origin", "engine_fields", "stated_transfer", "by_tenant")
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    ENGINE_FIELD_NUMBER: _ClassVar[int]
    ENGINE_VERSION_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    POD_FIELD_NUMBER: _ClassVar[int]
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    PD_GROUP_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    COPIES_FIELD_NUMBER: _ClassVar[int]
    GAP_POLICY_FIELD_NUMBER: _ClassVar[int]
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    HASH_PROFILE_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    CLEARED_FIELD_NUMBER: _ClassVar[int]
    HIDDEN_IDENTITY_FIELD_NUMBER: _ClassVar[int]
    OFFLOAD_CHUNK_FIELD_NUMBER: _ClassVar[int]
    HTTPS_FIELD_NUMBER: _ClassVar[int]
    DRAINED_FIELD_NUMBER: _ClassVar[int]
    SERVED_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    POD_UNREADY_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_EVENTS_FIELD_NUMBER: _ClassVar[int]
    DESCRIBED_FIELD_NUMBER: _ClassVar[int]
    TRANSFER_FIELD_NUMBER: _ClassVar[int]
    POD_TERMINATING_FIELD_NUMBER: _ClassVar[int]
    RANKS_FIELD_NUMBER: _ClassVar[int]
    PD_PROXY_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    ENGINE_FIELDS_FIELD_NUMBER: _ClassVar[int]
    STATED_TRANSFER_FIELD_NUMBER: _ClassVar[int]
    BY_TENANT_FIELD_NUMBER: _ClassVar[int]
    worker_id: str
    model: str
    tenant: str
    engine: EngineKind
    engine_version: str
    address: str
    pod: Pod
    service: str
    role: str
    pd_group: str
    labels: _containers.ScalarMap[str, str]
    copies: CopyPolicy
    gap_policy: GapPolicy
    streams: _containers.RepeatedCompositeFieldContainer[WorkerStream]
    hash_profile: HashProfile
    groups: _containers.RepeatedCompositeFieldContainer[KvCacheGroup]
    cleared: ClearPolicy
    hidden_identity: HiddenIdentity
    offload_chunk: int
    https: bool
    drained: bool
    served: Served
    problems: _containers.RepeatedCompositeFieldContainer[EngineProblem]
    shard: int
    pod_unready: bool
    without_events: bool
    described: bool
    transfer: WorkerTransfer
    pod_terminating: bool
    ranks: _containers.RepeatedCompositeFieldContainer[WorkerRank]
    pd_proxy: str
    origin: WorkerOrigin
    engine_fields: _containers.RepeatedScalarFieldContainer[str]
    stated_transfer: WorkerTransfer
    by_tenant: bool
    def __init__(self, worker_id: _Optional[str] = ..., model: _Optional[str] = ..., tenant: _Optional[str] = ..., engine: _Optional[_Union[EngineKind, str]] = ..., engine_version: _Optional[str] = ..., address: _Optional[str] = ..., pod: _Optional[_Union[Pod, _Mapping]] = ..., service: _Optional[str] = ..., role: _Optional[str] = ..., pd_group: _Optional[str] = ..., labels: _Optional[_Mapping[str, str]] = ..., copies: _Optional[_Union[CopyPolicy, str]] = ..., gap_policy: _Optional[_Union[GapPolicy, str]] = ..., streams: _Optional[_Iterable[_Union[WorkerStream, _Mapping]]] = ..., hash_profile: _Optional[_Union[HashProfile, _Mapping]] = ..., groups: _Optional[_Iterable[_Union[KvCacheGroup, _Mapping]]] = ..., cleared: _Optional[_Union[ClearPolicy, str]] = ..., hidden_identity: _Optional[_Union[HiddenIdentity, str]] = ..., offload_chunk: _Optional[int] = ..., https: bool = ..., drained: bool = ..., served: _Optional[_Union[Served, _Mapping]] = ..., problems: _Optional[_Iterable[_Union[EngineProblem, _Mapping]]] = ..., shard: _Optional[int] = ..., pod_unready: bool = ..., without_events: bool = ..., described: bool = ..., transfer: _Optional[_Union[WorkerTransfer, _Mapping]] = ..., pod_terminating: bool = ..., ranks: _Optional[_Iterable[_Union[WorkerRank, _Mapping]]] = ..., pd_proxy: _Optional[str] = ..., origin: _Optional[_Union[WorkerOrigin, str]] = ..., engine_fields: _Optional[_Iterable[str]] = ..., stated_transfer: _Optional[_Union[WorkerTransfer, _Mapping]] = ..., by_tenant: bool = ...) -> None: ...

class WorkerRank(_message.Message):
    __slots__ = ("dp_rank", "address", "rank_header")
    DP_RANK_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    RANK_HEADER_FIELD_NUMBER: _ClassVar[int]
    dp_rank: int
    address: str
    rank_header: int
    def __init__(self, dp_rank: _Optional[int] = ..., address: _Optional[str] = ..., rank_header: _Optional[int] = ...) -> None: ...

class WorkerTransfer(_message.Message):
    __slots__ = ("connectors", "bootstrap_port", "engine_ids", "peer_host", "peer_port", "host_tier_tokens", "identity", "pull_key", "no_pulls", "shared_store")
    class EngineIdsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    class IdentityEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    CONNECTORS_FIELD_NUMBER: _ClassVar[int]
    BOOTSTRAP_PORT_FIELD_NUMBER: _ClassVar[int]
    ENGINE_IDS_FIELD_NUMBER: _ClassVar[int]
    PEER_HOST_FIELD_NUMBER: _ClassVar[int]
    PEER_PORT_FIELD_NUMBER: _ClassVar[int]
    HOST_TIER_TOKENS_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    PULL_KEY_FIELD_NUMBER: _ClassVar[int]
    NO_PULLS_FIELD_NUMBER: _ClassVar[int]
    SHARED_STORE_FIELD_NUMBER: _ClassVar[int]
    connectors: _containers.RepeatedScalarFieldContainer[KvConnector]
    bootstrap_port: int
    engine_ids: _containers.ScalarMap[int, str]
    peer_host: str
    peer_port: int
    host_tier_tokens: int
    identity: _containers.ScalarMap[str, str]
    pull_key: str
    no_pulls: EngineProblem
    shared_store: str
    def __init__(self, connectors: _Optional[_Iterable[_Union[KvConnector, str]]] = ..., bootstrap_port: _Optional[int] = ..., engine_ids: _Optional[_Mapping[int, str]] = ..., peer_host: _Optional[str] = ..., peer_port: _Optional[int] = ..., host_tier_tokens: _Optional[int] = ..., identity: _Optional[_Mapping[str, str]] = ..., pull_key: _Optional[str] = ..., no_pulls: _Optional[_Union[EngineProblem, _Mapping]] = ..., shared_store: _Optional[str] = ...) -> None: ...

class EngineProblem(_message.Message):
    __slots__ = ("message", "remedy", "alarm", "flag")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    REMEDY_FIELD_NUMBER: _ClassVar[int]
    ALARM_FIELD_NUMBER: _ClassVar[int]
    FLAG_FIELD_NUMBER: _ClassVar[int]
    message: str
    remedy: str
    alarm: bool
    flag: str
    def __init__(self, message: _Optional[str] = ..., remedy: _Optional[str] = ..., alarm: bool = ..., flag: _Optional[str] = ...) -> None: ...

class Served(_message.Message):
    __slots__ = ("names", "adapters", "block_size", "cache_tokens", "max_model_len")
    NAMES_FIELD_NUMBER: _ClassVar[int]
    ADAPTERS_FIELD_NUMBER: _ClassVar[int]
    BLOCK_SIZE_FIELD_NUMBER: _ClassVar[int]
    CACHE_TOKENS_FIELD_NUMBER: _ClassVar[int]
    MAX_MODEL_LEN_FIELD_NUMBER: _ClassVar[int]
    names: _containers.RepeatedScalarFieldContainer[str]
    adapters: _containers.RepeatedScalarFieldContainer[str]
    block_size: int
    cache_tokens: int
    max_model_len: int
    def __init__(self, names: _Optional[_Iterable[str]] = ..., adapters: _Optional[_Iterable[str]] = ..., block_size: _Optional[int] = ..., cache_tokens: _Optional[int] = ..., max_model_len: _Optional[int] = ...) -> None: ...

class WorkerStream(_message.Message):
    __slots__ = ("dp_rank", "endpoint", "replay_endpoint", "topic", "trust", "blocks", "hash_check")
    DP_RANK_FIELD_NUMBER: _ClassVar[int]
    ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    REPLAY_ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    TRUST_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    HASH_CHECK_FIELD_NUMBER: _ClassVar[int]
    dp_rank: int
    endpoint: str
    replay_endpoint: str
    topic: str
    trust: Trust
    blocks: int
    hash_check: HashCheck
    def __init__(self, dp_rank: _Optional[int] = ..., endpoint: _Optional[str] = ..., replay_endpoint: _Optional[str] = ..., topic: _Optional[str] = ..., trust: _Optional[_Union[Trust, _Mapping]] = ..., blocks: _Optional[int] = ..., hash_check: _Optional[_Union[HashCheck, str]] = ...) -> None: ...

class HotPrefixesRequest(_message.Message):
    __slots__ = ("model", "tenant", "limit", "sequence_hash", "with_duplication")
    MODEL_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_HASH_FIELD_NUMBER: _ClassVar[int]
    WITH_DUPLICATION_FIELD_NUMBER: _ClassVar[int]
    model: str
    tenant: str
    limit: int
    sequence_hash: int
    with_duplication: bool
    def __init__(self, model: _Optional[str] = ..., tenant: _Optional[str] = ..., limit: _Optional[int] = ..., sequence_hash: _Optional[int] = ..., with_duplication: bool = ...) -> None: ...

class HotPrefixesResponse(_message.Message):
    __slots__ = ("prefixes", "queries_per_s", "duplication")
    PREFIXES_FIELD_NUMBER: _ClassVar[int]
    QUERIES_PER_S_FIELD_NUMBER: _ClassVar[int]
    DUPLICATION_FIELD_NUMBER: _ClassVar[int]
    prefixes: _containers.RepeatedCompositeFieldContainer[HotPrefix]
    queries_per_s: float
    duplication: CacheDuplication
    def __init__(self, prefixes: _Optional[_Iterable[_Union[HotPrefix, _Mapping]]] = ..., queries_per_s: _Optional[float] = ..., duplication: _Optional[_Union[CacheDuplication, _Mapping]] = ...) -> None: ...

class CacheDuplication(_message.Message):
    __slots__ = ("cached_tokens", "distinct_tokens")
    CACHED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    DISTINCT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    cached_tokens: int
    distinct_tokens: int
    def __init__(self, cached_tokens: _Optional[int] = ..., distinct_tokens: _Optional[int] = ...) -> None: ...

class HotPrefix(_message.Message):
    __slots__ = ("tenant", "model", "lora_name", "block_size", "blocks", "tokens", "sequence_hash", "share", "per_s", "held_by", "sequence_hashes")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    LORA_NAME_FIELD_NUMBER: _ClassVar[int]
    BLOCK_SIZE_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_HASH_FIELD_NUMBER: _ClassVar[int]
    SHARE_FIELD_NUMBER: _ClassVar[int]
    PER_S_FIELD_NUMBER: _ClassVar[int]
    HELD_BY_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_HASHES_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    model: str
    lora_name: str
    block_size: int
    blocks: int
    tokens: int
    sequence_hash: int
    share: float
    per_s: float
    held_by: int
    sequence_hashes: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, tenant: _Optional[str] = ..., model: _Optional[str] = ..., lora_name: _Optional[str] = ..., block_size: _Optional[int] = ..., blocks: _Optional[int] = ..., tokens: _Optional[int] = ..., sequence_hash: _Optional[int] = ..., share: _Optional[float] = ..., per_s: _Optional[float] = ..., held_by: _Optional[int] = ..., sequence_hashes: _Optional[_Iterable[int]] = ...) -> None: ...

class HitsRequest(_message.Message):
    __slots__ = ("model", "tenant", "minutes")
    MODEL_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    MINUTES_FIELD_NUMBER: _ClassVar[int]
    model: str
    tenant: str
    minutes: int
    def __init__(self, model: _Optional[str] = ..., tenant: _Optional[str] = ..., minutes: _Optional[int] = ...) -> None: ...

class HitsResponse(_message.Message):
    __slots__ = ("models", "minutes", "period_ms", "missing_nodes")
    MODELS_FIELD_NUMBER: _ClassVar[int]
    MINUTES_FIELD_NUMBER: _ClassVar[int]
    PERIOD_MS_FIELD_NUMBER: _ClassVar[int]
    MISSING_NODES_FIELD_NUMBER: _ClassVar[int]
    models: _containers.RepeatedCompositeFieldContainer[ModelHits]
    minutes: int
    period_ms: int
    missing_nodes: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, models: _Optional[_Iterable[_Union[ModelHits, _Mapping]]] = ..., minutes: _Optional[int] = ..., period_ms: _Optional[int] = ..., missing_nodes: _Optional[_Iterable[int]] = ...) -> None: ...

class ModelHits(_message.Message):
    __slots__ = ("tenant", "model", "summary", "findings", "hit_rate", "prompt_tokens", "bins", "periods", "curve", "breaks", "computed_tokens", "recomputed_tokens", "samples", "checks", "requests", "engines", "hit_rate_source", "headline", "disputed", "routed_hit_rate", "losses")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    FINDINGS_FIELD_NUMBER: _ClassVar[int]
    HIT_RATE_FIELD_NUMBER: _ClassVar[int]
    PROMPT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    BINS_FIELD_NUMBER: _ClassVar[int]
    PERIODS_FIELD_NUMBER: _ClassVar[int]
    CURVE_FIELD_NUMBER: _ClassVar[int]
    BREAKS_FIELD_NUMBER: _ClassVar[int]
    COMPUTED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    RECOMPUTED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    CHECKS_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    ENGINES_FIELD_NUMBER: _ClassVar[int]
    HIT_RATE_SOURCE_FIELD_NUMBER: _ClassVar[int]
    HEADLINE_FIELD_NUMBER: _ClassVar[int]
    DISPUTED_FIELD_NUMBER: _ClassVar[int]
    ROUTED_HIT_RATE_FIELD_NUMBER: _ClassVar[int]
    LOSSES_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    model: str
    summary: str
    findings: _containers.RepeatedCompositeFieldContainer[HitFinding]
    hit_rate: float
    prompt_tokens: int
    bins: _containers.RepeatedCompositeFieldContainer[TokenBin]
    periods: _containers.RepeatedCompositeFieldContainer[HitPeriod]
    curve: _containers.RepeatedCompositeFieldContainer[CurvePoint]
    breaks: _containers.RepeatedCompositeFieldContainer[PrefixBreak]
    computed_tokens: int
    recomputed_tokens: int
    samples: int
    checks: int
    requests: _containers.RepeatedCompositeFieldContainer[RequestGroup]
    engines: EngineHits
    hit_rate_source: HitRateSource
    headline: str
    disputed: bool
    routed_hit_rate: float
    losses: _containers.RepeatedCompositeFieldContainer[CacheLoss]
    def __init__(self, tenant: _Optional[str] = ..., model: _Optional[str] = ..., summary: _Optional[str] = ..., findings: _Optional[_Iterable[_Union[HitFinding, _Mapping]]] = ..., hit_rate: _Optional[float] = ..., prompt_tokens: _Optional[int] = ..., bins: _Optional[_Iterable[_Union[TokenBin, _Mapping]]] = ..., periods: _Optional[_Iterable[_Union[HitPeriod, _Mapping]]] = ..., curve: _Optional[_Iterable[_Union[CurvePoint, _Mapping]]] = ..., breaks: _Optional[_Iterable[_Union[PrefixBreak, _Mapping]]] = ..., computed_tokens: _Optional[int] = ..., recomputed_tokens: _Optional[int] = ..., samples: _Optional[int] = ..., checks: _Optional[int] = ..., requests: _Optional[_Iterable[_Union[RequestGroup, _Mapping]]] = ..., engines: _Optional[_Union[EngineHits, _Mapping]] = ..., hit_rate_source: _Optional[_Union[HitRateSource, str]] = ..., headline: _Optional[str] = ..., disputed: bool = ..., routed_hit_rate: _Optional[float] = ..., losses: _Optional[_Iterable[_Union[CacheLoss, _Mapping]]] = ...) -> None: ...

class CacheLoss(_message.Message):
    __slots__ = ("cause", "requests", "tokens", "estimated_tokens", "message", "remedy", "sources", "title")
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    ESTIMATED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    REMEDY_FIELD_NUMBER: _ClassVar[int]
    SOURCES_FIELD_NUMBER: _ClassVar[int]
    TITLE_FIELD_NUMBER: _ClassVar[int]
    cause: LossCause
    requests: int
    tokens: int
    estimated_tokens: int
    message: str
    remedy: str
    sources: _containers.RepeatedCompositeFieldContainer[LossSource]
    title: str
    def __init__(self, cause: _Optional[_Union[LossCause, str]] = ..., requests: _Optional[int] = ..., tokens: _Optional[int] = ..., estimated_tokens: _Optional[int] = ..., message: _Optional[str] = ..., remedy: _Optional[str] = ..., sources: _Optional[_Iterable[_Union[LossSource, _Mapping]]] = ..., title: _Optional[str] = ...) -> None: ...

class LossSource(_message.Message):
    __slots__ = ("part", "edit", "client", "requests", "tokens", "estimated_tokens", "message")
    PART_FIELD_NUMBER: _ClassVar[int]
    EDIT_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    ESTIMATED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    part: str
    edit: PartEdit
    client: str
    requests: int
    tokens: int
    estimated_tokens: int
    message: str
    def __init__(self, part: _Optional[str] = ..., edit: _Optional[_Union[PartEdit, str]] = ..., client: _Optional[str] = ..., requests: _Optional[int] = ..., tokens: _Optional[int] = ..., estimated_tokens: _Optional[int] = ..., message: _Optional[str] = ...) -> None: ...

class LostPrefix(_message.Message):
    __slots__ = ("cause", "part", "edit", "client", "tokens", "estimated")
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    EDIT_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    ESTIMATED_FIELD_NUMBER: _ClassVar[int]
    cause: LossCause
    part: str
    edit: PartEdit
    client: str
    tokens: int
    estimated: bool
    def __init__(self, cause: _Optional[_Union[LossCause, str]] = ..., part: _Optional[str] = ..., edit: _Optional[_Union[PartEdit, str]] = ..., client: _Optional[str] = ..., tokens: _Optional[int] = ..., estimated: bool = ...) -> None: ...

class RequestGroup(_message.Message):
    __slots__ = ("kind", "reason", "requests", "tokens")
    KIND_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    kind: RequestKind
    reason: str
    requests: int
    tokens: int
    def __init__(self, kind: _Optional[_Union[RequestKind, str]] = ..., reason: _Optional[str] = ..., requests: _Optional[int] = ..., tokens: _Optional[int] = ...) -> None: ...

class EngineHits(_message.Message):
    __slots__ = ("prompt_tokens", "cached_tokens", "hit_rate", "pulled_tokens")
    PROMPT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    CACHED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    HIT_RATE_FIELD_NUMBER: _ClassVar[int]
    PULLED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    prompt_tokens: int
    cached_tokens: int
    hit_rate: float
    pulled_tokens: int
    def __init__(self, prompt_tokens: _Optional[int] = ..., cached_tokens: _Optional[int] = ..., hit_rate: _Optional[float] = ..., pulled_tokens: _Optional[int] = ...) -> None: ...

class HitFinding(_message.Message):
    __slots__ = ("cause", "alarm", "message", "remedy", "repeats_loss")
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    ALARM_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    REMEDY_FIELD_NUMBER: _ClassVar[int]
    REPEATS_LOSS_FIELD_NUMBER: _ClassVar[int]
    cause: str
    alarm: bool
    message: str
    remedy: str
    repeats_loss: bool
    def __init__(self, cause: _Optional[str] = ..., alarm: bool = ..., message: _Optional[str] = ..., remedy: _Optional[str] = ..., repeats_loss: bool = ...) -> None: ...

class TokenBin(_message.Message):
    __slots__ = ("name", "description", "tokens")
    NAME_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    name: TokenFate
    description: str
    tokens: int
    def __init__(self, name: _Optional[_Union[TokenFate, str]] = ..., description: _Optional[str] = ..., tokens: _Optional[int] = ...) -> None: ...

class HitPeriod(_message.Message):
    __slots__ = ("start_ms", "tokens")
    START_MS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    start_ms: int
    tokens: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, start_ms: _Optional[int] = ..., tokens: _Optional[_Iterable[int]] = ...) -> None: ...

class CurvePoint(_message.Message):
    __slots__ = ("cache_size", "hit_rate")
    CACHE_SIZE_FIELD_NUMBER: _ClassVar[int]
    HIT_RATE_FIELD_NUMBER: _ClassVar[int]
    cache_size: float
    hit_rate: float
    def __init__(self, cache_size: _Optional[float] = ..., hit_rate: _Optional[float] = ...) -> None: ...

class PrefixBreak(_message.Message):
    __slots__ = ("token", "share", "repeated_share")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    SHARE_FIELD_NUMBER: _ClassVar[int]
    REPEATED_SHARE_FIELD_NUMBER: _ClassVar[int]
    token: int
    share: float
    repeated_share: float
    def __init__(self, token: _Optional[int] = ..., share: _Optional[float] = ..., repeated_share: _Optional[float] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("worker_ids", "model")
    WORKER_IDS_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    worker_ids: _containers.RepeatedScalarFieldContainer[str]
    model: str
    def __init__(self, worker_ids: _Optional[_Iterable[str]] = ..., model: _Optional[str] = ...) -> None: ...

class WatchResponse(_message.Message):
    __slots__ = ("worker_id", "dp_rank", "generation", "seq", "at_ms", "kind", "tier", "lora_name", "block_size", "sequence_hashes", "count", "group_idx")
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    DP_RANK_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    SEQ_FIELD_NUMBER: _ClassVar[int]
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    TIER_FIELD_NUMBER: _ClassVar[int]
    LORA_NAME_FIELD_NUMBER: _ClassVar[int]
    BLOCK_SIZE_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_HASHES_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    GROUP_IDX_FIELD_NUMBER: _ClassVar[int]
    worker_id: str
    dp_rank: int
    generation: int
    seq: int
    at_ms: int
    kind: ChangeKind
    tier: str
    lora_name: str
    block_size: int
    sequence_hashes: _containers.RepeatedScalarFieldContainer[int]
    count: int
    group_idx: int
    def __init__(self, worker_id: _Optional[str] = ..., dp_rank: _Optional[int] = ..., generation: _Optional[int] = ..., seq: _Optional[int] = ..., at_ms: _Optional[int] = ..., kind: _Optional[_Union[ChangeKind, str]] = ..., tier: _Optional[str] = ..., lora_name: _Optional[str] = ..., block_size: _Optional[int] = ..., sequence_hashes: _Optional[_Iterable[int]] = ..., count: _Optional[int] = ..., group_idx: _Optional[int] = ...) -> None: ...
