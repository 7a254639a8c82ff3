//! Decides whether an engine gets requests: a state machine without socket and clock.
//!
//! An engine is *ejected* after several errors in a row, or when it *stalls*: a request waits for its first token, and the
//! engine shows no work. It returns when it answers a probe, and is then *on trial*: it gets one request at a time until
//! one succeeds. Independently of that, it is out while its metrics are stale, or show that it sleeps.

use kvindex_engines::EngineMetrics;
use std::time::{Duration, Instant};

/// Errors in a row that eject an engine.
const MAX_ERRORS: u32 = 3;
/// Silence after which an engine has stalled, and the time that is added for each token of its longest prompt.
const STALL_TIME: Duration = Duration::from_secs(4);
const STALL_TIME_PER_TOKEN: Duration = Duration::from_micros(500);
/// Age at which metrics are stale.
pub(super) const STALE_TIME: Duration = Duration::from_secs(5);
/// The first probe is sent at once. The pause before later ones doubles, up to this.
const MAX_PROBE_PAUSE: Duration = Duration::from_secs(30);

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
#[derive(Debug, Clone, Copy)]
pub(super) enum Scrape {
    /// An engine without metrics answers with an empty page.
    Answered(EngineMetrics),
    Unreachable,
    Failed,
    /// No answer within [`STALE_TIME`].
    TimedOut,
}

/// The result of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Probe {
    /// Any status below 500. A refusal proves little, so the trial decides.
    Answered,
    Failed,
    TimedOut,
}

/// The longest prompts that wait for their first token, in tokens.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Unanswered {
    pub(super) streamed: Option<u64>,
    /// Also those that are not streamed, and so are silent while the engine decodes.
    pub(super) all: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Health {
    errors: u32,
    ejection: Option<Ejection>,
    /// Ejections and failed probes since the last successful request.
    setbacks: u32,
    /// The time for which requests have waited since the engine last showed work, and the longest of their prompts.
    silence: Duration,
    silent_tokens: u64,
    has_worked_since_tick: bool,
    /// The last metrics, and their time.
    metrics: Option<(EngineMetrics, Instant)>,
    /// Whether the metrics have ever shown work. If so, they can tell a long response from a stall.
    shows_progress: bool,
    stale_since: Option<Instant>,
    is_unreachable: bool,
}

#[derive(Debug)]
struct Ejection {
    since: Instant,
    reason: &'static str,
    /// `None` while a probe is on its way.
    next_probe: Option<Instant>,
    has_worked_since_probe: bool,
}

impl Health {
    pub(super) fn condition(&self) -> Condition {
        match (&self.ejection, self.stale_since) {
            _ if self.is_unreachable => Condition::Unreachable,
            _ if self.metrics.is_some_and(|(metrics, _)| metrics.is_asleep) => Condition::Asleep,
            (Some(Ejection { since, reason, .. }), _) => Condition::Failing { since: *since, reason },
            (None, Some(since)) => Condition::Failing { since, reason: "stale_metrics" },
            (None, None) if self.setbacks > 0 => Condition::OnTrial,
            (None, None) => Condition::Ready,
        }
    }

    /// Records that the engine has computed something.
    pub(super) fn record_work(&mut self) {
        (self.silence, self.silent_tokens, self.has_worked_since_tick) = (Duration::ZERO, 0, true);
        self.ejection.iter_mut().for_each(|ejection| ejection.has_worked_since_probe = true);
    }

    /// Records the first token of a response.
    pub(super) fn record_success(&mut self) {
        if self.ejection.is_none() {
            (self.errors, self.setbacks) = (0, 0);
        }
    }

    /// Records a server error, a broken connection or a timeout.
    pub(super) fn record_error(&mut self, now: Instant) {
        self.errors += 1;
        if self.errors >= MAX_ERRORS || self.setbacks > 0 {
            self.eject("errors", now);
        }
    }

    /// Records that the engine accepts no connection. It is out until it answers a scrape.
    pub(super) fn record_unreachable(&mut self) {
        self.is_unreachable = true;
    }

    pub(super) fn record_scrape(&mut self, scrape: Scrape, now: Instant) {
        self.is_unreachable = matches!(scrape, Scrape::Unreachable);
        // An engine that has never answered may speak another protocol.
        let is_old = self.metrics.is_some_and(|(_, at)| now >= at + STALE_TIME);
        match scrape {
            Scrape::Answered(metrics) => {
                if self.metrics.is_some_and(|(last, _)| last.progress != metrics.progress) {
                    self.shows_progress = true;
                    self.record_work();
                }
                (self.metrics, self.stale_since) = (Some((metrics, now)), None);
            }
            Scrape::TimedOut => self.stale_since = self.stale_since.or(Some(now)),
            Scrape::Failed if is_old => self.stale_since = self.stale_since.or(Some(now)),
            Scrape::Failed | Scrape::Unreachable => {}
        }
    }

