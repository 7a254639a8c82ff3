//! Checks a worker's KV transfer settings: whether they still describe the running engine, and
//! whether the worker is compatible with its P/D partners.
//!
//! In a *pull*, one engine fetches cached blocks from another, the *source*. An engine may restart
//! with different weights at the same address. Its definition is updated a few seconds later, and a
//! pull in between would mix blocks of different weights and change a completion. A restart closes
//! the engine's event sockets, so reported settings are trusted only if all ranks have stayed
//! connected since the node requested them.
//!
//! The reported settings are in the log nevertheless. Otherwise a node that has just started would
//! list pairs without their connectors, and their requests would fail.

use kvindex_core::{StreamId, WorkerId};
use kvindex_engines::workers::{
    AllowedPairs, CheckedWorker, KvProperty, NoPulls, PairCheck, PairFault, PairProfile, PullKey,
    TransferSettings, WorkerDefinition,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::time::Instant;

use super::{EngineProblem, Node, RegisteredWorker, WorkerOrigin};

/// The last complete KV transfer settings that an engine reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfirmedTransfer {
    /// When the node started to request the settings.
    pub(crate) asked_at: Instant,
    pub(crate) settings: Arc<TransferSettings>,
}

impl From<&PairFault> for EngineProblem {
    fn from(fault: &PairFault) -> Self {
        Self::error(fault.to_string(), fault.remedy())
    }
}

impl Node {
    /// Returns true if the worker's definition is known to describe the weights of the engine that
    /// runs now. Only then may the engine pull, or be a source. O(ranks).
    pub(crate) fn is_identity_confirmed(&self, worker: &WorkerId) -> bool {
        let report = self.reports.get(worker);
        let Some(confirmed) = report.as_ref().and_then(|report| report.transfer.as_ref()) else {
            return false;
        };
        let streams = {
            let registry = self.state.registry();
            let Some(known) = registry.get(worker) else {
                return false;
            };
            if known.definition.transfer.reported.as_deref() != Some(&*confirmed.settings) {
                return false;
            }
            stream_ids(&known.definition)
        };
        let is_unbroken = |stream: &StreamId| {
            // Read the connection's age before the age of `asked_at`, so that a stall between the
            // two reads cannot make the connection seem older than the request for the settings.
            let reception = self.streams.reception(stream);
            reception
                .is_some_and(|reception| reception.connected_for >= confirmed.asked_at.elapsed())
        };
        !streams.is_empty() && streams.iter().all(is_unbroken)
    }

    /// Returns true if one of the worker's event sockets has connected after `time`, as it does
    /// after a restart.
    pub(crate) fn has_connected_since(&self, worker: &WorkerDefinition, time: Instant) -> bool {
        stream_ids(worker).iter().any(|stream| {
            let reception = self.streams.reception(stream);
            reception.is_some_and(|reception| reception.connected_for < time.elapsed())
        })
    }

    /// Records, for each worker in the configuration, the label that identifies its model weights.
    pub(crate) fn set_configured_labels(&self, workers: &[WorkerDefinition]) {
        let labels = workers
            .iter()
            .map(|worker| (worker.spec.id.clone(), weights_label(worker)));
        *self.configured_labels.write() = labels.collect();
    }

    /// Returns true if the configuration or a pod specifies a different weights label for the
    /// worker. A restart would restore that label, and engines with different weights could then
    /// pull from each other.
    pub(crate) fn would_restore_other_label(&self, worker: &WorkerDefinition) -> bool {
        let id = &worker.spec.id;
        let configured = self.configured_labels.read().get(id).cloned();
        let pod_label = self
            .registered_worker(id)
            .filter(|known| known.origin == WorkerOrigin::Discovered)
            .map(|known| weights_label(&known.definition));
        configured
            .or(pod_label)
            .is_some_and(|label| label != weights_label(worker))
    }

