//! Workers, their event streams, and the owners by which streams hold blocks.

pub(crate) mod groups;
pub(crate) mod models;
pub(crate) mod owner_state;
pub(crate) mod owners;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::engine::EngineProfile;
use crate::ids::{BatchSeq, DpRank, Generation, Group, Registration, StreamId, Tier, WorkerId};
use crate::index::apply::report_mode::ReportModeDetector;
use crate::index::engine_hashes::shared::HashDomain;
use crate::index::journal::Incident;
use crate::index::memory::{allocated, spec_bytes, tree_bytes, vec_bytes};
use crate::index::tree::Position;
use crate::index::tree::owner_set::OwnerSlot;
use crate::index::visits;
use crate::index::workers::groups::Groups;
use crate::index::workers::models::{Models, WorkerRef};
use crate::index::workers::owner_state::{Map, OwnerBlocks};
use crate::limits::MAX_OWNERS_PER_STREAM;
use crate::worker::WorkerSpec;
use serde::{Deserialize, Serialize};

/// How reliable the index's information about a stream is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Coverage {
    /// Every batch of this generation was applied: results are exact.
    #[default]
    Complete,
    /// Earlier batches are missing, and their blocks were dropped: results may be too low, never too high.
    Incomplete,
    /// Batches are missing, and older blocks were kept: results may be too low or too high.
    Suspect,
}

/// State of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StreamStamp {
    /// Current generation of the engine's cache.
    pub generation: Generation,
    /// Last applied batch of this generation; `None` before the first.
    pub applied: Option<BatchSeq>,
    /// When that batch was received, in milliseconds since the Unix epoch; 0 before the first.
    pub applied_at_ms: u64,
    /// How reliable the stream's blocks are.
    pub coverage: Coverage,
    /// XXH3-64 of that batch as the engine sent it; `None` if it was not computed, and after a gap.
    pub payload_digest: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) id: StreamId,
    pub(crate) registration: Registration,
    /// Description of the worker. `profile` is derived from it.
    pub(crate) spec: Arc<WorkerSpec>,
    pub(crate) profile: EngineProfile,
    pub(crate) serial: u32,
    pub(crate) stamp: StreamStamp,
    pub(crate) slots: Vec<OwnerSlot>,
    pub(crate) incidents: VecDeque<Incident>,
    /// Whether blocks on other tiers than the device were ever announced. A clear of the device then covers only a
    /// part.
    pub(crate) other_tiers: bool,
    /// Whether the device was cleared while other tiers had blocks. These may be gone as well.
    pub(crate) silent_clear: bool,
    /// Whether batches or events were lost or unreadable. Their blocks may be on any tier.
    pub(crate) missed_events: bool,
    /// Number of commands of this generation that panicked.
    pub(crate) panics: u8,
    pub(crate) groups: Groups,
    pub(crate) report_mode: ReportModeDetector,
}

#[derive(Debug)]
pub(crate) struct WorkerEntry {
    pub(crate) spec: Arc<WorkerSpec>,
    pub(crate) registration: Registration,
    pub(crate) streams: BTreeMap<DpRank, u32>,
}

/// Why a command is not applied to any stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rejected {
    /// The worker is not registered.
    UnknownWorker,
    /// The command was made for another registration of the worker.
    OtherRegistration,
}

/// A (worker, dp rank, tier, group) that holds blocks.
#[derive(Debug)]
pub(crate) struct Owner {
    pub(crate) stream: u32,
    pub(crate) tier: Tier,
    pub(crate) group: Group,
    /// Blocks per chunk, if this tier stores blocks only in chunks: the greatest common divisor of its events' lengths.
    /// 0 until the first event.
    pub(crate) chunk: u32,
    /// Tokens of its largest block; 0 if its events do not contain block sizes.
    pub(crate) block_size: u32,
    /// Whether it ever held two neighbouring blocks. Its engine hashes then stand for single blocks, not for chunks.
    pub(crate) has_neighbours: bool,
    /// Whether blocks on another tier than the device were placed by tokens alone. Connectors leave out extra keys
    /// there.
    pub(crate) by_tokens: bool,
    /// The tenant and model with which it shares engine hashes.
    pub(crate) domain: HashDomain,
    /// Position of the block that was removed last. A hint, which may be outdated.
    pub(crate) last_removed: Option<Position>,
    /// The runs in which it holds blocks.
    pub(crate) runs: BTreeSet<u32>,
    pub(crate) blocks: OwnerBlocks,
}

