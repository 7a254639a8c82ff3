//! Writes a snapshot: one pass over the runs, and one over the owners' private hashes.

use crate::hash::EngineBlockHash;
use crate::ids::WorkerId;
use crate::index::snapshot::records::{OwnerRecord, StreamRecord, WorkerRecord};
use crate::index::snapshot::{ENVELOPE, HeldRange, Snapshot};
use crate::index::tree::{NamespaceId, Position, Run};
use crate::index::workers::Owner;
use crate::index::{IndexReader, OwnerSlot};

/// Number of an owner or namespace that is not in the snapshot.
const NONE: u32 = u32::MAX;

/// Consecutive blocks that an owner holds by private hashes.
struct PrivateExtent {
    run: u32,
    part: HeldRange,
    /// Index of its first hash in `Export::private_hashes`.
    first_hash: usize,
}

/// A snapshot that is being written.
struct Export<'a> {
    reader: IndexReader<'a>,
    /// Number of each slot's owner in the snapshot, or [`NONE`].
    number_of: Vec<u32>,
    /// Bit set of the exported owners' slots, in the format of an owner set.
    mask: Vec<u64>,
    /// For each owner, the index of its last part in the current run.
    last_part: Vec<usize>,
    /// Runs in which the exported owners hold blocks.
    runs: Vec<u32>,
    /// Private hashes, ordered by run.
    extents: Vec<PrivateExtent>,
    private_hashes: Vec<EngineBlockHash>,
    snapshot: Snapshot,
}

impl IndexReader<'_> {
    /// Returns a snapshot of these workers for [`Index::import`](crate::Index::import): their registrations, their
    /// streams with stamps, and all their blocks. Skips unknown workers. O(entries of the workers).
    #[must_use]
    pub fn export(&self, workers: &[WorkerId]) -> Vec<u8> {
        let slots = self.registry().slot_count();
        let mut export = Export {
            reader: *self,
            number_of: vec![NONE; slots],
            mask: vec![0; slots.div_ceil(64)],
            last_part: Vec::new(),
            runs: Vec::new(),
            extents: Vec::new(),
            private_hashes: Vec::new(),
            snapshot: Snapshot::default(),
        };
        export.add_workers(workers);
        export.add_runs();
        export.number_namespaces();
        ENVELOPE.encode(&export.snapshot)
    }
}

