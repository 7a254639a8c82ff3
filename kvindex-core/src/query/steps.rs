//! The read path: the three steps of a query in each shard, and the merge of their results.
//!
//! `shards` yields one shard guard at a time, so a query never holds more than one read lock.
//!
//! The prompt is hashed once (`hashed.rs`). These steps then run in each shard, under its read
//! lock:
//!
//! 1. **Lengths** (`measure.rs`): computes every stream's match length, for all tiers at once and
//!    sixteen streams per 64-bit mask. The prefix tree measures plain (non-hybrid) models, and
//!    `add_up_tiers` (`tree/lengths.rs`) makes each tier's length include the faster tiers.
//!    `hybrid.rs` handles hybrid models and matches that may need a tier which stores whole chunks
//!    of blocks, for sixteen streams with the same KV-cache groups at once. It also matches some
//!    streams individually: those with a non-standard tier and, in a query by engine hashes, those
//!    of a plain model with private engine hashes (not shared with other streams) or a block size
//!    other than the query's. Finally, the worker's shared store, if any, extends the match
//!    (`stores.rs`).
//! 2. **Select** (`select.rs`): applies the query's filter as masks, and keeps the best `top_k`
//!    streams of all shards so far.
//! 3. **Describe** (`describe.rs`): reads the tiers, stamp (event position and coverage) and doubts
//!    (reasons why a match may be wrong) of those streams. The results are built after the last
//!    lock is released. `stamps.rs` describes all streams in short form, if the query asks for that.
//!
//! `explain.rs` runs the same steps and adds the reason why each match ends.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::ops::Deref;
use std::sync::Arc;

use super::answer::{Length, Lengths, Matches};
use super::describe::Survivor;
use super::explain::{Explanation, explain_matches};
use super::hashed::HashedQuery;
use super::held_prefix::{FoundPrefixes, HeldPrefix};
use super::measure::Measured;
use super::select::{Cutoff, best_streams};
use super::stamps::stamp_lengths;
use super::stores::StoreContents;
use crate::index::Index;
use crate::tree::owner_set::StreamNumber;

/// Per-thread buffers that are reused across queries.
#[derive(Default)]
struct Scratch {
    measured: Measured,
    best: Vec<(StreamNumber, Length)>,
    /// The lengths of all shards so far.
    lengths: Vec<Length>,
    /// The best streams of all shards so far. Sorted once there are `top_k` of them.
    survivors: Vec<Survivor>,
}

thread_local! {
    static SCRATCH: RefCell<Scratch> = RefCell::default();
}

impl Scratch {
    /// Runs the three query steps in one shard. Returns false if the shard has no worker for the
    /// model.
    fn search(
        &mut self,
        index: &Index,
        hashed: &mut HashedQuery<'_>,
        stores: &StoreContents,
    ) -> bool {
        let query = hashed.query;
        let Some(model) = index.workers.models().get(query.tenant, query.model) else {
            return false;
        };
        self.measured.measure(index, model, hashed);
        stores.extend_matches(model, &mut self.measured);
        let top_k = query.top_k.unwrap_or(usize::MAX);
        let Some(last) = top_k.checked_sub(1) else {
            return true;
        };

        let to_beat = self.survivors.get(last).map(Survivor::rank);
        let cutoff = Cutoff {
            top_k,
            min_tokens: to_beat.map_or(0, |(Reverse(tokens), ..)| tokens),
            min_blocks: query.min_blocks,
        };
        best_streams(
            &index.workers,
            model,
            &self.measured.lengths,
            cutoff,
            &mut self.best,
        );
        let better = self.best.partition_point(|(stream_number, length)| {
            let id = index.workers.stream_id(*stream_number);
            to_beat.is_none_or(|to_beat| {
                (Reverse(length.tokens as usize), &id.worker, id.dp_rank) < to_beat
            })
        });

        for &(stream_number, length) in &self.best[..better] {
            self.survivors.push(Survivor::read(
                index,
                model,
                hashed,
                &mut self.measured,
                stream_number,
                length,
            ));
        }
        true
    }

