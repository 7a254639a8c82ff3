//! Queries: which worker holds how long a prefix of a prompt, and why not more.
//!
//! There is one read path. The prompt is hashed once (`hashed.rs`), and each shard then takes three steps under its
//! read lock, which `steps.rs` calls in this order:
//!
//! 1. **Lengths** (`measure.rs`): the length of every stream's match, for all tiers at once, sixteen streams a word.
//!    Device and host blocks add up in `add_up_tiers` (`tree/lengths.rs`). Only hybrid models and chunked tiers are
//!    matched one by one (`slow_match.rs`); their tiers add up in `across_tiers` (`hybrid.rs`). A query by engine
//!    hashes also takes that way for a stream with hashes of its own, or if it does not name the stream's block size.
//! 2. **Select** (`select.rs`): the query's filter as masks, and the best `top_k` streams of all shards so far.
//! 3. **Describe** (`describe.rs`): tiers, stamp and doubts of those. The rows are built after the last lock is
//!    released.
//!
//! `explain.rs` takes the same steps and adds the reasons.

mod answer;
mod describe;
mod doubt;
mod elsewhere;
mod exact;
pub(crate) mod explain;
pub(crate) mod hashed;
pub(crate) mod held_prefix;
mod held_ranges;
mod hybrid;
pub(crate) mod keys;
pub(crate) mod length_groups;
mod measure;
pub(crate) mod no_match;
mod prompt;
mod search;
pub(crate) mod select;
mod slow_match;
pub(crate) mod steps;

pub use answer::{Lengths, Matches, StampedLength, TierMatch, WorkerMatch};
pub use doubt::{Doubt, Doubts};
pub use explain::{Explanation, Reason, WorkerExplanation};
pub(crate) use hashed::QueryCost;
pub(crate) use held_prefix::HeldPrefix;
pub(crate) use keys::PromptKeys;
pub(crate) use length_groups::StreamNumbering;
pub use no_match::NoMatch;
pub use prompt::{Filter, Prompt, PromptItem, Query, QueryError, Tokens};
