//! Blocks of a hybrid model's KV-cache groups. A group may hold only some blocks of a chain, and
//! events may list blocks without their positions. To *place* a block is to assign it a position in
//! the prefix tree.
//!
//! All groups share one chain of hashes, because the group is not part of vLLM's hash. With a
//! namespace for each block size, events that list only some of their blocks could not be placed.
//!
//! An owner holds only the hash at which each of its blocks ends. Holding all hashes that a block
//! covers would need fewer segments. But a removal could then change several runs, and a partial
//! Mamba state would look like a whole block.

use super::applier::{Applier, STEP_BUDGET};
use crate::command::{LocatedBlock, StoredChain};
use crate::containers::Map;
use crate::engine::GroupKind;
use crate::hash::SequenceHash;
use crate::ids::Tier;
use crate::index::namespaces::NamespaceKey;
use crate::tree::owner_set::OwnerNumber;
use crate::tree::run::{NamespaceId, Position};

/// Places the blocks of a store event, which the group `owner` already holds, on the event's chain
/// of sequence hashes. A block can span several hashes, and its position is that of the last one.
pub(super) fn place(
    applier: &mut Applier<'_>,
    namespace: NamespaceId,
    owner: OwnerNumber,
    mut parent: Option<Position>,
    stored: &StoredChain,
) {
    let parent_hash = parent.map(|at| applier.index.blocks.tree().hash_at(at));
    let chain: Vec<SequenceHash> = applier.chain_below(parent, &stored.local_hashes);
    let mut unplaced = Vec::new();
    for (block, last_hash) in stored
        .engine_hashes
        .iter()
        .zip(last_hashes(applier, namespace, owner, stored, &chain))
    {
        let is_next = |index: &usize| unplaced.last().is_none_or(|(_, last)| last < index);
        let last_hash =
            last_hash.filter(|index| is_next(index) && applier.position(owner, *block).is_none());
        unplaced.extend(last_hash.map(|index| (*block, index)));
    }
    let end = unplaced
        .last()
        .map_or(0, |(_, last)| last + 1)
        .min(chain.len());
    let mut unplaced = unplaced.into_iter().peekable();
    let mut at = 0;
    let mut placed = Vec::new();
    let mut touched = Vec::new();
    while at < end {
        let range = applier
            .index
            .blocks
            .extend_chain(namespace, parent, &chain[at..end])
            .range;
        if range.start.offset == 0
            && let Some(block) = large_block_before(stored, parent_hash, &chain[..at])
        {
            applier
                .index
                .blocks
                .change_ancestors(range.start.run, |ancestors| {
                    ancestors.with_large_block(block)
                });
        }
        while let Some((block, index)) = unplaced.next_if(|(_, index)| *index < at + range.len) {
            // If an event lists an engine hash twice, the first position counts.
            if applier.position(owner, block).is_none() {
                applier.place(owner, block, range.start.plus(index - at));
                placed.push(block);
            }
        }
        touched.push(range.start.run);
        parent = Some(range.last());
        at += range.len;
    }
    touched
        .into_iter()
        .for_each(|run| applier.index.blocks.trim(run));
    applier.queue_waiting(owner, placed);
    // An event lacks the extra keys (salts, images) of the blocks that it omits, so its hash chain
    // can diverge from the prompt's at such a block. Place the remaining blocks where the stream
    // holds the same engine hashes.
    for block in &stored.engine_hashes {
        if applier.position(owner, *block).is_none()
            && let Some(at) = applier.position_within(namespace, owner, *block)
        {
            applier.place_like_sibling(owner, *block, at);
        }
    }
}

/// Places a partial block that the device holds at the end of its path. The path begins inside the
/// prompt, so its first run has no parent.
pub(super) fn place_located(applier: &mut Applier<'_>, located: &LocatedBlock) {
    let stream = &applier.index.workers[applier.origin.stream_number];
    let blocks = &mut applier.index.blocks;
    let Some(owner) = stream.find_owner(&Tier::Device, located.group) else {
        return;
    };
    let owner = owner.number;
    let held = blocks.owner(owner);
    let is_waiting = held.hashes.is_unplaced(located.block) && !held.is_unconfirmed(located.block);
    let is_valid = located.block_size > 0 && (1..=STEP_BUDGET).contains(&located.path.len());
    if !is_waiting || !is_valid {
        return;
    }
    let key = NamespaceKey {
        tenant: &stream.spec.tenant,
        model: &stream.spec.model,
        lora: located.lora.as_deref(),
    };
    let namespaces = blocks.namespaces_mut();
    let Some(namespace) = namespaces.get_or_insert(
        stream.worker_serial,
        key,
        located.block_size,
        located.scheme,
    ) else {
        applier.stream_mut().is_coupled = true;
        return;
    };
    let mut last = None;
    let mut touched = Vec::new();
    let mut rest = &located.path[..];
    while !rest.is_empty() {
        let range = blocks.extend_chain(namespace, last, rest).range;
        touched.push(range.start.run);
        last = Some(range.last());
        rest = &rest[range.len..];
    }
    *applier.work_done += located.path.len();
    if let Some(at) = last {
        applier.place(owner, located.block, at);
        applier.outcome().joined += 1;
    }
    for run in touched {
        applier.index.blocks.trim(run);
    }
    applier.queue_waiting(owner, vec![located.block]);
}

