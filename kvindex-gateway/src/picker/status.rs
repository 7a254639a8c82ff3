//! Shows why requests went where: in the log, as metrics, and on the picker's status page.

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::exchange::PickRefusal;
use crate::fleet::Backend;
use crate::route::{MatchedPrompt, NO_MATCHES, Route};
use crate::tokens::NO_IDS;

/// Number of picks on the page.
const LAST_PICKS: usize = 50;

/// One pick, as seen from the engine that computes the prompt. Lengths are in tokens.
#[derive(Debug)]
pub(super) struct PickRecord {
    at: Instant,
    took: Duration,
    pub(super) endpoint: String,
    pub(super) reason: &'static str,
    pub(super) blind: Option<&'static str>,
    pub(super) tokens: u64,
    pub(super) matched: u64,
    best_match: u64,
    pub(super) queued: u64,
}

impl PickRecord {
    pub(super) fn new(prompt: &MatchedPrompt, route: &Route, took: Duration) -> Self {
        let (chosen, best_match) = (&route.prefill.candidate, route.best_match);
        let reason = match chosen.cached {
            matched if matched < best_match => "best_match_busy",
            0 => "least_loaded",
            _ if prompt.blind.is_some() => "same_conversation",
            _ => "best_match",
        };
        let endpoint = route.prefill.engine.address.clone();
        Self {
            at: Instant::now(),
            took,
            endpoint,
            reason,
            blind: prompt.blind,
            tokens: prompt.tokens,
            matched: chosen.cached,
            best_match,
            queued: chosen.queued,
        }
    }
}

type CountsByLabel = Family<[(&'static str, &'static str); 1], Counter>;

#[derive(Debug)]
pub(super) struct PickerStatus {
    picks: CountsByLabel,
    blind: CountsByLabel,
    refused: CountsByLabel,
    served: CountsByLabel,
    prompt_tokens: Counter,
    matched_tokens: Counter,
    reports: Counter,
    duration: Histogram,
    last_picks: Mutex<VecDeque<PickRecord>>,
}

impl PickerStatus {
    pub(super) fn new() -> Self {
        let [picks, blind, refused, served] = <[CountsByLabel; 4]>::default();
        // Alerts on an increase need these series from the start.
        for reason in NO_IDS.into_iter().chain(NO_MATCHES) {
            blind.get_or_create(&[("reason", reason)]).inc_by(0);
        }
        served.get_or_create(&[("by", "other")]).inc_by(0);
        let [prompt_tokens, matched_tokens, reports] = <[Counter; 3]>::default();
        let duration = Histogram::new(exponential_buckets(0.000_125, 2.0, 12));
        Self {
            picks,
            blind,
            refused,
            served,
            prompt_tokens,
            matched_tokens,
            reports,
            duration,
            last_picks: Mutex::default(),
        }
    }

    pub(super) fn record_pick(&self, pick: PickRecord, destination: &str, request_id: Option<&str>) {
        let PickRecord { ref endpoint, reason, blind, tokens, matched, best_match, queued, took, .. } = pick;
        let decode = Some(destination).filter(|destination| destination != endpoint);
        tracing::info!(
            endpoint,
            decode,
            reason,
            blind,
            tokens,
            matched,
            best_match,
            queued,
            ?took,
            request_id,
            "picked"
        );
        self.picks.get_or_create(&[("reason", reason)]).inc();
        match blind {
            Some(reason) => self.blind.get_or_create(&[("reason", reason)]).inc(),
            None => self.matched_tokens.inc_by(matched),
        };
        self.prompt_tokens.inc_by(tokens);
        self.duration.observe(took.as_secs_f64());
        let mut last_picks = self.last_picks.lock();
        last_picks.push_front(pick);
        last_picks.truncate(LAST_PICKS);
    }

    pub(super) fn record_refusal(&self, refusal: &PickRefusal) {
        tracing::info!(status = refusal.status, reason = refusal.reason, "refused");
        self.count_refusal(refusal.reason);
    }

    pub(super) fn count_refusal(&self, reason: &'static str) {
        self.refused.get_or_create(&[("reason", reason)]).inc();
    }

    pub(super) fn record_report(&self) {
        self.reports.inc();
    }

    pub(super) fn record_served(&self, destinations: &[String], served: Option<&String>) {
        let by = match served.map(|served| destinations.iter().position(|address| address == served)) {
            None => "unreported",
            Some(Some(0)) => "pick",
            Some(Some(_)) => "fallback",
            Some(None) => "other",
        };
        let count = self.served.get_or_create(&[("by", by)]).inc() + 1;
        if by == "other" && count.is_power_of_two() {
            tracing::warn!(
                picked = destinations.first(),
                served,
                count,
                "the gateway ignored the pick; check that its route uses this picker's pool"
            );
        }
    }

