//! A server for tests, and watches with a timeout.

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{Api, ListParams, PostParams};
use kube::config::{Config, KubeConfigOptions, Kubeconfig};
use kube::runtime::watcher::{self, Event};
use kube::{Client, ResourceExt};
use kubefake::Fake;
use kvindex_testkit::{ReservedPort, wait};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// A server, and a unique label for the objects of one test.
pub(crate) struct Rig {
    /// `None` for a real server.
    pub(crate) fake: Option<Fake>,
    pub(crate) client: Client,
    pub(crate) namespace: String,
    pub(crate) run: String,
    /// The port of a fake server, which a test may stop and start again.
    _port: Option<ReservedPort>,
}

impl Rig {
    /// Returns the server in `KVINDEX_TEST_KUBECONFIG`, or a fake one.
    pub(crate) async fn any() -> Self {
        match std::env::var("KVINDEX_TEST_KUBECONFIG") {
            Ok(path) => Self::at(None, Kubeconfig::read_from(path).unwrap()).await,
            Err(_) => Self::fake().await,
        }
    }

    /// Returns a fake server.
    pub(crate) async fn fake() -> Self {
        let port = ReservedPort::new().unwrap();
        let fake = Fake::start(port.address()).await.unwrap();
        let kubeconfig = Kubeconfig::from_yaml(&fake.kubeconfig("test", None)).unwrap();
        Self {
            _port: Some(port),
            ..Self::at(Some(fake), kubeconfig).await
        }
    }

    async fn at(fake: Option<Fake>, kubeconfig: Kubeconfig) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let mut config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default())
            .await
            .unwrap();
        config.default_retry = false;
        config.proxy_url = None;
        let namespace = config.default_namespace.clone();
        let run = format!(
            "r{}-{}",
            std::process::id(),
            NEXT.fetch_add(1, Ordering::Relaxed)
        );
        Self {
            fake,
            client: Client::try_from(config).unwrap(),
            namespace,
            run,
            _port: None,
        }
    }

    pub(crate) fn the_fake(&mut self) -> &mut Fake {
        self.fake.as_mut().unwrap()
    }

    pub(crate) fn pods(&self) -> Api<Pod> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    pub(crate) fn name(&self, name: &str) -> String {
        format!("{}-{name}", self.run)
    }

    /// Returns the label selector of this test's objects.
    pub(crate) fn selector(&self) -> String {
        format!("run={}", self.run)
    }

    pub(crate) fn pod(&self, name: &str) -> Pod {
        self.pod_as(name, &Value::Null)
    }

    /// Returns a pod with the fields in `change` replaced.
    fn pod_as(&self, name: &str, change: &Value) -> Pod {
        let name = self.name(name);
        let run = &self.run;
        let mut pod = json!({
            "metadata": {"name": name, "labels": {"run": run, "app": "a"}},
            "spec": {"terminationGracePeriodSeconds": 0, "automountServiceAccountToken": false,
                "containers": [{"name": "c", "image": "none.invalid/none:0"}]},
        });
        for (part, fields) in change.as_object().into_iter().flatten() {
            for (field, value) in fields.as_object().into_iter().flatten() {
                pod[part][field] = value.clone();
            }
        }
        serde_json::from_value(pod).unwrap()
    }

    pub(crate) async fn create(&self, name: &str) -> Pod {
        self.create_as(name, &Value::Null).await
    }

    pub(crate) async fn create_as(&self, name: &str, change: &Value) -> Pod {
        self.try_create(name, change).await.unwrap()
    }

    pub(crate) async fn try_create(&self, name: &str, change: &Value) -> kube::Result<Pod> {
        self.pods()
            .create(&PostParams::default(), &self.pod_as(name, change))
            .await
    }

    /// Returns the name of an existing node. Creates one on a real server without nodes.
    pub(crate) async fn node(&self) -> String {
        if self.fake.is_some() {
            return kubefake::NODE.into();
        }
        let nodes: Api<Node> = Api::all(self.client.clone());
        if let Some(node) = nodes
            .list(&ListParams::default().limit(1))
            .await
            .unwrap()
            .items
            .first()
        {
            return node.name_any();
        }
        let node = serde_json::from_value(json!({"metadata": {"name": "conformance"}})).unwrap();
        nodes
            .create(&PostParams::default(), &node)
            .await
            .unwrap()
            .name_any()
    }

    pub(crate) fn watch(&self, config: watcher::Config) -> Watched {
        Watched {
            events: watcher::watcher(self.pods(), config).boxed(),
            prefix: format!("{}-", self.run),
        }
    }
}

/// A watch of pods.
pub(crate) struct Watched {
    events: BoxStream<'static, watcher::Result<Event<Pod>>>,
    prefix: String,
}

impl Watched {
    /// Returns the next event as `begin`, `listed a`, `whole`, `changed a`, `gone a` or `error: …`.
    pub(crate) async fn next(&mut self) -> String {
        let event = wait::within_timeout("the watch has an event", self.events.next())
            .await
            .unwrap();
        let name = |pod: &Pod| pod.name_any().trim_start_matches(&self.prefix).to_owned();
        match event {
            Ok(Event::Init) => "begin".into(),
            Ok(Event::InitApply(pod)) => format!("listed {}", name(&pod)),
            Ok(Event::InitDone) => "whole".into(),
            Ok(Event::Apply(pod)) => format!("changed {}", name(&pod)),
            Ok(Event::Delete(pod)) => format!("gone {}", name(&pod)),
            Err(error) => format!("error: {error}"),
        }
    }

    /// Returns the next `count` events.
    pub(crate) async fn take(&mut self, count: usize) -> Vec<String> {
        let mut events = Vec::new();
        for _ in 0..count {
            events.push(self.next().await);
        }
        events
    }

    /// Returns true if there is no event within `time`.
    pub(crate) async fn is_quiet(&mut self, time: Duration) -> bool {
        tokio::time::timeout(time, self.events.next())
            .await
            .is_err()
    }
}
