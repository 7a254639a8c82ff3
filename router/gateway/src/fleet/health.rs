//! Tracks whether an engine is reachable and awake, and keeps its latest metrics. A state machine
//! without I/O or a clock.
//!
//! The metrics usually come from a kvindex node's scrape. If that fails, the engine is not blamed,
//! and the gateway scrapes it directly. A node's failed scrape never marks an engine unreachable,
//! but the gateway's own can. If the node pauses because the page is costly for the engine, the
//! gateway pauses too.
//!
//! Metrics are optional. Without them, an engine's load is unknown, and only failed requests and
//! health probes can take it out of rotation.

use kvindex_engines::{EngineMetrics, RankLoad, ScheduledRank, ScrapeCost, ScrapeReader};
use kvindex_resilience::{MetricsView, Presence, TICK};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Timeout of the gateway's own scrape. When a scrape fails, metrics of at least this age are
/// discarded.
pub(super) const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum age at which a node's scrape makes the gateway's own unnecessary. The age is usually
/// below 2.3 s: 1 s until the next scrape, 0.25 s to reach another node, and 1 s until this process
/// polls again.
const MAX_SCRAPE_AGE: Duration = Duration::from_secs(3);

/// The result of the gateway's own scrape of an engine.
#[derive(Debug, Clone)]
pub(super) enum Scrape {
    /// The engine responded. One without metrics responds with an empty body.
    Answered(EngineMetrics),
    /// The connection was refused. The engine may be finishing its requests before it exits.
    NotListening,
    /// The connection failed for any other reason.
    Unreachable,
    /// The engine answers, but may have another model than the known one.
    OtherModel,
    Failed,
    /// No answer within [`SCRAPE_TIMEOUT`].
    TimedOut,
}

impl Scrape {
    pub(super) fn leaves_unreachable(&self) -> bool {
        matches!(
            self,
            Self::NotListening | Self::Unreachable | Self::OtherModel
        )
    }
}

/// The result of a node's scrape of an engine.
#[derive(Debug, Clone)]
pub(super) struct NodeScrape {
    pub(super) id: u64,
    pub(super) taken_at: Instant,
    /// The scraped metrics, or `None` if the scrape failed.
    pub(super) metrics: Option<EngineMetrics>,
    /// The time for which the node spares the engine further scrapes; usually zero.
    pub(super) pause: Duration,
}

/// The outcome of recording a node's scrape.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ScrapeUse {
    /// The scrape provides the newest metrics.
    Newest,
    /// The scrape is a duplicate, or older than the known metrics.
    Outdated,
    /// The node's scrapes just started failing, so the gateway should scrape the engine itself
    /// immediately.
    ScrapeNow,
}

#[derive(Debug, Default)]
pub(super) struct Health {
    /// The latest metrics, and when they were scraped.
    metrics: Option<(EngineMetrics, Instant)>,
    /// The latest scrape by a node.
    node_scrape: Option<NodeScrape>,
    /// The time of the last scrape whose step counters had changed.
    stepped_at: Option<Instant>,
    /// Maps each rank's number in the metrics to the same time for that rank's counters.
    rank_stepped_at: BTreeMap<Option<u32>, Instant>,
    /// Whether the gateway's own last scrape failed although the engine's host responded.
    has_failed_scrape: bool,
    is_unreachable: bool,
    /// When a connection to the engine last failed.
    failed_at: Option<Instant>,
    /// When a node last asked for the engine's models, and got them.
    node_listed_at: Option<Instant>,
    /// Whether the engine counts as unreachable only because of [`Scrape::OtherModel`].
    has_other_model: bool,
    own_scrape_cost: ScrapeCost,
    /// The time before which the gateway spares the engine its own scrapes.
    paused_until: Option<Instant>,
    /// Whether that pause is longer than the usual interval.
    has_costly_page: bool,
}

impl Health {
    pub(super) fn presence(&self) -> Presence {
        if self.is_unreachable {
            Presence::Unreachable
        } else if self.metrics().is_some_and(|metrics| metrics.is_asleep) {
            Presence::Asleep
        } else {
            Presence::Up
        }
    }

    pub(super) fn has_other_model(&self) -> bool {
        self.has_other_model
    }

    /// Returns when the engine's step counters last changed. They also count output that this
    /// process does not see.
    pub(super) fn stepped_at(&self) -> Option<Instant> {
        self.stepped_at
    }

