//! Detects that an engine makes no progress, and decides what happens to its requests.
//!
//! An engine has *worked* if it sent output or served a probe (the gateway's own test request), or
//! if the step counters in its metrics changed. It is *silent* once requests have waited there
//! without any work for [`Rules::stall`] plus their prefill time.
//!
//! The prefill time is an estimate. Exceeding it is enough to divert new requests, which is
//! reversible. Waiting requests move to other engines only after [`PREFILL_MARGIN`] times as long.
//!
//! There are two deadlines, because ending begun work cannot be undone. With one, a pause that
//! reaches the engines some seconds apart would destroy begun answers.
//!
//! | silent while a peer works, for | effect |
//! | --- | --- |
//! | `eject_after` (4 s), and a probe was not served | ejection; requests without tokens leave |
//! | `abandon_after` (5 minutes), while at most half are silent | the other requests leave |
//!
//! The prefill time grows faster than the prompt, because attention makes late tokens slower: 5 s
//! for 8,000 tokens, and 110 s for 150,000. A constant time for each token would abort long prompts
//! at slow engines that work.
//!
//! Missing metrics eject nothing, because `/metrics` may fail at all engines of a healthy fleet. An
//! answer that is not streamed shows its progress only in the metrics. If they have no step
//! counters or answer with an error, it stays. If they do not answer at all, it leaves only if a
//! probe fails or times out too.
//!
//! A refused connection is no evidence against open requests. After SIGTERM, an engine may close
//! its port and finish its answers, and a process that dies resets their connections. A connection
//! that times out is evidence, because a host that has vanished resets nothing.
//!
//! A data-parallel rank that is silent while another rank of its engine works has the same two
//! deadlines. The engine is not ejected, because the scheduler avoids that rank.
//!
//! # Limits
//!
//! - A frozen engine is ejected only once it has got a request.
//! - With one engine, or without usable probes and other traffic, no peer is seen to work. Requests
//!   then stay at a hung engine, as behind a plain load balancer.
//! - If the engines begin or end a pause more than `eject_after` apart, those that are silent while
//!   others work are ejected until they work again.
//! - An engine that pauses for longer than `abandon_after` while half of the engines work looks
//!   like one that hangs. If most engines really hang, their begun answers stay.

use crate::{Blame, EngineKey, MetricsView, OpenAttempt, Probe, ResponseForm, Rules};
use std::time::Duration;

/// The time that a slow engine needs for a token at the beginning of a prompt.
const TIME_PER_TOKEN: Duration = Duration::from_micros(500);
/// The prompt position at which attention doubles `TIME_PER_TOKEN`, as in a dense model with 32 B
/// parameters.
const DOUBLING_POSITION: f64 = 32_768.0;
/// Maximum prompt tokens in one engine step: vLLM's largest default.
const STEP_TOKENS: u32 = 16_384;
/// The time that a cached token adds to the steps of a slow engine.
const TIME_PER_CACHED_TOKEN: Duration = Duration::from_micros(50);
/// Safety factor on the estimated prefill time before requests move to other engines. It is a
/// factor because the estimate's error grows with the prompt: an engine that is four times slower
/// than estimated needs over a quarter of an hour for 150,000 tokens.
const PREFILL_MARGIN: u32 = 4;

/// What the caller has seen of an engine, for [`Breakers::tick`](crate::Breakers::tick).
#[derive(Debug, Clone, Copy)]
pub struct Observation<'a> {
    /// The engine.
    pub engine: EngineKey,
    /// The time of its last output, or of the last scrape with changed step counters, whichever is
    /// later. A scrape counts with the time when it was taken. `None`, or a time that was reported
    /// before, means no new work.
    pub worked_at: Option<Duration>,
    /// Whether the engine's metrics can show progress.
    pub metrics: MetricsView,
    /// The engine's open attempts.
    pub open: &'a [OpenAttempt],
    /// The ranks whose own step counters the metrics show. Empty for an engine with one rank.
    pub ranks: &'a [RankWork],
}

/// When one data-parallel rank of an engine last worked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RankWork {
    /// The rank, as in [`OpenAttempt::rank`].
    pub rank: u32,
    /// Like [`Observation::worked_at`].
    pub worked_at: Option<Duration>,
}

/// The finding that an engine hangs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hang {
    /// The rank that hangs; `None` for the whole engine.
    rank: Option<u32>,
    worked_at: Option<Duration>,
    /// Whether the evidence also applies to non-streaming responses.
    covers_whole_answers: bool,
    /// Whether partly generated responses are abandoned too.
    is_final: bool,
}

/// What to do with an attempt at a hung engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The attempt keeps waiting.
    Stay,
    /// The attempt ends with [`Failure::Left`](crate::Failure::Left) if it can be retried at
    /// another engine, and keeps waiting otherwise.
    Leave,
    /// The client has a part of the answer, so its stream ends with an error event.
    EndWithError,
}

