from kvindex.v1 import match_pb2 as _match_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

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
    prompt: _match_pb2.Prompt
    candidates: _containers.RepeatedScalarFieldContainer[str]
    role: str
    pd_group: str
    labels: _containers.ScalarMap[str, str]
    tier: str
    top_k: int
    consistency: _match_pb2.Consistency
    def __init__(self, prompt: _Optional[_Union[_match_pb2.Prompt, _Mapping]] = ..., candidates: _Optional[_Iterable[str]] = ..., role: _Optional[str] = ..., pd_group: _Optional[str] = ..., labels: _Optional[_Mapping[str, str]] = ..., tier: _Optional[str] = ..., top_k: _Optional[int] = ..., consistency: _Optional[_Union[_match_pb2.Consistency, str]] = ...) -> None: ...

class ExplainResponse(_message.Message):
    __slots__ = ("workers", "prompt_tokens", "timing", "no_match", "pool", "freshness", "hybrid_model", "history_since_ms", "history")
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    PROMPT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    TIMING_FIELD_NUMBER: _ClassVar[int]
    NO_MATCH_FIELD_NUMBER: _ClassVar[int]
    POOL_FIELD_NUMBER: _ClassVar[int]
    FRESHNESS_FIELD_NUMBER: _ClassVar[int]
    HYBRID_MODEL_FIELD_NUMBER: _ClassVar[int]
    HISTORY_SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    workers: _containers.RepeatedCompositeFieldContainer[WorkerExplanation]
    prompt_tokens: int
    timing: _match_pb2.Timing
    no_match: _match_pb2.NoMatch
    pool: _match_pb2.PoolMatch
    freshness: _match_pb2.Freshness
    hybrid_model: bool
    history_since_ms: int
    history: str
    def __init__(self, workers: _Optional[_Iterable[_Union[WorkerExplanation, _Mapping]]] = ..., prompt_tokens: _Optional[int] = ..., timing: _Optional[_Union[_match_pb2.Timing, _Mapping]] = ..., no_match: _Optional[_Union[_match_pb2.NoMatch, _Mapping]] = ..., pool: _Optional[_Union[_match_pb2.PoolMatch, _Mapping]] = ..., freshness: _Optional[_Union[_match_pb2.Freshness, _Mapping]] = ..., hybrid_model: bool = ..., history_since_ms: _Optional[int] = ..., history: _Optional[str] = ...) -> None: ...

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
    matched: _match_pb2.WorkerMatch
    prompt_blocks: int
    broke_at: int
    held_beyond: int
    reason: EndReason
    detail: str
    at_ms: int
    seq: int
    tier: str
    def __init__(self, matched: _Optional[_Union[_match_pb2.WorkerMatch, _Mapping]] = ..., prompt_blocks: _Optional[int] = ..., broke_at: _Optional[int] = ..., held_beyond: _Optional[int] = ..., reason: _Optional[_Union[EndReason, str]] = ..., detail: _Optional[str] = ..., at_ms: _Optional[int] = ..., seq: _Optional[int] = ..., tier: _Optional[str] = ...) -> None: ...
