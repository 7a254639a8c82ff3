//! Separates the leader from the other nodes. Clients and engines still reach all nodes.

use std::time::{Duration, Instant};

use anyhow::Context;

use crate::engines::Replay;
use crate::rows::{LENGTH, others};
use crate::stage::{Harness, Outcome, TestSettings};

/// Duration of the partition: several elections, and longer than a node takes to report that it is
/// disconnected.
const PARTITION_TIME: Duration = Duration::from_secs(4);

/// Which of the leader's packets are dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dropped {
    Sent,
    Received,
    Both,
}

/// Drops what the leader sends to the others, what they send to the leader, or both.
pub(crate) async fn leader(
    play: &TestSettings,
    name: &str,
    dropped: Dropped,
) -> anyhow::Result<Outcome> {
    let mut stage = Harness::set_up(play, name, LENGTH, Replay::Off).await?;
    let victim = stage.leader().await?;
    let rest = others(&stage, victim);
    let network = stage.cluster.network().clone();
    let mut cuts = Vec::new();
    for other in &rest {
        // Excluded from the measured time, because it takes milliseconds.
        if dropped != Dropped::Received {
            cuts.push((victim, *other));
        }
        if dropped != Dropped::Sent {
            cuts.push((*other, victim));
        }
    }
    for (from, to) in &cuts {
        network.cut(*from, *to)?;
    }
    let fault = Instant::now();
    let gap = stage
        .measure_gap(fault, &rest)
        .await
        .context("while the leader was disconnected");
    stage
        .pause(PARTITION_TIME.saturating_sub(fault.elapsed()).as_secs_f64())
        .await;
    for (from, to) in &cuts {
        network.heal(*from, *to)?;
    }
    gap?;
    stage.finish().await
}
