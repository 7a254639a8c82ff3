//! Limits on event streams, and on what engines answer.

use futures_util::future::join_all;
use kvindex_core::WorkerId;
use kvindex_core::command::GapPolicy;
use kvindex_engines::workers::RawWorker;
use kvindex_proto::v1;
use kvindex_server::cluster::WorkerError;
use kvindex_server::config::DescriptorBudget;
use kvindex_server::node::{IfDifferent, RegisterError, WorkerOrigin};
use kvindex_testkit::engine::{Json, ScriptedEngine};
use kvindex_testkit::wait;
use kvindex_testkit_node::{TestCluster, TestNode, config};
use serde_json::{Map, Value, json};

fn by_address(engine: &ScriptedEngine) -> v1::RegisterRequest {
    v1::RegisterRequest {
        worker_id: "a".into(),
        address: Some(engine.address().to_string()),
        replace: true,
        ..Default::default()
    }
}

/// Lets the engine tell `ranks` ranks, and a new name, which makes the node ask for them.
fn tell_ranks(engine: &ScriptedEngine, ranks: u32) {
    let source = |rank: u32| {
        (
            rank.to_string(),
            json!({"endpoint": format!("tcp://*:{}", 200 + rank)}),
        )
    };
    let sources: Map<String, Value> = (0..ranks).map(source).collect();
    engine.answer("/kv_event_sources", Json(Value::Object(sources)));
    let names =
        json!({"data": [{"id": "llama", "owned_by": "vllm"}, {"id": format!("with-{ranks}")}]});
    engine.answer("/v1/models", Json(names));
}

fn stream_count(node: &TestNode) -> usize {
    let worker = WorkerId::new("a").unwrap();
    let known = node.running.node().registered_worker(&worker).unwrap();
    known.definition.streams.len()
}

async fn wait_for_problem(node: &TestNode, text: &str) {
    wait::until(format!("a worker has the problem {text:?}"), async || {
        let (_, workers) = node.http("GET", "/v1/workers", "").await;
        wait::satisfies(workers, |workers| workers.contains(text))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_needs_a_new_registration_for_more_than_64_ranks() {
    let engine = ScriptedEngine::start();
    let mut node = TestNode::start().await;
    node.register_as(by_address(&engine)).await;

    tell_ranks(&engine, 65);
    wait_for_problem(&node, "the engine reports 65 ranks").await;
    assert_eq!(stream_count(&node), 1);

    node.ingest.register(by_address(&engine)).await.unwrap();
    assert_eq!(stream_count(&node), 65);
}

#[tokio::test(flavor = "multi_thread")]
async fn reload_of_the_configuration_is_no_new_registration() {
    let engine = ScriptedEngine::start();
    let raw = RawWorker {
        worker_id: "a".into(),
        address: Some(engine.address().to_string()),
        ..RawWorker::default()
    };
    let listed = vec![raw.check(GapPolicy::Purge).unwrap()];
    let node = TestNode::with(config(|config| config.workers = listed)).await;
    wait::until("the worker is registered", async || {
        !node.running.node().registered_workers().is_empty()
    })
    .await;

    tell_ranks(&engine, 65);
    let other = RawWorker {
        worker_id: "b".into(),
        model: "m".into(),
        ..RawWorker::default()
    };
    let mut reloaded = node.running.live_config().get();
    reloaded
        .workers
        .push(other.check(GapPolicy::Purge).unwrap());
    node.running.live_config().apply(&reloaded, &[]);
    wait_for_problem(&node, "the engine reports 65 ranks").await;
    crate::engines::static_workers::until_waiting(&node, "enter", 1).await;
    assert_eq!(stream_count(&node), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_cannot_raise_its_ranks_above_the_descriptors() {
    let engine = ScriptedEngine::start();
    let mut node = TestNode::with(config(|config| config.limits.open_files = 512)).await;
    node.register_as(by_address(&engine)).await;

    tell_ranks(&engine, 64);
    wait_for_problem(&node, "64 event streams need 512 file descriptors").await;
    assert_eq!(stream_count(&node), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn huge_scrape_is_a_problem_of_its_worker() {
    let engine = ScriptedEngine::start();
    engine.answer("/metrics", " \n".repeat(300_000));
    let mut node = TestNode::start().await;
    node.register_as(by_address(&engine)).await;
    wait_for_problem(&node, "the scrape exceeds 16 MiB").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_scrape_is_a_problem_of_its_worker() {
    let engine = ScriptedEngine::start();
    engine.hang("/metrics");
    let mut node = TestNode::start().await;
    node.register_as(v1::RegisterRequest {
        model: "llama".into(),
        ..by_address(&engine)
    })
    .await;
    wait_for_problem(&node, "the scrape did not arrive").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn simultaneous_registrations_at_all_nodes_stay_within_the_limit() {
    let mut rig = TestCluster::with_slots(3);
    rig.base.limits.open_files = 1_024;
    // A node that finds no leader checks the limit by itself, so a stall must not cause an
    // election.
    rig.base.cluster.heartbeat = std::time::Duration::from_millis(500);
    rig.start_all().await;
    rig.wait_ready().await;
    let descriptors = DescriptorBudget::from_config(&rig.config(0)).streams;
    // Two workers fit into nine tenths of the descriptors, and three do not.
    let ranks = u32::try_from(descriptors / 8 * 2 / 5).unwrap();

    let register = |number: usize| {
        let raw = RawWorker {
            worker_id: format!("w{number}"),
            model: "m".into(),
            endpoint: format!("tcp://127.77.0.{}:200", number + 1),
            data_parallel_size: ranks,
            ..RawWorker::default()
        };
        let definition = raw.check(GapPolicy::Purge).unwrap();
        let cluster = rig.running(number % 3).cluster();
        cluster.register(definition, WorkerOrigin::Registered, IfDifferent::Refuse)
    };
    let results = join_all((0..12).map(register)).await;
    let refused = results.iter().filter(|result| {
        matches!(
            result,
            Err(WorkerError::Register(RegisterError::TooManyStreams(_)))
        )
    });
    assert_eq!(refused.count(), 10, "{results:?}");
    rig.stop_all().await;
}
