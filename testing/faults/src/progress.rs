//! Progress of each node with each engine's batches: measures interruptions of writes and counts
//! missing batches at the end.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use kvindex_client::v1;
use kvindex_client::v1::query_service_client::QueryServiceClient;

use crate::cluster::{Channel, Cluster};

const POLL: Duration = Duration::from_millis(5);
/// Time without progress after which a node's streams count as stuck.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Generation and last applied batch of each worker.
pub type Applied = BTreeMap<String, (u64, Option<u64>)>;

/// A batch of a worker.
#[derive(Debug, Clone)]
pub struct Batch {
    /// Id of the worker.
    pub worker: String,
    /// Number of the batch.
    pub seq: u64,
}

/// Returns the last applied batch of every worker on a node.
///
/// # Errors
/// Returns an error if the node does not answer in time.
pub async fn applied(channel: &Channel) -> anyhow::Result<Applied> {
    let mut client = QueryServiceClient::new(channel.clone());
    let listed = tokio::time::timeout(
        CALL_TIMEOUT,
        client.list_workers(v1::ListWorkersRequest::default()),
    )
    .await;
    let workers = listed.context("request timed out")??.into_inner().workers;
    let trust = |worker: v1::Worker| {
        let trust = worker
            .streams
            .into_iter()
            .next()
            .and_then(|stream| stream.trust)
            .unwrap_or_default();
        (worker.worker_id, (trust.generation, trust.applied_seq))
    };
    Ok(workers.into_iter().map(trust).collect())
}

fn has(applied: &Applied, batch: &Batch) -> bool {
    applied
        .get(&batch.worker)
        .is_some_and(|(_, seq)| *seq >= Some(batch.seq))
}

/// Waits until all `nodes` have applied all `batches`. Returns the time since `since`.
pub async fn until_applied(
    nodes: &[Channel],
    batches: &[Batch],
    since: Instant,
    patience: Duration,
) -> anyhow::Result<Duration> {
    let mut waiting: Vec<(&Channel, &Batch)> = nodes
        .iter()
        .flat_map(|node| batches.iter().map(move |batch| (node, batch)))
        .collect();
    while let Some((node, _)) = waiting.first().copied() {
        if since.elapsed() > patience {
            bail!(
                "{} batches not applied after {} s",
                waiting.len(),
                patience.as_secs()
            );
        }
        if let Ok(now) = applied(node).await {
            // Nodes are polled one after the other; the result is the time of the last one.
            waiting.retain(|(at, batch)| !std::ptr::eq(*at, node) || !has(&now, batch));
            if waiting
                .first()
                .is_some_and(|(at, _)| !std::ptr::eq(*at, node))
            {
                continue;
            }
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(since.elapsed())
}

/// Returns the number of batches that a node has not applied, once it makes no more progress. All
/// batches of a stream that started a new generation count, because it did so after a loss.
pub async fn missing(node: &Channel, last: &[Batch]) -> anyhow::Result<u64> {
    let mut before = Applied::default();
    let mut moved = Instant::now();
    loop {
        let now = applied(node).await?;
        if last.iter().all(|batch| has(&now, batch)) || moved.elapsed() > STALL_TIMEOUT {
            let behind = |batch: &Batch| match now.get(&batch.worker) {
                Some((0, Some(seq))) => batch.seq.saturating_sub(*seq),
                _ => batch.seq + 1,
            };
            return Ok(last.iter().map(behind).sum());
        }
        if now != before {
            before = now;
            moved = Instant::now();
        }
        tokio::time::sleep(POLL * 4).await;
    }
}

/// Returns the number of batches that a node has lost in gaps since its start, or 0 if the metric
/// cannot be read.
pub async fn lost_in_gaps(cluster: &Cluster, number: usize) -> u64 {
    cluster
        .metric(number, "kvindex_ingest_gap_batches_total")
        .await
        .unwrap_or(0)
}
