//! The cost of a request at an engine, in seconds: the delay that it suffers, plus the delay that
//! it causes.
//!
//! ```text
//! cost = slot + backlog + work                           its own first token
//!      + usual work × (waiting + 0.5 × fill)             later prompts, and the blocks that it evicts
//!      + usual work × later turns × crowding⁴            evictions while its conversation stays
//!      + first ÷ whole × (answer + work × decoding)      its answer, and the answers that it stalls
//!      + first × sequences ÷ (4 + mean sequences)        balance, for what the estimates miss
//! ```
//!
//! - `slot` is the wait for a batch slot: the engine's occupancy above 1, times the duration of a
//!   usual answer.
//! - `backlog` is the time for the engine's prompts, and for the queued requests that will go there
//!   first.
//! - `work` and `usual work` are the prefill times on this engine and on a typical one.
//! - `waiting` is the recent number of requests without a first token: the mean of this engine's
//!   number and the fleet's number per engine.
//! - `fill` is the share of the cache that other conversations occupy, relative to the fleet's
//!   mean.
//! - `later turns` is the mean number of a conversation's turns after the first. `crowding` is the
//!   share of the cache that conversations will need again, divided by the fleet's mean share, or by
//!   0.8 if that is higher. So the term vanishes if caches have free capacity, or if conversations do
//!   not return. It is 0 at an engine with a slower tier, which keeps what the device evicts.
//! - `first` is the mean TTFT without queueing, and `whole` is the mean total latency.
//! - `answer` is the expected length of the answer, times the engine's time per token.
//! - `sequences` counts the engine's sequences, and `decoding` those that have a first token.
//!
//! Each recent failure adds `work` once more, and counts in the balance like the mean number of
//! sequences. Loading a LoRA adapter also adds to the cost. A credit lowers it for a new engine,
//! and for an engine that is already computing the prompt's prefix.
//!
//! `docs/router/routing.md` works through an example.
//!
//! # Why seconds
//!
//! In seconds, a wait for a batch slot, a backlog and a prefill can be added up, and compared with
//! a limit such as that for shedding. A weighted count of tokens fits only the loads on which its
//! weights were tuned. It does not know that an engine can be full, gives a small cache as many
//! conversations as a large one, and takes an engine with short prompts for a slow one.
//!
//! Judge a change by the generated scenarios of `router/bench/routing`. Seeds 0 to 999 are for
//! tuning, and the others for reports. Near a fleet's capacity, small changes flip single
//! scenarios. Weighting all work higher, so that equal prompts stay together, loses there, because
//! popular documents are then copied too late.
//!
//! Four rules do not improve those scenarios. Each keeps another promise:
//!
//! - Without its credit, a new engine can get less than half of its share.
//! - Unless prompts wait behind a backlog, and sooner while no prompt has been timed, a first flood
//!   delays another flow (`tests/it/precedence.rs`).
//! - Without the credit for a prefix in flight, an idle fleet computes two equal prompts twice
//!   (`tests/it/sharing.rs`).
//! - If an idle fleet copied popular prefixes, requests would miss although the engine with their
//!   prefix is idle (the same file).

use super::Estimator;
use super::speeds::Batch;
use crate::engine_set::EngineId;
use crate::ledger::{EngineAccount, Ledger};
use crate::prefix::Prefix;
use crate::work::Work;

/// Cost of the evictions that a prompt causes, per second of its work, at an engine whose cache is
/// as full as the fleet's mean.
const FILL_WEIGHT: f64 = 0.5;
/// Upper bound on a cache's fill, as a multiple of the fleet's mean.
const MAX_FILL: f64 = 4.0;
/// Lower bound on the fleet's mean cache fill, which is an engine's context (the tokens of its
/// conversations) ÷ its capacity. An emptier cache evicts nothing.
const MIN_MEAN_FILL: f64 = 0.125;
/// Upper bound on the later turns that a placement is charged for. An evicted conversation can
/// move, so a placement does not last for ever.
const MAX_LATER_TURNS: f64 = 8.0;
/// The share of a cache that live tokens can take without being evicted. Conversations that have
/// ended take the rest until they are the oldest.
const SAFE_LIVE_SHARE: f64 = 0.8;
/// Upper bound on an engine's crowding.
const MAX_CROWDING: f64 = 2.0;
/// A cache counts as crowded if its context exceeds this share of its capacity.
const CROWDED_FILL: f64 = 0.5;
/// Offset added to the mean number of sequences in the balance term, because a few requests do not
/// slow an engine down.
const FEW_SEQUENCES: f64 = 4.0;
/// Warm-up credit of a new engine, in multiples of the mean TTFT, for each request by which it
/// falls short of its share of the traffic. The requests that lose least from a cache miss move to
/// the new engine first.
const WARM_UP_CREDIT: f64 = 4.0;
/// Cache capacity in tokens to assume if no engine has reported one. Represents a small cache.
const DEFAULT_CACHE_TOKENS: f64 = 32_768.0;
/// Credit for each second that an engine will spend on earlier prompts computing a prefix that this
/// request shares. Another engine would take as long for that prefix, and the fleet would compute
/// it twice. A busy fleet needs no credit, because the delay to its waiting prompts already
/// penalizes extra work.
const SHARING_CREDIT: f64 = 0.5;
/// Seconds for loading an adapter into the GPU.
const ADAPTER_SECONDS: f64 = 0.1;

