//! Resumes a stream that already has blocks in the index. The engine may have restarted in the
//! meantime, which begins a new *generation*, so nothing is applied until the generation is
//! verified.
//!
//! ```text
//!   The engine has not restarted if
//!     the last applied batch is received with its digest (buffered before the resume, live, or by replay)
//!     an earlier batch of that generation was received on the connection that still exists
//!     there is no replay socket, and the first number received on this connection is the next one
//!     there is no replay socket, and that number is higher than a restarted engine can have reached: a gap
//!   The engine has restarted if
//!     the last applied number is received with another digest
//!     a replay does not begin with that batch
//!     there is no replay socket, and the numbers jump otherwise, or stay below the last applied one for too long
//! ```
//!
//! A restart is missed if no node was listening, the engine has no replay socket, and the first
//! received batch has exactly the next number. With a replay socket, the same can happen if two
//! replays in a row fail.

use std::cmp::Ordering;

use super::connection::{BatchOrigin, Connection};
use super::verification::{ResumeAttempt, UnverifiedResume, Verification};
use super::{Action, Arrival, ReplayCause, ReplayState, Resume, Sequencer};
use crate::limits::MAX_RESUME_WAIT_MS;
use kvindex_core::ids::Generation;

/// Tracks expected duplicates when the index has already received batches of this generation
/// through another subscription, such as another node's. This subscription may still deliver those
/// batches.
#[derive(Debug, Clone, Copy)]
pub(super) struct DuplicatesUntil {
    /// Sequence number of the index's last batch.
    until: u64,
    /// Sequence number and digest of the last batch received below `until`.
    last_received: Option<(u64, u64)>,
}

/// Verified position of a subscription: the last received batch that is known to belong to
/// `generation`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct VerifiedPosition {
    pub(crate) generation: Generation,
    /// The batch's sequence number.
    pub(crate) seq: u64,
    /// XXH3-64 of the batch's payload.
    pub(crate) digest: u64,
}

impl<B> Sequencer<B> {
    /// Marks the generation as verified, because the subscription has received `verified`. All
    /// further batches on the same connection belong to the generation of `resume`.
    #[must_use]
    pub(crate) fn with_verified_position(
        mut self,
        verified: VerifiedPosition,
        resume: &Resume,
    ) -> Self {
        let last = resume.applied.map_or(verified.seq, |seq| seq.0);
        self.verification = Verification::Verified;
        self.needs_new_generation = false;
        self.generation = resume.generation;
        self.has_received = true;
        // Start as `Draining` (the connection may already be lost), because the caller's buffer may
        // have dropped the `Disconnected` input that would report the loss.
        self.connection = Connection::Draining;
        self.next = last.saturating_add(1);
        self.applied = super::Digests::default();
        if verified.seq < last {
            self.applied.insert(verified.seq, verified.digest);
            self.duplicates = Some(DuplicatesUntil {
                until: last,
                last_received: Some((verified.seq, verified.digest)),
            });
        }
        if let Some(digest) = resume
            .payload_digest
            .or((verified.seq == last).then_some(verified.digest))
        {
            self.applied.insert(last, digest);
        }
        self
    }

    /// Accepts copies of the index's batches. Used when a replay has verified the position, because
    /// it may have overtaken the subscription.
    #[must_use]
    pub(crate) fn expecting_duplicates(mut self) -> Self {
        self.expect_duplicates();
        self
    }

    fn expect_duplicates(&mut self) {
        self.duplicates = Some(DuplicatesUntil {
            until: self.next.saturating_sub(1),
            last_received: None,
        });
    }

    /// Holds back batches until the connection is reported, and only then requests a replay. Used
    /// for streams with a replay socket and buffered batches, so that the replay is newer than
    /// every buffered batch.
    #[must_use]
    pub(crate) fn holding_until_connected(mut self) -> Self {
        self.replay = ReplayState::Deferred;
        self
    }

    /// Stops accepting the next sequence number as proof of the same generation. Used when the
    /// connection has delivered batches of another generation.
    #[must_use]
    pub(crate) fn distrusting_numbers(mut self) -> Self {
        if let Verification::Resumed(resume) = &mut self.verification {
            resume.saw_lower_seq = true;
        }
        self
    }

    /// Sets when the last applied batch was received, by the sequencer's clock.
    pub(crate) fn set_alive_before_resume(&mut self, alive_ms: i64) {
        if let Verification::Resumed(resume) = &mut self.verification {
            resume.alive_ms = Some(alive_ms);
        }
    }

    /// Returns true if it is verified that the engine is still in the followed generation.
    #[must_use]
    pub(crate) fn is_certain(&self) -> bool {
        !self.silent_since_disconnect && self.is_connection_verified()
    }

    /// Returns true if the batches of the last connection are verified to belong to the followed
    /// generation. This still holds for unread batches after a disconnect.
    fn is_connection_verified(&self) -> bool {
        self.verification == Verification::Verified && !self.needs_new_generation
    }

    /// Returns the verified position of this subscription, or `None` while its generation is not
    /// verified.
    #[must_use]
    pub(crate) fn verified(&self) -> Option<VerifiedPosition> {
        if !self.is_connection_verified() {
            return None;
        }
        let (seq, digest) = self
            .duplicates
            .map_or(self.applied.last(), |resolved| resolved.last_received)?;
        Some(VerifiedPosition {
            generation: self.generation,
            seq,
            digest,
        })
    }

    /// Returns true if no batch is held back: all were applied or discarded.
    #[must_use]
    pub(crate) fn holds_nothing_back(&self) -> bool {
        self.held.is_empty()
    }

