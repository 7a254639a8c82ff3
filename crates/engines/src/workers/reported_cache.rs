//! Properties of an engine's cache that its events do not show, but its HTTP side does.

use kvindex_core::engine::{GroupKind, GroupSpec};
use kvindex_core::ids::Group;
use kvindex_core::{EngineKind, WorkerSpec};
use serde::{Deserialize, Serialize};

/// What an engine has reported about its cache. Only definitions of cluster version 2 have it.
// Never skip a field when serializing: Raft log entries identify fields by their position.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedCache {
    /// The kind of the layers without full attention, if SGLang serves a hybrid model.
    pub hidden_layers: Option<GroupKind>,
    /// Blocks per chunk of vLLM's offload tiers. vLLM reports it after its first step.
    pub offload_chunk: Option<u32>,
}

impl ReportedCache {
    /// Returns true if the engine has reported nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Adds the reported values to a worker's spec. Values that the operator has written stay.
    pub(super) fn complete(self, spec: &mut WorkerSpec) {
        spec.offload_chunk = spec.offload_chunk.or(self.offload_chunk);
        // For another engine, a match would need this group's blocks.
        if spec.engine == EngineKind::Sglang
            && let Some(kind) = self.hidden_layers
            && spec
                .groups
                .iter()
                .all(|group| group.kind == GroupKind::Full)
        {
            // No event names the group, so its number and block size mean nothing.
            spec.groups.push(GroupSpec::new(Group(u16::MAX), kind, 1));
        }
    }
}
