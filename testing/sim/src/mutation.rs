//! Deliberate bugs that show whether the invariants detect anything. A simulation that misses them all proves nothing.

use std::str::FromStr;

/// A deliberate bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Mutation {
    /// No bug.
    #[default]
    None,
    /// The disk confirms flushes without flushing.
    SkipFlush,
    /// Votes are not stored.
    SkipVote,
    /// Duplicate batches are applied again.
    SkipDedup,
    /// Writes are acknowledged before a quorum has them.
    AnswerEarly,
    /// Linearizable reads do not wait.
    SkipBarrier,
    /// Installing a snapshot keeps the old blocks instead of the snapshot's.
    KeepOnImport,
    /// A follower that takes over a stream uses its own batch number instead of the replicated one.
    ForgetStamp,
    /// Commands for a stream do not name the registration of its worker.
    ForgetRegistration,
}

impl Mutation {
    /// All mutations with their names on the command line.
    pub const ALL: [(Self, &'static str); 9] = [
        (Self::None, "none"),
        (Self::SkipFlush, "skip-flush"),
        (Self::SkipVote, "skip-vote"),
        (Self::SkipDedup, "skip-dedup"),
        (Self::AnswerEarly, "answer-early"),
        (Self::SkipBarrier, "skip-barrier"),
        (Self::KeepOnImport, "keep-on-import"),
        (Self::ForgetStamp, "forget-stamp"),
        (Self::ForgetRegistration, "forget-registration"),
    ];

    /// Returns the name used on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::ALL
            .iter()
            .find(|(mutation, _)| *mutation == self)
            .map_or("none", |(_, name)| name)
    }
}

impl FromStr for Mutation {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.iter().find(|(_, name)| *name == text);
        let names = || Self::ALL.map(|(_, name)| name).join(", ");
        found
            .map(|(mutation, _)| *mutation)
            .ok_or_else(|| format!("unknown mutation \"{text}\", must be one of {}", names()))
    }
}
