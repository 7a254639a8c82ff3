//! The index: a plain value that commands change. It reads no clock, socket or random source, so replicas that
//! apply the same commands return the same results.
//!
//! **A stored block** arrives as `Command::Events` in [`Index::apply`], which calls:
//!
//! 1. `apply/steps.rs`: splits the command into steps. Queries can run between two steps.
//! 2. `apply/mod.rs`: finds or creates the owner (`workers/owners.rs`), and distinguishes a repeated hit from a new
//!    copy (`apply/report_mode.rs`).
//! 3. `engine_hashes/`: finds the parent's position by its engine hash.
//! 4. `apply/place.rs`: adds the chain to the tree below its parent, or lets it wait if the parent is unknown.
//!    `apply/store.rs` is its fast path. Special cases: `apply/hybrid.rs` for hybrid models, `apply/content_hashes.rs`
//!    for engines that hash a block without its prefix.
//! 5. `tree/`: adds the owner to the holders of these blocks.
//!
//! **A removed block** is handled by `apply/remove.rs`, or by `apply/mod.rs` if it has several copies or a private hash.
//! With the last copy the owner leaves the block's position. The run is shortened if its last blocks have no owner
//! left, and `journal.rs` records the cause for `explain`.
//!
//! **A query** reads through `reader.rs`. In `query/`, `prepared.rs` hashes the prompt, `path.rs` finds its runs,
//! `prefix.rs` measures each owner's prefix, `groups.rs` combines the owners of a stream that is not plain, and
//! `matches.rs` builds the result.
//!
//! `memory/` counts bytes and selects blocks to evict, `snapshot/` serializes the index, `containers/` has its
//! collections, `lock.rs` lets other threads read while a command is applied, and `recovery.rs` replaces the index
//! after a panic.

mod apply;
mod containers;
mod engine_hashes;
mod journal;
mod lock;
mod memory;
mod outcome;
mod reader;
mod recovery;
mod snapshot;
mod tree;
mod view;
mod visits;
mod workers;

pub use apply::steps::Progress;
pub(crate) use engine_hashes::shared::HashDomain;
pub(crate) use journal::{Incident, Removal, RemovalCause};
pub(crate) use lock::ReadHandle;
pub use memory::fairness::EvictionBudget;
pub use memory::{TenantUsage, Usage};
pub use outcome::{ChangeEvent, Outcome};
pub use reader::{IndexReader, IndexStats, WorkerStreams};
pub use snapshot::{Import, SnapshotError};
pub(crate) use tree::holders::Segment;
pub(crate) use tree::namespaces::NamespaceKey;
pub(crate) use tree::owner_set::{OwnerSet, OwnerSlot, bits};
pub(crate) use tree::{NamespaceId, Position};
pub(crate) use view::View;
#[cfg(debug_assertions)]
pub use visits::inject_panics;
pub use visits::visits;
pub(crate) use workers::groups::{GroupShape, Need};
pub use workers::models::WorkerRef;
pub(crate) use workers::owner_state::OwnerBlocks;
pub use workers::{Coverage, StreamStamp};
pub(crate) use workers::{Owner, Stream};

use crate::command::{Command, GapPolicy};
use crate::hash::SequenceHash;
use crate::ids::{BatchSeq, Generation, Registration, StreamId, WorkerId};
use crate::limits::IndexLimits;
use crate::worker::WorkerSpec;
use apply::BatchApplier;
use apply::steps::Task;
use engine_hashes::shared::SharedHashes;
use journal::Journal;
use lock::WriteHandle;
use memory::ages::Ages;
use memory::ancestors::AncestorTable;
use workers::Registry;

