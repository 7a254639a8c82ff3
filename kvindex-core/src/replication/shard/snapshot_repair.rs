//! Replaces a stored snapshot that was damaged while the node runs. The state in memory is intact,
//! and may be the only copy, so the shard builds a new snapshot from it and does not stop.

use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

use super::apply::ShardState;
use crate::replication::raft::Raft;
use crate::replication::snapshot::{SnapshotFile, Snapshots, format};

/// Delay before the next check, after one that found the snapshot intact. A peer may reject the
/// snapshot many times; each rejection requests a check, and each check reads the whole file.
const INTACT_PAUSE: Duration = Duration::from_secs(30);
/// Interval between two requests for a new snapshot. A request is ignored while a build runs.
const BUILD_INTERVAL: Duration = Duration::from_secs(1);

/// Verifies the stored snapshot after each [`Snapshots::request_check`], until the task is aborted.
pub(crate) async fn run(snapshots: Arc<Snapshots>, raft: openraft::Raft<Raft, ShardState>) {
    let shard = snapshots.shard;
    loop {
        snapshots.until_check_requested().await;
        let Some(file) = snapshots.current().map(|stored| stored.snapshot) else {
            continue;
        };
        let Err(error) = format::verify(shard, &*file).await else {
            drop(file);
            sleep(INTACT_PAUSE).await;
            continue;
        };
        tracing::error!(%shard, %error, "the stored snapshot is damaged; building a new one; check the disk");
        while is_stored(&snapshots, &file) {
            if raft.trigger().snapshot().await.is_err() {
                // The shard has stopped.
                return;
            }
            sleep(BUILD_INTERVAL).await;
        }
    }
}

fn is_stored(snapshots: &Snapshots, file: &Arc<dyn SnapshotFile>) -> bool {
    snapshots
        .current()
        .is_some_and(|stored| Arc::ptr_eq(&stored.snapshot, file))
}
