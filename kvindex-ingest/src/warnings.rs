//! Problems in the messages of a stream. Each is logged when it first occurs, not for every
//! message, and is reported as the reason for the trust state in query results. A new connection
//! resets them.

use std::fmt;
use std::sync::atomic::{AtomicU8, Ordering};

/// A problem in a stream's messages. Its first occurrence on a connection is logged with details.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
#[non_exhaustive]
pub enum Warning {
    /// Messages that do not consist of topic, sequence number and payload.
    Framing = 1,
    /// Batches or events that cannot be read.
    Unreadable = 1 << 1,
    /// Events of unknown types, or unrelated to KV blocks.
    UnknownEvents = 1 << 2,
    /// Batches of a data-parallel rank other than the stream's. That rank is followed instead.
    AnotherRank = 1 << 3,
    /// Batches of several data-parallel ranks, of which only one is followed.
    SeveralRanks = 1 << 4,
    /// Blocks of a size other than the [expected one](crate::Subscription::with_block_size).
    BlockSize = 1 << 5,
}

impl Warning {
    const ALL: [Self; 6] = [
        Self::Framing,
        Self::Unreadable,
        Self::UnknownEvents,
        Self::AnotherRank,
        Self::SeveralRanks,
        Self::BlockSize,
    ];
}

/// The set of warnings in a [`StreamStatus`](crate::StreamStatus).
///
/// # Examples
///
/// ```
/// use kvindex_ingest::{Warning, Warnings};
///
/// let warnings = Warnings::from(Warning::BlockSize);
/// assert!(warnings.has(Warning::BlockSize));
/// assert_eq!(warnings.iter().collect::<Vec<_>>(), [Warning::BlockSize]);
/// assert_eq!(format!("{warnings:?}"), "{BlockSize}");
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Warnings(u8);

impl Warnings {
    /// No warning.
    pub const NONE: Self = Self(0);

    /// Returns true if the set contains the warning.
    #[must_use]
    pub fn has(self, warning: Warning) -> bool {
        self.0 & warning as u8 != 0
    }

    /// Returns the warnings in the set.
    pub fn iter(self) -> impl Iterator<Item = Warning> {
        let all = Warning::ALL.into_iter();
        all.filter(move |warning| self.has(*warning))
    }
}

impl fmt::Debug for Warnings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

impl From<Warning> for Warnings {
    fn from(warning: Warning) -> Self {
        Self(warning as u8)
    }
}

/// A stream's warnings, written by its task and read by queries.
#[derive(Debug, Default)]
pub(super) struct SharedWarnings(AtomicU8);

impl SharedWarnings {
    /// Adds a warning. Returns true if it is new.
    pub(super) fn add(&self, warning: Warning) -> bool {
        !Warnings(self.0.fetch_or(warning as u8, Ordering::Relaxed)).has(warning)
    }

    pub(super) fn remove(&self, warning: Warning) {
        self.0.fetch_and(!(warning as u8), Ordering::Relaxed);
    }

    pub(super) fn clear(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    pub(super) fn read(&self) -> Warnings {
        Warnings(self.0.load(Ordering::Relaxed))
    }
}
