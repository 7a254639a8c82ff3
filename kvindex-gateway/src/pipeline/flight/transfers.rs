//! The part of a request's flight in which blocks move between engines: a pull, and the two halves of a pair.

use kvindex_client::Reservation;
use kvindex_engines::{ResponseEvent, ResponseReader, ResponseUsage};
use kvindex_resilience::{Blame, Failure, Outcome, ResponseForm};
use std::sync::Arc;

use super::InFlight;
use crate::pipeline::Reservations;

/// One of the two engines of a pair.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PairHalf {
    Prefill,
    Decode,
}

/// What a request's pull may have to do with its failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PullProgress {
    /// The plan has no pull, or the prompt is computed.
    NotOpen,
    /// The first engine was told to pull, and has not answered yet.
    Open,
    /// That engine has answered with an error.
    Failed,
}

impl InFlight {
    /// Returns true if the outcome is an error that the request's pull may have caused. It is no evidence against the
    /// engine. A lost connection is, because no source can cause that.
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

    /// Tells the schedulers if the failure that follows is that of a source, or of a decode engine that was called at once.
    pub(super) fn report_culprit(&mut self, outcome: Outcome) {
        if self.may_be_failed_pull(outcome) {
            self.pull = PullProgress::Failed;
            // Report 0 cached tokens, so that the node counts the pull as failed and puts its source into cooldown.
            self.report_hit(0);
        }
        // If only the decode engine's attempt is left, move the reservation to that engine. The schedulers would
        // otherwise blame the prefill engine, because the prefill has not ended.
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

    /// Records that both engines of a pair are called at once. Each then waits for the other, so its silence proves
    /// nothing by itself.
    pub(crate) fn begin_both_halves(&mut self) {
        for stage in &mut self.stages {
            stage.begin(&self.attempts);
            stage.load.set_blame_for_silence(Blame::Shared);
        }
    }

    /// Records that the failure that follows is not that of this engine of a pair.
    pub(crate) fn excuse(&mut self, half: PairHalf) {
        match (half, self.stages.as_mut_slice()) {
            (PairHalf::Prefill, [stage, _]) | (PairHalf::Decode, [_, stage]) => {
                stage.excuse(&self.attempts);
            }
            _ => {}
        }
    }

    /// Like [`excuse`](Self::excuse) for the engine that does not hang.
    pub(crate) fn excuse_working_halves(&mut self) {
        for stage in &mut self.stages {
            if stage.is_in_service() {
                stage.excuse(&self.attempts);
            }
        }
    }

    /// Records the whole response of a pair's prefill engine, which has the prompt's hit.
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
