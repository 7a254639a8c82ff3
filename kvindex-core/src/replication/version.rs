//! The version of a cluster names its formats and its rules. It is the newest one that all members speak, so that nodes
//! can be upgraded one at a time. See docs/decisions/0041-cluster-version.md.

use serde::{Deserialize, Serialize};

pub(super) use crate::version::Version;

/// The versions that a program speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    /// The first of them.
    pub oldest: Version,
    /// The last of them.
    pub newest: Version,
}

impl Versions {
    /// The versions of this program.
    pub const OWN: Self = Self {
        oldest: Version(1),
        newest: Version::NEWEST,
    };

    /// Checks that a program speaks the version of a cluster.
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

/// A node does not speak the version of its cluster.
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
