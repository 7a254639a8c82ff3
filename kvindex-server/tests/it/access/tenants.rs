//! Isolation of tenants: callers of one tenant get the same answers whether or not another tenant
//! exists.

use kvindex_testkit::wait;
use serde_json::{Value, json};

use super::rig::{ALL, Answer, Guarded, WAYS, Way, stable_fields, token};

/// The address of every worker. It is reserved for documentation, because tenants may not register
/// loopback.
const ADDRESS: &str = "engine.invalid:8000";

fn tokens() -> String {
    [
        token("root", ALL, "*", ""),
        token("a", ALL, "a", ""),
        token("b", ALL, "b", ""),
        token("a-and-b", ALL, "a b", ""),
        token("default-and-a", ALL, "default a", ""),
        ["a", "b", "default"]
            .map(|name| format!("[[tenants]]\nname = {name:?}\nengines = [\"engine.invalid\"]\n"))
            .concat(),
    ]
    .concat()
}

fn token_range(count: u32) -> Vec<u32> {
    (0..count).collect()
}

fn stored(worker: &str, seq: u64) -> Value {
    let event = json!({"type": "stored", "block_hashes": [100, 101, 102], "token_ids": token_range(48),
        "block_size": 16});
    json!({"worker_id": worker, "generation": 1, "seq": seq, "events": [event]})
}

async fn do_as(node: &Guarded, token: &str, call: &str, request: Value) {
    node.call(Way::Grpc, token, call, request).await.unwrap();
}

fn described(id: &str, tenant: &str) -> Value {
    json!({"worker_id": id, "model": "llama", "tenant": tenant, "address": ADDRESS,
        "role": "prefill", "pd_group": "g", "labels": {"rack": tenant}})
}

/// Starts a node with tenant a's worker, which holds two of three blocks.
async fn node_with_a() -> Guarded {
    let node = Guarded::start(&tokens()).await;
    do_as(&node, "a", "register", described("a/w", "a")).await;
    let mut two = stored("a/w", 0);
    two["events"][0]["block_hashes"] = json!([100, 101]);
    two["events"][0]["token_ids"] = json!(token_range(32));
    do_as(&node, "a", "publish", two).await;
    node
}

/// Like [`node_with_a`], and tenant b has workers and queries too.
async fn node_with_a_and_b() -> Guarded {
    let node = node_with_a().await;
    do_as(&node, "b", "register", described("b/w", "b")).await;
    do_as(&node, "b", "publish", stored("b/w", 0)).await;
    // Operators may choose names without the tenant's prefix.
    do_as(&node, "root", "register", described("w-of-b", "b")).await;
    do_as(&node, "root", "publish", stored("w-of-b", 0)).await;
    // The most requested prefixes do not belong to tenant a.
    for _ in 0..5 {
        do_as(&node, "b", "match", json!({"prompt": prompt(&json!({}))})).await;
    }
    node
}

fn prompt(more: &Value) -> Value {
    let mut prompt = json!({"model": "llama", "token_ids": token_range(48)});
    prompt
        .as_object_mut()
        .unwrap()
        .extend(more.as_object().unwrap().clone());
    prompt
}

