//! Replaces the state of a diverged replica by that of another one, its source. Both sides are
//! here. The replica keeps its id, its vote and its log.
//!
//! openraft installs only a snapshot that is ahead of the committed log. So a copy bypasses
//! openraft, and replaces the state without changing the replica's log position. For example:
//!
//! 1. The replica has applied entry 100 and stops applying. It continues to store entries.
//! 2. It asks the source for a snapshot at entry 100 or later. The source builds one, which ends at
//!    entry 107.
//! 3. The replica downloads and verifies it, and applies its own log up to entry 107.
//! 4. It imports the snapshot, stores it as its own, and continues with entry 108.
//!
//! The stored snapshot changes only in the last step, and atomically. A node that is killed earlier
//! restarts with its old state.
//!
//! Importing a snapshot that is ahead, and skipping the entries in between, would put the state
//! ahead of openraft's position. Builds, installs and restarts would then each need a special case.
//!
//! openraft's queue of entries to apply is bounded. Under load it fills up during a copy, and the
//! replica then also stops acknowledging entries until the copy ends.

use futures_util::future::{Either, select};
use openraft::ServerState;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

use super::apply::ShardState;
use super::outgoing::{CallError, PeerLink, SNAPSHOT_PART};
use crate::replication::freshness::agreement::{Agreement, Standing};
use crate::replication::ids::{NodeId, ShardId};
use crate::replication::protocol::wire::{Request, Response};
use crate::replication::raft::Raft;
use crate::replication::snapshot::incoming::{IncomingSnapshot, Received, Transfer};
use crate::replication::snapshot::replace::ApplyPause;
use crate::replication::snapshot::{ShardSnapshot, SnapshotFile, SnapshotStore, Snapshots, format};

/// Timeout of one request. The replica applies nothing meanwhile, so a dead source must be noticed
/// soon.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the source waits for the requested entry to be applied before the copy fails.
const SOURCE_LAG_TIMEOUT: Duration = Duration::from_secs(2);
/// Polling interval while the source builds its snapshot, or while this replica applies its log.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for fetching the snapshot and applying the log up to it (steps 2 and 3). Enough for a
/// snapshot of 10 GB at 20 MB/s.
const FETCH_TIMEOUT: Duration = Duration::from_secs(600);

/// Why a shard was not copied. The replica resumes applying its log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CopyError {
    /// This node leads the shard. A copy pauses the applying of entries, which on the leader would
    /// stop the shard for all nodes.
    #[error("this node leads the shard; another voter must take over first")]
    Leads,
    /// The source sent no usable snapshot, or this node could not use it. Contains the reason.
    #[error("{0}")]
    Failed(String),
}

impl CopyError {
    fn failed(reason: impl std::fmt::Display) -> Self {
        Self::Failed(reason.to_string())
    }
}

/// Copies one shard's state between replicas, as either the receiver or the source.
#[derive(Debug)]
pub(crate) struct Copier {
    pub(crate) shard: ShardId,
    pub(crate) raft: openraft::Raft<Raft, ShardState>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) store: Arc<dyn SnapshotStore>,
    pub(crate) standing: Arc<Standing>,
}

impl Copier {
    /// Replaces this replica's state with that of `source`, fetched over `link`.
    pub(crate) async fn copy_from(&self, source: NodeId, link: &PeerLink) -> Result<(), CopyError> {
        let pause = self.snapshots.pause_apply().await;
        let leads = pin!(self.until_leader());
        let fetch = pin!(timeout(FETCH_TIMEOUT, self.fetch(source, link, &pause)));
        let snapshot = match select(leads, fetch).await {
            Either::Left(_) => return Err(CopyError::Leads),
            Either::Right((Ok(fetched), _)) => fetched?,
            Either::Right((Err(_), _)) => {
                return Err(CopyError::failed(format!(
                    "the copy took more than {FETCH_TIMEOUT:?}; check the network and the disks of both nodes"
                )));
            }
        };
        pause
            .replace_state(snapshot)
            .await
            .map_err(|error| CopyError::Failed(error.to_string()))
    }

