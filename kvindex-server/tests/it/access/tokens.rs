//! Rights of tokens for each call.

use kvindex_testkit_node::TestNode;
use serde_json::json;

use super::rig::{ALL, Answer, Guarded, WAYS, every_call, token};

fn tokens() -> String {
    [
        token("root", ALL, "*", ""),
        token("reader", "read", "*", ""),
        token("scheduler", "schedule", "*", ""),
        token("publisher", "publish", "*", ""),
        token("admin", "admin", "*", ""),
        token("scraper", "metrics", "*", ""),
        token("admin-of-a", "admin", "a", ""),
        token("all-of-a", ALL, "a", ""),
        token("late", ALL, "*", "expires = \"2020-01-01T00:00:00Z\""),
    ]
    .concat()
}

fn code(answer: &Answer) -> &str {
    answer
        .as_ref()
        .map_or_else(|refusal| refusal.code.as_str(), |_| "ok")
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_without_a_valid_token_are_rejected() {
    let node = Guarded::start(&tokens()).await;
    for way in WAYS {
        for (call, request) in every_call() {
            for unknown in ["", "guess", "late", "root2", "roo"] {
                let refused = node
                    .call(way, unknown, call, request.clone())
                    .await
                    .unwrap_err();
                assert_eq!(
                    refused.code, "unauthenticated",
                    "{way:?} {call} {unknown}: {refused:?}"
                );
            }
        }
    }
    assert!(
        node.metric(
            "root",
            "kvindex_api_refused_total{reason=\"unauthenticated\"}"
        )
        .await
            >= 120
    );
    for path in ["/openapi.json", "/metrics", "/no/such/route", "/v1/watch"] {
        assert_eq!(node.raw("", "GET", path, "").await.status, 401, "{path}");
    }
    for path in ["/healthz", "/readyz", "/ui", "/ui/app.js"] {
        assert_eq!(node.raw("", "GET", path, "").await.status, 200, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_call_needs_its_own_right() {
    let node = Guarded::start(&tokens()).await;
    for way in WAYS {
        for (call, request) in every_call() {
            let needs = match call {
                "match" | "match_batch" | "explain" | "list_workers" | "hot_prefixes" | "hits"
                | "schedule_status" | "traffic" => "reader",
                "schedule" | "poll_decisions" | "report" => "scheduler",
                "publish" => "publisher",
                _ => "admin",
            };
            for name in ["reader", "scheduler", "publisher", "admin"] {
                let answer = node.call(way, name, call, request.clone()).await;
                let what = format!("{way:?} {call} by {name}: {answer:?}");
                // A router that chooses by itself reports its routes.
                let may_report = call == "report" && name == "reader";
                if name == needs || may_report || (name == "admin" && needs == "scheduler") {
                    assert_ne!(code(&answer), "permission_denied", "{what}");
                } else {
                    let refused = answer.unwrap_err();
                    assert_eq!(refused.code, "permission_denied", "{what}");
                    let right = ["read", "schedule", "publish", "admin"]
                        .into_iter()
                        .find(|right| needs.starts_with(right));
                    assert!(
                        refused.message.contains(right.unwrap()) && refused.message.contains(name),
                        "{what}"
                    );
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_reports_only_routes() {
    let node = Guarded::start(&tokens()).await;
    let plan = json!([{"kind": "serve", "worker_id": "w"}]);
    let route = json!({"request": {"sample_id": 1, "plan": plan}, "state": "ended"});
    let reservation =
        json!({"request": {"request_id": 1, "model": "llama", "plan": plan}, "state": "sent"});
    let result = json!({"request": {"model": "llama"}, "result": "failed"});
    for way in WAYS {
        for (report, is_allowed) in [(&route, true), (&reservation, false), (&result, false)] {
            let answer = node
                .call(way, "reader", "report", json!({"reports": [report]}))
                .await;
            let expected = if is_allowed {
                answer.is_ok()
            } else {
                code(&answer) == "permission_denied"
            };
            assert!(expected, "{way:?} {report}: {answer:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_calls_and_metrics_need_rights_over_all_tenants() {
    let node = Guarded::start(&tokens()).await;
    for way in WAYS {
        for call in [
            "cluster_status",
            "remove_node",
            "set_voter",
            "transfer_leadership",
        ] {
            let request = every_call()
                .into_iter()
                .find(|(name, _)| *name == call)
                .unwrap()
                .1;
            let refused = node
                .call(way, "all-of-a", call, request.clone())
                .await
                .unwrap_err();
            assert_eq!(refused.code, "permission_denied", "{refused:?}");
            assert!(refused.message.contains("every tenant"), "{refused:?}");
            if let Err(error) = node.call(way, "admin", call, request).await {
                assert!(
                    error.message.contains("voter") || error.code == "not_found",
                    "{call}: {error:?}"
                );
            }
        }
    }
    for (name, status) in [
        ("root", 200),
        ("scraper", 200),
        ("admin", 403),
        ("reader", 403),
        ("all-of-a", 403),
        ("", 401),
    ] {
        assert_eq!(
            node.raw(name, "GET", "/metrics", "").await.status,
            status,
            "{name:?}"
        );
    }
    assert_eq!(
        node.raw("scraper", "GET", "/v1/workers", "").await.status,
        403
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn without_an_access_file_no_token_is_needed() {
    let server = TestNode::start().await;
    assert_eq!(server.http("GET", "/v1/workers", "").await.0, 200);
    assert_eq!(server.http("GET", "/metrics", "").await.0, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_are_counted_per_configured_token() {
    let node = Guarded::start(&tokens()).await;
    for way in WAYS {
        node.call(way, "reader", "list_workers", json!({}))
            .await
            .unwrap();
        node.call(way, "reader", "cluster_status", json!({}))
            .await
            .unwrap_err();
        node.call(way, "made-up", "list_workers", json!({}))
            .await
            .unwrap_err();
    }
    let count = async |outcome: &str| {
        let series =
            format!("kvindex_access_calls_total{{token=\"reader\",outcome=\"{outcome}\"}}");
        node.metric("root", &series).await
    };
    assert_eq!((count("answered").await, count("denied").await), (2, 2));
    let text = node.raw("root", "GET", "/metrics", "").await.text();
    assert!(!text.contains("made-up"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_access_file_prevents_startup() {
    use kvindex_server::StartError;
    let file = super::rig::AccessFile::new("[[tokens]]\nname = \"x\"\n");
    let config =
        kvindex_testkit_node::config(|config| config.access.file = Some(file.path.clone()));
    let error = TestNode::try_with(config).await.unwrap_err();
    assert!(
        matches!(error, StartError::Access(_)) && error.to_string().contains("tokens[0].sha256"),
        "{error}"
    );
}
