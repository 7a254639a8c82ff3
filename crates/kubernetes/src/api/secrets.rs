//! Reads and writes Secrets, for the command that creates a release's credentials.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::BoxFuture;
use k8s_openapi::ByteString;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ObjectMeta, PostParams};

use super::client::{KubeClient, failure};
use crate::condition::{Condition, DiscoveryFailure};

/// The text under each key of a Secret.
pub type SecretData = BTreeMap<String, String>;

/// A Secret to create.
#[derive(Clone, PartialEq, Eq)]
pub struct NewSecret {
    /// The Secret's name.
    pub name: String,
    /// The Secret's type, such as `Opaque`.
    pub kind: &'static str,
    /// The Secret's labels.
    pub labels: BTreeMap<String, String>,
    /// The Secret's content.
    pub data: SecretData,
}

/// The names in a workload's pod template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodTemplate {
    /// The names of the containers' ports.
    pub ports: BTreeSet<String>,
    /// The names of the volumes.
    pub volumes: BTreeSet<String>,
}

impl KubeClient {
    /// Returns the content of a Secret; `None` if it does not exist.
    pub fn secret<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Option<SecretData>, DiscoveryFailure>> {
        Box::pin(async move {
            let found = self.api::<Secret>().get_opt(name).await;
            let found = found.map_err(|error| secret_failure(name, &error))?;
            Ok(found.map(|secret| {
                let entries = secret.data.unwrap_or_default().into_iter();
                let text = |bytes: ByteString| String::from_utf8_lossy(&bytes.0).into_owned();
                entries.map(|(key, bytes)| (key, text(bytes))).collect()
            }))
        })
    }

    /// Creates a Secret. Fails if it exists.
    pub fn create_secret(&self, new: NewSecret) -> BoxFuture<'_, Result<(), DiscoveryFailure>> {
        Box::pin(async move {
            let secret = Secret {
                metadata: ObjectMeta {
                    name: Some(new.name.clone()),
                    labels: Some(new.labels),
                    ..ObjectMeta::default()
                },
                type_: Some(new.kind.to_owned()),
                string_data: Some(new.data),
                ..Secret::default()
            };
            let created = self.api().create(&PostParams::default(), &secret).await;
            created.map_err(|error| secret_failure(&new.name, &error))?;
            Ok(())
        })
    }

    /// Replaces some keys of an existing Secret, and keeps everything else.
    pub fn update_secret<'a>(
        &'a self,
        name: &'a str,
        changed: SecretData,
    ) -> BoxFuture<'a, Result<(), DiscoveryFailure>> {
        Box::pin(async move {
            let failed = |error| secret_failure(name, &error);
            let api = self.api::<Secret>();
            let mut secret = api.get(name).await.map_err(failed)?;
            secret.string_data = Some(changed);
            let replaced = api.replace(name, &PostParams::default(), &secret).await;
            replaced.map(drop).map_err(failed)
        })
    }

    /// Returns the pod template of a StatefulSet; `None` if it does not exist or has no pods.
    pub fn template_of_running_set<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Option<PodTemplate>, DiscoveryFailure>> {
        Box::pin(async move {
            let found = self.api::<StatefulSet>().get_opt(name).await;
            let found =
                found.map_err(|error| job_failure(&format!("StatefulSet {name}"), &error))?;
            let has_pods = |set: &StatefulSet| {
                set.status
                    .as_ref()
                    .is_some_and(|status| status.replicas > 0)
            };
            let pod = found
                .filter(has_pods)
                .and_then(|set| set.spec?.template.spec);
            Ok(pod.map(|pod| {
                let containers = pod.containers.into_iter();
                let ports = containers.filter_map(|container| container.ports).flatten();
                let volumes = pod.volumes.into_iter().flatten();
                PodTemplate {
                    ports: ports.filter_map(|port| port.name).collect(),
                    volumes: volumes.map(|volume| volume.name).collect(),
                }
            }))
        })
    }
}

fn secret_failure(name: &str, error: &kube::Error) -> DiscoveryFailure {
    job_failure(&format!("Secret {name}"), error)
}

/// Like [`failure`], whose advice for a missing permission names those of discovery.
fn job_failure(resource: &str, error: &kube::Error) -> DiscoveryFailure {
    let mut failure = failure(resource, error);
    if failure.condition == Condition::Forbidden {
        failure.advice = "allow `create` on secrets, `get` and `update` on the named ones, and `get` on the StatefulSet";
    }
    failure
}
