//! What a node concludes, and shows, when it cannot connect to an engine.

use kvindex_ingest::TrustReason;
use kvindex_proto::v1;
use kvindex_testkit::engine::{Event, ScriptedEngine};
use kvindex_testkit::wait;
use kvindex_testkit_node::TestNode;

async fn register(node: &mut TestNode, engine: &ScriptedEngine, endpoint: String) {
    let worker = v1::RegisterRequest {
        worker_id: "w".into(),
        model: "llama".into(),
        address: Some(engine.address().to_string()),
        endpoint,
        ..Default::default()
    };
    node.register_as(worker).await;
}

async fn until_worker(node: &TestNode, what: &str, holds: impl Fn(&v1::Worker) -> bool) {
    wait::until(what, async || {
        let request = v1::ListWorkersRequest::default();
        let listed = node.query.clone().list_workers(request).await.unwrap();
        wait::satisfies(listed.into_inner().workers.remove(0), &holds)
    })
    .await;
}

fn has(worker: &v1::Worker, blocks: u64, reason: &str) -> bool {
    let stream = &worker.streams[0];
    stream.blocks == blocks && stream.trust.as_ref().unwrap().reason == reason
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_whose_address_has_vanished_is_suspect_until_a_batch_comes() {
    let mut node = TestNode::start().await;
    let mut engine = ScriptedEngine::start();
    register(&mut node, &engine, engine.events().endpoint()).await;
    engine.events().wait_for_subscriber().await;
    engine.events().publish(&[Event::stored(&[1], &[1; 16])]);
    until_worker(&node, "the engine has answered, and is live", |worker| {
        worker.served.is_some() && has(worker, 1, "")
    })
    .await;

    engine.stop_http();
    let vanished = TrustReason::Vanished.as_str();
    until_worker(&node, "it is suspect", |worker| has(worker, 1, vanished)).await;

    engine.events().publish(&[Event::stored(&[2], &[2; 16])]);
    until_worker(&node, "it is live again", |worker| has(worker, 2, "")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_says_why_the_connection_to_a_wrong_port_fails() {
    let mut node = TestNode::start().await;
    let engine = ScriptedEngine::start();
    let replay = kvindex_testkit::engine::ReplaySocket::start();
    register(&mut node, &engine, replay.endpoint()).await;
    until_worker(&node, "the failure is listed", |worker| {
        let failure = &worker.streams[0].connection_failure;
        failure.contains("not a ZeroMQ publisher") || failure.contains("handshake")
    })
    .await;
}
