//! For a selector term that matches nothing, finds similar existing labels: other values of its
//! key, or the most similar key.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::selector::{LabelCondition, Selector};

/// Minimum Jaro-Winkler similarity at which another key is suggested.
const MIN_SIMILARITY: f64 = 0.8;
/// Maximum values or keys that are listed.
const MAX_SHOWN: usize = 5;

/// A term of a selector, with its matches or similar labels.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NearTerm {
    /// The term as text.
    pub term: String,
    /// Number of objects that pass the term.
    pub matching: usize,
    /// Similar existing labels as text; empty if any object passes the term.
    pub hint: String,
}

/// Compares each term of a selector with the labels of all objects.
#[must_use]
pub(crate) fn nearest(selector: &Selector, all: &[&BTreeMap<String, String>]) -> Vec<NearTerm> {
    let mut values: BTreeMap<&str, BTreeMap<&str, usize>> = BTreeMap::new();
    for (key, value) in all.iter().flat_map(|labels| labels.iter()) {
        *values.entry(key).or_default().entry(value).or_default() += 1;
    }
    let near = |term: &crate::selector::Term| {
        let matching = all.iter().filter(|labels| term.matches(labels)).count();
        let hint = if matching > 0 {
            String::new()
        } else {
            suggest(&term.key, &term.test, &values)
        };
        NearTerm {
            term: term.to_string(),
            matching,
            hint,
        }
    };
    selector.terms().iter().map(near).collect()
}

fn suggest(
    key: &str,
    test: &LabelCondition,
    values: &BTreeMap<&str, BTreeMap<&str, usize>>,
) -> String {
    if values.is_empty() {
        return "found no labels".into();
    }
    if let Some(existing) = values.get(key) {
        let wanted = match test {
            LabelCondition::In(wanted) => wanted.iter().next().map_or("", String::as_str),
            _ => "",
        };
        let mut existing: Vec<(&str, usize)> = existing
            .iter()
            .map(|(value, count)| (*value, *count))
            .collect();
        let similarity = |value: &str| strsim::jaro_winkler(value, wanted);
        existing.sort_by(|a, b| {
            similarity(b.0)
                .total_cmp(&similarity(a.0))
                .then(b.1.cmp(&a.1))
        });
        let more = existing.len().saturating_sub(MAX_SHOWN);
        let mut shown: Vec<String> = existing
            .iter()
            .take(MAX_SHOWN)
            .map(|(value, count)| format!("{key}={value} ({count})"))
            .collect();
        if more > 0 {
            shown.push(format!("{more} more values"));
        }
        return format!("found {}", shown.join(", "));
    }
    // Ignore the key's prefix, because deployments use the same names with different prefixes.
    let name = |key: &str| key.rsplit('/').next().unwrap_or(key).to_ascii_lowercase();
    let similarity = |known: &str| strsim::jaro_winkler(&name(known), &name(key));
    let candidates = values
        .keys()
        .filter(|known| similarity(known) >= MIN_SIMILARITY);
    match candidates.max_by(|a, b| similarity(a).total_cmp(&similarity(b))) {
        Some(known) => {
            let shown = values
                .get(known)
                .and_then(|values| values.keys().next())
                .unwrap_or(&"");
            format!("no label {key}; did you mean {known} (such as {known}={shown})?")
        }
        None => {
            let keys: Vec<&str> = values.keys().copied().take(MAX_SHOWN).collect();
            format!("no label {key} or a similar one; found {}", keys.join(", "))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn suggestions(selector: &str, pods: &[&[(&str, &str)]]) -> Vec<(usize, String)> {
        let pods: Vec<BTreeMap<String, String>> = pods
            .iter()
            .map(|labels| {
                labels
                    .iter()
                    .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                    .collect()
            })
            .collect();
        let near = nearest(&selector.parse().unwrap(), &pods.iter().collect::<Vec<_>>());
        near.into_iter()
            .map(|term| (term.matching, term.hint))
            .collect()
    }

    #[test]
    fn wrong_value_lists_existing_values_by_similarity() {
        let pods: [&[(&str, &str)]; 3] = [
            &[("app", "proxy")],
            &[("app", "vllm-prefill")],
            &[("app", "proxy")],
        ];
        let near = suggestions("app=vllm", &pods);
        assert_eq!(
            near,
            [(0, "found app=vllm-prefill (1), app=proxy (2)".into())]
        );
    }

    #[test]
    fn wrong_key_suggests_the_most_similar_key() {
        let pods: [&[(&str, &str)]; 1] = [&[("openfuyao.com/pdRole", "prefill"), ("app", "vllm")]];
        let near = suggestions("openfuyao.com/pdrole=prefill,app=vllm", &pods);
        assert_eq!(near[0].0, 0);
        assert!(
            near[0].1.contains(
                "did you mean openfuyao.com/pdRole (such as openfuyao.com/pdRole=prefill)?"
            ),
            "{near:?}"
        );
        assert_eq!(near[1], (1, String::new()));
        let near = suggestions("quite-different", &pods);
        assert!(
            near[0].1.ends_with("found app, openfuyao.com/pdRole"),
            "{near:?}"
        );
        assert_eq!(suggestions("app=x", &[])[0].1, "found no labels");
    }
}
