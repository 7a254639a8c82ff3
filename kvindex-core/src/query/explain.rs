//! `explain`: where each match ends, and why. The reasons come from a journal of limited size, so older ones may be
//! missing.

use std::collections::HashMap;
use std::fmt;

use super::elsewhere::{OtherNamespace, longer_match_elsewhere};
use super::groups::{PromptScale, UnitSource, first_lacking};
use super::matches::{Scratch, Walk, WorkerMatch, find_hashed};
use super::path::{OwnerWords, segments};
use super::prepared::PreparedQuery;
use super::prompt::{Prompt, Query, QueryError};
use crate::hash::SequenceHash;
use crate::ids::{BatchSeq, Generation, Group, Tier};
use crate::index::{Incident, IndexReader, Need, Removal, RemovalCause, Stream};

/// Result of [`explain`].
#[derive(Debug, Clone, PartialEq)]
pub struct Explanation {
    /// Number of tokens in the prompt.
    pub prompt_tokens: usize,
    /// One entry per stream, in the order of [`find_matches`](super::find_matches).
    pub workers: Vec<WorkerExplanation>,
}

/// Where and why the match of one stream ends.
#[derive(Debug, Clone, PartialEq)]
pub struct WorkerExplanation {
    /// The stream's match.
    pub matched: WorkerMatch,
    /// Number of whole blocks in the prompt, at the stream's block size.
    pub prompt_blocks: usize,
    /// Index of the first missing block, counted from 0; `None` if every whole block is held.
    pub broke_at: Option<usize>,
    /// Number of blocks held after the first missing one. A prefix match cannot use them.
    pub held_beyond: usize,
    /// Why the block at `broke_at` is missing.
    pub reason: Reason,
}

/// Why a match ends. Times are in milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reason {
    /// Every whole block is held.
    Complete,
    /// The journal is complete, and the block was never stored.
    NeverStored,
    /// The engine evicted the block.
    Removed {
        /// Tier that held the last copy.
        tier: Tier,
        /// When the event was received.
        at_ms: u64,
        /// Batch that contains the removal.
        batch: BatchSeq,
    },
    /// The index dropped the block to stay below its size limit. The engine may still hold it.
    Evicted {
        /// When the block was dropped.
        at_ms: u64,
    },
    /// The engine cleared its cache.
    Cleared {
        /// When the event was received.
        at_ms: u64,
        /// Batch that contains the clear.
        batch: BatchSeq,
    },
    /// Batches were lost. Either the block was dropped because of that, or one of them may have stored it.
    LostInGap {
        /// When the loss was recorded.
        at_ms: u64,
        /// First lost batch.
        first: BatchSeq,
        /// Last lost batch.
        last: BatchSeq,
    },
    /// The same tokens are held in another namespace.
    OtherNamespace {
        /// How the other namespace differs, such as `with LoRA adapter a`.
        what: String,
    },
    /// The engine restarted with an empty cache.
    GenerationChanged {
        /// When the restart was recorded.
        at_ms: u64,
    },
    /// The groups that need every block hold this one, but another KV-cache group lacks the blocks that it needs to
    /// continue from any later position.
    GroupLacks {
        /// Group that lacks blocks.
        group: Group,
        /// Description of the blocks that the group needs.
        need: String,
    },
    /// No event of this stream was applied yet.
    NoEvents,
    /// Not stored since `since_ms`. Older journal entries were discarded.
    BeforeJournal {
        /// Time of the newest discarded journal entry.
        since_ms: u64,
    },
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Complete => write!(f, "every full block is cached"),
            Self::NeverStored => write!(f, "never stored"),
            Self::Removed { tier, at_ms, batch } => {
                write!(f, "removed from {tier} by batch {batch} at {at_ms} ms")
            }
            Self::Evicted { at_ms } => {
                write!(
                    f,
                    "evicted from the index (size limit) at {at_ms} ms; the engine may still have the block"
                )
            }
            Self::Cleared { at_ms, batch } => {
                write!(f, "removed when the cache was cleared at batch {batch} at {at_ms} ms")
            }
            Self::LostInGap { at_ms, first, last } => {
                write!(f, "batches {first} to {last} were lost at {at_ms} ms; the block's state is unknown")
            }
            Self::OtherNamespace { what } => write!(f, "held in another namespace: {what}"),
            Self::GenerationChanged { at_ms } => write!(f, "removed when the engine restarted at {at_ms} ms"),
            Self::GroupLacks { group, need } => {
                write!(f, "KV-cache group {group} lacks the data for a longer match: {need}")
            }
            Self::NoEvents => write!(f, "no event received from this engine yet"),
            Self::BeforeJournal { since_ms } => {
                write!(f, "not stored since {since_ms} ms; older journal entries were discarded")
            }
        }
    }
}

