//! Read-only access to an index.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::hash::{EngineBlockHash, SequenceHash};
use crate::ids::{DpRank, Group, Registration, StreamId, Tier, WorkerId};
use crate::index::engine_hashes::{HeldBlock, HeldBlocks};
use crate::index::journal::Journal;
use crate::index::memory::ages::Ages;
use crate::index::memory::ancestors::AncestorTable;
use crate::index::tree::RunTree;
use crate::index::tree::namespaces::Namespaces;
use crate::index::view::View;
use crate::index::workers::{Owner, Registry};
use crate::index::{Index, OwnerSlot, StreamStamp};
use crate::worker::{Namespace, WorkerSpec};

/// Counts and memory use of an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct IndexStats {
    /// Registered workers.
    pub workers: usize,
    /// Event streams of these workers.
    pub streams: usize,
    /// (Block, owner) entries.
    pub entries: usize,
    /// Distinct blocks at known positions.
    pub blocks: usize,
    /// Runs that contain these blocks.
    pub runs: usize,
    /// Blocks that wait for an unknown parent.
    pub orphans: usize,
    /// Namespaces in use.
    pub namespaces: usize,
    /// Memory in bytes, accurate to a few per cent; see [`IndexReader::usage`].
    pub bytes: usize,
}

/// A worker and its streams.
#[derive(Debug, Clone, PartialEq)]
pub struct WorkerStreams {
    /// The worker's description.
    pub worker: Arc<WorkerSpec>,
    /// Streams by dp rank, each with its stamp and number of held blocks.
    pub streams: Vec<(DpRank, StreamStamp, usize)>,
}

/// Shared, read-only access to an [`Index`]. Methods that state no cost are O(log workers) at most.
#[derive(Debug, Clone, Copy)]
pub struct IndexReader<'a> {
    index: &'a Index,
}

impl<'a> IndexReader<'a> {
    pub(crate) fn new(index: &'a Index) -> Self {
        Self { index }
    }

