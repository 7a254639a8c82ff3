//! Behaviour of any API server. To run it against a real one, set `KVINDEX_TEST_KUBECONFIG`.

use futures_util::StreamExt;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt;
use kube::api::{
    Api, DeleteParams, ListParams, Patch, PatchParams, PostParams, WatchEvent, WatchParams,
};
use kube::runtime::watcher;
use kvindex_testkit::wait;
use serde_json::json;
use std::time::Duration;

use crate::rig::Rig;

async fn label(rig: &Rig, name: &str, value: &str) -> Pod {
    let patch = json!({"metadata": {"labels": {"app": value}}});
    rig.pods()
        .patch(
            &rig.name(name),
            &PatchParams::default(),
            &Patch::Merge(&patch),
        )
        .await
        .unwrap()
}

fn watched(selector: &str) -> watcher::Config {
    watcher::Config::default().labels(selector)
}

#[tokio::test]
async fn paged_list_is_followed_by_changes() {
    let rig = Rig::any().await;
    for name in ["a", "b", "c"] {
        rig.create(name).await;
    }
    let mut watch = rig.watch(watched(&rig.selector()).page_size(2));
    assert_eq!(
        watch.take(5).await,
        ["begin", "listed a", "listed b", "listed c", "whole"]
    );
    rig.create("d").await;
    assert_eq!(watch.next().await, "changed d");
    label(&rig, "a", "b").await;
    assert_eq!(watch.next().await, "changed a");
    rig.pods()
        .delete(&rig.name("b"), &DeleteParams::default().grace_period(0))
        .await
        .unwrap();
    // A real server may report the pod's last states first.
    while watch.next().await != "gone b" {}
}

#[tokio::test]
async fn object_that_leaves_the_selector_is_reported_as_deleted() {
    let rig = Rig::any().await;
    let first = rig.create("a").await;
    let mut watch = rig.watch(watched(&format!("{},app=a", rig.selector())));
    assert_eq!(watch.take(3).await, ["begin", "listed a", "whole"]);
    label(&rig, "a", "else").await;
    assert_eq!(watch.next().await, "gone a");
    let again = label(&rig, "a", "a").await;
    assert_eq!(watch.next().await, "changed a");
    assert_eq!(first.uid(), again.uid());
    let versions =
        [&first, &again].map(|pod| pod.resource_version().unwrap().parse::<u64>().unwrap());
    assert!(versions[0] < versions[1], "{versions:?}");
}

#[tokio::test]
async fn selectors_filter_objects() {
    let rig = Rig::any().await;
    rig.create("a").await;
    rig.create("b").await;
    label(&rig, "b", "b").await;
    for (terms, expected) in [
        ("app=a", vec!["a"]),
        ("app!=a", vec!["b"]),
        ("app in (a,b)", vec!["a", "b"]),
        ("app notin (a)", vec!["b"]),
        ("app", vec!["a", "b"]),
        ("!app", vec![]),
        ("other!=x", vec!["a", "b"]),
        ("other=", vec![]),
    ] {
        let params = ListParams::default().labels(&format!("{},{terms}", rig.selector()));
        let listed = rig.pods().list(&params).await.unwrap();
        let mut names: Vec<String> = listed.items.iter().map(ResourceExt::name_any).collect();
        names.sort();
        let expected: Vec<String> = expected.into_iter().map(|name| rig.name(name)).collect();
        assert_eq!(names, expected, "{terms}");
    }
    let named = ListParams::default().fields(&format!("metadata.name={}", rig.name("a")));
    assert_eq!(rig.pods().list(&named).await.unwrap().items.len(), 1);
    let wrong = rig
        .pods()
        .list(&ListParams::default().labels("a=b=c,("))
        .await
        .unwrap_err();
    assert!(
        matches!(&wrong, kube::Error::Api(status) if status.code == 400),
        "{wrong}"
    );
}

