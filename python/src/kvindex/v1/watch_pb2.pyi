from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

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
CHANGE_KIND_UNSPECIFIED: ChangeKind
CHANGE_KIND_STORED: ChangeKind
CHANGE_KIND_REMOVED: ChangeKind
CHANGE_KIND_CLEARED: ChangeKind
CHANGE_KIND_GAP: ChangeKind
CHANGE_KIND_GENERATION: ChangeKind
CHANGE_KIND_REGISTERED: ChangeKind
CHANGE_KIND_UNREGISTERED: ChangeKind
CHANGE_KIND_DROPPED: ChangeKind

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
