//! Rate limits of tokens and tenants, and size limits of calls, over both transports.

use kvindex_proto::v1;
use kvindex_testkit::wait;
use serde_json::{Value, json};

use super::rig::{ALL, Guarded, Refusal, WAYS, Way, query, token};

fn question() -> Value {
    json!({"prompt": {"model": "llama", "token_ids": [1, 2, 3]}})
}

fn batch(questions: usize) -> Value {
    json!({"requests": vec![question(); questions]})
}

/// Asserts that a limit of one query per second has refused `queries` queries.
#[track_caller]
fn is_limited(refusal: &Refusal, whose: &str, queries: u64) {
    assert_eq!(refusal.code, "resource_exhausted", "{refusal:?}");
    assert!(refusal.message.contains(whose), "{refusal:?}");
    let retry_after: u64 = refusal.retry_after.as_ref().unwrap().parse().unwrap();
    assert!((1..=queries + 1).contains(&retry_after), "{refusal:?}");
}

/// Repeats a call until it is refused, because each second of a stall refills one query.
async fn until_refused(
    node: &Guarded,
    way: Way,
    token: &str,
    call: &str,
    request: &Value,
) -> Refusal {
    wait::until(format!("{call} is refused"), async || {
        node.call(way, token, call, request.clone()).await.err()
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn token_rate_limit_does_not_affect_other_tokens() {
    for way in WAYS {
        let brief = "queries_per_s = 1\nburst = 5";
        let node = Guarded::start(
            &[
                token("root", ALL, "*", ""),
                token("brief", "read", "*", brief),
            ]
            .concat(),
        )
        .await;
        let calls = [
            ("match", question()),
            ("explain", question()),
            ("list_workers", json!({})),
            ("match_batch", json!({"requests": [question()]})),
            ("hot_prefixes", json!({})),
        ];
        for (call, request) in &calls {
            node.call(way, "brief", call, request.clone())
                .await
                .unwrap();
        }
        for (call, request) in &calls {
            let refusal = until_refused(&node, way, "brief", call, request).await;
            is_limited(&refusal, "token \"brief\"", 1);
            node.call(way, "root", call, request.clone()).await.unwrap();
        }
        let limited = node
            .metric(
                "root",
                "kvindex_access_calls_total{token=\"brief\",outcome=\"limited\"}",
            )
            .await;
        let refused = node
            .metric("root", "kvindex_api_refused_total{reason=\"rate_token\"}")
            .await;
        assert_eq!((limited, refused), (5, 5));
        wait::until("the limit allows a query again", async || {
            node.call(way, "brief", "match", question()).await
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rate_limit_counts_each_query_of_a_batch() {
    for way in WAYS {
        // The batches are large, so that the queries which a stall refills change no outcome.
        let limit = "queries_per_s = 1\nburst = 1000";
        let node = Guarded::with(&token("t", ALL, "*", limit), |config| {
            config.limits.batch = 2000;
        })
        .await;
        let send = async |questions| node.call(way, "t", "match_batch", batch(questions)).await;
        let never = send(1001).await.unwrap_err();
        assert_eq!(never.code, "resource_exhausted");
        assert_eq!(never.retry_after, None);
        assert!(
            never.message.contains("1001 in one call exceed the burst"),
            "{}",
            never.message
        );
        send(700).await.unwrap();
        is_limited(&send(700).await.unwrap_err(), "token \"t\"", 700);
        // The refused batches have used up nothing.
        send(300).await.unwrap();
        is_limited(&send(200).await.unwrap_err(), "token \"t\"", 200);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_of_one_tenant_share_its_rate_limit() {
    for way in WAYS {
        let tenants = "[[tenants]]\nname = \"a\"\nqueries_per_s = 1\nburst = 200\n";
        let tokens = ["a1", "a2"]
            .map(|name| token(name, "read", "a", ""))
            .concat();
        let file = [tenants, &tokens, &token("b", "read", "b", "")].concat();
        let node = Guarded::start(&file).await;
        let errors_in_batch = async |token: &str| {
            let answer = node
                .call(way, token, "match_batch", batch(200))
                .await
                .unwrap();
            let results = answer["results"].as_array().unwrap();
            let errors = results.iter().map(|result| result["error"].clone());
            errors.filter(|error| !error.is_null()).collect::<Vec<_>>()
        };
        assert!(errors_in_batch("a1").await.is_empty());
        // Each second of a stall lets one query pass.
        let errors = errors_in_batch("a2").await;
        assert!(errors.len() > 100, "{errors:?}");
        for error in errors {
            assert_eq!(error["code"], "resource_exhausted", "{error}");
        }
        for (token, call) in [("a1", "match"), ("a2", "explain")] {
            let refusal = until_refused(&node, way, token, call, &question()).await;
            is_limited(&refusal, "tenant \"a\"", 1);
        }
        assert!(errors_in_batch("b").await.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_limits_apply_to_workers_and_streams() {
    for way in WAYS {
        let tenants = "[[tenants]]\nname = \"a\"\nmax_workers = 2\nmax_streams = 1\n";
        let tokens = [
            token("root", ALL, "*", ""),
            token("a", ALL, "a", ""),
            token("b", ALL, "b", ""),
        ]
        .concat();
        let node = Guarded::start(&[tenants, &tokens].concat()).await;
        let register = async |token: &str, worker: &str, more: Value| {
            let mut request = json!({"worker_id": worker, "model": "llama"});
            request
                .as_object_mut()
                .unwrap()
                .extend(more.as_object().unwrap().clone());
            node.call(way, token, "register", request).await
        };
        register("a", "a/1", json!({})).await.unwrap();
        register("a", "a/2", json!({})).await.unwrap();
        let refusal = register("a", "a/3", json!({})).await.unwrap_err();
        assert!(
            refusal.code == "resource_exhausted" && refusal.message.contains("limit is 2"),
            "{refusal:?}"
        );
        let refusal = register("root", "w", json!({"tenant": "a"}))
            .await
            .unwrap_err();
        assert_eq!(refusal.code, "resource_exhausted");
        register("a", "a/1", json!({"role": "prefill", "replace": true}))
            .await
            .unwrap();
        register("b", "b/1", json!({})).await.unwrap();
        node.call(way, "a", "unregister", json!({"worker_id": "a/2"}))
            .await
            .unwrap();
        register("a", "a/3", json!({})).await.unwrap();

        let mut client = query(node.channel().await, "a");
        let open = client.watch(v1::WatchRequest::default()).await.unwrap();
        let status = match way {
            Way::Grpc => client
                .watch(v1::WatchRequest::default())
                .await
                .unwrap_err()
                .message()
                .to_owned(),
            Way::Http => node.raw("a", "GET", "/v1/watch", "").await.text(),
        };
        assert!(status.contains("max_streams"), "{status}");
        query(node.channel().await, "b")
            .watch(v1::WatchRequest::default())
            .await
            .unwrap();
        drop(open);
        wait::until("the stream is free again", async || {
            client.watch(v1::WatchRequest::default()).await
        })
        .await;
    }
}

/// Regression test: concurrent registrations all passed the check for the last free worker.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_registrations_respect_the_worker_limit() {
    let tenants = "[[tenants]]\nname = \"a\"\nmax_workers = 3\n";
    let node = Guarded::start(&[tenants, &token("a", ALL, "a", "")].concat()).await;
    let register = |number: usize| {
        let request = json!({"worker_id": format!("a/{number}"), "model": "llama"});
        node.call(Way::Http, "a", "register", request)
    };
    let answers = futures_util::future::join_all((0..40).map(register)).await;
    assert_eq!(answers.iter().filter(|answer| answer.is_ok()).count(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn event_streams_of_a_tenant_are_limited_in_sum() {
    let tenants = "[[tenants]]\nname = \"a\"\nmax_event_streams = 5\n";
    let node = Guarded::start(&[tenants, &token("root", ALL, "*", "")].concat()).await;
    let register = |worker: &str, ranks: u32| {
        let request = json!({
            "worker_id": worker,
            "tenant": &worker[..1],
            "model": "llama",
            "endpoint": "tcp://127.77.0.1:200",
            "data_parallel_size": ranks,
        });
        node.call(Way::Http, "root", "register", request)
    };
    register("a/1", 3).await.unwrap();
    let refusal = register("a/2", 3).await.unwrap_err();
    assert!(
        refusal
            .message
            .contains("6 event streams, the limit is 5 (max_event_streams)"),
        "{refusal:?}"
    );
    register("a/2", 2).await.unwrap();
    register("b/1", 6).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn pushed_streams_of_a_tenant_are_limited() {
    let tenants = "[[tenants]]\nname = \"a\"\nmax_event_streams = 2\n";
    let node = Guarded::start(&[tenants, &token("a", ALL, "a", "")].concat()).await;
    let worker = json!({"worker_id": "a/w", "model": "llama"});
    node.call(Way::Http, "a", "register", worker).await.unwrap();
    let publish = |rank: u32, seq: u64| {
        let event = json!({"type": "stored", "block_hashes": [seq + 1], "token_ids": [seq], "block_size": 1});
        let request = json!({"worker_id": "a/w", "dp_rank": rank, "generation": 1, "seq": seq, "events": [event]});
        node.call(Way::Http, "a", "publish", request)
    };
    publish(0, 0).await.unwrap();
    publish(7, 0).await.unwrap();
    let refusal = publish(1, 0).await.unwrap_err();
    assert!(refusal.message.contains("max_event_streams"), "{refusal:?}");
    publish(7, 1).await.unwrap();
}

/// Every size limit of a call, over both transports.
#[tokio::test(flavor = "multi_thread")]
async fn size_limit_errors_name_the_field_and_limit() {
    let node = Guarded::with(&token("root", ALL, "*", ""), |config| {
        config.limits.batch = 2;
        config.limits.candidates = 2;
        config.limits.prompt_tokens = 100;
        config.limits.body_bytes = 1 << 20;
    })
    .await;
    let prompt = |tokens: usize| json!({"model": "llama", "token_ids": vec![1; tokens]});
    let item = |id: &str, length: u64| json!({"identifier": id, "offset": 0, "length": length});
    let with_items = |items| json!({"model": "llama", "token_ids": vec![1; 100], "items": items});
    let long = "n".repeat(5000);
    let labels = json!({"a": "", "b": "", "c": ""});
    let cases = [
        (
            "match",
            json!({"prompt": prompt(101)}),
            "token_ids",
            "limit is 100",
        ),
        (
            "explain",
            json!({"prompt": prompt(101)}),
            "token_ids",
            "limit is 100",
        ),
        (
            "match_batch",
            json!({"requests": vec![json!({"prompt": prompt(1)}); 3]}),
            "requests",
            "limit is 2",
        ),
        (
            "match",
            json!({"prompt": prompt(1), "candidates": ["a", "b", "c"]}),
            "candidates",
            "limit is 2",
        ),
        (
            "schedule",
            json!({"prompt": prompt(1), "candidates": [{"names": ["a", "b"]}, {"names": ["c"]}]}),
            "candidates",
            "limit is 2",
        ),
        (
            "explain",
            json!({"prompt": prompt(1), "labels": labels}),
            "labels",
            "limit is 2",
        ),
        (
            "match",
            json!({"prompt": prompt(1), "role": long}),
            "role",
            "limit is",
        ),
        (
            "match",
            json!({"prompt": with_items(vec![item(&long, 9)])}),
            "items[0].identifier",
            "limit is",
        ),
        (
            "explain",
            json!({"prompt": with_items(vec![item("i", u64::MAX >> 1); 5])}),
            "items",
            "limit is 400",
        ),
        (
            "register",
            json!({"worker_id": "w", "model": "m", "role": "r".repeat(2 << 20)}),
            "",
            "1048576",
        ),
    ];
    for way in WAYS {
        for (call, request, field, limit) in &cases {
            let refusal = node
                .call(way, "root", call, request.clone())
                .await
                .unwrap_err();
            let what = format!("{way:?} {call} {field}: {:?}", refusal.message);
            assert_eq!(refusal.code, "resource_exhausted", "{what}");
            assert!(
                refusal.message.contains(field) && refusal.message.contains(limit),
                "{what}"
            );
        }
    }
    let path = "/v1/watch?worker_ids=a,b,c";
    let response = node.raw("root", "GET", path, "").await;
    let status = response.status;
    let body = response.text();
    assert!(
        status == 413 && body.contains("worker_ids") && body.contains("limit is 2"),
        "{status} {body}"
    );
}

/// A rate limit must not be bypassed by another HTTP method for the same call.
#[tokio::test(flavor = "multi_thread")]
async fn grpc_calls_accept_only_post() {
    let node = Guarded::with(&token("root", ALL, "*", ""), |config| {
        config.dialects.served.sglang = true;
    })
    .await;
    for (method, path) in [
        ("PUT", "/kvindex.v1.QueryService/Match"),
        ("GET", "/kvindex.v1.QueryService/Watch"),
        ("PUT", "/kv_indexer.v1.KVIndexer/MatchExternalKvPrefix"),
        ("GET", "/kv_indexer.v1.KVIndexer/MatchExternalKvPrefix"),
    ] {
        let response = node.raw("root", method, path, "").await;
        let status = response.status;
        let body = response.text();
        assert_eq!(status, 405, "{method} {path}: {body}");
    }
    // HEAD requests of health probes work like GET.
    let status = node.raw("", "HEAD", "/healthz", "").await.status;
    assert_eq!(status, 200);
}
