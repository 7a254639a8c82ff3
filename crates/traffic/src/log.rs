//! A model's counters for each time step, and the statistics derived from them.

use kvindex_proto::v1::{self, HitRateOrigin, RequestResult};
use serde::{Deserialize, Serialize};
use std::time::Duration;

use crate::sources::SourceComparison;
use crate::steps::{StepRing, TimeStep, Window};
use crate::times::TimeHistogram;

/// Maximum plausible prompt length. A larger reported value is ignored, because it would outweigh
/// all real ones.
const MAX_PROMPT_TOKENS: u64 = 1 << 24;
/// Maximum plausible TTFT. A longer one is ignored, because no client waits for a day.
const MAX_FIRST_TOKEN_MS: f64 = 86_400_000.0;

/// Prompt tokens, and the part of them that was not computed again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSums {
    /// All prompt tokens.
    pub prompt: u64,
    /// Prompt tokens that were served from a cache.
    pub cached: u64,
}

impl TokenSums {
    /// Returns the token usage of a request, if it is complete and plausible.
    fn from_usage(request: &v1::RequestReport) -> Option<Self> {
        let prompt = prompt_tokens(request)?;
        let cached = request.cached_tokens?;
        (cached <= prompt && prompt <= MAX_PROMPT_TOKENS).then_some(Self { prompt, cached })
    }

    /// Adds other tokens.
    pub fn merge(&mut self, other: Self) {
        self.prompt = self.prompt.saturating_add(other.prompt);
        self.cached = self.cached.saturating_add(other.cached);
    }

    /// Returns the share of cached tokens; `None` if there are no tokens.
    #[must_use]
    pub fn hit_rate(self) -> Option<f64> {
        share(self.cached, self.prompt)
    }
}

fn share(part: u64, whole: u64) -> Option<f64> {
    (whole > 0).then(|| part.min(whole) as f64 / whole as f64)
}

/// Returns a request's TTFT, if it is reported and plausible.
pub(crate) fn ttft_ms(request: &v1::RequestReport) -> Option<f64> {
    let is_possible = |time_ms: &f64| (0.0..=MAX_FIRST_TOKEN_MS).contains(time_ms);
    request.ttft_ms.filter(is_possible)
}

/// Returns the length of a request's prompt; `None` if the report has only an estimate.
fn prompt_tokens(report: &v1::RequestReport) -> Option<u64> {
    let request = report.request.as_ref();
    let matched =
        request.filter(|request| request.unmatched.is_empty() && request.prompt_tokens > 0);
    report
        .prompt_tokens
        .or(matched.map(|request| request.prompt_tokens))
}

/// Returns true if the client of a request got an error.
pub(crate) fn is_error(request: &v1::RequestReport) -> bool {
    matches!(
        request.result(),
        RequestResult::Invalid | RequestResult::Failed
    )
}

/// Counters for the requests that ended in a time interval.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct RequestCounts {
    all: u64,
    with_known_result: u64,
    errors: u64,
    invalid: u64,
    cancelled: u64,
    ttft: TimeHistogram,
    with_usage: u64,
    usage: TokenSums,
    /// Prompt tokens of the responses that did not report their cached tokens.
    unmeasured_tokens: u64,
}

impl RequestCounts {
    fn add(&mut self, request: &v1::RequestReport) {
        self.all += 1;
        if request.result() != RequestResult::Unknown {
            self.with_known_result += 1;
        }
        if is_error(request) {
            self.errors += 1;
        }
        if request.result() == RequestResult::Invalid {
            self.invalid += 1;
        }
        if request.result() == RequestResult::Cancelled {
            self.cancelled += 1;
        }
        if let Some(time_ms) = ttft_ms(request) {
            self.ttft.add(time_ms);
        }
        if let Some(usage) = TokenSums::from_usage(request) {
            self.with_usage += 1;
            self.usage.merge(usage);
        } else if request.cached_tokens.is_none()
            && let Some(tokens @ 0..=MAX_PROMPT_TOKENS) = prompt_tokens(request)
        {
            self.unmeasured_tokens += tokens;
        }
    }

    fn served(&self) -> u64 {
        self.with_known_result
            .saturating_sub(self.errors + self.cancelled)
    }

    fn merge(&mut self, other: &Self) {
        self.all += other.all;
        self.with_known_result += other.with_known_result;
        self.errors += other.errors;
        self.invalid += other.invalid;
        self.cancelled += other.cancelled;
        self.ttft.merge(&other.ttft);
        self.with_usage += other.with_usage;
        self.usage.merge(other.usage);
        self.unmeasured_tokens += other.unmeasured_tokens;
    }
}

/// Counters for the prefix-match queries in a time interval.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct QueryCounts {
    times: TimeHistogram,
    /// The prompts' tokens, and those of their best matches.
    tokens: TokenSums,
}

