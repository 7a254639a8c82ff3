//! The admin port: the metrics and the replica's status page.

mod page;

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing::get;
use kvindex_net::register_dropped_log_lines;
use prometheus_client::encoding::text::{encode, encode_registry};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use std::sync::Arc;

use crate::budget::Budget;
use crate::fleet::{Condition, Engine};
use crate::pipeline::Pipeline;
use crate::server::Server;

/// Memory budget of the admin port. It is separate, so that a full budget for requests does not
/// affect health probes.
const ADMIN_BYTES: usize = 16 << 20;

/// Returns the server of the admin port: the replica's page, the metrics, and `routes`.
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
    register_failing_engines(&mut registry, &engines);
    register_rejections(&mut registry, &engines);
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = encode_registry(&mut text, &registry);
    let _ = encode(&mut text, &shared_with_nodes(&pipeline));
    (
        [(
            CONTENT_TYPE,
            "application/openmetrics-text; version=1.0.0; charset=utf-8",
        )],
        text,
    )
}

/// Registers a series for each failing engine, so that an alert can name it.
fn register_failing_engines(registry: &mut Registry, engines: &[Arc<Engine>]) {
    let failing = Family::<[(&str, String); 2], Gauge>::default();
    for engine in engines {
        let reason = engine.condition_name();
        if Condition::FAILURES.contains(&reason) {
            let address = engine.address.authority.clone();
            let labels = [("engine", address), ("reason", reason.to_owned())];
            failing.get_or_create(&labels).set(1);
        }
    }
    let help = "1 for each ready engine that fails or is unreachable, by address and reason";
    registry.register("failing_engine", help, failing);
}

/// Registers attempt counters for each engine that has rejected an attempt. The series disappear
/// with their engine.
fn register_rejections(registry: &mut Registry, engines: &[Arc<Engine>]) {
    let attempts = Family::<[(&str, String); 2], Counter>::default();
    let rejecting = engines
        .iter()
        .filter(|engine| engine.state.rejected.get() > 0);
    for engine in rejecting {
        let state = &engine.state;
        for (result, count) in [("served", &state.served), ("rejected", &state.rejected)] {
            let address = engine.address.authority.clone();
            let labels = [("engine", address), ("result", result.to_owned())];
            attempts.get_or_create(&labels).inc_by(count.get());
        }
    }
    let help = "Attempts that an engine has served, or rejected with a status such as 400 or 401; only of engines that have \
        rejected any";
    registry.register("engine_attempts", help, attempts);
}

/// Returns the metrics that share their names with a node's, so that the same alerts cover them.
fn shared_with_nodes(pipeline: &Pipeline) -> Registry {
    let mut registry = Registry::default();
    register_dropped_log_lines(&mut registry);
    let with_prefix = registry.sub_registry_with_prefix("kvindex");
    pipeline.status.net.register_certificates(with_prefix);
    registry
}
