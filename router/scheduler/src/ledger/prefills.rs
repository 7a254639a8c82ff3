//! The prompts that one engine has yet to compute. The blocks of a prompt appear in the index as
//! the engine computes them, so the prompt's *match* (its cached prefix) shows the progress of its
//! prefill.
//!
//! A prefill that pulls counts only with the rest of its prompt, until the index shows that the
//! engine computes the pulled tokens after all.

use std::time::Duration;

use crate::assignment::Placement;
use crate::matches::Cached;
use crate::request::{Request, RequestId, Urgency};
use crate::work::Work;

/// Maximum number of prefills tracked in an engine's backlog. Bounds the cost of each update.
const MAX_PREFILLS: usize = 1024;
/// A prefill expires when its engine has shown no progress for this long, plus `STALL_FACTOR` times
/// the estimated duration of its prefill backlog.
const STALL_TIME: Duration = Duration::from_secs(2);
const STALL_FACTOR: u32 = 3;
/// The longest time that vLLM waits for a peer from which it pulls (fetches) a cached prefix: 8 s
/// for the lookup, 10 s for the load, 5 s for aborting the load.
const PULL_TIMEOUT: Duration = Duration::from_secs(23);
/// After one prompt has failed to appear in the index, this many must appear before the index is
/// trusted again to signal the end of prefills.
const PROMPTS_TO_REGAIN_TRUST: u32 = 20;

/// The duration and work of a period in which an engine computed prompts without a pause.
///
/// Single prompts cannot be timed, because they share the engine's steps.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PrefillSample {
    pub(crate) work: Work,
    pub(crate) time: Duration,
}

/// The progress of a prefill, as indicated by a match in the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PrefillProgress {
    Unchanged,
    Advanced,
    Complete,
}

#[derive(Debug, Default)]
pub(crate) struct Prefills {
    /// Pending prefills, oldest first.
    list: Vec<Prefill>,
    /// Remaining work of all prefills, of those whose end can be observed, and of the longest
    /// observable one.
    pub(crate) left: Work,
    pub(crate) observed: Work,
    pub(crate) longest: Work,
    pub(crate) tokens_left: u64,
    pub(crate) sequences: u32,
    /// Cumulative work of all prompts sent to the engine.
    pub(crate) given: Work,
    /// When the engine began the first prompt, or last showed progress.
    advanced_at: Duration,
    /// The current busy period. `None` if the time since the last pause includes anything other
    /// than computing known prompts.
    period: Option<BusyPeriod>,
    /// Number of prompts that the index must still show before `EndSignal::Index` is used again.
    owed_prompts: u32,
}

#[derive(Debug)]
struct Prefill {
    id: RequestId,
    tokens: u32,
    sequences: u32,
    /// The match, which grows as the index receives blocks.
    cached: Cached,
    pull: PullState,
    /// The match length at which the prefill counts as complete.
    complete_at: u32,
    /// Length of the longest match that the index can show.
    visible_tokens: u32,
    total: Work,
    urgency: Urgency,
    end: EndSignal,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PullState {
    None,
    /// The pull is expected to deliver this many tokens beyond the match.
    Expected(u32),
    /// The pull counts as finished, because the index shows more than the engine's original match.
    /// The match alone now determines the remaining work.
    Over,
}

/// How the end of a prefill becomes known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EndSignal {
    /// The caller reports the first token, or the end of a request that stops there. The index may
    /// show the last block earlier.
    FirstToken,
    /// The index shows the last block.
    Index,
    /// The prefill counts as ended after its expected time.
    Estimate,
}

#[derive(Debug, Clone, Copy)]
struct BusyPeriod {
    began: Duration,
    /// Total work of the prefills that ended in this period.
    work: Work,
}

impl BusyPeriod {
    fn new(began: Duration) -> Self {
        Self {
            began,
            work: Work::default(),
        }
    }
}

impl Prefill {
    fn left(&self) -> Work {
        Work::for_prompt(self.tokens, self.cached_after_pull())
    }

    fn cached_after_pull(&self) -> Cached {
        match self.pull {
            PullState::Expected(tokens) => self.cached.with_pulled(tokens),
            PullState::None | PullState::Over => self.cached,
        }
    }

    fn is_pulling(&self) -> bool {
        matches!(self.pull, PullState::Expected(_))
    }
}

