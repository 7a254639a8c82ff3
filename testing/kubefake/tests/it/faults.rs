//! Injected faults, as seen by a client.

use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, DeleteParams, ListParams, WatchParams};
use kube::runtime::watcher;
use kubefake::{Access, Key, Resource};
use kvindex_testkit::test_clock::ignore_stalls;
use kvindex_testkit::wait;
use serde_json::json;
use std::time::Duration;
use tokio::time::Instant;

use crate::rig::{Rig, Watched};

/// Starts a watch that has received pod `a`.
async fn watching() -> (Rig, Watched) {
    let mut rig = Rig::fake().await;
    rig.create("a").await;
    let mut watch = rig.watch(watcher::Config::default().labels(&rig.selector()));
    assert_eq!(watch.take(3).await, ["begin", "listed a", "whole"]);
    // The list is complete before the watch is open.
    wait::until("the watch is open", async || {
        let open_watches = rig.the_fake().open_watches();
        // The client opens the watch only while its stream is polled.
        assert!(watch.is_quiet(Duration::from_millis(20)).await);
        wait::equal(open_watches, 1)
    })
    .await;
    (rig, watch)
}

#[tokio::test]
async fn interrupted_watch_resumes_without_a_new_list() {
    for half in [false, true] {
        let (mut rig, mut watch) = watching().await;
        if half {
            rig.the_fake().cut_watches_mid_line();
        } else {
            rig.the_fake().cut_watches();
        }
        rig.create("b").await;
        let mut events = Vec::new();
        while events.last().is_none_or(|event| event != "changed b") {
            events.push(watch.next().await);
        }
        assert!(
            events.len() <= 3 && !events.contains(&"begin".to_owned()),
            "{half}: {events:?}"
        );
    }
}

#[tokio::test]
async fn expired_version_is_reported_in_stream_or_status() {
    for in_stream in [false, true] {
        let (mut rig, _) = watching().await;
        let version = rig
            .pods()
            .list(&ListParams::default())
            .await
            .unwrap()
            .metadata
            .resource_version
            .unwrap();
        rig.create("b").await;
        rig.the_fake().compact();
        rig.the_fake()
            .fail(|faults| faults.expire_in_stream = in_stream);
        let watch = rig.pods().watch(&WatchParams::default(), &version).await;
        assert_eq!(watch.is_err(), !in_stream);
        if let Err(error) = watch {
            assert!(
                matches!(&error, kube::Error::Api(status) if status.code == 410),
                "{error}"
            );
        }
    }
    let (mut rig, mut watch) = watching().await;
    rig.the_fake().expire_watches();
    let error = watch.next().await;
    assert!(error.contains("too old resource version"), "{error}");
    assert_eq!(watch.take(3).await, ["begin", "listed a", "whole"]);
}

#[tokio::test]
async fn expired_page_token_gets_status_410() {
    let mut rig = Rig::fake().await;
    rig.create("a").await;
    rig.create("b").await;
    let mut params = ListParams::default().limit(1);
    params.continue_token = rig.pods().list(&params).await.unwrap().metadata.continue_;
    rig.the_fake().compact();
    let error = rig.pods().list(&params).await.unwrap_err();
    assert!(
        matches!(&error, kube::Error::Api(status) if status.code == 410),
        "{error}"
    );
}

#[tokio::test]
async fn restarted_server_keeps_its_objects() {
    let (mut rig, mut watch) = watching().await;
    rig.the_fake().stop();
    assert!(watch.next().await.starts_with("error: "));
    assert!(rig.pods().list(&ListParams::default()).await.is_err());
    rig.the_fake().listen().await.unwrap();
    rig.create("b").await;
    while watch.next().await != "changed b" {}
}

#[tokio::test]
async fn bookmarks_contain_the_current_version() {
    let mut rig = Rig::fake().await;
    rig.create("a").await;
    rig.the_fake()
        .fail(|faults| faults.bookmark_every = Duration::from_millis(50));
    let params = WatchParams::default().labels("none=none").timeout(60);
    let mut events = Box::pin(rig.pods().watch(&params, "0").await.unwrap());
    let bookmark = futures_util::StreamExt::next(&mut events)
        .await
        .unwrap()
        .unwrap();
    let kube::api::WatchEvent::Bookmark(bookmark) = bookmark else {
        panic!("{bookmark:?}")
    };
    let listed = rig.pods().list(&ListParams::default()).await.unwrap();
    assert_eq!(
        Some(bookmark.metadata.resource_version),
        listed.metadata.resource_version
    );
}

#[tokio::test]
async fn access_rules_and_injected_errors_apply() {
    let mut rig = Rig::fake().await;
    let code = async |rig: &Rig| match rig.pods().list(&ListParams::default()).await {
        Err(kube::Error::Api(status)) => status.code,
        Ok(_) => 200,
        Err(other) => panic!("{other}"),
    };
    rig.the_fake().allow(Access {
        token: Some("secret".into()),
        ..Access::default()
    });
    assert_eq!(code(&rig).await, 401);
    rig.the_fake().allow(Access {
        forbidden: vec![("list", Resource::Pods)],
        ..Access::default()
    });
    assert_eq!(code(&rig).await, 403);
    rig.the_fake().allow(Access {
        namespace: Some("test".into()),
        ..Access::default()
    });
    assert_eq!(code(&rig).await, 200);
    let everywhere: Api<Pod> = Api::all(rig.client.clone());
    assert!(everywhere.list(&ListParams::default()).await.is_err());
    for answer in [429, 500] {
        rig.the_fake().fail(|faults| faults.answer = Some(answer));
        assert_eq!(code(&rig).await, answer);
    }
    rig.the_fake().fail(|faults| faults.answer = None);
    assert_eq!(code(&rig).await, 200);
}

#[tokio::test]
async fn deleted_pod_terminates_for_its_grace_period() {
    ignore_stalls();
    let mut rig = Rig::fake().await;
    let key = Key::new(Resource::Pods, "test", "p");
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "ports": []}]}});
    let grace = Duration::from_secs(1);
    rig.the_fake().run(&key, &pod);
    let status = rig.pods().get("p").await.unwrap().status.unwrap();
    let containers = status.container_statuses.unwrap();
    assert!(containers[0].state.as_ref().unwrap().running.is_some());
    let began = Instant::now();
    rig.pods()
        .delete("p", &DeleteParams::default().grace_period(1))
        .await
        .unwrap();
    let terminating = rig.pods().get("p").await.unwrap();
    assert!(terminating.metadata.deletion_timestamp.is_some());
    wait::until("the pod is removed", async || {
        rig.pods().get("p").await.is_err()
    })
    .await;
    // The default grace period is 30 s.
    let took = began.elapsed();
    assert!((grace..5 * grace).contains(&took), "{took:?}");
}
