//! Exports and imports a shard in pieces, so that it can apply commands between them. Each piece
//! covers a range of streams.

use super::{IndexInternals, SnapshotError, StreamRange};
use crate::ids::StreamId;
use crate::index::snapshot::Snapshot;
use crate::index::snapshot::export::export;
use crate::index::snapshot::pieces::next_piece;

/// Consecutive streams of a shard, with the descriptions of their workers.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExportedPiece {
    /// The streams that the piece covers. The last piece has no upper bound.
    pub range: StreamRange,
    /// The content, for [`IndexInternals::import_piece`].
    pub bytes: Vec<u8>,
}

impl IndexInternals<'_> {
    /// Exports the streams of a shard that follow `after`: up to `max_entries` entries, but at
    /// least one stream. Blocks writes to the shard for O(exported entries), but not queries.
    ///
    /// # Panics
    /// Panics if the shard does not exist.
    #[must_use]
    pub fn export_piece(
        self,
        shard: u16,
        after: Option<&StreamId>,
        max_entries: usize,
    ) -> ExportedPiece {
        self.index.shards[usize::from(shard)].between_commands(|index| {
            let range = next_piece(index, after, max_entries);
            let workers = index.workers.iter().map(|worker| &worker.spec.id);
            let workers = workers.filter(|worker| range.overlaps(worker));
            let bytes = export(index, workers, &range);
            ExportedPiece { range, bytes }
        })
    }

    /// Imports a [piece](Self::export_piece). For each worker in the piece, replaces the streams
    /// that fall in `range`. The worker's other streams stay, unless they belong to a different
    /// registration of that worker. Other workers do not change.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a snapshot, have another format version or a wrong
    /// checksum, or cannot be decoded or validated. The index is unchanged then. If the import
    /// itself fails or panics, the piece's workers also lose their blocks.
    ///
    /// # Panics
    /// Panics if the shard does not exist, or if not even its workers can be recovered. The index
    /// must not be used after that.
    pub fn import_piece(
        self,
        shard: u16,
        range: &StreamRange,
        bytes: &[u8],
    ) -> Result<(), SnapshotError> {
        let mut snapshot = Snapshot::decode_one(bytes)?;
        snapshot.check()?;
        self.writer(shard).import_catching_panics(&snapshot, range)
    }
}
