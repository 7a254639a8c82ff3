//! Watches an `InferencePool` (`inference.networking.k8s.io/v1`) and the pods that it selects. While the API server is
//! unreachable, the last known pods stay in use.

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, reflector};
use kube::{Api, Client, ResourceExt};
use kvindex_scheduler::Role;
use serde_json::Value;
use std::net::IpAddr;

use crate::roles::LLM_D_LABEL;

/// Labels of llm-d and InferNex. They count only where a pod's worker has no role or group, or it has no worker.
const ROLE_LABELS: [&str; 2] = [LLM_D_LABEL, "openfuyao.com/pdRole"];
/// The role of llm-d's pods that only encode images. They serve no requests.
const ENCODER_ROLE: &str = "encode";
const GROUP_LABEL: &str = "openfuyao.com/pdGroupID";
/// The pool's target ports that a pod serves, with commas. Without it, a pod serves all.
const ACTIVE_PORTS: &str = "inference.networking.k8s.io/active-ports";

/// A ready pod of an `InferencePool` that serves requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolPod {
    /// Differs for pods that follow each other at one address.
    pub uid: String,
    /// The pod's primary address.
    pub ip: IpAddr,
    /// The pool's target ports that the pod uses, in ascending order.
    pub ports: Vec<u16>,
    /// The role in its labels.
    pub role: Option<Role>,
    /// The prefill-decode group in its labels.
    pub group: Option<String>,
}

#[derive(Debug, Clone, PartialEq)]
struct PoolSpec {
    selector: String,
    ports: Vec<u16>,
}

impl PoolSpec {
    fn of(spec: &Value) -> Option<Self> {
        let labels = spec["selector"]["matchLabels"]
            .as_object()
            .filter(|labels| !labels.is_empty())?;
        let terms = labels
            .iter()
            .map(|(key, value)| Some(format!("{key}={}", value.as_str()?)));
        let ports = spec["targetPorts"]
            .as_array()?
            .iter()
            .map(|port| port["number"].as_u64()?.try_into().ok());
        let mut ports: Vec<u16> = ports.collect::<Option<_>>()?;
        ports.sort_unstable();
        Some(Self {
            selector: terms.collect::<Option<Vec<_>>>()?.join(","),
            ports,
        })
    }
}

/// A pool, with a client of its API server.
pub struct InferencePool {
    client: Client,
    name: String,
}

impl InferencePool {
    /// Creates a client for the pool `NAME` or `NAMESPACE/NAME`. Sends no request.
    ///
    /// # Errors
    /// Returns an error if neither a kubeconfig nor a service account names an API server.
    pub async fn connect(name: String) -> kube::Result<Self> {
        Ok(Self {
            client: Client::try_default().await?,
            name,
        })
    }

    /// Calls `update` with the ready pods after every change, without end.
    pub async fn watch(&self, update: impl Fn(Vec<PoolPod>)) {
        let client = &self.client;
        let pool = self.name.as_str();
        let (namespace, name) = pool
            .split_once('/')
            .unwrap_or((client.default_namespace(), pool));
        let kind = ApiResource::from_gvk(&GroupVersionKind::gvk(
            "inference.networking.k8s.io",
            "v1",
            "InferencePool",
        ));
        let pools = Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &kind);
        let mut pools = watcher::watch_object(pools, name).default_backoff().boxed();
        let mut current = None;
        let mut pods = stream::pending().boxed();
        loop {
            tokio::select! {
                Some(ready) = pods.next() => update(ready),
                Some(object) = pools.next() => match object.map(|object| PoolSpec::of(&object?.data["spec"])) {
                    Err(error) => tracing::warn!(pool, %error, "cannot watch the InferencePool; retrying"),
                    Ok(None) => {
                        tracing::warn!(pool, "the InferencePool is missing or invalid; refusing all requests");
                        current = None;
                        pods = stream::pending().boxed();
                        update(Vec::new());
                    }
                    Ok(Some(spec)) if current.as_ref() != Some(&spec) => {
                        tracing::info!(pool, spec.selector, ?spec.ports, "watching the pods of the InferencePool");
                        current = Some(spec.clone());
                        pods = ready_pods(Api::namespaced(client.clone(), namespace), spec);
                    }
                    Ok(Some(_)) => {}
                },
                else => return,
            }
        }
    }
}

fn ready_pods(api: Api<Pod>, spec: PoolSpec) -> BoxStream<'static, Vec<PoolPod>> {
    let (store, writer) = reflector::store();
    let events =
        watcher::watcher(api, watcher::Config::default().labels(&spec.selector)).default_backoff();
    let events = events
        .modify(|pod| {
            pod.spec = None;
            pod.metadata.managed_fields = None;
        })
        .reflect(writer);
    let list = move |event| {
        std::future::ready(match event {
            Ok(Event::Init | Event::InitApply(_)) => None,
            Ok(_) => Some(
                store
                    .state()
                    .iter()
                    .filter_map(|pod| ready_pod(pod, &spec.ports))
                    .collect(),
            ),
            Err(error) => {
                tracing::warn!(%error, "cannot watch pods; retrying");
                None
            }
        })
    };
    events.filter_map(list).boxed()
}

fn ready_pod(pod: &Pod, ports: &[u16]) -> Option<PoolPod> {
    // A terminating pod stays ready until its probe fails.
    let status = pod
        .status
        .as_ref()
        .filter(|_| pod.metadata.deletion_timestamp.is_none())?;
    status
        .conditions
        .as_ref()?
        .iter()
        .find(|condition| condition.type_ == "Ready" && condition.status == "True")?;
    let label = |name: &str| pod.labels().get(name).cloned();
    let role = ROLE_LABELS.into_iter().find_map(label);
    if role.as_deref() == Some(ENCODER_ROLE) {
        return None;
    }
    let active = pod.annotations().get(ACTIVE_PORTS);
    let is_active = |port: &u16| {
        active.is_none_or(|list| list.split(',').any(|item| item.trim().parse() == Ok(*port)))
    };
    Some(PoolPod {
        uid: pod.uid()?,
        ip: status.pod_ip.as_ref()?.parse().ok()?,
        ports: ports.iter().copied().filter(is_active).collect(),
        role: role.map(|word| Role::of_label(Some(&word))),
        group: label(GROUP_LABEL),
    })
}
