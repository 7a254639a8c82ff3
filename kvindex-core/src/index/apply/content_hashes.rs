//! Stores blocks of an engine that hashes a block's content without its prefix (SGLang before 0.5.6). The owner then
//! holds a block at every position at which it was ever announced.

use super::applier::Applier;
use crate::command::StoredChain;
use crate::hash::{LocalBlockHash, SequenceHash};
use crate::index::blocks::Blocks;
use crate::tree::owner_set::OwnerNumber;
use crate::tree::run::NamespaceId;

/// Places held blocks. `namespace` is `None` without usable tokens; the positions from earlier events then apply again.
/// `is_new` tells for each block whether the event added its first copy.
pub(super) fn store(
    applier: &mut Applier<'_>,
    namespace: Option<NamespaceId>,
    owner: OwnerNumber,
    stored: &StoredChain,
    is_new: &[bool],
) {
    let max = applier.index.limits.max_orphans_per_owner;
    let blocks = &mut applier.index.blocks;
    // `None` at the start of a prompt, `Some(None)` after unknown content.
    let mut before = stored
        .parent
        .map(|parent| blocks.owner(owner).contents.get(parent).map(|it| it.local));
    let mut held = Vec::new();
    for (i, block) in stored.engine_hashes.iter().copied().enumerate() {
        if let Some(namespace) = namespace {
            let local = stored.local_hashes[i];
            let contents = &blocks.owner(owner).contents;
            let position = (before != Some(None))
                .then(|| (namespace, content_position(before.flatten(), local)));
            before = Some(Some(local));
            if contents.get(block).is_none() && contents.len() >= max {
                applier.carry_over.outcome.unjoinable += 1;
            } else if blocks.learn_content(owner, block, local, position) {
                held.extend(position);
            }
        }
        if is_new[i] {
            held.extend(blocks.owner(owner).contents.positions(block));
        }
    }
    held.into_iter()
        .for_each(|position| blocks.store_content(owner, position));
    if let Some(namespace) = namespace {
        record_parents(blocks, namespace, owner, stored);
    }
    if blocks.owner(owner).contents.len() >= max {
        applier.mark_incomplete();
    }
}

/// Records the predecessor of each stored block, for the order of eviction. The event does not show which position of
/// its parent it continues; the newest one is used.
fn record_parents(
    blocks: &mut Blocks,
    namespace: NamespaceId,
    owner: OwnerNumber,
    stored: &StoredChain,
) {
    let parent = stored
        .parent
        .and_then(|parent| blocks.owner(owner).contents.get(parent));
    let mut before = parent.map(|parent| parent.local);
    let mut previous = parent
        .and_then(|parent| parent.positions.last())
        .map(|(_, hash)| *hash);
    for local in &stored.local_hashes {
        let hash = content_position(before, *local);
        if let Some((at, previous)) = blocks.tree().head(namespace, hash).zip(previous) {
            blocks.change_ancestors(at.run, |ancestors| ancestors.with_parent(previous));
        }
        before = Some(*local);
        previous = Some(hash);
    }
}

/// Returns the position of a block that follows a block with the content `before`.
fn content_position(before: Option<LocalBlockHash>, local: LocalBlockHash) -> SequenceHash {
    SequenceHash::chain(before.map(|before| SequenceHash(before.0)), local)
}