    /// Sorts the survivors, and keeps the best `top_k`.
    fn merge(&mut self, top_k: usize) {
        self.survivors
            .sort_by(|one, other| one.rank().cmp(&other.rank()));
        self.survivors.truncate(top_k);
    }
}

/// Returns the lengths of all selected streams, and the description of the best ones.
pub(crate) fn find(
    shards: impl Iterator<Item: Deref<Target = Index>> + Clone,
    hashed: &mut HashedQuery<'_>,
) -> Matches {
    let query = hashed.query;
    let top_k = hashed.query.top_k.unwrap_or(usize::MAX);
    SCRATCH.with_borrow_mut(|scratch| {
        scratch.lengths.clear();
        scratch.survivors.clear();
        let stamps = query.stamp_lengths.then(Vec::new);
        let mut lengths = Lengths {
            min_blocks: query.min_blocks,
            stamps,
            ..Lengths::default()
        };
        let stores = StoreContents::read(shards.clone(), hashed, &mut scratch.measured);
        for index in shards {
            if !scratch.search(&index, hashed, &stores) {
                continue;
            }
            if let Some(stamps) = &mut lengths.stamps {
                stamp_lengths(&index, hashed, &mut scratch.measured, stamps);
            }
            let ids = Arc::clone(index.workers.ids());
            drop(index);
            scratch.lengths.extend_from_slice(&scratch.measured.lengths);
            lengths.shards.push((scratch.lengths.len(), ids));
            if scratch.survivors.len() >= top_k.max(1) {
                scratch.merge(top_k);
            }
        }
        if scratch.survivors.len() < top_k && lengths.shards.len() > 1 {
            scratch.merge(top_k);
        }
        lengths.all.clone_from(&scratch.lengths);
        let workers = scratch
            .survivors
            .drain(..)
            .map(Survivor::into_match)
            .collect();
        Matches {
            prompt_tokens: query.prompt_tokens(),
            workers,
            lengths,
        }
    })
}

/// Returns where the matches of the best streams end, and why.
pub(crate) fn explain(
    shards: impl Iterator<Item: Deref<Target = Index>> + Clone,
    hashed: &mut HashedQuery<'_>,
) -> Explanation {
    let mut workers = Vec::new();
    let mut journal_since_ms = None;
    SCRATCH.with_borrow_mut(|scratch| {
        scratch.survivors.clear();
        let stores = StoreContents::read(shards.clone(), hashed, &mut scratch.measured);
        for index in shards {
            if scratch.search(&index, hashed, &stores) && !scratch.survivors.is_empty() {
                let matches = scratch.survivors.drain(..).map(Survivor::into_match);
                journal_since_ms = journal_since_ms.max(index.journal.discarded_until_ms);
                workers.extend(explain_matches(
                    &index,
                    hashed,
                    &mut scratch.measured.searches.all,
                    matches,
                ));
            }
        }
    });
    workers.sort_by(|one, other| one.matched.rank().cmp(&other.matched.rank()));
    workers.truncate(hashed.query.top_k.unwrap_or(usize::MAX));
    Explanation {
        prompt_tokens: hashed.query.prompt_tokens(),
        workers,
        journal_since_ms,
    }
}

/// Returns the longest prefix that a selected stream holds.
pub(crate) fn held_prefix<'a>(
    shards: impl Iterator<Item: Deref<Target = Index>>,
    hashed: &'a mut HashedQuery<'_>,
) -> Option<HeldPrefix<'a>> {
    let mut found = FoundPrefixes::default();
    SCRATCH.with_borrow_mut(|scratch| {
        for index in shards {
            if let Some(model) = index
                .workers
                .models()
                .get(hashed.query.tenant, hashed.query.model)
            {
                scratch.measured.measure(&index, model, hashed);
                found.add(&scratch.measured);
            }
        }
    });
    found.into_longest(hashed)
}

#[cfg(test)]
#[path = "steps_test.rs"]
mod tests;
