//! Evaluates replays, in which the engine resends its recent batches. They return missing batches,
//! or reveal a loss or an engine restart, which begins a new *generation*. Live batches are *held
//! back* while a replay runs.
//!
//! A replay starts at the last applied batch, not after it, because that batch's digest proves the
//! generation. A replay from 0 would prove it too, but would request the engine's whole buffer
//! after each network interruption.

use kvindex_core::BatchSeq;

use super::verification::{ResumeAttempt, Verification};
use super::{Action, Arrival, BatchOrigin, Replay, ReplayCause, ReplayState, Sequencer};

/// Longest interval between requests to a failing replay socket, as a multiple of `idle_poll_ms`,
/// the interval at which a silent engine is polled.
const MAX_IDLE_BACKOFF: u64 = 12;

/// How a replay ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplayOutcome {
    /// The replay was read up to its end marker.
    Complete,
    /// The replay failed or was abandoned before its end marker.
    Incomplete,
}

impl<B> Sequencer<B> {
    /// Requests a replay from the last applied batch, so that the first reply shows whether the
    /// engine has restarted; from 0 if nothing was applied.
    pub(super) fn request_replay(&mut self, cause: ReplayCause, out: &mut Vec<Action<B>>) {
        let last = self.applied.last().map(|(seq, _)| seq);
        let from = last.unwrap_or(0);
        let verified = last.is_none();
        self.replay = ReplayState::Running(Replay {
            from,
            next_before: self.next,
            verified,
            answered: false,
            cause,
        });
        self.held.mark_older();
        out.push(Action::RequestReplay {
            from: BatchSeq(from),
        });
    }

    /// Handles a batch of the running replay.
    pub(super) fn handle_replayed(&mut self, arrival: Arrival<B>, out: &mut Vec<Action<B>>) {
        let ReplayState::Running(replay) = &mut self.replay else {
            return;
        };
        if arrival.seq < replay.from || arrival.seq == u64::MAX {
            return; // not requested, or not a valid number
        }
        replay.answered = true;
        let replay = *replay;
        if self.connection.may_have_ended() {
            // A restarted engine can answer a replay before the event socket has reconnected, so
            // the held-back batches may be its predecessor's. If not, the replay returns them.
            self.held.clear();
        }
        self.has_received = true;
        self.new_generation_if_needed(out);
        let has_restarted = self.check_publisher(&arrival, out);
        self.newest = self.newest.max(Some(arrival.seq));
        if has_restarted {
            return;
        }
        if !replay.verified {
            self.verify(replay, arrival, out);
        } else if arrival.seq < self.next {
            match self.applied_digest(&arrival) == Some(arrival.digest) {
                true => out.push(Action::Duplicate),
                false => self.handle_restart(Some(arrival.seq), out),
            }
        } else {
            self.replay_forward(replay, arrival, out);
        }
    }

    /// Handles the first reply to a request from the last applied batch.
    fn verify(&mut self, replay: Replay, arrival: Arrival<B>, out: &mut Vec<Action<B>>) {
        if arrival.seq == replay.from {
            if self.applied.get(arrival.seq) == Some(arrival.digest) {
                self.replay = ReplayState::Running(Replay {
                    verified: true,
                    ..replay
                });
                self.mark_verified_by_replay();
            } else {
                self.handle_restart(Some(arrival.seq), out);
            }
            return;
        }
        if arrival.names_publisher {
            self.mark_verified_by_replay();
        } else if arrival.seq == self.next
            || self.verification.awaits_comparison()
            || self.silent_since_disconnect
        {
            // The engine no longer buffers the last applied batch, so no digest comparison can rule
            // out a restart. Assume a restart, and start a new generation. After a reconnect, a
            // restart is likely. And if this batch has the next expected number, continuing would
            // record no gap, so a restart would go unnoticed.
            self.handle_restart(Some(arrival.seq), out);
            return;
        }
        let replay = Replay {
            verified: true,
            ..replay
        };
        self.replay = ReplayState::Running(replay);
        self.replay_forward(replay, arrival, out);
    }

    /// Handles a replayed batch at or after `next`.
    fn replay_forward(&mut self, replay: Replay, arrival: Arrival<B>, out: &mut Vec<Action<B>>) {
        self.fill_from_held(arrival.seq, out);
        if arrival.seq > self.next {
            // The replay skipped some batches. The engine's ROUTER socket drops batches at its
            // high-water mark, so request the replay again as long as that returns new ones.
            // Batches that are still missing after that were never sent.
            if self.next > replay.next_before {
                self.request_replay(replay.cause, out);
                return;
            }
            self.fill_around_gaps(arrival.seq, out);
        }
        self.apply(arrival, out);
        self.replay_is_ahead = true;
        self.drop_held_duplicates(out);
    }

    /// Drops held-back batches that have since been applied, if their digests are still stored.
    fn drop_held_duplicates(&mut self, out: &mut Vec<Action<B>>) {
        while let Some(held) = self.held.front()
            && held.seq < self.next
            && self.applied_digest(held) == Some(held.digest)
        {
            self.held.pop();
            out.push(Action::Duplicate);
        }
    }

    /// Returns the sequence number of the first held-back batch. Returns `None` if that batch may
    /// belong to an earlier generation, because it arrived before the replay for a new connection
    /// was requested.
    fn trusted_front(&self) -> Option<u64> {
        let is_resync = self
            .replay
            .running()
            .is_some_and(|replay| replay.cause == ReplayCause::Resync);
        if is_resync && self.is_front_older() {
            return None;
        }
        self.held.front().map(|held| held.seq)
    }

