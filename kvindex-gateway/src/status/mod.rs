//! The admin port: the metrics and the status page.

mod page;

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing::get;
use prometheus_client::metrics::gauge::ConstGauge;
use std::sync::Arc;

use crate::budget::Budget;
use crate::fleet::{Condition, Engine};
use crate::pipeline::Pipeline;
use crate::server::Server;

/// Budget of the admin port. It is separate, so that a full budget for requests does not affect probes.
const ADMIN_BYTES: usize = 16 << 20;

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
        ["ready", "half_open"]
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
