//! Decides whether an engine gets requests: a state machine without socket and clock.
//!
//! | from | event | to |
//! | --- | --- | --- |
//! | ready | three errors in a row | ejected |
//! | ready, on trial | a refusal, or requests that wait without any output | *suspected*: it serves, and is probed |
//! | suspected | the probe is served, or the engine is only busy | as before |
//! | suspected | anything else | ejected |
//! | ejected | a probe is answered | *on trial*: it gets one request at a time |
//! | on trial | a request succeeds | ready |
//! | on trial | an error | ejected, with a pause before the next probe |
//!
//! Independently of that, an engine is out while it is unreachable, its metrics are stale, or they show that it sleeps.
//!
//! The metrics come from a node. What a node cannot read is no evidence against the engine: this process then reads
//! them itself, which is a *scrape*. Only a scrape makes an engine unreachable or its metrics stale.

use kvindex_engines::{EngineFault, EngineMetrics};
use std::time::{Duration, Instant};

/// Errors in a row that eject an engine.
const MAX_ERRORS: u32 = 3;
/// Silence after which an engine is suspected, besides the time for its prompts.
const STALL_TIME: Duration = Duration::from_secs(2);
/// Time that a slow engine needs for a prompt token, and the time that a cached one adds to its steps.
const TIME_PER_TOKEN: Duration = Duration::from_micros(500);
const TIME_PER_CACHED_TOKEN: Duration = Duration::from_micros(50);
/// Time limit of a probe. Other output within this time shows that the engine is only busy.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before a probe doubles with each failed trial, up to this.
const MAX_PROBE_PAUSE: Duration = Duration::from_secs(30);
/// Age at which metrics are stale.
const STALE_TIME: Duration = Duration::from_secs(5);
/// Age up to which a node's reading replaces scrapes. It is usually below 2.3 s: a second until the next reading, a
/// quarter until another node has that, and a second until this process asks again.
const MAX_READING_AGE: Duration = Duration::from_secs(3);
/// Time limit of a scrape if the last page is older than that, so that waiting for a node does not hide a hanging engine.
const LATE_SCRAPE_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether an engine can serve requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    Ready,
    /// Back from an ejection, and no request has succeeded yet.
    OnTrial,
    /// Probably broken. The cause may also be the requests or the network, so only a share of all engines is kept out.
    Failing {
        since: Instant,
        reason: &'static str,
    },
    /// Accepts no connections.
    Unreachable,
    Asleep,
}

impl Condition {
    /// All names of failures.
    pub(crate) const FAILURES: [&str; 4] = ["errors", "stalled", "stale_metrics", "unreachable"];

    /// Returns one word for logs, metrics and the status page.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::OnTrial => "on_trial",
            Self::Failing { reason, .. } => reason,
            Self::Unreachable => "unreachable",
            Self::Asleep => "asleep",
        }
    }
}

/// The result of a call for an engine's metrics.
#[derive(Debug, Clone)]
pub(super) enum Scrape {
    /// An engine without metrics answers with an empty page.
    Answered(EngineMetrics),
    Unreachable,
    Failed,
    /// No answer within [`Health::scrape_timeout`].
    TimedOut,
}

/// A node's attempt to read an engine's metrics.
#[derive(Debug, Clone)]
pub(super) struct NodeReading {
    pub(super) id: u64,
    pub(super) taken_at: Instant,
    /// `None` if the node could not read them.
    pub(super) metrics: Option<EngineMetrics>,
}

/// What follows from a node's reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadingUse {
    /// It has the newest metrics.
    Newest,
    /// It is known already, or older than what is known.
    Outdated,
    /// It is the first that has failed, so a scrape should begin at once.
    ScrapeNow,
}

/// The result of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Probe {
    Served,
    /// It proves nothing: the engine may need another credential, or serve only embeddings.
    Rejected,
    /// Status 429 or 503.
    Overloaded,
    Failed,
    TimedOut,
}

/// How an engine sends its response.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ResponseForm {
    #[default]
    Whole,
    Streamed,
}

/// A request at the engine.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct OpenRequest {
    pub(crate) response_form: ResponseForm,
    /// Prompt tokens without and with a match, until the first output.
    pub(crate) uncached_tokens: u64,
    pub(crate) cached_tokens: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Standing {
    #[default]
    Serving,
    Suspected {
        reason: &'static str,
    },
    Ejected {
        since: Instant,
        reason: &'static str,
        first_probe: Instant,
    },
}

