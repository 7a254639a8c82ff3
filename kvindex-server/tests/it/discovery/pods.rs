//! Pods are registered and unregistered as workers, over real HTTP and with engines on real
//! sockets.

use kvindex_proto::v1;
use kvindex_server::RunningApp;
use kvindex_server::config::{Config, Setting};
use kvindex_testkit::engine::{Event, EventSocket};
use kvindex_testkit::{ReservedPort, wait};
use kvindex_testkit_node::messages::{prompt, tokens};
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

/// Starts an engine's publisher. Also reserves the next ports, where discovery may search for
/// ranks.
fn start_engine() -> (EventSocket, ReservedPort) {
    let ports = ReservedPort::consecutive(4).unwrap();
    (EventSocket::bind(ports.address()), ports)
}

/// Publishes the same block until the node has applied it.
async fn announce(engine: &EventSocket, running: &RunningApp) {
    let before = running.node().stats().entries;
    wait::until("the node has the engine's block", async || {
        engine.publish_as(0, &[Event::stored(&[7], &tokens(16))]);
        running.node().stats().entries > before
    })
    .await;
}

async fn holders(server: &mut TestNode) -> Vec<(String, u64)> {
    let answer = server.find(prompt(tokens(16))).await;
    answer
        .workers
        .into_iter()
        .map(|worker| (worker.worker_id, worker.matched_blocks))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_is_followed_until_it_has_ended() {
    let kube = Kube::start().await;
    let (engine, _ports) = start_engine();
    let mut pod = EnginePod::new("vllm-0", engine.port());
    pod.labels["openfuyao.com/pdRole"] = json!("prefill");
    pod.ready = false;
    kube.run(&pod);
    let mut server = server(&kube).await;
    wait_for_pods(&server.running, &["vllm-0"]).await;
    // The worker is pending, which is not an error.
    let listed = server
        .query
        .list_workers(v1::ListWorkersRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert!(listed.workers[0].pod_unready);
    let trust = listed.workers[0].streams[0].trust.clone().unwrap();
    assert_eq!(trust.state(), v1::TrustState::Pending, "{trust:?}");
    assert_eq!(server.http("GET", "/readyz", "").await.0, 200);
    announce(&engine, &server.running).await;
    let answer = server.find(prompt(tokens(16))).await;
    let found = &answer.workers[0];
    assert_eq!(
        (found.matched_blocks, found.address.as_deref()),
        (1, Some("127.0.0.1:1"))
    );
    assert_eq!(
        (
            found.role.as_deref(),
            found.pod.as_ref().unwrap().name.as_str()
        ),
        (Some("prefill"), "vllm-0")
    );
    pod.ready = true;
    kube.run(&pod);
    let definition = |server: &TestNode| discovered(&server.running).remove(0).definition;
    wait::until("the pod is ready", async || {
        !definition(&server).pod_unready
    })
    .await;
    assert!(!server.find(prompt(tokens(16))).await.workers[0].drained);
    // The pod keeps running and stays ready. It must get no new requests, but others may pull its
    // blocks.
    kube.delete("vllm-0", 3600);
    wait::until("the pod terminates", async || {
        definition(&server).pod_terminating
    })
    .await;
    assert!(definition(&server).pod_unready);
    assert_eq!(holders(&mut server).await[0].1, 1);
    assert!(server.find(prompt(tokens(16))).await.workers[0].drained);
    kube.delete("vllm-0", 0);
    wait_for_pods(&server.running, &[]).await;
    assert_eq!(holders(&mut server).await, []);
    assert_eq!(server.running.node().stats().entries, 0);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_container_is_a_new_worker_without_blocks() {
    let kube = Kube::start().await;
    let (engine, _ports) = start_engine();
    let mut pod = EnginePod::new("vllm-0", engine.port());
    kube.run(&pod);
    let mut server = server(&kube).await;
    wait_for_pods(&server.running, &["vllm-0"]).await;
    announce(&engine, &server.running).await;
    let first = holders(&mut server).await;
    engine.stop();
    pod.restarts = 1;
    kube.run(&pod);
    let before = first[0].0.clone();
    wait::until("replaced by another worker", async || {
        discovered(&server.running)
            .iter()
            .all(|known| known.definition.spec.id.as_str() != before)
    })
    .await;
    wait_for_pods(&server.running, &["vllm-0"]).await;
    assert_eq!(
        server.running.node().stats().entries,
        0,
        "its cache is empty"
    );
    engine.restart();
    announce(&engine, &server.running).await;
    let second = holders(&mut server).await;
    assert_eq!((second.len(), second[0].1), (1, 1));
    assert_ne!(first[0].0, second[0].0);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_pod_at_a_reused_address_has_no_blocks() {
    let kube = Kube::start().await;
    let (engine, _ports) = start_engine();
    let old = EnginePod::new("old", engine.port());
    kube.run(&old);
    let mut server = server(&kube).await;
    wait_for_pods(&server.running, &["old"]).await;
    announce(&engine, &server.running).await;
    engine.stop();
    // Both changes happen before the node lists the pods, so the new pod has the address at once.
    kube.run(&EnginePod {
        name: "new".into(),
        ..old.clone()
    });
    kube.delete("old", 0);
    wait_for_pods(&server.running, &["new"]).await;
    assert_eq!(
        (
            server.running.node().stats().entries,
            holders(&mut server).await[0].1
        ),
        (0, 0)
    );
    engine.restart();
    announce(&engine, &server.running).await;
    let holding = holders(&mut server).await;
    assert_eq!(holding.len(), 1);
    assert!(holding[0].0.starts_with("ai-inference.new."), "{holding:?}");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn label_changes_add_update_and_remove_a_worker() {
    let kube = Kube::start().await;
    let (engine, _ports) = start_engine();
    let mut pod = EnginePod::new("vllm-0", engine.port());
    kube.run(&pod);
    let server = server(&kube).await;
    wait_for_pods(&server.running, &["vllm-0"]).await;
    announce(&engine, &server.running).await;
    pod.labels["openfuyao.com/pdGroupID"] = json!("g1");
    kube.run(&pod);
    let group = || {
        discovered(&server.running)[0]
            .definition
            .spec
            .pd_group
            .clone()
    };
    wait::until("updated", async || group().as_deref() == Some("g1")).await;
    assert_eq!(
        server.running.node().stats().entries,
        1,
        "its blocks must be kept"
    );
    pod.labels["app"] = json!("drained");
    kube.run(&pod);
    wait_for_pods(&server.running, &[]).await;
    pod.labels["app"] = json!("vllm");
    kube.run(&pod);
    wait_for_pods(&server.running, &["vllm-0"]).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_selector_finds_engines_behind_a_proxy_service() {
    let kube = Kube::start().await;
    let mut proxy = EnginePod::new("proxy", 1);
    proxy.labels = json!({"app": "proxy"});
    let mut manifest = proxy.manifest();
    manifest["spec"]["containers"][0]["ports"] = json!([{"name": "http", "containerPort": 1}]);
    kube.fake
        .run(&crate::discovery::rig::key("proxy"), &manifest);
    kube.run(&EnginePod::new("prefill-0", EVENT_PORT));
    kube.service("pd", &json!({"app": "proxy"}));
    let mut settings = kube.settings();
    settings.service_selector = Some("svc=pd".parse().unwrap());
    settings.pod_selector = None;
    let only_service = settings.clone();
    let server = TestNode::with(config(|config| config.discovery = only_service)).await;
    server
        .wait_for_metric(&condition("finds_no_engine"), 1)
        .await;
    assert_eq!(pods(&server.running), [""; 0]);
    server.stop().await;
    let survey = kvindex_kubernetes::survey(&settings).await.unwrap();
    let why = survey.selection.no_engines_reason().unwrap();
    assert!(
        why.contains("ai-inference/pd") && why.contains("discovery.pod_selector"),
        "{why}"
    );
    settings.pod_selector = Some("app=vllm".parse().unwrap());
    let server = TestNode::with(config(|config| config.discovery = settings)).await;
    wait_for_pods(&server.running, &["prefill-0"]).await;
    server
        .wait_for_metric(&condition("finds_no_engine"), 0)
        .await;
    server
        .wait_for_metric(r#"kvindex_discovery_pods{verdict="no_engine"}"#, 1)
        .await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn service_selector_finds_engines_by_endpoint_slices() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", EVENT_PORT));
    let mut elsewhere = EnginePod::new("other", EVENT_PORT + 1);
    elsewhere.labels["app"] = json!("other");
    kube.run(&elsewhere);
    kube.service("engines", &json!({"app": "vllm"}));
    let mut settings = kube.settings();
    settings.service_selector = Some("svc=engines".parse().unwrap());
    settings.pod_selector = None;
    let server = TestNode::with(config(|config| config.discovery = settings)).await;
    wait_for_pods(&server.running, &["vllm-0"]).await;
    let service = discovered(&server.running)[0]
        .definition
        .spec
        .service
        .clone();
    assert_eq!(service.as_deref(), Some("engines"));
    kube.service("engines", &json!({"app": "other"}));
    wait_for_pods(&server.running, &["other"]).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_that_change_take_effect_while_the_node_runs() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", EVENT_PORT));
    let mut other = EnginePod::new("other-0", EVENT_PORT + 1);
    other.labels["app"] = json!("other");
    kube.run(&other);
    let mut now = config(|config| config.discovery = kube.settings());
    let server = TestNode::with(now.clone()).await;
    wait_for_pods(&server.running, &["vllm-0"]).await;
    let take = |new: &Config, key: &'static str, value: &str| {
        let setting = Setting {
            key,
            value: value.into(),
            origin: "test".into(),
        };
        assert_eq!(
            server
                .running
                .live_config()
                .apply(new, &[setting])
                .applied
                .len(),
            1
        );
    };
    now.discovery.pod_selector = Some("app=other".parse().unwrap());
    take(&now, "discovery.pod_selector", "\"app=other\"");
    wait_for_pods(&server.running, &["other-0"]).await;
    now.discovery.enabled = false;
    take(&now, "discovery.source", "\"off\"");
    server.wait_for_metric("kvindex_discovery_active", 0).await;
    kube.delete("other-0", 0);
    assert_eq!(
        pods(&server.running),
        ["other-0"],
        "without discovery, known workers must stay"
    );
    now.discovery.enabled = true;
    take(&now, "discovery.source", "\"kubernetes\"");
    wait_for_pods(&server.running, &[]).await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_selector_removes_workers_only_after_a_resync() {
    let kube = Kube::start().await;
    kube.run(&EnginePod::new("vllm-0", EVENT_PORT));
    let mut now = config(|config| {
        config.discovery = kube.settings();
        config.discovery.resync = NEVER;
    });
    let server = TestNode::with(now.clone()).await;
    wait_for_pods(&server.running, &["vllm-0"]).await;
    let take = |new: &Config| {
        let value = format!("{:?}", new.discovery.pod_selector);
        let setting = Setting {
            key: "discovery.pod_selector",
            value,
            origin: "test".into(),
        };
        assert_eq!(
            server
                .running
                .live_config()
                .apply(new, &[setting])
                .applied
                .len(),
            1
        );
    };
    let right = now
        .discovery
        .pod_selector
        .replace("app=vlm".parse().unwrap());
    take(&now);
    server
        .wait_for_metric("kvindex_discovery_kept_workers", 1)
        .await;
    server
        .wait_for_metric(&condition("selects_nothing"), 1)
        .await;
    assert_eq!(pods(&server.running), ["vllm-0"]);
    let before = discovered(&server.running);
    now.discovery.pod_selector = right;
    take(&now);
    kube.run(&EnginePod::new("vllm-1", EVENT_PORT + 1));
    wait_for_pods(&server.running, &["vllm-0", "vllm-1"]).await;
    assert_eq!(
        discovered(&server.running)[..1],
        before,
        "a selector corrected in time must keep the workers"
    );
    now.discovery.pod_selector = Some("app=vlm".parse().unwrap());
    now.discovery.resync = Duration::from_secs(1);
    take(&now);
    wait_for_pods(&server.running, &[]).await;
    server.stop().await;
}
