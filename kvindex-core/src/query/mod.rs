//! Queries, and what they return.
//!
//! A [`Query`] names a model and a prompt. [`KvIndex::find`](crate::KvIndex::find) returns its
//! [`Matches`]: how long a prefix of the prompt each stream holds.
//! [`KvIndex::explain`](crate::KvIndex::explain) returns an [`Explanation`], which also says why
//! each prefix is not longer.
//!
//! ```
//! use kvindex_core::Query;
//!
#![doc = include_str!("two_workers.txt")]
//! // `vllm-0` has cached the tokens 1 to 8, and `vllm-1` the tokens 1 to 4, in blocks of four.
//! let query = Query::tokens("llama", &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]).with_top_k(1);
//! let matches = index.find(&query)?;
//!
//! // Details for the best stream,
//! assert_eq!(matches.workers.len(), 1);
//! assert_eq!(matches.workers[0].matched_tokens, 8);
//! // and the length of the match for all streams.
//! assert_eq!(matches.lengths.iter().count(), 2);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! A query must name everything by which the engine distinguishes cached blocks, or it finds the
//! blocks of another request:
//!
//! | the request has | give it to |
//! |---|---|
//! | a LoRA adapter | [`Query::with_lora`] |
//! | a cache salt, or images | [`Prompt::tokens`] |

mod answer;
mod describe;
mod doubt;
mod elsewhere;
mod exact;
pub(crate) mod explain;
mod group_reader;
pub(crate) mod hashed;
pub(crate) mod held_prefix;
mod held_ranges;
mod hybrid;
pub(crate) mod keys;
mod layout_match;
pub(crate) mod length_groups;
mod match_doubts;
mod measure;
mod missing_part;
pub(crate) mod no_match;
mod offload;
pub(crate) mod prompt;
mod search;
pub(crate) mod select;
mod stamps;
pub(crate) mod steps;
mod stores;

pub use answer::{Lengths, Matches, StampedLength, TierMatch, WorkerMatch};
pub use doubt::{Doubt, Doubts};
pub use explain::{Explanation, Reason, WorkerExplanation};
pub(crate) use hashed::QueryCost;
pub(crate) use held_prefix::HeldPrefix;
pub(crate) use keys::PromptKeys;
pub(crate) use length_groups::StreamNumbering;
pub use no_match::NoMatch;
pub use prompt::{Filter, Prompt, PromptItem, Query, QueryError, Tokens};
