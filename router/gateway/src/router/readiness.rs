//! The router's readiness probe for load balancers.
//!
//! Clients must not be able to make a router unready, because all replicas would then drop out of
//! the load balancer together. A full memory budget and engine errors therefore do not affect
//! readiness.
//!
//! A router is unready only while it stops, or has no engine that is awake, reachable and not
//! drained. No client can cause either.

use axum::Router as Routes;
use axum::http::StatusCode;
use axum::routing::get;
use kvindex_scheduler::EngineRole;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::fleet::{Condition, Engine, Fleet};

/// Decides whether a router is ready.
#[derive(Debug)]
pub(super) struct Readiness {
    fleet: Arc<Fleet>,
    is_stopping: AtomicBool,
}

/// Why a router cannot serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NotReady {
    Stopping,
    NoEngines,
    NoUsableEngine,
}

impl NotReady {
    fn message(self) -> &'static str {
        match self {
            Self::Stopping => "not ready: the router is shutting down\n",
            Self::NoEngines => {
                "not ready: the router knows no engine; the engines may still be loading, or no node answers; \
                 `kvindex workers` lists those that a node knows or waits for\n"
            }
            Self::NoUsableEngine => {
                "not ready: all engines that can decode are drained, unready, asleep or unreachable; see the status page of \
                 the admin port\n"
            }
        }
    }
}

impl Readiness {
    pub(super) fn new(fleet: Arc<Fleet>) -> Arc<Self> {
        Arc::new(Self {
            fleet,
            is_stopping: AtomicBool::new(false),
        })
    }

    /// Marks the router as permanently unready.
    pub(super) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Returns the routes for probes: `/healthz` for liveness, and for readiness `/readyz`, and
    /// vLLM's `/health` and `/ping`.
    pub(super) fn routes<S: Clone + Send + Sync + 'static>(self: &Arc<Self>) -> Routes<S> {
        let readiness = Arc::clone(self);
        let probe = move || {
            std::future::ready(match readiness.check() {
                Ok(()) => (StatusCode::OK, "ready\n"),
                Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason.message()),
            })
        };
        Routes::new()
            .route("/healthz", get(async || "ok\n"))
            .route("/health", get(probe.clone()))
            .route("/ping", get(probe.clone()).post(probe.clone()))
            .route("/readyz", get(probe))
    }

    /// Checks that the router is not stopping and has a usable engine. Stops at the first such
    /// engine.
    fn check(&self) -> Result<(), NotReady> {
        if self.is_stopping.load(Ordering::Relaxed) {
            return Err(NotReady::Stopping);
        }
        let fleet = self.fleet.snapshot();
        if fleet.engines().next().is_none() {
            return Err(NotReady::NoEngines);
        }
        if !fleet.engines().any(|engine| Self::is_usable(engine)) {
            return Err(NotReady::NoUsableEngine);
        }
        Ok(())
    }

    fn is_usable(engine: &Engine) -> bool {
        if engine.is_withdrawn()
            || !matches!(engine.role, EngineRole::Aggregate | EngineRole::Decode)
        {
            return false;
        }
        match engine.state.condition() {
            Condition::Asleep => false,
            // Count an unreachable engine as usable if it has a prefill/decode proxy, which may
            // reach engines to which the router cannot connect.
            Condition::Unreachable => engine.proxy.is_some(),
            Condition::Ready
            | Condition::HalfOpen
            | Condition::Avoided
            | Condition::Open { .. } => true,
        }
    }
}
