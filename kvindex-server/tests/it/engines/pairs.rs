//! Which prefill and decode engines a node pairs.

use kvindex_proto::v1;
use kvindex_testkit::engine::{Json, ScriptedEngine};
use kvindex_testkit_node::TestNode;
use kvindex_testkit_node::messages::{prompt, stored, tokens, worker};
use serde_json::{Value, json};

use super::pulls::wait_for_plan;

/// Registers a worker in the group `g`, with a cached prefix of `blocks`. The first letter of its
/// id is its role.
async fn add(node: &mut TestNode, id: &str, weights: &str, blocks: u32) {
    let role = if id.starts_with('p') {
        "prefill"
    } else {
        "decode"
    };
    let request = v1::RegisterRequest {
        role: Some(role.into()),
        pd_group: Some("g".into()),
        weights: weights.into(),
        ..worker(id)
    };
    node.register_as(request).await;
    node.push(id, 0, vec![stored(blocks)]).await;
}

/// Waits until a long prompt that only these candidates may serve gets this plan.
async fn expect_plan(node: &TestNode, candidates: Value, plan: &str) {
    let request = json!({
        "prompt": {"model": worker("any").model, "token_ids": tokens(4096)}, "candidates": candidates,
        "queue_timeout_ms": 0,
    });
    wait_for_plan(node, &request, plan).await;
}

fn named(prefill: &str, decode: &str) -> Value {
    json!([{"names": [prefill, decode]}])
}

/// Returns the best prefill and decode worker of the only group, by `group_rollup`.
async fn rolled_up(node: &TestNode) -> [String; 2] {
    let query = v1::MatchRequest {
        prompt: Some(prompt(tokens(64))),
        group_rollup: true,
        ..Default::default()
    };
    let answer = node.query.clone().r#match(query).await.unwrap();
    let group = answer.into_inner().groups.remove(0);
    [group.prefill, group.decode].map(|best| best.map(|best| best.worker_id).unwrap_or_default())
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_of_one_group_with_other_weights_form_no_pair() {
    let mut node = TestNode::start().await;
    add(&mut node, "p1", "v1", 3).await;
    add(&mut node, "d2", "v2", 3).await;
    expect_plan(&node, json!([]), "serve d2").await;
    assert_eq!(rolled_up(&node).await, ["", "d2"]);

    add(&mut node, "p2", "v2", 1).await;
    expect_plan(&node, json!([]), "prefill p2, decode d2").await;
    assert_eq!(rolled_up(&node).await, ["p2", "d2"]);

    add(&mut node, "d1", "v1", 1).await;
    expect_plan(&node, named("p1", "d2"), "serve d2").await;
    assert_eq!(rolled_up(&node).await, ["p1", "d1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn roles_from_a_caller_do_not_pair_other_weights() {
    let mut node = TestNode::start().await;
    for (id, weights) in [("a", "v1"), ("b", "v2")] {
        let request = v1::RegisterRequest {
            weights: weights.into(),
            ..worker(id)
        };
        node.register_as(request).await;
    }
    let pair = json!([{"names": ["a"], "role": "prefill"}, {"names": ["b"], "role": "decode"}]);
    expect_plan(&node, pair, "serve b").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn label_on_one_side_separates_engines_that_have_no_other_partner() {
    let mut node = TestNode::start().await;
    add(&mut node, "p-old", "", 1).await;
    add(&mut node, "d-new", "v2", 1).await;
    expect_plan(&node, json!([]), "serve d-new").await;
    assert_eq!(rolled_up(&node).await, ["", "d-new"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn pairs_follow_the_paths_of_the_adapters_that_the_engines_list() {
    let mut node = TestNode::start().await;
    let list_adapter = |engine: &ScriptedEngine, path: &str| {
        let model = worker("any").model;
        let adapter = json!({"id": "sql", "parent": model, "root": path});
        engine.answer(
            "/v1/models",
            Json(json!({"data": [{"id": model}, adapter]})),
        );
    };
    let engines = [(); 2].map(|()| ScriptedEngine::without_routes());
    for (engine, role) in engines.iter().zip(["prefill", "decode"]) {
        list_adapter(engine, "/old");
        let request = v1::RegisterRequest {
            address: Some(engine.address().to_string()),
            role: Some(role.into()),
            pd_group: Some("g".into()),
            ..worker(role)
        };
        node.register_as(request).await;
        node.push(role, 0, vec![stored(1)]).await;
    }
    for (path, plan, prefill) in [
        ("/old", "prefill prefill, decode decode", "prefill"),
        ("/new", "serve decode", ""),
        ("/old", "prefill prefill, decode decode", "prefill"),
    ] {
        list_adapter(&engines[1], path);
        expect_plan(&node, json!([]), plan).await;
        assert_eq!(rolled_up(&node).await, [prefill, "decode"]);
    }
}
