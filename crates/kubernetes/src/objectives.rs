//! Watches the `InferenceObjective`s of a pool, which give requests their priorities.

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::core::{Selector, SelectorExt};
use kube::runtime::WatchStreamExt;
use kube::runtime::reflector::Store;
use kube::runtime::reflector::store::Writer;
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client, ResourceExt};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

type Labels = BTreeMap<String, String>;

/// The API groups and versions that define `InferenceObjective`. If two objectives share a name,
/// the later entry wins. llm-d does not convert between its versions, so each may hide the other's
/// fields.
const VERSIONS: [(&str, &str); 3] = [
    ("inference.networking.x-k8s.io", "v1alpha2"),
    ("llm-d.ai", "v1alpha2"),
    ("llm-d.ai", "v1"),
];

/// Calls `update` with the priority of each of the pool's objectives after every change. Runs
/// forever. `pool_labels` yields `None` while the pool does not exist.
pub(super) async fn watch(
    client: &Client,
    namespace: &str,
    pool: &str,
    mut pool_labels: BoxStream<'_, Option<Labels>>,
    update: &(dyn Fn(BTreeMap<String, i32>) + Sync),
) {
    let mut stores = Vec::new();
    let mut watches = Vec::new();
    for (group, version) in VERSIONS {
        let gvk = GroupVersionKind::gvk(group, version, "InferenceObjective");
        let kind = ApiResource::from_gvk(&gvk);
        let api = Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &kind);
        let writer = Writer::<DynamicObject>::new(kind);
        stores.push(writer.as_reader());
        let events = watcher::watcher(api, watcher::Config::default()).default_backoff();
        watches.push(events.reflect(writer).boxed());
    }
    let mut events = stream::select_all(watches);
    let mut labels = None;
    loop {
        tokio::select! {
            Some(changed) = pool_labels.next() => labels = changed,
            Some(event) = events.next() => if !is_change(event, pool) {
                continue;
            },
            else => return,
        }
        let mut priorities = BTreeMap::new();
        for objective in stores.iter().flat_map(Store::state) {
            let spec = &objective.data["spec"];
            if applies_to(spec, pool, labels.as_ref())
                && let Ok(priority) = i32::deserialize(&spec["priority"])
            {
                priorities.insert(objective.name_any(), priority);
            }
        }
        update(priorities);
    }
}

/// Returns true if an event completes a change of the objectives, and logs a failure.
fn is_change(event: watcher::Result<Event<DynamicObject>>, pool: &str) -> bool {
    match event {
        Ok(Event::Init | Event::InitApply(_)) => false,
        Ok(_) => true,
        // `InferenceObjective` is not installed in this version.
        Err(watcher::Error::InitialListFailed(kube::Error::Api(status))) if status.code == 404 => {
            false
        }
        Err(error) => {
            tracing::warn!(
                pool,
                %error,
                "cannot watch InferenceObjectives; keeping the known priorities and retrying"
            );
            false
        }
    }
}

/// Returns true if an objective names the pool, or selects it by its labels.
fn applies_to(spec: &Value, pool: &str, pool_labels: Option<&Labels>) -> bool {
    let listed = spec["poolRefs"].as_array().into_iter().flatten();
    let mut references = listed.chain([&spec["poolRef"]]);
    if references.any(|reference| reference["name"] == pool) {
        return true;
    }
    let (Ok(selector), Some(labels)) = (
        LabelSelector::deserialize(&spec["poolSelector"]),
        pool_labels,
    ) else {
        return false;
    };
    Selector::try_from(selector)
        .is_ok_and(|selector| !selector.selects_all() && selector.matches(labels))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn objective_applies_by_name_list_or_selector() {
        let labels = Labels::from([("tier".into(), "shared".into())]);
        let among = |values| json!([{"key": "tier", "operator": "In", "values": values}]);
        for (spec, applies) in [
            (json!({"poolRef": {"name": "llama"}}), true),
            (json!({"poolRef": {"name": "qwen"}}), false),
            (
                json!({"poolRefs": [{"name": "qwen"}, {"name": "llama"}]}),
                true,
            ),
            (json!({"poolRefs": [{"name": "qwen"}]}), false),
            (
                json!({"poolSelector": {"matchLabels": {"tier": "shared"}}}),
                true,
            ),
            (
                json!({"poolSelector": {"matchLabels": {"tier": "own"}}}),
                false,
            ),
            (
                json!({"poolSelector": {"matchExpressions": among(["own", "shared"])}}),
                true,
            ),
            (
                json!({"poolSelector": {"matchExpressions": among(["own", "spare"])}}),
                false,
            ),
            (json!({"poolSelector": {}}), false),
            (json!({}), false),
        ] {
            assert_eq!(applies_to(&spec, "llama", Some(&labels)), applies, "{spec}");
        }
        let absent = json!([{"key": "tier", "operator": "DoesNotExist"}]);
        let spec = json!({"poolSelector": {"matchExpressions": absent}});
        assert!(!applies_to(&spec, "llama", None), "the pool does not exist");
    }
}
