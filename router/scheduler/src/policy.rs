//! The selectable policies.

use serde::{Deserialize, Serialize};
use std::fmt;

/// How an engine is chosen. Requests wait in the queue only with [`Policy::Cost`].
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    strum::EnumString,
    strum::IntoStaticStr,
)]
#[cfg_attr(test, derive(strum::VariantArray))]
#[strum(serialize_all = "snake_case", parse_err_ty = UnknownPolicy, parse_err_fn = unknown_policy)]
pub enum Policy {
    /// Chooses by cached prefix and load.
    #[default]
    Cost,
    /// Chooses a random engine, or a random pair of a P/D group. A baseline for measurements.
    Random,
    /// Chooses each engine in turn, or each pair of a P/D group. A baseline for measurements.
    RoundRobin,
    /// Each P/D group gets a range of prompt lengths, in the order of the groups' names: the last
    /// one gets the longest prompts. Within the group, the cost decides.
    LengthBuckets,
}

impl Policy {
    /// All policies, in the order of their declaration.
    pub const ALL: &[Self] = &[
        Self::Cost,
        Self::Random,
        Self::RoundRobin,
        Self::LengthBuckets,
    ];

    /// Returns the policy's name in API calls and flags.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The error returned when a name does not match any [`Policy`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnknownPolicy;

impl fmt::Display for UnknownPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = Policy::ALL.iter().map(|policy| policy.name()).collect();
        write!(f, "must be one of {}", names.join(", "))
    }
}

impl std::error::Error for UnknownPolicy {}

fn unknown_policy(_name: &str) -> UnknownPolicy {
    UnknownPolicy
}

#[cfg(test)]
mod tests {
    use super::*;
    use strum::VariantArray;

    #[test]
    fn list_has_every_variant_in_order() {
        assert_eq!(Policy::ALL, Policy::VARIANTS);
    }
}
