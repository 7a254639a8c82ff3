//! A registered engine over real ZeroMQ: its events reach answers, and trust follows its link.

use kvindex_proto::v1;
use kvindex_testkit::engine::{Event, EventSocket, ScriptedEngine};
use kvindex_testkit::wait;
use kvindex_testkit_node::TestNode;
use kvindex_testkit_node::messages::{blocks, prompt, tokens, worker};

fn one_block() -> Event {
    Event::stored(&[7], &tokens(16))
}

async fn trust(server: &mut TestNode) -> v1::Trust {
    let listed = server
        .query
        .list_workers(v1::ListWorkersRequest::default())
        .await
        .unwrap()
        .into_inner();
    listed.workers[0].streams[0].trust.clone().unwrap()
}

async fn wait_for_trust(server: &mut TestNode, state: v1::TrustState) {
    wait::until(format!("the stream is {state:?}"), async || {
        wait::satisfies(trust(server).await, |trust| trust.state() == state)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_of_an_engine_registered_by_its_address_appear_in_answers() {
    let mut server = TestNode::start().await;
    let engine = ScriptedEngine::start();
    let address = engine.address().to_string();
    server
        .register_as(v1::RegisterRequest {
            address: Some(address.clone()),
            ..Default::default()
        })
        .await;
    engine.events().wait_for_subscriber().await;
    engine.events().publish(&[one_block()]);
    wait_for_trust(&mut server, v1::TrustState::Live).await;
    assert_eq!(
        blocks(&server.find(prompt(tokens(16))).await),
        [(address.as_str(), 1)]
    );
    engine.events().publish(&[Event::cleared()]);
    wait::until("the block is removed", async || {
        let answer = server.find(prompt(tokens(16))).await;
        wait::satisfies(answer, |answer| blocks(answer) == [(address.as_str(), 0)])
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_appear_in_answers_and_trust_tracks_the_connection() {
    let mut server = TestNode::start().await;
    let engine = EventSocket::start();
    server
        .register_as(v1::RegisterRequest {
            endpoint: engine.endpoint(),
            ..worker("a")
        })
        .await;
    assert_eq!(trust(&mut server).await.state(), v1::TrustState::Pending);
    assert_eq!(
        server.http("GET", "/readyz", "").await.0,
        200,
        "a silent engine must not affect readiness"
    );
    engine.wait_for_subscriber().await;
    engine.publish(&[one_block()]);
    wait_for_trust(&mut server, v1::TrustState::Live).await;
    let answer = server.find(prompt(tokens(16))).await;
    assert_eq!(
        (
            answer.workers[0].matched_blocks,
            answer.workers[0].uncached_tokens
        ),
        (1, 0)
    );
    assert_eq!(
        answer.workers[0].trust.as_ref().unwrap().state(),
        v1::TrustState::Live
    );
    let (_, metrics) = server.http("GET", "/metrics", "").await;
    assert!(
        metrics.contains("kvindex_ingest_batches_applied_total 1"),
        "{metrics}"
    );
    assert!(metrics.ends_with("# EOF\n"));
    engine.stop();
    wait_for_trust(&mut server, v1::TrustState::Suspect).await;
    assert!(trust(&mut server).await.reason.contains("disconnected"));
    assert!(
        server
            .ingest
            .unregister(v1::UnregisterRequest {
                worker_id: "a".into()
            })
            .await
            .unwrap()
            .into_inner()
            .removed
    );
    assert!(server.find(prompt(tokens(16))).await.workers.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn changing_the_address_keeps_the_stream() {
    let mut server = TestNode::start().await;
    let engine = EventSocket::start();
    let definition = v1::RegisterRequest {
        endpoint: engine.endpoint(),
        ..worker("a")
    };
    server.register_as(definition.clone()).await;
    engine.wait_for_subscriber().await;
    engine.publish(&[one_block()]);
    wait_for_trust(&mut server, v1::TrustState::Live).await;
    let moved = v1::RegisterRequest {
        address: Some("127.0.0.2:1".into()),
        replace: true,
        ..definition
    };
    assert_eq!(
        server
            .ingest
            .register(moved)
            .await
            .unwrap()
            .into_inner()
            .outcome()
            .name(),
        "replaced"
    );
    assert_eq!(trust(&mut server).await.state(), v1::TrustState::Live);
    let answer = server.find(prompt(tokens(16))).await;
    assert_eq!(
        (
            answer.workers[0].matched_blocks,
            answer.workers[0].address.as_deref()
        ),
        (1, Some("127.0.0.2:1"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_engine_is_pending_and_others_stay_live() {
    let mut server = TestNode::start().await;
    server
        .register_as(v1::RegisterRequest {
            endpoint: "tcp://127.0.0.1:1".into(),
            ..worker("a")
        })
        .await;
    server.register("b").await;
    server
        .push("b", 0, vec![kvindex_testkit_node::messages::stored(1)])
        .await;
    let answer = server.find(prompt(tokens(16))).await;
    let state = |id: &str| {
        answer
            .workers
            .iter()
            .find(|w| w.worker_id == id)
            .map(|w| w.trust.clone().unwrap().state())
    };
    assert_eq!(state("b"), Some(v1::TrustState::Live));
    assert!(
        matches!(state("a"), None | Some(v1::TrustState::Pending)),
        "{answer:?}"
    );
    assert_eq!(
        trust(&mut server).await.reason,
        "not connected to the engine yet"
    );
}

/// Regression test: a stream whose new generation had no batch yet resumed at generation 0, and all
/// its events were rejected as stale.
#[tokio::test(flavor = "multi_thread")]
async fn resubscribing_keeps_a_generation_without_batches() {
    let mut server = TestNode::start().await;
    let engine = EventSocket::start();
    let definition = v1::RegisterRequest {
        endpoint: engine.endpoint(),
        ..worker("a")
    };
    server.register_as(definition.clone()).await;
    let stream = kvindex_core::StreamId {
        worker: kvindex_core::WorkerId::new("a").unwrap(),
        dp_rank: kvindex_core::DpRank(0),
    };
    let generation = kvindex_core::ids::Generation(3);
    let restarted = {
        let registration = kvindex_core::ids::Registration::default();
        kvindex_core::Command::NewGeneration {
            stream,
            generation,
            at_ms: 1,
            registration,
        }
    };
    let replica = server.running.cluster().replica().unwrap();
    let shard = replica.worker_shard(restarted.worker());
    let commands = [kvindex_core::internal::replication::ShardCommand::Index(
        restarted,
    )];
    replica
        .internal()
        .propose_as_leader(
            shard,
            replica.internal().encode(&commands).unwrap(),
            wait::TIMEOUT,
        )
        .await
        .unwrap();
    let again = v1::RegisterRequest {
        gap_policy: v1::GapPolicy::KeepAsSuspect.into(),
        replace: true,
        ..definition
    };
    assert_eq!(
        server
            .ingest
            .register(again)
            .await
            .unwrap()
            .into_inner()
            .outcome()
            .name(),
        "replaced"
    );
    // Repeated, because the first subscription may get a batch before the second replaces it.
    wait::until("the engine's block is applied", async || {
        engine.publish_as(0, &[one_block()]);
        wait::satisfies(server.find(prompt(tokens(16))).await, |answer| {
            blocks(answer) == [("a", 1)]
        })
    })
    .await;
    assert_eq!(
        trust(&mut server).await.generation,
        3,
        "the generation must be kept"
    );
}
