//! `explain`: where each match ends, and why. The reasons come from a journal of limited size, so
//! older ones may be missing.

use std::collections::HashMap;
use std::fmt;

use super::answer::WorkerMatch;
use super::elsewhere::{OtherNamespace, longer_match_elsewhere, other_namespaces};
use super::hashed::HashedQuery;
use super::layout_match::first_lacking;
use super::missing_part::find_missing_part;
use super::prompt::{BlockHashing, Prompt};
use super::search::Search;
use crate::hash::SequenceHash;
use crate::ids::{BatchSeq, Generation, Group, StreamId, Tier};
use crate::index::Index;
use crate::index::journal::{Incident, Removal, RemovalCause};
use crate::index::workers::groups::Required;
use crate::index::workers::stream::Stream;

/// The result of [`KvIndex::explain`](crate::KvIndex::explain): where the match of each stream
/// ends, and why.
///
/// ```
/// use kvindex_core::Query;
/// use kvindex_core::query::Reason;
///
#[doc = include_str!("two_workers.txt")]
/// // `vllm-0` has cached the tokens 1 to 8, in blocks of four.
/// let prompt: Vec<u32> = (1..=12).collect();
/// let explanation = index.explain(&Query::tokens("llama", &prompt))?;
/// let best = &explanation.workers[0];
/// assert_eq!(best.matched.matched_tokens, 8);
/// assert_eq!(best.reason, Reason::NeverStored);
/// assert_eq!(best.reason.to_string(), "never stored");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Explanation {
    /// Number of tokens in the prompt.
    pub prompt_tokens: usize,
    /// One entry per stream, in the order of [`Matches::workers`](crate::Matches::workers).
    pub workers: Vec<WorkerExplanation>,
    /// Removals up to this time may be unknown, in milliseconds since the Unix epoch; `None` if the
    /// journal has all removals from these streams.
    pub journal_since_ms: Option<u64>,
}

/// Where and why the match of one stream ends.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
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
    /// If every block is held: the index of the block that the engine lost most recently, and how.
    /// This explains a miss afterwards, when the request that missed has stored its blocks again.
    pub earlier_loss: Option<(usize, Reason)>,
}

/// Why a match ends. `Display` gives a short text for people.
///
/// Past events come from a journal of [limited size](crate::IndexLimits::journal_removals), which
/// snapshots do not include. Times are in milliseconds since the Unix epoch. The index takes them
/// from its commands; with [`KvIndex::apply_batch`](crate::KvIndex::apply_batch), that is the
/// batch's [`engine_time_ms`](crate::EventBatch::engine_time_ms).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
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
    /// Batches were lost. Either the block was dropped because of that, or one of them may have
    /// stored it.
    LostInGap {
        /// When the loss was recorded.
        at_ms: u64,
        /// First lost batch.
        first: BatchSeq,
        /// Last lost batch.
        last: BatchSeq,
    },
    /// The stream holds the same tokens, but in another namespace: with a different LoRA adapter,
    /// or without the query's salt or images.
    OtherNamespace {
        /// How the other namespace differs, such as `with LoRA adapter a`.
        what: String,
    },
    /// The engine restarted with an empty cache.
    GenerationChanged {
        /// When the restart was recorded.
        at_ms: u64,
    },
    /// The KV-cache groups that need every block hold this block, but another group lacks the
    /// blocks that it needs for any longer match.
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
                write!(
                    f,
                    "removed when the cache was cleared at batch {batch} at {at_ms} ms"
                )
            }
            Self::LostInGap { at_ms, first, last } => {
                write!(
                    f,
                    "batches {first} to {last} were lost at {at_ms} ms; the block's state is unknown"
                )
            }
            Self::OtherNamespace { what } => write!(f, "held in another namespace: {what}"),
            Self::GenerationChanged { at_ms } => {
                write!(f, "removed when the engine restarted at {at_ms} ms")
            }
            Self::GroupLacks { group, need } => {
                write!(
                    f,
                    "KV-cache group {group} lacks the data for a longer match: {need}"
                )
            }
            Self::NoEvents => write!(f, "no event received from this engine yet"),
            Self::BeforeJournal { since_ms } => {
                write!(
                    f,
                    "not stored since {since_ms} ms; older journal entries were discarded"
                )
            }
        }
    }
}

/// Adds to `hashed` the further ways of hashing the prompt (block size and hash scheme) that
/// `explain` needs: those of the shard's emptied and freed namespaces, to find their removed blocks
/// in the journal, and those of other namespaces that may hold the same tokens. Returns these other
/// namespaces.
pub(crate) fn select_hashings<'r>(
    index: &'r Index,
    hashed: &mut HashedQuery<'_>,
) -> Vec<OtherNamespace<'r>> {
    let query = hashed.query;
    for (block_size, scheme) in index.journal.freed_schemes() {
        if !matches!(query.prompt, Prompt::EngineHashes(_))
            && query.block_size.is_none_or(|it| it == block_size)
        {
            hashed.add_own(BlockHashing {
                block_size,
                scheme,
                without_extras: false,
            });
        }
    }
    let others = other_namespaces(index, query);
    others
        .iter()
        .for_each(|other| hashed.add_other(other.hashing));
    others
}