/// Returns the index of each block's last hash on the chain, if known. A hybrid model's event may
/// list fewer blocks than its tokens fill, without identifying them. Blocks that another group has
/// placed are found by engine hash. The indices of the blocks between them are inferred if they are
/// unambiguous.
fn last_hashes(
    applier: &Applier<'_>,
    namespace: NamespaceId,
    owner: OwnerNumber,
    stored: &StoredChain,
    chain: &[SequenceHash],
) -> Vec<Option<usize>> {
    let hashes_per_block = stored.hashes_per_block.max(1) as usize;
    let blocks = stored.engine_hashes.len();
    let total = chain.len() / hashes_per_block;
    if total == blocks {
        return (0..blocks)
            .map(|i| Some((i + 1) * hashes_per_block - 1))
            .collect();
    }
    let ends = chain
        .iter()
        .skip(hashes_per_block - 1)
        .step_by(hashes_per_block);
    let numbers: Map<SequenceHash, usize> = ends
        .enumerate()
        .map(|(number, hash)| (*hash, number))
        .collect();
    let mut from = 0;
    let mut found: Vec<Option<usize>> = Vec::with_capacity(blocks);
    for block in &stored.engine_hashes {
        let at = applier.position_within(namespace, owner, *block);
        let hash = at.map(|at| applier.index.blocks.tree().hash_at(at));
        let number = hash
            .and_then(|hash| numbers.get(&hash).copied())
            .filter(|number| *number >= from);
        from = number.map_or(from, |number| number + 1);
        found.push(number);
    }
    let window = stored
        .sliding_window
        .filter(|_| stored.kind == Some(GroupKind::SlidingWindow));
    let block_size = stored
        .block_size
        .saturating_mul(stored.hashes_per_block)
        .max(1);
    fill_gaps(
        &mut found,
        total,
        window.map_or(0, |tokens| {
            tokens.saturating_sub(1).div_ceil(block_size) as usize
        }),
    );
    found
        .into_iter()
        .map(|number| number.map(|n| (n + 1) * hashes_per_block - 1))
        .collect()
}

/// Returns the hash that ends the last complete block in `hashes`, a prefix of the event's chain,
/// or `parent` if no block is complete. Returns `None` if `hashes` ends on a block boundary, or if
/// the group does not need every block.
fn large_block_before(
    stored: &StoredChain,
    parent: Option<SequenceHash>,
    hashes: &[SequenceHash],
) -> Option<SequenceHash> {
    let incomplete = hashes.len() % stored.hashes_per_block.max(1) as usize;
    if incomplete == 0
        || matches!(
            stored.kind,
            Some(GroupKind::SlidingWindow | GroupKind::Mamba)
        )
    {
        return None;
    }
    hashes[..hashes.len() - incomplete]
        .last()
        .copied()
        .or(parent)
}

/// Infers the missing block numbers in `found`. A gap of unnumbered blocks is filled if exactly
/// that many numbers are free between its neighbours. It is also filled if the gap and the
/// consecutive known blocks after it add up to `window`, the size of a sliding window: the engine
/// kept exactly that window, so all these blocks are consecutive. `found` must be ascending and
/// below `total`.
fn fill_gaps(found: &mut [Option<usize>], total: usize, window: usize) {
    for by_window in [false, true] {
        let mut start = 0;
        let mut free_from = 0;
        while start < found.len() {
            let end = found[start..]
                .iter()
                .position(Option::is_some)
                .map_or(found.len(), |n| start + n);
            let next = found.get(end).copied().flatten();
            let free_to = next.unwrap_or(total);
            let blocks = end - start;
            let free = free_to.saturating_sub(free_from);
            let fits = if by_window {
                let after = next.map(|next| {
                    (next..)
                        .zip(&found[end..])
                        .take_while(|(n, at)| **at == Some(*n))
                });
                blocks < free && after.is_some_and(|after| blocks + after.count() == window)
            } else {
                blocks == free
            };
            if fits {
                for (number, block) in (free_to - blocks..free_to).zip(&mut found[start..end]) {
                    *block = Some(number);
                }
            }
            start = end + 1;
            free_from = free_to + 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::fill_gaps;

    fn filled(mut found: Vec<Option<usize>>, total: usize) -> Vec<Option<usize>> {
        fill_gaps(&mut found, total, 0);
        found
    }

    #[test]
    fn blocks_are_numbered_only_if_unambiguous() {
        let all = |numbers: &[usize]| numbers.iter().copied().map(Some).collect::<Vec<_>>();
        assert_eq!(filled(vec![Some(3), None, Some(5)], 6), all(&[3, 4, 5]));
        assert_eq!(
            filled(vec![None, Some(1), None, None], 4),
            all(&[0, 1, 2, 3])
        );
        assert_eq!(filled(vec![None, None], 2), all(&[0, 1]));
        assert_eq!(
            filled(vec![None, Some(3), None], 6),
            [None, Some(3), None],
            "ambiguous"
        );
        assert_eq!(filled(vec![Some(2), Some(3)], 6), all(&[2, 3]));
        assert_eq!(filled(Vec::new(), 6), []);
    }

    #[test]
    fn blocks_of_a_complete_window_are_numbered_consecutively() {
        let mut found = vec![
            None,
            None,
            Some(7),
            None,
            Some(15),
            None,
            Some(22),
            None,
            Some(24),
            None,
        ];
        fill_gaps(&mut found, 32, 3);
        let whole = [
            Some(5),
            Some(6),
            Some(7),
            None,
            Some(15),
            None,
            Some(22),
            Some(23),
            Some(24),
            None,
        ];
        assert_eq!(
            found, whole,
            "blocks outside a complete window get no number"
        );
    }
}