/// Returns all calls that tenant a may try, in order.
fn attempts() -> Vec<(&'static str, Value)> {
    let ours = prompt(&json!({}));
    let theirs = prompt(&json!({"tenant": "b"}));
    let hashes =
        json!({"model": "llama", "engine_block_hashes": [100, 101, 102], "block_size": 16});
    let question = |prompt: &Value| json!({"prompt": prompt});
    let with = |more: Value| {
        let mut question = json!({"prompt": ours, "group_rollup": true});
        question
            .as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        question
    };
    vec![
        ("match", question(&ours)),
        ("match", question(&theirs)),
        ("match", question(&prompt(&json!({"tenant": "no-such"})))),
        ("match", question(&hashes)),
        (
            "match",
            with(json!({"candidates": ["b/w", "w-of-b", ADDRESS]})),
        ),
        ("match", with(json!({"labels": {"rack": "b"}}))),
        ("match", with(json!({"report_applied": true}))),
        (
            "match_batch",
            json!({"requests": [question(&ours), question(&theirs), with(json!({"top_k": 9}))]}),
        ),
        ("explain", question(&ours)),
        ("explain", question(&theirs)),
        (
            "explain",
            with(json!({}))
                .as_object()
                .map(|_| question(&hashes))
                .unwrap(),
        ),
        ("hot_prefixes", json!({})),
        ("hot_prefixes", json!({"tenant": "a"})),
        ("hot_prefixes", json!({"tenant": "b"})),
        ("list_workers", json!({})),
        ("list_workers", json!({"tenant": "a"})),
        ("list_workers", json!({"tenant": "b"})),
        ("publish", stored("b/w", 0)),
        ("publish", stored("b/w", 7)),
        ("publish", stored("w-of-b", 0)),
        ("publish", stored("no-such", 0)),
        ("register", json!({"worker_id": "b/w", "model": "llama"})),
        (
            "register",
            json!({"worker_id": "b/w", "model": "llama", "replace": true}),
        ),
        ("register", json!({"worker_id": "b/new", "model": "llama"})),
        (
            "register",
            json!({"worker_id": "w-of-b", "model": "llama", "replace": true}),
        ),
        (
            "register",
            json!({"worker_id": "no-such", "model": "llama", "replace": true}),
        ),
        (
            "register",
            json!({"worker_id": "a/x", "model": "llama", "tenant": "b"}),
        ),
        (
            "register",
            json!({"worker_id": "a/y", "model": "llama", "endpoint": "tcp://*:1"}),
        ),
        (
            "register",
            json!({"worker_id": "a/y", "model": "llama", "endpoint": "ipc:///tmp/x"}),
        ),
        ("register", json!({"worker_id": "a/x", "model": "llama"})),
        ("unregister", json!({"worker_id": "b/w"})),
        ("unregister", json!({"worker_id": "w-of-b"})),
        ("unregister", json!({"worker_id": "no-such"})),
        ("unregister", json!({"worker_id": "a/x"})),
        ("cluster_status", json!({})),
        ("list_workers", json!({})),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn other_tenants_do_not_change_answers() {
    for way in WAYS {
        let with_b = node_with_a_and_b().await;
        let without_b = node_with_a().await;
        for (call, request) in attempts() {
            let actual = node_answer(&with_b, way, call, &request).await;
            let expected = node_answer(&without_b, way, call, &request).await;
            assert_eq!(actual, expected, "{way:?} {call} {request}");
            let text = format!("{actual:?}")
                .replace("token \\\"a\\\" has no access to tenant \\\"b\\\"", "");
            assert!(
                !text.contains("w-of-b\"") || call == "publish",
                "{way:?} {call} {request}: {text}"
            );
        }
        let mine = with_b
            .call(way, "b", "match", json!({"prompt": prompt(&json!({}))}))
            .await
            .unwrap();
        assert_eq!(
            mine["workers"].as_array().unwrap().len(),
            2,
            "b's workers are unchanged: {mine}"
        );
        assert_eq!(mine["workers"][0]["matched_blocks"], 3, "{mine}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tenants_see_and_change_only_their_own_hit_rate() {
    for way in WAYS {
        let node = node_with_a_and_b().await;
        let found = node
            .call(
                way,
                "a",
                "match",
                json!({"prompt": prompt(&json!({})), "will_report": true}),
            )
            .await;
        let plan = json!([{"kind": "serve", "worker_id": "a/w"}]);
        let request = json!({"sample_id": found.unwrap()["workers"][0]["sample_id"], "plan": plan});
        let report =
            json!({"reports": [{"request": request, "state": "ended", "cached_tokens": 24}]});
        for (reporter, hit_rate) in [("b", Value::Null), ("a", json!(0.5))] {
            node.call(way, reporter, "report", report.clone())
                .await
                .unwrap();
            let hits = node.call(way, "a", "hits", json!({})).await.unwrap();
            let [own] = &hits["models"].as_array().unwrap()[..] else {
                panic!("{hits}")
            };
            assert_eq!(
                (&own["prompt_tokens"], &own["hit_rate"]),
                (&json!(48), &hit_rate)
            );
        }
        let request = json!({"unmatched": "multimodal", "plan": plan, "prompt_tokens": 2});
        let report = json!({"reports": [{"request": request, "state": "ended"}]});
        for (reporter, tokens) in [("b", 48), ("a", 50)] {
            node.call(way, reporter, "report", report.clone())
                .await
                .unwrap();
            assert_eq!(
                node.call(way, "a", "hits", json!({})).await.unwrap()["models"][0]["prompt_tokens"],
                tokens
            );
        }
        let refusal = node
            .call(way, "a", "hits", json!({"tenant": "b"}))
            .await
            .unwrap_err();
        assert_eq!(refusal.code, "permission_denied");
    }
}

async fn node_answer(node: &Guarded, way: Way, call: &str, request: &Value) -> Answer {
    node.call(way, "a", call, request.clone())
        .await
        .map(stable_fields)
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_and_unknown_workers_get_the_same_answers() {
    let node = node_with_a_and_b().await;
    for way in WAYS {
        let refused = async |worker: &str| {
            let answer = node.call(way, "a", "publish", stored(worker, 0)).await;
            let refusal = answer.unwrap_err();
            (refusal.code, refusal.message.replace(worker, "it"))
        };
        assert_eq!(refused("b/w").await, refused("never-was").await);
        for worker in ["b/w", "never-was"] {
            let answer = node
                .call(way, "a", "unregister", json!({"worker_id": worker}))
                .await
                .unwrap();
            assert_eq!(answer, json!({"removed": false}));
            let question = json!({"worker_id": worker, "model": "llama", "replace": true});
            let refusal = node.call(way, "a", "register", question).await.unwrap_err();
            assert_eq!(refusal.code, "permission_denied");
            assert!(refusal.message.contains("begin with a/"), "{refusal:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn name_prefix_gives_no_access_to_another_tenants_worker() {
    let node = Guarded::start(&tokens()).await;
    let b_worker = json!({"worker_id": "a/odd", "model": "llama", "tenant": "b"});
    do_as(&node, "root", "register", b_worker).await;
    for way in WAYS {
        let taken = json!({"worker_id": "a/odd", "model": "llama", "replace": true});
        let refusal = node.call(way, "a", "register", taken).await.unwrap_err();
        assert_eq!(
            (refusal.code.as_str(), refusal.message.as_str()),
            ("already_exists", "worker_id: is in use")
        );
        let gone = node
            .call(way, "a", "unregister", json!({"worker_id": "a/odd"}))
            .await
            .unwrap();
        assert_eq!(gone, json!({"removed": false}));
    }
    let listed = node
        .call(Way::Grpc, "b", "list_workers", json!({}))
        .await
        .unwrap();
    assert_eq!(listed["workers"][0]["worker_id"], "a/odd");
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_default_to_the_tokens_only_tenant() {
    let node = node_with_a_and_b().await;
    let found = async |way, token: &str| {
        let answer = node
            .call(way, token, "match", json!({"prompt": prompt(&json!({}))}))
            .await?;
        let workers = answer["workers"].as_array().unwrap().iter();
        Ok(workers
            .map(|worker| worker["worker_id"].as_str().unwrap().to_owned())
            .collect::<Vec<_>>())
    };
    for way in WAYS {
        assert_eq!(found(way, "a").await, Ok(vec!["a/w".to_owned()]));
        assert_eq!(
            found(way, "b").await,
            Ok(vec!["b/w".to_owned(), "w-of-b".to_owned()])
        );
        assert_eq!(
            found(way, "root").await,
            Ok(vec![]),
            "the default tenant has no workers"
        );
        assert_eq!(found(way, "default-and-a").await, Ok(vec![]));
        let refused: super::rig::Refusal = found(way, "a-and-b").await.unwrap_err();
        assert_eq!(refused.code, "permission_denied");
        assert!(refused.message.contains("name one"), "{refused:?}");
        let listed = node
            .call(way, "a-and-b", "list_workers", json!({}))
            .await
            .unwrap();
        assert_eq!(listed["workers"].as_array().unwrap().len(), 3);
        let listed = node
            .call(way, "a", "list_workers", json!({}))
            .await
            .unwrap();
        assert_eq!(listed["workers"].as_array().unwrap().len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tenants_get_only_the_states_of_their_own_engines() {
    let node = node_with_a_and_b().await;
    let tenants_seen_by = async |token: &str| {
        let request = json!({"with_engine_states": true});
        let listed = node.call(Way::Grpc, token, "list_workers", request).await;
        let listed = listed.unwrap();
        let states = listed["engine_states"].as_array().unwrap();
        states
            .iter()
            .map(|state| state["tenant"].clone())
            .collect::<Vec<_>>()
    };
    for tenant in ["a", "b"] {
        kvindex_testkit::wait::until("the tenant's engine has a state", async || {
            tenants_seen_by(tenant).await.contains(&json!(tenant))
        })
        .await;
    }
    assert_eq!(tenants_seen_by("a").await, [json!("a")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn tenants_see_and_end_only_their_own_reservations() {
    for way in WAYS {
        let node = node_with_a_and_b().await;
        // The worker has the role prefill, so it needs a partner.
        let candidates =
            json!([{"names": ["a/w"]}, {"names": ["partner"], "role": "decode", "pd_group": "g"}]);
        let request = json!({"prompt": prompt(&json!({})), "candidates": candidates, "always_split": true,
            "lease_ms": 600_000});
        let own = node
            .call(way, "a", "schedule", request.clone())
            .await
            .unwrap();
        assert_ne!(own["plan"][0]["engine"]["cached_tokens"], 0, "{own}");
        assert_eq!(
            node.call(way, "b", "schedule_status", json!({}))
                .await
                .unwrap()["models"],
            json!([])
        );
        let other = node.call(way, "b", "schedule", request).await.unwrap();
        assert_eq!(
            (
                &other["plan"][0]["engine"]["cached_tokens"],
                &other["blind"]
            ),
            (&json!(0), &json!("not_indexed"))
        );
        let end = json!({"reports": [{"request": own["reservation"], "state": "ended"}]});
        for (reporter, requests) in [("b", 1), ("a", 0)] {
            assert_eq!(
                node.call(way, reporter, "report", end.clone())
                    .await
                    .is_ok(),
                reporter == "a"
            );
            let status = node
                .call(way, "a", "schedule_status", json!({}))
                .await
                .unwrap();
            assert_eq!(
                status["models"][0]["engines"][0]["requests"], requests,
                "{status}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tenants_report_and_see_only_their_own_traffic() {
    for way in WAYS {
        let node = node_with_a_and_b().await;
        let failed = |model| {
            let plan = json!([{"kind": "serve", "worker_id": "b/w"}]);
            json!({"request": {"model": model, "plan": plan}, "result": "failed"})
        };
        let mut reports = json!({"reports": [failed("llama"), failed("unknown")]});
        do_as(&node, "a", "report", reports.clone()).await;
        reports["reports"][0]["request"]["tenant"] = "b".into();
        let refused = node.call(way, "a", "report", reports).await;
        assert_eq!(refused.unwrap_err().code, "permission_denied");
        let refused = node.call(way, "b", "traffic", json!({"tenant": "a"})).await;
        assert_eq!(refused.unwrap_err().code, "permission_denied");

        for (reader, errors, tenants) in [("a", 2, "a"), ("b", 0, "b"), ("root", 2, "ab")] {
            let traffic = node.call(way, reader, "traffic", json!({})).await.unwrap();
            assert_eq!(traffic["total"]["summary"]["errors"], errors, "{reader}");
            let mut seen = String::new();
            for model in traffic["models"].as_array().unwrap() {
                seen += model["tenant"].as_str().unwrap();
                let engines = model["engines"].as_array().unwrap();
                assert!(
                    engines.iter().all(|engine| engine["errors"] == 0),
                    "{model}"
                );
            }
            assert_eq!(seen, tenants);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_queries_are_shown_only_to_their_tenant_and_the_operator() {
    let node = node_with_a_and_b().await;
    for _ in 0..10 {
        let unknown = json!({"prompt": prompt(&json!({"model": "secret"}))});
        do_as(&node, "b", "match", unknown).await;
        let foreign = json!({"prompt": prompt(&json!({"tenant": "a"}))});
        node.call(Way::Grpc, "b", "match", foreign)
            .await
            .unwrap_err();
    }
    let causes = async |reader| {
        let hits = node
            .call(Way::Grpc, reader, "hits", json!({}))
            .await
            .unwrap();
        let findings = hits["findings"].as_array().unwrap().iter();
        findings
            .map(|found| found["cause"].clone())
            .collect::<Vec<_>>()
    };
    wait::until("the self-check has both findings", async || {
        causes("root").await == ["unknown_model", "queries_refused"]
    })
    .await;
    assert_eq!(causes("b").await, ["unknown_model"]);
    assert!(causes("a").await.is_empty());
}