/// Explains matches that `searches` have just found in a shard.
pub(super) fn explain_matches(
    index: &Index,
    hashed: &mut HashedQuery<'_>,
    searches: &mut [Search],
    matches: impl Iterator<Item = WorkerMatch>,
) -> Vec<WorkerExplanation> {
    let others = select_hashings(index, hashed);
    hashed.hash();
    searches
        .iter_mut()
        .for_each(|search| search.skip_holes(index, hashed, usize::MAX));
    let explainer = Explainer {
        index,
        hashed,
        searches,
    };
    let mut workers: Vec<WorkerExplanation> =
        matches.map(|matched| explainer.outline(matched)).collect();
    let removals = newest_removals(index, hashed, &workers);
    let streams = workers.iter().map(|worker| {
        worker.broke_at?;
        Some((
            explainer.stream(&worker.matched)?,
            worker.matched.matched_tokens,
        ))
    });
    let elsewhere = longer_match_elsewhere(index, hashed, &others, &streams.collect::<Vec<_>>());
    for (worker, elsewhere) in workers.iter_mut().zip(elsewhere) {
        worker.reason = explainer.reason(worker, &removals, elsewhere);
    }
    explainer.add_earlier_losses(&mut workers);
    workers
}

struct Explainer<'a, 'q> {
    index: &'a Index,
    hashed: &'a HashedQuery<'q>,
    searches: &'a [Search],
}

impl Explainer<'_, '_> {
    /// Builds an explanation with the position at which the match ends. The reason is filled in
    /// later.
    fn outline(&self, matched: WorkerMatch) -> WorkerExplanation {
        let prompt_blocks = match self.hashed.query.prompt {
            Prompt::EngineHashes(hashes) => hashes.len(),
            _ => self.search(&matched).map_or_else(
                || {
                    self.hashed
                        .query
                        .prompt_tokens()
                        .checked_div(matched.block_size as usize)
                        .unwrap_or(0)
                },
                |search| self.hashed.hashes(search.hashing).len(),
            ),
        };
        let whole = matched.block_size > 0 && matched.matched_blocks >= prompt_blocks;
        let broke_at = (!whole).then_some(matched.matched_blocks);
        let held_beyond = broke_at.map_or(0, |at| self.held_beyond(&matched, at));
        WorkerExplanation {
            matched,
            prompt_blocks,
            broke_at,
            held_beyond,
            reason: Reason::NeverStored,
            earlier_loss: None,
        }
    }

    fn search(&self, matched: &WorkerMatch) -> Option<&Search> {
        let searches = self.searches.iter();
        searches
            .filter(|search| {
                search.has_namespace() && search.hashing.block_size == matched.block_size
            })
            .max_by_key(|search| search.path.ends().len())
    }

    fn stream(&self, matched: &WorkerMatch) -> Option<&Stream> {
        self.index.workers.find_stream(&StreamId {
            worker: matched.worker.id.clone(),
            dp_rank: matched.dp_rank,
        })
    }

    /// Returns the number of blocks that the stream holds after the first missing one.
    fn held_beyond(&self, matched: &WorkerMatch, broke_at: usize) -> usize {
        let Some(search) = self.search(matched) else {
            return 0;
        };
        let Some(stream) = self.stream(matched) else {
            return 0;
        };
        let mut start = 0;
        let segments =
            self.index
                .blocks
                .tree()
                .segments(&search.path)
                .map(|(end, segment_owners)| {
                    let blocks =
                        end.saturating_sub(std::mem::replace(&mut start, end).max(broke_at + 1));
                    if segment_owners.is_some_and(|segment_owners| {
                        stream
                            .owners
                            .iter()
                            .any(|owner| segment_owners.contains(owner.number))
                    }) {
                        blocks
                    } else {
                        0
                    }
                });
        segments.sum()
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
        let blocks = self.hashed.own_blocks(at);
        let newest = blocks
            .filter_map(|hash| removals.get(&(stream.serial, hash)))
            .max_by_key(|d| d.at_ms);
        if let Some(removal) = newest {
            return self.removal_reason(stream, removal);
        }
        elsewhere.map_or_else(
            || self.fallback_reason(stream),
            |what| Reason::OtherNamespace { what },
        )
    }

    /// Sets `earlier_loss` for the streams that hold the whole prompt. O(journal + blocks).
    fn add_earlier_losses(&self, workers: &mut [WorkerExplanation]) {
        let complete = workers.iter().filter(|worker| worker.broke_at.is_none());
        let Some(blocks) = complete.map(|worker| worker.prompt_blocks).max() else {
            return;
        };
        let losses = latest_losses(self.index, self.hashed, blocks);
        for worker in workers
            .iter_mut()
            .filter(|worker| worker.broke_at.is_none())
        {
            if let Some(stream) = self.stream(&worker.matched)
                && let Some((block, removal)) = losses.get(&stream.serial)
            {
                worker.earlier_loss = Some((*block, self.removal_reason(stream, removal)));
            }
        }
    }

