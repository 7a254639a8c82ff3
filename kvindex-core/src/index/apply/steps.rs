//! Applies commands in steps, so that a program with the index behind a lock can let readers in between them.
//!
//! A step does about [`STEP_BUDGET`] units of work, whatever the size of the command or of the index. Follow-up work of
//! a change (a closed owner leaves its runs, a placed block is the parent of waiting ones) is queued as [`Task`]s,
//! which are all done before the next change. Queries can run between two steps. They may see a part of the current
//! command's changes, as in the engine itself between two blocks.

use std::ops::Range;

use crate::command::{Change, Command, StoredRun, StreamEvents};
use crate::hash::EngineBlockHash;
use crate::ids::{BatchSeq, Group};
use crate::index::apply::BatchApplier;
use crate::index::journal::RemovalCause;
use crate::index::outcome::{ChangeEvent, Outcome};
use crate::index::tree::Position;
use crate::index::tree::owner_set::OwnerSlot;
use crate::index::workers::Owner;
use crate::index::{Index, LostBatches};

/// Units of work in one step. A unit is a block stored, removed or released, or a run visited. Most take less than
/// three microseconds.
pub(crate) const STEP_BUDGET: usize = 1024;

/// Longest run that is compared as a whole with its owner's blocks, to distinguish a repeated hit from a copy. Also the
/// longest list of hash units in which blocks without positions are searched for. A million tokens have 62,500 blocks
/// of 16.
const MAX_COMPARED: usize = 1 << 16;
/// Maximum number of blocks without positions that are searched for in one event, each among all owners of the stream.
/// A group that leaves out blocks lists those of its window, or its last states.
const MAX_SEARCHED: usize = STEP_BUDGET;

/// Typical number of positions of a block that is hashed by content only. At worst there are a few times as many.
const TYPICAL_POSITIONS: usize = 16;

/// A command that is being applied in steps; see [`Index::step`].
///
/// ```
/// use kvindex_core::{Command, Index, Progress, WorkerId, WorkerSpec};
/// let index = parking_lot::RwLock::new(Index::default());
/// let command = Command::register(WorkerSpec::new(WorkerId::new("vllm-0")?, "llama"));
/// let mut progress = Progress::new(&command);
/// // The lock is released after each step, so queries can run.
/// while !index.write().step(&mut progress, None) {}
/// assert_eq!(index.read().stats().workers, 1);
/// # Ok::<(), kvindex_core::NameError>(())
/// ```
#[derive(Debug)]
pub struct Progress<'c> {
    command: &'c Command,
    /// The number of the command's stream; `None` until it was looked up.
    stream: Option<u32>,
    batch: usize,
    change: usize,
    stage: ChangeStage,
    outcome: Outcome,
}

/// Progress of the current change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChangeStage {
    Begin,
    /// The properties of the change's KV-cache group are updated.
    GroupUpdated,
    /// This many of its blocks are done.
    Blocks(usize),
}

/// Follow-up work for a stream, to be done before the next change.
#[derive(Debug)]
pub(crate) struct Task {
    pub(crate) stream: u32,
    pub(crate) batch: BatchSeq,
    pub(crate) at_ms: u64,
    pub(crate) work: Work,
}

/// The kind of work of a [`Task`].
#[derive(Debug)]
pub(crate) enum Work {
    /// Removes a closed owner from its runs, and frees its slot.
    Release { slot: OwnerSlot, owner: Box<Owner>, serial: u32, cause: RemovalCause },
    /// Places the blocks that waited for a block which `owner` now holds at a known position.
    Wake { owner: OwnerSlot, block: EngineBlockHash, at: Position },
    /// Removes this many copies of each block, last blocks first.
    UndoCopies { copies: Vec<(Group, EngineBlockHash, u32)> },
    /// Records that queries must continue after a missing block, for the namespaces of an owner's runs from `from` on.
    AllowHoles { slot: OwnerSlot, from: u32 },
    /// Evicts these blocks, last ones first.
    Evict { slot: OwnerSlot, blocks: Vec<EngineBlockHash> },
}

impl<'c> Progress<'c> {
    /// Starts to apply a command. Nothing is applied yet.
    #[must_use]
    pub fn new(command: &'c Command) -> Self {
        let (stream, outcome) = (None, Outcome::default());
        Self { command, stream, batch: 0, change: 0, stage: ChangeStage::Begin, outcome }
    }

    /// Returns the counts of all steps so far.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        self.outcome
    }
}

