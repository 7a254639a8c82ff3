//! Computes the changes that make the registered workers match the discovered engines. This is a
//! pure function; the node applies the changes.
//!
//! A selector with a typing error, or a kubeconfig of another cluster, gives a complete but empty
//! list. So workers stay for one resync interval while new settings find no engine. Keeping them
//! until an engine is found would keep a fleet that was removed on purpose. The price: if a node
//! starts to lead just as a fleet is scaled to zero, its workers stay for that interval,
//! disconnected and so `suspect`.

use std::collections::BTreeSet;

use kvindex_core::WorkerId;

use super::engines::Evaluation;
use super::view::WatchHealth;
use kvindex_engines::workers::WorkerDefinition;

/// A registered worker.
#[derive(Debug, Clone)]
pub struct KnownWorker {
    /// Its definition.
    pub definition: WorkerDefinition,
    /// Whether discovery registered the worker. Discovery does not change workers from the
    /// configuration file or the API.
    pub is_discovered: bool,
}

/// Changes, in the order in which they must be applied: a worker leaves an endpoint before another
/// one takes it over.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ReconcilePlan {
    /// Workers to unregister.
    pub unregister: Vec<WorkerDefinition>,
    /// Workers to register, or to update with a new definition.
    pub register: Vec<WorkerDefinition>,
    /// Number of workers whose engine was not found but that stay registered, because the
    /// Kubernetes watches are not current or the discovery settings have not found any engine yet.
    pub kept: usize,
    /// Workers that another source registered under the id of a discovered engine. They are not
    /// changed.
    pub foreign: Vec<WorkerId>,
}

#[cfg(test)]
impl ReconcilePlan {
    pub(crate) fn is_empty(&self) -> bool {
        self.unregister.is_empty() && self.register.is_empty()
    }
}

/// Whether the discovery settings can be trusted when they find no engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SettingsState {
    /// The settings are new, and have not found an engine yet.
    Untried,
    /// The settings have found an engine, or have been in use long enough for an empty result to be
    /// trusted.
    Tried,
}

/// Compares the discovered engines with the registered workers.
///
/// A worker is unregistered only if the watches that show its absence are current. If its pod is
/// gone, that is the pod watch. If its pod still runs but is no longer selected, the Service
/// watches must be current too. While new settings have not found any engine, only workers whose
/// pods have ended are unregistered, because the selector may be wrong.
pub fn plan(
    found: &Evaluation,
    known: &[KnownWorker],
    current: WatchHealth,
    settings: SettingsState,
) -> ReconcilePlan {
    let mut plan = ReconcilePlan::default();
    let may_be_misconfigured = settings == SettingsState::Untried && found.engines.is_empty();
    let mut unchanged = BTreeSet::new();
    for known in known {
        let id = &known.definition.spec.id;
        match (found.engines.get(id), known.is_discovered) {
            (Some(engine), true) if is_registered_as(&engine.definition, &known.definition) => {
                unchanged.insert(id);
            }
            (Some(_), true) | (None, false) => {}
            (Some(_), false) => {
                unchanged.insert(id);
                plan.foreign.push(id.clone());
            }
            (None, true) => {
                let is_running = found.running_workers.contains(id);
                let is_protected =
                    may_be_misconfigured && (is_running || !pod_exists(found, &known.definition));
                if current.pods && (current.selection || !is_running) && !is_protected {
                    plan.unregister.push(known.definition.clone());
                } else {
                    plan.kept += 1;
                }
            }
        }
    }
    if current.pods {
        let changed = found
            .engines
            .iter()
            .filter(|(id, _)| !unchanged.contains(id));
        plan.register = changed
            .map(|(_, engine)| engine.definition.clone())
            .collect();
    }
    plan
}

/// Returns whether registering `found` would leave the worker as it is.
fn is_registered_as(found: &WorkerDefinition, registered: &WorkerDefinition) -> bool {
    if registered.transfer.reported.is_none() && registered.reported_cache.is_empty() {
        return found == registered;
    }
    let mut found = found.clone();
    found.keep_reported_settings(registered);
    found == *registered
}

/// Returns whether the worker's pod exists, as an engine or not.
fn pod_exists(found: &Evaluation, definition: &WorkerDefinition) -> bool {
    let Some(pod) = &definition.spec.pod else {
        return false;
    };
    let name = format!("{}/{}", pod.namespace, pod.name);
    found.pods.iter().any(|report| report.pod == name)
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;