/// Prefix index: the KV-cache blocks that each worker holds.
///
/// ```
/// use kvindex_core::{Command, Index, WorkerId, WorkerSpec};
/// let mut index = Index::default();
/// let worker = WorkerSpec::new(WorkerId::new("vllm-0")?, "llama");
/// index.apply(&Command::register(worker));
/// assert_eq!(index.reader().stats().workers, 1);
/// # Ok::<(), kvindex_core::NameError>(())
/// ```
#[derive(Debug)]
pub struct Index {
    limits: IndexLimits,
    registry: Registry,
    view: WriteHandle<View>,
    shared_hashes: SharedHashes,
    journal: Journal,
    ages: Ages,
    ancestors: AncestorTable,
    entries: usize,
    /// Whether the current command reports its changes to a callback.
    has_listeners: bool,
    /// Buffer for sequence hashes, empty between uses.
    chain_buffer: Vec<SequenceHash>,
    /// Follow-up work of the current change, to be done before the next change. The last item is done first.
    tasks: Vec<Task>,
    /// Units of work done in the current step.
    work_done: usize,
    /// Deliberate bug: batches that were applied before are applied again. The simulation must detect it.
    #[cfg(feature = "mutations")]
    pub applies_again: bool,
}

impl Default for Index {
    fn default() -> Self {
        Self::new(IndexLimits::default())
    }
}

impl Index {
    /// Creates an empty index.
    #[must_use]
    pub fn new(limits: IndexLimits) -> Self {
        Self {
            limits,
            registry: Registry::default(),
            view: WriteHandle::default(),
            shared_hashes: SharedHashes::default(),
            journal: Journal::new(&limits),
            ages: Ages::default(),
            ancestors: AncestorTable::default(),
            entries: 0,
            has_listeners: false,
            chain_buffer: Vec::new(),
            tasks: Vec::new(),
            work_done: 0,
            #[cfg(feature = "mutations")]
            applies_again: false,
        }
    }

    /// Applies a command. Commands cannot fail: invalid ones are ignored and counted in the [`Outcome`]. A large
    /// command can be applied in [steps](Self::step). O(blocks that it lists, drops or places).
    pub fn apply(&mut self, command: &Command) -> Outcome {
        let mut progress = Progress::new(command);
        while !self.step(&mut progress, None) {}
        progress.outcome()
    }

    /// Applies a command and calls `on_change` for each change, in order.
    ///
    /// ```
    /// use kvindex_core::{ChangeEvent, Command, Index, WorkerId, WorkerSpec};
    /// let command = Command::register(WorkerSpec::new(WorkerId::new("vllm-0")?, "llama"));
    /// let mut registered = Vec::new();
    /// Index::default().apply_observed(&command, &mut |event| {
    ///     if let ChangeEvent::Registered { worker } = event {
    ///         registered.push(worker.to_string());
    ///     }
    /// });
    /// assert_eq!(registered, ["vllm-0"]);
    /// # Ok::<(), kvindex_core::NameError>(())
    /// ```
    pub fn apply_observed(
        &mut self,
        command: &Command,
        on_change: &mut dyn FnMut(ChangeEvent<'_>),
    ) -> Outcome {
        let mut progress = Progress::new(command);
        while !self.step(&mut progress, Some(on_change)) {}
        progress.outcome()
    }

    /// Returns read-only access to the index.
    #[must_use]
    pub fn reader(&self) -> IndexReader<'_> {
        IndexReader::new(self)
    }