impl Index {
    /// Applies the next part of a command, and calls `on_change` for each change. Returns true when the command is
    /// done. Until then, only queries may run between two steps: no other command may begin, and the index must not be
    /// changed, saved or compared in any other way. A step takes a few milliseconds at most.
    pub fn step(
        &mut self,
        progress: &mut Progress<'_>,
        on_change: Option<&mut dyn FnMut(ChangeEvent<'_>)>,
    ) -> bool {
        self.has_listeners = on_change.is_some();
        self.work_done = 0;
        let mut ignore = |_: ChangeEvent<'_>| {};
        let on_change = on_change.unwrap_or(&mut ignore);
        let mut done = false;
        while !done && self.work_done < STEP_BUDGET {
            match self.tasks.pop() {
                Some(task) => self.run_task(task, on_change, &mut progress.outcome),
                None => done = !self.advance(progress, on_change),
            }
        }
        self.free_namespaces();
        if done {
            self.registry.reset_if_empty();
        }
        done
    }

    /// Applies the next part of the command itself. Returns false if there is none left.
    fn advance(&mut self, progress: &mut Progress<'_>, on_change: &mut dyn FnMut(ChangeEvent<'_>)) -> bool {
        let command = progress.command;
        if let Command::Events(events) = command {
            return self.advance_events(events, progress, on_change);
        }
        if progress.stage != ChangeStage::Begin {
            return false;
        }
        progress.stage = ChangeStage::GroupUpdated;
        let outcome = &mut progress.outcome;
        match command {
            Command::Register(spec, number) => self.register(spec, *number, on_change, outcome),
            Command::Unregister { worker } => self.unregister(worker, on_change, outcome),
            Command::NewGeneration { stream, generation, at_ms, registration } => {
                self.enter_generation(stream, (*registration, *generation), *at_ms, on_change, outcome);
            }
            Command::Gap { stream, generation, first, last, policy, at_ms, registration } => {
                let gap = LostBatches { first: *first, last: *last, policy: *policy, at_ms: *at_ms };
                self.apply_gap(stream, (*registration, *generation), gap, on_change, outcome);
            }
            Command::Forget(blocks) => self.queue_eviction(blocks, outcome),
            Command::Clear { stream, at_ms } => self.clear_stream(stream, *at_ms, on_change, outcome),
            Command::Events(_) => {}
        }
        true
    }

