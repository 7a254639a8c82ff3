//! Verdicts on pods: whether each one is an engine, and if not, why. Reasons are available as text
//! and as fields.

use kvindex_engines::workers::WorkerDefinition;
use serde::Serialize;

use super::objects::Pod;

/// A pod with discovery's verdict.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PodReport {
    /// Namespace and name, separated by a slash.
    pub pod: String,
    /// Whether the pod is an engine, and if not, why.
    #[serde(flatten)]
    pub verdict: Verdict,
    /// Whether the pod selector matches the pod.
    pub by_pod_selector: bool,
    /// Names of the selected Services that route to the pod.
    pub services: Vec<String>,
    /// The engine's role; empty if the pod is not an engine.
    pub role: String,
    /// Whether the pod is ready.
    pub ready: bool,
    /// The data-parallel ranks of the pod's worker.
    pub ranks: Vec<u32>,
    /// Event endpoints of the ranks that publish.
    pub streams: Vec<String>,
    /// Unusual settings that do not prevent discovery.
    pub notes: Vec<String>,
}

/// Whether a pod is an engine, and if not, why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, strum::EnumDiscriminants)]
#[strum_discriminants(
    name(VerdictKind),
    doc = "A [`Verdict`] without its details.",
    derive(strum::IntoStaticStr, strum::VariantArray),
    strum(serialize_all = "snake_case")
)]
#[serde(tag = "verdict", rename_all = "snake_case")]
pub enum Verdict {
    /// The pod is an engine.
    Engine {
        /// Id of the engine's worker.
        worker: String,
    },
    /// No selector matches the pod.
    NotSelected {
        /// Selector terms that the pod fails.
        failed: Vec<String>,
    },
    /// The pod is selected, but nothing shows that it runs an engine.
    NoEngine {
        /// What the pod runs, or the setting to change.
        reason: String,
    },
    /// The pod is a part of another pod's engine, and needs no worker of its own. This is not an
    /// error.
    Part {
        /// The part that the pod runs.
        reason: String,
    },
    /// The pod is the proxy that forwards requests to the prefill and decode engines of a P/D
    /// group.
    Proxy {
        /// A sentence that names the P/D group.
        reason: String,
    },
    /// The pod is selected but not running yet.
    NotYet {
        /// What the pod is waiting for.
        reason: String,
    },
    /// The pod is being deleted or has ended.
    Gone {
        /// Deletion, or the phase in which the pod ended.
        reason: String,
    },
    /// The pod's labels, ports or command line contain an invalid value.
    Refused {
        /// The invalid value, and what is accepted.
        reason: String,
    },
}

impl PodReport {
    pub(super) fn for_pod(pod: &Pod) -> Self {
        Self {
            pod: pod.name.to_string(),
            verdict: Verdict::NotSelected { failed: Vec::new() },
            by_pod_selector: false,
            services: Vec::new(),
            role: String::new(),
            ready: pod.ready,
            ranks: Vec::new(),
            streams: Vec::new(),
            notes: Vec::new(),
        }
    }

    /// Copies the role, ranks and event endpoints of the pod's worker into the report.
    pub(super) fn describe(&mut self, worker: &WorkerDefinition) {
        self.role = worker.spec.role.clone().unwrap_or_default();
        self.ranks = worker.ranks().into_iter().map(|rank| rank.0).collect();
        self.streams = worker
            .streams
            .iter()
            .map(|stream| stream.endpoint.clone())
            .collect();
    }

    /// Returns whether a selector matches the pod.
    #[must_use]
    pub fn is_selected(&self) -> bool {
        self.by_pod_selector || !self.services.is_empty()
    }

    /// Returns whether the pod is an engine.
    #[must_use]
    pub fn is_engine(&self) -> bool {
        matches!(self.verdict, Verdict::Engine { .. })
    }

    /// Returns the pod's namespace.
    pub fn namespace(&self) -> &str {
        self.pod.split('/').next().unwrap_or_default()
    }
}

impl Verdict {
    /// Returns the verdict's name in metrics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        VerdictKind::from(self).into()
    }

    /// Returns the reason as text; for an engine, the worker's id.
    #[must_use]
    pub fn reason(&self) -> String {
        match self {
            Self::Engine { worker } => worker.clone(),
            Self::NotSelected { failed } => failed.join("; "),
            Self::NoEngine { reason }
            | Self::Part { reason }
            | Self::Proxy { reason }
            | Self::NotYet { reason }
            | Self::Gone { reason }
            | Self::Refused { reason } => reason.clone(),
        }
    }
}

/// Numbers of pods and Services that the selectors match.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Selection {
    /// The pod selector; `None` if it is not set.
    pub pod_selector: Option<String>,
    /// The service selector; `None` if it is not set.
    pub service_selector: Option<String>,
    /// Pods that were read.
    pub pods: usize,
    /// Pods that a selector matches.
    pub selected: usize,
    /// Engines among them.
    pub engines: usize,
    /// Selected pods that may become engines once they run.
    pub starting: usize,
    /// Selected pods that are being deleted or have ended.
    pub ended: usize,
    /// Services that the service selector matches.
    pub services: Vec<ServiceReport>,
}

/// A selected Service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ServiceReport {
    /// Namespace and name, separated by a slash.
    pub service: String,
    /// Pods to which the Service routes.
    pub pods: usize,
    /// Engines among them.
    pub engines: usize,
    /// Endpoints of the Service that are not pods.
    pub others: usize,
}

impl Selection {
    /// Returns why the settings find no engine and how to correct them. Returns `None` if they find
    /// engines, or if the selected pods are starting or ending.
    #[must_use]
    pub fn no_engines_reason(&self) -> Option<String> {
        let all_ended = self.selected > 0 && self.selected == self.ended;
        if self.engines + self.starting > 0 || all_ended {
            return None;
        }
        if self.selected > 0 {
            let proxies: Vec<&str> = self
                .services
                .iter()
                .filter(|s| s.pods > 0)
                .map(|s| s.service.as_str())
                .collect();
            let only_services = self.pod_selector.is_none() && !proxies.is_empty();
            return Some(if only_services {
                format!(
                    "Service {} selects {} pods, but none is an engine; in prefill-decode mode a Service often selects \
                     only the proxy: set discovery.pod_selector",
                    proxies.join(", "),
                    self.selected
                )
            } else {
                format!("{} pods are selected, but none is an engine", self.selected)
            });
        }
        let mut parts = Vec::new();
        if let Some(selector) = &self.pod_selector {
            parts.push(format!("no pod matches {selector}"));
        }
        if let Some(selector) = &self.service_selector {
            let empty: Vec<&str> = self.services.iter().map(|s| s.service.as_str()).collect();
            parts.push(if empty.is_empty() {
                format!("no Service matches {selector}")
            } else {
                format!("no pod is selected by Service {}", empty.join(", "))
            });
        }
        Some(parts.join("; "))
    }
}
