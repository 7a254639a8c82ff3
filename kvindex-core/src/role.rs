//! The part of a request that an engine handles.

use serde::{Deserialize, Serialize};

const SPELLINGS: [(&str, EngineRole); 11] = [
    ("", EngineRole::Aggregate),
    ("aggregate", EngineRole::Aggregate),
    ("prefill", EngineRole::Prefill),
    ("decode", EngineRole::Decode),
    ("encode", EngineRole::Encode),
    ("aggregated", EngineRole::Aggregate),
    // Old Helm charts of InferNex have this typo.
    ("aggreagted", EngineRole::Aggregate),
    ("both", EngineRole::Aggregate),
    ("prefill-decode", EngineRole::Aggregate),
    ("encode-prefill-decode", EngineRole::Aggregate),
    ("encode-prefill", EngineRole::Prefill),
];

/// The part of a request that an engine handles.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
pub enum EngineRole {
    /// Both prefill and decode.
    #[default]
    Aggregate,
    /// Computing the prompt.
    Prefill,
    /// Generating the response.
    Decode,
    /// Encoding images for other engines, as in llm-d. Such an engine is never chosen.
    Encode,
}

impl EngineRole {
    /// Reads the role of a worker or the label of a pod, in the spellings of llm-d and InferNex and
    /// in any letter case. No label means [`EngineRole::Aggregate`]. Returns `None` for an unknown
    /// word, such as `proxy`.
    #[must_use]
    pub fn parse(label: Option<&str>) -> Option<Self> {
        let label = label.unwrap_or_default().trim();
        let mut spellings = SPELLINGS.into_iter();
        let (_, role) = spellings.find(|(spelling, _)| spelling.eq_ignore_ascii_case(label))?;
        Some(role)
    }

    /// Like [`EngineRole::parse`], but an unknown word means [`EngineRole::Aggregate`].
    #[must_use]
    pub fn from_label(label: Option<&str>) -> Self {
        Self::parse(label).unwrap_or_default()
    }

    /// Returns true if the engine computes long prompts.
    #[must_use]
    pub fn computes_prompts(self) -> bool {
        matches!(self, Self::Aggregate | Self::Prefill)
    }

    /// Returns true if the engine generates responses.
    #[must_use]
    pub fn responds(self) -> bool {
        matches!(self, Self::Aggregate | Self::Decode)
    }

    /// Returns the role's label.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_read_in_any_case_and_unknown_ones_are_detected() {
        for role in [
            EngineRole::Aggregate,
            EngineRole::Prefill,
            EngineRole::Decode,
            EngineRole::Encode,
        ] {
            let padded = format!(" {} ", role.name().to_uppercase());
            assert_eq!(EngineRole::parse(Some(role.name())), Some(role));
            assert_eq!(EngineRole::parse(Some(&padded)), Some(role));
        }
        assert_eq!(EngineRole::parse(None), Some(EngineRole::Aggregate));
        assert_eq!(
            EngineRole::parse(Some("encode-prefill")),
            Some(EngineRole::Prefill)
        );
        assert_eq!(EngineRole::parse(Some("proxy")), None);
        assert_eq!(EngineRole::from_label(Some("proxy")), EngineRole::Aggregate);
    }
}
