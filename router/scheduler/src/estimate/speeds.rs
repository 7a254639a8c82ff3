//! Learns the engines' prefill time and decode step time.
//!
//! A prefill's time has a fixed part, a part per token, and a part for attention, which grows with
//! the square of the length. So an engine that gets long prompts does not look slower than one that
//! gets short prompts. A sample is a period in which an engine computed prompts without a pause. It
//! is discarded if the engine was full, loaded or pulled blocks, had other clients, or may have
//! been idle while the index lagged.
//!
//! The step time is learnt from the progress of streamed answers, while the engine has no prompt to
//! compute.

use std::time::Duration;

use super::fit::{Fit, Sample};
use crate::engine_set::EngineId;
use crate::ledger::{EngineAccount, PrefillSample};
use crate::work::Work;

/// Prior for the prefill time, in seconds per prompt, per token and per attention pair (a token and
/// an earlier one that it attends to). Based on a dense model of about 30 B parameters on one
/// current GPU.
const PREFILL_PRIOR: [f64; 3] = [0.03, 40e-6, 1.2e-9];
/// Prior for the decode time, in seconds per step, per sequence and per attended token. Based on
/// the same engine as `PREFILL_PRIOR`.
const DECODE_PRIOR: [f64; 3] = [0.012, 40e-6, 20e-9];
/// Until the prefill time is learnt, an engine may be this many times slower than the prior.
const PRIOR_UNCERTAINTY: u32 = 5;
/// Safety factor on the prefill time estimates that the scheduler's queue uses, until the first
/// prefill is measured. Lower than `PRIOR_UNCERTAINTY`, so that the queue still treats prompts of
/// 1,000 tokens as short.
const FIRST_UNCERTAINTY: f64 = 3.0;
/// Maximum duration of a prefill sample (a timed period of continuous prefilling), even if the
/// engine has more prompts to compute. The first samples are shorter, because they are needed
/// sooner.
const MAX_SAMPLE: Duration = Duration::from_secs(5);
const MAX_FIRST_SAMPLE: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct Speeds {
    prefill: Fit,
    decode: Fit,
}

/// The size of a decode batch: its sequences and the tokens that they attend to.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Batch {
    pub(crate) sequences: f64,
    pub(crate) tokens: f64,
}

impl Batch {
    pub(crate) fn from_engine(engine: &EngineAccount) -> Self {
        Self {
            sequences: engine.sequences(),
            tokens: engine.attended_tokens(),
        }
    }
}

impl Default for Speeds {
    fn default() -> Self {
        Self {
            prefill: Fit::new(PREFILL_PRIOR),
            decode: Fit::new(DECODE_PRIOR),
        }
    }
}

impl Speeds {
    pub(super) fn reset_engine(&mut self, engine: EngineId) {
        self.prefill.reset_engine(engine);
        self.decode.reset_engine(engine);
    }

    /// Returns the fixed time per prompt in seconds: network, tokenization and one step.
    pub(crate) fn overhead(&self) -> f64 {
        self.prefill.constant()
    }

    /// Returns the seconds that `work` takes on a typical engine.
    pub(crate) fn usual_seconds(&self, work: Work) -> f64 {
        self.prefill.variable(work.tokens, work.pairs)
    }

    /// Returns an engine's prefill time relative to that of a typical engine.
    pub(crate) fn slowness(&self, engine: EngineId) -> f64 {
        self.prefill.factor(engine)
    }

    pub(crate) fn seconds(&self, engine: EngineId, work: Work) -> f64 {
        self.slowness(engine) * self.usual_seconds(work)
    }

    pub(crate) fn expected_time(&self, engine: EngineId, work: Work) -> Duration {
        duration(self.seconds(engine, work))
    }

    /// Returns the expected time for `work`, multiplied by `PRIOR_UNCERTAINTY` until the prefill
    /// time is learnt.
    pub(crate) fn longest_time(&self, engine: EngineId, work: Work) -> Duration {
        let expected = self.expected_time(engine, work);
        if self.prefill.is_settled() {
            expected
        } else {
            PRIOR_UNCERTAINTY * expected
        }
    }

    /// Returns true if there are enough samples to distinguish the terms of the prefill time.
    pub(crate) fn is_settled(&self) -> bool {
        self.prefill.is_settled()
    }

    /// Returns the safety factor for prefill estimates, which drops to 1 after the first sample.
    pub(crate) fn first_uncertainty(&self) -> f64 {
        if self.prefill.has_samples() {
            1.0
        } else {
            FIRST_UNCERTAINTY
        }
    }

    /// Returns the seconds between two tokens of an answer.
    pub(crate) fn step_seconds(&self, engine: EngineId, batch: Batch) -> f64 {
        let usual = self.decode.constant() + self.decode.variable(batch.sequences, batch.tokens);
        self.decode.factor(engine) * usual
    }

    /// Returns the longest time that one sample of prefill time should cover.
    pub(crate) fn max_sample(&self) -> Duration {
        if self.prefill.is_settled() {
            MAX_SAMPLE
        } else {
            MAX_FIRST_SAMPLE
        }
    }

    pub(crate) fn record_prefill(&mut self, engine: EngineId, sample: PrefillSample) {
        // Weight the sample by the share of its time spent computing. Most of the overhead arises
        // outside the engine, so short prompts would otherwise make the engine look slow.
        let computing = self.usual_seconds(sample.work);
        let engine_share = computing / (computing + self.overhead());
        self.prefill.record(Sample {
            engine,
            x: sample.work.tokens,
            y: sample.work.pairs,
            seconds: sample.time.as_secs_f64(),
            engine_weight: engine_share * engine_share,
        });
    }

    pub(super) fn record_step(&mut self, engine: EngineId, batch: Batch, seconds: f64) {
        self.decode.record(Sample {
            engine,
            x: batch.sequences,
            y: batch.tokens,
            seconds,
            engine_weight: 1.0,
        });
    }

    pub(super) fn update_factors(&mut self, elapsed: Duration) {
        self.prefill.update_factors(elapsed);
        self.decode.update_factors(elapsed);
    }
}

/// Converts an estimate in seconds to a `Duration`, capped at one day so that sums cannot overflow.
pub(crate) fn duration(seconds: f64) -> Duration {
    const DAY: Duration = Duration::from_secs(86_400);
    Duration::try_from_secs_f64(seconds.max(0.0)).map_or(DAY, |time| time.min(DAY))
}
