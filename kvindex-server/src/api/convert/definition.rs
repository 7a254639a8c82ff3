//! Converts register requests.

use kvindex_core::worker::PodRef;
use kvindex_proto::v1;

use kvindex_engines::workers::{RankRouting, RawGroup, RawHashProfile};
use kvindex_engines::workers::{RawStream, RawWorker};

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
        kind: v1::GroupKind::word(group.kind),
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
        engine: v1::EngineKind::word(request.engine),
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
        copies: v1::CopyPolicy::word(request.copies),
        gap_policy: v1::GapPolicy::word(request.gap_policy),
        streams: request.streams.into_iter().map(stream).collect(),
        endpoint: request.endpoint,
        replay_endpoint: request.replay_endpoint,
        topic: request.topic,
        data_parallel_size: request.data_parallel_size,
        groups: request.groups.into_iter().map(group).collect(),
        cleared: v1::ClearPolicy::word(request.cleared),
        hidden_identity: v1::HiddenIdentity::word(request.hidden_identity),
        offload_chunk: request.offload_chunk,
        hash_profile: request.hash_profile.map(hash_profile),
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
