//! Queries: which worker holds how long a prefix of a prompt, and why not more. Synchronous and in memory; buffers are
//! provided by the caller.
//!
//! [`path`] finds the prompt's blocks in the index, and [`prefix`] measures how many of them each owner holds from the
//! start on. For a plain stream, that is the match. For streams with several tiers or KV-cache groups, [`groups`]
//! combines the owners. `Scratch::match_stream` chooses between the two.

mod doubt;
mod elsewhere;
mod explain;
mod groups;
mod longest_prefix;
mod matches;
mod no_match;
mod path;
mod prefix;
mod prepared;
mod prompt;
mod score;
mod score_buffer;
mod scorer;
mod spans;

pub use doubt::{Doubt, Doubts};
pub use explain::{Explanation, Reason, WorkerExplanation, explain};
pub use longest_prefix::HeldPrefix;
pub use matches::{Matches, Scratch, TierMatch, WorkerMatch, find_matches};
pub use no_match::NoMatch;
pub use prepared::{PreparedQuery, QueryCost};
pub use prompt::{Filter, Prompt, PromptItem, Query, QueryError, Tokens};
pub use score::{Candidates, Score, ScoreQuery, StreamSlot, score};
pub use scorer::Scorer;
