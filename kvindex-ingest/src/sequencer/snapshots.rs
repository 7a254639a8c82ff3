//! The rules for an engine that serves snapshots of its cache. Each of its batches has the id that
//! its publisher drew at the start, and that id is the batch's digest. So any message shows whether
//! the engine has restarted, and the guesses by time and number do not apply.
//!
//! The engine also reports its *cursor*, the number of its last batch. A snapshot is the cache as of
//! a cursor. Live batches are held back from its request to its end:
//!
//! ```text
//!   input                    action
//!   SnapshotRequested        (batches 0 to 5 are applied)
//!   Live 6, Live 9, Live 10  (held back)
//!   chunk at cursor 9        Apply 6, Gap 7 to 8, Apply 9, Restore
//!   last chunk               Restore, Apply 10
//! ```
//!
//! The batches up to the cursor are applied although the snapshot replaces their blocks, because they
//! may also change tiers that it does not cover.

use super::{Action, Arrival, BatchOrigin, ReplayCause, ReplayState, Sequencer};

impl<B> Sequencer<B> {
    /// Returns true from the request of a snapshot until its end, or until it is outdated.
    pub(crate) fn awaits_snapshot(&self) -> bool {
        matches!(self.replay, ReplayState::Snapshot)
    }

    /// Returns true if the engine's cursor could show that it has not restarted, or that batches are
    /// lost.
    pub(crate) fn needs_cursor(&self) -> bool {
        !self.has_received || !self.is_certain() || self.announced >= Some(self.next)
    }

    /// Compares the publisher of a batch with that of the batches before. Returns true if the engine
    /// has restarted.
    pub(super) fn check_publisher(&mut self, batch: &Arrival<B>, out: &mut Vec<Action<B>>) -> bool {
        if !batch.names_publisher && !self.knows_publisher {
            return false;
        }
        let has_restarted = self.compare_publisher(batch.digest, out);
        self.knows_publisher = batch.names_publisher;
        has_restarted
    }

    fn compare_publisher(&mut self, publisher: u64, out: &mut Vec<Action<B>>) -> bool {
        if self.held.front().is_some_and(|it| it.digest != publisher) {
            self.held.clear();
        }
        let has_restarted = self.applied.last().is_some_and(|(_, it)| it != publisher);
        if has_restarted {
            self.new_generation(out);
            self.replay = ReplayState::NotRequested;
            if self.config.has_replay {
                self.request_replay(ReplayCause::Resync, out);
            }
        } else if self.origin == BatchOrigin::LastConnection
            && self.verification.awaits_comparison()
        {
            self.mark_verified_by_replay();
        }
        has_restarted
    }

    /// Handles a reply of the snapshot socket. Returns true if the engine has restarted.
    fn hear_from(&mut self, publisher: u64, out: &mut Vec<Action<B>>) -> bool {
        self.has_received = true;
        self.new_generation_if_needed(out);
        let has_restarted = self.compare_publisher(publisher, out);
        self.knows_publisher = true;
        self.mark_verified_by_replay();
        has_restarted
    }

    /// Handles the engine's cursor. A batch that is missing may still be on its way, so it is lost
    /// only if it is still missing at the next cursor.
    pub(super) fn handle_cursor(
        &mut self,
        publisher: u64,
        last: Option<u64>,
        out: &mut Vec<Action<B>>,
    ) {
        self.hear_from(publisher, out);
        self.newest = self.newest.max(last);
        let earlier = std::mem::replace(&mut self.announced, last);
        if !matches!(self.replay, ReplayState::NotRequested) {
            return;
        }
        self.release_held(out);
        if self.replay.is_running() || last < Some(self.next) {
            return;
        }
        if let Some(earlier) = earlier.filter(|earlier| *earlier >= self.next) {
            self.skip_past(earlier, publisher, out);
        } else if self.config.has_replay {
            self.request_replay(ReplayCause::Resync, out);
        }
    }

    /// Handles a chunk of the requested snapshot.
    pub(super) fn handle_chunk(
        &mut self,
        chunk: Arrival<B>,
        is_last: bool,
        out: &mut Vec<Action<B>>,
    ) {
        if !self.awaits_snapshot() {
            return;
        }
        let has_restarted = self.hear_from(chunk.digest, out);
        if has_restarted || chunk.seq.saturating_add(1) < self.next {
            return self.end_snapshot(out);
        }
        while self.held.front().is_some_and(|it| it.seq <= chunk.seq)
            && let Some(arrival) = self.held.pop()
        {
            if arrival.seq < self.next {
                out.push(Action::Duplicate);
            } else {
                self.gap_to(arrival.seq, out);
                self.apply(arrival, out);
            }
        }
        self.skip_past(chunk.seq, chunk.digest, out);
        out.push(Action::Restore {
            generation: self.generation,
            chunk,
            is_last,
        });
        if is_last {
            self.end_snapshot(out);
        }
    }

    /// Returns to live batches, beginning with the held-back ones.
    pub(super) fn end_snapshot(&mut self, out: &mut Vec<Action<B>>) {
        if self.awaits_snapshot() {
            self.replay = ReplayState::NotRequested;
            self.release_held(out);
        }
    }

    fn release_held(&mut self, out: &mut Vec<Action<B>>) {
        for arrival in self.held.take_all() {
            self.accept(arrival, out);
        }
    }

    /// Declares the missing batches up to `seq` lost. Their digest is known without them.
    fn skip_past(&mut self, seq: u64, publisher: u64, out: &mut Vec<Action<B>>) {
        if seq >= self.next {
            self.gap_to(seq.saturating_add(1), out);
            self.applied.insert(seq, publisher);
        }
    }
}