impl Export<'_> {
    fn add_workers(&mut self, workers: &[WorkerId]) {
        let registry = self.reader.registry();
        let mut workers: Vec<&WorkerId> = workers.iter().collect();
        workers.sort_unstable();
        workers.dedup();
        for worker in workers.into_iter().filter_map(|id| registry.worker(id)) {
            let mut streams = Vec::new();
            for stream in worker.streams.values().filter_map(|number| registry.stream(*number)) {
                let slots = stream.slots.iter().filter_map(|slot| Some((*slot, registry.owner(*slot)?)));
                let owners = slots.map(|(slot, owner)| self.add_owner(slot, owner)).collect();
                streams.push(StreamRecord::of(stream, owners));
            }
            let (spec, registration) = ((*worker.spec).clone(), worker.registration);
            self.snapshot.workers.push(WorkerRecord { spec, streams, registration });
        }
        self.extents.sort_unstable_by_key(|extent| (extent.run, extent.part.owner, extent.first_hash));
    }

    /// Numbers an owner, and collects its private hashes.
    fn add_owner(&mut self, slot: OwnerSlot, owner: &Owner) -> OwnerRecord {
        let number = self.last_part.len() as u32;
        self.last_part.push(0);
        self.number_of[slot.index()] = number;
        self.mask[slot.index() / 64] |= 1 << (slot.0 % 64);
        self.runs.extend(&owner.runs);
        let mut hashes = Vec::new();
        let first = self.extents.len();
        for (block, position) in owner.blocks.iter_private() {
            let Some(Position { run, offset }) = position else {
                hashes.push(block);
                continue;
            };
            let continues = |last: &&mut PrivateExtent| last.run == run && last.part.end() == offset;
            match self.extents[first..].last_mut().filter(continues) {
                Some(last) => last.part.n += 1,
                None => {
                    let part = HeldRange { owner: number, start: offset, n: 1 };
                    self.extents.push(PrivateExtent { run, part, first_hash: self.private_hashes.len() });
                }
            }
            self.private_hashes.push(block);
        }
        hashes.sort_unstable();
        OwnerRecord::of(owner, hashes)
    }

    fn add_runs(&mut self) {
        let tree = self.reader.tree();
        let extents = std::mem::take(&mut self.extents);
        let mut rest = extents.as_slice();
        let mut runs = std::mem::take(&mut self.runs);
        runs.sort_unstable();
        runs.dedup();
        for (number, run) in runs.into_iter().filter_map(|number| Some((number, tree.run(number)?))) {
            let n = rest.iter().take_while(|extent| extent.run == number).count();
            let (own, after) = rest.split_at(n);
            rest = after;
            self.add_run(number, run, own);
        }
    }

    fn add_run(&mut self, number: u32, run: &Run, own: &[PrivateExtent]) {
        let shared = self.shared_parts(number, run);
        if shared.is_empty() && own.is_empty() {
            return;
        }
        let shared_len = shared.iter().map(|part| part.end()).max().unwrap_or(0);
        let len = own.iter().map(|extent| extent.part.end()).max().unwrap_or(0).max(shared_len);
        let age = self.reader.ages().age(number);
        let counts = [run.namespace_id, len, shared_len, shared.len() as u32, own.len() as u32, age];
        let parts = shared.iter().chain(own.iter().map(|extent| &extent.part));
        self.snapshot.ancestors.extend(self.reader.ancestors().of(number).0);
        let Snapshot { layout, blocks, shared: shared_column, own: private_column, .. } = &mut self.snapshot;
        layout.extend(counts);
        layout.extend(parts.flat_map(|part| [part.owner, part.start, part.n]));
        blocks.extend(run.blocks.iter().take(len as usize));
        let shared_hashes = self.reader.held_blocks().shared_hashes;
        let hash_at =
            |offset| shared_hashes.hash_at(Position { run: number, offset }).unwrap_or(EngineBlockHash(0));
        shared_column.extend((0..shared_len).map(hash_at));
        for extent in own {
            private_column.extend_from_slice(
                &self.private_hashes[extent.first_hash..extent.first_hash + extent.part.n as usize],
            );
        }
    }

    /// Returns the parts of a run that exported owners hold by shared hashes. Blocks that are hashed by content only
    /// are in the owners' records instead.
    fn shared_parts(&mut self, number: u32, run: &Run) -> Vec<HeldRange> {
        let (registry, shared_hashes) = (self.reader.registry(), self.reader.held_blocks().shared_hashes);
        let mut parts: Vec<HeldRange> = Vec::new();
        let mut from = 0;
        for segment in run.holders.segments() {
            let (first, words) = segment.owners.words();
            for (i, word) in (first..).zip(words) {
                let members = word & self.mask.get(i).copied().unwrap_or(0);
                for slot in crate::index::bits(i, members) {
                    let shares = registry.owner(slot).is_some_and(|owner| owner.blocks.shared_count() > 0);
                    if !shares || shared_hashes.is_private(number, slot) {
                        continue;
                    }
                    let owner = self.number_of[slot.index()];
                    let last = &mut self.last_part[owner as usize];
                    match parts.get_mut(*last).filter(|part| part.owner == owner && part.end() == from) {
                        Some(part) => part.n += segment.end - from,
                        None => {
                            *last = parts.len();
                            parts.push(HeldRange { owner, start: from, n: segment.end - from });
                        }
                    }
                }
            }
            from = segment.end;
        }
        parts
    }

    /// Lists the namespaces in use, and replaces their numbers by those in the list.
    fn number_namespaces(&mut self) {
        let namespaces = self.reader.namespaces();
        let mut number_of = vec![NONE; namespaces.by_number().len()];
        let Snapshot { namespaces: listed, workers, layout, .. } = &mut self.snapshot;
        let mut renumber = |namespace_id: &mut u32| {
            let Some(number) = number_of.get_mut(*namespace_id as usize) else { return };
            if *number == NONE {
                *number = listed.len() as u32;
                listed.extend(namespaces.get(NamespaceId(*namespace_id)).cloned());
            }
            *namespace_id = *number;
        };
        let streams = workers.iter_mut().flat_map(|worker| &mut worker.streams);
        let owners = streams.flat_map(|stream| &mut stream.owners);
        owners.for_each(|owner| owner.namespaces().for_each(&mut renumber));
        let mut at = 0;
        while let Some([namespace_id, _, _, shared, own, _]) =
            layout.get_mut(at..).and_then(|rest| rest.first_chunk_mut())
        {
            renumber(namespace_id);
            at += 6 + 3 * (*shared + *own) as usize;
        }
    }
}
