//! Determines a pod's role from its command line, or from the labels that existing deployments use.

use std::collections::{BTreeMap, BTreeSet};

use kvindex_core::internal::EngineRole;

use super::engine_pod::EnginePod;
use super::labels::LLM_D_LABEL;

/// The role labels of AIBrix, Kthena and Dynamo. Their values are free-form, so only `prefill` and
/// `decode` are accepted.
const FREE_LABELS: [&str; 3] = [
    "role-name",
    "modelserving.volcano.sh/role",
    "nvidia.com/dynamo-sub-component-type",
];

/// Returns the value of a serving platform's role label. llm-d also uses `decode` for engines that
/// run both prefill and decode, so that value is accepted only if a prefill pod exists for the
/// model of `server`.
pub(super) fn from_platform_labels<'a>(
    label: impl Fn(&str) -> Option<&'a str>,
    server: &EnginePod<'_>,
    stages: &Stages<'_>,
) -> Option<&'a str> {
    let counts = |value: &&str| {
        EngineRole::from_label(Some(value)) != EngineRole::Decode
            || stages.llm_d_prefills.has_one_for(server)
    };
    let is_one_stage = |value: &&str| {
        matches!(
            EngineRole::from_label(Some(value)),
            EngineRole::Prefill | EngineRole::Decode
        )
    };
    let mut free = FREE_LABELS.into_iter().filter_map(&label);
    let llm_d = label(LLM_D_LABEL).filter(counts);
    llm_d.or_else(|| free.find(is_one_stage))
}

/// Derives the role from a pod's command line. vLLM's `kv_producer` and `kv_consumer` may also
/// refer to a KV store, so they count as prefill and decode only if another pod has the opposite
/// role.
pub(super) fn from_flags(pod: &EnginePod<'_>, stages: &Stages<'_>) -> Option<EngineRole> {
    let flags = pod.flags()?;
    let is_paired = stages.producers.has_one_for(pod) && stages.consumers.has_one_for(pod);
    flags.stage.filter(|_| flags.is_sglang || is_paired)
}

/// The models that have prefill-only or decode-only pods.
#[derive(Debug)]
pub(super) struct Stages<'a> {
    llm_d_prefills: PodModels<'a>,
    producers: PodModels<'a>,
    consumers: PodModels<'a>,
}

impl<'a> Stages<'a> {
    pub(super) fn new(pods: &[EnginePod<'a>]) -> Self {
        let with_stage = |role| {
            PodModels::new(pods, |pod| {
                pod.flags().and_then(|flags| flags.stage) == Some(role)
            })
        };
        Self {
            llm_d_prefills: PodModels::new(pods, |pod| {
                EngineRole::from_label(pod.label(LLM_D_LABEL)) == EngineRole::Prefill
            }),
            producers: with_stage(EngineRole::Prefill),
            consumers: with_stage(EngineRole::Decode),
        }
    }
}

/// The models of a set of pods, grouped by namespace. A model is `None` if its name is unknown.
#[derive(Debug)]
struct PodModels<'a>(BTreeMap<&'a str, BTreeSet<Option<&'a str>>>);

impl<'a> PodModels<'a> {
    fn new(pods: &[EnginePod<'a>], counts: impl Fn(&EnginePod<'a>) -> bool) -> Self {
        let mut models: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for pod in pods.iter().filter(|pod| counts(pod)) {
            models
                .entry(pod.pod.name.namespace.as_str())
                .or_default()
                .insert(model_by_flags(pod));
        }
        Self(models)
    }

    /// Returns whether the set contains a pod in the namespace of `pod` that may serve the same
    /// model.
    fn has_one_for(&self, pod: &EnginePod<'_>) -> bool {
        let Some(models) = self.0.get(pod.pod.name.namespace.as_str()) else {
            return false;
        };
        model_by_flags(pod).is_none_or(|name| {
            models
                .iter()
                .any(|model| model.is_none_or(|model| model == name))
        })
    }
}

fn model_by_flags<'a>(pod: &EnginePod<'a>) -> Option<&'a str> {
    pod.flags()?.names.first().map(String::as_str)
}
