//! The version of the formats and rules by which commands are applied.

use serde::{Deserialize, Serialize};
use std::fmt;

use crate::command::{Change, Command, StreamEvents};
use crate::engine::GroupKind;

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
    pub const NEWEST: Self = Self(if cfg!(kvindex_next_version) { 4 } else { 3 });

    /// Version 2. Its rules are in `index/apply/`: `marks.rs`, `parts.rs` and `Applier::is_set`.
    pub const TWO: Self = Self(2);

    /// Version 3, the first with [`Command::Snapshot`]. Its rules are in `index/apply/`: `restore.rs`,
    /// `shared_store.rs` and `remove::evict`.
    pub const THREE: Self = Self(3);

    /// Returns a copy of a command without what the nodes of this version cannot read; `None` if
    /// they can read all of it.
    #[must_use]
    pub fn restrict(self, command: &Command) -> Option<Command> {
        match command {
            Command::Events(events) => self.restrict_events(events).map(Command::Events),
            Command::Register(spec, registration) if self < Self::TWO => {
                let mut restricted = spec.clone();
                for group in &mut restricted.groups {
                    group.kind = kind_in_version_1(group.kind);
                }
                (restricted != *spec).then_some(Command::Register(restricted, *registration))
            }
            _ => None,
        }
    }

    /// Like [`restrict`](Self::restrict), for the events of a stream.
    #[must_use]
    pub fn restrict_events(self, events: &StreamEvents) -> Option<StreamEvents> {
        let mut changes = events.batches.iter().flat_map(|batch| &batch.changes);
        if self >= Self::TWO || !changes.any(needs_version_2) {
            return None;
        }
        let mut restricted = events.clone();
        for batch in &mut restricted.batches {
            batch.changes.retain_mut(|change| {
                if let Change::Stored(stored) = change {
                    stored.kind = stored.kind.map(kind_in_version_1);
                }
                !needs_version_2(change)
            });
        }
        Some(restricted)
    }
}

fn needs_version_2(change: &Change) -> bool {
    match change {
        Change::Stored(stored) => stored.kind.map(kind_in_version_1) != stored.kind,
        Change::Located(_) => true,
        Change::Removed { .. } | Change::Unreadable | Change::Cleared { .. } => false,
    }
}

fn kind_in_version_1(kind: GroupKind) -> GroupKind {
    if kind == GroupKind::ChunkedLocal {
        GroupKind::Other
    } else {
        kind
    }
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
