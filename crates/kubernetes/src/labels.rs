//! The labels by which existing deployments name a pod's role and engine.

use kvindex_core::EngineKind;

/// The role label of llm-d and KServe.
pub(crate) const LLM_D_LABEL: &str = "llm-d.ai/role";

/// The value of an engine label that names no known engine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct UnknownEngine(String);

/// Returns the engine for a label value; an empty one means vLLM.
///
/// # Errors
/// Returns the label's value if the engine is not supported.
pub(crate) fn parse_engine_label(label: &str) -> Result<EngineKind, UnknownEngine> {
    let text = label.trim();
    match text.to_ascii_lowercase().as_str() {
        "" => Ok(EngineKind::default()),
        // The Ascend plugin sends the same events as vLLM.
        "vllm-ascend" => Ok(EngineKind::Vllm),
        name => name.parse().map_err(|_| UnknownEngine(text.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_core::internal::EngineRole;

    #[test]
    fn role_and_engine_labels_accept_known_spellings() {
        for label in [
            None,
            Some(""),
            Some("aggregated"),
            Some("aggregate"),
            Some("aggreagted"),
            Some("Aggregated"),
        ] {
            assert_eq!(
                EngineRole::parse(label),
                Some(EngineRole::Aggregate),
                "{label:?}"
            );
        }
        assert_eq!(
            (
                EngineRole::parse(Some("prefill")),
                EngineRole::parse(Some("Decode"))
            ),
            (Some(EngineRole::Prefill), Some(EngineRole::Decode))
        );
        assert_eq!(EngineRole::parse(Some("proxy")), None);
        assert_eq!(parse_engine_label("vLLM-Ascend"), Ok(EngineKind::Vllm));
        assert_eq!(
            (parse_engine_label(""), parse_engine_label("SGLang")),
            (Ok(EngineKind::Vllm), Ok(EngineKind::Sglang))
        );
        assert_eq!(
            parse_engine_label("mindie"),
            Err(UnknownEngine("mindie".into()))
        );
    }
}
