//! Opens connections between peer engines ahead of their first pull, for the models that this node
//! schedules. In a pull, an engine fetches a cached prefix from a peer's host memory.
//!
//! A model's scheduler decides which connections are due, and limits their rate. To open one, the
//! node sends an engine a one-token request that names the peer.

use axum::http::StatusCode;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvindex_engines::workers::WorkerDefinition;
use kvindex_engines::{ConnectingRequest, EngineAddress};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

use super::turns::{CallQueue, CallTurn};
use super::{Engines, key_remedy};
use crate::node::{EngineProblem, Node};
use crate::schedule::{ConnectionOrder, ConnectionResult, ModelScheduler, Schedulers};

/// Interval at which the schedulers are polled for due connections. A scheduler produces new ones
/// at most every 250 ms.
const ORDER_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of a connecting request, which may queue behind other requests at a busy engine.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for acquiring a turn: one of the tenant's permits for concurrent engine calls. Together
/// with the request timeout, it stays below the 60 s that a scheduler waits for the result.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for vLLM's handshake between the two engines, which may finish after the request
/// that triggered it. A pull during the handshake would count as failed.
const HANDSHAKE_TIME: Duration = Duration::from_secs(1);

/// Sends the requests that connect peers.
#[derive(Debug)]
pub(crate) struct ConnectionOpener {
    engines: Arc<Engines>,
    node: Arc<Node>,
    schedulers: Arc<Schedulers>,
}

impl ConnectionOpener {
    pub(crate) fn new(engines: Arc<Engines>, node: Arc<Node>, schedulers: Arc<Schedulers>) -> Self {
        Self {
            engines,
            node,
            schedulers,
        }
    }

    /// Opens connections as they become due, and never returns. Attempts run concurrently, so a
    /// slow engine does not delay the others.
    pub(crate) async fn run(self) {
        let mut attempts = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(()) = attempts.next() => continue,
                () = self.node.timer.next(ORDER_INTERVAL) => {}
            }
            for model in self.schedulers.all() {
                if !model.has_pulling_callers() || !self.schedulers.is_scheduling_node(&model.key) {
                    continue;
                }
                for order in model.take_connections() {
                    attempts.push(self.open(Arc::clone(&model), order));
                }
            }
        }
    }

    async fn open(&self, model: Arc<ModelScheduler>, order: ConnectionOrder) {
        let turns = &self.engines.turns;
        let turn = turns.take(&model.key.tenant, CallQueue::Connection);
        let result = match timeout(TURN_TIMEOUT, turn).await {
            Ok(turn) => self.send(&order, &turn).await,
            Err(_) => ConnectionResult::NotSent,
        };
        if matches!(result, ConnectionResult::Opened) {
            sleep(HANDSHAKE_TIME).await;
        }
        model.record_connection(&order, result);
    }

    async fn send(&self, order: &ConnectionOrder, turn: &CallTurn) -> ConnectionResult {
        let Some(worker) = self.node.registered_worker(&order.from.worker) else {
            return ConnectionResult::NotSent;
        };
        let worker = worker.definition;
        // Send nothing if the worker's pull settings differ from those in `order`. Its id may now
        // refer to another engine, even one of another tenant.
        if worker.pull_key().ok() != Some(order.key) {
            return ConnectionResult::NotSent;
        }
        let Some(first_rank) = worker.engine_address() else {
            return ConnectionResult::NotSent;
        };
        let rank = order.from.dp_rank;
        let address = EngineAddress {
            authority: worker.rank_address(rank).unwrap_or(first_rank.authority),
            is_https: first_rank.is_https,
        };
        let model = self.served_name(&worker);
        let request = ConnectingRequest {
            model: &model,
            rank_header: worker.rank_header(rank).unwrap_or(rank.0),
            peer: &order.to,
            peer_http_address: order.to_http_address.as_deref(),
            transfer_id: fastrand::u64(..),
        };
        let asked = self.engines.asked(&worker, &address, turn);
        let response = timeout(REQUEST_TIMEOUT, request.send(&self.engines.reader, asked)).await;
        let check_engine = "check that the engine serves requests; the node tries again";
        match response {
            Ok(Ok(status)) if status.is_success() => ConnectionResult::Opened,
            Ok(Ok(status)) => refused(status, &worker),
            Ok(Err(error)) => failed(&error.to_string(), check_engine),
            Err(_) => {
                let cause = format!("no response within {} s", REQUEST_TIMEOUT.as_secs());
                failed(&cause, check_engine)
            }
        }
    }

    /// Returns a model name that the engine accepts. An operator may have registered the worker
    /// under a different model name.
    fn served_name(&self, worker: &WorkerDefinition) -> String {
        let report = self.node.reports().get(&worker.spec.id);
        let models = report.as_ref().and_then(|report| report.models.as_ref());
        let reported_name = models.and_then(|models| models.names.first());
        reported_name.unwrap_or(&worker.spec.model).clone()
    }
}

fn refused(status: StatusCode, worker: &WorkerDefinition) -> ConnectionResult {
    let remedy = match status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => key_remedy(worker),
        _ => "let the nodes call POST /v1/completions at the engine, and read the engine's log",
    };
    let cause = format!("the response has status {}", status.as_u16());
    failed(&cause, remedy)
}

fn failed(cause: &str, remedy: &str) -> ConnectionResult {
    let message =
        format!("the node cannot make the engine connect to its peers for pulls: {cause}");
    ConnectionResult::Failed(EngineProblem::warning(message, remedy))
}