#[derive(Debug, Default)]
pub(crate) struct Registry {
    /// Index in `entries` of each worker.
    workers: BTreeMap<WorkerId, u32>,
    entries: Vec<Option<WorkerEntry>>,
    free_entries: Vec<u32>,
    models: Models,
    /// Stream numbers by id. Every command needs this lookup.
    numbers: Map<StreamId, u32>,
    streams: Vec<Option<Stream>>,
    free_streams: Vec<u32>,
    owners: Vec<Option<Owner>>,
    free_owners: Vec<u32>,
    next_serial: u32,
}

impl Registry {
    /// Adds a worker, or replaces its description. A worker that is already registered keeps its registration number.
    pub(crate) fn register(&mut self, spec: WorkerSpec, number: Registration) {
        let spec = Arc::new(spec);
        let Some(known) = self.workers.get(&spec.id) else {
            let new = WorkerEntry { spec: Arc::clone(&spec), registration: number, streams: BTreeMap::new() };
            let entry = slab_insert(&mut self.entries, &mut self.free_entries, new);
            self.models.insert(entry, &spec);
            self.workers.insert(spec.id.clone(), entry);
            return;
        };
        let Some(entry) = &mut self.entries[*known as usize] else { return };
        for number in entry.streams.values() {
            if let Some(stream) = self.streams.get_mut(*number as usize).and_then(Option::as_mut) {
                stream.spec = Arc::clone(&spec);
                stream.profile = spec.profile();
            }
        }
        self.models.insert(*known, &spec);
        entry.spec = spec;
    }

    pub(crate) fn worker(&self, id: &WorkerId) -> Option<&WorkerEntry> {
        self.entry(*self.workers.get(id)?)
    }

    /// Returns all workers in order of their ids.
    pub(crate) fn workers(&self) -> impl Iterator<Item = &WorkerEntry> {
        self.workers.values().filter_map(|entry| self.entry(*entry))
    }

    /// Returns a reference to the first worker of a tenant and model, and all its workers in order of their ids, each
    /// with its position for [`WorkerRef::at`]. `None` if the model has no workers.
    pub(crate) fn workers_of(
        &self,
        tenant: &str,
        model: &str,
    ) -> Option<(WorkerRef, impl Iterator<Item = (usize, &WorkerEntry)>)> {
        let workers = self.models.get(tenant, model)?;
        let entries =
            workers.0.iter().enumerate().filter_map(|(at, (entry, _))| Some((at, self.entry(*entry)?)));
        Some((WorkerRef::first(workers), entries))
    }

    /// Returns the names of a tenant's models, sorted.
    pub(crate) fn models_of(&self, tenant: &str) -> impl ExactSizeIterator<Item = &String> {
        self.models.names(tenant)
    }

    fn entry(&self, entry: u32) -> Option<&WorkerEntry> {
        self.entries.get(entry as usize)?.as_ref()
    }

    /// Returns the numbers of a worker's streams.
    pub(crate) fn streams_of(&self, id: &WorkerId) -> Vec<u32> {
        self.worker(id).map_or_else(Vec::new, |w| w.streams.values().copied().collect())
    }

    /// Removes a worker and its streams, which must be empty. Returns false if it is not registered.
    pub(crate) fn remove_worker(&mut self, id: &WorkerId) -> bool {
        let Some(entry) = self.workers.remove(id) else { return false };
        let Some(worker) = self.entries[entry as usize].take() else { return false };
        self.free_entries.push(entry);
        self.models.remove(entry, &worker.spec);
        for stream in worker.streams.into_values() {
            if let Some(gone) = self.streams[stream as usize].take() {
                self.numbers.remove(&gone.id);
            }
            self.free_streams.push(stream);
        }
        true
    }

    /// Frees all memory if no worker is left. Call it only when no closed owner has a slot any more.
    #[inline]
    pub(crate) fn reset_if_empty(&mut self) {
        if self.workers.is_empty() && !self.entries.is_empty() {
            // Serial numbers continue, because the journal still refers to the old streams.
            *self = Self { next_serial: self.next_serial, ..Self::default() };
        }
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        let workers = self
            .workers()
            .map(|worker| spec_bytes(&worker.spec) + tree_bytes::<DpRank, u32>(worker.streams.len()));
        let streams = self.streams.iter().flatten().map(Stream::heap_bytes);
        workers.sum::<usize>()
            + streams.sum::<usize>()
            + tree_bytes::<WorkerId, u32>(self.workers.len())
            + vec_bytes::<Option<WorkerEntry>>(self.entries.capacity())
            + vec_bytes::<u32>(self.free_entries.capacity())
            + self.models.heap_bytes()
            + allocated(self.numbers.allocation_size())
            + vec_bytes::<Option<Stream>>(self.streams.capacity())
            + vec_bytes::<Option<Owner>>(self.owners.capacity())
            + vec_bytes::<u32>(self.free_streams.capacity())
            + vec_bytes::<u32>(self.free_owners.capacity())
    }

