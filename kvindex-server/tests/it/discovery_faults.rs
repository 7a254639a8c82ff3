//! Faults of the API server: rejected, failing, slow and broken requests. Known workers stay, the reason is reported as
//! a condition, and no worker is removed because of an incomplete list.

use kubefake::{Access, Resource};
use kvindex_testkit_node::{TestNode, config};
use serde_json::json;
use std::time::{Duration, Instant};

use crate::discovery_rig::{EnginePod, Kube, pods, until, wait_for_comparisons};
use crate::patience::{PATIENCE, polls};

async fn server(kube: &Kube) -> TestNode {
    TestNode::with(config(|config| config.discovery = kube.settings())).await
}

async fn until_metric(server: &TestNode, line: &str) {
    for round in 0.. {
        let (_, metrics) = server.http("GET", "/metrics", "").await;
        if metrics.lines().any(|found| found == line) {
            return;
        }
        let found: Vec<&str> = metrics
            .lines()
            .filter(|line| line.contains("discovery"))
            .collect();
        assert!(round < polls(50), "{line}: {found:#?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn condition(name: &str, holds: u8) -> String {
    format!("kvindex_discovery_condition{{condition=\"{name}\"}} {holds}")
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
        kube.run(&EnginePod::new("vllm-0", 5557));
        kube.fake.allow(access);
        let server = server(&kube).await;
        until_metric(&server, &condition(name, 1)).await;
        assert_eq!(
            server.http("GET", "/readyz", "").await.0,
            200,
            "the node stays ready"
        );
        kube.fake.allow(Access::default());
        until("found", || pods(&server.running) == ["vllm-0"]).await;
        until_metric(&server, &condition(name, 0)).await;
        server.stop().await;
    }
}

/// A real API server rejects requests until it has loaded its roles.
#[tokio::test(flavor = "multi_thread")]
async fn rejections_within_the_grace_period_set_no_condition() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", 5557));
    let mut settings = kube.settings();
    settings.timers.grace = PATIENCE * 2;
    let server = TestNode::with(config(|config| config.discovery = settings)).await;
    until("found", || pods(&server.running) == ["vllm-0"]).await;
    let forbidden = vec![("list", Resource::Pods), ("watch", Resource::Pods)];
    kube.fake.allow(Access {
        forbidden,
        ..Access::default()
    });
    kube.fake.cut_watches();
    kube.until_requests(kube.fake.requests() + 3).await;
    wait_for_comparisons().await;
    let (_, metrics) = server.http("GET", "/metrics", "").await;
    assert!(metrics.contains(&condition("forbidden", 0)), "{metrics}");
    kube.fake.allow(Access::default());
    kube.run(&EnginePod::new("vllm-1", 5558));
    until("both found", || {
        pods(&server.running) == ["vllm-0", "vllm-1"]
    })
    .await;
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
    kube.run(&EnginePod::new("vllm-0", 5557));
    let mut settings = kube.settings();
    settings.resync = Duration::from_secs(1);
    let server = TestNode::with(config(|config| config.discovery = settings)).await;
    until("found", || pods(&server.running) == ["vllm-0"]).await;
    // Renewed before the old token expires: discovery continues without a condition.
    kube.write_kubeconfig(Some("second"));
    kube.fake.allow(only("second"));
    kube.run(&EnginePod::new("vllm-1", 5558));
    until("found with the second token", || {
        pods(&server.running).len() == 2
    })
    .await;
    let (_, metrics) = server.http("GET", "/metrics", "").await;
    assert!(metrics.contains(&condition("unauthorized", 0)));
    // Renewed after the old token has expired.
    kube.fake.allow(only("third"));
    until_metric(&server, &condition("unauthorized", 1)).await;
    kube.write_kubeconfig(Some("third"));
    kube.run(&EnginePod::new("vllm-2", 5559));
    until("found with the third token", || {
        pods(&server.running).len() == 3
    })
    .await;
    until_metric(&server, &condition("unauthorized", 0)).await;
    // The API server has a new address.
    let other = Kube::start().await;
    other.run(&EnginePod::new("moved", 5560));
    kube.fake.stop();
    std::fs::copy(other.kubeconfig(), kube.kubeconfig()).unwrap();
    until("found at the other server", || {
        pods(&server.running) == ["moved"]
    })
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_rights_remove_no_worker() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", 5557));
    let server = server(&kube).await;
    until("found", || pods(&server.running) == ["vllm-0"]).await;
    let forbidden = vec![("list", Resource::Pods), ("watch", Resource::Pods)];
    kube.fake.allow(Access {
        forbidden,
        ..Access::default()
    });
    kube.fake.cut_watches();
    until_metric(&server, &condition("forbidden", 1)).await;
    kube.delete("vllm-0", 0);
    wait_for_comparisons().await;
    assert_eq!(
        pods(&server.running),
        ["vllm-0"],
        "the pod was not reported as deleted"
    );
    kube.fake.allow(Access::default());
    until("gone", || pods(&server.running).is_empty()).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_api_server_removes_no_worker() {
    let mut kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", 5557));
    let server = server(&kube).await;
    until("found", || pods(&server.running) == ["vllm-0"]).await;
    kube.fake.stop();
    kube.delete("vllm-0", 0);
    kube.run(&EnginePod::new("vllm-1", 5557));
    until_metric(&server, &condition("unreachable", 1)).await;
    assert_eq!(pods(&server.running), ["vllm-0"]);
    kube.fake.listen().await.unwrap();
    until("the new one at the same address", || {
        pods(&server.running) == ["vllm-1"]
    })
    .await;
    until_metric(&server, &condition("unreachable", 0)).await;
    until_metric(&server, "kvindex_discovery_failing_seconds 0").await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_list_removes_no_worker() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", 5557));
    let server = server(&kube).await;
    until("found", || pods(&server.running) == ["vllm-0"]).await;
    // The list and the watch.
    kube.until_requests(2).await;
    // The next complete list is slow.
    kube.fake
        .fail(|faults| faults.slow_lists = Duration::from_secs(1));
    let before = kube.fake.requests();
    kube.fake.compact();
    kube.fake.expire_watches();
    kube.until_requests(before + 1).await;
    wait_for_comparisons().await;
    assert_eq!(pods(&server.running), ["vllm-0"]);
    kube.fake.fail(|faults| faults.slow_lists = Duration::ZERO);
    kube.run(&EnginePod::new("vllm-1", 5558));
    until("found by the list", || {
        pods(&server.running) == ["vllm-0", "vllm-1"]
    })
    .await;
    server.stop().await;
}

/// A namespace may have thousands of pods that are not engines.
#[tokio::test(flavor = "multi_thread")]
async fn resync_requests_changes_instead_of_a_list() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", 5557));
    kube.service("inference", &json!({"app": "vllm"}));
    let mut settings = kube.settings();
    settings.service_selector = Some("svc=inference".parse().unwrap());
    settings.resync = Duration::from_secs(1);
    let server = TestNode::with(config(|config| config.discovery = settings)).await;
    until("found", || pods(&server.running) == ["vllm-0"]).await;
    // From now on, a worker that is found only by a list is found too late.
    kube.fake
        .fail(|faults| faults.slow_lists = Duration::from_secs(3600));
    // Each of the three watches has begun, and was resumed at least once.
    kube.until_requests(kube.fake.requests() + 6).await;
    kube.delete("vllm-0", 0);
    kube.run(&EnginePod::new("vllm-1", 5557));
    until("reported by the watch", || {
        pods(&server.running) == ["vllm-1"]
    })
    .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_are_correct_after_every_kind_of_watch_failure() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", 5557));
    let server = server(&kube).await;
    until("found", || pods(&server.running) == ["vllm-0"]).await;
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
        kube.run(&EnginePod::new(&new, 5557));
        until(what, || pods(&server.running) == [new.as_str()]).await;
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unregistered_worker_is_discovered_again() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", 5557));
    let server = server(&kube).await;
    until("found", || pods(&server.running) == ["vllm-0"]).await;
    let id = crate::discovery_rig::discovered(&server.running)[0]
        .definition
        .spec
        .id
        .clone();
    assert!(
        server
            .running
            .cluster()
            .unregister(id.clone())
            .await
            .unwrap()
    );
    until("found again", || pods(&server.running) == ["vllm-0"]).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn selector_without_a_match_reports_existing_labels() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", 5557));
    let mut settings = kube.settings();
    settings.pod_selector = Some("app=vlm".parse().unwrap());
    let server = TestNode::with(config(|config| config.discovery = settings.clone())).await;
    until_metric(&server, &condition("selects_nothing", 1)).await;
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
    until_metric(&server, &condition("not_configured", 1)).await;
    server.stop().await;
}

