//! Access to the Kubernetes API. No other module uses its client or types.

mod client;
mod convert;
mod survey;
mod watch;

pub(crate) use client::{KubeClient, connect};
pub(crate) use survey::{Labels, list_all, sample_labels};
pub(crate) use watch::{KubeWatches, watch};