impl Hang {
    /// Returns the verdict for an attempt. Attempts without generated tokens move to another engine
    /// at once. The others stay until partly generated responses are abandoned too.
    #[must_use]
    pub fn verdict(self, attempt: &OpenAttempt) -> Verdict {
        let is_whole = attempt.work.form == ResponseForm::Whole;
        let is_at_other_rank = self.rank.is_some() && self.rank != attempt.rank;
        if is_at_other_rank || attempt.waits_for_client || is_whole && !self.covers_whole_answers {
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

/// The timers and the probe result since an engine last made progress.
#[derive(Debug, Default)]
pub(crate) struct Silence {
    /// Total time during which requests were waiting. It accumulates across requests, so that
    /// clients that give up early do not hide a hang.
    waited: Duration,
    /// The longest estimated prefill time of any attempt during this silence.
    prefill_time: Duration,
    /// The time for which the engine has been silent while a peer worked.
    pub(crate) alone: Duration,
    /// The part of `alone` that has passed since the last time that most engines were silent.
    pub(crate) in_minority: Duration,
    /// Whether most engines have been silent at some time during this silence.
    pub(crate) is_part_of_pause: bool,
    /// The result of the last probe.
    pub(crate) probe: Option<Probe>,
    /// Whether the waiting requests attribute the silence to this engine: [`Blame::Own`] if any of
    /// them does, and `None` if no request waits.
    pub(crate) waiting: Option<Blame>,
}

impl Silence {
    /// Records that `elapsed` passed without progress.
    pub(crate) fn pass(&mut self, elapsed: Duration, observation: &Observation<'_>) {
        self.waiting = None;
        for attempt in observation.open {
            if let Some(blame) = attempt.blame_for_silence(observation.metrics)
                && self.waiting != Some(Blame::Own)
            {
                self.waiting = Some(blame);
            }
            // Count the prefill of every open attempt, even one whose own silence proves nothing,
            // because that prefill delays the other attempts.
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

    /// Returns true if an engine that is much slower than expected could still be computing a
    /// prompt.
    pub(crate) fn may_be_prefill(&self, rules: &Rules) -> bool {
        self.waited <= rules.stall + self.prefill_time * PREFILL_MARGIN
    }

    /// Returns true if the engine stopped together with most others, and may still resume.
    pub(crate) fn may_be_pause(&self, rules: &Rules) -> bool {
        self.is_part_of_pause && self.alone < rules.abandon_after
    }

    /// Returns true if the engine answers probes without generating, so that only real requests can
    /// test it.
    pub(crate) fn probes_prove_nothing(&self) -> bool {
        matches!(self.probe, Some(Probe::Rejected | Probe::Refused))
    }

    /// Returns true if a waiting request or a failed probe attributes the silence to this engine
    /// itself.
    pub(crate) fn is_attributable(&self) -> bool {
        self.waiting == Some(Blame::Own) || self.has_failed_probe()
    }

    fn has_failed_probe(&self) -> bool {
        matches!(
            self.probe,
            Some(Probe::TimedOut | Probe::Failed | Probe::Erred)
        )
    }

    /// Returns true if the engine has been silent for `eject_after` while a peer made progress, and
    /// a probe ended without being served.
    pub(crate) fn is_stall(&self, rules: &Rules) -> bool {
        self.alone >= rules.eject_after && self.probe.is_some()
    }

    /// Returns the hang, if the engine has stalled and neither a prefill nor a pause of the fleet
    /// explains that.
    pub(crate) fn hang(
        &self,
        worked_at: Option<Duration>,
        metrics: MetricsView,
        rules: &Rules,
    ) -> Option<Hang> {
        if !self.is_stall(rules) || self.may_be_prefill(rules) || self.may_be_pause(rules) {
            return None;
        }
        let covers_whole_answers = match metrics {
            MetricsView::ShowsWork => true,
            MetricsView::HidesWork => false,
            MetricsView::Missing => self.has_failed_probe(),
        };
        Some(Hang {
            rank: None,
            worked_at,
            covers_whole_answers,
            is_final: self.in_minority >= rules.abandon_after,
        })
    }
}

/// The silence of one rank, which the work of the engine's other ranks hides from its breaker. They
/// take the place of its peers, and no probe is needed, because they show that the server works.
#[derive(Debug, Default)]
pub(crate) struct RankSilence {
    worked_at: Option<Duration>,
    silence: Silence,
}

impl RankSilence {
    /// Records that `elapsed` has passed, and returns the rank's hang. `has_witness` says whether
    /// another rank of the engine works.
    pub(crate) fn pass(
        &mut self,
        elapsed: Duration,
        work: RankWork,
        engine: &Observation<'_>,
        has_witness: bool,
        rules: &Rules,
    ) -> Option<Hang> {
        let silence = &mut self.silence;
        if work.worked_at > self.worked_at {
            self.worked_at = work.worked_at;
            *silence = Silence::default();
            return None;
        }
        let mut open = engine.open.to_vec();
        open.retain(|attempt| attempt.rank == Some(work.rank));
        silence.pass(
            elapsed,
            &Observation {
                open: &open,
                ..*engine
            },
        );
        if !has_witness || !silence.is_silent(rules) || !silence.is_attributable() {
            return None;
        }
        silence.alone += elapsed;
        let hangs = silence.alone >= rules.eject_after && !silence.may_be_prefill(rules);
        hangs.then_some(Hang {
            rank: Some(work.rank),
            worked_at: self.worked_at,
            covers_whole_answers: true,
            is_final: silence.alone >= rules.abandon_after,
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
        // Assume that nothing is cached. `cached_tokens` is only a prediction, and if it is wrong,
        // the metrics would not show the extra computation.
        return TIME_PER_TOKEN * total + attention_time(total, total);
    }
    // The metrics show progress after each step, so allow for attention only in the last step,
    // which is the slowest.
    let last_step = attention_time(uncached.min(STEP_TOKENS), total);
    TIME_PER_TOKEN * uncached + last_step + TIME_PER_CACHED_TOKEN * cached
}

/// Returns the time that attention adds to the last tokens of a prompt.
fn attention_time(last_tokens: u32, prompt_tokens: u32) -> Duration {
    let mean_position = f64::from(prompt_tokens) - f64::from(last_tokens) / 2.0;
    (TIME_PER_TOKEN * last_tokens).mul_f64(mean_position / DOUBLING_POSITION)
}
