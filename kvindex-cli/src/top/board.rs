//! Builds the content of `kvindex top`'s screen from two samples (polls of the node's state):
//! counts from the later sample, and rates from the difference between them.

use kvindex_client::v1::{self, TrustState};
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;

use super::pulls::PullTotals;
use super::sampler::Sample;
use crate::tables::trust_name;
use crate::{awaited, hashes};

/// Everything on the screen.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(super) struct Dashboard {
    /// Recent traffic and engine statistics, or `None` if the node did not return them.
    pub(super) traffic: Option<v1::TrafficResponse>,
    pub(super) node: NodeLine,
    pub(super) workers: Vec<WorkerRow>,
    pub(super) shards: Vec<ShardRow>,
    pub(super) hot: Vec<HotRow>,
    /// The engines known to the scheduler, longest prefill backlog first.
    pub(super) schedule: Vec<ScheduleRow>,
    pub(super) queues: QueueTotals,
    /// Statistics of pulls (an engine fetching a cached prefix from a peer), or `None` if no engine
    /// has the peer-to-peer tier that pulls need.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) pulls: Option<PullTotals>,
    /// Data that is missing, and why.
    pub(super) notes: Vec<String>,
    /// A warning about nodes that are down, and the effect of losing another one.
    pub(super) warning: Option<String>,
}

/// Summary statistics of the node.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(super) struct NodeLine {
    pub(super) server: String,
    pub(super) version: Option<String>,
    pub(super) cluster_id: Option<String>,
    pub(super) node_id: Option<u64>,
    pub(super) nodes: usize,
    pub(super) leads: usize,
    pub(super) workers: usize,
    pub(super) streams: usize,
    pub(super) live: usize,
    pub(super) blocks: u64,
    pub(super) bytes: Option<u64>,
    pub(super) max_bytes: Option<u64>,
    pub(super) cpu_percent: Option<f64>,
    pub(super) batches_per_s: Option<f64>,
    pub(super) queries_per_s: Option<f64>,
}

/// One event stream of a worker, or a worker without streams.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(super) struct WorkerRow {
    pub(super) worker_id: String,
    pub(super) dp_rank: Option<u32>,
    pub(super) model: String,
    pub(super) tenant: String,
    pub(super) engine: String,
    pub(super) events_from: String,
    /// Whether the engine publishes no KV events, and therefore has no trust state.
    pub(super) without_events: bool,
    #[serde(serialize_with = "serialize_trust")]
    pub(super) trust: TrustState,
    pub(super) reason: String,
    pub(super) lag_ms: u64,
    pub(super) generation: u64,
    pub(super) applied_seq: Option<u64>,
    pub(super) blocks: u64,
    /// Rate of applied batches. `None` if there is no earlier sample, or if the engine has
    /// restarted since then.
    pub(super) batches_per_s: Option<f64>,
}

impl WorkerRow {
    /// Returns the text of the column `trust`.
    pub(super) fn trust_text(&self) -> &'static str {
        if self.without_events && self.dp_rank.is_none() {
            return "no events";
        }
        trust_name(self.trust)
    }
}

fn serialize_trust<S: Serializer>(state: &TrustState, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(trust_name(*state))
}

/// One shard, as this node sees it.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(super) struct ShardRow {
    pub(super) shard: u32,
    pub(super) role: String,
    pub(super) stopped: String,
    pub(super) leader: u64,
    pub(super) term: u64,
    pub(super) applied: Option<u64>,
    pub(super) entries_behind: u64,
    pub(super) age_ms: Option<u64>,
    pub(super) voters: usize,
    pub(super) members: usize,
    pub(super) entries_per_s: Option<f64>,
}

/// A prefix that many prompts share.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(super) struct HotRow {
    pub(super) model: String,
    pub(super) tenant: String,
    pub(super) lora_name: Option<String>,
    /// Hash of the prefix's last block, in hexadecimal.
    pub(super) sequence_hash: String,
    pub(super) blocks: u64,
    pub(super) tokens: u64,
    pub(super) queries_per_s: f64,
    /// Fraction of the tenant's queries, 0 to 1.
    pub(super) share: f64,
    pub(super) held_by: Option<u64>,
}

/// The load of one engine.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct ScheduleRow {
    #[serde(flatten)]
    pub(super) engine: v1::EngineSchedule,
    /// Why the engine was chosen for its last request, or `None` if that request is not among the
    /// model's recent decisions.
    pub(super) last_reason: Option<String>,
}

/// Queue totals across all models. The counters are cumulative since each scheduler started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(super) struct QueueTotals {
    pub(super) bytes: u64,
    /// Requests that could not wait, because a queue's memory was used up.
    pub(super) overflows: u64,
    pub(super) shed_requests: u64,
}

