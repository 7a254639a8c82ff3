//! Blocks of a hybrid model's KV-cache groups. A group may hold only some blocks of a chain, and events may list blocks
//! without their positions.

use crate::command::StoredRun;
use crate::engine::GroupKind;
use crate::hash::SequenceHash;
use crate::index::apply::BatchApplier;
use crate::index::tree::owner_set::OwnerSlot;
use crate::index::tree::{NamespaceId, Position};
use crate::index::workers::owner_state::Map;

impl BatchApplier<'_> {
    /// Places the blocks of a hybrid model's group on the chain of hash units. A block's position is that of its last
    /// unit.
    pub(crate) fn place_hybrid(
        &mut self,
        namespace_id: NamespaceId,
        owner: OwnerSlot,
        after: Option<Position>,
        run: &StoredRun,
    ) {
        let parent_hash = after.and_then(|at| self.index.view.tree.hash_at(at));
        let mut before = parent_hash;
        let chain = run.local_hashes.iter().map(|local| {
            let hash = SequenceHash::chain(before, *local);
            before = Some(hash);
            hash
        });
        let chain: Vec<SequenceHash> = chain.collect();
        let positions = self.positions(namespace_id, owner, run, &chain);
        let (mut blocks, mut last_units) = (Vec::new(), Vec::new());
        for (block, position) in run.engine_hashes.iter().zip(positions) {
            let Some(position) = position.filter(|_| self.position(owner, *block).is_none()) else {
                continue;
            };
            if last_units.last().is_none_or(|last| *last < position) {
                blocks.push(*block);
                last_units.push(position);
            }
        }
        let (mut at, mut next, mut parent) = (0, 0, after);
        let (mut placed, mut touched) = (Vec::with_capacity(blocks.len()), Vec::new());
        let end = last_units.last().map_or(0, |last| last + 1).min(chain.len());
        while at < end {
            let stretch = self.index.ensure_stretch(namespace_id, parent, &chain[at..end]);
            if stretch.position.offset == 0
                && let Some(block) = large_block_before(run, parent_hash, &chain[..at])
            {
                self.index.ancestors.set_large_block(stretch.position.run, block);
            }
            let (run, offset) = (stretch.position.run, stretch.position.offset);
            while let Some(last_unit) = last_units.get(next).filter(|last_unit| **last_unit < at + stretch.n)
            {
                let here = Position { run, offset: offset + (last_unit - at) as u32 };
                // If an event lists an engine hash twice, the first position counts.
                if self.position(owner, blocks[next]).is_none() {
                    if self.index.place_block(owner, blocks[next], here) {
                        self.notify_stored(owner, namespace_id, None, &chain[*last_unit..=*last_unit]);
                    }
                    placed.push((blocks[next], here));
                }
                next += 1;
            }
            touched.push(run);
            parent = Some(Position { run, offset: offset + stretch.n as u32 - 1 });
            at += stretch.n;
        }
        // Blocks without owner at the end of a run are not kept.
        touched.into_iter().for_each(|run| self.index.trim(run));
        self.wake(owner, placed);
        self.place_off_chain(namespace_id, owner, run);
    }

    /// Places the remaining blocks where the stream holds the same engine hashes. An event does not show the extra keys
    /// of the blocks that it leaves out, so from such a block on, its chain is not that of the prompt.
    fn place_off_chain(&mut self, namespace_id: NamespaceId, owner: OwnerSlot, run: &StoredRun) {
        for block in &run.engine_hashes {
            if self.position(owner, *block).is_none()
                && let Some(at) = self.position_within(namespace_id, owner, *block)
            {
                self.place_at(owner, *block, at);
            }
        }
    }

    /// Returns the index of each block's last unit on the chain, if known. An event of a hybrid model may list fewer
    /// blocks than its tokens fill, without saying which. Blocks that another group has placed are found by their
    /// engine hash. Blocks between two found ones are numbered if there is only one way to do so.
    fn positions(
        &self,
        namespace_id: NamespaceId,
        owner: OwnerSlot,
        run: &StoredRun,
        chain: &[SequenceHash],
    ) -> Vec<Option<usize>> {
        let stride = run.stride.max(1) as usize;
        let (blocks, total) = (run.engine_hashes.len(), chain.len() / stride);
        if total == blocks {
            return (0..blocks).map(|i| Some((i + 1) * stride - 1)).collect();
        }
        let ends = chain.iter().skip(stride - 1).step_by(stride);
        let numbers: Map<SequenceHash, usize> =
            ends.enumerate().map(|(number, hash)| (*hash, number)).collect();
        let mut from = 0;
        let mut found: Vec<Option<usize>> = Vec::with_capacity(blocks);
        for block in &run.engine_hashes {
            let at = self.position_within(namespace_id, owner, *block);
            let hash = at.and_then(|at| self.index.view.tree.hash_at(at));
            let number = hash.and_then(|hash| numbers.get(&hash).copied()).filter(|number| *number >= from);
            from = number.map_or(from, |number| number + 1);
            found.push(number);
        }
        let window = run.sliding_window.filter(|_| run.kind == Some(GroupKind::SlidingWindow));
        let block_size = run.block_size.saturating_mul(run.stride).max(1);
        fill_gaps(
            &mut found,
            total,
            window.map_or(0, |tokens| tokens.saturating_sub(1).div_ceil(block_size) as usize),
        );
        found.into_iter().map(|number| number.map(|n| (n + 1) * stride - 1)).collect()
    }
}