    /// Lets `elapsed` pass. Returns true if the engine has stalled.
    ///
    /// Silence adds up over requests, so that clients that give up early do not hide a stall.
    pub(super) fn tick(&mut self, unanswered: Unanswered, elapsed: Duration, now: Instant) -> bool {
        let has_no_requests =
            |metrics: EngineMetrics| metrics.running == Some(0) && metrics.waiting < Some(1);
        let is_idle = self.metrics.is_some_and(|(metrics, _)| has_no_requests(metrics));
        let watches_all = self.shows_progress || is_idle || self.stale_since.is_some();
        let tokens = if watches_all { unanswered.all } else { unanswered.streamed };
        let has_worked = std::mem::take(&mut self.has_worked_since_tick);
        if tokens.is_none() || has_worked || self.ejection.is_some() {
            return false;
        }
        self.silence += elapsed;
        self.silent_tokens = self.silent_tokens.max(unanswered.all.unwrap_or(0));
        let has_stalled = self.silence > STALL_TIME + STALL_TIME_PER_TOKEN * self.silent_tokens as u32;
        if has_stalled {
            self.eject("stalled", now);
        }
        has_stalled
    }

    /// Returns true if a probe is due. Call [`Health::record_probe`] then.
    pub(super) fn begin_probe(&mut self, now: Instant) -> bool {
        let Some(ejection) = &mut self.ejection else { return false };
        let is_due = ejection.next_probe.take_if(|at| *at <= now).is_some();
        ejection.has_worked_since_probe &= !is_due;
        is_due
    }

    /// Returns true if the engine hangs: it has neither answered the probe nor worked on anything else.
    pub(super) fn record_probe(&mut self, probe: Probe, now: Instant) -> bool {
        if probe == Probe::Answered {
            (self.ejection, self.silence, self.silent_tokens) = (None, Duration::ZERO, 0);
            return false;
        }
        let next_probe = Some(self.add_setback(now));
        self.ejection.as_mut().is_some_and(|ejection| {
            ejection.next_probe = next_probe;
            probe == Probe::TimedOut && !ejection.has_worked_since_probe
        })
    }

    fn eject(&mut self, reason: &'static str, now: Instant) {
        if self.ejection.is_none() {
            let next_probe = Some(self.add_setback(now));
            self.ejection = Some(Ejection { since: now, reason, next_probe, has_worked_since_probe: false });
        }
    }

    /// Returns the time of the next probe: now, then after 1, 3, 7 and 15 s.
    fn add_setback(&mut self, now: Instant) -> Instant {
        let pause = Duration::from_secs((1 << self.setbacks.min(8)) - 1);
        self.setbacks = self.setbacks.saturating_add(1);
        now + pause.min(MAX_PROBE_PAUSE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn page(running: u64, progress: Option<u64>) -> Scrape {
        Scrape::Answered(EngineMetrics { running: Some(running), progress, ..EngineMetrics::default() })
    }

    /// Returns the seconds after which an engine with these pages stalls.
    fn stalls_after(unanswered: Unanswered, page: impl Fn(u64) -> Scrape) -> Option<u64> {
        let (mut health, now) = (Health::default(), Instant::now());
        (1..200).find(|second| {
            health.record_scrape(page(*second), now);
            health.tick(unanswered, SECOND, now)
        })
    }

    #[test]
    fn only_errors_in_a_row_eject_and_a_failed_trial_ejects_for_longer() {
        let (mut health, mut now) = (Health::default(), Instant::now());
        for _ in 0..10 {
            health.record_success();
            (1..MAX_ERRORS).for_each(|_| health.record_error(now));
        }
        assert_eq!(health.condition(), Condition::Ready);
        for pause in [0, 1, 3, 7, 15, 30, 30] {
            health.record_error(now);
            assert_eq!(health.condition().name(), "errors");
            now += pause * SECOND;
            assert!(
                !health.begin_probe(now - SECOND / 2) && health.begin_probe(now) && !health.begin_probe(now)
            );
            health.record_probe(Probe::Answered, now);
            assert_eq!(health.condition(), Condition::OnTrial);
        }
        health.record_success();
        assert_eq!(health.condition(), Condition::Ready);
    }

    #[test]
    fn silence_is_a_stall_only_if_nothing_explains_it() {
        let streamed = |tokens| Unanswered { streamed: Some(tokens), all: Some(tokens) };
        let whole = Unanswered { streamed: None, all: Some(100) };
        assert_eq!(stalls_after(streamed(100), |_| page(1, None)), Some(5));
        assert_eq!(stalls_after(streamed(150_000), |_| page(1, None)), Some(80), "a long prefill");
        assert_eq!(
            stalls_after(streamed(100), |second| page(1, Some(second))),
            None,
            "the prefill of others"
        );
        assert_eq!(stalls_after(whole, |_| page(1, Some(7))), None, "a long response, and no sign of steps");
        assert_eq!(stalls_after(whole, |second| page(1, Some(second.min(10)))), Some(15), "the steps end");
        assert_eq!(stalls_after(whole, |_| page(0, None)), Some(5), "the engine does not have the request");
        assert_eq!(stalls_after(whole, |_| Scrape::TimedOut), Some(5));
        assert_eq!(stalls_after(Unanswered::default(), |_| page(0, Some(7))), None, "no requests");
    }

    #[test]
    fn engine_hangs_only_if_it_shows_no_work_during_a_probe() {
        let (mut health, now) = (Health::default(), Instant::now());
        health.eject("stalled", now);
        for (minute, works) in [(1, true), (2, false)] {
            let now = now + 60 * minute * SECOND;
            assert!(health.begin_probe(now));
            if works {
                health.record_work();
            }
            assert_eq!(health.record_probe(Probe::TimedOut, now), !works);
        }
    }

    #[test]
    fn metrics_are_stale_only_if_they_hang_or_have_worked_before() {
        let (mut health, start) = (Health::default(), Instant::now());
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
