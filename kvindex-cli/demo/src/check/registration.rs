//! Registers recorded engines as workers of a node, one worker for each engine.

use anyhow::{Context, bail};
use kvindex_client::v1;
use kvindex_client::v1::ingest_service_client::IngestServiceClient;
use kvindex_client::v1::query_service_client::QueryServiceClient;
use kvindex_emulator::recording::{
    EngineEndpoints, EngineHeader, EngineKind, EventGroupKind, GroupHeader, Header,
};
use tonic::transport::Channel;

/// Marks the workers of a recording, which a later replay may replace.
const REPLAYED_LABEL: &str = "kvindex.io/replayed";

/// Registers every engine of a recording and returns the worker IDs. Repeating a registration is
/// not an error, but a worker that no replay has registered is never replaced.
pub async fn register(
    channel: Channel,
    header: &Header,
    endpoints: &[EngineEndpoints],
    model: &str,
) -> anyhow::Result<Vec<String>> {
    check_ids_are_free(channel.clone(), endpoints).await?;
    let mut client = IngestServiceClient::new(channel);
    let mut workers = Vec::with_capacity(endpoints.len());
    for (engine, recorded) in endpoints.iter().zip(&header.engines) {
        let request = registration(header, recorded, engine, model);
        let registered = client.register(request).await;
        registered.with_context(|| format!("cannot register {}", engine.name))?;
        workers.push(engine.name.clone());
    }
    Ok(workers)
}

async fn check_ids_are_free(channel: Channel, endpoints: &[EngineEndpoints]) -> anyhow::Result<()> {
    let mut client = QueryServiceClient::new(channel).max_decoding_message_size(usize::MAX);
    let listed = client.list_workers(v1::ListWorkersRequest::default()).await;
    for worker in listed
        .context("cannot list the workers")?
        .into_inner()
        .workers
    {
        let id = worker.worker_id;
        if endpoints.iter().any(|engine| engine.name == id)
            && !worker.labels.contains_key(REPLAYED_LABEL)
        {
            bail!(
                "the node already has a worker {id}, which is no recording; replay to another node, or unregister it"
            );
        }
    }
    Ok(())
}

fn registration(
    header: &Header,
    recorded: &EngineHeader,
    engine: &EngineEndpoints,
    model: &str,
) -> v1::RegisterRequest {
    let stream = v1::StreamSource {
        dp_rank: engine.dp_rank,
        endpoint: engine.publish.clone(),
        replay_endpoint: engine.replay.clone(),
        topic: engine.topic.clone(),
        snapshot_endpoint: String::new(),
    };
    v1::RegisterRequest {
        worker_id: engine.name.clone(),
        model: model.to_owned(),
        engine: engine_kind(header.engine).into(),
        engine_version: Some(header.version.to_string()),
        streams: vec![stream],
        groups: groups(header, recorded),
        offload_chunk: header
            .offload_chunk()
            .filter(|blocks| *blocks > 1)
            .unwrap_or(0),
        // Replace existing workers: if the recording is played again, the same workers use other
        // ports.
        replace: true,
        labels: [(REPLAYED_LABEL.to_owned(), "true".to_owned())].into(),
        ..v1::RegisterRequest::default()
    }
}

/// Returns the KV-cache groups as an operator would configure them, or none if the events contain
/// them.
fn groups(header: &Header, recorded: &EngineHeader) -> Vec<v1::KvCacheGroup> {
    let group = |(group_idx, group): (u32, &GroupHeader)| v1::KvCacheGroup {
        group_idx,
        kind: group
            .event_kind()
            .map_or(v1::GroupKind::Unspecified, group_kind)
            .into(),
        block_size: group.block_size,
        sliding_window: group.sliding_window.unwrap_or(0),
    };
    let needs_groups = header.lacks_group_kinds();
    (0..)
        .zip(&recorded.groups)
        .filter(|_| needs_groups)
        .map(group)
        .collect()
}

/// Returns the API's value for the kind of a recorded engine.
#[must_use]
pub fn engine_kind(kind: EngineKind) -> v1::EngineKind {
    match kind {
        EngineKind::Vllm => v1::EngineKind::Vllm,
        EngineKind::Sglang => v1::EngineKind::Sglang,
    }
}

fn group_kind(kind: EventGroupKind) -> v1::GroupKind {
    match kind {
        EventGroupKind::FullAttention => v1::GroupKind::FullAttention,
        EventGroupKind::SlidingWindow => v1::GroupKind::SlidingWindow,
        EventGroupKind::Mamba => v1::GroupKind::Mamba,
    }
}