#[tokio::test]
async fn all_pages_have_the_version_of_the_first() {
    let rig = Rig::any().await;
    for name in ["a", "b", "c"] {
        rig.create(name).await;
    }
    let mut params = ListParams::default().labels(&rig.selector()).limit(2);
    let first = rig.pods().list(&params).await.unwrap();
    rig.create("d").await;
    params.continue_token = first.metadata.continue_.clone();
    let rest = rig.pods().list(&params).await.unwrap();
    assert_eq!((first.items.len(), rest.items.len()), (2, 1));
    assert_eq!(
        first.metadata.resource_version,
        rest.metadata.resource_version
    );
    assert!(rest.metadata.continue_.is_none_or(|token| token.is_empty()));
}

#[tokio::test]
async fn a_streamed_list_ends_with_a_bookmark() {
    let rig = Rig::any().await;
    rig.create("a").await;
    rig.create("b").await;
    let mut watch = rig.watch(watched(&rig.selector()).streaming_lists());
    let mut events = watch.take(4).await;
    events[1..3].sort();
    assert_eq!(events, ["begin", "listed a", "listed b", "whole"]);
    rig.create("c").await;
    assert_eq!(watch.next().await, "changed c");
}

#[tokio::test]
async fn watch_ends_with_a_bookmark_after_its_timeout() {
    let rig = Rig::any().await;
    let version = rig
        .pods()
        .list(&ListParams::default())
        .await
        .unwrap()
        .metadata
        .resource_version
        .unwrap();
    // On a real server, shorter watches end without a bookmark.
    let params = WatchParams::default().labels(&rig.selector()).timeout(4);
    let events = rig.pods().watch(&params, &version).await.unwrap();
    // Not selected by this watch, but increases the version.
    rig.create_as("other", &json!({"metadata": {"labels": {"run": "other"}}}))
        .await;
    let events = events.map(Result::unwrap).collect::<Vec<_>>();
    let events = wait::within_timeout("the watch ends", events).await;
    let bookmarked = |event: &WatchEvent<Pod>| match event {
        WatchEvent::Bookmark(bookmark) => {
            bookmark.metadata.resource_version.parse::<u64>().unwrap()
        }
        event => panic!("{event:?}"),
    };
    let last = events.last().map(bookmarked);
    assert!(last > Some(version.parse().unwrap()), "{events:?}");
    rig.create("a").await;
    // A watcher continues from its last version without an event.
    let mut watch = rig.watch(watched(&rig.selector()).timeout(1));
    assert_eq!(watch.take(3).await, ["begin", "listed a", "whole"]);
    assert!(watch.is_quiet(Duration::from_millis(2500)).await);
    rig.create("b").await;
    assert_eq!(watch.next().await, "changed b");
}

/// Returns the code and reason of an error response.
fn code(error: kube::Error) -> (u16, String) {
    match error {
        kube::Error::Api(status) => (status.code, status.reason.clone()),
        other => panic!("{other}"),
    }
}

#[tokio::test]
async fn invalid_requests_get_the_right_status_code() {
    let rig = Rig::any().await;
    let made = rig.create("a").await;
    let twice = rig
        .pods()
        .create(&PostParams::default(), &rig.pod("a"))
        .await
        .unwrap_err();
    assert_eq!(code(twice), (409, "AlreadyExists".into()));
    label(&rig, "a", "b").await;
    let stale = rig
        .pods()
        .replace(&rig.name("a"), &PostParams::default(), &made)
        .await
        .unwrap_err();
    assert_eq!(code(stale), (409, "Conflict".into()));
    assert_eq!(
        code(rig.pods().get(&rig.name("none")).await.unwrap_err()),
        (404, "NotFound".into())
    );
    let missing = rig
        .pods()
        .delete(&rig.name("none"), &DeleteParams::default())
        .await
        .unwrap_err();
    assert_eq!(code(missing), (404, "NotFound".into()));
}

