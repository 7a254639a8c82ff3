//! What a caller gets without options: every worker, and JSON that any parser reads exactly.

use kvindex_core::DpRank;
use kvindex_engines::workers::RankRouting;
use kvindex_proto::internal::dialects::sglang::MatchExternalKvPrefixRequest;
use kvindex_proto::internal::dialects::sglang::kv_indexer_client::KvIndexerClient;
use kvindex_proto::v1;
use kvindex_server::config::Config;
use kvindex_server::node::{IfDifferent, WorkerOrigin};
use kvindex_testkit_node::messages::{BLOCK, batch, prompt, stored, tokens, worker};
use kvindex_testkit_node::{TestNode, config};
use serde_json::{Value, json};

use crate::compat::rig::{Dialects, server};

/// More workers than an answer has in detail by default.
const WORKERS: usize = 40;

fn host(number: usize) -> String {
    format!("127.0.1.{number}")
}

/// Registers the workers, each of which has cached one block.
async fn fill(mut node: TestNode) -> TestNode {
    for number in 1..=WORKERS {
        let id = number.to_string();
        let address = Some(format!("{}:1", host(number)));
        node.register_as(v1::RegisterRequest {
            address,
            ..worker(&id)
        })
        .await;
        node.push(&id, 0, vec![stored(1)]).await;
    }
    node
}

