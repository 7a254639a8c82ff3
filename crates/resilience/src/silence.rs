//! The silence of one engine, and what becomes of its requests.
//!
//! An engine has *worked* if it has sent output or served a probe, or if its step counters have changed. It is *silent*
//! once requests have waited there for [`Rules::stall`] and their prefill without any work.

use crate::{Blame, EngineKey, OpenAttempt, Probe, ResponseForm, Rules};
use std::time::Duration;

/// The time that a slow engine needs for a token at the beginning of a prompt.
const TIME_PER_TOKEN: Duration = Duration::from_micros(500);
/// The position in a prompt at which attention doubles that time, as in a dense model with 32 B parameters.
const DOUBLING_POSITION: f64 = 32_768.0;
/// The most prompt tokens in one step of an engine: vLLM's largest default.
const STEP_TOKENS: u32 = 16_384;
/// The time that a cached token adds to the steps of a slow engine.
const TIME_PER_CACHED_TOKEN: Duration = Duration::from_micros(50);

/// What the caller has seen of an engine, for [`Breakers::tick`](crate::Breakers::tick).
#[derive(Debug, Clone, Copy)]
pub struct Observation<'a> {
    /// The engine.
    pub engine: EngineKey,
    /// The time of its last output, or of the last reading with changed step counters, whichever is later. A reading
    /// counts with the time when it was taken. `None`, or a time that was reported before, means no new work.
    pub worked_at: Option<Duration>,
    /// True if its metrics would show work on an answer that is not streamed: they have step counters, show no
    /// requests, or are stale.
    pub shows_silence: bool,
    /// Its attempts that have not ended.
    pub open: &'a [OpenAttempt],
}

/// The finding that an engine hangs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hang {
    worked_at: Option<Duration>,
    shows_silence: bool,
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
        if !attempt.expects_work(self.shows_silence) {
            return Verdict::Stay;
        }
        let may_have_tokens =
            attempt.work.form == ResponseForm::Whole && self.worked_at >= Some(attempt.sent_at);
        match (attempt.has_output, self.is_final) {
            (true, true) => Verdict::EndWithError,
            (true, false) => Verdict::Stay,
            (false, false) if may_have_tokens => Verdict::Stay,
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
            if attempt.expects_work(observation.shows_silence) && self.waiting != Some(Blame::Own) {
                self.waiting = Some(attempt.work.blame);
            }
            // A prompt delays the others even if its own answer would not show.
            let needed = prefill_time(attempt, observation.shows_silence);
            self.prefill_time = self.prefill_time.max(needed);
        }
        if self.waiting.is_some() {
            self.waited += elapsed;
        }
    }

    pub(crate) fn is_silent(&self, rules: &Rules) -> bool {
        self.waited > rules.stall + self.prefill_time
    }

    /// Returns true if the engine answers probes without generating, so that only real requests can test it.
    pub(crate) fn probes_prove_nothing(&self) -> bool {
        matches!(self.probe, Some(Probe::Rejected | Probe::Refused))
    }

    /// Returns true if a request or a probe shows that this very engine is still silent.
    pub(crate) fn is_attributable(&self) -> bool {
        self.waiting == Some(Blame::Own)
            || matches!(self.probe, Some(Probe::TimedOut | Probe::Failed))
    }

    /// Returns the hang, if the engine has been silent alone for long enough, and has not served a probe.
    pub(crate) fn hang(
        &self,
        worked_at: Option<Duration>,
        shows_silence: bool,
        rules: &Rules,
    ) -> Option<Hang> {
        if self.alone < rules.eject_after || self.probe.is_none() {
            return None;
        }
        Some(Hang {
            worked_at,
            shows_silence,
            is_final: self.alone >= rules.abandon_after,
        })
    }
}

fn prefill_time(attempt: &OpenAttempt, shows_silence: bool) -> Duration {
    if attempt.has_output {
        return Duration::ZERO;
    }
    // A match may be wrong. Only the metrics would then show that the engine computes those tokens too.
    let per_cached_token = if shows_silence {
        TIME_PER_CACHED_TOKEN
    } else {
        TIME_PER_TOKEN
    };
    let count = |tokens: u64| u32::try_from(tokens).unwrap_or(u32::MAX);
    let uncached = count(attempt.work.uncached_tokens);
    let cached = count(attempt.work.cached_tokens);
    // Attention makes late tokens slower. If the metrics show each step, only the slowest step has to be covered.
    let unseen = if shows_silence {
        uncached.min(STEP_TOKENS)
    } else {
        uncached
    };
    let mean_position = f64::from(cached) + f64::from(uncached) - f64::from(unseen) / 2.0;
    let attention = (TIME_PER_TOKEN * unseen).mul_f64(mean_position / DOUBLING_POSITION);
    TIME_PER_TOKEN * uncached + attention + per_cached_token * cached
}
