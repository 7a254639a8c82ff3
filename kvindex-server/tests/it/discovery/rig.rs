//! A fake Kubernetes API server with engine pods, and nodes that discover them.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use kubefake::{Fake, Key, Resource};
use kvindex_kubernetes::{DiscoveryConfig, DiscoveryTimers};
use kvindex_server::RunningApp;
use kvindex_server::node::{RegisteredWorker, WorkerOrigin};
use kvindex_testkit::{ReservedPort, wait};
use serde_json::{Value, json};

pub(crate) const NAMESPACE: &str = "ai-inference";

const SHORT_TIMERS: DiscoveryTimers = DiscoveryTimers {
    reconcile: Duration::from_millis(100),
    healthy_after: Duration::from_millis(200),
    grace: Duration::from_millis(200),
    min_backoff: Duration::from_millis(100),
    min_search_interval: Duration::from_millis(100),
};

pub(crate) struct Kube {
    pub(crate) fake: Fake,
    folder: tempfile::TempDir,
    /// Keeps the port while the server is stopped.
    _port: ReservedPort,
}

impl Kube {
    pub(crate) async fn start() -> Self {
        let port = ReservedPort::new().unwrap();
        let kube = Self {
            fake: Fake::start(port.address()).await.unwrap(),
            folder: kvindex_testkit::temp_dir(),
            _port: port,
        };
        kube.write_kubeconfig(None);
        kube
    }

    pub(crate) fn write_kubeconfig(&self, token: Option<&str>) {
        self.fake
            .write_kubeconfig(&self.kubeconfig(), NAMESPACE, token)
            .unwrap();
    }

    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.folder.path().join("kubeconfig")
    }

    /// Returns settings that find pods with the label app=vllm on this server, with short timers.
    pub(crate) fn settings(&self) -> DiscoveryConfig {
        DiscoveryConfig {
            enabled: true,
            kubeconfig: Some(self.kubeconfig()),
            pod_selector: Some("app=vllm".parse().unwrap()),
            timers: SHORT_TIMERS,
            ..DiscoveryConfig::default()
        }
    }

    /// Waits until the server has received `count` requests since its start.
    pub(crate) async fn wait_for_requests(&self, count: u64) {
        wait::until(
            format!("the API server has had {count} requests"),
            async || wait::satisfies(self.fake.requests(), |requests| *requests >= count),
        )
        .await;
    }

    /// Waits until a node has compared its workers with the pods, before a check that nothing has
    /// changed. A pod that comes and goes shows these comparisons.
    pub(crate) async fn wait_for_comparisons(&self, running: &RunningApp) {
        let mut marker = EnginePod::new("marker", 1);
        marker.address = Ipv4Addr::new(127, 0, 2, 1);
        let is_known = || pods(running).contains(&marker.name);
        self.run(&marker);
        wait::until("the marker is registered", async || is_known()).await;
        self.delete(&marker.name, 0);
        wait::until("the marker is unregistered", async || !is_known()).await;
    }

    /// Starts an engine's pod.
    pub(crate) fn run(&self, pod: &EnginePod) {
        self.fake.run(&key(&pod.name), &pod.manifest());
    }

    pub(crate) fn delete(&self, name: &str, grace_s: u64) {
        assert!(self.fake.delete(&key(name), grace_s));
    }

    pub(crate) fn service(&self, name: &str, selector: &Value) {
        let service =
            json!({"metadata": {"labels": {"svc": name}}, "spec": {"selector": selector}});
        self.fake
            .put(&Key::new(Resource::Services, NAMESPACE, name), service);
    }
}

pub(crate) fn key(pod: &str) -> Key {
    Key::new(Resource::Pods, NAMESPACE, pod)
}

/// First of the event ports of placeholder engines. Nodes connect to it, so it must not be the port
/// of a real engine on this machine. Ports 300 to 307 are privileged and unassigned.
pub(crate) const EVENT_PORT: u16 = 300;

/// Pod of an engine.
#[derive(Debug, Clone)]
pub(crate) struct EnginePod {
    pub(crate) name: String,
    pub(crate) address: Ipv4Addr,
    pub(crate) port: u16,
    pub(crate) restarts: u32,
    pub(crate) ready: bool,
    pub(crate) labels: Value,
}

impl EnginePod {
    pub(crate) fn new(name: &str, port: u16) -> Self {
        Self {
            name: name.into(),
            address: Ipv4Addr::LOCALHOST,
            port,
            restarts: 0,
            ready: true,
            labels: json!({"app": "vllm", "openfuyao.com/model": "llama"}),
        }
    }

    pub(crate) fn manifest(&self) -> Value {
        let ready = if self.ready { "True" } else { "False" };
        json!({
            "metadata": {"labels": self.labels},
            "spec": {"containers": [{"name": "engine", "ports": [
                {"name": "http", "containerPort": 1},
                {"name": "zmq-pub", "containerPort": self.port},
            ]}]},
            "status": {
                "podIP": self.address.to_string(),
                "conditions": [{"type": "Ready", "status": ready}],
                "containerStatuses": [{"name": "engine", "restartCount": self.restarts}],
            },
        })
    }
}

/// Returns the discovered workers, ordered by name.
pub(crate) fn discovered(running: &RunningApp) -> Vec<RegisteredWorker> {
    let known = running.node().registered_workers();
    known
        .into_iter()
        .filter(|known| known.origin == WorkerOrigin::Discovered)
        .collect()
}

/// Returns the pods of the discovered workers.
pub(crate) fn pods(running: &RunningApp) -> Vec<String> {
    let pods = discovered(running)
        .into_iter()
        .filter_map(|known| known.definition.spec.pod);
    pods.map(|pod| pod.name).collect()
}

/// Waits until the discovered workers are those of the pods `expected`.
pub(crate) async fn wait_for_pods(running: &RunningApp, expected: &[&str]) {
    wait::until("the pods are discovered", async || {
        wait::equal(pods(running), expected)
    })
    .await;
}

/// Returns the series of the metric that is 1 while a condition of discovery holds.
pub(crate) fn condition(name: &str) -> String {
    format!("kvindex_discovery_condition{{condition=\"{name}\"}}")
}
