//! The requests in flight of the models that this node schedules. They are in memory and outside the log: callers
//! report their open requests every second, so the next node to schedule a model soon knows them all.
//!
//! The node that receives a call checks it and hashes the prompt (`api/schedule.rs`). `cluster/schedule.rs` takes it to
//! the model's node. There `engines.rs` finds the candidates, `offer.rs` their matches, and `model.rs` passes both to
//! `kvindex-scheduler`.
//!
//! `peers.rs` decides which engines may pull from each other, and `connections.rs` follows their connections.
//!
//! Callers may lie. `claims.rs` limits what each can put into the ledger, and `plausible.rs` bounds their numbers.

mod candidates;
mod claim_faults;
mod claims;
mod connections;
mod engines;
mod expiries;
mod fleet;
mod kept_lists;
mod matches;
mod messages;
mod metrics;
mod model;
mod offer;
mod other_engines;
mod peers;
mod plans;
mod plausible;
mod progress;
mod pull_statistics;
mod reservations;
mod response;
mod roster;
mod statistics;
mod wait_ends;
mod wait_lists;
mod waiting_samples;

use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::node::Node;
pub(crate) use candidates::{CandidateList, ListId};
pub(crate) use connections::{ConnectionOrder, ConnectionResult};
pub(crate) use messages::{
    CandidateError, CandidateSource, EarlierTurn, EngineName, ModelKey, NamedPlacement,
    POLL_INTERVAL, Report, RequestState, RequestTerms, SchedulerCall, SchedulerReply, Submission,
    SubmittedPrompt,
};
pub(crate) use metrics::registry;
pub(crate) use model::ModelScheduler;
pub(crate) use plans::reserved_plan;
pub(crate) use progress::{HashBudget, HashCharge, HashUse};
pub(crate) use wait_ends::WaitWatch;
pub(crate) use wait_lists::{ClientKey, DecisionPoll};
pub(crate) use waiting_samples::sample_waiting;

/// Time between two checks of deadlines and of the prefills' progress.
const TICK: Duration = Duration::from_millis(50);

/// A scheduler for each model that has recently had a call at this node.
#[derive(Debug)]
pub(crate) struct Schedulers {
    node: Arc<Node>,
    hash_budget: HashBudget,
    models: RwLock<BTreeMap<ModelKey, Arc<ModelScheduler>>>,
}

impl Schedulers {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        Self {
            node,
            hash_budget: HashBudget::default(),
            models: RwLock::default(),
        }
    }

    /// Returns a model's scheduler; `None` if the model has no worker.
    pub(crate) fn of(&self, key: &ModelKey) -> Option<Arc<ModelScheduler>> {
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

    /// Returns a model's scheduler; `None` if the model has had no call.
    pub(crate) fn existing(&self, key: &ModelKey) -> Option<Arc<ModelScheduler>> {
        self.models.read().get(key).cloned()
    }

    pub(crate) fn hash_budget(&self) -> &HashBudget {
        &self.hash_budget
    }

    fn has_workers(&self, key: &ModelKey) -> bool {
        !self.node.block_sizes(&key.tenant, &key.model).is_empty()
    }

    pub(crate) fn all(&self) -> Vec<Arc<ModelScheduler>> {
        self.models.read().values().cloned().collect()
    }

    /// Keeps what this node needs of a call that goes to another node, in case it has to stand in for that one.
    pub(crate) fn note_forwarded(&self, key: &ModelKey, call: &SchedulerCall) {
        if let SchedulerCall::Submit(submission) = call
            && let Some(model) = self.of(key)
        {
            model.engines.keep_names(&*model, submission);
        }
    }

    /// Handles a call on this node.
    pub(crate) async fn call(&self, key: &ModelKey, call: SchedulerCall) -> SchedulerReply {
        // A look at the status must not create a scheduler.
        let model = if call == SchedulerCall::Status {
            self.existing(key)
        } else {
            self.of(key)
        };
        match (model, call) {
            (None, SchedulerCall::Ask(_) | SchedulerCall::Watch(_) | SchedulerCall::Poll(_)) => {
                SchedulerReply::Lost
            }
            (None, _) => SchedulerReply::NoEngine,
            (Some(model), SchedulerCall::Submit(submission)) => model.submit(*submission),
            (Some(model), SchedulerCall::Ask(id)) => model.ask(id),
            (Some(model), SchedulerCall::Watch(watch)) => model.watch(watch).await,
            (Some(model), SchedulerCall::Poll(poll)) => model.poll(poll).await,
            (Some(model), SchedulerCall::Report(claimant, reports)) => {
                model.report(&claimant, &reports)
            }
            (Some(model), SchedulerCall::Status) => {
                SchedulerReply::Status(model.is_active().then(|| Box::new(model.status())))
            }
        }
    }

    /// Lets time pass for all models, and drops those without workers. Never returns.
    pub(crate) async fn run(&self) {
        loop {
            tokio::time::sleep(TICK).await;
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

#[cfg(test)]
mod claims_test;
#[cfg(test)]
mod engines_test;
#[cfg(test)]
mod reservations_test;
