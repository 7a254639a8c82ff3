//! Converts register requests.

use kvindex_core::EngineKind;
use kvindex_core::command::GapPolicy;
use kvindex_core::engine::{ClearPolicy, HiddenIdentity};
use kvindex_core::worker::{CopyPolicy, PodRef};
use kvindex_proto::v1;

use kvindex_engines::workers::{Connector, FieldError, RawStream, RawWorker, WorkerDefinition};
use kvindex_engines::workers::{
    RankRouting, RawGroup, RawGroupKind, RawHashProfile, WrittenChoice,
};

/// Checks the fields of a register request as a node does, without asking the engine, and returns
/// the definition.
///
/// # Errors
/// Returns an error for the first field that is missing, malformed or contradicts another.
pub fn check_registration(request: v1::RegisterRequest) -> Result<WorkerDefinition, FieldError> {
    raw_worker(request).check(GapPolicy::default())
}

/// Converts a register request to a worker definition that is not validated yet.
pub(crate) fn raw_worker(request: v1::RegisterRequest) -> RawWorker {
    let stream = |stream: v1::StreamSource| RawStream {
        dp_rank: stream.dp_rank,
        endpoint: stream.endpoint,
        replay_endpoint: stream.replay_endpoint,
        snapshot_endpoint: stream.snapshot_endpoint,
        topic: stream.topic,
    };
    let group = |group: v1::KvCacheGroup| RawGroup {
        group_idx: group.group_idx,
        kind: group_kind(group.kind),
        block_size: group.block_size,
        sliding_window: group.sliding_window,
    };
    RawWorker {
        worker_id: request.worker_id,
        model: request.model,
        base_names: Vec::new(),
        by_tenant: request.by_tenant,
        rank_routing: RankRouting::default(),
        tenant: request.tenant,
        engine: engine_kind(request.engine),
        engine_version: request.engine_version,
        address: request.address,
        pod: request.pod.map(|pod| PodRef {
            namespace: pod.namespace,
            name: pod.name,
            uid: pod.uid,
        }),
        service: request.service,
        role: request.role,
        pd_group: request.pd_group,
        labels: request.labels,
        copies: copy_policy(request.copies),
        gap_policy: gap_policy(request.gap_policy),
        streams: request.streams.into_iter().map(stream).collect(),
        endpoint: request.endpoint,
        replay_endpoint: request.replay_endpoint,
        snapshot_endpoint: request.snapshot_endpoint,
        topic: request.topic,
        data_parallel_size: request.data_parallel_size,
        groups: request.groups.into_iter().map(group).collect(),
        cleared: clear_policy(request.cleared),
        hidden_identity: hidden_identity(request.hidden_identity),
        offload_chunk: request.offload_chunk,
        hash_profile: request.hash_profile.map(hash_profile),
        connector: connector(request.connector),
        bootstrap_port: request.bootstrap_port,
        peer_host: request.peer_host,
        peer_port: request.peer_port,
        weights: request.weights,
        shared_store: request.shared_store,
    }
}

fn hash_profile(profile: v1::HashProfile) -> RawHashProfile {
    let v1::HashProfile {
        algorithm,
        hash_seed,
        none_hash,
    } = profile;
    RawHashProfile {
        algorithm,
        hash_seed,
        none_hash,
    }
}

fn group_kind(number: i32) -> WrittenChoice<RawGroupKind> {
    match v1::GroupKind::try_from(number) {
        Ok(v1::GroupKind::Unspecified) => WrittenChoice::Unset,
        Ok(v1::GroupKind::FullAttention) => WrittenChoice::Known(RawGroupKind::FullAttention),
        Ok(v1::GroupKind::SlidingWindow) => WrittenChoice::Known(RawGroupKind::SlidingWindow),
        Ok(v1::GroupKind::Mamba) => WrittenChoice::Known(RawGroupKind::Mamba),
        Ok(v1::GroupKind::DrafterWindow) => WrittenChoice::Known(RawGroupKind::DrafterWindow),
        Err(_) => WrittenChoice::Unknown(number.to_string()),
    }
}

fn engine_kind(number: i32) -> WrittenChoice<EngineKind> {
    match v1::EngineKind::try_from(number) {
        Ok(v1::EngineKind::Unspecified) => WrittenChoice::Unset,
        Ok(v1::EngineKind::Vllm) => WrittenChoice::Known(EngineKind::Vllm),
        Ok(v1::EngineKind::Sglang) => WrittenChoice::Known(EngineKind::Sglang),
        Ok(v1::EngineKind::Other) => WrittenChoice::Known(EngineKind::Other),
        Err(_) => WrittenChoice::Unknown(number.to_string()),
    }
}

fn connector(number: i32) -> WrittenChoice<Connector> {
    // Convert by name, because `v1::KvConnector` and `Connector` use the same names for their
    // variants.
    WrittenChoice::from(v1::KvConnector::word(number).as_str())
}

fn copy_policy(number: i32) -> WrittenChoice<CopyPolicy> {
    match v1::CopyPolicy::try_from(number) {
        Ok(v1::CopyPolicy::Unspecified) => WrittenChoice::Unset,
        Ok(v1::CopyPolicy::Count) => WrittenChoice::Known(CopyPolicy::Count),
        Ok(v1::CopyPolicy::Set) => WrittenChoice::Known(CopyPolicy::Set),
        Err(_) => WrittenChoice::Unknown(number.to_string()),
    }
}

fn gap_policy(number: i32) -> WrittenChoice<GapPolicy> {
    match v1::GapPolicy::try_from(number) {
        Ok(v1::GapPolicy::Unspecified) => WrittenChoice::Unset,
        Ok(v1::GapPolicy::Purge) => WrittenChoice::Known(GapPolicy::Purge),
        Ok(v1::GapPolicy::KeepAsSuspect) => WrittenChoice::Known(GapPolicy::KeepAsSuspect),
        Err(_) => WrittenChoice::Unknown(number.to_string()),
    }
}

fn clear_policy(number: i32) -> WrittenChoice<ClearPolicy> {
    match v1::ClearPolicy::try_from(number) {
        Ok(v1::ClearPolicy::Unspecified) => WrittenChoice::Unset,
        Ok(v1::ClearPolicy::Device) => WrittenChoice::Known(ClearPolicy::Device),
        Ok(v1::ClearPolicy::DeviceAndHost) => WrittenChoice::Known(ClearPolicy::DeviceAndHost),
        Ok(v1::ClearPolicy::AllTiers) => WrittenChoice::Known(ClearPolicy::AllTiers),
        Err(_) => WrittenChoice::Unknown(number.to_string()),
    }
}

fn hidden_identity(number: i32) -> WrittenChoice<HiddenIdentity> {
    match v1::HiddenIdentity::try_from(number) {
        Ok(v1::HiddenIdentity::Unspecified) => WrittenChoice::Unset,
        Ok(v1::HiddenIdentity::Possible) => WrittenChoice::Known(HiddenIdentity::Possible),
        Ok(v1::HiddenIdentity::Unused) => WrittenChoice::Known(HiddenIdentity::Unused),
        Err(_) => WrittenChoice::Unknown(number.to_string()),
    }
}