    /// Returns true if the first held-back batch is, or may be, older than the last replay.
    fn is_front_older(&self) -> bool {
        self.origin == BatchOrigin::Unclear || self.held.front_is_older()
    }

    /// Applies held-back batches that fill a gap in the replay before `seq`.
    fn fill_from_held(&mut self, seq: u64, out: &mut Vec<Action<B>>) {
        while self.next < seq && self.trusted_front().is_some_and(|first| first == self.next) {
            if let Some(arrival) = self.held.pop() {
                self.apply(arrival, out);
                self.drop_held_duplicates(out);
            }
        }
    }

    /// Applies the held-back batches before `seq`, and declares the missing batches before `seq`
    /// lost.
    fn fill_around_gaps(&mut self, seq: u64, out: &mut Vec<Action<B>>) {
        while let Some(first) = self.trusted_front()
            && (self.next..seq).contains(&first)
        {
            self.gap_to(first, out);
            self.fill_from_held(seq, out);
        }
        self.gap_to(seq, out);
    }

    /// Handles an engine restart. The held-back batches are dropped: they belong to the old
    /// generation, or are returned by the replay from 0 that is requested here.
    fn handle_restart(&mut self, seen: Option<u64>, out: &mut Vec<Action<B>>) {
        self.new_generation(out);
        self.held.clear();
        self.newest = seen;
        self.request_replay(ReplayCause::Resync, out);
    }

    /// Handles the replay's end marker.
    pub(super) fn replay_end(&mut self, out: &mut Vec<Action<B>>) {
        let Some(replay) = self.replay.running().map(|replay| Replay {
            answered: true,
            ..replay
        }) else {
            return;
        };
        self.has_received = true;
        self.new_generation_if_needed(out);
        if !replay.verified {
            // The engine does not have a batch that was applied, so it has restarted.
            self.handle_restart(None, out);
            return;
        }
        if self.held.is_empty() {
            // The replay is complete, so forget any higher sequence number seen before: that batch
            // belongs to the previous generation, or is lost.
            self.newest = self.newest.filter(|newest| *newest < self.next);
            // A replay from 0 compares no digests, but leaves no batch that needs verification.
            self.verification = Verification::Verified;
        }
        self.finish(replay, ReplayOutcome::Complete, out);
    }

    /// Handles a replay that timed out, broke off or returned an invalid message.
    pub(super) fn replay_failed(&mut self, out: &mut Vec<Action<B>>) {
        let ReplayState::Running(replay) = self.replay else {
            return;
        };
        if self.next > replay.next_before {
            self.request_replay(replay.cause, out);
            return;
        }
        // Without a working replay, a live batch with an old number cannot be shown to be merely
        // late, so treat it as a restart.
        self.replay_is_ahead = false;
        // If the stream has just resumed from the index's position, do not back off after the first
        // failure: the index's blocks stay unverified until the next replay.
        let resume = self.verification.unverified_resume();
        if resume.is_none_or(|resume| resume.attempt != ResumeAttempt::FirstReplay) {
            self.idle_backoff = (self.idle_backoff * 2).min(MAX_IDLE_BACKOFF);
        }
        if let Some(resume) = resume {
            return self.resume_replay_failed(resume, out);
        }
        if self.origin == BatchOrigin::Unclear {
            // The held-back batches may belong to several generations, so their numbers prove
            // nothing. Missing ones are requested again.
            self.held.clear();
        }
        let was_comparison =
            self.verification.awaits_comparison() && replay.cause == ReplayCause::Resync;
        self.verification = if was_comparison {
            Verification::ReplayFailed
        } else {
            Verification::Verified
        };
        self.finish(replay, ReplayOutcome::Incomplete, out);
    }

    /// Returns to live batches, beginning with the held-back ones, which may reveal the next gap.
    fn finish(&mut self, replay: Replay, outcome: ReplayOutcome, out: &mut Vec<Action<B>>) {
        self.replay = ReplayState::NotRequested;
        let no_progress = self.next == replay.next_before;
        if replay.cause == ReplayCause::Gap
            && no_progress
            && let Some(seq) = self.held.front().map(|held| held.seq)
        {
            self.skip_to(seq, out);
        }
        while !self.replay.is_running() {
            let older = self.is_front_older() && replay.answered;
            let Some(arrival) = self.held.pop() else {
                break;
            };
            if older && (arrival.seq < self.next || replay.cause == ReplayCause::Resync) {
                // Drop this batch, because it arrived before the replay, which supersedes it. If
                // the replay was for a new connection and did not contain the batch, the batch may
                // belong to an earlier generation. If it belongs to the current one after all, it
                // is later detected as missing.
                out.push(Action::Duplicate);
            } else {
                self.process_live(arrival, out);
            }
        }
        // Request batches that are still missing, as long as replays return new ones.
        let unfinished = self.has_missing() && !no_progress;
        if !self.replay.is_running() && unfinished {
            self.request_replay(ReplayCause::Resync, out);
        } else if !self.replay.is_running()
            && outcome == ReplayOutcome::Complete
            && self.held.is_empty()
        {
            self.newest = self.newest.filter(|newest| *newest < self.next);
        }
    }
}