fn queue_totals(now: &Sample) -> QueueTotals {
    let mut totals = QueueTotals::default();
    for model in &now.schedule {
        totals.bytes += model.queue_bytes;
        totals.overflows += model.queue_overflows;
        totals.shed_requests += model.shed_requests;
    }
    totals
}

fn schedule_rows(now: &Sample) -> Vec<ScheduleRow> {
    let mut rows = Vec::new();
    for model in &now.schedule {
        for engine in &model.engines {
            let is_engine = |step: &v1::ReservedStep| {
                step.worker_id == engine.worker_id && step.dp_rank == engine.dp_rank
            };
            let mut decisions = model.decisions.iter();
            let last = decisions.find(|decision| decision.prompt_step().is_some_and(is_engine));
            rows.push(ScheduleRow {
                engine: engine.clone(),
                last_reason: last.map(|it| it.reason().to_string()),
            });
        }
    }
    rows.sort_by_key(|row| std::cmp::Reverse(row.engine.backlog_tokens));
    rows
}

/// The sample that rates are computed from, and how long ago it was taken.
#[derive(Clone, Copy)]
struct EarlierSample<'a> {
    sample: &'a Sample,
    seconds: f64,
}

impl Dashboard {
    pub(super) fn new(server: &str, now: &Sample, before: Option<&Sample>) -> Self {
        let seconds = before.map_or(0.0, |before| {
            now.at.saturating_duration_since(before.at).as_secs_f64()
        });
        // Rates need a nonzero interval between the samples.
        let before = match before {
            Some(sample) if seconds > 0.0 => Some(EarlierSample { sample, seconds }),
            _ => None,
        };
        let workers = worker_rows(now, before);
        let shards = shard_rows(now, before);
        let node = node_line(server, now, before, &workers);
        let missing = [
            now.traffic.as_ref().err(),
            now.cluster.as_ref().err(),
            now.page.as_ref().err(),
        ];
        let waits = now
            .cluster
            .as_ref()
            .ok()
            .map(|cluster| &cluster.waits_for)
            .filter(|text| !text.is_empty());
        let notes = missing
            .into_iter()
            .flatten()
            .map(ToString::to_string)
            .chain(waits.cloned())
            .chain(now.traffic.as_ref().ok().and_then(missing_nodes_note))
            .chain(awaited::lines(&now.awaited_workers))
            .collect();
        let warning = now
            .cluster
            .as_ref()
            .ok()
            .map(|cluster| cluster.warning.clone())
            .filter(|text| !text.is_empty());
        Self {
            traffic: now.traffic.clone().ok(),
            node,
            workers,
            shards,
            hot: hot_rows(now),
            schedule: schedule_rows(now),
            queues: queue_totals(now),
            pulls: PullTotals::from_models(&now.schedule),
            notes,
            warning,
        }
    }
}

fn missing_nodes_note(traffic: &v1::TrafficResponse) -> Option<String> {
    let nodes: Vec<_> = traffic.missing_nodes.iter().map(u64::to_string).collect();
    let note = || {
        format!(
            "the figures lack the requests of silent nodes: {}",
            nodes.join(", ")
        )
    };
    (!nodes.is_empty()).then(note)
}

fn node_line(
    server: &str,
    now: &Sample,
    before: Option<EarlierSample<'_>>,
    rows: &[WorkerRow],
) -> NodeLine {
    let mut line = NodeLine {
        server: server.to_owned(),
        workers: now.workers.len(),
        streams: rows.iter().filter(|row| row.dp_rank.is_some()).count(),
        live: rows
            .iter()
            .filter(|row| row.trust == TrustState::Live)
            .count(),
        blocks: rows.iter().map(|row| row.blocks).sum(),
        batches_per_s: before.map(|_| {
            rows.iter()
                .filter_map(|row| row.batches_per_s)
                .fold(0.0, |sum, rate| sum + rate)
        }),
        ..NodeLine::default()
    };
    if let Some(cluster) = now
        .cluster
        .as_ref()
        .ok()
        .filter(|cluster| !cluster.cluster_id.is_empty())
    {
        line.cluster_id = Some(cluster.cluster_id.clone());
        line.node_id = Some(cluster.node_id);
        line.nodes = cluster.nodes.len();
        line.leads = cluster
            .shards
            .iter()
            .filter(|shard| shard.leader == cluster.node_id)
            .count();
    }
    line.queries_per_s = now.hot.as_ref().map(|hot| hot.queries_per_s);
    let Ok(page) = &now.page else { return line };
    line.version = page.version.clone();
    line.bytes = page.bytes.map(|bytes| bytes as u64);
    line.max_bytes = page.max_bytes.map(|bytes| bytes as u64);
    let Some((Ok(earlier), seconds)) = before.map(|before| (&before.sample.page, before.seconds))
    else {
        return line;
    };
    let spent = page
        .cpu_seconds
        .zip(earlier.cpu_seconds)
        .map(|(now, then)| now - then);
    line.cpu_percent = spent
        .filter(|spent| *spent >= 0.0)
        .map(|spent| spent / seconds * 100.0);
    line
}