/// Computes costs from the inputs that all engines of one choice share.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CostModel<'a> {
    ledger: &'a Ledger,
    estimator: &'a Estimator,
    means: FleetMeans,
}

/// Means over the engines that a request may use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FleetMeans {
    sequences: f64,
    /// `None` if no engine has reported its capacity.
    cache_tokens: Option<f64>,
    /// Context ÷ capacity.
    fill: f64,
    /// Live tokens ÷ capacity, but at least `SAFE_LIVE_SHARE`.
    live_share: f64,
    /// Whether any engine has requests in flight, or so many conversations that it will soon evict
    /// some.
    pub(crate) is_in_use: bool,
}

impl FleetMeans {
    pub(crate) fn new(ledger: &Ledger, engines: &[EngineId]) -> Self {
        let engines = || engines.iter().map(|id| ledger.engine(*id));
        let mean_of = |value: fn(&EngineAccount) -> f64| mean(engines().map(value)).unwrap_or(0.0);
        let capacities = engines().filter_map(|engine| Some(engine.cache_tokens? as f64));
        let cache_tokens = mean(capacities);
        let share_of_cache = |tokens: f64| tokens / cache_tokens.unwrap_or(DEFAULT_CACHE_TOKENS);
        let live_tokens = mean_of(|engine| engine.live_tokens as f64);
        let is_crowded = |engine: &EngineAccount| {
            let capacity = engine
                .cache_tokens
                .map_or(f64::INFINITY, |tokens| tokens as f64);
            engine.context > CROWDED_FILL * capacity
        };
        Self {
            is_in_use: engines().any(|engine| engine.sequences() > 0.0 || is_crowded(engine)),
            sequences: mean_of(EngineAccount::sequences),
            cache_tokens,
            fill: MIN_MEAN_FILL.max(share_of_cache(mean_of(|engine| engine.context))),
            live_share: SAFE_LIVE_SHARE.max(share_of_cache(live_tokens)),
        }
    }
}

fn mean(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut sum = 0.0;
    let mut count = 0.0;
    for value in values {
        sum += value;
        count += 1.0;
    }
    (count > 0.0).then(|| sum / count)
}

/// Inputs for pricing a prefill at one engine.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PromptJob {
    /// Seconds of work on a typical engine.
    pub(crate) usual_work: f64,
    /// Seconds of the engine's backlog that compute the prefix of this prompt.
    pub(crate) shared_work: f64,
    /// The work of the waiting requests that will go to the engine first.
    pub(crate) queued_ahead: Work,
    /// Tokens of the engine's context that belong to this conversation. `None` makes the cost
    /// ignore contexts.
    pub(crate) own_context: Option<f64>,
    /// The change of the engine's live tokens: half of this turn's, less those of its conversation
    /// that are counted there already.
    pub(crate) added_live_tokens: f64,
}

/// Inputs for pricing the decoding of a request at one engine.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AnswerJob<'a> {
    pub(crate) prompt_tokens: u32,
    pub(crate) prefix: &'a Prefix,
    pub(crate) sequences: f64,
    /// Expected tokens of each answer.
    pub(crate) answer_tokens: f64,
    /// The waiting requests that will go to the engine first.
    pub(crate) queued_ahead: Batch,
}

/// A cost in seconds.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Cost {
    /// The expected time until the engine begins the request.
    pub(crate) wait: f64,
    pub(crate) total: f64,
}

impl Cost {
    /// Creates a cost that includes no waiting time.
    pub(crate) fn fixed(seconds: f64) -> Self {
        Self {
            wait: 0.0,
            total: seconds,
        }
    }
}

impl std::ops::Add for Cost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            wait: self.wait + other.wait,
            total: self.total + other.total,
        }
    }
}

impl<'a> CostModel<'a> {
    pub(crate) fn new(ledger: &'a Ledger, estimator: &'a Estimator, means: FleetMeans) -> Self {
        Self {
            ledger,
            estimator,
            means,
        }
    }

    /// Returns the cost of computing a prompt.
    pub(crate) fn prompt_cost(&self, id: EngineId, job: PromptJob) -> Cost {
        let engine = self.ledger.engine(id);
        let speeds = &self.estimator.speeds;
        let backlog = speeds.seconds(id, self.estimator.backlog(engine) + job.queued_ahead);
        let work = speeds.slowness(id) * job.usual_work;

        let fill = job
            .own_context
            .map_or(1.0, |own_context| self.fill(engine, own_context));
        let evictions = FILL_WEIGHT * fill + self.later_evictions(engine, job.added_live_tokens);
        let later_prompts = job.usual_work * (self.estimator.later_prompts(id) + evictions);

        let stalled_answers = self.answer_weight() * work * engine.decoding();
        let is_fleet_quiet = self.means.sequences < 1.0;
        let shared_work = if is_fleet_quiet {
            job.shared_work.min(backlog)
        } else {
            0.0
        };
        let sharing = SHARING_CREDIT * shared_work;
        let repetition = engine.faults * work;
        Cost {
            wait: backlog,
            total: backlog + work + later_prompts + stalled_answers + repetition - sharing,
        }
    }