    /// Returns the workers whose peer address (where the engine serves pulls) equals that of
    /// another worker of their tenant. Only one engine can listen there, and it may have either
    /// worker's weights. O(ranks of all workers).
    pub(crate) fn workers_with_shared_peer_address(&self) -> BTreeSet<WorkerId> {
        let registry = self.state.registry();
        let mut owners = BTreeMap::new();
        let mut shared = BTreeSet::new();
        let definitions = registry.all().map(|known| &known.definition);
        for worker in definitions.filter(|worker| worker.transfer.may_transfer()) {
            let ranks = worker.ranks().into_iter();
            for peer in ranks.filter_map(|rank| worker.peer_address(rank)) {
                let address = (&worker.spec.tenant, peer.host, peer.port);
                if let Some(other) = owners.insert(address, &worker.spec.id) {
                    shared.extend([other.clone(), worker.spec.id.clone()]);
                }
            }
        }
        shared
    }

    /// Returns the key that the worker must share with another for pulls between them, or why it
    /// has none on this node. `shared` is the result of [`Self::workers_with_shared_peer_address`].
    pub(super) fn confirmed_pull_key(
        &self,
        worker: &WorkerDefinition,
        shared: &BTreeSet<WorkerId>,
    ) -> Result<PullKey, NoPulls> {
        let key = worker.pull_key()?;
        if shared.contains(&worker.spec.id) {
            Err(NoPulls::SharedPeerAddress)
        } else if self.is_identity_confirmed(&worker.spec.id) {
            Ok(key)
        } else {
            Err(NoPulls::NotAsked)
        }
    }

    /// Returns what is wrong with the pairs of a worker and the other registered workers.
    /// O(workers).
    pub(crate) fn pair_problem(&self, worker: &WorkerDefinition) -> Option<EngineProblem> {
        if !worker.is_part_of_pair() {
            return None;
        }
        let registry = self.state.registry();
        let spec = &worker.spec;
        let is_drained = registry.get(&spec.id).is_some_and(|known| known.drained);
        let checked = CheckedWorker {
            definition: worker,
            is_withdrawn: is_drained || worker.pod_unready,
        };
        let others = registry
            .all()
            .map(RegisteredWorker::for_pair_check)
            .filter(|other| {
                let other = &other.definition.spec;
                other.id != spec.id && other.model == spec.model
            });
        let fault = self
            .check_pairs(others.chain([checked]))
            .find_fault(worker)?;
        Some(EngineProblem::from(&fault))
    }

    /// Returns the facts that decide a worker's pairs: its definition, and its engine's adapters.
    pub(crate) fn pair_profile(&self, worker: &WorkerDefinition) -> PairProfile {
        let mut profile = PairProfile::from_worker(worker);
        if worker.is_part_of_pair()
            && let Some(report) = self.reports.get(&worker.spec.id)
            && let Some(paths) = report.adapter_paths()
        {
            profile.set_adapter_paths(paths);
        }
        profile
    }

    /// Returns a number that grows whenever a worker or a [`Self::pair_profile`] changes.
    pub(crate) fn fleet_version(&self) -> u64 {
        self.registry_version() + self.reports.adapter_changes()
    }

    pub(super) fn check_pairs<'a>(
        &self,
        workers: impl Iterator<Item = CheckedWorker<'a>>,
    ) -> PairCheck<'a> {
        PairCheck::new(workers, &|worker| self.pair_profile(worker))
    }

    /// Returns which workers may form pairs. O(workers) after a change, and O(1) otherwise.
    pub(super) fn allowed_pairs(&self) -> Arc<AllowedPairs> {
        let version = self.fleet_version();
        let mut cached = self.allowed_pairs.lock();
        cached.take_if(|(cached_version, _)| *cached_version < version);
        let (_, pairs) = cached.get_or_insert_with(|| {
            let registry = self.state.registry();
            let check = self.check_pairs(registry.all().map(RegisteredWorker::for_pair_check));
            (version, Arc::new(check.into_allowed_pairs()))
        });
        Arc::clone(pairs)
    }
}

fn weights_label(worker: &WorkerDefinition) -> Option<String> {
    let label = worker.transfer.property(KvProperty::Weights);
    label.map(str::to_owned)
}

fn stream_ids(worker: &WorkerDefinition) -> Vec<StreamId> {
    let ids = worker.streams.iter().map(|source| StreamId {
        worker: worker.spec.id.clone(),
        dp_rank: source.dp_rank,
    });
    ids.collect()
}