fn hot_rows(now: &Sample) -> Vec<HotRow> {
    let row = |prefix: &v1::HotPrefix| HotRow {
        model: prefix.model.clone(),
        tenant: prefix.tenant.clone(),
        lora_name: prefix.lora_name.clone(),
        sequence_hash: hashes::format(prefix.sequence_hash),
        blocks: prefix.blocks,
        tokens: prefix.tokens,
        queries_per_s: prefix.per_s,
        share: prefix.share,
        held_by: prefix.held_by,
    };
    now.hot
        .iter()
        .flat_map(|hot| &hot.prefixes)
        .map(row)
        .collect()
}

/// Maps (worker ID, rank) to the stream's generation, which changes when the engine restarts, and
/// the sequence number of its next event batch.
type StreamPositions<'a> = BTreeMap<(&'a str, u32), (u64, u64)>;

fn applied(sample: &Sample) -> StreamPositions<'_> {
    let streams = sample
        .workers
        .iter()
        .flat_map(|worker| worker.streams.iter().map(move |stream| (worker, stream)));
    streams
        .filter_map(|(worker, stream)| {
            let trust = stream.trust.as_ref()?;
            // Use the next sequence number, so that batch 0 is counted too.
            let next = trust.applied_seq.map_or(0, |seq| seq.saturating_add(1));
            Some((
                (worker.worker_id.as_str(), stream.dp_rank),
                (trust.generation, next),
            ))
        })
        .collect()
}

fn worker_rows(now: &Sample, before: Option<EarlierSample<'_>>) -> Vec<WorkerRow> {
    let earlier = before.map(|before| (applied(before.sample), before.seconds));
    let mut rows = Vec::new();
    for worker in &now.workers {
        let row = WorkerRow {
            worker_id: worker.worker_id.clone(),
            model: worker.model.clone(),
            tenant: worker.tenant.clone(),
            engine: worker.engine().to_string(),
            without_events: worker.without_events,
            trust: TrustState::Unspecified,
            ..WorkerRow::default()
        };
        if worker.streams.is_empty() {
            rows.push(row.clone());
        }
        for stream in &worker.streams {
            let trust = stream.trust.clone().unwrap_or_default();
            let batches_per_s = earlier.as_ref().and_then(|(earlier, seconds)| {
                let (generation, next) =
                    earlier.get(&(worker.worker_id.as_str(), stream.dp_rank))?;
                let now = trust.applied_seq.map_or(0, |seq| seq.saturating_add(1));
                (*generation == trust.generation && now >= *next)
                    .then(|| (now - next) as f64 / seconds)
            });
            rows.push(WorkerRow {
                dp_rank: Some(stream.dp_rank),
                events_from: stream.endpoint.clone().unwrap_or_else(|| "pushed".into()),
                trust: trust.state(),
                reason: trust.reason,
                lag_ms: trust.lag_ms,
                generation: trust.generation,
                applied_seq: trust.applied_seq,
                blocks: stream.blocks,
                batches_per_s,
                ..row.clone()
            });
        }
    }
    rows
}

fn shard_rows(now: &Sample, before: Option<EarlierSample<'_>>) -> Vec<ShardRow> {
    let Ok(cluster) = &now.cluster else {
        return Vec::new();
    };
    let earlier: BTreeMap<u32, u64> = match before.map(|before| &before.sample.cluster) {
        Some(Ok(cluster)) => cluster
            .shards
            .iter()
            .filter_map(|s| Some((s.shard, s.applied?)))
            .collect(),
        _ => BTreeMap::new(),
    };
    let seconds = before.map_or(1.0, |before| before.seconds);
    let row = |shard: &v1::ShardState| ShardRow {
        shard: shard.shard,
        role: shard.role().to_string(),
        stopped: shard.stopped.clone(),
        leader: shard.leader,
        term: shard.term,
        applied: shard.applied,
        entries_behind: shard.entries_behind,
        age_ms: shard.age_ms,
        voters: shard.members.iter().filter(|member| member.voter).count(),
        members: shard.members.len(),
        entries_per_s: (shard.applied.zip(earlier.get(&shard.shard)))
            .and_then(|(now, then)| now.checked_sub(*then))
            .map(|entries| entries as f64 / seconds),
    };
    cluster.shards.iter().map(row).collect()
}

#[cfg(test)]
mod tests;