    pub(crate) fn index(&self) -> &'a Index {
        self.index
    }

    pub(crate) fn registry(&self) -> &'a Registry {
        &self.index.registry
    }

    /// Returns the namespaces that have blocks, in no particular order. For tests.
    #[doc(hidden)]
    pub fn all_namespaces(&self) -> impl Iterator<Item = &'a Namespace> {
        self.namespaces().all()
    }

    pub(crate) fn namespaces(&self) -> &'a Namespaces {
        &self.index.view.namespaces
    }

    pub(crate) fn held_blocks(&self) -> HeldBlocks<'a> {
        self.index.held_blocks()
    }

    pub(crate) fn view(&self) -> &'a View {
        &self.index.view
    }

    pub(crate) fn tree(&self) -> &'a RunTree {
        &self.index.view.tree
    }

    pub(crate) fn ages(&self) -> &'a Ages {
        &self.index.ages
    }

    pub(crate) fn ancestors(&self) -> &'a AncestorTable {
        &self.index.ancestors
    }

    pub(crate) fn journal(&self) -> &'a Journal {
        &self.index.journal
    }

    /// Returns the state of a stream, or `None` if no command was applied to it.
    #[must_use]
    pub fn stream(&self, stream: &StreamId) -> Option<StreamStamp> {
        self.registry().find_stream(stream).map(|s| s.stamp)
    }

    /// Returns the description of a registered worker.
    #[must_use]
    pub fn worker(&self, worker: &WorkerId) -> Option<Arc<WorkerSpec>> {
        self.registry().worker(worker).map(|w| Arc::clone(&w.spec))
    }

    /// Returns the number of a worker's registration, see [`Command::Register`](crate::Command::Register), or `None` if
    /// it is not registered.
    #[must_use]
    pub fn registration(&self, worker: &WorkerId) -> Option<Registration> {
        self.registry().worker(worker).map(|worker| worker.registration)
    }

    /// Returns the number of (block, owner) entries of a worker; 0 if it is not registered. O(its owners).
    #[must_use]
    pub fn entries_of(&self, worker: &WorkerId) -> usize {
        let registry = self.registry();
        let slots = registry.streams_of(worker).into_iter().filter_map(|stream| registry.stream(stream));
        slots
            .flat_map(|stream| &stream.slots)
            .filter_map(|slot| registry.owner(*slot))
            .map(|o| o.blocks.len())
            .sum()
    }

    /// Like [`entries_of`](Self::entries_of), for one stream.
    #[must_use]
    pub fn entries_of_stream(&self, stream: &StreamId) -> usize {
        let slots = self.registry().find_stream(stream).into_iter().flat_map(|stream| &stream.slots);
        slots.filter_map(|slot| self.registry().owner(*slot)).map(|owner| owner.blocks.len()).sum()
    }

    /// Returns true if the stream has missed events, and can learn their blocks from requests with vLLM's
    /// `kv_cache_report_mode: full`. On other streams such requests make matches too long.
    #[must_use]
    pub fn accepts_reports(&self, stream: &StreamId) -> bool {
        self.registry().find_stream(stream).is_some_and(crate::index::Stream::accepts_reports)
    }

    /// Returns all registered workers, ordered by id. O(workers + owners).
    pub fn workers(&self) -> impl Iterator<Item = WorkerStreams> + 'a {
        let registry = self.registry();
        registry.workers().map(move |worker| {
            let streams = worker.streams.iter().filter_map(|(rank, stream)| {
                let stream = registry.stream(*stream)?;
                let held = stream.slots.iter().filter_map(|s| registry.owner(*s)).map(|o| o.blocks.len());
                Some((*rank, stream.stamp, held.sum()))
            });
            WorkerStreams { worker: Arc::clone(&worker.spec), streams: streams.collect() }
        })
    }

    /// Returns all held blocks at known positions: (stream, tier, group, namespace, sequence hash, copies), ordered by
    /// stream and owner. O(index); for dumps and tests.
    pub fn entries(
        &self,
    ) -> impl Iterator<Item = (&'a StreamId, &'a Tier, Group, &'a Namespace, SequenceHash, u32)> {
        let (registry, tree, namespaces) = (self.registry(), self.tree(), self.namespaces());
        self.sorted_owners().into_iter().flat_map(move |(stream, owner, mut blocks)| {
            blocks.sort_unstable();
            blocks.into_iter().filter_map(move |(_, position, copies)| {
                let (position, run) = (position?, tree.run(position?.run)?);
                let namespace = namespaces.get(crate::index::NamespaceId(run.namespace_id))?;
                let hash = tree.hash_at(position)?;
                Some((&registry.stream(stream)?.id, &owner.tier, owner.group, namespace, hash, copies))
            })
        })
    }

    /// Returns all held blocks by engine hash, with or without a known position: (stream, tier, group, engine hash,
    /// copies), ordered by stream and owner. O(index); for dumps and tests.
    pub fn engine_hashes(
        &self,
    ) -> impl Iterator<Item = (&'a StreamId, &'a Tier, Group, EngineBlockHash, u32)> {
        let registry = self.registry();
        self.sorted_owners().into_iter().flat_map(move |(stream, owner, mut blocks)| {
            blocks.sort_unstable();
            let stream = registry.stream(stream);
            blocks.into_iter().filter_map(move |(block, _, copies)| {
                Some((&stream?.id, &owner.tier, owner.group, block, copies))
            })
        })
    }

    /// Returns all owners with their blocks, ordered by stream id, tier and group, so that history does not matter.
    fn sorted_owners(&self) -> Vec<(u32, &'a Owner, Vec<HeldBlock>)> {
        let registry = self.registry();
        let mut owners: Vec<(OwnerSlot, &Owner)> = registry.owners().collect();
        owners.sort_by_key(|(_, owner)| {
            (registry.stream(owner.stream).map(|s| &s.id), &owner.tier, owner.group)
        });
        let held = |slot, owner| self.held_blocks().blocks_of(slot, owner).collect();
        owners.into_iter().map(|(slot, owner)| (owner.stream, owner, held(slot, owner))).collect()
    }

    /// Returns the number of (block, owner) entries. O(1), unlike [`stats`](Self::stats).
    #[must_use]
    pub fn entry_count(&self) -> usize {
        self.index.entries
    }

    /// Returns counts and memory use. O(workers + owners).
    #[must_use]
    pub fn stats(&self) -> IndexStats {
        let owners = || self.registry().owners().map(|(_, owner)| &owner.blocks);
        IndexStats {
            workers: self.registry().workers().count(),
            streams: self.registry().workers().map(|w| w.streams.len()).sum(),
            entries: self.index.entries,
            blocks: self.tree().sizes().all().blocks,
            runs: self.tree().run_count(),
            orphans: owners().map(crate::index::workers::owner_state::OwnerBlocks::orphans).sum(),
            namespaces: self.namespaces().len(),
            bytes: self.bytes(),
        }
    }
}

