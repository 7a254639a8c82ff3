//! The selectable policies.

use serde::{Deserialize, Serialize};
use std::str::FromStr;

/// How an engine is chosen. Only [`Policy::Cost`] holds requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Policy {
    /// By cached prefix and load.
    #[default]
    Cost,
    /// Any engine, or any pair of a prefill-decode group. A baseline for measurements.
    Random,
    /// Each prefill-decode group gets a range of prompt lengths, in the order of the groups' names: the last one gets
    /// the longest prompts. Within the group, the cost decides.
    LengthBuckets,
}

impl Policy {
    /// All policies.
    pub const ALL: [Self; 3] = [Self::Cost, Self::Random, Self::LengthBuckets];

    /// Returns its name in calls and flags.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Cost => "cost",
            Self::Random => "random",
            Self::LengthBuckets => "length_buckets",
        }
    }
}

impl FromStr for Policy {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let known = Self::ALL.into_iter().find(|policy| policy.name() == name);
        known.ok_or_else(|| format!("must be one of {}", Self::ALL.map(Self::name).join(", ")))
    }
}
