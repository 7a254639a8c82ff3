//! Reference model of ordinary engines. Applies the same commands as the index, but keeps the
//! blocks of each stream and tier in separate plain maps, so that the index's shared and packed
//! structures can be checked against it.
//!
//! Supports only ordinary models: one group, events that list every block or engine hashes alone,
//! hashes that cover the prefix. Repeated announcements of cache hits (vLLM's report mode) are
//! counted as copies, so histories must not trigger the index's detection of that mode.

pub(crate) mod answers;
mod commands;
mod compare;
pub(crate) mod fleet;
pub(crate) mod history;
mod placing;

use std::collections::BTreeMap;

use kvindex_core::command::{EvictedBlocks, GapPolicy, StreamEvents};
use kvindex_core::hash::{HashScheme, LocalBlockHash};
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::internal::Namespace;
use kvindex_core::{
    BatchSeq, Command, DpRank, EngineBlockHash, Outcome, SequenceHash, StreamId, Tier, WorkerId,
    WorkerSpec,
};

pub(crate) use answers::{Entry, Followed, View};
pub(crate) use compare::{compare, hold};
use placing::Applying;

/// Position of a block: index into `Naive::spaces`, and sequence hash.
type Place = (usize, SequenceHash);

/// State of one engine hash.
#[derive(Debug, Clone, Copy)]
struct Name {
    copies: u32,
    place: Option<Place>,
    /// On the device: whether only a query's engine hashes show the block. On other tiers: whether
    /// its place does not come from the device.
    is_unconfirmed: bool,
}

/// A block with an unknown parent, and what is needed to place it later.
#[derive(Debug, Clone, Copy)]
struct Waiting {
    parent: EngineBlockHash,
    space: usize,
    local: LocalBlockHash,
}

/// Blocks that one stream holds on one tier.
#[derive(Debug, Default)]
struct Held {
    names: BTreeMap<EngineBlockHash, Name>,
    orphans: BTreeMap<EngineBlockHash, Waiting>,
}

/// One generation of a stream.
#[derive(Debug, Default)]
struct Stream {
    generation: Generation,
    applied: Option<BatchSeq>,
    /// Whether any event contained the block size.
    size_known: bool,
    missed_events: bool,
    has_dropped_blocks: bool,
    /// The hash scheme of the last store on the device that had tokens.
    device_scheme: Option<HashScheme>,
    /// Whether the stream has kept blocks in a shared store across a restart.
    has_inherited: bool,
    /// Whether it has stored nothing on the device since.
    is_unchecked: bool,
    /// Whether the store has changed since the last stored block.
    is_renamed: bool,
    tiers: BTreeMap<Tier, Held>,
}

#[derive(Debug)]
struct Worker {
    spec: WorkerSpec,
    registration: Registration,
    streams: BTreeMap<DpRank, Stream>,
}

/// The model's state.
#[derive(Debug)]
pub(crate) struct Naive {
    max_orphans: usize,
    spaces: Vec<Namespace>,
    workers: BTreeMap<WorkerId, Worker>,
    empty_stream: Stream,
}

impl Naive {
    pub(crate) fn new(max_orphans: usize) -> Self {
        let spaces = Vec::new();
        let workers = BTreeMap::new();
        Self {
            max_orphans,
            spaces,
            workers,
            empty_stream: Stream::default(),
        }
    }

