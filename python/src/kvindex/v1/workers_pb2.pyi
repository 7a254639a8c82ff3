from kvindex.v1 import match_pb2 as _match_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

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
    CLEAR_POLICY_DEVICE_AND_HOST: _ClassVar[ClearPolicy]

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

class KvConnector(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    KV_CONNECTOR_UNSPECIFIED: _ClassVar[KvConnector]
    KV_CONNECTOR_NIXL: _ClassVar[KvConnector]
    KV_CONNECTOR_MOONCAKE: _ClassVar[KvConnector]
    KV_CONNECTOR_OFFLOADING: _ClassVar[KvConnector]
    KV_CONNECTOR_SGLANG: _ClassVar[KvConnector]
    KV_CONNECTOR_SHARED_STORE: _ClassVar[KvConnector]
    KV_CONNECTOR_OTHER: _ClassVar[KvConnector]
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
CLEAR_POLICY_DEVICE_AND_HOST: ClearPolicy
HIDDEN_IDENTITY_UNSPECIFIED: HiddenIdentity
HIDDEN_IDENTITY_POSSIBLE: HiddenIdentity
HIDDEN_IDENTITY_UNUSED: HiddenIdentity
HASH_CHECK_UNSPECIFIED: HashCheck
HASH_CHECK_UNCHECKED: HashCheck
HASH_CHECK_MATCHES: HashCheck
HASH_CHECK_DIFFERS: HashCheck
KV_CONNECTOR_UNSPECIFIED: KvConnector
KV_CONNECTOR_NIXL: KvConnector
KV_CONNECTOR_MOONCAKE: KvConnector
KV_CONNECTOR_OFFLOADING: KvConnector
KV_CONNECTOR_SGLANG: KvConnector
KV_CONNECTOR_SHARED_STORE: KvConnector
KV_CONNECTOR_OTHER: KvConnector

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
    __slots__ = ("workers", "pools", "list_version", "hashings", "engine_states", "awaited_workers", "max_index_bytes", "open_queries")
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    POOLS_FIELD_NUMBER: _ClassVar[int]
    LIST_VERSION_FIELD_NUMBER: _ClassVar[int]
    HASHINGS_FIELD_NUMBER: _ClassVar[int]
    ENGINE_STATES_FIELD_NUMBER: _ClassVar[int]
    AWAITED_WORKERS_FIELD_NUMBER: _ClassVar[int]
    MAX_INDEX_BYTES_FIELD_NUMBER: _ClassVar[int]
    OPEN_QUERIES_FIELD_NUMBER: _ClassVar[int]
    workers: _containers.RepeatedCompositeFieldContainer[Worker]
    pools: _containers.RepeatedCompositeFieldContainer[Pool]
    list_version: ListVersion
    hashings: _containers.RepeatedCompositeFieldContainer[BlockHashing]
    engine_states: _containers.RepeatedCompositeFieldContainer[EngineState]
    awaited_workers: _containers.RepeatedCompositeFieldContainer[AwaitedWorker]
    max_index_bytes: int
    open_queries: bool
    def __init__(self, workers: _Optional[_Iterable[_Union[Worker, _Mapping]]] = ..., pools: _Optional[_Iterable[_Union[Pool, _Mapping]]] = ..., list_version: _Optional[_Union[ListVersion, _Mapping]] = ..., hashings: _Optional[_Iterable[_Union[BlockHashing, _Mapping]]] = ..., engine_states: _Optional[_Iterable[_Union[EngineState, _Mapping]]] = ..., awaited_workers: _Optional[_Iterable[_Union[AwaitedWorker, _Mapping]]] = ..., max_index_bytes: _Optional[int] = ..., open_queries: bool = ...) -> None: ...

class AwaitedWorker(_message.Message):
    __slots__ = ("worker_id", "reason", "model")
    WORKER_ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    worker_id: str
    reason: str
    model: str
    def __init__(self, worker_id: _Optional[str] = ..., reason: _Optional[str] = ..., model: _Optional[str] = ...) -> None: ...

class EngineState(_message.Message):
    __slots__ = ("tenant", "model", "address", "scrape_id", "age_ms", "readable", "asleep", "progress", "running", "waiting", "ranks", "pause_ms")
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
    PAUSE_MS_FIELD_NUMBER: _ClassVar[int]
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
    pause_ms: int
    def __init__(self, tenant: _Optional[str] = ..., model: _Optional[str] = ..., address: _Optional[str] = ..., scrape_id: _Optional[int] = ..., age_ms: _Optional[int] = ..., readable: bool = ..., asleep: bool = ..., progress: _Optional[int] = ..., running: _Optional[int] = ..., waiting: _Optional[int] = ..., ranks: _Optional[_Iterable[_Union[RankGauges, _Mapping]]] = ..., pause_ms: _Optional[int] = ...) -> None: ...

class RankGauges(_message.Message):
    __slots__ = ("rank", "running", "waiting", "kv_usage", "progress")
    RANK_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    KV_USAGE_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    rank: int
    running: int
    waiting: int
    kv_usage: float
    progress: int
    def __init__(self, rank: _Optional[int] = ..., running: _Optional[int] = ..., waiting: _Optional[int] = ..., kv_usage: _Optional[float] = ..., progress: _Optional[int] = ...) -> None: ...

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
    state: _match_pb2.PoolState
    reason: str
    def __init__(self, pool_id: _Optional[str] = ..., model: _Optional[str] = ..., tenant: _Optional[str] = ..., state: _Optional[_Union[_match_pb2.PoolState, str]] = ..., reason: _Optional[str] = ...) -> None: ...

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
    pod: _match_pb2.Pod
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
    def __init__(self, worker_id: _Optional[str] = ..., model: _Optional[str] = ..., tenant: _Optional[str] = ..., engine: _Optional[_Union[EngineKind, str]] = ..., engine_version: _Optional[str] = ..., address: _Optional[str] = ..., pod: _Optional[_Union[_match_pb2.Pod, _Mapping]] = ..., service: _Optional[str] = ..., role: _Optional[str] = ..., pd_group: _Optional[str] = ..., labels: _Optional[_Mapping[str, str]] = ..., copies: _Optional[_Union[CopyPolicy, str]] = ..., gap_policy: _Optional[_Union[GapPolicy, str]] = ..., streams: _Optional[_Iterable[_Union[WorkerStream, _Mapping]]] = ..., hash_profile: _Optional[_Union[HashProfile, _Mapping]] = ..., groups: _Optional[_Iterable[_Union[KvCacheGroup, _Mapping]]] = ..., cleared: _Optional[_Union[ClearPolicy, str]] = ..., hidden_identity: _Optional[_Union[HiddenIdentity, str]] = ..., offload_chunk: _Optional[int] = ..., https: bool = ..., drained: bool = ..., served: _Optional[_Union[Served, _Mapping]] = ..., problems: _Optional[_Iterable[_Union[EngineProblem, _Mapping]]] = ..., shard: _Optional[int] = ..., pod_unready: bool = ..., without_events: bool = ..., described: bool = ..., transfer: _Optional[_Union[WorkerTransfer, _Mapping]] = ..., pod_terminating: bool = ..., ranks: _Optional[_Iterable[_Union[WorkerRank, _Mapping]]] = ..., pd_proxy: _Optional[str] = ..., origin: _Optional[_Union[WorkerOrigin, str]] = ..., engine_fields: _Optional[_Iterable[str]] = ..., stated_transfer: _Optional[_Union[WorkerTransfer, _Mapping]] = ..., by_tenant: bool = ...) -> None: ...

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
    __slots__ = ("names", "adapters", "block_size", "cache_tokens", "max_model_len", "adapter_paths", "age_ms", "metrics_port", "cache_entries")
    class AdapterPathsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAMES_FIELD_NUMBER: _ClassVar[int]
    ADAPTERS_FIELD_NUMBER: _ClassVar[int]
    BLOCK_SIZE_FIELD_NUMBER: _ClassVar[int]
    CACHE_TOKENS_FIELD_NUMBER: _ClassVar[int]
    MAX_MODEL_LEN_FIELD_NUMBER: _ClassVar[int]
    ADAPTER_PATHS_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    METRICS_PORT_FIELD_NUMBER: _ClassVar[int]
    CACHE_ENTRIES_FIELD_NUMBER: _ClassVar[int]
    names: _containers.RepeatedScalarFieldContainer[str]
    adapters: _containers.RepeatedScalarFieldContainer[str]
    block_size: int
    cache_tokens: int
    max_model_len: int
    adapter_paths: _containers.ScalarMap[str, str]
    age_ms: int
    metrics_port: int
    cache_entries: int
    def __init__(self, names: _Optional[_Iterable[str]] = ..., adapters: _Optional[_Iterable[str]] = ..., block_size: _Optional[int] = ..., cache_tokens: _Optional[int] = ..., max_model_len: _Optional[int] = ..., adapter_paths: _Optional[_Mapping[str, str]] = ..., age_ms: _Optional[int] = ..., metrics_port: _Optional[int] = ..., cache_entries: _Optional[int] = ...) -> None: ...

class WorkerStream(_message.Message):
    __slots__ = ("dp_rank", "endpoint", "replay_endpoint", "topic", "trust", "blocks", "hash_check", "caches", "connection_failure", "snapshot_endpoint")
    DP_RANK_FIELD_NUMBER: _ClassVar[int]
    ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    REPLAY_ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    TRUST_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    HASH_CHECK_FIELD_NUMBER: _ClassVar[int]
    CACHES_FIELD_NUMBER: _ClassVar[int]
    CONNECTION_FAILURE_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    dp_rank: int
    endpoint: str
    replay_endpoint: str
    topic: str
    trust: _match_pb2.Trust
    blocks: int
    hash_check: HashCheck
    caches: _containers.RepeatedCompositeFieldContainer[StreamCache]
    connection_failure: str
    snapshot_endpoint: str
    def __init__(self, dp_rank: _Optional[int] = ..., endpoint: _Optional[str] = ..., replay_endpoint: _Optional[str] = ..., topic: _Optional[str] = ..., trust: _Optional[_Union[_match_pb2.Trust, _Mapping]] = ..., blocks: _Optional[int] = ..., hash_check: _Optional[_Union[HashCheck, str]] = ..., caches: _Optional[_Iterable[_Union[StreamCache, _Mapping]]] = ..., connection_failure: _Optional[str] = ..., snapshot_endpoint: _Optional[str] = ...) -> None: ...

class StreamCache(_message.Message):
    __slots__ = ("tier", "blocks", "tokens", "capacity_tokens", "eviction_age_ms")
    TIER_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    CAPACITY_TOKENS_FIELD_NUMBER: _ClassVar[int]
    EVICTION_AGE_MS_FIELD_NUMBER: _ClassVar[int]
    tier: str
    blocks: int
    tokens: int
    capacity_tokens: int
    eviction_age_ms: int
    def __init__(self, tier: _Optional[str] = ..., blocks: _Optional[int] = ..., tokens: _Optional[int] = ..., capacity_tokens: _Optional[int] = ..., eviction_age_ms: _Optional[int] = ...) -> None: ...
