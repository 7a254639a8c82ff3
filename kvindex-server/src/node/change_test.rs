//! Tests of changes of workers, as a node with its statistics applies them.

use kvindex_core::BatchSeq;
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::internal::Version;

use super::publish::publish_result;
use super::*;
use crate::config::Config;
use crate::node::Metrics;
use crate::node::{FindOptions, PushedBatch, PushedContent};
use kvindex_core::command::GapPolicy;
use kvindex_core::{BlockStored, DpRank, EngineBlockHash, EventBatch, KvEvent, Query, StreamId};
use kvindex_engines::workers::RawWorker;

fn worker() -> WorkerId {
    WorkerId::new("a").unwrap()
}

fn definition(model: &str, role: &str) -> WorkerDefinition {
    let raw = RawWorker {
        worker_id: "a".into(),
        model: model.into(),
        role: Some(role.into()),
        ..RawWorker::default()
    };
    raw.check(GapPolicy::Purge).unwrap()
}

fn register(node: &Node, definition: WorkerDefinition, at: u64) -> Registration {
    let definition = Box::new(definition);
    let change = WorkerChange::Register {
        definition,
        origin: WorkerOrigin::Registered,
        if_different: IfDifferent::Replace,
    };
    assert!(matches!(
        node.apply_change(change, AppliedEntry::at(at)),
        ChangeAnswer::Registered(_)
    ));
    let known = node.registered_worker(&worker()).unwrap().registration;
    assert_eq!(node.index().internal().registration(&worker()), Some(known));
    known
}

fn pushed(node: &Node, seq: u64) -> WorkerChange {
    let worker = worker();
    let dp_rank = DpRank(0);
    let generation = Generation(0);
    let stream = StreamId { worker, dp_rank };
    let content = PushedContent::Events(EventBatch::new(Vec::new()));
    let events = PushedBatch {
        stream,
        generation,
        seq: BatchSeq(seq),
        content,
    }
    .hash(node)
    .unwrap();
    WorkerChange::Publish {
        events: Box::new(events),
    }
}

#[test]
fn registration_number_survives_compatible_updates() {
    let node = Node::new(&Config::defaults(), Metrics::new());
    assert_eq!(
        register(&node, definition("m", "prefill"), 10),
        Registration(10)
    );
    assert_eq!(
        register(&node, definition("m", "prefill"), 11),
        Registration(10),
        "nothing changed"
    );
    assert_eq!(
        register(&node, definition("m", "decode"), 12),
        Registration(10),
        "it keeps its blocks"
    );
    assert_eq!(
        register(&node, definition("n", "decode"), 13),
        Registration(13)
    );
    node.apply_change(
        WorkerChange::Unregister { worker: worker() },
        AppliedEntry::at(14),
    );
    assert_eq!(
        register(&node, definition("n", "decode"), 15),
        Registration(15)
    );
}

#[test]
fn update_neither_restores_a_removed_worker_nor_overwrites_a_newer_definition() {
    let node = Node::new(&Config::defaults(), Metrics::new());
    let model_after_update = |at| {
        let before = Box::new(definition("m", "prefill"));
        let after = Box::new(definition("n", "prefill"));
        node.apply_change(WorkerChange::Update { before, after }, AppliedEntry::at(at));
        node.registered_worker(&worker())
            .map(|known| known.definition.spec.model)
    };
    assert_eq!(model_after_update(1), None);
    register(&node, definition("m", "decode"), 2);
    assert_eq!(model_after_update(3).as_deref(), Some("m"));
    register(&node, definition("m", "prefill"), 4);
    assert_eq!(model_after_update(5).as_deref(), Some("n"));
}

#[test]
fn reported_cache_is_stored_only_from_version_2_on() {
    let node = Node::new(&Config::defaults(), Metrics::new());
    let before = Box::new(definition("m", "prefill"));
    register(&node, (*before).clone(), 1);
    let digest = node.digest();
    let mut after = before.clone();
    after.reported_cache.offload_chunk = Some(4);
    let change = WorkerChange::Update { before, after };
    for (index, version, chunk) in [(2, Version(1), None), (3, Version::TWO, Some(4))] {
        node.apply_change(change.clone(), AppliedEntry { index, version });
        assert_eq!(node.index().worker(&worker()).unwrap().offload_chunk, chunk);
        assert_eq!(node.digest() == digest, chunk.is_none());
    }
}

#[test]
fn a_batch_pushed_for_an_earlier_registration_is_refused() {
    let node = Node::new(&Config::defaults(), Metrics::new());
    register(&node, definition("m", "prefill"), 10);
    let late = pushed(&node, 0);
    let again = pushed(&node, 0);
    let first = ChangeAnswer::Published {
        applied: BatchSeq(0),
        duplicate: false,
    };
    assert_eq!(node.apply_change(late.clone(), AppliedEntry::at(11)), first);
    node.apply_change(
        WorkerChange::Unregister { worker: worker() },
        AppliedEntry::at(12),
    );
    assert_eq!(
        node.apply_change(again.clone(), AppliedEntry::at(13)),
        ChangeAnswer::UnknownWorker
    );
    register(&node, definition("m", "prefill"), 14);
    let refused = node.apply_change(again, AppliedEntry::at(15));
    assert_eq!(refused, ChangeAnswer::OtherRegistration);
    let WorkerChange::Publish { events } = late else {
        unreachable!()
    };
    let error = publish_result(&refused, &events).unwrap_err().to_string();
    assert!(
        error.starts_with("worker a was registered again after"),
        "{error}"
    );
    assert_eq!(
        node.apply_change(pushed(&node, 0), AppliedEntry::at(16)),
        first
    );
}

#[test]
fn tenant_metrics_are_removed_with_the_last_worker() {
    let node = Node::new(&Config::defaults(), Metrics::new());
    let hot_models = |model: &str, at: u64| {
        register(&node, definition(model, "prefill"), at);
        let stored = BlockStored::new(vec![EngineBlockHash(1)], vec![1], 1);
        let content = PushedContent::Events(EventBatch::new(vec![KvEvent::BlockStored(stored)]));
        let stream = StreamId {
            worker: worker(),
            dp_rank: DpRank(0),
        };
        node.publish(PushedBatch {
            stream,
            generation: Generation(0),
            seq: BatchSeq(0),
            content,
        })
        .unwrap();
        node.find(
            &Query::tokens(model, &[1]),
            FindOptions {
                counted: Some(Default::default()),
                ..FindOptions::default()
            },
        )
        .unwrap();
        node.metrics.record_eviction("default", 1);
        let tenants = node.hits().hot_prefixes(|_| true);
        tenants
            .iter()
            .flat_map(|tenant| &tenant.prefixes)
            .map(|prefix| prefix.model.to_string())
            .collect()
    };
    let has_series = || {
        node.metrics
            .render(&node.stats(), &[], &[], None, &[])
            .contains("evicted_total{tenant=\"default\"}")
    };
    let models: [Vec<String>; 2] = [hot_models("m", 1), hot_models("n", 2)];
    assert_eq!(
        models,
        [["m"], ["n"]],
        "the worker has left the first model"
    );
    assert!(has_series());
    node.apply_change(
        WorkerChange::Unregister { worker: worker() },
        AppliedEntry::at(3),
    );
    assert!(node.hits().hot_prefixes(|_| true).is_empty() && !has_series());
    assert_eq!(hot_models("m", 4), ["m"]);
}