    /// Returns true if a live batch must wait for a replay to verify its generation. Called while
    /// no replay is running.
    pub(super) fn needs_verification(&self) -> bool {
        let resume = self.verification.unverified_resume();
        let wants_replay = resume.is_some_and(|resume| resume.attempt != ResumeAttempt::Numbers);
        self.replay.is_deferred() || self.config.has_replay && wants_replay
    }

    /// Sets whether the held-back batches, and those that follow, are known to have arrived on the
    /// latest connection.
    pub(crate) fn set_origin(&mut self, origin: BatchOrigin) {
        self.origin = origin;
    }

    /// Holds a batch back and requests a replay to verify its generation.
    pub(super) fn hold_and_verify(&mut self, arrival: Arrival<B>, out: &mut Vec<Action<B>>) {
        self.newest = self.newest.max(Some(arrival.seq));
        self.hold(arrival);
        if !self.replay.is_deferred() {
            self.request_replay(ReplayCause::Resync, out);
        }
    }

    /// Records that a replay has verified the generation. If the stream was resumed, batches that
    /// the index already has may still arrive.
    pub(super) fn mark_verified_by_replay(&mut self) {
        if self.verification.unverified_resume().is_some() {
            self.expect_duplicates();
        }
        self.mark_verified();
    }

    /// Returns true if the index already received this batch through another subscription.
    pub(super) fn is_already_indexed(&mut self, arrival: &Arrival<B>) -> bool {
        let Some(resolved) = &mut self.duplicates else {
            return false;
        };
        if arrival.seq >= resolved.until {
            self.duplicates = None;
            return false;
        }
        let current = (arrival.seq, arrival.digest);
        let new = resolved
            .last_received
            .is_none_or(|previous| current.0 > previous.0 || current == previous);
        if new {
            resolved.last_received = Some(current);
        }
        new
    }

    /// Handles a batch of an unverified resumed stream, by its number and digest alone.
    pub(super) fn verify_resume_by_number(
        &mut self,
        resume: UnverifiedResume,
        arrival: Arrival<B>,
        out: &mut Vec<Action<B>>,
    ) {
        let Some((last, digest)) = self.applied.last() else {
            return self.restarted_by_numbers(Some(arrival), out); // unreachable: a resume has a last batch
        };
        match arrival.seq.cmp(&last) {
            Ordering::Less => {
                self.verification = Verification::Resumed(UnverifiedResume {
                    saw_lower_seq: true,
                    ..resume
                });
                self.hold(arrival);
            }
            Ordering::Equal if arrival.digest == digest => {
                self.mark_verified();
                out.extend(self.held.take_all().iter().map(|_| Action::Duplicate));
                out.push(Action::Duplicate);
            }
            Ordering::Greater if self.continues_generation(resume, arrival.seq) => {
                self.mark_verified();
                self.gap_to(arrival.seq, out);
                self.apply(arrival, out);
            }
            Ordering::Equal | Ordering::Greater => self.restarted_by_numbers(Some(arrival), out),
        }
    }

    /// Returns true if `seq`, which is above the last applied number, belongs to the same
    /// generation. As after a reconnect, a jump in the numbers is accepted only if a restarted
    /// engine cannot have reached `seq` yet.
    fn continues_generation(&self, resume: UnverifiedResume, seq: u64) -> bool {
        let may_have_restarted = resume
            .alive_ms
            .is_none_or(|alive_ms| self.may_have_restarted_since(alive_ms, seq));
        !resume.saw_lower_seq && (seq == self.next || !may_have_restarted)
    }

    /// Starts a new generation. The held-back batches arrived on this connection, so they belong to
    /// it; `arrival` came after them.
    fn restarted_by_numbers(&mut self, arrival: Option<Arrival<B>>, out: &mut Vec<Action<B>>) {
        let mut all = self.held.take_all();
        all.extend(arrival);
        self.new_generation(out);
        all.into_iter()
            .for_each(|arrival| self.accept(arrival, out));
    }

    /// Handles a failed replay of an unverified resumed stream. After the first failure the
    /// held-back batches wait for one more attempt. They also wait while they may come from an
    /// earlier connection, because their numbers then prove nothing; the next
    /// [`Input::Connected`](super::Input::Connected) requests another replay.
    pub(super) fn resume_replay_failed(
        &mut self,
        resume: UnverifiedResume,
        out: &mut Vec<Action<B>>,
    ) {
        self.replay = ReplayState::NotRequested;
        if resume.attempt == ResumeAttempt::FirstReplay {
            self.verification = Verification::Resumed(UnverifiedResume {
                attempt: ResumeAttempt::AnotherReplay,
                ..resume
            });
        } else if self.origin == BatchOrigin::LastConnection {
            self.verification = Verification::Resumed(UnverifiedResume {
                attempt: ResumeAttempt::Numbers,
                ..resume
            });
            let held = self.held.take_all();
            held.into_iter()
                .for_each(|arrival| self.accept(arrival, out));
        }
    }

    /// Handles the periodic timer input while batches are held back and no replay is running.
    /// Requests the deferred replay, or assumes an engine restart after `MAX_RESUME_WAIT_MS`
    /// without verification.
    pub(super) fn tick_unverified(&mut self, now_ms: u64, out: &mut Vec<Action<B>>) {
        if self.replay.is_running() || self.held.is_empty() {
            return;
        }
        if self.needs_verification() {
            if self.connection.is_up() && self.replay.is_deferred() {
                self.request_replay(ReplayCause::Resync, out);
            }
            return;
        }
        let waited_ms = self
            .behind_since_ms
            .map_or(0, |since| now_ms.saturating_sub(since));
        if self.verification.unverified_resume().is_some() && waited_ms >= MAX_RESUME_WAIT_MS {
            self.restarted_by_numbers(None, out);
        }
    }
}
