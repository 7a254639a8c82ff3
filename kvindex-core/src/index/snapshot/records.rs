//! Workers, streams and owners as stored in snapshots, and how they are restored.

use serde::{Deserialize, Serialize};

use crate::hash::{EngineBlockHash, LocalBlockHash, SequenceHash};
use crate::ids::{BatchSeq, DpRank, Generation, Group, Registration, StreamId, Tier};
use crate::index::apply::report_mode::ReportModeDetector;
use crate::index::tree::NamespaceId;
use crate::index::workers::groups::Groups;
use crate::index::workers::owner_state::{Content, Orphan};
use crate::index::workers::{Owner, Stream};
use crate::index::{Coverage, Index, OwnerSlot, StreamStamp};
use crate::worker::WorkerSpec;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WorkerRecord {
    pub(crate) spec: WorkerSpec,
    pub(crate) streams: Vec<StreamRecord>,
    pub(crate) registration: Registration,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StreamRecord {
    pub(crate) dp_rank: DpRank,
    generation: Generation,
    applied: Option<BatchSeq>,
    applied_at_ms: u64,
    coverage: Coverage,
    other_tiers: bool,
    pub(crate) owners: Vec<OwnerRecord>,
    silent_clear: bool,
    groups: Groups,
    reports: ReportModeDetector,
    payload_digest: Option<u64>,
    missed: bool,
    panics: u8,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct OwnerRecord {
    pub(crate) tier: Tier,
    pub(crate) group: Group,
    /// Blocks per chunk, see [`Owner::chunk`].
    pub(crate) chunk: u32,
    /// Engine hashes of blocks whose position is unknown.
    #[serde(with = "crate::columns")]
    pub(crate) hashes: Vec<EngineBlockHash>,
    /// Number of copies of blocks that have more than one.
    pub(crate) copies: Vec<(EngineBlockHash, u32)>,
    /// Blocks that wait for their parent: (parent, block, namespace, local hash).
    pub(crate) orphans: Vec<(EngineBlockHash, EngineBlockHash, u32, LocalBlockHash)>,
    /// Blocks of engines that hash content only: (block, local hash, positions).
    pub(crate) contents: Vec<ContentRecord>,
    pub(crate) by_tokens: bool,
    pub(crate) block_size: u32,
    pub(crate) has_neighbours: bool,
}

type ContentRecord = (EngineBlockHash, Option<LocalBlockHash>, Vec<(u32, SequenceHash)>);

impl StreamRecord {
    /// Creates the record of a stream, with these records of its owners.
    pub(crate) fn of(stream: &Stream, owners: Vec<OwnerRecord>) -> Self {
        Self {
            dp_rank: stream.id.dp_rank,
            generation: stream.stamp.generation,
            applied: stream.stamp.applied,
            applied_at_ms: stream.stamp.applied_at_ms,
            coverage: stream.stamp.coverage,
            other_tiers: stream.other_tiers,
            owners,
            silent_clear: stream.silent_clear,
            groups: stream.groups.clone(),
            reports: stream.report_mode.clone(),
            payload_digest: stream.stamp.payload_digest,
            missed: stream.missed_events,
            panics: stream.panics,
        }
    }
}

impl OwnerRecord {
    /// Creates the record of an owner. `hashes` are its blocks without a known position.
    pub(crate) fn of(owner: &Owner, hashes: Vec<EngineBlockHash>) -> Self {
        let mut copies: Vec<_> = owner.blocks.iter_copies().collect();
        copies.sort_unstable();
        let mut orphans: Vec<_> = owner
            .blocks
            .iter_waiting()
            .map(|(parent, o)| (parent, o.block, o.namespace.id().0, o.local))
            .collect();
        orphans.sort_unstable();
        let positions =
            |c: &Content| c.positions.iter().map(|(namespace_id, hash)| (namespace_id.0, *hash)).collect();
        let mut contents: Vec<_> =
            owner.blocks.iter_contents().map(|(block, c)| (block, c.local, positions(c))).collect();
        contents.sort_unstable();
        Self {
            tier: owner.tier.clone(),
            group: owner.group,
            chunk: owner.chunk,
            block_size: owner.block_size,
            has_neighbours: owner.has_neighbours,
            hashes,
            copies,
            orphans,
            contents,
            by_tokens: owner.by_tokens,
        }
    }

    /// Returns every namespace number in the record.
    pub(crate) fn namespaces(&mut self) -> impl Iterator<Item = &mut u32> {
        let positions = self.contents.iter_mut().flat_map(|(_, _, positions)| positions);
        let orphans = self.orphans.iter_mut().map(|(_, _, namespace_id, _)| namespace_id);
        positions.map(|(namespace_id, _)| namespace_id).chain(orphans)
    }
}

impl Index {
    /// Restores a stream from its record, without owners, and returns its number.
    pub(crate) fn restore_stream(&mut self, id: &StreamId, record: StreamRecord) -> Option<u32> {
        let stream = self.registry.open_stream(id, Registration(0)).ok()?;
        // The journal has no removals from before the snapshot.
        let before = self.journal.discarded_until_ms.unwrap_or(0);
        self.journal.discarded_until_ms = Some(before.max(record.applied_at_ms));
        let state = self.registry.stream_mut(stream)?;
        state.other_tiers = record.other_tiers;
        state.silent_clear = record.silent_clear;
        state.missed_events = record.missed;
        state.panics = record.panics;
        state.groups = record.groups;
        state.report_mode = record.reports;
        state.stamp = StreamStamp {
            generation: record.generation,
            applied: record.applied,
            applied_at_ms: record.applied_at_ms,
            coverage: record.coverage,
            payload_digest: record.payload_digest,
        };
        self.update_plain_owners(stream);
        Some(stream)
    }

    /// Restores an owner and its blocks without a known position from its record.
    pub(crate) fn restore_owner(&mut self, stream: u32, record: OwnerRecord) -> Option<OwnerSlot> {
        let slot = self.open_owner(stream, &record.tier, record.group)?;
        let owner = self.registry.owner_mut(slot)?;
        owner.chunk = record.chunk;
        (owner.block_size, owner.has_neighbours) = (record.block_size, record.has_neighbours);
        owner.by_tokens = record.by_tokens;
        // Contents first, because an owner with content hashes does not use shared hashes.
        for (block, local, positions) in record.contents {
            let positions: Vec<_> =
                positions.into_iter().map(|(namespace_id, hash)| (NamespaceId(namespace_id), hash)).collect();
            for (namespace_id, hash) in &positions {
                let namespace_id = self.namespace_ref(*namespace_id)?;
                self.registry.owner_mut(slot)?.blocks.claim(&namespace_id, *hash);
            }
            *self.registry.owner_mut(slot)?.blocks.content(block) = Content { local, positions };
        }
        for block in record.hashes {
            self.registry.owner_mut(slot)?.blocks.add(block);
            self.entries += 1;
            self.place_by_content(slot, block);
        }
        let owner = self.registry.owner_mut(slot)?;
        for (block, copies) in record.copies {
            owner.blocks.set_copies(block, copies);
        }
        for (parent, block, namespace_id, local) in record.orphans {
            let namespace_id = self.namespace_ref(NamespaceId(namespace_id))?;
            self.registry
                .owner_mut(slot)?
                .blocks
                .wait_for(parent, Orphan { block, namespace: namespace_id, local });
        }
        Some(slot)
    }

    /// Adds the owner to the holders of all positions of a block that is hashed by content only.
    pub(crate) fn place_by_content(&mut self, slot: OwnerSlot, block: EngineBlockHash) {
        let content = self.registry.owner(slot).and_then(|owner| owner.blocks.content_of(block));
        for (namespace_id, hash) in content.map(|content| content.positions.clone()).unwrap_or_default() {
            let at = self.ensure_stretch(namespace_id, None, &[hash]).position;
            self.hold(at, 1, slot);
            self.ages.touch(at.run);
        }
    }
}