    /// Returns the metrics in the OpenMetrics text format.
    pub(super) fn metrics(&self, engines: &[Arc<Backend>], open_streams: usize, held_bytes: usize) -> String {
        let gauge = |value: u64| {
            let gauge: Gauge = Gauge::default();
            gauge.set(value.cast_signed());
            gauge
        };
        let sum = |of: fn(&Backend) -> u64| gauge(engines.iter().map(|engine| of(engine)).sum());
        let mut registry = Registry::with_prefix("kvindex_picker");
        registry.register("picks", "Picks by their reason", self.picks.clone());
        registry.register("blind", "Picks without token ids or without reliable matches", self.blind.clone());
        registry.register("refused", "Requests that were answered with an error", self.refused.clone());
        registry.register("served", "Responses by the endpoint that the gateway used", self.served.clone());
        registry.register("prompt_tokens", "Tokens of all prompts", self.prompt_tokens.clone());
        registry.register(
            "matched_tokens",
            "Prompt tokens that matched at the picked endpoint",
            self.matched_tokens.clone(),
        );
        registry.register(
            "reports",
            "Requests that asked the engine to report its cache hit",
            self.reports.clone(),
        );
        registry.register(
            "pick_duration_seconds",
            "Time from the complete request to its pick",
            self.duration.clone(),
        );
        registry.register("endpoints", "Ready endpoints", sum(|_| 1));
        registry.register(
            "indexed_endpoints",
            "Ready endpoints that are workers of the index",
            sum(|engine| (!engine.worker.is_empty()).into()),
        );
        registry.register(
            "running_requests",
            "Requests of this replica at ready endpoints",
            sum(Backend::own_requests),
        );
        registry.register(
            "waiting_requests",
            "Waiting requests that the endpoints report",
            sum(Backend::waiting_requests),
        );
        registry.register("open_streams", "Open streams from gateways", gauge(open_streams as u64));
        registry.register(
            "held_bytes",
            "Memory of connections and requests, up to --max-held",
            gauge(held_bytes as u64),
        );
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = prometheus_client::encoding::text::encode(&mut text, &registry);
        text
    }

    /// Returns the status page. It has no script, and reloads itself.
    pub(super) fn page(&self, mut engines: Vec<Arc<Backend>>) -> String {
        engines.sort_by(|one, other| one.address.cmp(&other.address));
        let endpoints = engines.iter().map(|engine| {
            let worker = if engine.worker.is_empty() { "not in the index" } else { &engine.worker };
            [
                engine.address.clone(),
                worker.into(),
                format!("{:?}", engine.role).to_lowercase(),
                engine.own_requests().to_string(),
                engine.waiting_requests().to_string(),
            ]
        });
        let endpoints = panel(
            "Endpoints",
            ["endpoint", "worker", "role", "requests of this replica", "waiting at the engine"],
            endpoints,
        );
        let last_picks = self.last_picks.lock();
        let picks = last_picks.iter().map(|pick| {
            let why = pick
                .blind
                .map_or_else(|| pick.reason.into(), |blind| format!("{} ({blind})", pick.reason))
                .replace('_', " ");
            let [tokens, matched, best, queued] =
                [pick.tokens, pick.matched, pick.best_match, pick.queued].map(|n| n.to_string());
            [
                format!("{} s ago", pick.at.elapsed().as_secs()),
                pick.endpoint.clone(),
                why,
                tokens,
                matched,
                best,
                queued,
                format!("{:.1?}", pick.took),
            ]
        });
        let picks = panel(
            "Last picks",
            ["when", "endpoint", "why", "prompt tokens", "matched", "best match", "queued tokens", "took"],
            picks,
        );
        format!(
            "<!doctype html><html lang=en data-theme=auto><meta charset=utf-8><meta http-equiv=refresh content=3>\
             <title>kvindex picker</title><style>{}</style><header class=top><h1>kvindex picker</h1></header>\
             <main>{picks}{endpoints}</main>",
            kvindex_server::PAGE_STYLE
        )
    }
}

fn panel<const N: usize>(
    title: &str,
    headings: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let cell = |text: String| format!("<td>{}", text.replace('&', "&amp;").replace('<', "&lt;"));
    let rows: Vec<String> = rows.map(|row| row.map(cell).concat()).collect();
    let (headings, rows) = (headings.join("<th>"), rows.join("<tr>"));
    format!(
        "<section class=panel><h2>{title}</h2><table><thead><tr><th>{headings}<tbody><tr>{rows}</table></section>"
    )
}
