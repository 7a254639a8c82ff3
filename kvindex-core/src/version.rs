//! The version of the formats and rules by which commands are applied.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A cluster version, which selects the data formats and the rules for applying commands to the
/// index. Each entry of a replicated log records its version, and is applied by that version's
/// rules, so that an old and a new release get the same result. An index without replicas uses
/// [`Version::NEWEST`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version(pub u8);

// Reject test options in a release build, so that a leftover `KVINDEX_TEST_BUILD` environment
// variable cannot change its formats or hash seeds.
#[cfg(all(any(kvindex_mutations, kvindex_next_version), not(debug_assertions)))]
compile_error!("a test build needs debug assertions; unset KVINDEX_TEST_BUILD to build a release");

impl Version {
    /// The newest version that this program has rules for.
    pub const NEWEST: Self = Self(if cfg!(kvindex_next_version) { 3 } else { 2 });

    /// Version 2. Its rules are in `index/apply/marks.rs`.
    pub(crate) const TWO: Self = Self(2);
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
