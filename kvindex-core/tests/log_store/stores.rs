//! The log stores to test, and their entries.

use bytes::Bytes;
use kvindex_core::internal::replication::log_store::{
    BackendKind, LogBackend, LogChange, LogError, SegmentBackend, SledBackend,
};
use kvindex_core::replication::ShardId;
use std::path::Path;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// Engines that store files.
pub(crate) const ON_DISK: [BackendKind; 2] = [BackendKind::Segments, BackendKind::Sled];

pub(crate) fn open(kind: BackendKind, folder: &Path) -> Result<Arc<dyn LogBackend>, LogError> {
    Ok(match kind {
        BackendKind::Segments => Arc::new(SegmentBackend::open(folder)?),
        BackendKind::Sled => Arc::new(SledBackend::open(folder)?),
        BackendKind::Memory => unreachable!("keeps no files"),
    })
}

/// Returns the only valid entry for an index: incompressible bytes that differ between entries.
pub(crate) fn record(shard: ShardId, index: u64, bytes: usize) -> Bytes {
    let mut state = xxh3_64(&[&shard.0.to_le_bytes()[..], &index.to_le_bytes()].concat()) | 1;
    let words = std::iter::repeat_with(|| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    });
    words.flatten().take(bytes).collect()
}

pub(crate) fn append(shard: ShardId, index: u64, bytes: usize) -> LogChange {
    LogChange::Append {
        shard,
        index,
        record: record(shard, index, bytes),
    }
}

/// Returns the number of entries in a shard's log from index 0 on. Returns an error if one is wrong
/// or missing.
pub(crate) async fn checked_length(
    backend: &dyn LogBackend,
    shard: ShardId,
    bytes: usize,
) -> Result<u64, String> {
    let stored = backend
        .shard(shard)
        .await
        .map_err(|error| error.to_string())?;
    let Some(last) = stored.last else {
        return Ok(0);
    };
    let found = backend
        .read(shard, 0, last, usize::MAX)
        .await
        .map_err(|error| error.to_string())?;
    for (expected, (index, found)) in (0..).zip(&found) {
        if expected != *index {
            return Err(format!(
                "{shard}: entry {expected} is missing before {index}"
            ));
        }
        if *found != record(shard, *index, bytes) {
            return Err(format!("{shard}: entry {index} has wrong content"));
        }
    }
    Ok(found.len() as u64)
}
