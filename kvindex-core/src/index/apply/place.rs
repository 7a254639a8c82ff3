//! Places blocks one by one: finds the position in the prefix tree of each block that an owner
//! holds. A chain is placed below its parent, whose engine hash is looked up on all tiers and in
//! all groups of the stream. Blocks with an unknown parent wait for it. Blocks without tokens are
//! placed where the stream holds the same engine hash.
//!
//! For example, the host tier announces block B with parent A before any tier has announced A. B is
//! then held, but has no position, so no prompt matches it. When the device announces A with its
//! tokens, B is placed below A.
//!
//! A block counts as cached on the device only if the engine has reported it there. An event of
//! another tier, such as host memory, never adds or moves a device block. A query's tokens can
//! supply a position, but only for a block that a device event has named. SGLang's dialect is the
//! exception: its unproven hashes become blocks that match only queries by engine hashes. A caller
//! can invent such hashes, and no removal would ever name them. So they get no position, and the
//! engine's own store replaces them instead of adding a copy.
//!
//! Only the device's events decide where a device block lies. A position that rests on another
//! tier's tokens or parent, like that of B, is *unconfirmed*: device blocks neither copy it nor
//! use it as a parent. When the device places B, the host's copy moves there and is confirmed.
//!
//! The reason is that other tiers can be wrong: vllm-ascend 0.18 announces a store's blocks with
//! wrong parents. A flag for the whole tier would also hide the positions that the tier has
//! inherited from the device.
//!
//! # Blocks that come by hash alone
//!
//! Within one stream, an engine hash identifies one prefix for all groups and tiers. Placeholders
//! of an offload tier and sparse window blocks have a hash but no tokens. Such a block is placed
//! where another owner of the stream holds the same hash, now or later. `hybrid.rs` also infers the
//! positions of some blocks between two placed ones. All other blocks are held by hash: queries by
//! engine hash find them, matches by tokens cannot reach them, and the answer has a doubt.
//!
//! # Salts and images in omitted blocks
//!
//! An event has extra keys only for the blocks that it lists. If it leaves out the first block,
//! which carries the salt, or a block with an image, its tokens give the chain of another prompt.
//! So tokens alone never place a block of such an event. Its chain counts only as far as a known
//! engine hash lies on it, and the other blocks are placed by engine hash. An event without its
//! first block takes the salt of an event in the same batch that shares an engine hash with it.
//!
//! # Chunks
//!
//! vLLM's offloading connector can move several blocks as one chunk that is usable only as a whole,
//! and does not announce the chunk size. Every event of such a tier has a multiple of that number
//! of blocks. So the index uses the greatest common divisor of the events' lengths, until the
//! worker's description or an event with tokens gives the size.
//!
//! Placeholder events identify a chunk by its last block alone. If the size is unknown, and the
//! tier has not announced two consecutive blocks, a hash may stand for one block or for many. It
//! counts as one. An answer that another size would make longer has the doubt `guessed_chunk`.

use smallvec::SmallVec;

use super::applier::{Applier, STEP_BUDGET, Task};
use crate::command::StoredChain;
use crate::containers::Set;
use crate::hash::{EngineBlockHash, LocalBlockHash, SequenceHash};
use crate::ids::Tier;
use crate::index::blocks::orphans::Orphan;
use crate::index::outcome::ChangeEvent;
use crate::index::workers::stream::Owner;
use crate::tree::owner_set::OwnerNumber;
use crate::tree::run::{NamespaceId, Position};

/// Engine hashes of newly placed blocks.
pub(super) type Placed = Vec<EngineBlockHash>;

