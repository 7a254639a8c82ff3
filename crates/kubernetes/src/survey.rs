//! Explains what discovery finds in a cluster: the verdict on every pod and, for each selector term
//! that matches nothing, similar existing labels. Needs no running node.

use futures_util::future::BoxFuture;
use std::fmt::Write;

use kvindex_core::command::GapPolicy;
use serde::Serialize;

use super::api::{self, Labels};
use super::condition::{Condition, DiscoveryFailure};
use super::engines::evaluate;
use super::facts::KnownFacts;
use super::nearest::{NearTerm, nearest};
use super::verdict::{PodReport, Selection};
use crate::config::DiscoveryConfig;
use crate::selector::Selector;

/// A note for the user on what a running kvindex node does if its discovery settings match no
/// engine.
pub const NO_ENGINES_NOTE: &str = "a node also asks the pods that --explain names; if none is an engine, it keeps its workers for one \
     discovery.resync, then unregisters them";

/// The pods of a cluster with discovery's verdicts, and its labels compared with the selectors.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Survey {
    /// URL of the API server.
    pub server: String,
    /// Version of the API server, such as `v1.36.2`.
    pub api_version: String,
    /// Searched namespace; `*` for all.
    pub namespace: String,
    /// Numbers of pods and Services that the selectors match.
    pub selection: Selection,
    /// All pods of the namespace, with verdicts.
    pub pods: Vec<PodReport>,
    /// Terms of the pod selector, compared with the pods' labels.
    pub pod_terms: Vec<NearTerm>,
    /// Terms of the service selector, compared with the Services' labels.
    pub service_terms: Vec<NearTerm>,
}

/// Error of [`survey`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}\n{advice}")]
pub struct SurveyError {
    /// Kind of the failure.
    pub condition: Condition,
    /// Cause.
    pub message: String,
    /// Remedy.
    pub advice: &'static str,
}

impl From<DiscoveryFailure> for SurveyError {
    fn from(failure: DiscoveryFailure) -> Self {
        let DiscoveryFailure {
            condition,
            message,
            advice,
        } = failure;
        Self {
            condition,
            message,
            advice,
        }
    }
}

/// Reads the pods of the configured cluster and evaluates them as discovery does.
///
/// # Errors
/// Returns an error if no cluster is configured, or if the API server does not respond or denies
/// access.
pub fn survey(config: &DiscoveryConfig) -> BoxFuture<'_, Result<Survey, SurveyError>> {
    Box::pin(async move {
        let connection = api::connect(config).await?;
        let (objects, services) = api::list_all(&connection, config).await?;
        let found = evaluate(&objects, &KnownFacts::new(), config, GapPolicy::default());
        let pods: Vec<&Labels> = objects.pods.iter().map(|pod| &pod.labels).collect();
        Ok(Survey {
            server: connection.server.clone(),
            api_version: connection.version().await?,
            namespace: connection.namespace().to_owned(),
            selection: found.selection,
            pods: found.pods,
            pod_terms: terms(config.pod_selector.as_ref(), &pods),
            service_terms: terms(
                config.service_selector.as_ref(),
                &services.iter().collect::<Vec<_>>(),
            ),
        })
    })
}

fn terms(selector: Option<&Selector>, labels: &[&Labels]) -> Vec<NearTerm> {
    selector
        .map(|selector| nearest(selector, labels))
        .unwrap_or_default()
}

/// Returns the same text as [`Survey::nearest_text`], based on the labels of one page of pods and
/// Services.
pub fn nearest_labels(config: &DiscoveryConfig) -> BoxFuture<'_, Result<String, DiscoveryFailure>> {
    Box::pin(async move {
        let connection = api::connect(config).await?;
        let (pods, services) = api::sample_labels(&connection, config).await?;
        let pods: Vec<_> = pods.iter().collect();
        let services: Vec<_> = services.iter().collect();
        let pod_terms = terms(config.pod_selector.as_ref(), &pods);
        let service_terms = terms(config.service_selector.as_ref(), &services);
        Ok(format_suggestions(&pod_terms, &service_terms, pods.len()))
    })
}

fn format_suggestions(
    pod_terms: &[NearTerm],
    service_terms: &[NearTerm],
    pod_count: usize,
) -> String {
    let mut text = String::new();
    for (kind, terms) in [("pod", pod_terms), ("Service", service_terms)] {
        for term in terms.iter().filter(|term| term.matching == 0) {
            let _ = write!(text, "; {} ({kind}): {}", term.term, term.hint);
        }
    }
    if pod_count == 0 {
        text.push_str("; the namespace has no pods: check discovery.namespace");
    }
    text
}

impl Survey {
    /// Returns the selector terms without matches, each with similar existing labels, to be
    /// appended to a sentence.
    #[must_use]
    pub fn nearest_text(&self) -> String {
        format_suggestions(&self.pod_terms, &self.service_terms, self.selection.pods)
    }
}
