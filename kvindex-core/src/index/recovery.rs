//! Recovery from a panic in the middle of a command.
//!
//! Runs and engine hashes are shared by all workers, and a panic can leave them half changed. They cannot be repaired
//! in place, so the index is replaced. Only registrations and stream positions are copied directly: they are changed by
//! plain assignments. Blocks of other workers are copied by a snapshot, which is checked before it is imported.

use crate::command::{Change, Command};
use crate::index::apply::report_mode::ReportModeDetector;
use crate::index::snapshot::records::StreamRecord;
use crate::index::{Coverage, Index, Stream};
use crate::limits::MAX_PANICS_PER_GENERATION;

impl Index {
    /// Returns the replacement for an index in which `failed` has panicked. It has the workers and stream positions
    /// that the command would have left, and no blocks; every stream is [`Coverage::Incomplete`], as after a gap. The
    /// result does not depend on how far the command got, so replicas agree. O(streams + size of the command).
    ///
    /// Then [import](Self::import) an [export](crate::IndexReader::export) of all other workers than the command's,
    /// and compare the number of entries. Use this index for nothing else, and create [scorers](Self::scorer) anew.
    ///
    /// After [`MAX_PANICS_PER_GENERATION`] panics, the blocks of the command's stream are refused until its next
    /// generation.
    #[must_use]
    pub fn after_panic(&self, failed: &Command) -> Self {
        let mut index = Self::new(self.limits);
        for worker in self.registry.workers() {
            index.registry.register((*worker.spec).clone(), worker.registration);
            for stream in worker.streams.values().filter_map(|number| self.registry.stream(*number)) {
                index.restore_stream(&stream.id, StreamRecord::of(stream, Vec::new()));
            }
        }
        // Applying a command twice has no further effect, so this completes whatever part of it was done.
        index.apply(&without_blocks(failed));
        for stream in index.registry.streams_mut() {
            stream.mark_blocks_lost();
            if failed.stream() == Some(&stream.id) {
                stream.panics = stream.panics.saturating_add(1);
            }
        }
        index
    }

    /// Returns true if a stream has caused too many panics in its generation.
    pub(crate) fn ignores_events_of(&self, stream: u32) -> bool {
        self.registry.stream(stream).is_some_and(|stream| stream.panics >= MAX_PANICS_PER_GENERATION)
    }
}

impl Stream {
    /// Sets everything that depends on the stream's blocks to the state after a purge.
    fn mark_blocks_lost(&mut self) {
        self.stamp.coverage = Coverage::Incomplete;
        self.missed_events = true;
        self.other_tiers = false;
        self.silent_clear = false;
        self.report_mode = ReportModeDetector::default();
    }
}

/// Returns a command whose events only announce their KV-cache groups. A forgotten group would make matches too long.
fn without_blocks(command: &Command) -> Command {
    let mut command = command.clone();
    if let Command::Events(events) = &mut command {
        for batch in &mut events.batches {
            batch.changes.retain(|change| {
                let Change::Stored(run) = change else { return false };
                run.engine_hashes.clear();
                true
            });
        }
    }
    command
}
