from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ShardRole(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SHARD_ROLE_UNSPECIFIED: _ClassVar[ShardRole]
    SHARD_ROLE_LEADER: _ClassVar[ShardRole]
    SHARD_ROLE_FOLLOWER: _ClassVar[ShardRole]
    SHARD_ROLE_CANDIDATE: _ClassVar[ShardRole]
    SHARD_ROLE_LEARNER: _ClassVar[ShardRole]
    SHARD_ROLE_STOPPED: _ClassVar[ShardRole]
SHARD_ROLE_UNSPECIFIED: ShardRole
SHARD_ROLE_LEADER: ShardRole
SHARD_ROLE_FOLLOWER: ShardRole
SHARD_ROLE_CANDIDATE: ShardRole
SHARD_ROLE_LEARNER: ShardRole
SHARD_ROLE_STOPPED: ShardRole

class ClusterStatusRequest(_message.Message):
    __slots__ = ("digests", "probe")
    DIGESTS_FIELD_NUMBER: _ClassVar[int]
    PROBE_FIELD_NUMBER: _ClassVar[int]
    digests: bool
    probe: bool
    def __init__(self, digests: bool = ..., probe: bool = ...) -> None: ...

class ClusterStatusResponse(_message.Message):
    __slots__ = ("cluster_id", "node_id", "nodes", "shards", "waits_for", "warning", "disk_faults", "expired_certificates", "refused_files")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    WARNING_FIELD_NUMBER: _ClassVar[int]
    DISK_FAULTS_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_CERTIFICATES_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FILES_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    node_id: int
    nodes: _containers.RepeatedCompositeFieldContainer[ClusterNode]
    shards: _containers.RepeatedCompositeFieldContainer[ShardState]
    waits_for: str
    warning: str
    disk_faults: _containers.RepeatedScalarFieldContainer[str]
    expired_certificates: _containers.RepeatedScalarFieldContainer[str]
    refused_files: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, cluster_id: _Optional[str] = ..., node_id: _Optional[int] = ..., nodes: _Optional[_Iterable[_Union[ClusterNode, _Mapping]]] = ..., shards: _Optional[_Iterable[_Union[ShardState, _Mapping]]] = ..., waits_for: _Optional[str] = ..., warning: _Optional[str] = ..., disk_faults: _Optional[_Iterable[str]] = ..., expired_certificates: _Optional[_Iterable[str]] = ..., refused_files: _Optional[_Iterable[str]] = ...) -> None: ...

class ClusterNode(_message.Message):
    __slots__ = ("node_id", "peer_address", "address", "voter", "down")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    PEER_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    VOTER_FIELD_NUMBER: _ClassVar[int]
    DOWN_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    peer_address: str
    address: str
    voter: bool
    down: bool
    def __init__(self, node_id: _Optional[int] = ..., peer_address: _Optional[str] = ..., address: _Optional[str] = ..., voter: bool = ..., down: bool = ...) -> None: ...

class ShardState(_message.Message):
    __slots__ = ("shard", "role", "leader", "term", "applied", "entries_behind", "age_ms", "last", "snapshot", "members", "changing", "stopped", "digest", "diverged")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_BEHIND_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    CHANGING_FIELD_NUMBER: _ClassVar[int]
    STOPPED_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    DIVERGED_FIELD_NUMBER: _ClassVar[int]
    shard: int
    role: ShardRole
    leader: int
    term: int
    applied: int
    entries_behind: int
    age_ms: int
    last: int
    snapshot: int
    members: _containers.RepeatedCompositeFieldContainer[ShardMember]
    changing: bool
    stopped: str
    digest: int
    diverged: bool
    def __init__(self, shard: _Optional[int] = ..., role: _Optional[_Union[ShardRole, str]] = ..., leader: _Optional[int] = ..., term: _Optional[int] = ..., applied: _Optional[int] = ..., entries_behind: _Optional[int] = ..., age_ms: _Optional[int] = ..., last: _Optional[int] = ..., snapshot: _Optional[int] = ..., members: _Optional[_Iterable[_Union[ShardMember, _Mapping]]] = ..., changing: bool = ..., stopped: _Optional[str] = ..., digest: _Optional[int] = ..., diverged: bool = ...) -> None: ...

class ShardMember(_message.Message):
    __slots__ = ("node_id", "voter", "matched")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    VOTER_FIELD_NUMBER: _ClassVar[int]
    MATCHED_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    voter: bool
    matched: int
    def __init__(self, node_id: _Optional[int] = ..., voter: bool = ..., matched: _Optional[int] = ...) -> None: ...

class RemoveNodeRequest(_message.Message):
    __slots__ = ("node_id",)
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    def __init__(self, node_id: _Optional[int] = ...) -> None: ...

class SetVoterRequest(_message.Message):
    __slots__ = ("node_id", "voter")
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    VOTER_FIELD_NUMBER: _ClassVar[int]
    node_id: int
    voter: bool
    def __init__(self, node_id: _Optional[int] = ..., voter: bool = ...) -> None: ...

class TransferLeadershipRequest(_message.Message):
    __slots__ = ("shard", "node_id")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    shard: int
    node_id: int
    def __init__(self, shard: _Optional[int] = ..., node_id: _Optional[int] = ...) -> None: ...

class RemoveNodeResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class SetVoterResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class TransferLeadershipResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