    pub(crate) fn stream(&self, stream: u32) -> Option<&Stream> {
        self.streams.get(stream as usize)?.as_ref()
    }

    pub(crate) fn stream_mut(&mut self, stream: u32) -> Option<&mut Stream> {
        self.streams.get_mut(stream as usize)?.as_mut()
    }

    pub(crate) fn streams_mut(&mut self) -> impl Iterator<Item = &mut Stream> {
        self.streams.iter_mut().flatten()
    }

    pub(crate) fn find_stream(&self, id: &StreamId) -> Option<&Stream> {
        self.stream(self.stream_number_of(id)?)
    }

    /// Returns the stream's number, and creates the stream if it is new. `made_for` is the command's registration.
    pub(crate) fn open_stream(&mut self, id: &StreamId, made_for: Registration) -> Result<u32, Rejected> {
        if let Some(number) = self.numbers.get(id) {
            let stream = self.stream(*number).ok_or(Rejected::UnknownWorker)?;
            return if stream.accepts(made_for) { Ok(*number) } else { Err(Rejected::OtherRegistration) };
        }
        let entry = *self.workers.get(&id.worker).ok_or(Rejected::UnknownWorker)?;
        let worker = self.entries[entry as usize].as_mut().ok_or(Rejected::UnknownWorker)?;
        if !registration_matches(made_for, worker.registration) {
            return Err(Rejected::OtherRegistration);
        }
        let serial = self.next_serial;
        self.next_serial += 1;
        let stamp = StreamStamp::default();
        let new = Stream {
            id: id.clone(),
            registration: worker.registration,
            spec: Arc::clone(&worker.spec),
            profile: worker.spec.profile(),
            serial,
            stamp,
            slots: Vec::new(),
            incidents: VecDeque::new(),
            other_tiers: false,
            silent_clear: false,
            missed_events: false,
            panics: 0,
            groups: Groups::default(),
            report_mode: ReportModeDetector::default(),
        };
        let number = slab_insert(&mut self.streams, &mut self.free_streams, new);
        worker.streams.insert(id.dp_rank, number);
        self.numbers.insert(id.clone(), number);
        Ok(number)
    }

    pub(crate) fn owner(&self, slot: OwnerSlot) -> Option<&Owner> {
        visits::count();
        self.owners.get(slot.index())?.as_ref()
    }

    pub(crate) fn owner_mut(&mut self, slot: OwnerSlot) -> Option<&mut Owner> {
        self.owners.get_mut(slot.index())?.as_mut()
    }

    /// Returns the number of owner slots, including free ones.
    pub(crate) fn slot_count(&self) -> usize {
        self.owners.len()
    }

    #[inline]
    pub(crate) fn find_owner(&self, stream: u32, tier: &Tier, group: Group) -> Option<OwnerSlot> {
        let is_match = |slot: &&OwnerSlot| {
            self.owner(**slot).is_some_and(|owner| owner.group == group && owner.tier == *tier)
        };
        self.stream(stream)?.slots.iter().find(is_match).copied()
    }

    /// Creates an owner and returns its slot, or `None` if the stream has too many owners.
    pub(crate) fn open_owner(&mut self, stream: u32, tier: &Tier, group: Group) -> Option<OwnerSlot> {
        if self.stream(stream)?.slots.len() >= MAX_OWNERS_PER_STREAM {
            return None;
        }
        let spec = &self.stream(stream)?.spec;
        let (domain, blocks) = (HashDomain::of(&spec.tenant, &spec.model), OwnerBlocks::default());
        let owner = Owner {
            stream,
            tier: tier.clone(),
            group,
            chunk: 0,
            block_size: 0,
            has_neighbours: false,
            by_tokens: false,
            domain,
            last_removed: None,
            runs: BTreeSet::new(),
            blocks,
        };
        let slot = OwnerSlot(slab_insert(&mut self.owners, &mut self.free_owners, owner));
        // Ordered by tier and group, not by history: if an engine hash has two positions, that of the first owner
        // counts.
        let before =
            |other: &OwnerSlot| self.owner(*other).is_some_and(|o| (&o.tier, o.group) < (tier, group));
        let at = self.stream(stream)?.slots.iter().take_while(|other| before(other)).count();
        let state = self.stream_mut(stream)?;
        state.slots.insert(at, slot);
        state.other_tiers |= *tier != Tier::Device;
        Some(slot)
    }

