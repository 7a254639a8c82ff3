//! Tracks the KV transfers of a request in flight: a *pull*, in which an engine fetches a prefix
//! from another (the *source*), and the transfer within a *pair* of a prefill and a decode engine.

use kvindex_client::Reservation;
use kvindex_resilience::{Blame, Failure, Outcome, ResponseForm};
use std::sync::Arc;

use super::InFlight;
use crate::pipeline::Reservations;
use crate::response::{ResponseEvent, ResponseReader, ResponseUsage};

/// One of the two engines of a pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PairHalf {
    Prefill,
    Decode,
}

/// State of a request's pull, used to decide whether the pull may have caused a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PullProgress {
    /// The plan has no pull, or the prefill is complete.
    NotOpen,
    /// The first engine was asked to pull, and has not responded yet.
    Open,
    /// The pulling engine returned an error.
    Failed,
}

impl InFlight {
    /// Returns true if the outcome is an error that the request's pull may have caused. Such an
    /// error does not count against the engine. A lost connection does, because a pull's source
    /// cannot cause it.
    pub(super) fn may_be_failed_pull(&self, outcome: Outcome) -> bool {
        let is_error = matches!(
            outcome,
            Outcome::Failed {
                failure: Failure::Error,
                ..
            }
        );
        self.pull != PullProgress::NotOpen && is_error
    }

    /// Makes the schedulers blame the pull's source or a concurrently called decode engine, if one
    /// of them caused the failure. Call it before the failure is reported.
    pub(super) fn report_culprit(&mut self, outcome: Outcome) {
        if self.may_be_failed_pull(outcome) {
            self.pull = PullProgress::Failed;
            // Report 0 cached tokens, so that the scheduling node counts the pull as failed and
            // plans no pulls from its source for a while (cooldown).
            self.report_hit(0);
        }
        // If only the decode engine's attempt is left, move the reservation to that engine. The
        // schedulers would otherwise blame the prefill engine, because the prefill has not ended.
        if let [prefill, decode] = self.stages.as_slice()
            && prefill.attempt.is_none()
            && decode.attempt.is_some()
        {
            let engine = Arc::clone(&decode.engine);
            let rank = decode.rank;
            self.reserve_only(&engine, rank);
        }
    }

    /// Returns true if the request has ended with an error that its pull may have caused.
    pub(crate) fn has_failed_pull(&self) -> bool {
        self.pull == PullProgress::Failed
    }

    /// Records that both engines of a pair are called concurrently. Each waits for the other, so
    /// silence alone does not show which one hangs.
    pub(crate) fn begin_both_halves(&mut self) {
        for stage in &mut self.stages {
            stage.begin(&self.attempts);
            stage.load.set_blame_for_silence(Blame::Shared);
        }
    }

    /// Exempts one engine of a pair from blame for the failure that is reported next.
    pub(crate) fn excuse(&mut self, half: PairHalf) {
        match (half, self.stages.as_mut_slice()) {
            (PairHalf::Prefill, [stage, _]) | (PairHalf::Decode, [_, stage]) => {
                stage.excuse(&self.attempts);
            }
            _ => {}
        }
    }

    /// Like [`excuse`](Self::excuse), for each engine that is still in service.
    pub(crate) fn excuse_working_halves(&mut self) {
        for stage in &mut self.stages {
            if stage.is_in_service() {
                stage.excuse(&self.attempts);
            }
        }
    }

    /// Reads the cache hit from the complete response of a pair's prefill engine, and ends the
    /// prefill.
    pub(crate) fn record_prefill_response(&mut self, body: &[u8]) {
        let mut response = ResponseReader::default();
        response.read(body);
        let mut usage = ResponseUsage::default();
        while let Some(event) = response.next_event() {
            if let ResponseEvent::Usage(shown) = event {
                usage = shown;
            }
        }
        usage.cached = self.resolve_hit(usage, ResponseForm::Whole);
        self.prefill_usage = Some(usage);
        if let Some(tokens) = usage.cached {
            self.report_hit(tokens);
        }
        self.end_prefill();
    }

    fn report_hit(&mut self, tokens: u64) {
        if let Some(Reservations {
            shared: Some(shared),
            ..
        }) = &mut self.reservations
        {
            shared.set_cached_tokens(tokens);
        }
    }

    /// Records that the prefill engine of a pair has just computed the prompt.
    pub(super) fn end_prefill(&mut self) {
        if let Some(Reservations { local, shared, .. }) = &mut self.reservations {
            local.end_prefill();
            shared.iter_mut().for_each(Reservation::prefilled);
        }
        self.release_prefill_stage();
    }

    pub(super) fn release_prefill_stage(&mut self) {
        self.pull = PullProgress::NotOpen;
        if self.stages.len() > 1 {
            self.stages.remove(0).end(&self.attempts, Outcome::Served);
            self.stages[0].begin(&self.attempts);
        }
    }
}