#[derive(Debug, Default)]
pub(super) struct Health {
    standing: Standing,
    /// Errors, and ejections, since the last successful request.
    errors: u32,
    ejections: u32,
    last_output: Option<Instant>,
    /// The time for which requests have waited since then, and the time that their prompts may need.
    silence: Duration,
    prefill_time: Duration,
    /// The last metrics, and their time.
    metrics: Option<(EngineMetrics, Instant)>,
    /// The newest reading of a node.
    node_reading: Option<NodeReading>,
    /// Whether the metrics have ever shown a step. If so, they show output that this process does not see.
    counts_steps: bool,
    stale_since: Option<Instant>,
    is_unreachable: bool,
}

impl Health {
    pub(super) fn condition(&self) -> Condition {
        match (self.standing, self.stale_since) {
            _ if self.is_unreachable => Condition::Unreachable,
            _ if self.metrics().is_some_and(|metrics| metrics.is_asleep) => Condition::Asleep,
            (Standing::Ejected { since, reason, .. }, _) => Condition::Failing { since, reason },
            (_, Some(since)) => Condition::Failing {
                since,
                reason: "stale_metrics",
            },
            _ if self.ejections > 0 => Condition::OnTrial,
            _ => Condition::Ready,
        }
    }

    /// Records that the engine has computed something.
    pub(super) fn record_output(&mut self, now: Instant) {
        self.last_output = Some(now);
        self.silence = Duration::ZERO;
        self.prefill_time = Duration::ZERO;
    }

    /// Records a response that has ended without an error.
    pub(super) fn record_success(&mut self) {
        if !matches!(self.standing, Standing::Ejected { .. }) {
            self.errors = 0;
            self.ejections = 0;
        }
    }

    pub(super) fn record_fault(&mut self, fault: EngineFault, now: Instant) {
        if fault == EngineFault::Refusal {
            return self.suspect("errors");
        }
        self.errors = self.errors.saturating_add(1);
        if self.errors >= MAX_ERRORS || self.ejections > 0 {
            self.eject("errors", now);
        }
    }

    /// Records that the engine accepts no connection. It is out until it answers a scrape.
    pub(super) fn record_unreachable(&mut self) {
        self.is_unreachable = true;
    }

    /// Returns the last metrics, from a node or a scrape.
    pub(super) fn metrics(&self) -> Option<&EngineMetrics> {
        self.metrics.as_ref().map(|(metrics, _)| metrics)
    }

    /// Returns true unless a node's reading tells all that a scrape would.
    pub(super) fn needs_scrape(&self, now: Instant) -> bool {
        self.is_unreachable || !self.is_read_by_node(now)
    }

    /// Returns the time limit of a scrape that begins now.
    pub(super) fn scrape_timeout(&self, now: Instant) -> Duration {
        if self.stale_since.is_none() && self.has_metrics_older_than(MAX_READING_AGE, now) {
            LATE_SCRAPE_TIMEOUT
        } else {
            STALE_TIME
        }
    }

    pub(super) fn record_node_reading(&mut self, reading: NodeReading, now: Instant) -> ReadingUse {
        let taken_at = reading.taken_at;
        if let Some(known) = &self.node_reading
            && (known.id == reading.id || known.taken_at > taken_at)
        {
            return ReadingUse::Outdated;
        }
        let was_read = self.is_read_by_node(now);
        let metrics = reading.metrics.clone();
        self.node_reading = Some(reading);
        let has_newer_scrape = self.metrics.as_ref().is_some_and(|(_, at)| *at > taken_at);
        match metrics {
            Some(metrics) if !has_newer_scrape => {
                self.record_metrics(metrics, taken_at, now);
                ReadingUse::Newest
            }
            None if was_read => ReadingUse::ScrapeNow,
            _ => ReadingUse::Outdated,
        }
    }

