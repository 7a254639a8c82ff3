//! Shows why requests went where: in headers, as metrics, and on a status page.

mod page;

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing::get;
use kvindex_client::Client;
use kvindex_scheduler::Plan;
use kvindex_traffic::sum_of_known;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};
use strum::VariantArray;

use crate::access_log::EndedRequests;
use crate::budget::Budget;
use crate::fleet::{Condition, Engine, Fleet};
use crate::headers::HeaderList;
use crate::pipeline::{BlindReason, ClientRequest, Outcome, Pipeline, PreparedPrompt, Route};
use crate::server::Server;

/// Number of picks on the page.
const LAST_PICKS: usize = 50;
/// Time between two samples of the waiting requests. The engines' metrics do not change more often.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Budget of the admin port. It is separate, so that a full budget for requests does not affect probes.
const ADMIN_BYTES: usize = 16 << 20;

pub(crate) type CountsByLabel = Family<[(&'static str, &'static str); 1], Counter>;
type CountsByOutcome = Family<[(&'static str, &'static str); 2], Counter>;

/// The engine that has sent a response.
#[derive(Debug, Clone, Copy, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum ServedBy {
    Pick,
    Fallback,
    /// An engine that the picker has not named.
    Other,
    /// The gateway has not told.
    Unreported,
}

/// One pick, as seen from the engine that computes the prompt. Lengths are in tokens.
#[derive(Debug)]
pub(crate) struct PickRecord {
    at: Instant,
    /// Without the time in the queue.
    pub(crate) took: Duration,
    pub(crate) waited: Duration,
    /// The engines by their addresses.
    plan: Plan<String>,
    worker: String,
    pub(crate) reason: &'static str,
    pub(crate) outcome: Outcome,
    pub(crate) tokens: u64,
    pub(crate) matched: u64,
    pub(crate) best_match: u64,
    pub(crate) queued: u64,
}

impl PickRecord {
    pub(crate) fn new(request: &ClientRequest, prompt: &PreparedPrompt, route: &Route) -> Self {
        let first = route.plan.first();
        Self {
            at: Instant::now(),
            took: request.arrived.elapsed().saturating_sub(route.waited),
            waited: route.waited,
            plan: route
                .plan
                .as_ref()
                .map(|target| target.address().to_owned()),
            worker: first.engine.worker.clone(),
            reason: route.reason.name(),
            outcome: prompt.outcome,
            tokens: prompt.tokens,
            matched: first.scheduled.cached_tokens,
            best_match: route.best_match,
            queued: first.scheduled.backlog_tokens,
        }
    }

    /// Returns the response headers that explain the pick.
    pub(crate) fn headers(&self) -> HeaderList {
        let mut headers = vec![
            ("x-kvindex-endpoint", self.plan.first().clone()),
            ("x-kvindex-worker", self.worker.clone()),
            ("x-kvindex-reason", self.reason.into()),
            ("x-kvindex-outcome", self.outcome.name().into()),
            (
                "x-kvindex-outcome-reason",
                self.outcome.reason().unwrap_or_default().into(),
            ),
            (
                "x-kvindex-unknown",
                self.outcome.unknown().unwrap_or_default().into(),
            ),
            ("x-kvindex-prompt-tokens", self.tokens.to_string()),
            ("x-kvindex-matched-tokens", self.matched.to_string()),
            ("x-kvindex-queued-tokens", self.queued.to_string()),
            ("x-kvindex-waited-ms", self.waited.as_millis().to_string()),
        ];
        headers.extend(self.steps().map(|steps| ("x-kvindex-plan", steps)));
        headers.extend(
            self.pull_tokens()
                .map(|tokens| ("x-kvindex-pull-tokens", tokens.to_string())),
        );
        headers.retain(|(_, value)| !value.is_empty());
        headers
    }

    /// Returns the address of the engine that computes the prompt, if another one decodes.
    pub(crate) fn prefill_of_pair(&self) -> Option<&str> {
        self.plan.is_pair().then_some(self.plan.first().as_str())
    }

    /// Returns a text such as `pull 10.0.0.7:8000, serve 10.0.0.8:8000`; `None` if the plan has only one step.
    pub(crate) fn steps(&self) -> Option<String> {
        if !self.plan.is_pair() && self.plan.pull().is_none() {
            return None;
        }
        let steps = self.plan.steps();
        let texts = steps.map(|step| format!("{} {}", step.name(), step.engine()));
        Some(Vec::from_iter(texts).join(", "))
    }

    /// Returns the tokens that the plan's pull is to bring.
    pub(crate) fn pull_tokens(&self) -> Option<u32> {
        self.plan.pull().map(|pull| pull.tokens)
    }
}

