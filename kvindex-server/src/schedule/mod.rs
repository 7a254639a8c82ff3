//! Scheduling on a node. Its state is in memory and not in the Raft log: callers report their open
//! requests every second, so a node that takes over a model soon knows them all.
//!
//! `api/` validates a call and hashes its prompt. This module does the rest:
//!
//! | path | content |
//! |---|---|
//! | `forward.rs` | takes a call to the node that schedules its model |
//! | `blocking.rs` | polls for the callers of the blocking `Schedule` |
//! | `model.rs` | one model's scheduler, with its lock and its clock |
//! | `fleet/` | the model's engines; finds a request's candidates and their matches |
//! | `requests/` | the record of each open request, wait lists, and the limits on callers |
//! | `pulls/` | which engines may pull from each other |
//!
//! # Engines as numbers
//!
//! Engines have dense numbers, so candidates, exclusions and the engines with equal matches are
//! sets of bits, and an engine adds very little to the time of a call. Only the scheduling node
//! knows the numbers; messages between nodes have names. Numbers from the log would let the
//! receiving node match. But names that are no workers would need log entries, and a lagging node
//! could use a number that has a new meaning.
//!
//! The receiving node hashes the prompt, so the work that grows with the prompt stays on the node
//! that has checked and charged the caller. Forwarded tokens would be eight times as large as the
//! hashes of 16-token blocks, and one node would hash all prompts of a model.
//!
//! A caller sends its list of engines once, and gets an id, which is the list's SHA-256 hash. So no
//! caller can replace another's list, and an id is valid on every node. Lists need no replication:
//! if a node lacks one, the client repeats the call with the names.
//!
//! In these cases the node handles engines one by one, so the time of a call grows with the fleet:
//!
//! - Engines of one hybrid model announce different KV-cache groups.
//! - An engine has a tier with an unknown name.
//! - The prompt consists of engine hashes, and an engine does not share its hashes with others, or
//!   has another block size than the call.
//! - The call has candidates without a `candidates_id`.
//! - The call is sampled for the hit statistics, or is the first after a worker has changed.

mod blocking;
mod fleet;
#[cfg(test)]
mod formats_test;
mod forward;
mod messages;
mod metrics;
mod model;
mod plans;
mod protobuf;
mod pulls;
mod requests;
mod statistics;
mod waiting_samples;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::RwLock;
use prometheus_client::registry::Registry;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::node::Node;
pub(crate) use fleet::candidates::{CandidateList, ListId};
pub(crate) use messages::{
    CandidateError, CandidateSource, ClientKey, DecisionPoll, EngineName, ModelKey, NamedPlacement,
    PreviousPlacement, Report, RequestTerms, SchedulerCall, SchedulerReply, SubmittedPrompt,
    SubmittedRequest,
};
pub(crate) use model::ModelScheduler;
pub use model::SchedulerState;
pub(crate) use plans::reserved_plan;
pub(crate) use pulls::connections::{ConnectionOrder, ConnectionResult};
use requests::progress::HashBudget;

/// Interval between checks of deadlines and prefill progress.
const TICK: Duration = Duration::from_millis(50);

/// The schedulers of the models that were recently called on this node.
#[derive(Debug)]
pub(crate) struct Schedulers {
    node: Arc<Node>,
    /// Determines each model's scheduling node, and forwards calls to it.
    cluster: Arc<Cluster>,
    hash_budget: HashBudget,
    models: RwLock<BTreeMap<ModelKey, Arc<ModelScheduler>>>,
    blocked: blocking::BlockedCalls,
}

impl Schedulers {
    pub(crate) fn new(node: Arc<Node>, cluster: Arc<Cluster>) -> Self {
        Self {
            node,
            cluster,
            hash_budget: HashBudget::default(),
            models: RwLock::default(),
            blocked: blocking::BlockedCalls::new(),
        }
    }

    /// Returns the background tasks with their names. The caller must run them. None of them
    /// returns.
    pub(crate) fn tasks(self: &Arc<Self>) -> Vec<(&'static str, BoxFuture<'static, ()>)> {
        vec![
            ("schedulers", Arc::clone(self).tick_forever().boxed()),
            (
                "polls for blocked calls",
                Arc::clone(self).poll_for_blocked_calls().boxed(),
            ),
            (
                "samples of waiting requests",
                waiting_samples::run(Arc::clone(self)).boxed(),
            ),
        ]
    }

    /// Returns the metrics of all models.
    pub(crate) fn registry(&self) -> Registry {
        let all = self.all();
        let mut scheduled_here = all.clone();
        scheduled_here.retain(|model| self.other_scheduling_node(&model.key).is_none());
        metrics::registry(&all, &scheduled_here)
    }

    /// Returns a model's scheduler, creating it if needed; `None` if the model has no worker.
    pub(crate) fn get_or_create(&self, key: &ModelKey) -> Option<Arc<ModelScheduler>> {
        if let Some(known) = self.existing(key) {
            return Some(known);
        }
        let create = || {
            Arc::new(ModelScheduler::new(
                Arc::clone(&self.node),
                key.clone(),
                self.hash_budget.clone(),
            ))
        };
        self.has_workers(key).then(|| {
            Arc::clone(
                self.models
                    .write()
                    .entry(key.clone())
                    .or_insert_with(create),
            )
        })
    }

    /// Returns a model's scheduler if a call has already created it.
    pub(crate) fn existing(&self, key: &ModelKey) -> Option<Arc<ModelScheduler>> {
        self.models.read().get(key).cloned()
    }

    /// Returns the key under which this node polls for the callers of the blocking `Schedule`.
    pub(crate) fn own_client(&self) -> ClientKey {
        self.blocked.client
    }

    fn has_workers(&self, key: &ModelKey) -> bool {
        !self.node.block_sizes(&key.tenant, &key.model).is_empty()
    }

    pub(crate) fn all(&self) -> Vec<Arc<ModelScheduler>> {
        self.models.read().values().cloned().collect()
    }

    /// Caches the candidate list of a forwarded call, in case this node has to stand in for the
    /// scheduling node.
    fn note_forwarded(&self, key: &ModelKey, call: &SchedulerCall) {
        if let SchedulerCall::Submit(submission) = call
            && let Some(model) = self.get_or_create(key)
        {
            model.engines.keep_names(&*model, submission);
        }
    }

    /// Handles a call on this node.
    async fn call_here(&self, key: &ModelKey, call: SchedulerCall) -> SchedulerReply {
        // A status call must not create a scheduler.
        let model = if call == SchedulerCall::Status {
            self.existing(key)
        } else {
            self.get_or_create(key)
        };
        let Some(model) = model else {
            return match call {
                SchedulerCall::Poll(_) => SchedulerReply::Lost,
                _ => SchedulerReply::NoEngine,
            };
        };
        match call {
            SchedulerCall::Submit(submission) => model.submit(*submission),
            SchedulerCall::Poll(poll) => model.poll(&poll).await,
            SchedulerCall::Report { claimant, reports } => model.report(&claimant, &reports),
            SchedulerCall::Status if model.is_active() => {
                SchedulerReply::Status(Box::new(model.status()))
            }
            SchedulerCall::Status => SchedulerReply::Done,
        }
    }

    /// Ticks every model's scheduler, and drops the schedulers of models without workers. Never
    /// returns.
    async fn tick_forever(self: Arc<Self>) {
        loop {
            self.node.timer.next(TICK).await;
            for model in self.all() {
                if self.has_workers(&model.key) {
                    model.tick().await;
                } else {
                    self.models.write().remove(&model.key);
                }
            }
        }
    }
}