    pub(super) fn record_scrape(&mut self, scrape: Scrape, now: Instant) {
        self.is_unreachable = matches!(scrape, Scrape::Unreachable);
        // An engine that has never answered may speak another protocol.
        let is_old = self.has_metrics_older_than(STALE_TIME, now);
        match scrape {
            Scrape::Answered(metrics) => self.record_metrics(metrics, now, now),
            _ if self.is_read_by_node(now) => {}
            Scrape::TimedOut => self.stale_since = self.stale_since.or(Some(now)),
            Scrape::Failed if is_old => self.stale_since = self.stale_since.or(Some(now)),
            Scrape::Failed | Scrape::Unreachable => {}
        }
    }

    fn record_metrics(&mut self, metrics: EngineMetrics, taken_at: Instant, now: Instant) {
        if self
            .metrics()
            .is_some_and(|last| last.progress != metrics.progress)
        {
            self.counts_steps = true;
            self.record_output(now);
        }
        self.metrics = Some((metrics, taken_at));
        self.stale_since = None;
    }

    fn is_read_by_node(&self, now: Instant) -> bool {
        let reading = self.node_reading.as_ref();
        reading.is_some_and(|reading| {
            reading.metrics.is_some() && now < reading.taken_at + MAX_READING_AGE
        })
    }

    fn has_metrics_older_than(&self, age: Duration, now: Instant) -> bool {
        self.metrics
            .as_ref()
            .is_some_and(|(_, at)| now >= *at + age)
    }

    /// Returns true if silence is unusual for a request. One that is not streamed is silent while the engine decodes.
    pub(super) fn expects_output(&self, form: ResponseForm) -> bool {
        let has_no_requests =
            |metrics: &EngineMetrics| metrics.running == Some(0) && metrics.waiting < Some(1);
        let is_idle = self.metrics().is_some_and(has_no_requests);
        form == ResponseForm::Streamed || self.counts_steps || is_idle || self.stale_since.is_some()
    }

    /// Lets `elapsed` pass. Silence adds up over requests, so that clients that give up early do not hide a stall.
    pub(super) fn tick(&mut self, requests: &[OpenRequest], elapsed: Duration, now: Instant) {
        if self.has_output_within(elapsed, now)
            || !requests
                .iter()
                .any(|request| self.expects_output(request.response_form))
        {
            return;
        }
        // A match may be wrong. Only the counters would then show that the engine computes those tokens too.
        let per_cached_token = if self.counts_steps {
            TIME_PER_CACHED_TOKEN
        } else {
            TIME_PER_TOKEN
        };
        let prefill_time = |request: &OpenRequest| {
            TIME_PER_TOKEN * request.uncached_tokens as u32
                + per_cached_token * request.cached_tokens as u32
        };
        self.prefill_time = requests
            .iter()
            .map(prefill_time)
            .fold(self.prefill_time, Duration::max);
        self.silence += elapsed;
        if self.silence > STALL_TIME + self.prefill_time {
            self.suspect("stalled");
        }
    }

    pub(super) fn needs_probe(&self, now: Instant) -> bool {
        match self.standing {
            Standing::Serving => false,
            Standing::Suspected { .. } => true,
            Standing::Ejected { first_probe, .. } => now >= first_probe,
        }
    }

    /// Returns true if the engine hangs: it has neither answered the probe nor shown other output.
    pub(super) fn record_probe(&mut self, probe: Probe, now: Instant) -> bool {
        let is_busy = self.has_output_within(PROBE_TIMEOUT, now);
        let has_passed = match probe {
            Probe::Served => true,
            // The trial decides then.
            Probe::Rejected => is_busy || matches!(self.standing, Standing::Ejected { .. }),
            Probe::Overloaded | Probe::TimedOut => is_busy,
            Probe::Failed => false,
        };
        if has_passed {
            self.standing = Standing::Serving;
            self.silence = Duration::ZERO;
            self.prefill_time = Duration::ZERO;
        } else if let Standing::Suspected { reason } = self.standing {
            self.eject(reason, now);
        }
        probe == Probe::TimedOut && !has_passed
    }

    fn has_output_within(&self, time: Duration, now: Instant) -> bool {
        self.last_output.is_some_and(|at| now < at + time)
    }

    fn suspect(&mut self, reason: &'static str) {
        if self.standing == Standing::Serving {
            self.standing = Standing::Suspected { reason };
        }
    }

