//! The cluster version selects the data formats that nodes write, and the rules by which they apply
//! log entries. It is the newest version that all members support, so that nodes can be upgraded
//! one at a time.
//!
//! Each log entry carries the version in which it was written, and is applied by that version's
//! rules. Shards apply their logs independently, so a rule that read the cluster's current version
//! would take effect at different entries on different nodes. Formats that ignore unknown fields
//! would not do: an old node would skip a change silently, and rules would not be covered.
//!
//! "Adding a version" in `DEVELOPMENT.md` has the steps for a new format or rule.

use serde::{Deserialize, Serialize};

pub(crate) use crate::version::Version;

/// The range of cluster versions that a program supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    /// The oldest supported version.
    pub oldest: Version,
    /// The newest supported version.
    pub newest: Version,
}

impl Versions {
    /// The versions that this program supports.
    pub const OWN: Self = Self {
        oldest: Version(1),
        newest: Version::NEWEST,
    };

    /// Checks that a program supports the version of a cluster.
    ///
    /// # Errors
    /// Returns an error if the program is too old or too new.
    pub fn check(self, cluster: Version) -> Result<(), VersionError> {
        match cluster {
            _ if cluster > self.newest => Err(VersionError::TooOld {
                cluster,
                newest: self.newest,
            }),
            _ if cluster < self.oldest => Err(VersionError::TooNew {
                cluster,
                oldest: self.oldest,
            }),
            _ => Ok(()),
        }
    }
}

/// A node does not support the version of its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum VersionError {
    /// The cluster has a later version.
    #[error(
        "this node is too old: its cluster has version {cluster}, it speaks up to {newest}; upgrade this node"
    )]
    TooOld {
        /// Version of the cluster.
        cluster: Version,
        /// Newest version of the node.
        newest: Version,
    },
    /// The cluster has an earlier version.
    #[error(
        "this node is too new: its cluster has version {cluster}, it speaks {oldest} and later; first upgrade all nodes \
         to a release that speaks both"
    )]
    TooNew {
        /// Version of the cluster.
        cluster: Version,
        /// Oldest version of the node.
        oldest: Version,
    },
}
