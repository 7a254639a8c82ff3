from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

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
    __slots__ = ("models", "minutes", "period_ms", "missing_nodes", "findings")
    MODELS_FIELD_NUMBER: _ClassVar[int]
    MINUTES_FIELD_NUMBER: _ClassVar[int]
    PERIOD_MS_FIELD_NUMBER: _ClassVar[int]
    MISSING_NODES_FIELD_NUMBER: _ClassVar[int]
    FINDINGS_FIELD_NUMBER: _ClassVar[int]
    models: _containers.RepeatedCompositeFieldContainer[ModelHits]
    minutes: int
    period_ms: int
    missing_nodes: _containers.RepeatedScalarFieldContainer[int]
    findings: _containers.RepeatedCompositeFieldContainer[HitFinding]
    def __init__(self, models: _Optional[_Iterable[_Union[ModelHits, _Mapping]]] = ..., minutes: _Optional[int] = ..., period_ms: _Optional[int] = ..., missing_nodes: _Optional[_Iterable[int]] = ..., findings: _Optional[_Iterable[_Union[HitFinding, _Mapping]]] = ...) -> None: ...

class ModelHits(_message.Message):
    __slots__ = ("tenant", "model", "summary", "eviction_age", "findings", "hit_rate", "prompt_tokens", "bins", "periods", "curve", "breaks", "computed_tokens", "recomputed_tokens", "samples", "checks", "requests", "engines", "hit_rate_source", "headline", "disputed", "routed_hit_rate", "losses", "not_checked", "missing_prompts")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    EVICTION_AGE_FIELD_NUMBER: _ClassVar[int]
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
    NOT_CHECKED_FIELD_NUMBER: _ClassVar[int]
    MISSING_PROMPTS_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    model: str
    summary: str
    eviction_age: str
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
    not_checked: str
    missing_prompts: str
    def __init__(self, tenant: _Optional[str] = ..., model: _Optional[str] = ..., summary: _Optional[str] = ..., eviction_age: _Optional[str] = ..., findings: _Optional[_Iterable[_Union[HitFinding, _Mapping]]] = ..., hit_rate: _Optional[float] = ..., prompt_tokens: _Optional[int] = ..., bins: _Optional[_Iterable[_Union[TokenBin, _Mapping]]] = ..., periods: _Optional[_Iterable[_Union[HitPeriod, _Mapping]]] = ..., curve: _Optional[_Iterable[_Union[CurvePoint, _Mapping]]] = ..., breaks: _Optional[_Iterable[_Union[PrefixBreak, _Mapping]]] = ..., computed_tokens: _Optional[int] = ..., recomputed_tokens: _Optional[int] = ..., samples: _Optional[int] = ..., checks: _Optional[int] = ..., requests: _Optional[_Iterable[_Union[RequestGroup, _Mapping]]] = ..., engines: _Optional[_Union[EngineHits, _Mapping]] = ..., hit_rate_source: _Optional[_Union[HitRateSource, str]] = ..., headline: _Optional[str] = ..., disputed: bool = ..., routed_hit_rate: _Optional[float] = ..., losses: _Optional[_Iterable[_Union[CacheLoss, _Mapping]]] = ..., not_checked: _Optional[str] = ..., missing_prompts: _Optional[str] = ...) -> None: ...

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
