//! What a stream remembers about [snapshots of its engine](crate::Command::Snapshot).

use serde::{Deserialize, Serialize};

use crate::ids::Tier;

/// The tiers whose blocks a snapshot lists. Other tiers are *storage*.
pub(crate) const COVERED_TIERS: [Tier; 2] = [Tier::Device, Tier::Host];

/// The state of a stream's snapshots in one generation. Only the rules of version 3 change it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Restoration {
    /// Number of the next part of the snapshot that is being applied, if any.
    pub(crate) next_part: Option<u32>,
    /// Whether blocks were evicted or refused since that snapshot began.
    pub(crate) has_lost_blocks: bool,
    /// Whether a snapshot has made the coverage complete, on the assumption that the engine has no
    /// storage.
    pub(crate) assumes_no_storage: bool,
    /// Whether the engine has announced blocks in storage.
    pub(crate) has_storage: bool,
}