#[tokio::test]
async fn invalid_labels_are_rejected() {
    let rig = Rig::any().await;
    let invalid = || (422, "Invalid".to_owned());
    let long = "x".repeat(64);
    for (key, value) in [
        ("model", "Qwen/Qwen3-8B"),
        ("model", "-a"),
        ("model", "a."),
        ("model", "a b"),
        ("model", &long),
        ("", "a"),
        ("/model", "a"),
        ("a/b/model", "a"),
        ("A.com/model", "a"),
        (&long, "a"),
    ] {
        let labels = json!({"metadata": {"labels": {key: value}}});
        let refused = rig.try_create("a", &labels).await.unwrap_err();
        assert_eq!(code(refused), invalid(), "{key}={value}");
    }
    for (key, value) in [
        ("example.com/model", "Qwen3-8B_x.y"),
        ("model", ""),
        ("m", &long[1..]),
    ] {
        rig.create_as(
            &format!("p{}", value.len()),
            &json!({"metadata": {"labels": {key: value}}}),
        )
        .await;
    }
    rig.create("a").await;
    let patch = Patch::Merge(json!({"metadata": {"labels": {"model": "a/b"}}}));
    let refused = rig
        .pods()
        .patch(&rig.name("a"), &PatchParams::default(), &patch)
        .await
        .unwrap_err();
    assert_eq!(code(refused), invalid());
}

#[tokio::test]
async fn status_changes_only_through_its_subresource() {
    let rig = Rig::any().await;
    let mut made = rig.create("a").await;
    assert_eq!(
        made.status.as_ref().unwrap().phase.as_deref(),
        Some("Pending")
    );
    set_address(&rig, "a", "10.9.9.9").await;
    let with_status = rig.pods().get(&rig.name("a")).await.unwrap();
    assert_eq!(
        with_status.status.as_ref().unwrap().pod_ip.as_deref(),
        Some("10.9.9.9")
    );
    // Replacing the object does not change its status.
    made.metadata.resource_version = None;
    made.labels_mut().insert("more".into(), "labels".into());
    let replaced = rig
        .pods()
        .replace(&rig.name("a"), &PostParams::default(), &made)
        .await
        .unwrap();
    assert_eq!(
        replaced.status.as_ref().unwrap().pod_ip.as_deref(),
        Some("10.9.9.9")
    );
}

async fn set_address(rig: &Rig, name: &str, address: &str) {
    let status = json!({"status": {
        "phase": "Running", "podIP": address, "podIPs": [{"ip": address}],
        "conditions": [{"type": "Ready", "status": "True"}],
    }});
    let params = PatchParams::default();
    rig.pods()
        .patch_status(&rig.name(name), &params, &Patch::Merge(&status))
        .await
        .unwrap();
}

#[tokio::test]
async fn endpoint_slices_contain_the_pods_of_a_service() {
    let rig = Rig::any().await;
    let services: Api<Service> = Api::namespaced(rig.client.clone(), &rig.namespace);
    let slices: Api<EndpointSlice> = Api::namespaced(rig.client.clone(), &rig.namespace);
    let name = rig.name("svc");
    let service = json!({"metadata": {"name": name},
        "spec": {"clusterIP": "None", "selector": {"run": rig.run}, "ports": [{"port": 80}]}});
    services
        .create(
            &PostParams::default(),
            &serde_json::from_value(service).unwrap(),
        )
        .await
        .unwrap();
    // Both have an address, but the first one's node does not exist and the second has none.
    rig.create_as("lost", &json!({"spec": {"nodeName": "no-such-node"}}))
        .await;
    rig.create("unplaced").await;
    let pod = rig
        .create_as("a", &json!({"spec": {"nodeName": rig.node().await}}))
        .await;
    for (name, address) in [
        ("lost", "10.9.9.7"),
        ("unplaced", "10.9.9.8"),
        ("a", "10.9.9.9"),
    ] {
        set_address(&rig, name, address).await;
    }
    let params = ListParams::default().labels(&format!("kubernetes.io/service-name={name}"));
    let endpoints = wait::until("the last pod is an endpoint", async || {
        let listed = slices.list(&params).await.unwrap().items;
        let endpoints: Vec<_> = listed
            .into_iter()
            .flat_map(|slice| slice.endpoints)
            .collect();
        wait::satisfies(endpoints, |endpoints| {
            endpoints
                .iter()
                .any(|endpoint| endpoint.addresses == ["10.9.9.9"])
        })
    })
    .await;
    let [endpoint] = endpoints.as_slice() else {
        panic!("{endpoints:?}")
    };
    let target = endpoint.target_ref.as_ref().unwrap();
    assert_eq!(target.kind.as_deref(), Some("Pod"));
    assert_eq!(target.uid, pod.uid());
    assert_eq!(endpoint.conditions.as_ref().unwrap().ready, Some(true));
}
