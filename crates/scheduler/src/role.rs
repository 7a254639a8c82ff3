//! The part of a request that an engine handles.

use serde::{Deserialize, Serialize};

/// The part of a request that an engine handles.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
pub enum Role {
    /// All of it.
    #[default]
    Aggregate,
    /// Computing the prompt.
    Prefill,
    /// Generating the response.
    Decode,
}

impl Role {
    /// Returns the role for a worker's or a pod's label. Unknown labels mean [`Role::Aggregate`].
    #[must_use]
    pub fn of_label(label: Option<&str>) -> Self {
        match label {
            Some("prefill" | "encode-prefill") => Self::Prefill,
            Some("decode") => Self::Decode,
            _ => Self::Aggregate,
        }
    }

    /// Returns its label.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}