impl QueryCounts {
    fn merge(&mut self, other: &Self) {
        self.times.merge(&other.times);
        self.tokens.merge(other.tokens);
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct StepCounts {
    requests: RequestCounts,
    queries: QueryCounts,
    /// Prompt tokens according to the engines' own counters.
    engine_tokens: TokenSums,
    /// The highest sampled number of waiting requests.
    waiting: Option<u64>,
}

/// One model's counters for the last few minutes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct TrafficLog {
    steps: StepRing<StepCounts>,
    waiting_now: Option<u64>,
}

impl TrafficLog {
    /// Counts a request that has ended. Ignores implausible values in its report.
    pub fn add_request(&mut self, step: TimeStep, request: &v1::RequestReport) {
        self.steps.at(step).requests.add(request);
    }

    /// Counts a query that took `time`. `tokens` are those of its prompt and of its best match.
    pub fn add_query(&mut self, step: TimeStep, tokens: TokenSums, time: Duration) {
        let queries = &mut self.steps.at(step).queries;
        queries.times.add(time.as_secs_f64() * 1e3);
        queries.tokens.merge(tokens);
    }

    /// Adds the increase of an engine's own counters.
    pub fn add_engine_tokens(&mut self, step: TimeStep, increase: TokenSums) {
        self.steps.at(step).engine_tokens.merge(increase);
    }

    /// Records how many requests wait now; `None` if that is unknown.
    pub fn set_waiting(&mut self, step: TimeStep, waiting: Option<u64>) {
        self.waiting_now = waiting;
        if waiting.is_some() {
            let counts = self.steps.at(step);
            counts.waiting = counts.waiting.max(waiting);
        }
    }

    /// Adds another node's log of the same model.
    ///
    /// Each request and each query reaches one node, so these are summed. Engine tokens are not,
    /// because every node receives all engines' metrics. Only one node holds the scheduler's queue,
    /// so the number of waiting requests is the maximum over the nodes.
    pub fn add_node(&mut self, other: &Self, window: Window) {
        for (step, theirs) in other.steps.within(window) {
            let ours = self.steps.at(step);
            ours.requests.merge(&theirs.requests);
            ours.queries.merge(&theirs.queries);
            ours.waiting = ours.waiting.max(theirs.waiting);
        }
        self.waiting_now = self.waiting_now.max(other.waiting_now);
    }

    /// Returns the number of queries in each step of the window that has any.
    pub fn queries(&self, window: Window) -> impl Iterator<Item = (TimeStep, u64)> {
        let steps = self.steps.within(window);
        let counts = steps.map(|(step, counts)| (step, counts.queries.times.count()));
        counts.filter(|(_, queries)| *queries > 0)
    }

    /// Returns true if a request has ended within the window.
    #[must_use]
    pub fn has_requests(&self, window: Window) -> bool {
        let mut steps = self.steps.within(window);
        steps.any(|(_, counts)| counts.requests.all > 0)
    }

    /// Returns the figures of a window, without steps if nothing has happened in it.
    #[must_use]
    pub fn compact_series(&self, window: Window) -> v1::TrafficSeries {
        let mut waiting = None;
        for (_, counts) in self.steps.within(window) {
            let is_idle = counts.requests.all == 0
                && counts.queries.times.count() == 0
                && counts.engine_tokens.prompt == 0
                && counts.waiting.unwrap_or(0) == 0;
            if !is_idle {
                return self.series(window);
            }
            waiting = waiting.max(counts.waiting);
        }
        v1::TrafficSeries {
            summary: Some(v1::TrafficFigures {
                waiting,
                ..v1::TrafficFigures::default()
            }),
            waiting_now: self.waiting_now,
            ..v1::TrafficSeries::default()
        }
    }

    /// Returns the figures of a window.
    #[must_use]
    pub fn series(&self, window: Window) -> v1::TrafficSeries {
        let mut sum = TrafficSum::new(window);
        sum.add(self);
        sum.series()
    }

