//! Deliberate bugs that show whether the invariants detect anything. A simulation that misses them
//! all proves nothing.

use strum::VariantArray;

/// A deliberate bug.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Default,
    strum::EnumString,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "kebab-case", parse_err_ty = String, parse_err_fn = unknown_mutation)]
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
    /// A node is ready when it has caught up, before it has its vote.
    ReadyBeforeVoting,
    /// A removal is judged by the directory, and returns before the shards have changed.
    RemoveByDirectory,
    /// A repeated `Schedule` call is taken for a new request.
    ForgetRequest,
    /// Reservations get ten times their lease.
    StretchLease,
    /// The end of a request is acknowledged, and releases nothing.
    DropEnd,
    /// A second node counts the end of a request too.
    CountTwice,
    /// A request that is submitted again after a failover counts as new.
    ForgetAge,
    /// A longer prompt waits behind all shorter ones.
    ShortestFirst,
}

impl Mutation {
    /// Returns the name used on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

fn unknown_mutation(text: &str) -> String {
    let names: Vec<_> = Mutation::VARIANTS
        .iter()
        .map(|mutation| mutation.name())
        .collect();
    format!(
        "unknown mutation \"{text}\", must be one of {}",
        names.join(", ")
    )
}