    /// Returns a stream's owners, each with true if it is plain, see [`Slots`](crate::index::view::Slots).
    pub(crate) fn plain_slots(&self, number: u32) -> Vec<(OwnerSlot, bool)> {
        let Some(stream) = self.stream(number) else { return Vec::new() };
        let alone = stream.groups.is_simple(&stream.spec.groups) && stream.slots.len() == 1;
        let plain = |slot: OwnerSlot| self.owner(slot).is_some_and(|owner| owner.tier == Tier::Device);
        stream.slots.iter().map(|slot| (*slot, alone && plain(*slot))).collect()
    }

    pub(crate) fn stream_number_of(&self, id: &StreamId) -> Option<u32> {
        self.numbers.get(id).copied()
    }

    /// Removes an owner from its stream and returns it with its blocks. Its slot stays in use until it is
    /// [freed](Self::free_slot).
    pub(crate) fn close_owner(&mut self, slot: OwnerSlot) -> Option<Owner> {
        let owner = self.owners.get_mut(slot.index())?.take()?;
        if let Some(stream) = self.stream_mut(owner.stream) {
            stream.slots.retain(|s| *s != slot);
        }
        Some(owner)
    }

    /// Makes the slot of a closed owner available for a new one.
    pub(crate) fn free_slot(&mut self, slot: OwnerSlot) {
        self.free_owners.push(slot.0);
    }

    pub(crate) fn owners(&self) -> impl Iterator<Item = (OwnerSlot, &Owner)> {
        (0u32..)
            .zip(&self.owners)
            .inspect(|_| visits::count())
            .filter_map(|(i, owner)| Some((OwnerSlot(i), owner.as_ref()?)))
    }
}

/// Returns true if a command made for one registration applies to the present one. 0 applies to any.
fn registration_matches(made_for: Registration, current: Registration) -> bool {
    made_for == current || made_for == Registration(0)
}

/// Adds an item to a slab, in a free slot if there is one. Returns the slot.
fn slab_insert<T>(slab: &mut Vec<Option<T>>, free: &mut Vec<u32>, item: T) -> u32 {
    if let Some(at) = free.pop() {
        slab[at as usize] = Some(item);
        return at;
    }
    slab.push(Some(item));
    (slab.len() - 1) as u32
}

impl Stream {
    /// Returns true if a command made for this registration applies to the stream.
    pub(crate) fn accepts(&self, made_for: Registration) -> bool {
        registration_matches(made_for, self.registration)
    }

    /// Returns true if the stream may serve a prefix whose first block it does not hold.
    pub(crate) fn has_holes(&self) -> bool {
        let in_chunks = self.other_tiers && self.spec.offload_chunk.is_some_and(|blocks| blocks > 1);
        in_chunks || !self.groups.is_simple(&self.spec.groups)
    }

    /// Returns true if routers may ask the engine to report cache hits, so that the index learns the blocks of missed
    /// events. Hybrid models are excluded, because they also report window blocks that they no longer hold.
    pub(crate) fn accepts_reports(&self) -> bool {
        self.missed_events && self.profile.may_announce_hits() && self.groups.is_simple(&self.spec.groups)
    }

    /// Starts a new generation, and discards what was learned from the previous one.
    pub(crate) fn start_generation(&mut self, generation: Generation) {
        self.stamp = StreamStamp { generation, ..StreamStamp::default() };
        self.other_tiers = false;
        self.silent_clear = false;
        self.missed_events = false;
        self.panics = 0;
        self.groups.clear();
        self.report_mode = ReportModeDetector::default();
    }

    /// Records an incident. Discards the oldest one if there are `max` already.
    pub(crate) fn record_incident(&mut self, incident: Incident, max: usize) {
        if self.incidents.len() >= max {
            self.incidents.pop_front();
        }
        self.incidents.push_back(incident);
    }
}