    /// The pauses before the first probe are 0, 1, 3, 7 and 15 s.
    fn eject(&mut self, reason: &'static str, now: Instant) {
        if !matches!(self.standing, Standing::Ejected { .. }) {
            let pause = Duration::from_secs((1 << self.ejections.min(8)) - 1).min(MAX_PROBE_PAUSE);
            self.standing = Standing::Ejected {
                since: now,
                reason,
                first_probe: now + pause,
            };
            self.ejections = self.ejections.saturating_add(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn page(running: u64, progress: Option<u64>) -> Scrape {
        Scrape::Answered(EngineMetrics {
            running: Some(running),
            progress,
            ..EngineMetrics::default()
        })
    }

    /// Returns the seconds after which an engine with these pages is suspected.
    fn suspected_after(request: OpenRequest, page: impl Fn(u64) -> Scrape) -> Option<u64> {
        let mut health = Health::default();
        let start = Instant::now();
        (1..200).find(|second| {
            let now = start + Duration::from_secs(*second);
            health.record_scrape(page(*second), now);
            health.tick(&[request], SECOND, now);
            health.needs_probe(now)
        })
    }

    #[test]
    fn only_errors_in_a_row_eject_and_a_failed_trial_ejects_for_longer() {
        let mut health = Health::default();
        let mut now = Instant::now();
        for _ in 0..10 {
            health.record_success();
            (1..MAX_ERRORS).for_each(|_| health.record_fault(EngineFault::Error, now));
        }
        assert_eq!(health.condition(), Condition::Ready);
        for pause in [0, 1, 3, 7, 15, 30, 30] {
            health.record_fault(EngineFault::Error, now);
            now += pause * SECOND;
            assert!(!health.needs_probe(now - SECOND / 2) && health.needs_probe(now));
            health.record_probe(Probe::Failed, now);
            assert_eq!(health.condition().name(), "errors");
            health.record_probe(Probe::Rejected, now);
            assert_eq!(health.condition(), Condition::OnTrial);
        }
        health.record_success();
        assert_eq!(health.condition(), Condition::Ready);
    }

    #[test]
    fn silence_is_suspect_only_if_nothing_explains_it() {
        let whole = OpenRequest {
            response_form: ResponseForm::Whole,
            uncached_tokens: 100,
            cached_tokens: 0,
        };
        let streamed = OpenRequest {
            response_form: ResponseForm::Streamed,
            ..whole
        };
        let long = OpenRequest {
            uncached_tokens: 150_000,
            ..streamed
        };
        let turn = OpenRequest {
            cached_tokens: 150_000,
            ..streamed
        };
        let steps_until_ten = |second: u64| page(1, Some(second.min(10)));
        assert_eq!(suspected_after(streamed, |_| page(1, None)), Some(3));
        assert_eq!(
            suspected_after(long, steps_until_ten),
            Some(88),
            "a long prefill"
        );
        assert_eq!(
            suspected_after(turn, steps_until_ten),
            Some(20),
            "a long prompt that is cached"
        );
        assert_eq!(
            suspected_after(turn, |_| page(1, None)),
            Some(78),
            "the match may be wrong"
        );
        assert_eq!(
            suspected_after(streamed, |second| page(1, Some(second))),
            None,
            "the prefill of others"
        );
        assert_eq!(
            suspected_after(whole, |_| page(1, Some(7))),
            None,
            "a long response, and no sign of steps"
        );
        assert_eq!(suspected_after(whole, steps_until_ten), Some(13));
        assert_eq!(
            suspected_after(whole, |_| page(0, None)),
            Some(3),
            "the engine does not have the request"
        );
        assert_eq!(suspected_after(whole, |_| Scrape::TimedOut), Some(3));
    }

    #[test]
    fn suspected_engine_is_not_ejected_for_being_busy() {
        for (probe, has_output, condition, hangs) in [
            (Probe::Served, false, "ready", false),
            (Probe::Overloaded, true, "ready", false),
            (Probe::TimedOut, true, "ready", false),
            (Probe::Overloaded, false, "errors", false),
            (Probe::Failed, true, "errors", false),
            (Probe::Rejected, false, "errors", false),
            (Probe::TimedOut, false, "errors", true),
        ] {
            let mut health = Health::default();
            let now = Instant::now();
            (0..100).for_each(|_| health.record_fault(EngineFault::Refusal, now));
            assert_eq!(
                (health.condition(), health.needs_probe(now)),
                (Condition::Ready, true)
            );
            if has_output {
                health.record_output(now);
            }
            let seen = (health.record_probe(probe, now), health.condition().name());
            assert_eq!(seen, (hangs, condition), "{probe:?}, {has_output}");
        }
    }

    /// Returns a reading that was taken at this second, which is also its progress.
    fn reading(start: Instant, second: u32) -> NodeReading {
        let metrics = EngineMetrics {
            progress: Some(second.into()),
            ..EngineMetrics::default()
        };
        NodeReading {
            id: second.into(),
            taken_at: start + second * SECOND,
            metrics: Some(metrics),
        }
    }

    #[test]
    fn only_a_recent_and_successful_reading_replaces_scrapes() {
        let mut health = Health::default();
        let start = Instant::now();
        assert!(health.needs_scrape(start));
        health.record_node_reading(reading(start, 0), start);
        assert!(!health.needs_scrape(start + 2 * SECOND));
        assert!(health.needs_scrape(start + MAX_READING_AGE));

        for (second, expected) in [(1, ReadingUse::ScrapeNow), (20, ReadingUse::Outdated)] {
            let failed = NodeReading {
                metrics: None,
                ..reading(start, second)
            };
            let now = failed.taken_at;
            assert_eq!(health.record_node_reading(failed, now), expected);
            assert!(health.needs_scrape(now));
            assert_eq!(health.condition(), Condition::Ready);
        }
    }

    #[test]
    fn node_does_not_bring_back_an_engine_that_this_process_cannot_reach() {
        let mut health = Health::default();
        let start = Instant::now();
        health.record_unreachable();
        health.record_node_reading(reading(start, 0), start);
        assert_eq!(health.condition(), Condition::Unreachable);
        assert!(health.needs_scrape(start));
        health.record_scrape(page(0, None), start);
        assert_eq!(health.condition(), Condition::Ready);
        assert!(!health.needs_scrape(start));
    }

    #[test]
    fn repeated_or_older_reading_is_no_sign_of_progress() {
        let mut health = Health::default();
        let start = Instant::now();
        let now = start + 6 * SECOND;
        let newest = health.record_node_reading(reading(start, 2), now);
        assert_eq!(newest, ReadingUse::Newest);
        let repeated = NodeReading {
            taken_at: now,
            ..reading(start, 2)
        };
        health.record_scrape(page(0, Some(2)), start + 5 * SECOND);
        for outdated in [repeated, reading(start, 1), reading(start, 4)] {
            let used = health.record_node_reading(outdated, now);
            assert_eq!(used, ReadingUse::Outdated);
            assert_eq!(health.last_output, None);
        }
        health.record_node_reading(reading(start, 6), now);
        assert_eq!(health.last_output, Some(now));
    }

    #[test]
    fn page_that_stops_coming_is_stale_as_soon_as_without_a_node() {
        let mut health = Health::default();
        let start = Instant::now();
        health.record_node_reading(reading(start, 0), start);
        let scrape_begins = start + MAX_READING_AGE;
        let scrape_ends = scrape_begins + health.scrape_timeout(scrape_begins);
        assert!(scrape_ends <= start + SECOND + STALE_TIME);
        health.record_scrape(Scrape::TimedOut, scrape_ends);
        assert_eq!(health.condition().name(), "stale_metrics");
        assert_eq!(health.scrape_timeout(scrape_ends), STALE_TIME);
        health.record_node_reading(reading(start, 7), start + 8 * SECOND);
        assert_eq!(health.condition(), Condition::Ready);
    }

    #[test]
    fn metrics_are_stale_only_if_they_hang_or_have_worked_before() {
        let mut health = Health::default();
        let start = Instant::now();
        for (second, scrape, expected) in [
            (10, Scrape::Failed, "ready"),
            (11, Scrape::Unreachable, "unreachable"),
            (12, page(0, None), "ready"),
            (16, Scrape::Failed, "ready"),
            (17, Scrape::Failed, "stale_metrics"),
            (18, page(0, None), "ready"),
            (24, Scrape::TimedOut, "stale_metrics"),
        ] {
            health.record_scrape(scrape, start + second * SECOND);
            assert_eq!(health.condition().name(), expected, "at {second} s");
        }
    }
}