    /// Chooses a single source for all hit rates in a window, so that the points of a plot are
    /// comparable.
    fn hit_rate_origin(&self, window: Window) -> HitRateOrigin {
        let mut counted = TokenSums::default();
        let mut measured = TokenSums::default();
        let mut unmeasured_tokens = 0;
        let mut with_usage = 0;
        let mut served = 0;
        for (_, counts) in self.steps.within(window) {
            counted.merge(counts.engine_tokens);
            measured.merge(counts.requests.usage);
            unmeasured_tokens += counts.requests.unmeasured_tokens;
            with_usage += counts.requests.with_usage;
            served += counts.requests.served();
        }
        // Use the responses' hit rate only if at least half of the served requests reported their
        // token usage. Streamed responses report it only if the client asks, and the few other
        // responses are not representative.
        let by_responses = if measured.prompt > 0 && 2 * with_usage >= served {
            HitRateOrigin::Responses
        } else {
            HitRateOrigin::Unspecified
        };
        let Some(theirs) = counted.hit_rate() else {
            return by_responses;
        };
        let reported_tokens = measured.prompt + unmeasured_tokens;
        let unmeasured_share = share(unmeasured_tokens, reported_tokens).unwrap_or(0.0);
        let at_least = share(measured.cached, reported_tokens).unwrap_or(theirs);
        let comparison = SourceComparison {
            counted_tokens: counted.prompt as f64,
            reported_tokens: reported_tokens as f64,
            unmeasured_share,
            difference: (at_least - theirs).max(theirs - at_least - unmeasured_share),
        };
        if comparison.prefers_counters() {
            HitRateOrigin::Engines
        } else {
            by_responses
        }
    }
}

/// The counters of a time interval, with the token sums from the chosen source of the hit rate.
#[derive(Debug, Clone, Default)]
struct RatedCounts {
    requests: RequestCounts,
    queries: QueryCounts,
    tokens: TokenSums,
    waiting: Option<u64>,
}

impl RatedCounts {
    fn figures(&self) -> v1::TrafficFigures {
        let requests = &self.requests;
        v1::TrafficFigures {
            hit_rate: self.tokens.hit_rate(),
            prompt_tokens: self.tokens.prompt,
            ttft_p50_ms: requests.ttft.percentile_ms(50),
            ttft_p95_ms: requests.ttft.percentile_ms(95),
            ttft_requests: requests.ttft.count(),
            requests: requests.all,
            errors: requests.errors,
            invalid_requests: requests.invalid,
            error_rate: share(requests.errors, requests.with_known_result),
            waiting: self.waiting,
            usage_requests: requests.with_usage,
            cancelled_requests: requests.cancelled,
            queries: self.queries.times.count(),
            query_p50_ms: self.queries.times.percentile_ms(50),
            query_p99_ms: self.queries.times.percentile_ms(99),
            matched_share: self.queries.tokens.hit_rate(),
        }
    }
}

/// The logs of several models together.
#[derive(Debug)]
pub struct TrafficSum {
    window: Window,
    /// The summed counters for each step of the window.
    steps: Vec<RatedCounts>,
    origin: HitRateOrigin,
    waiting_now: Option<u64>,
}

impl TrafficSum {
    /// Creates a sum of no models.
    #[must_use]
    pub fn new(window: Window) -> Self {
        Self {
            window,
            steps: window.steps().map(|_| RatedCounts::default()).collect(),
            origin: HitRateOrigin::Unspecified,
            waiting_now: None,
        }
    }

    /// Adds a model.
    pub fn add(&mut self, log: &TrafficLog) {
        let origin = log.hit_rate_origin(self.window);
        for (step, sum) in self.window.steps().zip(&mut self.steps) {
            let Some(counts) = log.steps.get(step) else {
                continue;
            };
            sum.requests.merge(&counts.requests);
            sum.queries.merge(&counts.queries);
            sum.tokens.merge(match origin {
                HitRateOrigin::Engines => counts.engine_tokens,
                HitRateOrigin::Responses => counts.requests.usage,
                HitRateOrigin::Unspecified | HitRateOrigin::Mixed => TokenSums::default(),
            });
            sum.waiting = sum_of_known(sum.waiting, counts.waiting);
        }
        self.waiting_now = sum_of_known(self.waiting_now, log.waiting_now);
        if self.origin == HitRateOrigin::Unspecified {
            self.origin = origin;
        } else if origin != HitRateOrigin::Unspecified && origin != self.origin {
            self.origin = HitRateOrigin::Mixed;
        }
    }

    /// Returns the figures of each step, and of the whole window.
    #[must_use]
    pub fn series(&self) -> v1::TrafficSeries {
        let mut whole = RatedCounts::default();
        for step in &self.steps {
            whole.requests.merge(&step.requests);
            whole.queries.merge(&step.queries);
            whole.tokens.merge(step.tokens);
            whole.waiting = whole.waiting.max(step.waiting);
        }
        v1::TrafficSeries {
            summary: Some(whole.figures()),
            steps: self.steps.iter().map(RatedCounts::figures).collect(),
            hit_rate_origin: self.origin.into(),
            waiting_now: self.waiting_now,
        }
    }
}

/// Returns the sum of the numbers that are known; `None` if neither is.
#[must_use]
pub fn sum_of_known(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    one.into_iter().chain(other).reduce(u64::saturating_add)
}

#[cfg(test)]
#[path = "log_test.rs"]
mod tests;