/// Explains for each stream where its match ends and why. With engine hashes, the reason is not available.
/// Costs a match plus a search of the journal and of the model's other namespaces. The [crate documentation](crate) has
/// an example.
///
/// # Errors
/// Returns an error if the query is invalid, see [`QueryError`].
pub fn explain(
    reader: &IndexReader<'_>,
    query: &Query<'_>,
    scratch: &mut Scratch,
) -> Result<Explanation, QueryError> {
    Ok(PreparedQuery::new(reader, query)?.explain(reader, scratch))
}

/// Explains a query whose prompt is hashed for its own namespaces and for `others`.
pub(super) fn explain_hashed(
    reader: &IndexReader<'_>,
    prepared: &PreparedQuery<'_>,
    others: &[OtherNamespace<'_>],
    scratch: &mut Scratch,
) -> Explanation {
    let found = find_hashed(reader, prepared, scratch);
    scratch.walk_over_holes(reader, prepared);
    let explainer = Explainer { reader, prepared, scratch };
    let mut workers: Vec<WorkerExplanation> =
        found.workers.into_iter().map(|matched| explainer.outline(matched)).collect();
    let removals = newest_removals(reader, prepared, &workers);
    let streams = workers.iter().map(|worker| {
        worker.broke_at?;
        Some((explainer.stream(&worker.matched)?, worker.matched.matched_tokens))
    });
    let elsewhere = longer_match_elsewhere(reader, prepared, others, &streams.collect::<Vec<_>>());
    for (worker, elsewhere) in workers.iter_mut().zip(elsewhere) {
        worker.reason = explainer.reason(worker, &removals, elsewhere);
    }
    Explanation { prompt_tokens: found.prompt_tokens, workers }
}

struct Explainer<'a> {
    reader: &'a IndexReader<'a>,
    prepared: &'a PreparedQuery<'a>,
    scratch: &'a Scratch,
}

