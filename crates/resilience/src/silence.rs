//! The silence of one engine, and what becomes of its requests.
//!
//! An engine has *worked* if it has sent output or served a probe, or if its step counters have changed. It is *silent*
//! once requests have waited there for [`Rules::stall`] and their prefill without any work.
//!
//! The time of a prefill is an estimate. It is enough to keep new requests away, which can be undone. Requests leave only
//! after [`PREFILL_MARGIN`] times as long.

use crate::{Blame, EngineKey, MetricsView, OpenAttempt, Probe, ResponseForm, Rules};
use std::time::Duration;

/// The time that a slow engine needs for a token at the beginning of a prompt.
const TIME_PER_TOKEN: Duration = Duration::from_micros(500);
/// The position in a prompt at which attention doubles that time, as in a dense model with 32 B parameters.
const DOUBLING_POSITION: f64 = 32_768.0;
/// The most prompt tokens in one step of an engine: vLLM's largest default.
const STEP_TOKENS: u32 = 16_384;
/// The time that a cached token adds to the steps of a slow engine.
const TIME_PER_CACHED_TOKEN: Duration = Duration::from_micros(50);
/// The factor on the prefill time until requests leave. The estimate's error grows with the prompt, so no fixed time
/// covers it. An engine that is four times slower needs over a quarter of an hour for 150,000 tokens.
const PREFILL_MARGIN: u32 = 4;

/// What the caller has seen of an engine, for [`Breakers::tick`](crate::Breakers::tick).
#[derive(Debug, Clone, Copy)]
pub struct Observation<'a> {
    /// The engine.
    pub engine: EngineKey,
    /// The time of its last output, or of the last scrape with changed step counters, whichever is later. A scrape
    /// counts with the time when it was taken. `None`, or a time that was reported before, means no new work.
    pub worked_at: Option<Duration>,
    /// What its metrics can show.
    pub metrics: MetricsView,
    /// Its attempts that have not ended.
    pub open: &'a [OpenAttempt],
}

/// The finding that an engine hangs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hang {
    worked_at: Option<Duration>,
    /// True if the evidence also covers answers that are not streamed.
    covers_whole_answers: bool,
    /// True once begun answers are given up too.
    is_final: bool,
}

/// What becomes of an attempt at an engine that hangs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// It keeps waiting.
    Stay,
    /// It ends with [`Failure::Left`](crate::Failure::Left) if it has a retry at another engine, and stays otherwise.
    Leave,
    /// The client has a part of the answer, so its stream ends with an error event.
    EndWithError,
}

impl Hang {
    /// Returns what becomes of an attempt. Attempts that lose no generated token leave first.
    #[must_use]
    pub fn verdict(self, attempt: &OpenAttempt) -> Verdict {
        let is_whole = attempt.work.form == ResponseForm::Whole;
        if attempt.waits_for_client || is_whole && !self.covers_whole_answers {
            return Verdict::Stay;
        }
        match (attempt.has_output, self.is_final) {
            (true, true) => Verdict::EndWithError,
            (true, false) => Verdict::Stay,
            (false, false) if attempt.may_have_tokens(self.worked_at) => Verdict::Stay,
            (false, _) => Verdict::Leave,
        }
    }
}

/// What has happened at an engine since it last worked.
#[derive(Debug, Default)]
pub(crate) struct Silence {
    /// The time for which requests have waited. It adds up, so that clients that give up early do not hide a hang.
    waited: Duration,
    /// The time that the longest of their prompts may need.
    prefill_time: Duration,
    /// The time for which the engine has been silent while a peer worked.
    pub(crate) alone: Duration,
    /// The part of that time since most engines were last silent.
    pub(crate) in_minority: Duration,
    /// Whether most engines have been silent at some time during this silence.
    pub(crate) is_part_of_pause: bool,
    /// The result of the last probe.
    pub(crate) probe: Option<Probe>,
    /// Whether requests wait now, and whether one of them has [`Blame::Own`].
    pub(crate) waiting: Option<Blame>,
}

