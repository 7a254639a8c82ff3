//! Changes of the access file while the node runs.

use kvindex_testkit::wait;
use serde_json::json;

use super::rig::{ALL, Guarded, Way, token};

async fn status(node: &Guarded, token: &str) -> u16 {
    node.raw(token, "GET", "/v1/workers", "").await.status
}

async fn reloads(node: &Guarded, result: &str) -> u64 {
    node.metric(
        "root",
        &format!("kvindex_access_reloads_total{{result=\"{result}\"}}"),
    )
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn valid_access_file_is_reloaded_and_invalid_one_ignored() {
    let root = token("root", ALL, "*", "");
    let node = Guarded::start(&[root.clone(), token("old", "read", "*", "")].concat()).await;
    assert_eq!(
        (status(&node, "old").await, status(&node, "new").await),
        (200, 401)
    );
    assert_eq!(
        reloads(&node, "taken").await,
        0,
        "reading the file at startup is not a reload"
    );

    node.file
        .write(&[root.clone(), token("new", "read", "*", "")].concat());
    wait::until("the new token is accepted", async || {
        wait::equal(status(&node, "new").await, 200)
    })
    .await;
    assert_eq!(
        (status(&node, "old").await, reloads(&node, "taken").await),
        (401, 1)
    );
    let text = node.raw("root", "GET", "/metrics", "").await.text();
    assert!(
        text.contains("token=\"new\"") && !text.contains("token=\"old\""),
        "metrics of a removed token must be removed:\n{text}"
    );

    for (refused, wrong) in [(1, "[[tokens]]\nname = 1\n"), (2, "no toml")] {
        node.file.write(wrong);
        wait::until("the file is refused", async || {
            wait::equal(reloads(&node, "refused").await, refused)
        })
        .await;
        assert_eq!(
            (status(&node, "new").await, status(&node, "root").await),
            (200, 200)
        );
    }
    std::fs::remove_file(&node.file.path).unwrap();
    wait::until("the missing file is refused", async || {
        wait::equal(reloads(&node, "refused").await, 3)
    })
    .await;
    assert_eq!(status(&node, "new").await, 200);
    node.file.write(&root);
    wait::until("the removed token is refused", async || {
        wait::equal(status(&node, "new").await, 401)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn file_that_is_restored_after_a_refusal_counts_as_taken() {
    let root = token("root", ALL, "*", "");
    let node = Guarded::start(&root).await;
    for (text, result) in [("no toml", "refused"), (root.as_str(), "taken")] {
        node.file.write(text);
        wait::until("the reload is counted", async || {
            wait::equal(reloads(&node, result).await, 1)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reload_does_not_reset_rate_limits() {
    let root = token("root", ALL, "*", "");
    let limited = token("limited", "read", "*", "queries_per_s = 1\nburst = 1000");
    let node = Guarded::start(&[root.clone(), limited.clone()].concat()).await;
    let batch = |questions: usize| json!({"requests": vec![json!({"prompt": {"model": "m", "token_ids": [1]}}); questions]});
    for _ in 0..4 {
        node.call(Way::Grpc, "limited", "match_batch", batch(250))
            .await
            .unwrap();
    }
    node.file
        .write(&[root, limited, token("new", "read", "*", "")].concat());
    wait::until("the new token is accepted", async || {
        wait::equal(status(&node, "new").await, 200)
    })
    .await;
    let refusal = node
        .call(Way::Grpc, "limited", "match_batch", batch(250))
        .await
        .unwrap_err();
    assert_eq!(refusal.code, "resource_exhausted");
}
