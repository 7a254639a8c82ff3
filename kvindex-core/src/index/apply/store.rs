//! Fast path for the ordinary store: a chain with a known parent is added to the tree stretch by stretch, by shared
//! hashes if the owner uses the same ones. All other cases are handled block by block in
//! [`apply::place`](crate::index::apply::place).

use crate::command::StoredRun;
use crate::hash::{EngineBlockHash, SequenceHash};
use crate::index::apply::BatchApplier;
use crate::index::outcome::ChangeEvent;
use crate::index::tree::owner_set::OwnerSlot;
use crate::index::tree::{NamespaceId, Position};

/// Blocks to be stored, each one below the previous one.
struct Chain<'a> {
    namespace_id: NamespaceId,
    owner: OwnerSlot,
    engine: &'a [EngineBlockHash],
    hashes: &'a [SequenceHash],
    /// Whether further copies are counted.
    counted: bool,
}

/// Consecutive blocks of a [`Chain`]: `n` blocks from index `from` on, the first one at `position`.
#[derive(Clone, Copy)]
struct ChainPart {
    from: usize,
    position: Position,
    n: usize,
    parent: Option<Position>,
}

impl BatchApplier<'_> {
    /// Stores a run of blocks below `after`. No copy of them has been counted yet.
    pub(crate) fn store_chain(
        &mut self,
        namespace_id: NamespaceId,
        owner: OwnerSlot,
        after: Option<Position>,
        run: &StoredRun,
        counted: bool,
    ) {
        let mut hashes = std::mem::take(&mut self.index.chain_buffer);
        let mut before = after.and_then(|at| self.index.view.tree.hash_at(at));
        hashes.extend(run.local_hashes.iter().map(|local| {
            let hash = SequenceHash::chain(before, *local);
            before = Some(hash);
            hash
        }));
        let chain = Chain { namespace_id, owner, engine: &run.engine_hashes, hashes: &hashes, counted };
        let has_waiters = self.has_waiters(owner);
        let (mut stored, mut last, mut placed) = (0, after, Vec::new());
        // Blocks from this index on were not held before the event.
        let mut fresh = 0;
        while stored < hashes.len() {
            let Some((n, new)) = self.store_stretch(&chain, stored, &mut last) else { break };
            if !new {
                fresh = stored + n;
            }
            if has_waiters && new {
                let position = |block: &EngineBlockHash| Some((*block, self.position(owner, *block)?));
                placed.extend(chain.engine[stored..stored + n].iter().filter_map(position));
            }
            stored += n;
        }
        hashes.clear();
        self.index.chain_buffer = hashes;
        let rest = &run.engine_hashes[stored..];
        if !rest.is_empty() {
            self.add_copies(owner, rest, counted);
            let fresh = run.engine_hashes[fresh..stored].iter().copied().collect();
            let local = &run.local_hashes[stored..];
            placed.extend(self.place_held_chain(namespace_id, owner, last, rest, local, fresh));
        }
        self.wake(owner, placed);
    }

    /// Stores the next stretch, below `last`. Returns its length, and true if its blocks were not held before. Returns
    /// `None` and changes nothing if the blocks need the general path.
    fn store_stretch(
        &mut self,
        chain: &Chain<'_>,
        from: usize,
        last: &mut Option<Position>,
    ) -> Option<(usize, bool)> {
        let stretch = self.index.view.tree.stretch(chain.namespace_id, *last, &chain.hashes[from..]);
        let part = ChainPart { from, position: stretch.position, n: stretch.n, parent: *last };
        let stored = if stretch.new { self.store_new(chain, part) } else { self.store_known(chain, part) };
        let (n, new) = stored?;
        self.index.ages.touch(part.position.run);
        *last = Some(Position { run: part.position.run, offset: part.position.offset + n as u32 - 1 });
        Some((n, new))
    }

    /// Stores blocks that are already in the tree.
    fn store_known(&mut self, chain: &Chain<'_>, part: ChainPart) -> Option<(usize, bool)> {
        let (owner, position) = (chain.owner, part.position);
        let index = &mut *self.index;
        let holder = index.registry.owner_mut(owner)?;
        let blocks = &chain.engine[part.from..part.from + part.n];
        let is_private = index.shared_hashes.is_private(position.run, owner);
        let n = if is_private { 0 } else { index.shared_hashes.match_len(holder.domain, position, blocks) };
        if n == 0 {
            return self.store_private(chain, part, false);
        }
        let (end, held) = index.view.tree.uniform_until(position, n, owner);
        let part = ChainPart { n: (end - position.offset) as usize, ..part };
        let blocks = &blocks[..part.n];
        if held {
            for block in blocks.iter().filter(|_| chain.counted) {
                holder.blocks.add_copy(*block);
            }
            self.outcome.copies += part.n as u64;
            return Some((part.n, false));
        }
        if holder.blocks.holds_any_private(blocks) {
            return None;
        }
        holder.blocks.add_shared(part.n);
        self.hold(chain, part, false);
        Some((part.n, true))
    }

    /// Stores blocks that are new to the tree.
    fn store_new(&mut self, chain: &Chain<'_>, part: ChainPart) -> Option<(usize, bool)> {
        let (owner, position) = (chain.owner, part.position);
        let index = &mut *self.index;
        let holder = index.registry.owner_mut(owner)?;
        let blocks = &chain.engine[part.from..part.from + part.n];
        if holder.blocks.holds_any_private(blocks) {
            return None;
        }
        let is_private = index.shared_hashes.is_private(position.run, owner);
        if is_private || !index.shared_hashes.try_insert(holder.domain, position, blocks) {
            return self.store_private(chain, part, true);
        }
        holder.blocks.add_shared(part.n);
        self.hold(chain, part, true);
        Some((part.n, true))
    }

    /// Stores blocks by the owner's private hashes.
    fn store_private(&mut self, chain: &Chain<'_>, part: ChainPart, create: bool) -> Option<(usize, bool)> {
        let (owner, position) = (chain.owner, part.position);
        let (end, held) = self.index.view.tree.uniform_until(position, part.n, owner);
        let part = ChainPart { n: (end - position.offset) as usize, ..part };
        let blocks = &chain.engine[part.from..part.from + part.n];
        let shares = self.index.registry.owner(owner)?.blocks.shared_count() > 0;
        if shares && blocks.iter().any(|block| self.position(owner, *block).is_some()) {
            return None;
        }
        self.index.make_hashes_private(position.run, owner);
        let holder = self.index.registry.owner_mut(owner)?;
        if holder.blocks.add_at(blocks, position, held).is_none() {
            if self.index.held_blocks().parts_of(position.run, owner).next().is_none() {
                self.index.shared_hashes.unmark_private(position.run, owner);
            }
            return None;
        }
        if held {
            self.index.entries += part.n;
            self.outcome.stored += part.n as u64;
        } else {
            self.hold(chain, part, create);
        }
        Some((part.n, true))
    }

    /// Adds the owner to the holders of blocks that it did not hold. `create` is true if they are new to the tree.
    fn hold(&mut self, chain: &Chain<'_>, part: ChainPart, create: bool) {
        let position = part.position;
        self.index.entries += part.n;
        self.outcome.stored += part.n as u64;
        self.index.enter_run(position, chain.owner);
        let blocks = &chain.hashes[part.from..part.from + part.n];
        if create {
            self.index.record_ancestors(position, part.parent);
        }
        let prepared = create.then(|| self.index.view.tree.prepare(chain.namespace_id, position, blocks));
        let freed = self.index.view.edit(|view| {
            let freed = prepared.map(|prepared| view.tree.create(position, blocks, prepared));
            view.tree.hold(position.run, position.offset..position.offset + part.n as u32, chain.owner);
            freed
        });
        drop(freed);
        self.notify_stored(chain.owner, chain.namespace_id, part.parent, blocks);
    }

    /// Reports to subscribers that an owner now holds these blocks.
    pub(crate) fn notify_stored(
        &mut self,
        owner: OwnerSlot,
        namespace_id: NamespaceId,
        parent: Option<Position>,
        blocks: &[SequenceHash],
    ) {
        let Self { index, on_change, batch, .. } = self;
        if !index.has_listeners {
            return;
        }
        let stream = index.registry.stream(self.stream);
        let parts = stream.zip(index.registry.owner(owner)).zip(index.view.namespaces.get(namespace_id));
        if let Some(((stream, owner), namespace)) = parts {
            let (stream, tier, group, batch) = (&stream.id, &owner.tier, owner.group, *batch);
            let before = parent.and_then(|at| index.view.tree.run(at.run)?.blocks.get(..=at.offset as usize));
            let before = before.unwrap_or_default();
            on_change(ChangeEvent::Stored { stream, batch, tier, group, namespace, blocks, before });
        }
    }
}