    /// Adds a worker or replaces its description. Drops its blocks if its tenant or model has changed.
    fn register(
        &mut self,
        spec: &WorkerSpec,
        number: Registration,
        on_change: &mut dyn FnMut(ChangeEvent<'_>),
        outcome: &mut Outcome,
    ) {
        let known = self.registry.worker(&spec.id).map(|worker| &worker.spec);
        if known.is_some_and(|known| (&known.tenant, &known.model) != (&spec.tenant, &spec.model)) {
            self.unregister(&spec.id, on_change, outcome);
        }
        self.registry.register(spec.clone(), number);
        for stream in self.registry.streams_of(&spec.id) {
            self.update_plain_owners(stream);
            self.allow_holes(stream);
        }
        on_change(ChangeEvent::Registered { worker: &spec.id });
    }

    fn unregister(
        &mut self,
        worker: &WorkerId,
        on_change: &mut dyn FnMut(ChangeEvent<'_>),
        outcome: &mut Outcome,
    ) {
        for stream in self.registry.streams_of(worker) {
            self.applier(stream, BatchSeq(0), 0, on_change, outcome)
                .drop_blocks(None, RemovalCause::Unregistered);
        }
        if self.registry.remove_worker(worker) {
            on_change(ChangeEvent::Unregistered { worker });
        }
    }

    /// Returns the stream's number. If `generation` is newer than the current one, drops the stream's blocks first.
    /// Returns `None` if `generation` is older, the worker is not registered, or the command is for another
    /// registration.
    fn enter_generation(
        &mut self,
        id: &StreamId,
        (registration, generation): (Registration, Generation),
        at_ms: u64,
        on_change: &mut dyn FnMut(ChangeEvent<'_>),
        outcome: &mut Outcome,
    ) -> Option<u32> {
        let stream = match self.registry.open_stream(id, registration) {
            Ok(stream) => stream,
            Err(rejected) => {
                outcome.count_rejected(rejected);
                return None;
            }
        };
        let current = self.registry.stream(stream)?.stamp;
        if generation < current.generation {
            outcome.stale += 1;
            return None;
        }
        if generation > current.generation {
            self.applier(stream, BatchSeq(0), at_ms, on_change, outcome)
                .drop_blocks(None, RemovalCause::Restarted);
            let incidents = self.limits.journal_incidents_per_stream;
            let state = self.registry.stream_mut(stream)?;
            state.start_generation(generation);
            self.update_plain_owners(stream);
            let state = self.registry.stream_mut(stream)?;
            state.record_incident(Incident::Generation { generation, at_ms }, incidents);
            outcome.generations += 1;
            on_change(ChangeEvent::Generation { stream: id, generation });
        }
        Some(stream)
    }

    fn clear_stream(
        &mut self,
        id: &StreamId,
        at_ms: u64,
        on_change: &mut dyn FnMut(ChangeEvent<'_>),
        outcome: &mut Outcome,
    ) {
        let Some(stream) = self.registry.stream_number_of(id) else { return };
        let Some(state) = self.registry.stream_mut(stream) else { return };
        let Some(batch) = state.stamp.applied else { return };
        state.stamp.coverage = Coverage::Incomplete;
        self.applier(stream, batch, at_ms, on_change, outcome).drop_blocks(None, RemovalCause::Cleared);
    }

    fn apply_gap(
        &mut self,
        id: &StreamId,
        generation: (Registration, Generation),
        gap: LostBatches,
        on_change: &mut dyn FnMut(ChangeEvent<'_>),
        outcome: &mut Outcome,
    ) {
        let Some(stream) = self.enter_generation(id, generation, gap.at_ms, on_change, outcome) else {
            return;
        };
        let Some(state) = self.registry.stream_mut(stream) else { return };
        if state.stamp.applied.is_some_and(|applied| gap.last <= applied) || gap.last < gap.first {
            outcome.duplicates += 1;
            return;
        }
        (state.stamp.applied, state.stamp.payload_digest) = (Some(gap.last), None);
        state.missed_events = true;
        let (first, last, at_ms) = (gap.first, gap.last, gap.at_ms);
        state.record_incident(Incident::Gap { first, last, at_ms }, self.limits.journal_incidents_per_stream);
        state.stamp.coverage = match (gap.policy, state.stamp.coverage) {
            (GapPolicy::Purge, _) => Coverage::Incomplete,
            (GapPolicy::KeepAsSuspect, _) => Coverage::Suspect,
        };
        on_change(ChangeEvent::Gap { stream: id, first: gap.first, last: gap.last });
        if gap.policy == GapPolicy::Purge {
            self.applier(stream, gap.last, gap.at_ms, on_change, outcome)
                .drop_blocks(None, RemovalCause::Purged);
        }
    }

    /// Returns a handle with which other threads can read while this index changes.
    pub(crate) fn share_view(&self) -> ReadHandle<View> {
        self.view.reader()
    }

    fn applier<'a>(
        &'a mut self,
        stream: u32,
        batch: BatchSeq,
        at_ms: u64,
        on_change: &'a mut dyn FnMut(ChangeEvent<'_>),
        outcome: &'a mut Outcome,
    ) -> BatchApplier<'a> {
        BatchApplier { index: self, stream, batch, at_ms, on_change, outcome }
    }
}

#[derive(Clone, Copy)]
struct LostBatches {
    first: BatchSeq,
    last: BatchSeq,
    policy: GapPolicy,
    at_ms: u64,
}
