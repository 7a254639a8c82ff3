//! Most requested prefixes, over both transports.

use kvindex_proto::v1;
use kvindex_testkit_node::TestNode;
use kvindex_testkit_node::messages::{BLOCK, batch, prompt, stored, tokens, worker};
use serde_json::{Value, json};

/// Returns a prompt with the first `shared` blocks of the workers' chain and two unique blocks.
fn extended_prompt(shared: u32, number: u32) -> v1::Prompt {
    let own = (0..2 * BLOCK).map(|i| 1_000_000 + number * 1000 + i);
    prompt(tokens(shared * BLOCK).into_iter().chain(own).collect())
}

async fn hot(server: &TestNode, query: &str) -> Value {
    let (status, text) = server.http("GET", &["/v1/hot", query].concat(), "").await;
    assert_eq!(status, 200, "{text}");
    serde_json::from_str(&text).unwrap()
}

/// Returns blocks and holders of each prefix.
fn prefixes(answer: &Value) -> Vec<(u64, u64)> {
    let prefixes = answer["prefixes"].as_array().unwrap().iter();
    prefixes
        .map(|p| {
            (
                p["blocks"].as_u64().unwrap(),
                p["held_by"].as_u64().unwrap(),
            )
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn hot_prefixes_include_their_number_of_holders() {
    let mut server = TestNode::start().await;
    for (name, blocks) in [("a", 6), ("b", 6), ("c", 9)] {
        server.register(name).await;
        server.push(name, 0, vec![stored(blocks)]).await;
    }
    assert_eq!(
        hot(&server, "").await,
        json!({"prefixes": [], "queries_per_s": 0.0, "duplication": null}),
        "no queries yet"
    );
    for number in 0..8 {
        server.find(extended_prompt(6, number)).await;
    }
    server.find(extended_prompt(9, 8)).await;
    server.find(prompt(vec![7; 64])).await;
    // `explain` calls are not counted.
    let why = v1::ExplainRequest {
        prompt: Some(extended_prompt(6, 9)),
        ..v1::ExplainRequest::default()
    };
    server.query.explain(why).await.unwrap();

    let answer = hot(&server, "").await;
    assert_eq!(prefixes(&answer), [(6, 3), (9, 1)], "{answer}");
    let first = &answer["prefixes"][0];
    assert!(
        (first["share"].as_f64().unwrap() - 0.9).abs() < 0.01,
        "nine of ten: {answer}"
    );
    assert_eq!(
        (&first["tokens"], &first["block_size"]),
        (&json!(96), &json!(16)),
        "{answer}"
    );
    assert_eq!(
        (&first["tenant"], &first["model"]),
        (&json!("default"), &json!("llama")),
        "{answer}"
    );
    assert!(answer["queries_per_s"].as_f64().unwrap() > 0.1, "{answer}");
    // The prefix is identified by the same hash as in the index and in `watch`.
    let by_hash = v1::Prompt {
        sequence_hashes: hot_hashes(&server).await,
        block_size: BLOCK,
        ..prompt(Vec::new())
    };
    assert_eq!(
        format!("{:016x}", by_hash.sequence_hashes[5]),
        first["sequence_hash"],
        "{answer}"
    );
    assert_eq!(server.find(by_hash).await.workers[0].matched_blocks, 9);

    let request = v1::HotPrefixesRequest {
        limit: Some(1),
        ..v1::HotPrefixesRequest::default()
    };
    let by_grpc = server
        .query
        .hot_prefixes(request)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        by_grpc
            .prefixes
            .iter()
            .map(|hot| hot.blocks)
            .collect::<Vec<_>>(),
        [6]
    );
    // The worker registered for `watch` now holds the prefix too.
    assert_eq!(
        prefixes(&hot(&server, "?limit=1&tenant=default&model=llama").await),
        [(6, 4)]
    );
    for none in ["?model=other", "?tenant=other"] {
        assert!(prefixes(&hot(&server, none).await).is_empty(), "{none}");
    }
}

/// Returns the sequence hashes of the longest chain, as reported to a watcher.
async fn hot_hashes(server: &TestNode) -> Vec<u64> {
    let mut query = server.query.clone();
    let mut events = query
        .watch(v1::WatchRequest::default())
        .await
        .unwrap()
        .into_inner();
    let mut ingest = server.ingest.clone();
    ingest.register(worker("watched")).await.unwrap();
    ingest
        .publish(batch("watched", 1, 0, vec![stored(9)]))
        .await
        .unwrap();
    // A store is reported in several events if another worker of its shard holds a part of the
    // blocks.
    let mut hashes = Vec::new();
    while hashes.len() < 9 {
        let event = events.message().await.unwrap().unwrap();
        if event.kind() == v1::ChangeKind::Stored {
            hashes.extend(event.sequence_hashes);
        }
    }
    hashes
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_query_parameters_are_rejected_by_name() {
    let server = TestNode::start().await;
    let (status, text) = server.http("GET", "/v1/hot?limit=257", "").await;
    assert!(
        status == 413 && text.contains("limit: 257 prefixes, the limit is 256"),
        "{status} {text}"
    );
    let (status, text) = server.http("GET", "/v1/hot?limt=1", "").await;
    assert!(status == 400 && text.contains("limt"), "{status} {text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn holders_are_current_without_a_further_query() {
    let mut server = TestNode::start().await;
    server.register("a").await;
    server.push("a", 0, vec![stored(6)]).await;
    server.find(extended_prompt(6, 0)).await;
    assert_eq!(prefixes(&hot(&server, "").await), [(6, 1)]);
    server.register("b").await;
    server.push("b", 0, vec![stored(6)]).await;
    assert_eq!(prefixes(&hot(&server, "").await), [(6, 2)]);
}
