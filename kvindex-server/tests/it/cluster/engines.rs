//! A node stops while engines publish, and another one continues at the same position. No batch is
//! lost, although the engines have no replay socket.

use kvindex_emulator::recording::{EngineEndpoints, Pace, Publisher, PublisherOptions};
use kvindex_proto::v1;
use kvindex_server::node::TrustState;
use kvindex_testkit::wait;
use kvindex_testkit_node::TestCluster;
use std::sync::Arc;

use crate::ingest::node::{IngestNode, checkpoints};
use crate::ingest::rig::recording;

/// Registers every engine of a case as a worker without a replay socket.
async fn register_all(rig: &mut TestCluster, publisher: &Publisher) {
    register_with(rig, publisher, |_| String::new()).await;
}

/// Registers every engine of a case as a worker with the endpoint that `replay` returns.
async fn register_with(
    rig: &mut TestCluster,
    publisher: &Publisher,
    replay: impl Fn(&EngineEndpoints) -> String,
) {
    for (number, engine) in publisher.endpoints().iter().enumerate() {
        let request = v1::RegisterRequest {
            worker_id: engine.name.clone(),
            model: "m".into(),
            engine_version: Some("0.33.0".into()),
            endpoint: engine.publish.clone(),
            replay_endpoint: replay(engine),
            ..v1::RegisterRequest::default()
        };
        rig.node(number % 3).register_as(request).await;
    }
}

/// Plays up to `until` without blocking the runtime.
async fn play(publisher: &Arc<Publisher>, until: usize) {
    let publisher = Arc::clone(publisher);
    tokio::task::spawn_blocking(move || publisher.play_until(until).unwrap())
        .await
        .unwrap();
}