    fn advance_events(
        &mut self,
        events: &StreamEvents,
        progress: &mut Progress<'_>,
        on_change: &mut dyn FnMut(ChangeEvent<'_>),
    ) -> bool {
        if progress.stream.is_none() {
            let (generation, outcome) = ((events.registration, events.generation), &mut progress.outcome);
            progress.stream =
                self.enter_generation(&events.stream, generation, events.at_ms, on_change, outcome);
        }
        let Some(stream) = progress.stream else { return false };
        // A new generation queues the release of the old blocks.
        if !self.tasks.is_empty() {
            return true;
        }
        let Some(batch) = events.batches.get(progress.batch) else { return false };
        if progress.change == 0 && progress.stage == ChangeStage::Begin && self.was_applied(stream, batch.seq)
        {
            progress.outcome.duplicates += 1;
            progress.batch += 1;
            return true;
        }
        let is_ignored = progress.change == 0 && self.ignores_events_of(stream);
        if is_ignored {
            progress.outcome.refused += batch.blocks() as u64;
        }
        let Some(change) = batch.changes.get(progress.change).filter(|_| !is_ignored) else {
            self.mark_applied(stream, batch.seq, events);
            progress.outcome.batches += 1;
            (progress.batch, progress.change) = (progress.batch + 1, 0);
            return progress.batch < events.batches.len();
        };
        let mut applier = self.applier(stream, batch.seq, events.at_ms, on_change, &mut progress.outcome);
        match applier.advance_change(change, progress.stage) {
            Some(stage) => progress.stage = stage,
            None => (progress.change, progress.stage) = (progress.change + 1, ChangeStage::Begin),
        }
        true
    }

    /// Does all queued work, for changes that are not made in steps.
    pub(crate) fn drain_tasks(&mut self) {
        let mut outcome = Outcome::default();
        while let Some(task) = self.tasks.pop() {
            self.run_task(task, &mut |_| {}, &mut outcome);
        }
        self.registry.reset_if_empty();
    }

    fn was_applied(&self, stream: u32, seq: BatchSeq) -> bool {
        #[cfg(feature = "mutations")]
        if self.applies_again {
            return false;
        }
        let applied = self.registry.stream(stream).and_then(|stream| stream.stamp.applied);
        applied.is_some_and(|applied| seq <= applied)
    }

    /// Updates the stream's stamp. Call it only when the whole batch is in the index.
    fn mark_applied(&mut self, stream: u32, seq: BatchSeq, events: &StreamEvents) {
        if let Some(state) = self.registry.stream_mut(stream) {
            state.stamp.applied = Some(seq);
            state.stamp.applied_at_ms = events.at_ms;
            state.stamp.payload_digest = events.payload_digest;
        }
    }

    /// Does a task, or the next part of it.
    pub(crate) fn run_task(
        &mut self,
        task: Task,
        on_change: &mut dyn FnMut(ChangeEvent<'_>),
        outcome: &mut Outcome,
    ) {
        let Task { stream, batch, at_ms, work } = task;
        let mut applier = self.applier(stream, batch, at_ms, on_change, outcome);
        match work {
            Work::Release { slot, owner, serial, cause } => {
                applier.release_closed(slot, owner, serial, cause);
            }
            Work::Wake { owner, block, at } => applier.wake_at(owner, block, at),
            Work::UndoCopies { copies } => applier.undo_copies(copies),
            Work::AllowHoles { slot, from } => applier.allow_holes_from(slot, from),
            Work::Evict { slot, blocks } => applier.evict_last(slot, blocks),
        }
    }
}

impl BatchApplier<'_> {
    /// Queues work to be done before the next change.
    pub(crate) fn defer(&mut self, work: Work) {
        let (stream, batch, at_ms) = (self.stream, self.batch, self.at_ms);
        self.index.tasks.push(Task { stream, batch, at_ms, work });
    }

    /// Applies the next part of a change. Returns the change's progress, or `None` when it is done.
    fn advance_change(&mut self, change: &Change, stage: ChangeStage) -> Option<ChangeStage> {
        self.index.work_done += 1;
        match (change, stage) {
            (Change::Stored(run), ChangeStage::Begin) => {
                self.begin_store(run).then_some(ChangeStage::GroupUpdated)
            }
            (Change::Stored(run), ChangeStage::GroupUpdated) => {
                let compared = run.engine_hashes.len() <= MAX_COMPARED;
                self.index.work_done += if compared { run.engine_hashes.len() / 8 } else { 0 };
                let is_repeated = compared && self.is_repeated_hit(run);
                (!is_repeated).then_some(ChangeStage::Blocks(0))
            }
            (Change::Stored(run), ChangeStage::Blocks(from)) => {
                let all = run.engine_hashes.len();
                let step =
                    if run.scheme.content_only { STEP_BUDGET / TYPICAL_POSITIONS } else { STEP_BUDGET };
                let to = (from + step.div_ceil(run.stride.max(1) as usize)).min(all);
                let part = part_of(run, from..to);
                let (stored, to) = part.as_ref().map_or((run, all), |part| (part, to));
                self.index.work_done += stored.engine_hashes.len().max(stored.local_hashes.len());
                self.store(stored, run);
                (to < all).then_some(ChangeStage::Blocks(to))
            }
            (Change::Removed { tier, group, hashes }, _) => {
                let from = if let ChangeStage::Blocks(from) = stage { from } else { 0 };
                let to = (from + STEP_BUDGET).min(hashes.len());
                self.index.work_done += to - from;
                self.remove(tier, *group, &hashes[from..to]);
                (to < hashes.len()).then_some(ChangeStage::Blocks(to))
            }
            (Change::Cleared { tier }, _) => {
                self.clear(tier.as_ref());
                None
            }
            (Change::Unreadable, _) => {
                self.mark_suspect();
                None
            }
        }
    }
}

/// Returns a part of a stored run as a run of its own, below the previous part. Returns `None` if the run is stored as
/// a whole: because it is short, or does not assign its tokens to blocks. If such a run is too long, only its engine
/// hashes are kept.
fn part_of(run: &StoredRun, blocks: Range<usize>) -> Option<StoredRun> {
    let (all, units) = (run.engine_hashes.len(), run.local_hashes.len());
    let stride = run.stride.max(1) as usize;
    let numbered = units == all * stride;
    let whole = if numbered || units == 0 {
        units.max(all) <= if run.scheme.content_only { STEP_BUDGET / TYPICAL_POSITIONS } else { STEP_BUDGET }
    } else {
        units <= MAX_COMPARED && all <= MAX_SEARCHED
    };
    if whole {
        return None;
    }
    let before = blocks.start.checked_sub(1).and_then(|last| run.engine_hashes.get(last).copied());
    let local = if numbered { blocks.start * stride..blocks.end * stride } else { 0..0 };
    Some(StoredRun {
        parent: before.or(run.parent),
        engine_hashes: run.engine_hashes[blocks].iter().copied().collect(),
        local_hashes: run.local_hashes[local].iter().copied().collect(),
        lora: run.lora.clone(),
        tier: run.tier.clone(),
        ..*run
    })
}