/// Returns the last complete block of an event's first `units`, or its `parent` if there is none. Returns `None` if
/// the units end with a block, or the group does not need every block.
fn large_block_before(
    run: &StoredRun,
    parent: Option<SequenceHash>,
    units: &[SequenceHash],
) -> Option<SequenceHash> {
    let incomplete = units.len() % run.stride.max(1) as usize;
    if incomplete == 0 || matches!(run.kind, Some(GroupKind::SlidingWindow | GroupKind::Mamba)) {
        return None;
    }
    units[..units.len() - incomplete].last().copied().or(parent)
}

/// Numbers the blocks between found ones (and after the last one) if exactly as many numbers are free as there are
/// blocks. If unknown blocks and the found ones right after them are together as many as a sliding window covers
/// (`window`), the engine kept exactly these, so they are consecutive. `found` ascends and stays below `total`.
fn fill_gaps(found: &mut [Option<usize>], total: usize, window: usize) {
    for by_window in [false, true] {
        let (mut start, mut free_from) = (0, 0);
        while start < found.len() {
            let end = found[start..].iter().position(Option::is_some).map_or(found.len(), |n| start + n);
            let next = found.get(end).copied().flatten();
            let (free_to, blocks) = (next.unwrap_or(total), end - start);
            let free = free_to.saturating_sub(free_from);
            let fits = if by_window {
                let after =
                    next.map(|next| (next..).zip(&found[end..]).take_while(|(n, at)| **at == Some(*n)));
                blocks < free && after.is_some_and(|after| blocks + after.count() == window)
            } else {
                blocks == free
            };
            if fits {
                for (number, block) in (free_to - blocks..free_to).zip(&mut found[start..end]) {
                    *block = Some(number);
                }
            }
            (start, free_from) = (end + 1, free_to + 1);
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
        assert_eq!(filled(vec![None, Some(1), None, None], 4), all(&[0, 1, 2, 3]));
        assert_eq!(filled(vec![None, None], 2), all(&[0, 1]));
        assert_eq!(filled(vec![None, Some(3), None], 6), [None, Some(3), None], "ambiguous");
        assert_eq!(filled(vec![Some(2), Some(3)], 6), all(&[2, 3]));
        assert_eq!(filled(Vec::new(), 6), []);
    }

    #[test]
    fn blocks_of_a_complete_window_are_numbered_consecutively() {
        let mut found = vec![None, None, Some(7), None, Some(15), None, Some(22), None, Some(24), None];
        fill_gaps(&mut found, 32, 3);
        let whole = [Some(5), Some(6), Some(7), None, Some(15), None, Some(22), Some(23), Some(24), None];
        assert_eq!(found, whole, "blocks outside a complete window get no number");
    }
}
