//! Reads a node's answer, and changes it for routed prompts.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use kvindex_proto::v1;

use super::SPECULATIVE;

/// What a node has answered for one stream.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reported {
    pub(super) matched_blocks: u64,
    pub(super) block_size: u32,
    pub(super) generation: u64,
}

/// A match by a routed prompt that is longer than the node's.
#[derive(Debug)]
pub(super) struct LongerMatch {
    pub(super) blocks: u64,
    pub(super) block_size: u32,
    /// An earlier row of the stream, for the worker's description.
    pub(super) row: Arc<v1::WorkerMatch>,
}

/// Longer matches by worker id and rank.
pub(super) type LongerMatches = HashMap<(String, u32), LongerMatch>;

/// What the caller has asked for.
#[derive(Debug)]
pub(super) struct Limits {
    top_k: Option<u32>,
    min_matched_blocks: u32,
    lengths: bool,
}

impl From<&v1::WorkerMatch> for Reported {
    fn from(row: &v1::WorkerMatch) -> Self {
        let generation = row.trust.as_ref().map_or(0, |trust| trust.generation);
        Self { matched_blocks: row.matched_blocks, block_size: row.block_size, generation }
    }
}

impl Reported {
    /// Returns all streams of an answer, by worker id and rank.
    pub(super) fn by_stream(answer: &v1::MatchResponse) -> HashMap<(&str, u32), Self> {
        let lengths = answer.lengths.iter().flat_map(v1::MatchLength::streams).map(|stream| {
            let v1::StreamLength { worker_id, dp_rank, generation, length } = stream;
            let matched_blocks = matched_blocks(length);
            ((worker_id, dp_rank), Self { matched_blocks, block_size: length.block_size, generation })
        });
        let rows = answer.workers.iter().map(|row| ((&*row.worker_id, row.dp_rank), row.into()));
        lengths.chain(rows).collect()
    }
}

impl Limits {
    /// Changes a request so that its answer has every stream, as a row or as a length.
    pub(super) fn widen(request: &mut v1::MatchRequest) -> Self {
        let limits = Self {
            top_k: request.top_k.filter(|top_k| *top_k > 0),
            min_matched_blocks: std::mem::take(&mut request.min_matched_blocks),
            lengths: request.lengths,
        };
        // Only rows say what a worker can load from the pool. The best rows may have too few blocks if these are large.
        request.top_k = limits.top_k.filter(|_| !request.pool && limits.min_matched_blocks == 0);
        request.lengths |= request.top_k.is_some();
        limits
    }

    /// Removes from an answer what the caller has not asked for.
    pub(super) fn apply(&self, answer: &mut v1::MatchResponse) {
        let min_blocks = u64::from(self.min_matched_blocks);
        answer.lengths.retain(|length| self.lengths && matched_blocks(length) >= min_blocks);
        answer.workers.retain(|worker| worker.matched_blocks >= min_blocks);
        answer.workers.truncate(self.top_k.map_or(usize::MAX, |top_k| top_k as usize));
    }
}

/// Replaces matches by longer ones. Adds a row for each of these streams whose description is known.
pub(super) fn lengthen(answer: &mut v1::MatchResponse, longer: &LongerMatches) {
    if longer.is_empty() {
        return;
    }
    for ((worker_id, dp_rank), LongerMatch { blocks, block_size, row: earlier }) in longer {
        let matched_tokens = blocks * u64::from(*block_size);
        let mut at =
            answer.workers.iter().position(|row| (&row.worker_id, row.dp_rank) == (worker_id, *dp_rank));
        if let Some(length) = take_stream(&mut answer.lengths, worker_id, *dp_rank) {
            if at.is_none() && !earlier.model.is_empty() {
                at = Some(answer.workers.len());
                answer.workers.extend(length.streams().map(|stream| described(stream.to_match(), earlier)));
            }
            answer.lengths.push(v1::MatchLength { matched_tokens, block_size: *block_size, ..length });
        }
        let Some(row) = at.map(|at| &mut answer.workers[at]) else { continue };
        (row.matched_blocks, row.block_size, row.matched_tokens) = (*blocks, *block_size, matched_tokens);
        row.uncached_tokens = answer.prompt_tokens.saturating_sub(matched_tokens);
        row.with_pool_tokens = row.with_pool_tokens.map(|tokens| tokens.max(matched_tokens));
        row.ambiguous = true;
        row.doubts.push(SPECULATIVE.to_owned());
    }
    answer.no_match = None;
    // The sort orders of the nodes.
    answer.lengths.retain(|length| !length.worker_ids.is_empty());
    answer.lengths.sort_by_key(|length| Reverse(length.matched_tokens));
    answer.workers.sort_by(|one, other| {
        let by_tokens = other.matched_tokens.cmp(&one.matched_tokens);
        by_tokens.then_with(|| one.worker_id.cmp(&other.worker_id)).then(one.dp_rank.cmp(&other.dp_rank))
    });
}

/// Removes a stream from its entry, and returns an entry with only that stream.
fn take_stream(lengths: &mut [v1::MatchLength], worker_id: &str, dp_rank: u32) -> Option<v1::MatchLength> {
    lengths.iter_mut().find_map(|length| {
        let at = length.streams().position(|it| (it.dp_rank, it.worker_id) == (dp_rank, worker_id))?;
        Some(v1::MatchLength {
            state: length.state.clone(),
            worker_ids: vec![length.worker_ids.swap_remove(at)],
            dp_ranks: vec![length.dp_ranks.swap_remove(at)],
            generations: vec![length.generations.swap_remove(at)],
            ..*length
        })
    })
}

/// Returns `row` with the worker's description of an earlier row.
fn described(row: v1::WorkerMatch, earlier: &v1::WorkerMatch) -> v1::WorkerMatch {
    let v1::WorkerMatch { address, pod, service, role, pd_group, model, labels, .. } = earlier.clone();
    v1::WorkerMatch { address, pod, service, role, pd_group, model, labels, ..row }
}

fn matched_blocks(length: &v1::MatchLength) -> u64 {
    length.matched_tokens.checked_div(length.block_size.into()).unwrap_or(0)
}
