//! API of SGLang's KV indexer as used by its router: names, bytes and codes of its published
//! specification (sgl-project/sglang, experimental/sgl-router/sgl-kv-indexer).
//! `cargo test --test it -- compat::sglang`

#![allow(
    clippy::disallowed_methods,
    reason = "a test's tasks need no supervisor"
)]

use axum::body::Body;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kvindex_proto::internal::dialects::sglang::kv_indexer_client::KvIndexerClient;
use kvindex_proto::internal::dialects::sglang::{
    MatchExternalKvPrefixRequest, MatchExternalKvPrefixResponse, NotServed,
};
use kvindex_proto::v1;
use kvindex_server::config::Config;
use kvindex_testkit::engine::{Batch, Event};
use kvindex_testkit::test_clock::without_timeouts;
use kvindex_testkit::wait;
use kvindex_testkit_node::messages::{BLOCK, batch, tokens, worker};
use kvindex_testkit_node::{TestCluster, TestNode, config};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::compat::workers::{Guarded, has_counted, register_at, stored_blocks};

/// Applies the configuration that the guide shows.
fn enable(config: &mut Config) {
    let guide = include_str!("../../../../docs/use/sglang-router.md");
    let (_, rest) = guide.split_once("```toml").unwrap();
    let (toml, _) = rest.split_once("```").unwrap();
    config.dialects = Config::from_toml(toml).unwrap().dialects;
}

async fn client(server: &TestNode) -> KvIndexerClient<Channel> {
    KvIndexerClient::connect(format!("http://{}", server.running.local_addr()))
        .await
        .unwrap()
}

/// Starts a server where worker `three` holds three blocks, the last two of them in host memory,
/// and a fourth in a pool; `one` holds one; `nowhere` has no address.
async fn filled() -> TestNode {
    let mut server = TestNode::with(config(enable)).await;
    register_at(&mut server, "one", "127.0.0.1:1").await;
    register_at(&mut server, "three", "127.0.0.3:1").await;
    register_at(&mut server, "nowhere", "").await;
    let ids = tokens(4 * BLOCK);
    server
        .push("one", 0, vec![stored_blocks(&ids, 0, 1, "GPU")])
        .await;
    server
        .push("nowhere", 0, vec![stored_blocks(&ids, 0, 2, "GPU")])
        .await;
    let lower = [
        stored_blocks(&ids, 0, 1, "GPU"),
        stored_blocks(&ids, 1, 1, "CPU"),
        stored_blocks(&ids, 2, 1, "CPU"),
        stored_blocks(&ids, 3, 1, "EXTERNAL"),
    ];
    server.push("three", 0, lower.into()).await;
    server
}

async fn match_prefix(
    server: &TestNode,
    hashes: &[i64],
    max_blocks: u32,
) -> Result<MatchExternalKvPrefixResponse, Status> {
    let request = MatchExternalKvPrefixRequest {
        hashes: hashes.to_vec(),
        max_blocks,
    };
    Ok(client(server)
        .await
        .match_external_kv_prefix(request)
        .await?
        .into_inner())
}

