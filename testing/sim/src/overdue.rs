//! Checks that a match that may be too long is suspect: a node must not trust a stream for long
//! while its index lacks a batch that the node has received.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

use kvindex_core::BatchSeq;
use kvindex_core::StreamId;
use kvindex_core::ids::Generation;
use kvindex_server::node::TrustState;

use crate::node::Running;
use crate::query::stream_id;
use crate::world::World;

/// Interval between two checks.
const PERIOD: Duration = Duration::from_millis(250);
/// The node's own limit of 3 s, and time for the batch to arrive and be noticed.
const LIMIT: Duration = Duration::from_secs(5);

/// A stream whose index stands at this position.
type StreamAt = (StreamId, Generation, Option<BatchSeq>);

/// Checks one process for as long as it runs.
pub(crate) async fn watch(world: Arc<World>, running: Arc<Running>) {
    let mut since: BTreeMap<StreamAt, Instant> = BTreeMap::new();
    loop {
        sleep(PERIOD).await;
        let lagging = trusted_but_behind(&world, &running);
        since.retain(|stream, _| lagging.contains(stream));
        for stream in lagging {
            let began = *since.entry(stream.clone()).or_insert_with(Instant::now);
            if began.elapsed() > LIMIT {
                let node = running.process.node;
                world.checker.fail(
                    "overdue means suspect",
                    format!("node {node} has trusted {stream:?} for {LIMIT:?} after a later batch"),
                );
            }
        }
    }
}

fn trusted_but_behind(world: &World, running: &Running) -> Vec<StreamAt> {
    let mut lagging = Vec::new();
    for worker in running.server.list_workers() {
        for listed in worker.streams {
            let stream = stream_id(&worker.definition.spec.id, listed.dp_rank);
            let mut engines = world.engines.iter();
            let engine = engines.find(|engine| engine.plan.stream == stream);
            let sent = engine.and_then(|engine| engine.last_sent_to(running.process.node));
            let trust = listed.trust;
            let is_trusted = matches!(trust.state, TrustState::Live | TrustState::Partial);
            if is_trusted && trust.applied < sent {
                lagging.push((stream, trust.generation, trust.applied));
            }
        }
    }
    lagging
}
