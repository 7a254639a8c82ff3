//! Draining a worker: the state is in lists and answers, keeps the blocks, and lasts until it is
//! undone.

use kvindex_proto::v1;
use kvindex_testkit_node::messages::{blocks, prompt, stored, tokens, worker};
use kvindex_testkit_node::{TestCluster, TestNode, until_available};
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn drained_worker_keeps_its_blocks_and_stays_drained_when_replaced() {
    let mut server = TestNode::start().await;
    let in_group = v1::RegisterRequest {
        pd_group: Some("g".into()),
        ..worker("a")
    };
    server.register_as(in_group.clone()).await;
    for changed in [true, false] {
        let answer = server.post("/v1/drain", &json!({"worker_id": "a"})).await;
        assert_eq!(answer, (200, json!({"changed": changed})));
    }
    server.push("a", 0, vec![stored(2)]).await;
    let replaced = v1::RegisterRequest {
        service: Some("s".into()),
        replace: true,
        ..in_group
    };
    server.ingest.register(replaced).await.unwrap();
    let query = v1::MatchRequest {
        prompt: Some(prompt(tokens(32))),
        group_rollup: true,
        ..Default::default()
    };
    for drained in [true, false] {
        let answer = server
            .query
            .r#match(query.clone())
            .await
            .unwrap()
            .into_inner();
        assert_eq!(blocks(&answer), [("a", 2)]);
        assert_eq!(
            (answer.workers[0].drained, answer.groups.is_empty()),
            (drained, drained)
        );
        let listed = server
            .query
            .list_workers(v1::ListWorkersRequest::default())
            .await
            .unwrap();
        assert_eq!(listed.into_inner().workers[0].drained, drained);
        server
            .ingest
            .drain(v1::DrainRequest {
                worker_id: "a".into(),
                undrain: true,
            })
            .await
            .unwrap();
    }
    assert_eq!(
        server.post("/v1/drain", &json!({"worker_id": "b"})).await.0,
        404
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_reaches_all_nodes_and_survives_their_restart() {
    let is_drained = |rig: &TestCluster| {
        (0..3).all(|slot| {
            rig.running(slot)
                .node()
                .registered_workers()
                .iter()
                .any(|known| known.drained)
        })
    };
    let mut rig = TestCluster::start_three().await;
    rig.node(0).register_as(worker("a")).await;
    let drain = v1::DrainRequest {
        worker_id: "a".into(),
        undrain: false,
    };
    until_available(async || rig.node(1).ingest.drain(drain.clone()).await)
        .await
        .unwrap();
    rig.wait("all nodes know it", is_drained).await;
    rig.stop_all().await;
    rig.start_all().await;
    rig.wait("all nodes still know it", is_drained).await;
    rig.stop_all().await;
}
