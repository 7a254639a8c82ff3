//! Lets a node catch up with its cluster after its process was frozen. Until then its matches are
//! suspect, and it refuses changes; see `node/freezes.rs`.
//!
//! Changes are refused because their callers may have given up, and made later changes through
//! another node. After a second, in which the waiting calls are read, the node confirms each
//! shard's commit index with the leader, and applies the log up to it.
//!
//! A node without a peer port has no log to catch up with, so it makes the changes that waited. Its
//! streams are `suspect` until it has read their batches.

use futures_util::FutureExt;
use futures_util::future::Fuse;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

use kvindex_core::internal::replication::ReadLevel;
use kvindex_net::LogThrottle;

use super::Cluster;

/// Interval between two renewals of the node's lease.
const PERIOD: Duration = Duration::from_millis(250);
/// Time in which the node reads, and refuses, the calls that waited in its sockets during a freeze.
const DRAIN_TIME: Duration = Duration::from_secs(1);
/// Time limit of one attempt to catch up. It exceeds the lag at which matches are suspect anyway,
/// so that a busy node recovers too.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Renews the node's lease for as long as the node runs.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    if cluster.settings.is_alone() {
        // Nothing can change while the only node is frozen, and its streams notice their own delay.
        return std::future::pending().await;
    }
    cluster.until_joined().await;
    let lease = cluster.node.freezes();
    let mut catching_up = pin!(Fuse::terminated());
    loop {
        if lease.renew() {
            tracing::warn!(
                "this node was frozen or starved of CPU; its matches are suspect and it refuses changes until it has caught up"
            );
            // An attempt from before this freeze proves nothing.
            catching_up.set(catch_up(&cluster).fuse());
        }
        tokio::select! {
            biased;
            () = cluster.node.timer.next(PERIOD) => {}
            () = &mut catching_up => {
                lease.set_caught_up();
                tracing::info!("caught up after the freeze");
            }
        }
    }
}

/// Waits until this node has applied everything that was committed during the freeze.
async fn catch_up(cluster: &Cluster) {
    let throttle = LogThrottle::default();
    loop {
        sleep(DRAIN_TIME).await;
        // Only a round trip that begins after the freeze gives a commit index that is known to be
        // recent.
        let level = ReadLevel::Linearizable;
        let Err(error) = cluster.barrier(level, CATCH_UP_TIMEOUT).await else {
            return;
        };
        if throttle.is_due() {
            tracing::warn!(%error, "could not catch up after the freeze; retrying");
        }
    }
}
