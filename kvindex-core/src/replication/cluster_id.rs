//! The id of a cluster, which also shows whether the cluster was *recovered*, that is, founded anew
//! from the data of an earlier cluster.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Number of random bits at the end of an id.
const TAIL_BITS: u32 = 48;

/// Id of a cluster.
///
/// Its 32 hexadecimal digits have three parts. The first 16 are chosen at random when the cluster
/// is founded, and recoveries keep them. The next 4 count the recoveries. The last 12 are chosen
/// anew at each recovery, so that two recoveries of one cluster differ. For example,
/// `9070953bcefdea24 0001 5d1c07be22a9` was recovered from `9070953bcefdea24 0000 cc31644f3e6d`.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize,
)]
pub struct ClusterId(pub u128);

impl ClusterId {
    /// Creates the id of a newly founded cluster from two random numbers.
    #[must_use]
    pub fn founded(origin: u64, random: u64) -> Self {
        Self::from_parts(origin, 0, random)
    }

    /// Returns the id of a cluster that is recovered from this one.
    #[must_use]
    pub fn successor(self, random: u64) -> Self {
        Self::from_parts(self.origin(), self.recoveries().saturating_add(1), random)
    }

    /// Returns true if both clusters have the same origin, and this one has been through more
    /// recoveries.
    #[must_use]
    pub fn replaces(self, other: Self) -> bool {
        self.origin() == other.origin() && self.recoveries() > other.recoveries()
    }

    fn from_parts(origin: u64, recoveries: u16, random: u64) -> Self {
        let tail = random & ((1 << TAIL_BITS) - 1);
        let low = u64::from(recoveries) << TAIL_BITS | tail;
        Self(u128::from(origin) << u64::BITS | u128::from(low))
    }

    /// Returns the random number from the founding, which recoveries keep.
    #[must_use]
    pub fn origin(self) -> u64 {
        (self.0 >> u64::BITS) as u64
    }

    /// Returns how often the cluster was recovered since its founding.
    #[must_use]
    pub fn recoveries(self) -> u16 {
        (self.0 >> TAIL_BITS) as u16
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_recovery_of_the_same_cluster_replaces_it() {
        let founded = ClusterId::founded(7, u64::MAX);
        let first = founded.successor(1);
        let second = first.successor(0);
        assert!(first.replaces(founded) && second.replaces(first) && second.replaces(founded));
        assert!(!founded.replaces(first) && !first.replaces(first));
        let rival = founded.successor(2);
        assert!(rival != first && !rival.replaces(first) && !first.replaces(rival));
        assert!(!first.replaces(ClusterId::founded(8, u64::MAX)));
    }
}
