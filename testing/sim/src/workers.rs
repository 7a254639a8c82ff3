//! Definitions of simulated workers: engines with their streams, and registers, which are workers
//! without streams. A register's value is a label of its definition, so writing it takes the same
//! path as any worker change.

use kvindex_core::command::GapPolicy;
use kvindex_core::internal::replication::worker_shard;
use kvindex_core::replication::ShardId;
use kvindex_core::{StreamId, WorkerId, WorkerSpec};
use kvindex_engines::EngineDescription;
use kvindex_engines::workers::{
    RankRouting, ReportedCache, StreamSource, TransferFacts, WorkerDefinition,
};
use kvindex_server::node::{EngineReport, Node};
use std::collections::BTreeMap;

use crate::engine::EnginePlan;
use crate::query::spec;

/// Registers per shard.
pub(crate) const REGISTERS: u64 = 2;
/// Label that holds a register's value.
const VALUE: &str = "value";
/// The capacity that each engine reports. One of the callers' long prompts fits, but not two.
const CACHE_TOKENS: u64 = 100_000;
/// Model of the registers, which no query uses.
const NO_MODEL: &str = "register";
/// Model of the batch job in `callers/batch_job.rs`.
pub(crate) const BATCH_MODEL: &str = "batch";

/// Returns the endpoint of a stream.
#[must_use]
pub(crate) fn endpoint(stream: &StreamId) -> String {
    format!("tcp://{}:{}", stream.worker, 5557 + stream.dp_rank.0)
}

/// Returns the definitions of all workers of these engines.
#[must_use]
pub(crate) fn all(engines: &[EnginePlan]) -> Vec<WorkerDefinition> {
    let mut workers: BTreeMap<WorkerId, WorkerDefinition> = BTreeMap::new();
    for engine in engines {
        let id = &engine.stream.worker;
        let worker = workers
            .entry(id.clone())
            .or_insert_with(|| without_streams(spec(id.clone())));
        worker.streams.push(StreamSource {
            dp_rank: engine.stream.dp_rank,
            endpoint: endpoint(&engine.stream),
            replay_endpoint: (engine.buffer > 0).then(|| format!("{}0", endpoint(&engine.stream))),
            topic: String::new(),
            snapshot_endpoint: None,
        });
    }
    workers.into_values().collect()
}

/// Reports to a node the sizes of the engines' caches, which it would otherwise read from their metrics.
pub(crate) fn describe_engines(node: &Node, engines: &[EnginePlan]) {
    let description = EngineDescription {
        cache_tokens: Some(CACHE_TOKENS),
        ..EngineDescription::default()
    };
    let report = EngineReport {
        description: Some(description.into()),
        ..EngineReport::default()
    };
    for worker in all(engines) {
        node.reports().store(&worker.spec, &report);
    }
}

/// Returns the only worker of [`BATCH_MODEL`]. A node schedules only models that have a worker.
pub(crate) fn batch_worker() -> WorkerDefinition {
    let id = WorkerId::new("batch-engine").expect("the id is valid");
    without_streams(WorkerSpec::new(id, BATCH_MODEL))
}

fn without_streams(spec: WorkerSpec) -> WorkerDefinition {
    WorkerDefinition {
        spec,
        streams: Vec::new(),
        gap_policy: GapPolicy::Purge,
        hash_profile: None,
        https: false,
        base_names: Vec::new(),
        from_engine: std::collections::BTreeSet::new(),
        by_tenant: false,
        pod_unready: false,
        pod_terminating: false,
        pd_proxy: None,
        unseen_ranks: Vec::new(),
        transfer: TransferFacts::default(),
        reported_cache: ReportedCache::default(),
        rank_routing: RankRouting::default(),
    }
}

/// Returns the id of the worker that serves as a shard's register.
#[must_use]
pub(crate) fn register_id(shard: ShardId, register: u64, shards: u16) -> Option<WorkerId> {
    let names = (0..u64::MAX).filter_map(|number| WorkerId::new(format!("register-{number}")).ok());
    let mut here = names.filter(|worker| worker_shard(worker, shards) == shard);
    here.nth(usize::try_from(register).ok()?)
}

/// Returns the definition of a register with a value.
#[must_use]
pub(crate) fn register(id: WorkerId, value: u64) -> WorkerDefinition {
    let mut spec = WorkerSpec::new(id, NO_MODEL);
    spec.labels.insert(VALUE.into(), value.to_string());
    without_streams(spec)
}

/// Returns a register's value, or `None` if it was never written.
#[must_use]
pub(crate) fn value(node: &Node, id: &WorkerId) -> Option<u64> {
    node.registered_worker(id)?
        .definition
        .spec
        .labels
        .get(VALUE)?
        .parse()
        .ok()
}
