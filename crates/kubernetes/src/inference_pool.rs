//! Watches an `InferencePool` (`inference.networking.k8s.io/v1`) with the pods that it selects and
//! its objectives. While the API server is unreachable, the last known ones stay in use.

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, reflector};
use kube::{Api, Client, ResourceExt};
use kvindex_core::internal::EngineRole;
use serde_json::Value;
use std::collections::BTreeMap;
use std::collections::HashSet;
use std::net::IpAddr;

use crate::labels::LLM_D_LABEL;
use crate::objectives;
use crate::proxies::{self, PROXY_ROLE};

/// The role labels of llm-d and InferNex. These and the group label apply only if the pod is not
/// registered in the index as a worker, or its registration has no role or P/D group.
const ROLE_LABELS: [&str; 2] = [LLM_D_LABEL, proxies::ROLE_LABEL];
const GROUP_LABEL: &str = "openfuyao.com/pdGroupID";
/// The annotations of llm-d and the Gateway API that list, separated by commas, the pool's target
/// ports that a pod serves. The first one present wins. Without either, a pod serves all ports.
const ACTIVE_PORTS: [&str; 2] = [
    "llm-d.ai/active-ports",
    "inference.networking.k8s.io/active-ports",
];

/// A ready pod of an `InferencePool` that serves requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolPod {
    /// The pod's UID, which distinguishes successive pods at one address.
    pub uid: String,
    /// The pod's primary address.
    pub ip: IpAddr,
    /// The pool's target ports that the pod uses, in ascending order.
    pub ports: Vec<u16>,
    /// The role in its labels.
    pub role: Option<EngineRole>,
    /// The P/D group in its labels.
    pub group: Option<String>,
    /// Whether the pod is its P/D group's proxy rather than an engine.
    pub is_proxy: bool,
}

/// The pods that an `InferencePool` selects.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PoolPods {
    /// The pods that serve requests.
    pub ready: Vec<PoolPod>,
    /// The UIDs of all selected pods, ready or not.
    pub uids: HashSet<String>,
}

#[derive(Debug, Clone, PartialEq)]
struct PoolSpec {
    selector: String,
    ports: Vec<u16>,
}

impl PoolSpec {
    fn from_json(spec: &Value) -> Option<Self> {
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
    pub fn connect(name: String) -> BoxFuture<'static, kube::Result<Self>> {
        Box::pin(async move {
            Ok(Self {
                client: Client::try_default().await?,
                name,
            })
        })
    }

    fn namespace_and_name(&self) -> (&str, &str) {
        let in_default = (self.client.default_namespace(), self.name.as_str());
        self.name.split_once('/').unwrap_or(in_default)
    }

    /// Calls `update` with the priority of each `InferenceObjective` of the pool after every
    /// change. Runs forever. The resource kind need not be installed; a later installation is
    /// detected within a minute.
    pub fn watch_objectives<'a>(
        &'a self,
        update: &'a (dyn Fn(BTreeMap<String, i32>) + Sync),
    ) -> BoxFuture<'a, ()> {
        let (namespace, name) = self.namespace_and_name();
        let labels = self.watch_pool().filter_map(|pool| {
            let labels = pool.ok().map(|pool| pool.map(|pool| pool.labels().clone()));
            std::future::ready(labels)
        });
        let labels = labels.boxed();
        Box::pin(objectives::watch(
            &self.client,
            namespace,
            name,
            labels,
            update,
        ))
    }

    /// Returns the pool's object after each change; `None` while it does not exist.
    fn watch_pool(&self) -> BoxStream<'static, watcher::Result<Option<DynamicObject>>> {
        let (namespace, name) = self.namespace_and_name();
        let kind = ApiResource::from_gvk(&GroupVersionKind::gvk(
            "inference.networking.k8s.io",
            "v1",
            "InferencePool",
        ));
        let pools = Api::<DynamicObject>::namespaced_with(self.client.clone(), namespace, &kind);
        watcher::watch_object(pools, name).default_backoff().boxed()
    }

    /// Calls `update` with the pods after every change. Runs forever.
    pub fn watch<'a>(&'a self, update: &'a (dyn Fn(PoolPods) + Sync)) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let client = &self.client;
            let pool = self.name.as_str();
            let (namespace, _) = self.namespace_and_name();
            let mut pools = self.watch_pool();
            let mut current = None;
            let mut pods = stream::pending().boxed();
            loop {
                tokio::select! {
                    Some(selected) = pods.next() => update(selected),
                    Some(object) = pools.next() => match object.map(|object| PoolSpec::from_json(&object?.data["spec"])) {
                        Err(error) => tracing::warn!(pool, %error, "cannot watch the InferencePool; retrying"),
                        Ok(None) => {
                            tracing::warn!(pool, "the InferencePool is missing or invalid; refusing all requests");
                            current = None;
                            pods = stream::pending().boxed();
                            update(PoolPods::default());
                        }
                        Ok(Some(spec)) if current.as_ref() != Some(&spec) => {
                            tracing::info!(pool, spec.selector, ?spec.ports, "watching the pods of the InferencePool");
                            current = Some(spec.clone());
                            pods = watch_pods(Api::namespaced(client.clone(), namespace), spec);
                        }
                        Ok(Some(_)) => {}
                    },
                    else => return,
                }
            }
        })
    }
}

fn watch_pods(api: Api<Pod>, spec: PoolSpec) -> BoxStream<'static, PoolPods> {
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
            Ok(_) => {
                let pods = store.state();
                let ready = pods.iter().filter_map(|pod| ready_pod(pod, &spec.ports));
                Some(PoolPods {
                    ready: ready.collect(),
                    uids: pods.iter().filter_map(|pod| pod.uid()).collect(),
                })
            }
            Err(error) => {
                tracing::warn!(%error, "cannot watch pods; retrying");
                None
            }
        })
    };
    events.filter_map(list).boxed()
}

fn ready_pod(pod: &Pod, ports: &[u16]) -> Option<PoolPod> {
    // Exclude terminating pods, which stay ready until their probe fails.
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
    let role = role.map(|word| EngineRole::from_label(Some(&word)));
    if role == Some(EngineRole::Encode) {
        return None;
    }
    let active = ACTIVE_PORTS
        .into_iter()
        .find_map(|name| pod.annotations().get(name));
    let is_active = |port: &u16| {
        active.is_none_or(|list| list.split(',').any(|item| item.trim().parse() == Ok(*port)))
    };
    Some(PoolPod {
        uid: pod.uid()?,
        ip: status.pod_ip.as_ref()?.parse().ok()?,
        ports: ports.iter().copied().filter(is_active).collect(),
        role,
        group: label(GROUP_LABEL),
        is_proxy: label(proxies::ROLE_LABEL).as_deref() == Some(PROXY_ROLE),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn either_annotation_limits_the_ports_of_a_pod() {
        let [llm_d, gateway_api] = ACTIVE_PORTS;
        for (annotations, expected) in [
            (json!({}), vec![1, 2, 3]),
            (json!({llm_d: "3, 1,9"}), vec![1, 3]),
            (json!({gateway_api: "2"}), vec![2]),
            (json!({llm_d: "", gateway_api: "2"}), vec![]),
        ] {
            let pod = json!({
                "metadata": {"uid": "a", "annotations": annotations},
                "status": {"podIP": "10.0.0.1", "conditions": [{"type": "Ready", "status": "True"}]},
            });
            let pod: Pod = serde_json::from_value(pod).unwrap();
            assert_eq!(ready_pod(&pod, &[1, 2, 3]).unwrap().ports, expected);
        }
    }
}
