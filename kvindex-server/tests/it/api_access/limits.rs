//! Rate limits of tokens and tenants, and size limits of calls, over both transports.

use kvindex_proto::v1;
use serde_json::{Value, json};
use std::time::Duration;

use super::rig::{ALL, Guarded, Refusal, WAYS, Way, query, token};
use crate::patience::polls;

fn question() -> Value {
    json!({"prompt": {"model": "llama", "token_ids": [1, 2, 3]}})
}

#[track_caller]
fn is_limited(refusal: &Refusal, whose: &str) {
    assert_eq!(refusal.code, "resource_exhausted", "{refusal:?}");
    assert!(refusal.message.contains(whose), "{refusal:?}");
    let retry_after: u64 = refusal.retry_after.as_ref().unwrap().parse().unwrap();
    assert!((1..=7).contains(&retry_after), "{refusal:?}");
}

/// Repeats `attempt` until it takes less than a second, so that no query was refilled while it ran.
async fn without_refill<T>(file: &str, attempt: impl AsyncFn(&Guarded) -> T) -> T {
    for _ in 0..20 {
        let node = Guarded::start(file).await;
        let began = std::time::Instant::now();
        let results = attempt(&node).await;
        if began.elapsed() < Duration::from_secs(1) {
            return results;
        }
    }
    panic!("20 attempts took more than a second each");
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
        let began = std::time::Instant::now();
        let mut refilled = 0;
        for (call, request) in &calls {
            node.call(way, "brief", call, request.clone())
                .await
                .unwrap();
        }
        for (call, request) in &calls {
            let refusal = loop {
                if let Err(refusal) = node.call(way, "brief", call, request.clone()).await {
                    break refusal;
                }
                refilled += 1;
                assert!(
                    refilled <= began.elapsed().as_secs(),
                    "more calls than the rate allows"
                );
            };
            is_limited(&refusal, "token \"brief\"");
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
        // One second refills one query.
        for poll in 0.. {
            if node.call(way, "brief", "match", question()).await.is_ok() {
                break;
            }
            assert!(poll < 22, "no refill after 1.1 s");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rate_limit_counts_each_query_of_a_batch() {
    for way in WAYS {
        let limit = "queries_per_s = 1\nburst = 10";
        let batch = |questions: usize| json!({"requests": vec![question(); questions]});
        let [never, seven, seven_more, three, one] =
            without_refill(&token("t", ALL, "*", limit), async |node| {
                [
                    node.call(way, "t", "match_batch", batch(11)).await,
                    node.call(way, "t", "match_batch", batch(7)).await,
                    node.call(way, "t", "match_batch", batch(7)).await,
                    node.call(way, "t", "match_batch", batch(3)).await,
                    node.call(way, "t", "match", question()).await,
                ]
            })
            .await;
        let never = never.unwrap_err();
        assert_eq!(
            (never.code.as_str(), never.retry_after),
            ("resource_exhausted", None)
        );
        assert!(
            never.message.contains("11 in one call exceed the burst"),
            "{}",
            never.message
        );
        seven.and(three).unwrap();
        is_limited(&seven_more.unwrap_err(), "token \"t\"");
        is_limited(&one.unwrap_err(), "token \"t\"");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_of_one_tenant_share_its_rate_limit() {
    for way in WAYS {
        let tenants = "[[tenants]]\nname = \"a\"\nqueries_per_s = 1\nburst = 2\n";
        let tokens = ["a1", "a2"]
            .map(|name| token(name, "read", "a", ""))
            .concat();
        let file = [tenants, &tokens, &token("b", "read", "b", "")].concat();
        let (third, answer) = without_refill(&file, async |node| {
            node.call(way, "a1", "match", question()).await.unwrap();
            node.call(way, "a2", "explain", question()).await.unwrap();
            let third = node.call(way, "a1", "match", question()).await;
            let batch = json!({"requests": [question(), question()]});
            let answer = node.call(way, "a2", "match_batch", batch).await.unwrap();
            for _ in 0..5 {
                node.call(way, "b", "match", question()).await.unwrap();
            }
            (third, answer)
        })
        .await;
        is_limited(&third.unwrap_err(), "tenant \"a\"");
        for result in answer["results"].as_array().unwrap() {
            assert_eq!(result["error"]["code"], "resource_exhausted", "{answer}");
        }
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
            Way::Http => node.raw("a", "GET", "/v1/watch", "").await.2,
        };
        assert!(status.contains("max_streams"), "{status}");
        query(node.channel().await, "b")
            .watch(v1::WatchRequest::default())
            .await
            .unwrap();
        drop(open);
        for attempt in 0.. {
            let again = client.watch(v1::WatchRequest::default()).await;
            if again.is_ok() {
                break;
            }
            assert!(attempt < polls(20), "{again:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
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
    let (status, _, body) = node.raw("root", "GET", path, "").await;
    assert!(
        status == 413 && body.contains("worker_ids") && body.contains("limit is 2"),
        "{status} {body}"
    );
}

/// A rate limit must not be bypassed by another HTTP method for the same call.
#[tokio::test(flavor = "multi_thread")]
async fn grpc_calls_accept_only_post() {
    let node = Guarded::with(&token("root", ALL, "*", ""), |config| {
        config.dialects.served.sglang = true
    })
    .await;
    for (method, path) in [
        ("PUT", "/kvindex.v1.QueryService/Match"),
        ("GET", "/kvindex.v1.QueryService/Watch"),
        ("PUT", "/kv_indexer.v1.KVIndexer/MatchExternalKvPrefix"),
        ("GET", "/kv_indexer.v1.KVIndexer/MatchExternalKvPrefix"),
    ] {
        let (status, _, body) = node.raw("root", method, path, "").await;
        assert_eq!(status, 405, "{method} {path}: {body}");
    }
    // HEAD requests of health probes work like GET.
    let (status, ..) = node.raw("", "HEAD", "/healthz", "").await;
    assert_eq!(status, 200);
}