/// A Role without `watch`: lists succeed and watches are rejected.
#[tokio::test(flavor = "multi_thread")]
async fn missing_watch_right_sets_a_condition_and_slows_retries() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", 5557));
    let forbidden = vec![("watch", Resource::Pods)];
    kube.fake.allow(Access {
        forbidden,
        ..Access::default()
    });
    let mut settings = kube.settings();
    // A late rejection must not count as a working watch.
    settings.timers.healthy_after = PATIENCE * 2;
    // The shortest pause keeps within the client's rate limit, and has doubled after the grace period.
    let min_backoff = Duration::from_millis(250);
    settings.timers.min_backoff = min_backoff;
    settings.timers.grace = min_backoff * 8;
    let server = TestNode::with(config(|config| config.discovery = settings)).await;
    until_metric(&server, &condition("forbidden", 1)).await;
    // One list and one watch per attempt, so six requests span two or three pauses.
    let began = Instant::now();
    let before = kube.fake.requests();
    while kube.fake.requests() < before + 6 {
        let (_, metrics) = server.http("GET", "/metrics", "").await;
        assert!(
            metrics.contains(&condition("forbidden", 1)),
            "the condition must persist"
        );
        assert!(began.elapsed() < PATIENCE, "no more attempts");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(
        began.elapsed() > min_backoff * 3,
        "three attempts in {:?}",
        began.elapsed()
    );
    kube.fake.allow(Access::default());
    // Only an event shows that the watch works, and a change before the next list is no event.
    let mut pod = EnginePod::new("vllm-0", 5557);
    while !server
        .http("GET", "/metrics", "")
        .await
        .1
        .contains(&condition("forbidden", 0))
    {
        assert!(began.elapsed() < PATIENCE, "the condition stays");
        pod.ready = !pod.ready;
        kube.run(&pod);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    until("found", || pods(&server.running) == ["vllm-0"]).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_pod_is_removed_before_the_label_survey() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", 5557));
    let server = server(&kube).await;
    until("found", || pods(&server.running) == ["vllm-0"]).await;
    let survey = Duration::from_secs(8);
    kube.fake.fail(|faults| faults.slow_lists = survey);
    let started = Instant::now();
    kube.delete("vllm-0", 0);
    until("gone", || pods(&server.running).is_empty()).await;
    let took = started.elapsed();
    assert!(took < survey, "the survey came first: {took:?}");
    server.stop().await;
}
