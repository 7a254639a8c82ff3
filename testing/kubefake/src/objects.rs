//! The supported kinds, object keys, and common metadata.

use jiff::Timestamp;
use serde_json::{Value, json};
use std::sync::atomic::{AtomicU64, Ordering};
use strum::VariantArray;

/// Name of the default node of pods.
pub const NODE: &str = "fake-node";

/// A kind of object.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "lowercase")]
pub enum Resource {
    /// `v1` Pods.
    Pods,
    /// `v1` Services.
    Services,
    /// `discovery.k8s.io/v1` EndpointSlices.
    EndpointSlices,
    /// `inference.networking.k8s.io/v1` InferencePools.
    InferencePools,
    /// `inference.networking.x-k8s.io/v1alpha2` InferenceObjectives.
    InferenceObjectives,
}

impl Resource {
    pub(crate) fn plural(self) -> &'static str {
        self.into()
    }

    pub(crate) fn kind(self) -> &'static str {
        match self {
            Self::Pods => "Pod",
            Self::Services => "Service",
            Self::EndpointSlices => "EndpointSlice",
            Self::InferencePools => "InferencePool",
            Self::InferenceObjectives => "InferenceObjective",
        }
    }

    pub(crate) fn short_names(self) -> &'static [&'static str] {
        match self {
            Self::Pods => &["po"],
            Self::Services => &["svc"],
            Self::EndpointSlices | Self::InferenceObjectives => &[],
            Self::InferencePools => &["infpool"],
        }
    }

    pub(crate) fn group(self) -> &'static str {
        match self {
            Self::Pods | Self::Services => "",
            Self::EndpointSlices => "discovery.k8s.io",
            Self::InferencePools => "inference.networking.k8s.io",
            Self::InferenceObjectives => "inference.networking.x-k8s.io",
        }
    }

    pub(crate) fn api_version(self) -> &'static str {
        match self {
            Self::Pods | Self::Services => "v1",
            Self::EndpointSlices => "discovery.k8s.io/v1",
            Self::InferencePools => "inference.networking.k8s.io/v1",
            Self::InferenceObjectives => "inference.networking.x-k8s.io/v1alpha2",
        }
    }

    pub(crate) fn from_names(group: &str, plural: &str) -> Option<Self> {
        Self::VARIANTS
            .iter()
            .copied()
            .find(|resource| resource.group() == group && resource.plural() == plural)
    }
}

/// Identifies an object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The object's kind.
    pub resource: Resource,
    /// The object's namespace.
    pub namespace: String,
    /// The object's name.
    pub name: String,
}

impl Key {
    /// Creates a key.
    #[must_use]
    pub fn new(resource: Resource, namespace: &str, name: &str) -> Self {
        Self {
            resource,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }
}

/// Returns the string at a JSON pointer, or an empty one if there is none.
pub(crate) fn text<'a>(object: &'a Value, path: &str) -> &'a str {
    object
        .pointer(path)
        .and_then(Value::as_str)
        .unwrap_or_default()
}

/// Returns the current time in the format of Kubernetes.
pub(crate) fn now() -> String {
    time_in(0)
}

/// Returns the time `seconds` from now in the format of Kubernetes.
pub(crate) fn time_in(seconds: u64) -> String {
    let later = Timestamp::now().checked_add(std::time::Duration::from_secs(seconds));
    let time = later.unwrap_or(Timestamp::MAX);
    time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Returns a UID that is unique in this process and across runs.
pub(crate) fn uid() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let run = u128::try_from(Timestamp::now().as_nanosecond()).unwrap_or(0) >> 20;
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    format!(
        "{:08x}-{:04x}-4000-8000-{number:012x}",
        run as u32,
        (run >> 32) as u16
    )
}

/// Sets metadata fields.
pub(crate) fn stamp(object: &mut Value, fields: &[(&str, Value)]) {
    if !object["metadata"].is_object() {
        object["metadata"] = json!({});
    }
    for (field, value) in fields {
        object["metadata"][*field] = value.clone();
    }
}
