//! The selectable policies.

use serde::{Deserialize, Serialize};
use strum::VariantArray;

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
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case", parse_err_ty = String, parse_err_fn = unknown_policy)]
pub enum Policy {
    /// By cached prefix and load.
    #[default]
    Cost,
    /// Any engine, or any pair of a prefill-decode group. A baseline for measurements.
    Random,
    /// Each engine in turn, or each pair of a prefill-decode group. A baseline for measurements.
    RoundRobin,
    /// Each prefill-decode group gets a range of prompt lengths, in the order of the groups' names: the last one gets
    /// the longest prompts. Within the group, the cost decides.
    LengthBuckets,
}

impl Policy {
    /// Returns its name in calls and flags.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

fn unknown_policy(_name: &str) -> String {
    let names = Vec::from_iter(Policy::VARIANTS.iter().map(|policy| policy.name()));
    format!("must be one of {}", names.join(", "))
}
