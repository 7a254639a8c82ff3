//! A JSON object with ordered entries, best first, because some clients use the first one.

use serde::{Serialize, Serializer};

/// Unique names with values.
#[derive(Debug, PartialEq)]
pub(super) struct OrderedMap<V>(pub(super) Vec<(String, V)>);

impl<V: Serialize> Serialize for OrderedMap<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}

/// Keeps the first entry of each name, in the original order.
pub(super) fn dedup_by_name<V>(entries: impl IntoIterator<Item = (String, V)>) -> Vec<(String, V)> {
    let mut seen = std::collections::HashSet::new();
    entries.into_iter().filter(|(name, _)| seen.insert(name.clone())).collect()
}
