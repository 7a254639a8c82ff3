//! Writes a snapshot that is received in parts to a temporary file.
//!
//! If the sender abandons a transfer, the file stays until the shard's next transfer or a restart.

use bytes::Bytes;
use std::io;
use std::sync::Arc;
use tokio::sync::Mutex;

use super::store::{SnapshotFile, SnapshotStore};
use crate::replication::{NodeId, ShardId};

/// Largest snapshot that a sender may announce, in bytes.
const MAX_BYTES: u64 = 64 << 30;

/// Identifies a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Transfer {
    pub(crate) from: NodeId,
    pub(crate) number: u64,
    /// Size of the snapshot in bytes.
    pub(crate) total: u64,
}

/// State of a snapshot transfer after a part arrives.
pub(crate) enum Received {
    Partial,
    Complete(Arc<dyn SnapshotFile>),
    /// The part does not follow the previous one.
    OutOfOrder,
}

/// The snapshot that a shard is currently receiving. A new transfer replaces the one in progress.
#[derive(Debug)]
pub(crate) struct IncomingSnapshot {
    shard: ShardId,
    store: Arc<dyn SnapshotStore>,
    current: Mutex<Option<(Transfer, Arc<dyn SnapshotFile>)>>,
}

impl IncomingSnapshot {
    pub(crate) fn new(shard: ShardId, store: Arc<dyn SnapshotStore>) -> Self {
        Self {
            shard,
            store,
            current: Mutex::default(),
        }
    }

    pub(crate) async fn add_part(
        &self,
        transfer: Transfer,
        offset: u64,
        part: Bytes,
    ) -> io::Result<Received> {
        let end = offset.saturating_add(part.len() as u64);
        if end > transfer.total || transfer.total > MAX_BYTES {
            return Ok(Received::OutOfOrder);
        }
        let mut current = self.current.lock().await;
        if offset == 0 {
            *current = Some((transfer, self.store.create(self.shard).await?));
        }
        let file = match &*current {
            Some((known, file)) if *known == transfer && offset == file.size() => Arc::clone(file),
            // This part is a duplicate: the response was lost, or the network repeated the request.
            Some((known, file)) if *known == transfer && end <= file.size() => {
                return Ok(Received::Partial);
            }
            _ => return Ok(Received::OutOfOrder),
        };
        // Clear the transfer first, so that the file is discarded if the write fails or the future
        // is dropped.
        *current = None;
        file.append(part).await?;
        if end == transfer.total {
            return Ok(Received::Complete(file));
        }
        *current = Some((transfer, file));
        Ok(Received::Partial)
    }
}
