//! Tests of which workers are registered, unregistered and kept.

use super::SettingsState::{Tried, Untried};
use super::*;
use crate::engines::evaluate;
use crate::engines::tests::{end_deletion, pod, seen, settings};
use crate::objects::Pod;
use kvindex_core::command::GapPolicy;

const CURRENT: WatchHealth = WatchHealth {
    pods: true,
    selection: true,
};

fn found(pods: Vec<Pod>) -> Evaluation {
    evaluate(
        &seen(pods),
        &std::collections::BTreeMap::new(),
        &settings(),
        GapPolicy::Purge,
    )
}

/// Returns the found workers as if a call had registered them.
fn registered(found: &Evaluation) -> Vec<KnownWorker> {
    let mut workers = discovered(found);
    for worker in &mut workers {
        worker.is_discovered = false;
    }
    workers
}

/// Returns the found workers as if discovery had registered them.
fn discovered(found: &Evaluation) -> Vec<KnownWorker> {
    let known = |definition: &WorkerDefinition| KnownWorker {
        definition: definition.clone(),
        is_discovered: true,
    };
    found
        .engines
        .values()
        .map(|engine| known(&engine.definition))
        .collect()
}

/// Returns how many workers are registered, unregistered and kept.
fn numbers(plan: &ReconcilePlan) -> (usize, usize, usize) {
    (plan.register.len(), plan.unregister.len(), plan.kept)
}

#[test]
fn found_workers_are_registered_once() {
    let there = found(vec![pod("a", "10.0.0.1"), pod("b", "10.0.0.2")]);
    assert_eq!(numbers(&plan(&there, &[], CURRENT, Tried)), (2, 0, 0));
    assert!(plan(&there, &discovered(&there), CURRENT, Tried).is_empty());
}

#[test]
fn restarted_container_replaces_its_worker_at_the_same_address() {
    let before = found(vec![pod("a", "10.0.0.1")]);
    let mut again = pod("a", "10.0.0.1");
    again.containers[0].run.as_mut().unwrap().restarts = 1;
    let plan = plan(&found(vec![again]), &discovered(&before), CURRENT, Tried);
    assert_eq!(numbers(&plan), (1, 1, 0));
    assert_eq!(plan.unregister[0].streams, plan.register[0].streams);
    assert_ne!(plan.unregister[0].spec.id, plan.register[0].spec.id);
}

#[test]
fn changed_labels_update_the_worker() {
    let before = found(vec![pod("a", "10.0.0.1")]);
    let mut relabelled = pod("a", "10.0.0.1");
    relabelled
        .labels
        .insert("openfuyao.com/pdRole".into(), "decode".into());
    let plan = plan(
        &found(vec![relabelled]),
        &discovered(&before),
        CURRENT,
        Tried,
    );
    assert_eq!(numbers(&plan), (1, 0, 0));
}

#[test]
fn no_worker_is_removed_while_the_pod_watch_fails() {
    let before = found(vec![pod("a", "10.0.0.1")]);
    let gone = found(vec![pod("b", "10.0.0.1")]);
    let stale = WatchHealth {
        pods: false,
        selection: true,
    };
    assert_eq!(
        numbers(&plan(&gone, &discovered(&before), stale, Tried)),
        (0, 0, 1)
    );
    assert_eq!(
        numbers(&plan(&gone, &discovered(&before), CURRENT, Tried)),
        (1, 1, 0)
    );
}

#[test]
fn failing_service_watch_removes_only_ended_pods() {
    let before = found(vec![pod("a", "10.0.0.1")]);
    let known = discovered(&before);
    let stale = WatchHealth {
        pods: true,
        selection: false,
    };
    let mut unselected = pod("a", "10.0.0.1");
    unselected.labels.remove("app");
    assert_eq!(
        numbers(&plan(
            &found(vec![unselected.clone()]),
            &known,
            stale,
            Tried
        )),
        (0, 0, 1)
    );
    assert_eq!(
        numbers(&plan(&found(vec![unselected]), &known, CURRENT, Tried)),
        (0, 1, 0)
    );
    assert_eq!(
        numbers(&plan(&found(vec![]), &known, stale, Tried)),
        (0, 1, 0)
    );
    let mut deleted = pod("a", "10.0.0.1");
    end_deletion(&mut deleted);
    assert_eq!(
        numbers(&plan(&found(vec![deleted]), &known, stale, Tried)),
        (0, 1, 0)
    );
}

#[test]
fn static_and_registered_workers_are_not_changed() {
    let there = found(vec![pod("a", "10.0.0.1")]);
    assert_eq!(
        numbers(&plan(&found(vec![]), &registered(&there), CURRENT, Tried)),
        (0, 0, 0)
    );
    let plan = plan(&there, &registered(&there), CURRENT, Tried);
    assert_eq!((numbers(&plan), plan.foreign.len()), ((0, 0, 0), 1));
}

#[test]
fn untried_settings_remove_only_ended_pods() {
    let before = found(vec![pod("a", "10.0.0.1")]);
    let known = discovered(&before);
    assert_eq!(
        numbers(&plan(&found(vec![]), &known, CURRENT, Untried)),
        (0, 0, 1)
    );
    assert_eq!(
        numbers(&plan(&found(vec![]), &known, CURRENT, Tried)),
        (0, 1, 0)
    );
    let mut unselected = pod("a", "10.0.0.1");
    unselected.labels.remove("app");
    assert_eq!(
        numbers(&plan(&found(vec![unselected]), &known, CURRENT, Untried)),
        (0, 0, 1)
    );
    let mut deleted = pod("a", "10.0.0.1");
    end_deletion(&mut deleted);
    assert_eq!(
        numbers(&plan(&found(vec![deleted]), &known, CURRENT, Untried)),
        (0, 1, 0),
        "the pod is known to have ended"
    );
    let other = found(vec![pod("b", "10.0.0.2")]);
    assert_eq!(
        numbers(&plan(&other, &known, CURRENT, Untried)),
        (1, 1, 0),
        "the settings find an engine"
    );
}

#[test]
fn account_of_the_engine_is_no_reason_to_register_again() {
    let there = found(vec![pod("a", "10.0.0.1")]);
    let mut known = discovered(&there);
    known[0].definition.transfer.reported = Some(Box::default());
    assert!(plan(&there, &known, CURRENT, Tried).is_empty());
}
