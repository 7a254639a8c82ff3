//! Counts the routing decisions (*picks*) of a picker or router, and keeps the last ones for its
//! status page.

use kvindex_client::Client;
use kvindex_net::NetMetrics;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use std::collections::VecDeque;
use std::sync::Arc;
use strum::VariantArray;

use super::{BlindReason, CountsByLabel, Coverage, EndedRequests, PickRecord};

/// Number of picks on the status page.
const LAST_PICKS: usize = 50;

type CountsByOutcome = Family<[(&'static str, &'static str); 2], Counter>;

/// The engine that served a request, relative to the pick.
#[derive(Debug, Clone, Copy, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum ServedBy {
    Pick,
    Fallback,
    /// Another engine of the pool, which the gateway chose itself.
    Retry,
    /// An address outside the pool.
    Other,
    /// The gateway did not report the engine.
    Unreported,
}

/// The counters and the last picks of a picker or a router.
#[derive(Debug)]
pub(crate) struct GatewayStatus {
    /// `picker` or `router`.
    pub(crate) front: &'static str,
    requests: CountsByOutcome,
    prompt_tokens: CountsByOutcome,
    matched_tokens: Counter,
    picks: CountsByLabel,
    blind: CountsByLabel,
    pub(crate) ended: Arc<EndedRequests>,
    served: CountsByLabel,
    skipped_queue: Counter,
    duration: Histogram,
    pub(crate) open_streams: Gauge,
    /// The metrics of the TLS certificate that this process serves.
    pub(crate) net: NetMetrics,
    pub(crate) last_picks: Mutex<VecDeque<PickRecord>>,
}

impl GatewayStatus {
    pub(crate) fn new(front: &'static str, client: &Client) -> Self {
        let status = Self {
            front,
            requests: Family::default(),
            prompt_tokens: Family::default(),
            matched_tokens: Counter::default(),
            picks: Family::default(),
            blind: Family::default(),
            ended: Arc::new(EndedRequests::new(client)),
            served: Family::default(),
            skipped_queue: Counter::default(),
            duration: Histogram::new(exponential_buckets(0.000_125, 2.0, 15)),
            open_streams: Gauge::default(),
            net: NetMetrics::default(),
            last_picks: Mutex::default(),
        };
        // Create these series at zero, so that alerts detect their first increase.
        for reason in BlindReason::VARIANTS {
            status
                .blind
                .get_or_create(&[("reason", reason.into())])
                .inc_by(0);
        }
        for by in [ServedBy::Retry, ServedBy::Other] {
            status.served.get_or_create(&[("by", by.into())]).inc_by(0);
        }
        for counts in [&status.requests, &status.prompt_tokens] {
            counts.get_or_create(&labels(Coverage::Matched)).inc_by(0);
        }
        status
    }

    pub(crate) fn record_pick(&self, pick: PickRecord) {
        self.requests.get_or_create(&labels(pick.outcome)).inc();
        self.prompt_tokens
            .get_or_create(&labels(pick.outcome))
            .inc_by(pick.tokens);
        self.picks.get_or_create(&[("reason", pick.reason)]).inc();
        match pick.outcome {
            Coverage::Blind(reason) => {
                self.blind.get_or_create(&[("reason", reason.into())]).inc();
            }
            Coverage::Matched | Coverage::Partial(_) => {
                self.matched_tokens.inc_by(pick.matched);
            }
            Coverage::TooShort | Coverage::SkipsCache | Coverage::NotUnderstood(_) => {}
        }
        self.duration.observe(pick.took.as_secs_f64());
        let mut last_picks = self.last_picks.lock();
        last_picks.push_front(pick);
        last_picks.truncate(LAST_PICKS);
    }

    pub(crate) fn count_skipped_queue(&self) {
        self.skipped_queue.inc();
    }

    /// Counts a response. Returns the new count.
    pub(crate) fn count_served(&self, by: ServedBy) -> u64 {
        self.served.get_or_create(&[("by", by.into())]).inc() + 1
    }

    pub(crate) fn registry(&self) -> Registry {
        let mut registry = Registry::with_prefix(format!("kvindex_{}", self.front));
        self.ended.metrics.register(&mut registry);
        registry.register(
            "lost_reports",
            "Requests that were reported to no node, and that the nodes' status pages therefore lack",
            ConstCounter::new(self.ended.reports.lost_reports()),
        );
        for (name, help, counts) in [
            (
                "requests",
                "Routed requests by how well their place in the caches was known",
                &self.requests,
            ),
            (
                "prompt_tokens",
                "Prompt tokens of these requests; an estimate unless matched",
                &self.prompt_tokens,
            ),
        ] {
            registry.register(name, help, counts.clone());
        }
        for (name, help, counts) in [
            ("picks", "Picks by their reason", &self.picks),
            (
                "blind",
                "Picks for prompts without a reliable answer of the index",
                &self.blind,
            ),
            (
                "served",
                "Responses by the engine that sent them",
                &self.served,
            ),
        ] {
            registry.register(name, help, counts.clone());
        }
        for (name, help, count) in [
            (
                "matched_tokens",
                "Prompt tokens that matched at the picked engine",
                &self.matched_tokens,
            ),
            (
                "skipped_queue",
                "Requests that could not wait in the queue, because half of --memory-budget was in use",
                &self.skipped_queue,
            ),
        ] {
            registry.register(name, help, count.clone());
        }
        let help = "Time from the complete request to its pick, without the time in the queue";
        registry.register("pick_duration_seconds", help, self.duration.clone());
        if self.front == "picker" {
            registry.register(
                "open_streams",
                "Open streams from gateways",
                self.open_streams.clone(),
            );
        }
        registry
    }
}

fn labels(outcome: Coverage) -> [(&'static str, &'static str); 2] {
    [
        ("outcome", outcome.name()),
        ("reason", outcome.reason().unwrap_or("none")),
    ]
}