impl Index {
    /// Returns counts and memory use; see [`IndexReader::stats`].
    #[must_use]
    pub fn stats(&self) -> IndexStats {
        self.reader().stats()
    }

    /// Checks that the tree, the owners and the counters agree. O(index); for tests, simulation and restored snapshots.
    ///
    /// # Errors
    /// Returns an error if they do not agree, with a description of the first difference.
    pub fn check_invariants(&self) -> Result<(), String> {
        self.view.tree.check()?;
        if !self.tasks.is_empty() {
            return Err("a command is still in progress".to_owned());
        }
        self.check_namespaces()?;
        let mut entries = 0;
        let mut held = 0usize;
        self.shared_hashes.check(|run| self.view.tree.run(run).map_or(0, |run| run.blocks.len()))?;
        let mut in_runs = vec![BTreeSet::new(); self.registry.slot_count()];
        for (number, run) in self.view.tree.runs() {
            for slot in run.holders.segments().iter().flat_map(|segment| segment.owners.iter()) {
                in_runs[slot.index()].insert(number);
            }
        }
        for (slot, owner) in self.registry.owners() {
            let shares = |block| {
                owner.blocks.private_position(block).is_none()
                    && self.held_blocks().position(slot, block).is_some()
            };
            owner.blocks.check(shares)?;
            if owner.runs != in_runs[slot.index()] {
                return Err(format!("{slot:?} has a wrong set of runs"));
            }
            let blocks: Vec<HeldBlock> = self.held_blocks().blocks_of(slot, owner).collect();
            if blocks.len() != owner.blocks.len() {
                return Err(format!(
                    "{slot:?} holds {} blocks, counted {}",
                    blocks.len(),
                    owner.blocks.len()
                ));
            }
            entries += owner.blocks.len();
            let mut positions: Vec<_> = blocks.iter().filter_map(|(_, position, _)| *position).collect();
            positions.sort_unstable();
            positions.dedup();
            held += positions.len();
            for position in positions {
                let run =
                    self.view.tree.run(position.run).ok_or_else(|| format!("{position:?} has no run"))?;
                if !run.holders.contains(position.offset, slot) {
                    return Err(format!(
                        "{slot:?} holds {position:?}, but the run does not list it as a holder"
                    ));
                }
            }
            held += owner
                .blocks
                .iter_contents()
                .filter(|(b, _)| owner.blocks.private_position(*b).is_some())
                .map(|(_, c)| c.positions.len())
                .sum::<usize>();
        }
        if entries != self.entries {
            return Err(format!("{entries} entries, counted {}", self.entries));
        }
        let in_runs: usize = self.view.tree.runs().map(|(_, run)| run.holders.entry_count()).sum();
        (held == in_runs)
            .then_some(())
            .ok_or_else(|| format!("owners hold {held} blocks, runs count {in_runs}"))
    }
}
