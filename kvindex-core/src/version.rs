//! The version of the formats and rules by which commands are applied.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A version of formats and rules. Each entry of a replicated log has one, and is applied by the
/// rules of that version, so that an old and a new program get the same result. An index without
/// replicas uses [`Version::NEWEST`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version(pub u8);

// A leftover environment variable must not change the formats or the hash seeds of a release build.
#[cfg(all(any(kvindex_mutations, kvindex_next_version), not(debug_assertions)))]
compile_error!("a test build needs debug assertions; unset KVINDEX_TEST_BUILD to build a release");

impl Version {
    /// The newest version that this program has rules for.
    pub const NEWEST: Self = Self(if cfg!(kvindex_next_version) { 2 } else { 1 });
}

/// Returns true for the version that the test build `next-version` adds. Its rules exist only for
/// the test of upgrades.
#[must_use]
pub fn has_test_rules(version: Version) -> bool {
    cfg!(kvindex_next_version) && version == Version::NEWEST
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