    /// Returns the group that ends the match of a hybrid model; `None` if it is a group that needs
    /// every block.
    fn lacking_group(&self, stream: &Stream, matched: &WorkerMatch) -> Option<(Group, String)> {
        let search = self.search(matched)?;
        if !stream.is_hybrid() {
            return None;
        }
        let blocks = matched.matched_blocks;
        let lacking = first_lacking(self.index, self.hashed, search, stream, blocks)?;
        let need = match lacking.required {
            Required::All => return None,
            Required::Window(tokens) => {
                if let Some(part) = find_missing_part(self.index, stream, search, blocks) {
                    return Some((part.group, part.to_string()));
                }
                format!("the last {tokens} tokens before a boundary (sliding window)")
            }
            Required::RequestWindow(tokens) => {
                format!("the last {tokens} tokens of the request (drafter window)")
            }
            Required::SinceMultiple(tokens) => {
                format!("the tokens since the last multiple of {tokens} (chunked local attention)")
            }
            Required::State => "the state at a boundary (mamba)".to_owned(),
        };
        Some((lacking.group, need))
    }

    fn removal_reason(&self, stream: &Stream, removal: &Removal) -> Reason {
        let at_ms = removal.at_ms;
        let batch = removal.batch;
        match removal.cause() {
            RemovalCause::Removed => {
                let tier = self.index.journal.tier(removal).cloned();
                let tier = tier.unwrap_or_else(|| Tier::Other("another tier".to_owned()));
                Reason::Removed { tier, at_ms, batch }
            }
            RemovalCause::Evicted => Reason::Evicted { at_ms },
            RemovalCause::Cleared | RemovalCause::Unregistered => Reason::Cleared { at_ms, batch },
            RemovalCause::Restarted => Reason::GenerationChanged { at_ms },
            RemovalCause::Purged => last_gap(stream).unwrap_or(Reason::LostInGap {
                at_ms,
                first: batch,
                last: batch,
            }),
        }
    }

    /// Returns the reason for a block that is not in the journal.
    fn fallback_reason(&self, stream: &Stream) -> Reason {
        last_gap(stream).unwrap_or(match self.index.journal.discarded_until_ms {
            Some(since_ms) => Reason::BeforeJournal { since_ms },
            None => Reason::NeverStored,
        })
    }
}

/// Returns the stream's most recent loss of batches since its engine last restarted.
fn last_gap(stream: &Stream) -> Option<Reason> {
    let current_generation = stream
        .incidents
        .iter()
        .rev()
        .take_while(|i| !matches!(i, Incident::Generation { .. }));
    current_generation
        .into_iter()
        .find_map(|incident| match incident {
            Incident::Gap { first, last, at_ms } => Some(Reason::LostInGap {
                at_ms: *at_ms,
                first: *first,
                last: *last,
            }),
            Incident::Generation { .. } => None,
        })
}

/// Returns the newest journal entry of each block at which a match ends. O(journal), for all
/// streams together.
fn newest_removals(
    index: &Index,
    hashed: &HashedQuery<'_>,
    workers: &[WorkerExplanation],
) -> HashMap<(u32, SequenceHash), Removal> {
    let mut breaks: Vec<SequenceHash> = Vec::new();
    for at in workers.iter().filter_map(|worker| worker.broke_at) {
        breaks.extend(hashed.own_blocks(at));
    }
    breaks.sort_unstable();
    breaks.dedup();
    let mut found = HashMap::new();
    for removal in index.journal.search(breaks.iter().copied()) {
        if breaks.binary_search(&removal.block).is_ok() {
            found
                .entry((removal.stream, removal.block))
                .or_insert(removal);
        }
    }
    found
}

/// Returns, by stream, the engine's latest removal among the first `blocks` blocks of the prompt,
/// with the block's index. Of several blocks in one batch, the first counts.
fn latest_losses(
    index: &Index,
    hashed: &HashedQuery<'_>,
    blocks: usize,
) -> HashMap<u32, (usize, Removal)> {
    let positions: HashMap<SequenceHash, usize> = (0..blocks)
        .flat_map(|at| hashed.own_blocks(at).map(move |block| (block, at)))
        .collect();
    let mut found = HashMap::new();
    for removal in index.journal.search(positions.keys().copied()) {
        let is_by_engine = matches!(
            removal.cause(),
            RemovalCause::Removed | RemovalCause::Cleared | RemovalCause::Restarted
        );
        if is_by_engine && let Some(&at) = positions.get(&removal.block) {
            let (first, latest) = found.entry(removal.stream).or_insert((at, removal));
            if (removal.at_ms, removal.batch) == (latest.at_ms, latest.batch) && at < *first {
                *first = at;
                *latest = removal;
            }
        }
    }
    found
}
