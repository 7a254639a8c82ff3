//! Faults of the API server: rejected, failing, slow and broken requests. Known workers stay, the
//! reason is reported as a condition, and no worker is removed because of an incomplete list.

use kubefake::{Access, Resource};
use kvindex_testkit::wait;
use kvindex_testkit_node::{TestNode, config};
use serde_json::json;
use std::time::Duration;

use crate::discovery::rig::{
    EVENT_PORT, EnginePod, Kube, condition, discovered, pods, wait_for_pods,
};
use crate::ingest::rig::NEVER;

async fn server(kube: &Kube) -> TestNode {
    TestNode::with(config(|config| config.discovery = kube.settings())).await
}

/// Waits until a node whose watches fail has compared its workers with the pods again. Only a
/// comparison updates the metric that is read here.
async fn wait_for_comparison_while_failing(server: &TestNode) {
    let failing_seconds = async || {
        server
            .metrics()
            .await
            .count("kvindex_discovery_failing_seconds")
    };
    let before = failing_seconds().await;
    wait::until("the failure has lasted longer", async || {
        wait::satisfies(failing_seconds().await, |seconds| *seconds > before.max(1))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn denied_access_sets_a_condition_until_it_is_granted() {
    for (access, name) in [
        (
            Access {
                forbidden: vec![("list", Resource::Pods)],
                ..Access::default()
            },
            "forbidden",
        ),
        (
            Access {
                token: Some("secret".into()),
                ..Access::default()
            },
            "unauthorized",
        ),
    ] {
        let kube = Kube::start().await;
        kube.run(&EnginePod::new("vllm-0", EVENT_PORT));
        kube.fake.allow(access);
        let server = server(&kube).await;
        server.wait_for_metric(&condition(name), 1).await;
        assert_eq!(
            server.http("GET", "/readyz", "").await.0,
            200,
            "the node stays ready"
        );
        kube.fake.allow(Access::default());
        wait_for_pods(&server.running, &["vllm-0"]).await;
        server.wait_for_metric(&condition(name), 0).await;
        server.stop().await;
    }
}

/// A real API server rejects requests until it has loaded its roles.
#[tokio::test(flavor = "multi_thread")]
async fn rejections_within_the_grace_period_set_no_condition() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", EVENT_PORT));
    let mut settings = kube.settings();
    settings.timers.grace = NEVER;
    let server = TestNode::with(config(|config| config.discovery = settings)).await;
    wait_for_pods(&server.running, &["vllm-0"]).await;
    let forbidden = vec![("list", Resource::Pods), ("watch", Resource::Pods)];
    kube.fake.allow(Access {
        forbidden,
        ..Access::default()
    });
    kube.fake.cut_watches();
    kube.wait_for_requests(kube.fake.requests() + 3).await;
    wait_for_comparison_while_failing(&server).await;
    assert_eq!(server.metrics().await.count(&condition("forbidden")), 0);
    kube.fake.allow(Access::default());
    kube.run(&EnginePod::new("vllm-1", EVENT_PORT + 1));
    wait_for_pods(&server.running, &["vllm-0", "vllm-1"]).await;
    server.stop().await;
}

/// Tokens in a kubeconfig are valid for an hour to a day.
#[tokio::test(flavor = "multi_thread")]
async fn renewed_kubeconfig_is_reloaded() {
    let mut kube = Kube::start().await;
    let only = |token: &str| Access {
        token: Some(token.into()),
        ..Access::default()
    };
    kube.write_kubeconfig(Some("first"));
    kube.fake.allow(only("first"));
    kube.run(&EnginePod::new("vllm-0", EVENT_PORT));
    let mut settings = kube.settings();
    settings.resync = Duration::from_secs(1);
    let server = TestNode::with(config(|config| config.discovery = settings)).await;
    wait_for_pods(&server.running, &["vllm-0"]).await;
    // Renewed before the old token expires: discovery continues without a condition.
    kube.write_kubeconfig(Some("second"));
    kube.fake.allow(only("second"));
    kube.run(&EnginePod::new("vllm-1", EVENT_PORT + 1));
    wait::until("found with the second token", async || {
        wait::equal(pods(&server.running).len(), 2)
    })
    .await;
    assert_eq!(server.metrics().await.count(&condition("unauthorized")), 0);
    // Renewed after the old token has expired.
    kube.fake.allow(only("third"));
    server.wait_for_metric(&condition("unauthorized"), 1).await;
    kube.write_kubeconfig(Some("third"));
    kube.run(&EnginePod::new("vllm-2", EVENT_PORT + 2));
    wait::until("found with the third token", async || {
        wait::equal(pods(&server.running).len(), 3)
    })
    .await;
    server.wait_for_metric(&condition("unauthorized"), 0).await;
    // The API server has a new address.
    let other = Kube::start().await;
    other.run(&EnginePod::new("moved", EVENT_PORT + 3));
    kube.fake.stop();
    std::fs::copy(other.kubeconfig(), kube.kubeconfig()).unwrap();
    wait_for_pods(&server.running, &["moved"]).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_rights_remove_no_worker() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", EVENT_PORT));
    let server = server(&kube).await;
    wait_for_pods(&server.running, &["vllm-0"]).await;
    let forbidden = vec![("list", Resource::Pods), ("watch", Resource::Pods)];
    kube.fake.allow(Access {
        forbidden,
        ..Access::default()
    });
    kube.fake.cut_watches();
    server.wait_for_metric(&condition("forbidden"), 1).await;
    kube.delete("vllm-0", 0);
    wait_for_comparison_while_failing(&server).await;
    assert_eq!(
        pods(&server.running),
        ["vllm-0"],
        "the pod was not reported as deleted"
    );
    kube.fake.allow(Access::default());
    wait_for_pods(&server.running, &[]).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_api_server_removes_no_worker() {
    let mut kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", EVENT_PORT));
    let server = server(&kube).await;
    wait_for_pods(&server.running, &["vllm-0"]).await;
    kube.fake.stop();
    kube.delete("vllm-0", 0);
    kube.run(&EnginePod::new("vllm-1", EVENT_PORT));
    server.wait_for_metric(&condition("unreachable"), 1).await;
    assert_eq!(pods(&server.running), ["vllm-0"]);
    kube.fake.listen().await.unwrap();
    wait_for_pods(&server.running, &["vllm-1"]).await;
    server.wait_for_metric(&condition("unreachable"), 0).await;
    server
        .wait_for_metric("kvindex_discovery_failing_seconds", 0)
        .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_list_removes_no_worker() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", EVENT_PORT));
    let server = server(&kube).await;
    wait_for_pods(&server.running, &["vllm-0"]).await;
    // The list and the watch.
    kube.wait_for_requests(2).await;
    // The next complete list is slow.
    kube.fake
        .fail(|faults| faults.slow_lists = Duration::from_secs(1));
    let before = kube.fake.requests();
    kube.fake.compact();
    kube.fake.expire_watches();
    kube.wait_for_requests(before + 1).await;
    kube.run(&EnginePod::new("vllm-1", EVENT_PORT + 1));
    wait::until("the list has reported the new pod", async || {
        let pods = pods(&server.running);
        assert_eq!(pods.first().map(String::as_str), Some("vllm-0"));
        wait::equal(pods, ["vllm-0", "vllm-1"])
    })
    .await;
    server.stop().await;
}

/// A namespace may have thousands of pods that are not engines.
#[tokio::test(flavor = "multi_thread")]
async fn resync_requests_changes_instead_of_a_list() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", EVENT_PORT));
    kube.service("inference", &json!({"app": "vllm"}));
    let mut settings = kube.settings();
    settings.service_selector = Some("svc=inference".parse().unwrap());
    settings.resync = Duration::from_secs(1);
    let server = TestNode::with(config(|config| config.discovery = settings)).await;
    wait_for_pods(&server.running, &["vllm-0"]).await;
    // From now on, a worker that is found only by a list is found too late.
    kube.fake.fail(|faults| faults.slow_lists = NEVER);
    // Each of the three watches has begun, and was resumed at least once.
    kube.wait_for_requests(kube.fake.requests() + 6).await;
    kube.delete("vllm-0", 0);
    kube.run(&EnginePod::new("vllm-1", EVENT_PORT));
    wait_for_pods(&server.running, &["vllm-1"]).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_are_correct_after_every_kind_of_watch_failure() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", EVENT_PORT));
    let server = server(&kube).await;
    wait_for_pods(&server.running, &["vllm-0"]).await;
    let breaks: [(&str, &dyn Fn()); 5] = [
        ("cut", &|| kube.fake.cut_watches()),
        ("half a line", &|| kube.fake.cut_watches_mid_line()),
        ("expired", &|| {
            kube.fake.compact();
            kube.fake.expire_watches();
        }),
        ("too many requests", &|| kube.fake.fail_watches(429)),
        ("an error", &|| kube.fake.fail_watches(500)),
    ];
    for (number, (what, fail)) in (1..).zip(breaks) {
        fail();
        let old = format!("vllm-{}", number - 1);
        let new = format!("vllm-{number}");
        kube.delete(&old, 0);
        kube.run(&EnginePod::new(&new, EVENT_PORT));
        wait::until(what, async || {
            wait::equal(pods(&server.running), [new.as_str()])
        })
        .await;
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unregistered_worker_is_discovered_again() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", EVENT_PORT));
    let server = server(&kube).await;
    wait_for_pods(&server.running, &["vllm-0"]).await;
    let id = discovered(&server.running)[0].definition.spec.id.clone();
    assert!(
        server
            .running
            .cluster()
            .unregister(id.clone())
            .await
            .unwrap()
    );
    wait_for_pods(&server.running, &["vllm-0"]).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn selector_without_a_match_reports_existing_labels() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", EVENT_PORT));
    let mut settings = kube.settings();
    settings.pod_selector = Some("app=vlm".parse().unwrap());
    let server = TestNode::with(config(|config| config.discovery = settings.clone())).await;
    server
        .wait_for_metric(&condition("selects_nothing"), 1)
        .await;
    server.stop().await;
    let survey = kvindex_kubernetes::survey(&settings).await.unwrap();
    assert!(
        survey.nearest_text().contains("found app=vllm (1)"),
        "{}",
        survey.nearest_text()
    );
    let failed = survey.pods[0].verdict.reason();
    assert!(failed.contains("app=vlm: the pod has app=vllm"), "{failed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_kubeconfig_sets_the_not_configured_condition() {
    let kube = Kube::start().await;
    let mut settings = kube.settings();
    settings.kubeconfig = Some(kube.kubeconfig().with_extension("missing"));
    let server = TestNode::with(config(|config| config.discovery = settings)).await;
    server
        .wait_for_metric(&condition("not_configured"), 1)
        .await;
    server.stop().await;
}

/// A Role without `watch`: lists succeed and watches are rejected.
#[tokio::test(flavor = "multi_thread")]
async fn missing_watch_right_sets_a_lasting_condition() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", EVENT_PORT));
    let forbidden = vec![("watch", Resource::Pods)];
    kube.fake.allow(Access {
        forbidden,
        ..Access::default()
    });
    let mut settings = kube.settings();
    // A late rejection must not count as a working watch.
    settings.timers.healthy_after = NEVER;
    // This pause keeps within the client's rate limit.
    settings.timers.min_backoff = Duration::from_millis(250);
    let server = TestNode::with(config(|config| config.discovery = settings)).await;
    server.wait_for_metric(&condition("forbidden"), 1).await;
    // One list and one watch per attempt, so six requests include lists that succeed.
    let before = kube.fake.requests();
    wait::until("discovery has made three more attempts", async || {
        let holds = server.metrics().await.count(&condition("forbidden"));
        assert_eq!(holds, 1, "the condition must persist");
        kube.fake.requests() >= before + 6
    })
    .await;
    kube.fake.allow(Access::default());
    // Only an event shows that the watch works, and a change before the next list is no event.
    let mut pod = EnginePod::new("vllm-0", EVENT_PORT);
    wait::until("the condition ends", async || {
        pod.ready = !pod.ready;
        kube.run(&pod);
        wait::equal(server.metrics().await.count(&condition("forbidden")), 0)
    })
    .await;
    wait_for_pods(&server.running, &["vllm-0"]).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_pod_is_removed_before_the_label_survey() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", EVENT_PORT));
    let server = server(&kube).await;
    wait_for_pods(&server.running, &["vllm-0"]).await;
    // The list and the watch. The next request is the survey's, which gets no answer.
    kube.wait_for_requests(2).await;
    kube.fake.fail(|faults| faults.slow_lists = NEVER);
    let before = kube.fake.requests();
    kube.delete("vllm-0", 0);
    kube.wait_for_requests(before + 1).await;
    assert_eq!(pods(&server.running), [""; 0], "the survey came first");
    server.stop().await;
}