    /// Applies a command and returns the expected outcome.
    pub(crate) fn apply(&mut self, command: &Command) -> Outcome {
        let mut outcome = Outcome::default();
        match command {
            Command::Register(spec, registration) => {
                // A worker that changes its tenant or model loses its blocks.
                let same = |known: &Worker| {
                    (&known.spec.tenant, &known.spec.model) == (&spec.tenant, &spec.model)
                };
                if !self.workers.get(&spec.id).is_none_or(same) {
                    outcome = self.apply(&Command::Unregister {
                        worker: spec.id.clone(),
                    });
                }
                let registration = *registration;
                let streams = BTreeMap::new();
                let new = || Worker {
                    spec: (**spec).clone(),
                    registration,
                    streams,
                };
                let worker = self.workers.entry(spec.id.clone()).or_insert_with(new);
                if worker.spec.shared_store != spec.shared_store {
                    let streams = worker.streams.values_mut();
                    for stream in streams {
                        stream.drop_inherited(&mut outcome);
                        stream.is_renamed = true;
                    }
                }
                worker.spec = (**spec).clone();
            }
            Command::Unregister { worker } => {
                let gone = self.workers.remove(worker);
                let streams = gone
                    .into_iter()
                    .flat_map(|worker| worker.streams.into_values());
                outcome.dropped = streams.map(|stream| stream.entries() as u64).sum();
            }
            Command::Events(events) => self.events(events, &mut outcome),
            Command::NewGeneration {
                stream,
                generation,
                registration,
                ..
            } => {
                self.enter(stream, *registration, *generation, &mut outcome);
            }
            Command::Gap {
                stream,
                generation,
                first,
                last,
                policy,
                registration,
                ..
            } => {
                if let Some((spec, stream)) =
                    self.enter(stream, *registration, *generation, &mut outcome)
                {
                    stream.gap(spec, *first, *last, *policy, &mut outcome);
                }
            }
            Command::Clear { stream: id, .. } => {
                let stream = self
                    .workers
                    .get_mut(&id.worker)
                    .and_then(|worker| worker.streams.get_mut(&id.dp_rank));
                if let Some(stream) = stream.filter(|stream| stream.applied.is_some()) {
                    stream.has_dropped_blocks = true;
                    stream.clear(None, &mut outcome);
                }
            }
            Command::Evict(blocks) => self.evict(blocks, &mut outcome),
            other => panic!("the naive index has no rule for {other:?}"),
        }
        outcome
    }

    /// Returns the stream, which is cleared first if `generation` is newer than its own.
    fn enter(
        &mut self,
        id: &StreamId,
        made_for: Registration,
        generation: Generation,
        outcome: &mut Outcome,
    ) -> Option<(&WorkerSpec, &mut Stream)> {
        let Some(Worker {
            spec,
            registration,
            streams,
        }) = self.workers.get_mut(&id.worker)
        else {
            outcome.unknown_worker += 1;
            return None;
        };
        if ![*registration, Registration(0)].contains(&made_for) {
            outcome.other_registration += 1;
            return None;
        }
        let stream = streams.entry(id.dp_rank).or_default();
        if generation < stream.generation {
            outcome.stale += 1;
            return None;
        }
        if generation > stream.generation {
            stream.keep_shared_store(spec, outcome);
            if stream.is_renamed {
                stream.clear(None, outcome);
            }
            let former = std::mem::take(stream);
            stream.generation = generation;
            if !former.tiers.is_empty() {
                stream.tiers = former.tiers;
                stream.size_known = former.size_known;
                stream.device_scheme = former.device_scheme;
                stream.has_inherited = true;
                stream.is_unchecked = true;
            }
            outcome.generations += 1;
        }
        Some((spec, stream))
    }

    fn events(&mut self, events: &StreamEvents, outcome: &mut Outcome) {
        let mut spaces = std::mem::take(&mut self.spaces);
        let max_orphans = self.max_orphans;
        if let Some((spec, stream)) = self.enter(
            &events.stream,
            events.registration,
            events.generation,
            outcome,
        ) {
            for batch in &events.batches {
                if stream.applied.is_some_and(|applied| batch.seq <= applied) {
                    outcome.duplicates += 1;
                    continue;
                }
                stream.applied = Some(batch.seq);
                outcome.batches += 1;
                let spaces = &mut spaces;
                let mut applying = Applying {
                    spec,
                    max_orphans,
                    spaces,
                    stream,
                    outcome,
                };
                batch
                    .changes
                    .iter()
                    .for_each(|change| applying.change(change));
            }
        }
        self.spaces = spaces;
    }

    fn evict(&mut self, blocks: &EvictedBlocks, outcome: &mut Outcome) {
        let worker = self.workers.get_mut(&blocks.stream.worker);
        let stream = worker.and_then(|worker| {
            let stream = worker.streams.get_mut(&blocks.stream.dp_rank)?;
            Some((worker.registration, stream))
        });
        let Some((registration, stream)) = stream else {
            outcome.unknown_worker += 1;
            return;
        };
        if ![registration, Registration(0)].contains(&blocks.registration) {
            outcome.other_registration += 1;
            return;
        }
        if stream.generation != blocks.generation {
            outcome.stale += 1;
            return;
        }
        let Some(held) = stream.tiers.get_mut(&blocks.tier) else {
            return;
        };
        for block in &blocks.hashes {
            held.orphans.remove(block);
            let was_held = held.names.remove(block).is_some();
            outcome.evicted += u64::from(was_held);
            stream.has_dropped_blocks |= was_held && blocks.tier == Tier::Device;
        }
    }

