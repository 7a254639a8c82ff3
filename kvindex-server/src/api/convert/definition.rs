//! Converts register requests.

use kvindex_core::EngineKind;
use kvindex_core::command::GapPolicy;
use kvindex_core::engine::{ClearPolicy, HiddenIdentity};
use kvindex_core::worker::{CopyPolicy, PodRef};
use kvindex_proto::v1;

use kvindex_engines::workers::{Choice, RankRouting, RawGroup, RawGroupKind, RawHashProfile};
use kvindex_engines::workers::{Connector, RawStream, RawWorker};

/// Converts a register request to a worker definition that is not validated yet.
pub(crate) fn raw_worker(request: v1::RegisterRequest) -> RawWorker {
    let stream = |stream: v1::StreamSource| RawStream {
        dp_rank: stream.dp_rank,
        endpoint: stream.endpoint,
        replay_endpoint: stream.replay_endpoint,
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
        by_tenant: false,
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

fn group_kind(number: i32) -> Choice<RawGroupKind> {
    match v1::GroupKind::try_from(number) {
        Ok(v1::GroupKind::Unspecified) => Choice::Unset,
        Ok(v1::GroupKind::FullAttention) => Choice::Known(RawGroupKind::FullAttention),
        Ok(v1::GroupKind::SlidingWindow) => Choice::Known(RawGroupKind::SlidingWindow),
        Ok(v1::GroupKind::Mamba) => Choice::Known(RawGroupKind::Mamba),
        Ok(v1::GroupKind::DrafterWindow) => Choice::Known(RawGroupKind::DrafterWindow),
        Err(_) => Choice::Unknown(number.to_string()),
    }
}

fn engine_kind(number: i32) -> Choice<EngineKind> {
    match v1::EngineKind::try_from(number) {
        Ok(v1::EngineKind::Unspecified) => Choice::Unset,
        Ok(v1::EngineKind::Vllm) => Choice::Known(EngineKind::Vllm),
        Ok(v1::EngineKind::Sglang) => Choice::Known(EngineKind::Sglang),
        Ok(v1::EngineKind::Other) => Choice::Known(EngineKind::Other),
        Err(_) => Choice::Unknown(number.to_string()),
    }
}

fn connector(number: i32) -> Choice<Connector> {
    // Both enums have the same words.
    Choice::from(v1::KvConnector::word(number).as_str())
}

fn copy_policy(number: i32) -> Choice<CopyPolicy> {
    match v1::CopyPolicy::try_from(number) {
        Ok(v1::CopyPolicy::Unspecified) => Choice::Unset,
        Ok(v1::CopyPolicy::Count) => Choice::Known(CopyPolicy::Count),
        Ok(v1::CopyPolicy::Set) => Choice::Known(CopyPolicy::Set),
        Err(_) => Choice::Unknown(number.to_string()),
    }
}

fn gap_policy(number: i32) -> Choice<GapPolicy> {
    match v1::GapPolicy::try_from(number) {
        Ok(v1::GapPolicy::Unspecified) => Choice::Unset,
        Ok(v1::GapPolicy::Purge) => Choice::Known(GapPolicy::Purge),
        Ok(v1::GapPolicy::KeepAsSuspect) => Choice::Known(GapPolicy::KeepAsSuspect),
        Err(_) => Choice::Unknown(number.to_string()),
    }
}

fn clear_policy(number: i32) -> Choice<ClearPolicy> {
    match v1::ClearPolicy::try_from(number) {
        Ok(v1::ClearPolicy::Unspecified) => Choice::Unset,
        Ok(v1::ClearPolicy::Device) => Choice::Known(ClearPolicy::Device),
        Ok(v1::ClearPolicy::AllTiers) => Choice::Known(ClearPolicy::AllTiers),
        Err(_) => Choice::Unknown(number.to_string()),
    }
}

fn hidden_identity(number: i32) -> Choice<HiddenIdentity> {
    match v1::HiddenIdentity::try_from(number) {
        Ok(v1::HiddenIdentity::Unspecified) => Choice::Unset,
        Ok(v1::HiddenIdentity::Possible) => Choice::Known(HiddenIdentity::Possible),
        Ok(v1::HiddenIdentity::Unused) => Choice::Known(HiddenIdentity::Unused),
        Err(_) => Choice::Unknown(number.to_string()),
    }
}
