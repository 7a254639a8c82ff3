//! Three nodes bootstrap a cluster. Every node accepts changes, and all give the same answers.

use kvindex_proto::v1;
use kvindex_proto::v1::Consistency::{Lease, Linearizable, Local, Unspecified};
use kvindex_testkit::wait;
use kvindex_testkit_node::messages::{batch, blocks, prompt, removed, stored, tokens, worker};
use kvindex_testkit_node::{SHARDS, TestCluster, until_available};
use serde_json::json;
use tonic::Code;

/// Sends a match query with a consistency level.
async fn ask(
    rig: &mut TestCluster,
    slot: usize,
    count: u32,
    consistency: impl Into<i32>,
) -> Result<v1::MatchResponse, tonic::Status> {
    let request = v1::MatchRequest {
        prompt: Some(prompt(tokens(count))),
        consistency: consistency.into(),
        report_applied: true,
        ..v1::MatchRequest::default()
    };
    until_available(async || rig.node(slot).query.r#match(request.clone()).await).await
}

async fn publish(
    rig: &mut TestCluster,
    slot: usize,
    request: v1::PublishRequest,
) -> Result<v1::PublishResponse, tonic::Status> {
    until_available(async || rig.node(slot).ingest.publish(request.clone()).await).await
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_are_ready_only_after_the_cluster_bootstrap() {
    let mut rig = TestCluster::with_slots(3);
    rig.start(0).await;
    rig.start(1).await;
    // With two of three nodes there is no cluster yet, and both nodes report that.
    rig.wait("two nodes see each other", |rig| {
        let waits = |slot| rig.not_joined_reason(slot).contains("2 of 3 nodes");
        waits(0) && waits(1)
    })
    .await;
    let (code, text) = rig.node(0).http("GET", "/readyz", "").await;
    assert!(
        code == 503 && text.contains("2 of 3 nodes"),
        "{code} {text}"
    );
    assert_eq!(rig.node(0).http("GET", "/healthz", "").await.0, 200);
    let refused = rig.node(0).ingest.register(worker("a")).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
    assert!(refused.message().contains("not joined"), "{refused}");
    let status = rig.status(0).await;
    assert!(
        status.cluster_id.is_empty() && status.waits_for.contains("2 of 3 nodes"),
        "{status:?}"
    );
    rig.start(2).await;
    rig.wait_ready().await;
    rig.wait_members(&[(1, true), (2, true), (3, true)]).await;
    rig.wait_equal().await;
    let statuses = [
        rig.status(0).await,
        rig.status(1).await,
        rig.status(2).await,
    ];
    assert_eq!(statuses[0].cluster_id.len(), 32);
    for status in &statuses {
        assert_eq!(status.cluster_id, statuses[0].cluster_id);
        assert_eq!(status.nodes, statuses[0].nodes);
        assert_eq!(
            (status.shards.len(), status.waits_for.as_str()),
            (usize::from(SHARDS), "")
        );
        let (code, body) = rig.node(0).http("GET", "/v1/cluster", "").await;
        let body: v1::ClusterStatusResponse = serde_json::from_str(&body).unwrap();
        assert_eq!((code, &body.nodes), (200, &status.nodes));
    }
    let ids: Vec<u64> = statuses.iter().map(|status| status.node_id).collect();
    assert_eq!(
        [1, 2, 3].map(|id| ids.iter().filter(|found| **found == id).count()),
        [1, 1, 1]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_accepts_changes_and_answers_queries() {
    let mut rig = TestCluster::start_three().await;
    // Workers of every shard, each registered and fed through every node in turn.
    for number in 0..9 {
        let name = format!("w{number}");
        let slot = number % 3;
        rig.node(slot).register(&name).await;
        // An acknowledged publish is immediately visible to linearizable reads on every node.
        rig.node((slot + 1) % 3)
            .push(&name, 0, vec![stored(3)])
            .await;
        let answer = ask(&mut rig, (slot + 2) % 3, 48, Linearizable)
            .await
            .unwrap();
        let held = blocks(&answer)
            .into_iter()
            .find(|(worker, _)| *worker == name);
        assert_eq!(held, Some((name.as_str(), 3)));
        let freshness = answer.freshness.unwrap();
        assert_eq!(freshness.applied.len(), usize::from(SHARDS));
        assert!(freshness.age_ms.is_some(), "{freshness:?}");
    }
    rig.wait_equal().await;
    for slot in 0..3 {
        for level in [Unspecified, Local, Lease] {
            let answer = ask(&mut rig, slot, 48, level).await.unwrap();
            assert!(
                blocks(&answer).iter().all(|(_, held)| *held == 3),
                "{level}: {answer:?}"
            );
            assert_eq!(answer.workers.len(), 9);
        }
        let status = ask(&mut rig, slot, 48, 99).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
        assert!(
            status
                .message()
                .contains(r#"consistency: is "99", must be one of local, lease, linearizable"#),
            "{status}"
        );
        let misspelt = v1::MatchRequest {
            prompt: Some(prompt(tokens(48))),
            consistency: 99,
            ..Default::default()
        };
        let batch = rig
            .node(slot)
            .query
            .match_batch(v1::MatchBatchRequest {
                requests: vec![misspelt],
            })
            .await;
        assert_eq!(
            batch.unwrap().get_ref().results[0]
                .error
                .as_ref()
                .unwrap()
                .field,
            "consistency"
        );
    }
    // A worker removed through one node is removed on all.
    let gone = v1::UnregisterRequest {
        worker_id: "w4".into(),
    };
    let mut calls = 0;
    let first = until_available(async || {
        calls += 1;
        rig.node(2).ingest.unregister(gone.clone()).await
    })
    .await
    .unwrap();
    // A failed call may have been applied too.
    assert!(first.removed || calls > 1);
    let second = until_available(async || rig.node(0).ingest.unregister(gone.clone()).await).await;
    assert!(!second.unwrap().removed);
    let answer = ask(&mut rig, 1, 48, Linearizable).await.unwrap();
    assert!(answer.workers.len() == 8 && blocks(&answer).iter().all(|(worker, _)| *worker != "w4"));
}

/// The cases of `tests/it/api/publish.rs`, through every node of a cluster.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_rejects_the_same_requests_as_a_single_node() {
    let mut rig = TestCluster::start_three().await;
    rig.node(0).register("a").await;
    for slot in 0..3 {
        let seen = ask(&mut rig, slot, 16, Linearizable).await.unwrap();
        assert_eq!(blocks(&seen), [("a", 0)]);
        let status = publish(&mut rig, slot, batch("nobody", 1, 0, vec![]))
            .await
            .unwrap_err();
        assert_eq!(status.code(), Code::NotFound, "{status}");
    }
    rig.node(1).push("a", 0, vec![stored(2)]).await;
    rig.node(2).push("a", 1, vec![stored(2)]).await;
    for slot in 0..3 {
        let again = publish(&mut rig, slot, batch("a", 1, 1, vec![stored(2)]))
            .await
            .unwrap();
        assert_eq!((again.applied_seq, again.duplicate), (1, true));
        let gap = json!({"worker_id": "a", "generation": 1, "seq": 3});
        let (code, body) = wait::until("the call is available", async || {
            wait::satisfies(
                rig.node(slot).post("/v1/publish", &gap).await,
                |(code, _)| *code != 503,
            )
        })
        .await;
        assert_eq!((code, &body["error"]["field"]), (412, &json!("seq")));
        assert!(
            body["error"]["message"]
                .as_str()
                .unwrap()
                .contains("expected 2"),
            "{body}"
        );
    }
    // Two copies were stored, although the batches were sent several times.
    rig.node(0).push("a", 2, vec![removed(&[100, 101])]).await;
    assert_eq!(
        blocks(&ask(&mut rig, 1, 32, Linearizable).await.unwrap()),
        [("a", 2)]
    );
    publish(&mut rig, 1, batch("a", 2, 0, vec![stored(1)]))
        .await
        .unwrap();
    for slot in 0..3 {
        assert_eq!(
            blocks(&ask(&mut rig, slot, 32, Linearizable).await.unwrap()),
            [("a", 1)]
        );
        let status = publish(&mut rig, slot, batch("a", 1, 3, vec![]))
            .await
            .unwrap_err();
        assert_eq!(status.code(), Code::FailedPrecondition);
        assert!(status.message().starts_with("generation: "), "{status}");
        // A conflicting definition is rejected by every node.
        let other = v1::RegisterRequest {
            model: "qwen".into(),
            ..worker("a")
        };
        let status = until_available(async || rig.node(slot).ingest.register(other.clone()).await)
            .await
            .unwrap_err();
        assert!(status.message().starts_with("worker_id: "), "{status}");
    }
}

/// The nodes answer queries on the test's only thread, which is blocked as under a flood.
#[tokio::test]
async fn leaders_are_elected_while_no_query_can_run() {
    let mut rig = TestCluster::with_slots(3);
    for slot in 0..3 {
        rig.start(slot).await;
    }
    wait::until_blocking("every shard has a leader", || {
        (0..usize::from(SHARDS)).all(|shard| rig.leader(shard).is_some())
    });
}