impl Silence {
    /// Lets `elapsed` pass without work.
    pub(crate) fn pass(&mut self, elapsed: Duration, observation: &Observation<'_>) {
        self.waiting = None;
        for attempt in observation.open {
            if let Some(blame) = attempt.blame_for_silence(observation.metrics)
                && self.waiting != Some(Blame::Own)
            {
                self.waiting = Some(blame);
            }
            // Count the prefill of every open attempt, even one whose own silence proves nothing, because that prefill
            // delays the other attempts.
            let needed = prefill_time(attempt, observation.metrics);
            self.prefill_time = self.prefill_time.max(needed);
        }
        if self.waiting.is_some() {
            self.waited += elapsed;
        }
    }

    pub(crate) fn is_silent(&self, rules: &Rules) -> bool {
        self.waited > rules.stall + self.prefill_time
    }

    /// Returns true if an engine that is much slower than expected could still be computing a prompt.
    pub(crate) fn may_be_prefill(&self, rules: &Rules) -> bool {
        self.waited <= rules.stall + self.prefill_time * PREFILL_MARGIN
    }

    /// Returns true if the engine answers probes without generating, so that only real requests can test it.
    pub(crate) fn probes_prove_nothing(&self) -> bool {
        matches!(self.probe, Some(Probe::Rejected | Probe::Refused))
    }

    /// Returns true if a request or a probe shows that this very engine is still silent.
    pub(crate) fn is_attributable(&self) -> bool {
        self.waiting == Some(Blame::Own) || self.has_failed_probe()
    }

    fn has_failed_probe(&self) -> bool {
        matches!(self.probe, Some(Probe::TimedOut | Probe::Failed))
    }

    /// Returns true if the engine has been silent alone for long enough to be ejected, and has not served a probe.
    pub(crate) fn is_stall(&self, rules: &Rules) -> bool {
        self.alone >= rules.eject_after && self.probe.is_some()
    }

    /// Returns the hang, if the engine has stalled and neither a prefill nor a pause of the fleet explains that.
    pub(crate) fn hang(
        &self,
        worked_at: Option<Duration>,
        metrics: MetricsView,
        rules: &Rules,
    ) -> Option<Hang> {
        let may_be_pause = self.is_part_of_pause && self.alone < rules.abandon_after;
        if !self.is_stall(rules) || self.may_be_prefill(rules) || may_be_pause {
            return None;
        }
        let covers_whole_answers = match metrics {
            MetricsView::ShowsWork => true,
            MetricsView::HidesWork => false,
            MetricsView::Missing => self.has_failed_probe(),
        };
        Some(Hang {
            worked_at,
            covers_whole_answers,
            is_final: self.in_minority >= rules.abandon_after,
        })
    }
}

fn prefill_time(attempt: &OpenAttempt, metrics: MetricsView) -> Duration {
    if attempt.has_output {
        return Duration::ZERO;
    }
    let count = |tokens: u64| u32::try_from(tokens).unwrap_or(u32::MAX);
    let uncached = count(attempt.work.uncached_tokens);
    let cached = count(attempt.work.cached_tokens);
    let total = cached.saturating_add(uncached);
    if metrics == MetricsView::HidesWork {
        // A match may be wrong, and nothing would show that the engine computes those tokens too.
        return TIME_PER_TOKEN * total + attention_time(total, total);
    }
    // The metrics show each step, so attention has to be covered only in the slowest one.
    let last_step = attention_time(uncached.min(STEP_TOKENS), total);
    TIME_PER_TOKEN * uncached + last_step + TIME_PER_CACHED_TOKEN * cached
}

/// Returns the time that attention adds to the last tokens of a prompt.
fn attention_time(last_tokens: u32, prompt_tokens: u32) -> Duration {
    let mean_position = f64::from(prompt_tokens) - f64::from(last_tokens) / 2.0;
    (TIME_PER_TOKEN * last_tokens).mul_f64(mean_position / DOUBLING_POSITION)
}