fn matches(answer: &MatchExternalKvPrefixResponse) -> Vec<(&str, u32, &str)> {
    let each = answer.matches.iter();
    each.map(|m| (&*m.worker_address, m.matched_prefix_blocks, &*m.worker_id))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn matches_are_listed_by_url_longest_first() {
    let server = filled().await;
    let answer = match_prefix(&server, &[100, 101, 102, 103], 0)
        .await
        .unwrap();
    let both = [
        ("http://127.0.0.3:1", 3, "three"),
        ("http://127.0.0.1:1", 1, "one"),
    ];
    assert_eq!(matches(&answer), both);
    assert_eq!((answer.best_prefix_blocks, answer.blocks_read), (3, 4));
    let cut = match_prefix(&server, &[100, 101, 102, 103], 2)
        .await
        .unwrap();
    assert_eq!(
        (matches(&cut)[0].1, cut.best_prefix_blocks, cut.blocks_read),
        (2, 2, 2)
    );
    let no_match = match_prefix(&server, &[7, 100], 0).await.unwrap();
    assert_eq!(
        (
            matches(&no_match),
            no_match.best_prefix_blocks,
            no_match.blocks_read
        ),
        (vec![], 0, 1)
    );
    assert!(has_counted(&server, "sglang_match_prefix").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn hashes_match_whatever_the_page_size_of_their_engine() {
    let mut server = filled().await;
    for (worker_id, block_size, hash) in [("small", 4, 200), ("large", 64, 300)] {
        register_at(&mut server, worker_id, &format!("127.0.0.{block_size}:1")).await;
        let event = v1::PublishEvent {
            block_hashes: vec![hash, hash + 1],
            token_ids: tokens(2 * block_size),
            block_size,
            ..stored_blocks(&tokens(BLOCK), 0, 1, "GPU")
        };
        server.push(worker_id, 0, vec![event]).await;
    }
    for (worker_id, hash) in [("three", 100), ("small", 200), ("large", 300)] {
        let answer = match_prefix(&server, &[hash, hash + 1], 0).await.unwrap();
        let (_, blocks, best) = matches(&answer)[0];
        assert_eq!((best, blocks), (worker_id, 2));
    }
}

/// Sends queries that must succeed without matches, until a finding contains `reason`.
async fn assert_no_matches_because(server: &TestNode, reason: &str) {
    wait::until(reason, async || {
        assert_eq!(match_prefix(server, &[100], 0).await.unwrap().matches, []);
        let hits = server.query.clone().hits(v1::HitsRequest::default()).await;
        let hits = hits.unwrap().into_inner();
        let of_models = hits.models.iter().flat_map(|model| &model.findings);
        of_models
            .chain(&hits.findings)
            .any(|finding| finding.message.contains(reason))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_model_or_page_size_gives_no_matches_and_a_finding() {
    let mut server = TestNode::with(config(enable)).await;
    assert_no_matches_because(&server, "It has no workers").await;

    register_at(&mut server, "one", "127.0.0.1:1").await;
    assert_no_matches_because(&server, "No engine has announced a block").await;

    server
        .push("one", 0, vec![stored_blocks(&tokens(BLOCK), 0, 1, "GPU")])
        .await;
    assert_eq!(
        match_prefix(&server, &[100], 0)
            .await
            .unwrap()
            .best_prefix_blocks,
        1
    );

    server
        .register_as(v1::RegisterRequest {
            model: "qwen".into(),
            ..worker("two")
        })
        .await;
    assert_no_matches_because(&server, "Its models are: llama, qwen").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn configured_model_decides_among_several() {
    let mut server = TestNode::with(config(|config| {
        enable(config);
        config.dialects.model = "llama".into();
    }))
    .await;
    register_at(&mut server, "one", "127.0.0.1:1").await;
    server
        .push("one", 0, vec![stored_blocks(&tokens(BLOCK), 0, 1, "GPU")])
        .await;
    server
        .register_as(v1::RegisterRequest {
            model: "gemma".into(),
            ..worker("two")
        })
        .await;
    assert_eq!(
        match_prefix(&server, &[100], 0)
            .await
            .unwrap()
            .best_prefix_blocks,
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_accept_negative_and_thousands_of_hashes() {
    let mut server = filled().await;
    let negative = v1::PublishEvent {
        block_hashes: vec![(-7i64).cast_unsigned()],
        ..stored_blocks(&(1000..1016).collect::<Vec<_>>(), 0, 1, "GPU")
    };
    server.push("one", 1, vec![negative]).await;
    let answer = match_prefix(&server, &[-7], 0).await.unwrap();
    assert_eq!(matches(&answer), [("http://127.0.0.1:1", 1, "one")]);
    // More hashes than the limit of the calls that are not served; this call has no such limit.
    let many: Vec<i64> = (100..103).chain(1_000_000..1_020_000).collect();
    let answer = match_prefix(&server, &many, 0).await.unwrap();
    assert_eq!((answer.best_prefix_blocks, answer.blocks_read), (3, 20_003));
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_at_one_address_are_merged_and_url_labels_used() {
    let mut server = TestNode::with(config(enable)).await;
    let ids = tokens(3 * BLOCK);
    register_at(&mut server, "rank0", "127.0.0.1:1").await;
    register_at(&mut server, "rank1", "127.0.0.1:1").await;
    let labels = [(
        "kvindex.io/url".to_owned(),
        "grpc://far.invalid:1".to_owned(),
    )]
    .into();
    server
        .register_as(v1::RegisterRequest {
            labels,
            ..worker("far")
        })
        .await;
    server
        .push("rank0", 0, vec![stored_blocks(&ids, 0, 1, "GPU")])
        .await;
    server
        .push("rank1", 0, vec![stored_blocks(&ids, 0, 3, "GPU")])
        .await;
    server
        .push("far", 0, vec![stored_blocks(&ids, 0, 2, "GPU")])
        .await;
    let answer = match_prefix(&server, &[100, 101, 102], 0).await.unwrap();
    assert_eq!(
        matches(&answer),
        [
            ("http://127.0.0.1:1", 3, "rank1"),
            ("grpc://far.invalid:1", 2, "far")
        ]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_queries_are_invalid_and_long_ones_out_of_range() {
    let server = filled().await;
    let empty = match_prefix(&server, &[], 0).await.unwrap_err();
    assert_eq!(
        (empty.code(), empty.message()),
        (Code::InvalidArgument, "hashes must not be empty")
    );
    let mut small = TestNode::with(config(|config| {
        enable(config);
        config.limits.body_bytes = 4096;
        config.limits.prompt_tokens = 64;
    }))
    .await;
    register_at(&mut small, "one", "").await;
    small
        .push("one", 0, vec![stored_blocks(&tokens(BLOCK), 0, 1, "GPU")])
        .await;
    let long = match_prefix(&small, &[1, 2, 3, 4, 5], 0).await.unwrap_err();
    assert_eq!(long.code(), Code::OutOfRange, "{long}");
    assert!(
        long.message().contains("80 tokens, the limit is 64"),
        "{long}"
    );
    assert_eq!(
        match_prefix(&small, &[7; 1000], 0)
            .await
            .unwrap_err()
            .code(),
        Code::OutOfRange
    );
    assert_eq!(
        match_prefix(&small, &[1, 2, 3, 4, 5], 4)
            .await
            .unwrap()
            .blocks_read,
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unsupported_calls_return_unimplemented() {
    let server = filled().await;
    let mut client = client(&server).await;
    for (name, answer) in [
        (
            "MatchExternalKv",
            client.match_external_kv(NotServed {}).await,
        ),
        (
            "GetExternalKvHitCounts",
            client.get_external_kv_hit_counts(NotServed {}).await,
        ),
        (
            "ApplyExternalKvBatch",
            client.apply_external_kv_batch(NotServed {}).await,
        ),
    ] {
        let status = answer.unwrap_err();
        assert_eq!(status.code(), Code::Unimplemented, "{name}");
        assert!(
            status
                .message()
                .starts_with(&format!("{name} is not supported: ")),
            "{status}"
        );
    }
    // Messages of these calls have the same size limit as other calls without a prompt. Field 15 is
    // a string of that size.
    let path = "/kv_indexer.v1.KVIndexer/ApplyExternalKvBatch";
    for (bytes, length, code) in [
        (1 << 14, [0x80, 0x80, 0x01], "12"),
        (1 << 20, [0x80, 0x80, 0x40], "8"),
    ] {
        let message = [&[0x7a][..], &length, &vec![0; bytes]].concat();
        assert_eq!(raw(&server, path, &[], &message).await.0, code, "{bytes}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn api_is_off_by_default() {
    let status = match_prefix(&TestNode::start().await, &[100], 0)
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::Unimplemented, "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_and_tenants_are_checked_as_in_native_calls() {
    let guarded = Guarded::with(&[("mine", "a"), ("theirs", "b")], |config| {
        enable(config);
        config.dialects.tenant = "a".into();
    })
    .await;
    let query_with = |token: &'static str| {
        let server = &guarded.server;
        async move {
            let mut request = Request::new(MatchExternalKvPrefixRequest {
                hashes: vec![1],
                max_blocks: 0,
            });
            if !token.is_empty() {
                request
                    .metadata_mut()
                    .insert("authorization", format!("Bearer {token}").parse().unwrap());
            }
            client(server)
                .await
                .match_external_kv_prefix(request)
                .await
                .map_err(|status| status.code())
        }
    };
    assert!(query_with("mine").await.is_ok());
    assert_eq!(
        query_with("theirs").await.unwrap_err(),
        Code::PermissionDenied
    );
    assert_eq!(query_with("").await.unwrap_err(), Code::Unauthenticated);
}

/// Sends a handwritten request. Returns `grpc-status` and the message.
async fn raw(
    server: &TestNode,
    path: &str,
    headers: &[(&str, &str)],
    message: &[u8],
) -> (String, Vec<u8>) {
    let stream = tokio::net::TcpStream::connect(server.running.local_addr())
        .await
        .unwrap();
    let handshake =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let body = [&[0][..], &length, message].concat();
    let uri = format!("http://{}{path}", server.running.local_addr());
    let mut request = hyper::Request::post(uri)
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let response = sender
        .send_request(request.body(Body::from(body)).unwrap())
        .await
        .unwrap();
    let status =
        |headers: &hyper::HeaderMap| Some(headers.get("grpc-status")?.to_str().unwrap().to_owned());
    if let Some(status) = status(response.headers()) {
        return (status, Vec::new());
    }
    // A body implies status 0 in the trailers, which are dropped here.
    let body = axum::body::to_bytes(Body::new(response.into_body()), 1 << 20)
        .await
        .unwrap();
    (
        if body.is_empty() {
            "none".into()
        } else {
            "0".into()
        },
        body.to_vec(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn bytes_and_path_match_the_published_specification() {
    let server = filled().await;
    let path = "/kv_indexer.v1.KVIndexer/MatchExternalKvPrefix";
    // Field 1, packed: 100 and 101 as eight little-endian bytes each; field 2: 1.
    let message = [&[0x0a, 16, 100][..], &[0; 7], &[101], &[0; 7], &[0x10, 1]].concat();
    let (status, body) = raw(&server, path, &[], &message).await;
    assert_eq!(status, "0");
    let one = |address: &[u8], id: &[u8]| {
        let inner = [
            &[0x0a, u8::try_from(address.len()).unwrap()][..],
            address,
            &[0x10, 1, 0x1a, u8::try_from(id.len()).unwrap()],
            id,
        ]
        .concat();
        [&[0x0a, u8::try_from(inner.len()).unwrap()][..], &inner].concat()
    };
    let expected = [
        one(b"http://127.0.0.1:1", b"one"),
        one(b"http://127.0.0.3:1", b"three"),
    ]
    .concat();
    assert_eq!(body[5..], [&expected[..], &[0x10, 1, 0x18, 1]].concat());
    // An expired request is not processed.
    assert_eq!(
        raw(&server, path, &[("grpc-timeout", "0n")], &message)
            .await
            .0,
        "4"
    );
    assert_eq!(
        raw(&server, path, &[("grpc-timeout", "10S")], &message)
            .await
            .0,
        "0"
    );
}

/// The engine has cached the blocks 1 and 2, and 3 and 4, before the node's first batch.
#[tokio::test(flavor = "multi_thread")]
async fn only_the_dialects_hashes_recover_a_prefix() {
    let mut server = TestNode::with(config(enable)).await;
    let sglang = v1::RegisterRequest {
        engine: v1::EngineKind::Sglang.into(),
        address: Some("127.0.0.1:1".into()),
        ..worker("a")
    };
    server.register_as(sglang).await;
    let native = v1::Prompt {
        model: "llama".into(),
        block_size: BLOCK,
        engine_block_hashes: vec![3, 4],
        ..v1::Prompt::default()
    };
    let mut seq = 100;
    wait::until("the dialect matches its prefix", async || {
        seq += 1;
        let child = |parent| Event::stored(&[10 * seq + parent], &tokens(BLOCK)).after(parent);
        let payload = Batch::from_events(&[child(2), child(4)]).encode().into();
        server
            .publish(v1::PublishRequest {
                payload,
                ..batch("a", 1, seq, Vec::new())
            })
            .await;
        let found = server.find(native.clone()).await;
        assert!(
            found
                .workers
                .iter()
                .all(|worker| worker.matched_tokens == 0)
        );
        match_prefix(&server, &[1, 2], 0)
            .await
            .unwrap()
            .best_prefix_blocks
            == 2
    })
    .await;
}

/// Starts a TCP relay to a node. Returns its URL, and the number of connections that it accepted.
async fn counting_relay(server: &TestNode) -> (String, tokio::sync::watch::Receiver<u32>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let target = server.address();
    let (counter, connections) = tokio::sync::watch::channel(0);
    tokio::spawn(async move {
        while let Ok((mut caller, _)) = listener.accept().await {
            counter.send_modify(|count| *count += 1);
            let mut node = tokio::net::TcpStream::connect(target).await.unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut caller, &mut node).await },
            );
        }
    });
    (url, connections)
}

/// SGLang's router sends concurrent calls on one plain channel, and fails a request on most errors.
#[tokio::test]
async fn node_without_a_quorum_closes_a_connection_only_after_30_seconds() {
    let mut cluster = TestCluster::with_slots(3);
    cluster.start_as(0, enable).await.unwrap();
    let (url, connections) = counting_relay(cluster.node(0)).await;
    without_timeouts(async {
        let client = KvIndexerClient::connect(url).await.unwrap();
        let call = async || {
            let request = MatchExternalKvPrefixRequest {
                hashes: vec![100],
                ..Default::default()
            };
            client.clone().match_external_kv_prefix(request).await
        };
        for _ in 0..6 {
            let answers = futures_util::future::try_join_all((0..32).map(|_| call()));
            answers.await.unwrap();
            assert_eq!(*connections.borrow(), 1);
            tokio::time::advance(std::time::Duration::from_secs(5)).await;
        }
        for _ in 0..1000 {
            // A call may race with the close.
            if call().await.is_ok() && *connections.borrow() == 2 {
                return;
            }
        }
        panic!("the old connection stays open");
    })
    .await;
}