impl Prefills {
    pub(crate) fn len(&self) -> usize {
        self.list.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    pub(crate) fn highest_urgency(&self) -> Option<Urgency> {
        self.list.iter().map(|prefill| prefill.urgency).max()
    }

    /// Returns the number of prefills whose end only the index can show.
    pub(super) fn awaiting_index(&self) -> usize {
        let ends = self.list.iter().map(|prefill| prefill.end);
        ends.filter(|end| *end == EndSignal::Index).count()
    }

    /// Returns the number of prefills that may still wait for their pull.
    pub(super) fn pulling(&self) -> usize {
        self.list
            .iter()
            .filter(|prefill| prefill.is_pulling())
            .count()
    }

    /// Returns true if a prefill's pull is still outstanding and the prefill's end can be observed.
    pub(crate) fn awaits_pull(&self, id: RequestId) -> bool {
        let prefill = self.position(id).map(|position| &self.list[position]);
        prefill.is_some_and(|prefill| prefill.is_pulling() && prefill.end != EndSignal::Estimate)
    }

    pub(super) fn contains(&self, id: RequestId) -> bool {
        self.position(id).is_some()
    }

    pub(super) fn begin(
        &mut self,
        now: Duration,
        id: RequestId,
        request: &Request,
        placement: Placement,
    ) {
        if self.list.is_empty() {
            self.advanced_at = now;
            self.period = Some(BusyPeriod::new(now));
        }
        if self.list.len() >= MAX_PREFILLS {
            self.discard_sample();
            return;
        }
        let cached = placement.cached;
        let complete_at = request.prefix.whole_blocks(request.tokens);
        let end = if request.is_streamed || request.ends_with_prefill() {
            EndSignal::FirstToken
        } else if self.owed_prompts == 0
            && !request.prefix.is_empty()
            && request.known_tokens >= complete_at
        {
            EndSignal::Index
        } else {
            EndSignal::Estimate
        };
        let pull = match placement.plan.pull() {
            Some(pull) => PullState::Expected(pull.tokens),
            None => PullState::None,
        };
        if end == EndSignal::Estimate || cached.all > cached.device || pull != PullState::None {
            self.discard_sample();
        }
        let total = Work::for_prompt(request.tokens, placement.cached_after_pull());
        self.given = self.given + total;
        self.list.push(Prefill {
            id,
            tokens: request.tokens,
            sequences: request.sequences,
            cached,
            pull,
            complete_at,
            visible_tokens: request.prefix.whole_blocks(request.known_tokens),
            total,
            urgency: request.precedence.urgency(),
            end,
        });
        self.add_up();
    }

    /// Records the tokens of a prompt that the index shows on the device.
    pub(super) fn record_cached(
        &mut self,
        now: Duration,
        id: RequestId,
        tokens: u32,
    ) -> PrefillProgress {
        let Some(position) = self.position(id) else {
            return PrefillProgress::Unchanged;
        };
        let prefill = &mut self.list[position];
        let has_advanced = tokens > prefill.cached.device;
        let is_complete = tokens >= prefill.complete_at;
        if !has_advanced {
            if is_complete && prefill.end != EndSignal::FirstToken {
                // The prompt was cached from the start, so the index will show no progress for it.
                self.list.remove(position);
                self.add_up();
            }
            return PrefillProgress::Unchanged;
        }
        if prefill.is_pulling() && tokens > prefill.cached.all {
            prefill.pull = PullState::Over;
        }
        prefill.cached = prefill.cached.map(|before| before.max(tokens));
        self.advanced_at = now;
        self.add_up();
        if is_complete {
            PrefillProgress::Complete
        } else {
            PrefillProgress::Advanced
        }
    }

    /// Returns true if the index can show more of a prompt than `tokens`.
    pub(super) fn expects_more(&self, id: RequestId, tokens: u32) -> bool {
        let position = self.position(id);
        position.is_some_and(|position| tokens < self.list[position].visible_tokens)
    }

    /// Ends a prefill that has just been computed. Returns a sample if the engine now pauses, or
    /// has been busy for `max_period`.
    pub(super) fn end(
        &mut self,
        now: Duration,
        id: RequestId,
        max_period: Duration,
    ) -> Option<PrefillSample> {
        let prefill = self.list.remove(self.position(id)?);
        self.advanced_at = now;
        self.add_up();
        let Some(period) = &mut self.period else {
            self.restart_sample(now);
            return None;
        };
        period.work = period.work + prefill.total;
        let sample = PrefillSample {
            work: period.work,
            time: now.saturating_sub(period.began),
        };
        if !self.list.is_empty() && sample.time < max_period {
            return None;
        }
        self.restart_sample(now);
        Some(sample)
    }

    /// Removes a prefill whose end was not seen.
    pub(super) fn remove(&mut self, now: Duration, id: RequestId) {
        let Some(position) = self.position(id) else {
            return;
        };
        if position == 0 {
            self.advanced_at = now;
        }
        self.list.remove(position);
        self.discard_sample();
        self.add_up();
    }

    /// Records that a prompt has not appeared in the index in time, and switches to estimating when
    /// prefills end. The engine may send no KV events, or tokenize differently than the caller, and
    /// queued requests would otherwise wait for prefills that never appear to end.
    pub(super) fn record_missed(&mut self, id: RequestId) {
        let position = self.position(id);
        if position.is_none_or(|position| self.list[position].end != EndSignal::Index) {
            return;
        }
        self.owed_prompts = PROMPTS_TO_REGAIN_TRUST;
        for prefill in &mut self.list {
            if prefill.end == EndSignal::Index {
                prefill.end = EndSignal::Estimate;
            }
        }
        self.discard_sample();
        self.add_up();
    }

    /// Records that the index has shown new blocks of one more prompt.
    pub(super) fn record_shown(&mut self) {
        self.owed_prompts = self.owed_prompts.saturating_sub(1);
    }

    /// Prevents the current busy period from being used as a sample.
    pub(super) fn discard_sample(&mut self) {
        self.period = None;
    }

    fn restart_sample(&mut self, now: Duration) {
        let is_known = |prefill: &Prefill| {
            prefill.end != EndSignal::Estimate && prefill.pull == PullState::None
        };
        self.period = self.list.iter().all(is_known).then(|| BusyPeriod::new(now));
    }

    /// Removes the first prefill if its end cannot be observed and its expected time has elapsed.
    pub(super) fn pop_estimated(
        &mut self,
        now: Duration,
        time_of: impl Fn(Work) -> Duration,
    ) -> Option<RequestId> {
        let first = self.list.first()?;
        let ended_at = self.advanced_at + time_of(first.left());
        if first.end != EndSignal::Estimate || now < ended_at {
            return None;
        }
        let id = first.id;
        self.remove(ended_at, id);
        Some(id)
    }

    /// Removes the first prefill if its end should have been seen long ago.
    pub(super) fn pop_stalled(
        &mut self,
        now: Duration,
        time_of: impl Fn(Work) -> Duration,
    ) -> Option<RequestId> {
        let first = self.list.first()?;
        // A short prompt may share its step with a long one, so the whole backlog counts.
        let mut limit = STALL_TIME + STALL_FACTOR * time_of(self.left);
        if first.is_pulling() {
            // Allow time for a failed pull, which is not this engine's fault. The engine then waits
            // for the timeout, and also computes the tokens that it should have pulled.
            let whole = Work::for_prompt(first.tokens, first.cached);
            limit += PULL_TIMEOUT + STALL_FACTOR * time_of(whole);
        }
        if first.end == EndSignal::Estimate || now < self.advanced_at + limit {
            return None;
        }
        let id = first.id;
        self.record_missed(id);
        self.remove(now, id);
        Some(id)
    }

    /// Restarts the stall timer, because the engine has a legitimate reason not to advance.
    pub(super) fn postpone_stall(&mut self, now: Duration) {
        let first = self.list.first();
        if first.is_some_and(|first| first.end != EndSignal::Estimate) {
            self.advanced_at = now;
        }
    }

    fn position(&self, id: RequestId) -> Option<usize> {
        self.list.iter().position(|prefill| prefill.id == id)
    }

    fn add_up(&mut self) {
        self.left = Work::default();
        self.observed = Work::default();
        self.longest = Work::default();
        self.tokens_left = 0;
        self.sequences = 0;
        for prefill in &self.list {
            let left = prefill.left();
            self.left = self.left + left;
            let cached = prefill.cached_after_pull();
            self.tokens_left += u64::from(prefill.tokens.saturating_sub(cached.all));
            self.sequences += prefill.sequences;
            if prefill.end == EndSignal::Estimate {
                continue;
            }
            self.observed = self.observed + left;
            if left.tokens > self.longest.tokens {
                self.longest = left;
            }
        }
    }
}