fn count(list: &Value) -> usize {
    match list {
        Value::Array(items) => items.len(),
        Value::Object(fields) => fields.len(),
        _ => 0,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn answer_has_all_workers_in_short_form_and_16_in_detail() {
    let node = fill(TestNode::start().await).await;
    for (mut query, detailed, short) in [
        (json!({}), 16, WORKERS),
        (json!({"top_k": 0}), WORKERS, WORKERS),
        (json!({"lengths": false}), 16, 0),
    ] {
        query["prompt"] = json!({"model": "llama", "token_ids": tokens(BLOCK)});
        let (_, answer) = node.post("/v1/match", &query).await;
        assert_eq!(count(&answer["workers"]), detailed, "{query}");
        assert_eq!(count(&answer["lengths"][0]["addresses"]), short, "{query}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dialects_with_a_query_route_get_every_worker() {
    let dynamo_query = json!({"model_name": "llama", "token_ids": tokens(BLOCK)});
    let conductor_query =
        json!({"model": "llama", "token_ids": tokens(BLOCK), "block_size": BLOCK});
    for (dialect, query, list) in [
        (Dialects::Dynamo, &dynamo_query, "instances"),
        (Dialects::Mooncake, &conductor_query, "instances"),
        (Dialects::KvConductor, &conductor_query, "default"),
    ] {
        let node = fill(server(dialect).await).await;
        let (_, answer) = node.post("/query", query).await;
        assert_eq!(count(&answer[list]), WORKERS, "{dialect:?}: {answer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn infernex_and_sglang_get_every_worker() {
    let enable = |config: &mut Config| {
        config.dialects.served.infernex = true;
        config.dialects.served.sglang = true;
        config.dialects.model = "llama".into();
    };
    let node = fill(TestNode::with(config(enable)).await).await;

    let pods: Vec<_> = (1..=WORKERS).map(host).collect();
    let query =
        json!({"server_ip": pods, "body": {"token_ids": tokens(BLOCK), "block_size": BLOCK}});
    let (_, answer) = node.post("/kv-cache/hit-rate", &query).await;
    let scores = answer["server_score_list"].as_array().unwrap();
    let hits = scores.iter().filter(|pod| pod["l1_hit_ratio"] == 1.0);
    assert_eq!(hits.count(), WORKERS, "{answer}");

    let query = MatchExternalKvPrefixRequest {
        hashes: vec![100],
        max_blocks: 0,
    };
    let mut client = KvIndexerClient::new(node.channel());
    let answer = client.match_external_kv_prefix(query).await.unwrap();
    assert_eq!(answer.into_inner().matches.len(), WORKERS);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_rank_has_its_address_also_before_its_first_event() {
    let mut node = TestNode::start().await;
    let address = Some("127.0.1.1:1".to_owned());
    node.register_as(v1::RegisterRequest {
        address,
        ..worker("a")
    })
    .await;
    let mut definition = node.running.node().list_workers().remove(0).definition;
    definition.set_ranks([DpRank(2), DpRank(3)]);
    definition.rank_routing = RankRouting::PortPerRank;
    let cluster = node.running.cluster();
    cluster
        .register(definition, WorkerOrigin::Registered, IfDifferent::Replace)
        .await
        .unwrap();

    let mut client = node.query.clone();
    let mut ask = async || {
        let query = v1::MatchRequest::from(prompt(tokens(BLOCK)));
        client.r#match(query).await.unwrap().into_inner()
    };
    let ranks = |answer: &v1::MatchResponse| -> Vec<String> {
        let streams = answer.lengths.iter().flat_map(v1::MatchLength::streams);
        streams
            .map(|stream| {
                format!(
                    "{} {}",
                    stream.address.unwrap(),
                    stream.length.matched_tokens
                )
            })
            .collect()
    };
    assert_eq!(ranks(&ask().await), ["127.0.1.1:1 0", "127.0.1.1:2 0"]);
    assert_eq!(ask().await.workers[0].dp_rank, 2);

    node.publish(v1::PublishRequest {
        dp_rank: 3,
        ..batch("a", 1, 0, vec![stored(1)])
    })
    .await;
    let answer = ask().await;
    assert_eq!(ranks(&answer), ["127.0.1.1:2 16", "127.0.1.1:1 0"]);
    assert_eq!(answer.workers[0].address(), "127.0.1.1:2");
}

fn largest_integer(json: &Value) -> Option<u64> {
    match json {
        Value::Array(items) => items.iter().filter_map(largest_integer).max(),
        Value::Object(fields) => fields.values().filter_map(largest_integer).max(),
        other => other.as_u64(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_number_in_json_exceeds_2_to_the_53() {
    let mut node = TestNode::start().await;
    node.register("a").await;
    node.push("a", 0, vec![stored(1)]).await;
    let batch = json!({"worker_id": "a", "generation": 1_u64 << 53});
    let (_, refusal) = node.post("/v1/publish", &batch).await;
    assert_eq!(refusal["error"]["field"], "generation");

    let prompt = json!({"model": "llama", "token_ids": tokens(BLOCK)});
    let mut answers = Vec::new();
    for (path, body) in [
        (
            "/v1/match",
            json!({"prompt": prompt, "with_prefix_hash": true, "will_report": true}),
        ),
        ("/v1/explain", json!({"prompt": prompt})),
        (
            "/v1/schedule",
            json!({"prompt": prompt, "conversation": "c"}),
        ),
    ] {
        answers.push(node.post(path, &body).await);
    }
    for path in [
        "workers",
        "hot",
        "hits",
        "schedule",
        "traffic",
        "cluster?digests=true",
    ] {
        let response = node.request("GET", &format!("/v1/{path}")).send().await;
        answers.push((response.status, response.json()));
    }
    for (status, answer) in answers {
        assert_eq!(status, 200, "{answer}");
        assert!(largest_integer(&answer) < Some(1 << 53), "{answer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hash_of_an_answer_is_accepted_as_text_and_as_a_number() {
    let mut node = TestNode::start().await;
    node.register("a").await;
    node.push("a", 0, vec![stored(1)]).await;
    let prompt = json!({"model": "llama", "token_ids": tokens(BLOCK)});
    let (_, answer) = node
        .post(
            "/v1/match",
            &json!({"prompt": prompt, "with_prefix_hash": true}),
        )
        .await;
    let text = answer["prefix_hash"].as_str().unwrap();
    let number = u64::from_str_radix(text, 16).unwrap();

    let ask = async |hash: Value| {
        let prompt = json!({"model": "llama", "sequence_hashes": [hash], "block_size": BLOCK});
        node.post("/v1/match", &json!({"prompt": prompt})).await.1
    };
    for hash in [json!(text), json!(number)] {
        assert_eq!(ask(hash).await["workers"][0]["matched_tokens"], BLOCK);
    }
    // A decimal string is ambiguous, and a float has been rounded.
    for hash in [json!(number.to_string()), json!(number as f64)] {
        assert_eq!(
            ask(hash).await["error"]["field"],
            "prompt.sequence_hashes[0]"
        );
    }
}