    /// Returns how full of other conversations an engine's cache is, relative to the fleet.
    fn fill(&self, engine: &EngineAccount, own_context: f64) -> f64 {
        let capacity = self.cache_tokens(engine).unwrap_or(DEFAULT_CACHE_TOKENS);
        ((engine.context - own_context) / capacity / self.means.fill).clamp(0.0, MAX_FILL)
    }

    /// Returns the seconds that other conversations will spend on recomputation, for each second of
    /// work that an engine gets now.
    fn later_evictions(&self, engine: &EngineAccount, added_live_tokens: f64) -> f64 {
        let Some(capacity) = self.cache_tokens(engine) else {
            return 0.0;
        };
        if engine.has_slower_tier() {
            return 0.0;
        }
        let live_share = (engine.live_tokens as f64 + added_live_tokens) / capacity;
        let crowding = (live_share / self.means.live_share).clamp(0.0, MAX_CROWDING);
        self.ledger.live.later_turns().min(MAX_LATER_TURNS) * crowding.powi(4)
    }

    /// Returns an engine's capacity, or else the mean of those that are known.
    fn cache_tokens(&self, engine: &EngineAccount) -> Option<f64> {
        let own = engine.cache_tokens.map(|tokens| tokens as f64);
        own.or(self.means.cache_tokens)
    }

    /// Returns the cost of getting a batch slot and generating the answers.
    pub(crate) fn answer_cost(&self, id: EngineId, job: AnswerJob<'_>) -> Cost {
        let engine = self.ledger.engine(id);
        let running = Batch::from_engine(engine);
        let own_tokens = f64::from(job.prompt_tokens) + job.sequences * job.answer_tokens / 2.0;
        let batch = Batch {
            sequences: running.sequences + job.sequences,
            tokens: running.tokens + own_tokens,
        };
        let step = self.estimator.speeds.step_seconds(id, batch);
        // The first token belongs to the prefill.
        let own_answer = step * (job.answer_tokens - 1.0).max(0.0);
        let usual_answer = step * (self.estimator.traffic.answer_tokens.get() - 1.0).max(0.0);

        // Each batch slot is freed once in the time of a typical answer.
        let slot_wait = (occupancy_with(engine, job) - 1.0).max(0.0) * usual_answer;
        // Compute `wait` for the request's first sequence only, because the request starts when
        // that sequence does. Load shedding uses `wait`, and should not reject a request for a
        // delay that its own other sequences cause.
        let first_sequence = AnswerJob {
            sequences: 1.0,
            ..job
        };
        let wait = if job.sequences > 1.0 {
            (occupancy_with(engine, first_sequence) - 1.0).max(0.0) * usual_answer
        } else {
            slot_wait
        };
        Cost {
            wait,
            total: slot_wait + self.answer_weight() * own_answer,
        }
    }

    /// Returns the costs that do not depend on the request's size: load balance, adapter loading
    /// and warm-up credit.
    pub(crate) fn engine_cost(&self, id: EngineId, adapter: Option<u64>) -> Cost {
        let engine = self.ledger.engine(id);
        let ttft = self.estimator.traffic.ttft.get();
        // An engine that fails at once must not look idle, so each failure counts like the mean
        // load.
        let sequences = engine.sequences() + engine.faults * self.means.sequences;
        let balance = ttft * sequences / (FEW_SEQUENCES + self.means.sequences);
        let loading = match adapter {
            Some(adapter) if !engine.has_adapter(adapter) => ADAPTER_SECONDS,
            _ => 0.0,
        };
        // Give a new engine a warm-up credit. It has no matches, and would get no requests until
        // the others are full.
        let is_less_busy = engine.sequences() < self.means.sequences;
        let lacking_requests = if is_less_busy {
            self.ledger.lacking_requests(engine)
        } else {
            0.0
        };
        let credit = WARM_UP_CREDIT * ttft * lacking_requests;
        Cost::fixed(balance + loading - credit)
    }

    /// Returns the weight of decoding time, such that 1 % of the total latency counts as much as
    /// 1 % of the TTFT.
    fn answer_weight(&self) -> f64 {
        let traffic = &self.estimator.traffic;
        (traffic.ttft.get() / traffic.whole.get()).min(1.0)
    }
}

/// Returns an engine's occupancy with the request added: the used share of its batch slots or of
/// its KV memory, whichever is higher. Results below 1 may be overestimates.
fn occupancy_with(engine: &EngineAccount, job: AnswerJob<'_>) -> f64 {
    let batch_slots = engine.slot_use(job.queued_ahead.sequences + job.sequences);
    let memory_with = |tokens: u32| engine.memory_use(job.queued_ahead.tokens + f64::from(tokens));
    let mut memory = memory_with(job.prompt_tokens);
    if memory > 1.0 {
        memory = memory_with(engine.unshared_tokens(job.prompt_tokens, job.prefix));
    }
    batch_slots.max(memory)
}
