//! Access to the Kubernetes API. Discovery's other modules do not use its client or types.

mod client;
mod convert;
#[cfg(test)]
mod deployments_test;
mod kubeconfig;
mod model_files;
mod secrets;
mod survey;
mod watch;

pub use client::{KubeClient, connect};
pub use secrets::{NewSecret, PodTemplate, SecretData};
pub(crate) use survey::{Labels, list_all, pods_with_label, sample_labels};
pub use watch::{KubeWatches, watch};
