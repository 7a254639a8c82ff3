//! Imports the pieces of a snapshot into the index. A piece holds a range of consecutive streams.
//!
//! If a piece has a valid checksum but cannot be imported, there is a bug. The node then drops the
//! blocks of the piece's workers and continues. All replicas may have the same piece, so failing
//! could keep all of them from starting. See decision 0043.

use std::collections::BTreeSet;

use kvindex_core::SnapshotError;
use kvindex_core::command::GapPolicy;
use kvindex_core::ids::Generation;
use kvindex_core::internal::{LostBlocks, StreamRange, Version};
use kvindex_core::{BatchSeq, Command, DpRank, StreamId, WorkerId};
use kvindex_net::catch_panic;

use super::Node;
use super::registry::RegisteredWorker;

/// Why a piece of a snapshot was not imported.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ImportError {
    #[error("restoring workers and stream positions panicked: {0}")]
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
    /// Replaces the piece's streams in the index, if necessary without their blocks.
    ///
    /// # Errors
    /// Returns an error if the export has a wrong checksum or another format, or if the index
    /// cannot keep its workers.
    pub(super) fn import_streams(&self, node: &Node) -> Result<(), ImportError> {
        if self.export.is_empty() {
            return Ok(());
        }
        let index = node.index();
        let imported = catch_panic(|| {
            index
                .internal()
                .import_piece(self.shard, self.streams, self.export)
        })
        .map_err(ImportError::Panicked)?;
        match imported {
            Ok(None) => {}
            Ok(Some(LostBlocks {
                workers, reason, ..
            })) => self.report_loss(node, &workers, &reason),
            Err(error @ SnapshotError::Invalid(_)) => {
                let mut workers = BTreeSet::new();
                for worker in &self.workers {
                    register_without_positions(node, worker);
                    workers.insert(worker.definition.spec.id.clone());
                }
                self.report_loss(node, &workers, &error.to_string());
            }
            Err(error) => return Err(ImportError::Snapshot(error)),
        }
        Ok(())
    }

    fn report_loss(&self, node: &Node, workers: &BTreeSet<WorkerId>, reason: &str) {
        node.metrics.record_failed_piece();
        tracing::error!(
            shard = self.shard,
            workers = workers.len(),
            first_worker = workers.first().map(WorkerId::as_str),
            reason,
            "importing a piece of a snapshot failed; dropped the blocks of its workers; report this bug"
        );
    }
}

/// Registers a worker in the index when the last applied batches of its streams are unknown. Each
/// known rank starts with a gap, which marks it as incomplete.
fn register_without_positions(node: &Node, worker: &RegisteredWorker) {
    let spec = &worker.definition.spec;
    let sources = &worker.definition.streams;
    let mut ranks: BTreeSet<DpRank> = sources.iter().map(|source| source.dp_rank).collect();
    if let Some(known) = node.index().worker_streams(&spec.id) {
        ranks.extend(known.streams.iter().map(|(dp_rank, ..)| *dp_rank));
    }
    if ranks.is_empty() {
        ranks.insert(DpRank(0));
    }
    let mut commands = vec![
        Command::Unregister {
            worker: spec.id.clone(),
        },
        Command::Register(
            Box::new(worker.definition.indexed_spec()),
            worker.registration,
        ),
    ];
    commands.extend(ranks.into_iter().map(|dp_rank| Command::Gap {
        stream: StreamId {
            worker: spec.id.clone(),
            dp_rank,
        },
        generation: Generation(0),
        first: BatchSeq(0),
        last: BatchSeq(0),
        policy: GapPolicy::Purge,
        at_ms: 0,
        registration: worker.registration,
    }));
    node.apply(&commands, Version::NEWEST);
}

/// Drops the blocks of the ranks above `last` in the same worker; later pieces will replace them.
/// Call it before replaying log entries for the streams up to `last`.
///
/// All ranks share the worker's limit on index namespaces. Outdated blocks of the higher ranks
/// could exhaust it, and this node would then refuse blocks that the snapshot's source node stored.
pub(crate) fn clear_later_ranks(node: &Node, last: &StreamId) {
    let Some(known) = node.index().worker_streams(&last.worker) else {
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
    node.apply(&commands, Version::NEWEST);
}
