//! Internal items for the other kvindex crates. Anything here may change in any release, including
//! a patch release.

mod least_match;
#[cfg(feature = "replication")]
pub mod replication;
mod scrape;

pub use crate::index::HeldBlock;
pub use crate::index::outcome::ChangeEvent;
pub use crate::index::usage::{TenantUsage, TierSize, Usage};
pub use crate::invariant::BrokenInvariant;
pub use crate::namespace::Namespace;
pub use crate::query::hashed::QueryCost;
pub use crate::query::held_prefix::HeldPrefix;
pub use crate::query::keys::PromptKeys;
pub use crate::query::length_groups::{LengthGroup, StreamNumbering, TierLengths, grouped_lengths};
pub use crate::query::prompt::local_hashes;
pub use crate::role::EngineRole;
pub use crate::sharded::{
    CacheDuplication, EvictionBudget, ExportedPiece, IndexInternals, PreparedQuery, Recovery,
    SampleNeed, SampledStream, ShardLimit, ShardWriter, SnapshotNeed, StreamRange,
};
pub use crate::stream_ref::StreamRef;
pub use crate::version::{Version, has_test_rules};
pub use least_match::{TEMPLATE_BLOCKS, least_match_of_prefix};
pub use scrape::EngineScrape;

/// Histograms of durations.
pub mod durations {
    pub use crate::durations::*;
}

/// The engines' own hash functions.
pub mod mirror {
    pub use crate::mirror::*;
}

/// Counts of accesses to the index, and injected panics, for tests.
pub mod visits {
    #[cfg(debug_assertions)]
    pub use crate::visits::inject_panics;
    pub use crate::visits::{take_most_per_lock, total};
}
