//! Imports the pieces of a snapshot into the index. A piece holds a range of consecutive streams.
//!
//! A piece that cannot be imported whole is refused, and the node exits and keeps its files. With a
//! right checksum, the cause is another release's layout, or a bug. A node that dropped the piece's
//! blocks would become ready, and a rollout would go on until no node has them. The price is that a
//! bug in the export can keep all nodes from starting.

use kvindex_core::SnapshotError;
use kvindex_core::internal::{StreamRange, Version};
use kvindex_core::{Command, StreamId, WorkerId};
use kvindex_net::catch_panic;
use std::collections::BTreeSet;

use super::observer::{Event, Observer, report};
use super::registry::RegisteredWorker;
use super::store::State;

/// Why a piece of a snapshot was not imported.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ImportError {
    #[error("the import panicked: {0}")]
    Panicked(kvindex_net::CaughtPanic),
    #[error(transparent)]
    Snapshot(SnapshotError),
}

/// The workers and streams of a piece.
#[derive(Debug)]
pub(crate) struct ImportedPiece<'a> {
    pub(crate) shard: u16,
    /// The streams that the piece replaces.
    pub(crate) streams: &'a StreamRange,
    pub(crate) workers: Vec<RegisteredWorker>,
    /// The index's export of these streams; empty if there is no worker.
    pub(crate) export: &'a [u8],
}

impl ImportedPiece<'_> {
    /// Replaces the piece's streams in the index.
    ///
    /// # Errors
    /// Returns an error if the export has a wrong checksum, or if the index cannot import it whole.
    fn import_streams(&self, state: &State) -> Result<(), ImportError> {
        if self.export.is_empty() {
            return Ok(());
        }
        let index = state.index();
        catch_panic(|| {
            index
                .internal()
                .import_piece(self.shard, self.streams, self.export)
        })
        .map_err(ImportError::Panicked)?
        .map_err(ImportError::Snapshot)
    }
}

impl State {
    /// Imports a snapshot piece, which covers a range of streams: replaces the workers in `before`
    /// with the piece's workers, and the streams in that range with the piece's streams.
    pub(super) fn import(
        &self,
        before: &[WorkerId],
        piece: ImportedPiece<'_>,
        observer: &mut dyn Observer,
    ) -> Result<(), ImportError> {
        let kept: BTreeSet<&WorkerId> = piece
            .workers
            .iter()
            .map(|known| &known.definition.spec.id)
            .collect();
        for worker in before.iter().filter(|id| !kept.contains(id)) {
            self.remove_worker(worker, Version::NEWEST, observer);
        }
        piece.import_streams(self)?;
        for worker in &piece.workers {
            report(observer, Event::Registering(worker));
            report(observer, Event::Imported(worker));
        }
        let replaced: Vec<_> = {
            let mut registry = self.registry.write();
            let workers = piece.workers.into_iter();
            workers.map(|worker| registry.insert(worker)).collect()
        };
        for before in &replaced {
            report(observer, Event::RegistryChanged(before.as_ref()));
        }
        Ok(())
    }
}

/// Drops the blocks of the ranks above `last` in the same worker; later pieces will replace them.
/// Call it before replaying log entries for the streams up to `last`.
///
/// All ranks share the worker's limit on index namespaces. Outdated blocks of the higher ranks
/// could exhaust it, and this node would then refuse blocks that the snapshot's source node stored.
pub(crate) fn clear_later_ranks(state: &State, last: &StreamId, observer: &mut dyn Observer) {
    let Some(known) = state.index().worker_streams(&last.worker) else {
        return;
    };
    let mut commands = Vec::new();
    for (dp_rank, _, entries) in known.streams {
        if dp_rank > last.dp_rank && entries > 0 {
            let stream = StreamId {
                worker: last.worker.clone(),
                dp_rank,
            };
            commands.push(Command::Clear { stream, at_ms: 0 });
        }
    }
    state.apply(&commands, Version::NEWEST, observer);
}
