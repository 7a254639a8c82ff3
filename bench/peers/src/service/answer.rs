//! Response of both servers. The peer's crate has no type that deserializes its responses, so this type is derived from
//! its serializers.

use std::collections::BTreeMap;

use serde::Deserialize;

/// A response in the peer's format. All fields are required and no others are allowed.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Answer {
    /// Matched tokens on the device by instance and rank.
    scores: BTreeMap<u64, BTreeMap<u32, u32>>,
    /// Access counts of the blocks; not recorded by either server.
    frequencies: Vec<usize>,
    instances: BTreeMap<u64, Matched>,
}

/// Matched tokens of one instance.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Matched {
    longest_matched: u32,
    gpu: u32,
    dp: BTreeMap<u32, u32>,
    cpu: u32,
    disk: u32,
}

impl Answer {
    /// Returns the matched tokens of one rank on its device.
    pub(super) fn device(&self, instance: u64, rank: u32) -> u64 {
        let ranks = self.instances.get(&instance).map(|matched| &matched.dp);
        ranks
            .and_then(|ranks| ranks.get(&rank))
            .copied()
            .unwrap_or(0)
            .into()
    }

    /// Returns the matched tokens of the best instance, and the number of instances with a match.
    pub(super) fn best(&self) -> (u32, usize) {
        let longest = self
            .instances
            .values()
            .map(|matched| matched.longest_matched)
            .max();
        (longest.unwrap_or(0), self.instances.len())
    }
}
