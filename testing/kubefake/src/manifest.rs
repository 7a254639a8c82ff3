//! Manifests: YAML files with pods and services, in the format of kubectl.

use anyhow::{Context, bail};
use serde_json::Value;
use std::collections::BTreeMap;
use strum::VariantArray;

use crate::labels;
use crate::objects::{Key, Resource, text};

/// The objects of a file.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Manifest {
    objects: BTreeMap<Key, Value>,
}

impl Manifest {
    /// Parses one or more YAML documents. The items of a `List` become separate objects.
    /// `namespace` is the default namespace.
    ///
    /// # Errors
    /// If the text is not valid YAML, or an object has an unsupported kind, no name, an invalid
    /// label, or is defined twice.
    pub fn parse(text_of_file: &str, namespace: &str) -> anyhow::Result<Self> {
        let documents: Vec<Value> =
            serde_saphyr::from_multiple(text_of_file).context("invalid YAML")?;
        let mut objects = BTreeMap::new();
        for document in documents.into_iter().filter(|document| !document.is_null()) {
            let items = match (
                text(&document, "/kind"),
                document.get("items").and_then(Value::as_array),
            ) {
                ("List", Some(items)) => items.clone(),
                _ => vec![document],
            };
            for item in items {
                let key = key(&item, namespace)?;
                let name = format!("{}/{}", key.namespace, key.name);
                if let Err(refusal) = labels::check(&item) {
                    bail!("{name}: {refusal}");
                }
                if objects.insert(key, item).is_some() {
                    bail!("{name} is defined twice");
                }
            }
        }
        Ok(Self { objects })
    }

    pub(crate) fn objects(&self) -> impl Iterator<Item = (&Key, &Value)> {
        self.objects.iter()
    }

    pub(crate) fn has(&self, key: &Key) -> bool {
        self.objects.contains_key(key)
    }

    /// Returns the number of objects.
    #[must_use]
    pub fn len(&self) -> usize {
        self.objects.len()
    }

    /// Returns true if there are no objects.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }
}

fn key(object: &Value, namespace: &str) -> anyhow::Result<Key> {
    let kind = text(object, "/kind");
    let name = text(object, "/metadata/name");
    let Some(resource) = Resource::VARIANTS
        .iter()
        .copied()
        .find(|resource| resource.kind() == kind)
    else {
        bail!(
            "{kind:?} {name:?}: only Pod, Service, EndpointSlice, InferencePool and InferenceObjective are served"
        );
    };
    if name.is_empty() {
        bail!("a {kind} has no metadata.name");
    }
    let own = text(object, "/metadata/namespace");
    Ok(Key::new(
        resource,
        if own.is_empty() { namespace } else { own },
        name,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_and_lists_are_parsed_and_errors_reported() {
        let text = "kind: Pod\nmetadata: {name: a}\n---\nkind: List\nitems:\n- kind: Service\n  metadata: {name: s, \
                    namespace: other}\n";
        let manifest = Manifest::parse(text, "ns").unwrap();
        let keys: Vec<String> = manifest
            .objects()
            .map(|(key, _)| format!("{}/{}", key.namespace, key.name))
            .collect();
        assert_eq!(keys, ["ns/a", "other/s"]);
        for (text, part) in [
            ("kind: Deployment\nmetadata: {name: d}", "only Pod"),
            ("kind: Pod", "no metadata.name"),
            (
                "kind: Pod\nmetadata: {name: a}\n---\nkind: Pod\nmetadata: {name: a}",
                "twice",
            ),
            (
                "kind: Pod\nmetadata: {name: a, labels: {model: Qwen/Qwen3-8B}}",
                "\"Qwen/Qwen3-8B\"",
            ),
            (
                "kind: Pod\nmetadata: {name: a, labels: {dpSize: 2}}",
                "put it in quotes",
            ),
            ("a: [", "invalid YAML"),
        ] {
            let error = format!("{:#}", Manifest::parse(text, "ns").unwrap_err());
            assert!(error.contains(part), "{text:?}: {error}");
        }
    }
}