    /// Records a failed connection. The engine stays unreachable until it answers the gateway's own
    /// scrape.
    pub(super) fn record_unreachable(&mut self, now: Instant) {
        self.is_unreachable = true;
        self.failed_at = Some(now);
    }

    pub(super) fn record_node_list(&mut self, asked_at: Instant) {
        self.node_listed_at = self.node_listed_at.max(Some(asked_at));
    }

    /// Returns true if a node has read the engine's models since the last failed connection.
    pub(super) fn has_node_list_since_failure(&self) -> bool {
        self.node_listed_at > self.failed_at
    }

    /// Returns the last metrics, from a node's scrape or the gateway's own.
    pub(super) fn metrics(&self) -> Option<&EngineMetrics> {
        self.metrics.as_ref().map(|(metrics, _)| metrics)
    }

    /// Returns true if the gateway must scrape the engine itself, because it is unreachable or no
    /// node has recent metrics.
    pub(super) fn needs_scrape(&self, now: Instant) -> bool {
        self.is_unreachable || !self.is_read_by_node(now) && !self.is_paused(now)
    }

    fn is_paused(&self, now: Instant) -> bool {
        self.paused_until.is_some_and(|until| now < until)
    }

    /// Records the time that the engine took for the gateway's own scrape.
    pub(super) fn record_scrape_time(&mut self, began: Instant, took: Duration) {
        self.own_scrape_cost.record(took);
        let interval = ScrapeReader::Gateway.min_interval(self.own_scrape_cost.estimate());
        self.paused_until = Some(began + interval);
        self.has_costly_page = interval > TICK;
    }

    pub(super) fn record_node_scrape(&mut self, scrape: NodeScrape, now: Instant) -> ScrapeUse {
        let taken_at = scrape.taken_at;
        if let Some(known) = &self.node_scrape
            && (known.id == scrape.id || known.taken_at > taken_at)
        {
            return ScrapeUse::Outdated;
        }
        let was_read = self.is_read_by_node(now);
        let metrics = scrape.metrics.clone();
        self.node_scrape = Some(scrape);
        let has_newer_scrape = self.metrics.as_ref().is_some_and(|(_, at)| *at > taken_at);
        match metrics {
            Some(metrics) if !has_newer_scrape => {
                self.record_metrics(metrics, taken_at);
                ScrapeUse::Newest
            }
            None if self.is_read_by_node(now) => {
                self.metrics.take_if(|_| !has_newer_scrape);
                ScrapeUse::Outdated
            }
            None if was_read => ScrapeUse::ScrapeNow,
            _ => ScrapeUse::Outdated,
        }
    }

    pub(super) fn record_scrape(&mut self, scrape: Scrape, now: Instant) {
        self.is_unreachable = scrape.leaves_unreachable();
        self.has_other_model = matches!(scrape, Scrape::OtherModel);
        if self.is_unreachable && !self.has_other_model {
            self.failed_at = Some(now);
        }
        self.has_failed_scrape = matches!(scrape, Scrape::NotListening | Scrape::Failed);
        if let Scrape::Answered(metrics) = scrape {
            self.record_metrics(metrics, now);
        } else if self.has_metrics_older_than(SCRAPE_TIMEOUT, now) {
            self.metrics = None;
        }
    }

    fn record_metrics(&mut self, metrics: EngineMetrics, taken_at: Instant) {
        if self
            .metrics()
            .is_some_and(|last| last.progress != metrics.progress)
        {
            self.stepped_at = Some(taken_at);
        }
        let earlier = self.metrics().map_or(&[][..], |last| last.load.ranks());
        let stepped_at = |load: &RankLoad| {
            let position = earlier.binary_search_by_key(&load.rank, |last| last.rank);
            let is_unchanged = position.is_ok_and(|at| earlier[at].progress == load.progress);
            match self.rank_stepped_at.get(&load.rank) {
                Some(known) if is_unchanged => (load.rank, *known),
                _ => (load.rank, taken_at),
            }
        };
        let counting = metrics.load.ranks().iter();
        let counting = counting.filter(|load| load.progress.is_some());
        self.rank_stepped_at = counting.map(stepped_at).collect();
        self.metrics = Some((metrics, taken_at));
    }

