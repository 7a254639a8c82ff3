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
    TRUST_STATE_PARTIAL: _ClassVar[TrustState]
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
    DOUBT_HIDDEN_STATES: _ClassVar[Doubt]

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
CONSISTENCY_UNSPECIFIED: Consistency
CONSISTENCY_LOCAL: Consistency
CONSISTENCY_LEASE: Consistency
CONSISTENCY_LINEARIZABLE: Consistency
TRUST_STATE_UNSPECIFIED: TrustState
TRUST_STATE_LIVE: TrustState
TRUST_STATE_SUSPECT: TrustState
TRUST_STATE_PARTIAL: TrustState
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
DOUBT_HIDDEN_STATES: Doubt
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
    __slots__ = ("matched_tokens", "device_tokens", "block_size", "state", "drained", "worker_ids", "dp_ranks", "generations", "sample_id", "addresses", "shows_evictions", "doubts")
    MATCHED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    DEVICE_TOKENS_FIELD_NUMBER: _ClassVar[int]
    BLOCK_SIZE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    DRAINED_FIELD_NUMBER: _ClassVar[int]
    WORKER_IDS_FIELD_NUMBER: _ClassVar[int]
    DP_RANKS_FIELD_NUMBER: _ClassVar[int]
    GENERATIONS_FIELD_NUMBER: _ClassVar[int]
    SAMPLE_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    SHOWS_EVICTIONS_FIELD_NUMBER: _ClassVar[int]
    DOUBTS_FIELD_NUMBER: _ClassVar[int]
    matched_tokens: int
    device_tokens: int
    block_size: int
    state: TrustState
    drained: bool
    worker_ids: _containers.RepeatedScalarFieldContainer[str]
    dp_ranks: _containers.RepeatedScalarFieldContainer[int]
    generations: _containers.RepeatedScalarFieldContainer[int]
    sample_id: int
    addresses: _containers.RepeatedScalarFieldContainer[str]
    shows_evictions: bool
    doubts: _containers.RepeatedScalarFieldContainer[Doubt]
    def __init__(self, matched_tokens: _Optional[int] = ..., device_tokens: _Optional[int] = ..., block_size: _Optional[int] = ..., state: _Optional[_Union[TrustState, str]] = ..., drained: bool = ..., worker_ids: _Optional[_Iterable[str]] = ..., dp_ranks: _Optional[_Iterable[int]] = ..., generations: _Optional[_Iterable[int]] = ..., sample_id: _Optional[int] = ..., addresses: _Optional[_Iterable[str]] = ..., shows_evictions: bool = ..., doubts: _Optional[_Iterable[_Union[Doubt, str]]] = ...) -> None: ...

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
    __slots__ = ("worker_id", "address", "pod", "service", "role", "pd_group", "model", "dp_rank", "block_size", "matched_blocks", "matched_tokens", "uncached_tokens", "tiers", "trust", "labels", "doubts", "with_pool_tokens", "sample_id", "drained", "shows_evictions")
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
    LABELS_FIELD_NUMBER: _ClassVar[int]
    DOUBTS_FIELD_NUMBER: _ClassVar[int]
    WITH_POOL_TOKENS_FIELD_NUMBER: _ClassVar[int]
    SAMPLE_ID_FIELD_NUMBER: _ClassVar[int]
    DRAINED_FIELD_NUMBER: _ClassVar[int]
    SHOWS_EVICTIONS_FIELD_NUMBER: _ClassVar[int]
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
    labels: _containers.ScalarMap[str, str]
    doubts: _containers.RepeatedScalarFieldContainer[Doubt]
    with_pool_tokens: int
    sample_id: int
    drained: bool
    shows_evictions: bool
    def __init__(self, worker_id: _Optional[str] = ..., address: _Optional[str] = ..., pod: _Optional[_Union[Pod, _Mapping]] = ..., service: _Optional[str] = ..., role: _Optional[str] = ..., pd_group: _Optional[str] = ..., model: _Optional[str] = ..., dp_rank: _Optional[int] = ..., block_size: _Optional[int] = ..., matched_blocks: _Optional[int] = ..., matched_tokens: _Optional[int] = ..., uncached_tokens: _Optional[int] = ..., tiers: _Optional[_Iterable[_Union[TierMatch, _Mapping]]] = ..., trust: _Optional[_Union[Trust, _Mapping]] = ..., labels: _Optional[_Mapping[str, str]] = ..., doubts: _Optional[_Iterable[_Union[Doubt, str]]] = ..., with_pool_tokens: _Optional[int] = ..., sample_id: _Optional[int] = ..., drained: bool = ..., shows_evictions: bool = ...) -> None: ...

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
