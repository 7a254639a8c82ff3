//! The error of the index's self-checks.

/// An internal invariant of the index does not hold. The message names it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BrokenInvariant(pub(crate) String);