    /// Resolves once this node leads the shard, or the shard has stopped.
    async fn until_leader(&self) {
        let wait = self.raft.wait(None);
        let _ = wait.state(ServerState::Leader, "end of a copy").await;
    }

    /// Downloads a snapshot, and applies the log up to its position.
    async fn fetch(
        &self,
        source: NodeId,
        link: &PeerLink,
        pause: &ApplyPause<'_>,
    ) -> Result<ShardSnapshot, CopyError> {
        let file = self.download(source, link, pause.index()).await?;
        let meta = format::verify(self.shard, &*file).await.map_err(|error| {
            CopyError::failed(format!("cannot use the received snapshot: {error}"))
        })?;
        let index = meta.last_log_id.map_or(0, |at| at.index);
        pause.apply_up_to(index);
        // Wait until the log is applied up to `index`. Poll `pause` for that rather than openraft's
        // metrics, which update only after a whole batch of entries: applying may stop in the
        // middle of one.
        while !pause.is_at_limit().await {
            sleep(POLL_INTERVAL).await;
        }
        Ok(ShardSnapshot {
            meta,
            snapshot: file,
        })
    }

    async fn download(
        &self,
        source: NodeId,
        link: &PeerLink,
        min_index: u64,
    ) -> Result<Arc<dyn SnapshotFile>, CopyError> {
        let incoming = IncomingSnapshot::new(self.shard, Arc::clone(&self.store));
        let mut offset = 0;
        loop {
            let request = Request::Copy { min_index, offset };
            let response = link.call(&request, CALL_TIMEOUT).await;
            let (index, total, part) = match response.map_err(CopyError::failed)? {
                Response::CopyPart { index, total, part } => (index, total, part),
                Response::CopyPending => {
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
                Response::Failed(reason) => return Err(CopyError::Failed(reason)),
                _ => return Err(CopyError::failed(CallError::UnexpectedResponse)),
            };
            let transfer = Transfer {
                from: source,
                number: index,
                total,
            };
            let end = offset + part.len() as u64;
            let received = incoming.add_part(transfer, offset, part).await;
            match received.map_err(|error| {
                CopyError::failed(format!("cannot store the received snapshot: {error}"))
            })? {
                Received::Complete(file) => return Ok(file),
                Received::Partial if end > offset => offset = end,
                // The source replaced its snapshot during the download, so start over.
                Received::OutOfOrder if offset > 0 => offset = 0,
                _ => return Err(CopyError::failed(CallError::UnexpectedResponse)),
            }
        }
    }

    /// Serves one part of a snapshot that includes entry `min_index`. Starts building a snapshot if
    /// the stored one is older.
    pub(crate) async fn serve(&self, min_index: u64, offset: u64) -> Response {
        if self.standing.agreement() == Agreement::Diverged {
            return Response::Failed(CallError::Diverged.to_string());
        }
        let stored = self.snapshots.current().and_then(|stored| {
            let index = stored.meta.last_log_id?.index;
            (index >= min_index).then_some((index, stored.snapshot))
        });
        let Some((index, file)) = stored else {
            return self.start_build(min_index).await;
        };
        let total = file.size();
        let offset = offset.min(total);
        let len = SNAPSHOT_PART.min(total - offset);
        let read = file.read(offset, len as usize).await;
        // Have this node verify its stored snapshot after a failed read or the last part. The
        // receiver does not report a damaged file, and would only download it again.
        if read.is_err() || offset + len == total {
            self.snapshots.request_check();
        }
        match read {
            Ok(part) => Response::CopyPart { index, total, part },
            Err(error) => Response::Failed(format!("the source cannot read its snapshot: {error}")),
        }
    }

    async fn start_build(&self, min_index: u64) -> Response {
        let wait = self.raft.wait(Some(SOURCE_LAG_TIMEOUT));
        let reached = wait.applied_index_at_least(Some(min_index), "source of a copy");
        if reached.await.is_err() {
            return Response::Failed(format!("the source has not applied entry {min_index} yet"));
        }
        // Repeated requests are harmless: openraft ignores the trigger while it is building a
        // snapshot.
        match self.raft.trigger().snapshot().await {
            Ok(()) => Response::CopyPending,
            Err(error) => Response::Failed(error.to_string()),
        }
    }
}