impl Applier<'_> {
    pub(super) fn position(&self, owner: OwnerNumber, block: EngineBlockHash) -> Option<Position> {
        self.index.blocks.position(owner, block)
    }

    /// Returns the positions at which the stream's owners hold a block, starting with `owner`. An
    /// engine hash identifies the same prefix on all tiers and in all groups. For an owner on the
    /// device, unconfirmed positions are left out.
    fn positions(
        &self,
        owner: OwnerNumber,
        block: EngineBlockHash,
    ) -> impl Iterator<Item = Position> {
        let others = self
            .stream()
            .owners
            .iter()
            .map(|other| other.number)
            .filter(move |owner_number| *owner_number != owner);
        [owner]
            .into_iter()
            .chain(others)
            .filter(move |holder| !self.is_unconfirmed(*holder, block) || !self.is_on_device(owner))
            .filter_map(move |holder| self.position(holder, block))
    }

    pub(super) fn is_on_device(&self, owner: OwnerNumber) -> bool {
        self.stream().owner(owner).tier == Tier::Device
    }

    fn is_unconfirmed(&self, owner: OwnerNumber, block: EngineBlockHash) -> bool {
        self.index.blocks.owner(owner).is_unconfirmed(block)
    }

    /// Returns true if an owner of the stream holds the block at `at`, and that is confirmed.
    fn is_confirmed_at(&self, block: EngineBlockHash, at: Position) -> bool {
        let holders = self.stream().owners.iter().map(|owner| owner.number);
        holders
            .filter(|holder| !self.is_unconfirmed(*holder, block))
            .filter_map(|holder| self.position(holder, block))
            .any(|confirmed| self.index.blocks.tree().is_same_block(confirmed, at))
    }

    /// Returns the first position in `namespace` at which an owner of the stream holds the block.
    pub(super) fn position_within(
        &self,
        namespace: NamespaceId,
        owner: OwnerNumber,
        block: EngineBlockHash,
    ) -> Option<Position> {
        self.positions(owner, block)
            .find(|at| self.index.blocks.namespace_at(*at) == namespace)
    }

    /// Places blocks that were announced without tokens where the stream holds the same engine
    /// hashes. A block whose engine hash has no position yet waits until the stream stores that
    /// hash at a known position.
    pub(super) fn place_by_hash(&mut self, owner: OwnerNumber, blocks: &[EngineBlockHash]) {
        for block in blocks {
            let is_unplaced = self.position(owner, *block).is_none();
            if let Some(at) = is_unplaced
                .then(|| self.positions(owner, *block).next())
                .flatten()
            {
                self.place_like_sibling(owner, *block, at);
            }
        }
    }

    /// Assigns a position to a held, unplaced block.
    pub(super) fn place(&mut self, owner: OwnerNumber, block: EngineBlockHash, at: Position) {
        if !self.is_on_device(owner) && !self.is_confirmed_at(block, at) {
            self.index.blocks.mark_unconfirmed(owner, block);
        }
        if self.index.blocks.place(owner, block, at) {
            self.notify_stored(owner, at.range(1), None);
        }
    }

    /// Places a block at the position where another owner of the stream holds it. Also records
    /// whether the owner now holds two adjacent blocks, which proves that its engine hashes
    /// identify single blocks rather than chunks. Does nothing for a unit that lacks a
    /// [part](super::parts).
    pub(super) fn place_like_sibling(
        &mut self,
        owner_number: OwnerNumber,
        block: EngineBlockHash,
        at: Position,
    ) {
        if !self.index.blocks.holds_parts(owner_number, block) {
            return;
        }
        self.place(owner_number, block, at);
        let stream = self.stream();
        let blocks = &self.index.blocks;
        let owner = stream.owner(owner_number);
        if owner.block_size == 0 && !owner.has_neighbours {
            let hashed = blocks.namespaces()[blocks.namespace_at(at)].block_size;
            let distance = stream
                .groups
                .block_size(owner.group)
                .checked_div(hashed)
                .unwrap_or(1)
                .max(1);
            let holds = |offset| blocks.tree().holds(Position { offset, ..at }, owner_number);
            let has_neighbours =
                at.offset.checked_sub(distance).is_some_and(holds) || holds(at.offset + distance);
            self.stream_mut().owner_mut(owner_number).has_neighbours = has_neighbours;
        }
    }

    /// Returns true if placing blocks of `owner` may allow other blocks to be placed.
    pub(super) fn has_waiting(&self, owner: OwnerNumber) -> bool {
        self.stream().owners.iter().any(|other| {
            let held = self.index.blocks.owner(other.number);
            let by_engine_hash = other.number != owner
                && (held.hashes.unplaced_count() > 0 || held.has_unconfirmed());
            by_engine_hash || held.orphans.len() > 0
        })
    }

    /// Queues tasks to place all blocks that are waiting for one of the `placed` blocks of `owner`.
    pub(super) fn queue_waiting(&mut self, owner: OwnerNumber, placed: Placed) {
        if !placed.is_empty() && self.has_waiting(owner) {
            placed
                .into_iter()
                .for_each(|block| self.defer(Task::PlaceWaiting { owner, block }));
        }
    }

    /// Places the blocks that were waiting for `block`, which `owner` just placed: its children,
    /// and other owners' blocks with the same engine hash. This can cascade back to `owner`, whose
    /// blocks may be waiting for the children of other owners.
    pub(super) fn place_waiting(&mut self, owner: OwnerNumber, block: EngineBlockHash) {
        let siblings: SmallVec<[OwnerNumber; 8]> =
            self.stream().owners.iter().map(|it| it.number).collect();
        *self.work_done += siblings.len();
        let Some(at) = self.position(owner, block) else {
            return;
        };
        let namespace = self.index.blocks.namespace_at(at);
        let is_confirmed = !self.is_unconfirmed(owner, block);
        for owner_number in siblings {
            let is_on_device = self.is_on_device(owner_number);
            if is_on_device && !is_confirmed {
                continue;
            }
            if !is_on_device && is_confirmed && self.index.blocks.confirm(owner_number, block) {
                self.correct_position(owner_number, block, at);
            }
            let held = self.index.blocks.owner(owner_number);
            if held.hashes.is_unplaced(block) && !held.is_unconfirmed(block) {
                self.place_like_sibling(owner_number, block, at);
                self.outcome().joined += 1;
            }
            let children = self
                .index
                .blocks
                .owner(owner_number)
                .orphans
                .children(block);
            let children: Vec<Orphan> = children.take(STEP_BUDGET).collect();
            children
                .iter()
                .for_each(|child| self.index.blocks.stop_waiting(owner_number, child.block));
            *self.work_done += children.len();
            if children.len() == STEP_BUDGET {
                // More children may be waiting, so requeue the task.
                self.defer(Task::PlaceWaiting { owner, block });
            }
            for child in children
                .into_iter()
                .filter(|child| child.namespace == namespace)
            {
                self.outcome().joined += 1;
                let placed = self.place_chain(
                    namespace,
                    owner_number,
                    Some(at),
                    &[child.block],
                    &[child.local],
                    Set::default(),
                );
                placed.into_iter().for_each(|block| {
                    self.defer(Task::PlaceWaiting {
                        owner: owner_number,
                        block,
                    });
                });
            }
        }
    }

    /// Moves a block from its unconfirmed position to `at`, its position on the device.
    fn correct_position(
        &mut self,
        owner_number: OwnerNumber,
        engine_hash: EngineBlockHash,
        at: Position,
    ) {
        let Some(old) = self
            .position(owner_number, engine_hash)
            .filter(|old| !self.index.blocks.tree().is_same_block(*old, at))
        else {
            return;
        };
        self.unplace(owner_number, engine_hash, old);
        self.place_like_sibling(owner_number, engine_hash, at);
    }

    /// Takes a held block from its position `old`.
    pub(super) fn unplace(
        &mut self,
        owner_number: OwnerNumber,
        engine_hash: EngineBlockHash,
        old: Position,
    ) {
        let blocks = &mut self.index.blocks;
        let namespace = blocks.namespace_at(old);
        let block = blocks.tree().hash_at(old);
        if blocks.unplace(owner_number, engine_hash, old)
            && let Some(on_change) = &mut self.on_change
        {
            let stream = &self.index.workers[self.origin.stream_number];
            let Owner { tier, group, .. } = stream.owner(owner_number);
            let namespace = &blocks.namespaces()[namespace];
            let stream = &stream.id;
            let batch = self.origin.batch;
            on_change(ChangeEvent::Removed {
                stream,
                batch,
                tier,
                group: *group,
                namespace,
                block,
            });
        }
    }

    /// Places held blocks as a chain, each below the previous one, and returns the newly placed
    /// blocks. `fresh` contains blocks that the same event just placed; repeats of their engine
    /// hashes are ignored.
    pub(super) fn place_chain(
        &mut self,
        namespace: NamespaceId,
        owner: OwnerNumber,
        mut parent: Option<Position>,
        blocks: &[EngineBlockHash],
        locals: &[LocalBlockHash],
        mut fresh: Set<EngineBlockHash>,
    ) -> Placed {
        let mut placed = Vec::new();
        let mut from = 0;
        while from < blocks.len() {
            let known = |block: &EngineBlockHash| {
                self.position(owner, *block)
                    .filter(|_| !fresh.contains(block))
            };
            if let Some(at) = known(&blocks[from]) {
                // An extra copy of a placed block keeps its position, and the chain continues below
                // it.
                if self.index.blocks.namespace_at(at) != namespace {
                    break;
                }
                self.index.blocks.set_age(at.run, 0);
                parent = Some(at);
                from += 1;
            } else {
                let to = from
                    + blocks[from..]
                        .iter()
                        .take_while(|block| known(block).is_none())
                        .count();
                // Chain the hashes from the previous block's actual position, so that a run
                // contains only consecutive blocks even if the engine repeats hashes.
                let blocks = &blocks[from..to];
                let chain: Vec<_> = self.chain_below(parent, &locals[from..to]);
                self.place_on_chain(namespace, owner, parent, blocks, &chain);
                placed.extend_from_slice(blocks);
                parent = self.position(owner, blocks[blocks.len() - 1]);
                from = to;
            }
            fresh.clear();
        }
        placed
    }

    /// Places held blocks on the sequence hashes `chain`. If an engine hash is listed twice, its
    /// first position counts.
    fn place_on_chain(
        &mut self,
        namespace: NamespaceId,
        owner: OwnerNumber,
        mut parent: Option<Position>,
        blocks: &[EngineBlockHash],
        chain: &[SequenceHash],
    ) {
        let mut from = 0;
        let mut touched: SmallVec<[u32; 4]> = SmallVec::new();
        while from < chain.len() {
            let range = self
                .index
                .blocks
                .extend_chain(namespace, parent, &chain[from..])
                .range;
            for (i, block) in blocks[from..from + range.len].iter().enumerate() {
                if self.position(owner, *block).is_none() {
                    self.place(owner, *block, range.start.plus(i));
                }
            }
            touched.push(range.start.run);
            parent = Some(range.last());
            from += range.len;
        }
        // Trim unheld blocks from the runs only after placing all blocks: a new run records its
        // parent, and a snapshot import uses that record to locate the run.
        for run in touched {
            self.index.blocks.trim(run);
        }
    }

    /// Stores a chain whose parent is unknown. If the stream already knows the position of one of
    /// its blocks, that block is placed there and the rest below it. Each earlier block waits for
    /// its predecessor as an orphan.
    pub(super) fn store_orphans(
        &mut self,
        namespace: NamespaceId,
        owner: OwnerNumber,
        stored: &StoredChain,
    ) {
        let blocks = &stored.engine_hashes;
        let locals = &stored.local_hashes;
        let Some(mut parent) = stored
            .parent
            .filter(|_| stored.hashes_per_block == 1 && locals.len() == blocks.len())
        else {
            return self.place_by_hash(owner, blocks);
        };
        let mut is_parent_elsewhere = self.positions(owner, parent).next().is_some();
        for (i, block) in blocks.iter().copied().enumerate() {
            let anywhere = self.positions(owner, block).next();
            let is_unplaced = self.position(owner, block).is_none();
            if let Some(at) = anywhere.and_then(|_| self.position_within(namespace, owner, block)) {
                if is_unplaced {
                    self.place_like_sibling(owner, block, at);
                }
                let blocks = &blocks[i + 1..];
                let locals = &locals[i + 1..];
                let placed =
                    self.place_chain(namespace, owner, Some(at), blocks, locals, Set::default());
                return self.queue_waiting(owner, placed);
            }
            // A block that the stream holds in another namespace cannot be linked into this one,
            // nor can the blocks below it. But in a hybrid model, groups and tiers with different
            // block sizes have different namespaces, so place the block itself in that other
            // namespace.
            if let Some(at) = anywhere
                && is_unplaced
                && self.stream().groups.is_hybrid(&self.stream().spec.groups)
            {
                self.place_like_sibling(owner, block, at);
            }
            if !is_parent_elsewhere && anywhere.is_none() {
                self.wait_for_parent(
                    owner,
                    Orphan {
                        parent,
                        block,
                        namespace,
                        local: locals[i],
                    },
                );
            }
            parent = block;
            is_parent_elsewhere = anywhere.is_some();
        }
    }

    fn wait_for_parent(&mut self, owner: OwnerNumber, orphan: Orphan) {
        if self.index.blocks.owner(owner).orphans.len() < self.index.limits.max_orphans_per_owner {
            self.index.blocks.wait_for_parent(owner, orphan);
            self.outcome().orphaned += 1;
        } else {
            self.outcome().unjoinable += 1;
        }
    }
}
