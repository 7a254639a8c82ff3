//! The estimate: how long a request would take at an engine, and how much it would delay the
//! others.
//!
//! `cost.rs` has the formula. The other files learn its inputs from the requests that this
//! scheduler has placed.
//!
//! So the operator describes neither model nor GPUs. A scheduler starts with the speeds of a
//! typical engine, and needs about 20 prompts to tell engines apart. The estimates are kept in
//! memory, and are learnt again after a restart. Batch slots and other clients are known only for
//! engines whose metrics can be read.

mod cost;
mod fit;
mod popularity;
mod speeds;
mod traffic;

use std::time::Duration;

use crate::engine_set::EngineId;
use crate::ledger::{EngineAccount, Flight, Ledger, Output};
use crate::request::Request;
use crate::work::Work;
pub(crate) use cost::{AnswerJob, Cost, CostModel, FleetMeans, PromptJob};
use popularity::Popularity;
pub(crate) use speeds::{Batch, Speeds, duration};
use traffic::Traffic;

/// Minimum interval between samples of an engine's step time, and minimum duration of a sample.
const STEP_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const MIN_STEP_SAMPLE: Duration = Duration::from_millis(500);
/// Time constant of the moving average of the number of requests that await their first token.
const WAITING_DECAY_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Estimator {
    pub(crate) speeds: Speeds,
    pub(crate) traffic: Traffic,
    pub(crate) popularity: Popularity,
    /// The mean of `EngineHistory::waiting` over the available engines.
    mean_waiting: f64,
    /// Per-engine statistics, indexed by `EngineId`.
    histories: Vec<EngineHistory>,
}

#[derive(Debug, Clone, Copy, Default)]
struct EngineHistory {
    /// The earliest time for the next sample of the engine's step time.
    next_step_sample: Duration,
    /// Moving average of the number of requests that await their first token from this engine, in
    /// its queue or the scheduler's.
    waiting: f64,
}

impl Estimator {
    pub(crate) fn add_engine(&mut self, engine: EngineId) {
        self.speeds.reset_engine(engine);
        let count = self.histories.len().max(engine.index() + 1);
        self.histories.resize(count, EngineHistory::default());
        self.histories[engine.index()] = EngineHistory::default();
    }

    /// Returns an engine's prefill backlog. Prompts from other clients are assumed to be of average
    /// size.
    pub(crate) fn backlog(&self, engine: &EngineAccount) -> Work {
        engine.prefills.left + Work::from_tokens(self.other_backlog_tokens(engine))
    }

    pub(crate) fn backlog_tokens(&self, engine: &EngineAccount) -> u64 {
        engine.prefills.tokens_left + self.other_backlog_tokens(engine) as u64
    }

    fn other_backlog_tokens(&self, engine: &EngineAccount) -> f64 {
        engine.other_waiting() * self.traffic.computed_tokens.get()
    }

    /// Updates the statistics of popular prefixes with a request whose engines are about to be
    /// reserved.
    pub(crate) fn record_choice(&mut self, ledger: &Ledger, request: &Request) {
        let is_continued = match request.conversation {
            Some(_) => ledger.last_turn(request).is_some(),
            None => self.popularity.replace_continued(&request.prefix),
        };
        if !is_continued {
            self.popularity
                .add_first_turn(&request.prefix, ledger.available().len());
        }
    }

    /// Learns from a prompt that an engine has computed.
    pub(crate) fn record_prompt(&mut self, flight: &Flight) {
        let placement = flight.placement;
        let work = Work::for_prompt(flight.request.tokens, placement.cached_after_pull());
        let ttft = self.speeds.overhead() + self.speeds.seconds(placement.first(), work);
        self.traffic.ttft.add_claim(ttft);
        self.traffic.computed_tokens.add_claim(work.tokens.max(1.0));
    }

    /// Learns an engine's decode step time from the tokens that a request generated between two
    /// reports. Call it before `output` is stored, while `flight` still holds the previous report.
    pub(crate) fn record_output(&mut self, ledger: &Ledger, flight: &Flight, output: Output) {
        let first_token = flight.prefilled_at.map(|at| Output { tokens: 1, at });
        let Some(before) = flight.output.or(first_token) else {
            return;
        };
        let id = flight.placement.responder();
        let engine = ledger.engine(id);
        let elapsed = output.at.saturating_sub(before.at);
        let steps = output.tokens.saturating_sub(before.tokens) / flight.request.sequences;
        let next_sample = &mut self.histories[id.index()].next_step_sample;
        // Skip the sample while the engine is prefilling, which lengthens its steps.
        if steps == 0
            || elapsed < MIN_STEP_SAMPLE
            || output.at < *next_sample
            || !engine.prefills.is_empty()
        {
            return;
        }
        *next_sample = output.at + STEP_SAMPLE_INTERVAL;
        self.speeds.record_step(
            id,
            Batch::from_engine(engine),
            elapsed.as_secs_f64() / f64::from(steps),
        );
    }

    /// Learns from a served request. Returns its total output tokens, if they are known or can be
    /// estimated.
    pub(crate) fn record_end(
        &mut self,
        now: Duration,
        ledger: &Ledger,
        flight: &Flight,
        arrived: Duration,
    ) -> Option<f64> {
        if flight.prefilled_at.is_none() {
            self.record_prompt(flight);
        }
        let whole = now.saturating_sub(arrived).as_secs_f64();
        self.traffic
            .whole
            .add_claim(whole.max(self.speeds.overhead()));
        let sequences = f64::from(flight.request.sequences);
        let answer_tokens = match flight.output {
            Some(output) => f64::from(output.tokens) / sequences,
            // The caller reported no token count, so estimate it from the elapsed time.
            None => {
                let id = flight.placement.responder();
                let step = self
                    .speeds
                    .step_seconds(id, Batch::from_engine(ledger.engine(id)));
                1.0 + now.saturating_sub(flight.prefilled_at?).as_secs_f64() / step
            }
        };
        self.traffic.answer_tokens.add_claim(answer_tokens.max(1.0));
        Some(answer_tokens * sequences)
    }

    /// Advances the moving averages by `elapsed`. `queued_for` returns the number of requests
    /// queued for an engine in the scheduler. O(engines).
    pub(crate) fn age(
        &mut self,
        ledger: &Ledger,
        elapsed: Duration,
        queued_for: impl Fn(EngineId) -> usize,
    ) {
        self.speeds.update_factors(elapsed);
        let weight = elapsed.div_duration_f64(WAITING_DECAY_TIME).min(1.0);
        let mut sum = 0.0;
        for id in ledger.available().iter() {
            let engine = ledger.engine(id);
            let waiting = (queued_for(id) + engine.prefills.len()) as f64 + engine.other_waiting();
            let history = &mut self.histories[id.index()];
            history.waiting += weight * (waiting - history.waiting);
            sum += history.waiting;
        }
        self.mean_waiting = sum / ledger.available().len().max(1) as f64;
    }

    /// Estimates how many later prompts are delayed by additional work at `engine`.
    ///
    /// The engine's own prompts are delayed directly. Prompts elsewhere in the fleet are delayed if
    /// they would otherwise have used this engine.
    fn later_prompts(&self, engine: EngineId) -> f64 {
        self.histories[engine.index()]
            .waiting
            .midpoint(self.mean_waiting)
    }
}