/// Waits until a node is connected to every engine.
async fn wait_connected(rig: &TestCluster, ingest_node: &IngestNode) {
    let up = |engine| {
        !ingest_node
            .trust(engine)
            .reason_text()
            .contains("connected to")
    };
    rig.wait("connected", |_| (0..ingest_node.streams.len()).all(up))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_a_leader_loses_no_batches() {
    let checkpoints = checkpoints("dup");
    let half = &checkpoints[checkpoints.len() / 2];
    let last = checkpoints.last().unwrap();
    let mut rig = TestCluster::start_three().await;
    let options = PublisherOptions {
        subscribers: 3,
        pace: Pace::Rate(40.0),
        ..PublisherOptions::default()
    };
    let publisher = Arc::new(Publisher::start(recording("dup"), options).unwrap());
    register_all(&mut rig, &publisher).await;
    let header = publisher.recording().header.clone();
    let ingest_nodes: Vec<IngestNode> = (0..3)
        .map(|slot| IngestNode::from_node(Arc::clone(rig.node(slot).running.node()), &header))
        .collect();
    for ingest_node in &ingest_nodes {
        rig.wait("all registered", |_| {
            ingest_node.node.registered_workers().len() == ingest_node.streams.len()
        })
        .await;
        wait_connected(&rig, ingest_node).await;
    }
    let engines = Arc::clone(&publisher);
    let listening = move || engines.wait_for_subscribers(wait::TIMEOUT);
    assert!(
        tokio::task::spawn_blocking(listening).await.unwrap(),
        "every node is connected to every engine"
    );
    play(&publisher, half.pos).await;

    // Engines publish while the node that leads their streams stops.
    let worker = &ingest_nodes[0].streams[0].worker;
    let shard = rig
        .node(0)
        .running
        .cluster()
        .replica()
        .unwrap()
        .worker_shard(worker);
    let leader = rig.wait_leader(usize::from(shard.0)).await;
    tokio::join!(play(&publisher, last.pos), rig.stop(leader));
    let left = rig.running_slots();
    for slot in &left {
        let ingest_node = &ingest_nodes[*slot];
        for engine in 0..ingest_node.streams.len() {
            let last = last.next_seq[engine].checked_sub(1);
            let there = |_: &TestCluster| {
                let trust = ingest_node.trust(engine);
                trust.applied.map(|seq| seq.0) == last && trust.state == TrustState::Live
            };
            rig.wait(
                &format!("node {slot} has engine {engine} up to {last:?}"),
                there,
            )
            .await;
        }
        let answers = ingest_node.answers(last);
        let wrong: Vec<_> = answers
            .iter()
            .filter(|answer| answer.ours != answer.theirs)
            .collect();
        assert!(wrong.is_empty(), "node {slot}: {wrong:?}");
        assert!(
            answers.iter().any(|answer| answer.theirs > 0),
            "nothing was compared"
        );
    }
    rig.wait_equal().await;
    assert_eq!(
        publisher.stats().replay_requests,
        0,
        "engines without replay sockets received a request"
    );

    // After a restart, the node catches up and returns the same answers.
    rig.start(leader).await;
    rig.wait_ready().await;
    rig.wait_equal().await;
    let back = IngestNode::from_node(Arc::clone(rig.node(leader).running.node()), &header);
    assert!(
        back.answers(last)
            .iter()
            .all(|answer| answer.ours == answer.theirs)
    );
}

/// Returns the shard of a case's first engine, and all running nodes.
fn views(rig: &TestCluster, publisher: &Publisher) -> (usize, Vec<(usize, IngestNode)>) {
    let header = &publisher.recording().header;
    let views: Vec<_> = (rig.running_slots().into_iter())
        .map(|slot| {
            (
                slot,
                IngestNode::from_node(Arc::clone(rig.running(slot).node()), header),
            )
        })
        .collect();
    let (slot, first) = &views[0];
    let replica = rig.running(*slot).cluster().replica().unwrap();
    (
        usize::from(replica.worker_shard(&first.streams[0].worker).0),
        views,
    )
}

/// Waits until every engine is live on every node.
async fn all_live(rig: &TestCluster, publisher: &Publisher, when: &str) {
    let (_, views) = views(rig, publisher);
    for (slot, view) in &views {
        rig.wait(&format!("{when}: node {slot} knows all workers"), |_| {
            view.node.registered_workers().len() == view.streams.len()
        })
        .await;
    }
    rig.wait(&format!("{when}: all engines are live"), |_| {
        let mut trusts = Vec::new();
        for (_, view) in &views {
            trusts.extend((0..view.streams.len()).map(|engine| view.trust(engine)));
        }
        wait::satisfies(trusts, |trusts| {
            trusts.iter().all(|trust| trust.state == TrustState::Live)
        })
    })
    .await;
}

/// An idle engine is verified by a request to it: the leader of its stream requests a replay, and
/// every other node sends a probe, whichever node leads and whenever it connected.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_engine_is_live_at_every_node() {
    let mut rig = TestCluster::start_three().await;
    let publisher =
        Arc::new(Publisher::start(recording("dup"), PublisherOptions::default()).unwrap());
    let everything = publisher.recording().records.len();
    register_with(&mut rig, &publisher, |engine| engine.replay.clone()).await;
    // One node is connected from the start, the others connect later.
    play(&publisher, everything).await;
    all_live(&rig, &publisher, "at first").await;
    for round in 0..6 {
        let (shard, _) = views(&rig, &publisher);
        let target = (rig.wait_leader(shard).await + 1) % 3;
        rig.move_leader(0, shard, target).await;
        all_live(
            &rig,
            &publisher,
            &format!("handed over to {target}, round {round}"),
        )
        .await;
    }
    for slot in 0..3 {
        rig.stop(slot).await;
        rig.start(slot).await;
        rig.wait_ready().await;
        // In the node's first seconds: if other nodes were connected for longer, it passes
        // leadership on.
        let (shard, _) = views(&rig, &publisher);
        rig.transfer_leadership(slot, shard, slot).await;
        all_live(
            &rig,
            &publisher,
            &format!("node {slot} restarted and leads"),
        )
        .await;
    }
}
