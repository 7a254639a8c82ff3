//! Recovery from a panic in the middle of a command or of a snapshot import.
//!
//! All workers of a shard share the prefix tree and the engine hashes, and a panic can leave these
//! partly updated. They cannot be repaired in place, so the index is replaced. Only registrations
//! and stream positions (the last applied batch of each engine rank) are copied directly, because
//! they are updated by plain assignments, which a panic cannot leave half done. The blocks of
//! workers that did not cause the panic are copied through a snapshot, which is validated before
//! import.
//!
//! The command is then applied to the new index without its blocks. So positions and KV-cache
//! groups are those after the whole command, wherever the panic occurred, and replicas agree
//! without a message. The worker's streams are incomplete, as after a gap, and later batches are
//! applied.
//!
//! Dropping the worker's blocks in place would run on half-changed data, and leave the damage to
//! other workers. Dropping all blocks would lose the hot prefixes, which engines do not announce
//! again. An undo log would slow down every change.
//!
//! # Limits
//!
//! - A recovery takes as long as writing and loading a snapshot of the shard, and needs as much
//!   memory. Meanwhile the shard's changes wait, and matches of its workers are too short.
//! - The journal is lost, so `explain` does not know earlier removals.
//! - If the copy fails its checks, all workers of the shard lose their blocks.
//! - After three panics, a stream's blocks are refused until its engine restarts. The count is part
//!   of snapshots and digests.
//! - If a command panics on one replica only, that replica has fewer blocks than its peers until a
//!   comparison of digests makes it copy the shard.

use super::Index;
use super::apply::apply_at_once;
use super::snapshot::records::StreamRecord;
use super::workers::report_mode::ReportModeDetector;
use super::workers::restoration::Restoration;
use super::workers::stream::{Coverage, InheritedStore};
use crate::command::{Change, Command};
use crate::version::Version;

/// A command that panicked, and the cluster version, which selected the rules for applying it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FailedCommand<'a> {
    pub(crate) command: &'a Command,
    pub(crate) version: Version,
}

/// Builds a replacement for an index in which `failed` panicked. The replacement has the workers
/// and stream positions that the command would have produced, but no blocks; every stream is
/// [`Coverage::Incomplete`], as after a gap. The result does not depend on where the command
/// panicked, so replicas agree. `failed` is `None` if an import panicked. O(streams + size of the
/// command).
pub(crate) fn after_panic(damaged: &Index, failed: Option<FailedCommand<'_>>) -> Index {
    let mut index = Index::new(damaged.limits);
    for worker in damaged.workers.iter() {
        index
            .workers
            .register((*worker.spec).clone(), worker.registration);
        for stream in damaged.workers.streams_for(worker) {
            StreamRecord::from_stream(stream, Vec::new()).restore(&mut index, &worker.spec.id);
        }
    }
    if let Some(FailedCommand { command, version }) = failed {
        // Commands are idempotent, so this completes the partly applied command.
        apply_at_once(&mut index, &without_blocks(command), version);
    }
    for stream_number in index
        .workers
        .streams()
        .map(|stream| stream.number)
        .collect::<Vec<_>>()
    {
        let stream = &mut index.workers[stream_number];
        stream.stamp.coverage = Coverage::Incomplete;
        stream.stamp.is_mostly_unplaced = false;
        stream.stamp.has_refused_blocks = false;
        stream.miss_events();
        // The command may or may not have reached an eviction or a clear, which change this.
        stream.has_dropped_blocks |= failed.is_some_and(|failed| failed.version >= Version::THREE);
        stream.has_recovered_blocks = false;
        stream.restoration = Restoration::default();
        stream.inherited_store = InheritedStore::None;
        stream.other_tiers = false;
        stream.has_host_tier = false;
        stream.silent_clear = false;
        stream.report_mode = ReportModeDetector::default();
        if failed.and_then(|failed| failed.command.stream()) == Some(&stream.id) {
            stream.panics = stream.panics.saturating_add(1);
            stream.is_coupled = true;
        }
    }
    index.workers.update_masks();
    index
}

/// Strips a command's events down to their KV-cache group announcements. These must be kept,
/// because a missing group would make matches too long.
fn without_blocks(command: &Command) -> Command {
    let mut command = command.clone();
    let batches = match &mut command {
        Command::Events(events) => &mut events.batches[..],
        Command::Snapshot(part) => std::slice::from_mut(&mut part.batch),
        _ => &mut [],
    };
    for batch in batches {
        batch.changes.retain_mut(|change| {
            let Change::Stored(stored) = change else {
                return false;
            };
            stored.engine_hashes.clear();
            true
        });
    }
    command
}