impl Explainer<'_> {
    /// Returns where the match ends; the reason is filled in later.
    fn outline(&self, matched: WorkerMatch) -> WorkerExplanation {
        let prompt_blocks = match self.prepared.query.prompt {
            Prompt::EngineHashes(hashes) => hashes.len(),
            _ => self.walk(&matched).map_or_else(
                || self.prepared.query.prompt_tokens().checked_div(matched.block_size as usize).unwrap_or(0),
                |walk| self.prepared.hashes(walk.hashing).len(),
            ),
        };
        let whole = matched.block_size > 0 && matched.matched_blocks >= prompt_blocks;
        let broke_at = (!whole).then_some(matched.matched_blocks);
        let held_beyond = broke_at.map_or(0, |at| self.held_beyond(&matched, at));
        WorkerExplanation { matched, prompt_blocks, broke_at, held_beyond, reason: Reason::NeverStored }
    }

    fn walk(&self, matched: &WorkerMatch) -> Option<&Walk> {
        let walks = self.scratch.walks.iter();
        walks.filter(|walk| walk.hashing.block_size == matched.block_size).max_by_key(|walk| walk.path.len())
    }

    fn stream(&self, matched: &WorkerMatch) -> Option<&Stream> {
        let rank = matched.dp_rank;
        let registry = self.reader.registry();
        registry.stream(*registry.worker(&matched.worker.id)?.streams.get(&rank)?)
    }

    /// Returns the number of blocks that the stream holds after the first missing one.
    fn held_beyond(&self, matched: &WorkerMatch, broke_at: usize) -> usize {
        let (Some(walk), Some(stream)) = (self.walk(matched), self.stream(matched)) else { return 0 };
        let (owners, mut start) = (OwnerWords::of(&stream.slots), 0);
        let parts = segments(self.reader, &walk.path).map(|(end, holders)| {
            let blocks = end.saturating_sub(std::mem::replace(&mut start, end).max(broke_at + 1));
            if holders.is_some_and(|holders| owners.intersects(holders)) { blocks } else { 0 }
        });
        parts.sum()
    }

    fn reason(
        &self,
        worker: &WorkerExplanation,
        removals: &HashMap<(u32, SequenceHash), Removal>,
        elsewhere: Option<String>,
    ) -> Reason {
        let Some(at) = worker.broke_at else {
            return Reason::Complete;
        };
        let Some(stream) = self.stream(&worker.matched) else {
            return Reason::NoEvents;
        };
        if stream.stamp.applied.is_none() && stream.stamp.generation == Generation(0) {
            return Reason::NoEvents;
        }
        if let Some((group, need)) = self.lacking_group(stream, &worker.matched) {
            return Reason::GroupLacks { group, need };
        }
        let blocks = self.prepared.own_blocks(at);
        let newest = blocks.filter_map(|hash| removals.get(&(stream.serial, hash))).max_by_key(|d| d.at_ms);
        if let Some(removal) = newest {
            return self.removal_reason(stream, removal);
        }
        elsewhere.map_or_else(|| self.fallback_reason(stream), |what| Reason::OtherNamespace { what })
    }

    /// Returns the group that ends the match of a hybrid model; `None` if it is a group that needs every block.
    fn lacking_group(&self, stream: &Stream, matched: &WorkerMatch) -> Option<(Group, String)> {
        let walk = self.walk(matched)?;
        if stream.groups.is_simple(&stream.spec.groups) {
            return None;
        }
        let shapes = stream.groups.shapes(&stream.spec.groups);
        let owners = super::matches::owners_of(self.reader, stream, |_| true);
        let steps = [(1, walk.path.as_slice())];
        let measure =
            PromptScale { unit: walk.hashing.block_size, prompt_tokens: self.prepared.query.prompt_tokens() };
        let units = UnitSource::Walks(&steps);
        let lacking = first_lacking(self.reader, units, measure, &shapes, &owners, matched.matched_blocks)?;
        let need = match lacking.need {
            Need::All => return None,
            Need::Window(tokens) => format!("the last {tokens} tokens before a boundary (sliding window)"),
            Need::RequestWindow(tokens) => {
                format!("the last {tokens} tokens of the request (drafter window)")
            }
            Need::State => "the state at a boundary (mamba)".to_owned(),
        };
        Some((lacking.group, need))
    }

    fn removal_reason(&self, stream: &Stream, removal: &Removal) -> Reason {
        let (at_ms, batch) = (removal.at_ms, removal.batch);
        match removal.cause() {
            RemovalCause::Removed => {
                let tier = self.reader.journal().tier(removal).cloned();
                let tier = tier.unwrap_or_else(|| Tier::Other("another tier".to_owned()));
                Reason::Removed { tier, at_ms, batch }
            }
            RemovalCause::Evicted => Reason::Evicted { at_ms },
            RemovalCause::Cleared | RemovalCause::Unregistered => Reason::Cleared { at_ms, batch },
            RemovalCause::Restarted => Reason::GenerationChanged { at_ms },
            RemovalCause::Purged => {
                last_gap(stream).unwrap_or(Reason::LostInGap { at_ms, first: batch, last: batch })
            }
        }
    }

    /// Returns the reason for a block that is not in the journal.
    fn fallback_reason(&self, stream: &Stream) -> Reason {
        last_gap(stream).unwrap_or_else(|| match self.reader.journal().discarded_until_ms {
            Some(since_ms) => Reason::BeforeJournal { since_ms },
            None => Reason::NeverStored,
        })
    }
}

/// Returns the last gap in the stream's current generation.
fn last_gap(stream: &Stream) -> Option<Reason> {
    let current_generation =
        stream.incidents.iter().rev().take_while(|i| !matches!(i, Incident::Generation { .. }));
    current_generation.into_iter().find_map(|incident| match incident {
        Incident::Gap { first, last, at_ms } => {
            Some(Reason::LostInGap { at_ms: *at_ms, first: *first, last: *last })
        }
        Incident::Generation { .. } => None,
    })
}

/// Returns the newest journal entry of each block at which a match ends. O(journal), for all streams together.
fn newest_removals(
    reader: &IndexReader<'_>,
    prepared: &PreparedQuery<'_>,
    workers: &[WorkerExplanation],
) -> HashMap<(u32, SequenceHash), Removal> {
    let mut breaks: Vec<SequenceHash> = Vec::new();
    for at in workers.iter().filter_map(|worker| worker.broke_at) {
        breaks.extend(prepared.own_blocks(at));
    }
    breaks.sort_unstable();
    breaks.dedup();
    let mut found = HashMap::new();
    for removal in reader.journal().newest_first() {
        if breaks.binary_search(&removal.block).is_ok() {
            found.entry((removal.stream, removal.block)).or_insert(*removal);
        }
    }
    found
}