    /// Returns when the step counters of each of `ranks` last changed, or were first seen. Leaves
    /// out the ranks that have none of their own.
    pub(super) fn rank_steps(&self, ranks: &mut [ScheduledRank<u32>]) -> BTreeMap<u32, Instant> {
        let loads = self.metrics().and_then(|last| last.load.by_rank(ranks));
        let loads = loads.into_iter().flatten();
        loads
            .filter_map(|(rank, load)| Some((rank, *self.rank_stepped_at.get(&load.rank)?)))
            .collect()
    }

    fn is_read_by_node(&self, now: Instant) -> bool {
        let scrape = self.node_scrape.as_ref();
        scrape.is_some_and(|scrape| {
            let replaces_own = scrape.metrics.is_some() || !scrape.pause.is_zero();
            let age = now.saturating_duration_since(scrape.taken_at);
            replaces_own && age < MAX_SCRAPE_AGE.saturating_add(scrape.pause)
        })
    }

    fn is_between_costly_scrapes(&self, now: Instant) -> bool {
        let node_pauses = self
            .node_scrape
            .as_ref()
            .is_some_and(|scrape| !scrape.pause.is_zero());
        let is_due_soon = self
            .paused_until
            .is_some_and(|until| now < until + MAX_SCRAPE_AGE);
        node_pauses && self.is_read_by_node(now)
            || is_due_soon && self.has_costly_page && self.metrics.is_some()
    }

    fn has_metrics_older_than(&self, age: Duration, now: Instant) -> bool {
        self.metrics
            .as_ref()
            .is_some_and(|(_, at)| now >= *at + age)
    }