    /// Returns a stream's generation and last applied batch; `None` if no event of it was applied.
    pub(crate) fn progress(&self, id: &StreamId) -> Option<(Generation, Option<BatchSeq>)> {
        let stream = self.workers.get(&id.worker)?.streams.get(&id.dp_rank)?;
        Some((stream.generation, stream.applied))
    }

    fn streams(&self) -> impl Iterator<Item = &Stream> {
        self.workers
            .values()
            .flat_map(|worker| worker.streams.values())
    }

    /// Returns the number of held blocks, with or without known position.
    pub(crate) fn entries(&self) -> usize {
        self.streams().map(Stream::entries).sum()
    }

    /// Returns, for each tenant, its number of entries and the largest number of entries at one
    /// position.
    pub(crate) fn tenants(&self) -> BTreeMap<String, (usize, usize)> {
        let mut tenants: BTreeMap<String, (usize, BTreeMap<Place, usize>)> = BTreeMap::new();
        for worker in self.workers.values() {
            let (entries, at) = tenants.entry(worker.spec.tenant.clone()).or_default();
            for held in worker
                .streams
                .values()
                .flat_map(|stream| stream.tiers.values())
            {
                *entries += held.names.len();
                for place in held.names.values().filter_map(|name| name.place) {
                    *at.entry(place).or_default() += 1;
                }
            }
        }
        let most = |at: BTreeMap<Place, usize>| at.into_values().max().unwrap_or(0);
        tenants
            .into_iter()
            .map(|(name, (entries, at))| (name, (entries, most(at))))
            .collect()
    }

    /// Returns true if the tenant of a worker holds a block on a tier that announces no removals.
    pub(crate) fn tenant_has_external_blocks(&self, worker: &WorkerId) -> bool {
        let tenant = &self.workers[worker].spec.tenant;
        let workers = self
            .workers
            .values()
            .filter(|other| other.spec.tenant == *tenant);
        let streams = workers.flat_map(|worker| worker.streams.values());
        let mut external = streams.filter_map(|stream| stream.tiers.get(&Tier::External));
        external.any(|held| !held.names.is_empty())
    }

    /// Returns the number of blocks with an unknown parent.
    pub(crate) fn orphans(&self) -> usize {
        let tiers = self.streams().flat_map(|stream| stream.tiers.values());
        tiers.map(|held| held.orphans.len()).sum()
    }
}

impl Stream {
    fn entries(&self) -> usize {
        self.tiers.values().map(|held| held.names.len()).sum()
    }

    /// Removes the blocks of one tier, or of all.
    fn clear(&mut self, tier: Option<&Tier>, outcome: &mut Outcome) {
        let before = self.entries();
        self.tiers
            .retain(|other, _| tier.is_some_and(|tier| other != tier));
        outcome.dropped += (before - self.entries()) as u64;
    }

    fn gap(
        &mut self,
        spec: &WorkerSpec,
        first: BatchSeq,
        last: BatchSeq,
        policy: GapPolicy,
        outcome: &mut Outcome,
    ) {
        if self.applied.is_some_and(|applied| last <= applied) || last < first {
            outcome.duplicates += 1;
            return;
        }
        self.applied = Some(last);
        self.missed_events = true;
        if policy == GapPolicy::Purge {
            self.keep_shared_store(spec, outcome);
        }
    }

    /// Removes all blocks but those in a shared store.
    fn keep_shared_store(&mut self, spec: &WorkerSpec, outcome: &mut Outcome) {
        let shared = self.tiers.remove_entry(&Tier::External);
        let before = self.entries() + shared.as_ref().map_or(0, |(_, held)| held.names.len());
        self.tiers = shared
            .into_iter()
            .filter(|_| spec.shared_store.is_some())
            .collect();
        outcome.dropped += (before - self.entries()) as u64;
    }

    fn drop_inherited(&mut self, outcome: &mut Outcome) {
        if std::mem::take(&mut self.has_inherited) {
            self.clear(Some(&Tier::External), outcome);
        }
        if std::mem::take(&mut self.is_unchecked) && self.tiers.is_empty() {
            self.size_known = false;
            self.device_scheme = None;
        }
    }
}