/// The counters and the last picks of a picker or a router.
#[derive(Debug)]
pub(crate) struct GatewayStatus {
    /// `picker` or `router`.
    front: &'static str,
    requests: CountsByOutcome,
    prompt_tokens: CountsByOutcome,
    matched_tokens: Counter,
    picks: CountsByLabel,
    blind: CountsByLabel,
    pub(crate) ended: Arc<EndedRequests>,
    served: CountsByLabel,
    reports: Counter,
    skipped_queue: Counter,
    duration: Histogram,
    pub(crate) open_streams: Gauge,
    last_picks: Mutex<VecDeque<PickRecord>>,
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
            reports: Counter::default(),
            skipped_queue: Counter::default(),
            duration: Histogram::new(exponential_buckets(0.000_125, 2.0, 15)),
            open_streams: Gauge::default(),
            last_picks: Mutex::default(),
        };
        // Alerts on an increase need these series from the start.
        for reason in BlindReason::VARIANTS {
            status
                .blind
                .get_or_create(&[("reason", reason.into())])
                .inc_by(0);
        }
        status
            .served
            .get_or_create(&[("by", ServedBy::Other.into())])
            .inc_by(0);
        for counts in [&status.requests, &status.prompt_tokens] {
            counts.get_or_create(&labels(Outcome::Matched)).inc_by(0);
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
            Outcome::Blind(reason) => {
                self.blind.get_or_create(&[("reason", reason.into())]).inc();
            }
            Outcome::Matched | Outcome::Partial(_) => {
                self.matched_tokens.inc_by(pick.matched);
            }
            Outcome::TooShort | Outcome::NotUnderstood(_) => {}
        }
        self.duration.observe(pick.took.as_secs_f64());
        let mut last_picks = self.last_picks.lock();
        last_picks.push_front(pick);
        last_picks.truncate(LAST_PICKS);
    }

    pub(crate) fn count_report(&self) {
        self.reports.inc();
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
            "Requests that no node was told about, and that the nodes' screens therefore lack",
            ConstCounter::new(self.ended.traffic.lost_reports()),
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
                "reports",
                "Requests that asked the engine to report its cache hit",
                &self.reports,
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

fn labels(outcome: Outcome) -> [(&'static str, &'static str); 2] {
    [
        ("outcome", outcome.name()),
        ("reason", outcome.reason().unwrap_or("none")),
    ]
}

/// Samples the waiting requests for the page: this replica's in a node's queue, and all at the engines. Never returns.
pub(crate) async fn sample_waiting(ended: Arc<EndedRequests>, client: Client, fleet: Arc<Fleet>) {
    loop {
        let in_queue = kvindex_client::internal::queued_requests(&client) as u64;
        // An empty queue alone does not show that nothing waits.
        let mut waiting = Some(in_queue).filter(|count| *count > 0);
        for engine in fleet.all() {
            waiting = sum_of_known(waiting, engine.state.measured_waiting_requests());
        }
        ended.traffic.set_waiting(waiting);
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

/// Returns the server of the admin port: the status page, the metrics, and `routes`.
pub(crate) fn admin_server(pipeline: &Arc<Pipeline>, routes: axum::Router) -> Server {
    let own = axum::Router::new()
        .route("/", get(page::page))
        .route("/metrics", get(metrics));
    Server {
        routes: routes.merge(own.with_state(Arc::clone(pipeline))),
        tls: None,
        budget: Budget::new(ADMIN_BYTES),
    }
}

/// Returns the metrics in the OpenMetrics text format.
async fn metrics(State(pipeline): State<Arc<Pipeline>>) -> impl IntoResponse {
    let mut registry = pipeline.status.registry();
    let engines = pipeline.fleet.all();
    registry.register(
        "ejections",
        "Times that an engine began to fail",
        pipeline.fleet.supervisor.ejections.clone(),
    );
    let sum = |of: fn(&Engine) -> u64| engines.iter().map(|engine| of(engine)).sum::<u64>();
    let is_available = |engine: &Engine| {
        ["ready", "on_trial"]
            .contains(&engine.condition_name())
            .into()
    };
    let is_failing = |engine: &Engine| {
        Condition::FAILURES
            .contains(&engine.condition_name())
            .into()
    };
    for (name, help, value) in [
        ("endpoints", "Ready engines", sum(|_| 1)),
        (
            "available_endpoints",
            "Ready engines that are not ejected, asleep or drained",
            sum(is_available),
        ),
        (
            "failing_endpoints",
            "Ready engines that fail or are unreachable",
            sum(is_failing),
        ),
        (
            "indexed_endpoints",
            "Ready engines that are workers of the index",
            sum(|engine| (!engine.worker.is_empty()).into()),
        ),
        (
            "running_requests",
            "Requests of this replica at ready engines",
            sum(|engine| engine.state.own_requests()),
        ),
        (
            "waiting_requests",
            "Waiting requests that the engines report",
            sum(|engine| engine.state.waiting_requests()),
        ),
        (
            "budget_used_bytes",
            "Memory of connections and requests, which counts against --memory-budget",
            pipeline.budget.used_bytes() as u64,
        ),
    ] {
        registry.register(name, help, ConstGauge::new(value.cast_signed()));
    }
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = prometheus_client::encoding::text::encode(&mut text, &registry);
    (
        [(
            CONTENT_TYPE,
            "application/openmetrics-text; version=1.0.0; charset=utf-8",
        )],
        text,
    )
}