    /// Returns whether the metrics can show that the engine is working even while the gateway sees
    /// no output from it. Stale metrics cannot.
    pub(super) fn metrics_view(&self, now: Instant) -> MetricsView {
        let is_old = self.has_metrics_older_than(MAX_SCRAPE_AGE, now);
        let has_no_requests =
            |metrics: &EngineMetrics| metrics.running == Some(0) && metrics.waiting < Some(1);
        match self.metrics() {
            Some(metrics) if !is_old => {
                if self.stepped_at.is_some() || has_no_requests(metrics) {
                    MetricsView::ShowsWork
                } else {
                    MetricsView::HidesWork
                }
            }
            _ if self.has_failed_scrape => MetricsView::HidesWork,
            // The engine has responded, and nobody has asked it since.
            _ if self.is_between_costly_scrapes(now) => MetricsView::HidesWork,
            _ => MetricsView::Missing,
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

    #[test]
    fn only_recent_metrics_with_steps_or_without_requests_would_show_work() {
        use MetricsView::{HidesWork, Missing, ShowsWork};
        let steps = || vec![page(1, Some(7)), page(1, Some(8))];
        let after_steps = |last| [steps(), vec![last]].concat();
        for (pages, expected) in [
            (vec![page(1, None), page(1, None)], HidesWork),
            (vec![page(1, Some(7)), page(1, Some(7))], HidesWork),
            (steps(), ShowsWork),
            (vec![page(1, None), page(0, None)], ShowsWork),
            (vec![page(0, None), Scrape::TimedOut], Missing),
            (after_steps(Scrape::TimedOut), Missing),
            (after_steps(Scrape::Unreachable), Missing),
            (after_steps(Scrape::Failed), HidesWork),
            (after_steps(Scrape::NotListening), HidesWork),
        ] {
            let mut health = Health::default();
            let mut now = Instant::now();
            for scrape in pages.clone() {
                now += MAX_SCRAPE_AGE;
                health.record_scrape(scrape, now);
            }
            assert_eq!(health.metrics_view(now), expected, "{pages:?}");
        }
    }

    /// Returns a scrape taken `second` seconds after `start`, with `second` as its progress
    /// counter.
    fn scrape(start: Instant, second: u32) -> NodeScrape {
        let metrics = EngineMetrics {
            progress: Some(second.into()),
            ..EngineMetrics::default()
        };
        NodeScrape {
            pause: Duration::ZERO,
            id: second.into(),
            taken_at: start + second * SECOND,
            metrics: Some(metrics),
        }
    }

    #[test]
    fn only_a_recent_and_successful_node_scrape_replaces_own_scrapes() {
        let mut health = Health::default();
        let start = Instant::now();
        assert!(health.needs_scrape(start));
        health.record_node_scrape(scrape(start, 0), start);
        assert!(!health.needs_scrape(start + 2 * SECOND));
        assert!(health.needs_scrape(start + MAX_SCRAPE_AGE));

        for (second, expected) in [(1, ScrapeUse::ScrapeNow), (20, ScrapeUse::Outdated)] {
            let failed = NodeScrape {
                metrics: None,
                ..scrape(start, second)
            };
            let now = failed.taken_at;
            assert_eq!(health.record_node_scrape(failed, now), expected);
            assert!(health.needs_scrape(now));
            assert_eq!(health.presence(), Presence::Up);
        }
    }

    #[test]
    fn pause_of_a_node_also_holds_back_own_scrapes() {
        let start = Instant::now();
        for metrics in [Some(EngineMetrics::default()), None] {
            let mut health = Health::default();
            health.record_node_scrape(scrape(start, 0), start);
            let is_readable = metrics.is_some();
            let paused = NodeScrape {
                metrics,
                pause: 20 * SECOND,
                ..scrape(start, 1)
            };
            let used = health.record_node_scrape(paused, start + SECOND);
            assert_ne!(used, ScrapeUse::ScrapeNow);
            assert_eq!(health.metrics().is_some(), is_readable);
            assert!(!health.needs_scrape(start + 22 * SECOND));
            let view = |second| health.metrics_view(start + second * SECOND);
            assert_eq!(
                view(22),
                MetricsView::HidesWork,
                "silence is no sign of a stall"
            );
            assert_eq!(view(25), MetricsView::Missing);
            assert!(health.needs_scrape(start + 25 * SECOND));
        }
    }

    #[test]
    fn costly_own_scrapes_are_spaced_out_unless_the_engine_is_unreachable() {
        let mut health = Health::default();
        let start = Instant::now();
        for _ in 0..3 {
            assert!(health.needs_scrape(start + SECOND));
            health.record_scrape_time(start, SECOND / 2);
        }
        health.record_scrape(page(1, Some(1)), start);
        assert_eq!(
            health.metrics_view(start + 19 * SECOND),
            MetricsView::HidesWork
        );
        assert!(!health.needs_scrape(start + 19 * SECOND));
        assert!(health.needs_scrape(start + 20 * SECOND));
        health.record_unreachable(start);
        assert!(health.needs_scrape(start + SECOND));
    }

    #[test]
    fn node_does_not_bring_back_an_engine_that_this_process_cannot_reach() {
        let mut health = Health::default();
        let start = Instant::now();
        health.record_unreachable(start);
        health.record_node_scrape(scrape(start, 0), start);
        assert_eq!(health.presence(), Presence::Unreachable);
        assert!(health.needs_scrape(start));
        health.record_scrape(page(0, None), start);
        assert_eq!(health.presence(), Presence::Up);
        assert!(!health.needs_scrape(start));
    }

    #[test]
    fn repeated_or_older_scrape_is_no_sign_of_progress() {
        let mut health = Health::default();
        let start = Instant::now();
        let now = start + 6 * SECOND;
        let newest = health.record_node_scrape(scrape(start, 2), now);
        assert_eq!(newest, ScrapeUse::Newest);
        let repeated = NodeScrape {
            taken_at: now,
            ..scrape(start, 2)
        };
        health.record_scrape(page(0, Some(2)), start + 5 * SECOND);
        for outdated in [repeated, scrape(start, 1), scrape(start, 4)] {
            let used = health.record_node_scrape(outdated, now);
            assert_eq!(used, ScrapeUse::Outdated);
            assert_eq!(health.stepped_at, None);
        }
        health.record_node_scrape(scrape(start, 6), now);
        assert_eq!(health.stepped_at, Some(now));
    }

    #[test]
    fn engine_whose_metrics_fail_is_like_one_that_never_had_any() {
        for failure in [Scrape::Failed, Scrape::TimedOut] {
            for is_asleep in [false, true] {
                let mut health = Health::default();
                let start = Instant::now();
                let metrics = EngineMetrics {
                    is_asleep,
                    ..EngineMetrics::default()
                };
                health.record_scrape(Scrape::Answered(metrics), start);
                health.record_scrape(failure.clone(), start + SECOND);
                assert!(health.metrics().is_some(), "{failure:?}");
                health.record_scrape(failure.clone(), start + SCRAPE_TIMEOUT);
                assert!(health.metrics().is_none(), "{failure:?}");
                assert_eq!(health.presence(), Presence::Up, "{failure:?}");
            }
        }
    }
}
