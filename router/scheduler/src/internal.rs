//! Items used only by kvindex's own node, gateway and benchmarks. They may change in any release.

use crate::candidates::Candidates;

pub use crate::known_prefix::{LONG_PROMPT_TOKENS, PartRelation, RenderTime, RenderedPart};
pub use kvindex_core::internal::least_match_of_prefix;

/// Returns the bytes that `candidates` has allocated.
#[must_use]
pub fn candidates_heap_bytes(candidates: &Candidates) -> usize {
    candidates.heap_bytes()
}
