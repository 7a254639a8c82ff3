//! Reference state of a run, kept outside the nodes: what the engines published, and the shards'
//! logs as recorded when the first node applied each entry.

use kvindex_core::command::{Batch, Change, StreamEvents};
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::internal::replication::{
    LogPosition, ShardCommand, Versions, encode, worker_shard,
};
use kvindex_core::replication::ShardId;
use kvindex_core::{BatchSeq, Command, EngineBlockHash, StreamHasher, StreamId, Tier, WorkerId};
use kvindex_engines::workers::WorkerDefinition;
use kvindex_server::cluster::HostCommand;
use kvindex_server::node::{IfDifferent, WorkerChange};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

use super::Applied;
use crate::cache::Truth;
use crate::engine::{EnginePlan, Publication};
use crate::query::spec;
use crate::recorder::ShardProgress;

/// An entry of a shard's log.
#[derive(Debug)]
pub(crate) struct Committed {
    pub(crate) at: LogPosition,
    pub(crate) chain: u64,
    /// Index commands of the entry. Worker changes are resolved into commands.
    pub(crate) commands: Vec<Command>,
    /// Effects on streams, without duplicates.
    pub(crate) effects: Vec<Effect>,
}

/// Effect of an entry on a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Effect {
    Batch {
        stream: StreamId,
        generation: Generation,
        seq: u64,
        changes: BlockChanges,
        runs: BTreeSet<u64>,
    },
    Generation {
        stream: StreamId,
        generation: Generation,
    },
    Gap {
        stream: StreamId,
        generation: Generation,
        first: u64,
        last: u64,
    },
    Hole {
        stream: StreamId,
        generation: Generation,
        expected: u64,
        found: u64,
    },
}

/// Shared block changes of a batch.
pub(crate) type BlockChanges = Arc<Vec<ChangeKind>>;

/// Kind of a block change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ChangeKind {
    Stores(Tier, Vec<EngineBlockHash>),
    Removes,
    Clears(Option<Tier>),
}

/// State of a stream according to the log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct StreamState {
    pub(crate) generation: Generation,
    pub(crate) applied: Option<u64>,
    /// True if every batch of this generation was applied, from batch 0 on.
    pub(crate) complete: bool,
    /// Runs of the engine that match this generation.
    pub(crate) runs: Option<BTreeSet<u64>>,
    /// True if the generation mixes two runs of an engine without a replay socket: it restarted,
    /// and its batch numbers continued where the previous run had ended, which a subscriber cannot
    /// detect.
    pub(crate) mixed: bool,
}

/// Reference state; see the module documentation.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    shards: u16,
    without_replay: BTreeSet<StreamId>,
    pub(crate) logs: BTreeMap<ShardId, BTreeMap<u64, Committed>>,
    pub(crate) stream_states: BTreeMap<StreamId, StreamState>,
    /// Registered workers with their registration number, which is the log index of the
    /// registration.
    registered: BTreeMap<WorkerId, (Registration, WorkerDefinition)>,
    /// Position of each command by its digest; the last one of equal commands.
    positions: BTreeMap<(ShardId, u64), u64>,
    contents: BTreeMap<(StreamId, u64), BTreeSet<u64>>,
    truths: BTreeMap<(StreamId, u64, u64), Arc<Truth>>,
    stored: BTreeMap<(StreamId, u64), BTreeSet<(Tier, EngineBlockHash)>>,
    /// Number of stores in the logs that ingest has inserted.
    pub(crate) recovered_prefixes: usize,
}

impl Ledger {
    pub(crate) fn new(shards: u16, engines: &[EnginePlan]) -> Self {
        let without = engines.iter().filter(|engine| engine.buffer == 0);
        let without_replay = without.map(|engine| engine.stream.clone()).collect();
        Self {
            shards,
            without_replay,
            ..Self::default()
        }
    }

    /// Returns true if the stream mixes two runs of its engine that cannot be distinguished.
    pub(crate) fn is_mixed(&self, stream: &StreamId) -> bool {
        self.stream_states
            .get(stream)
            .is_some_and(|state| state.mixed)
    }

    pub(crate) fn stream_shard(&self, stream: &StreamId) -> ShardId {
        worker_shard(&stream.worker, self.shards)
    }

    pub(crate) fn publish(&mut self, stream: &StreamId, publication: &Publication, truth: Truth) {
        let profile = spec(stream.worker.clone()).profile();
        let batch = Batch::new(
            BatchSeq(publication.seq),
            StreamHasher::new(profile).hash(&publication.batch),
        );
        let stored = self
            .stored
            .entry((stream.clone(), publication.run))
            .or_default();
        for change in &batch.changes {
            if let Change::Stored(run) = change {
                stored.extend(
                    run.engine_hashes
                        .iter()
                        .map(|name| (run.tier.clone(), *name)),
                );
            }
        }
        let content = content(stream, batch);
        self.contents
            .entry((stream.clone(), content))
            .or_default()
            .insert(publication.run);
        self.truths.insert(
            (stream.clone(), publication.run, publication.seq),
            Arc::new(truth),
        );
    }

    /// Returns the engine's cache content after a batch.
    pub(crate) fn truth(&self, stream: &StreamId, run: u64, seq: u64) -> Option<&Arc<Truth>> {
        self.truths.get(&(stream.clone(), run, seq))
    }

    /// Returns true if the engine stored the block in one of these runs.
    pub(crate) fn ever_stored(
        &self,
        stream: &StreamId,
        runs: &BTreeSet<u64>,
        tier: &Tier,
        engine_hash: EngineBlockHash,
    ) -> bool {
        let block = (tier.clone(), engine_hash);
        let stored = |run: &u64| {
            self.stored
                .get(&(stream.clone(), *run))
                .is_some_and(|blocks| blocks.contains(&block))
        };
        runs.iter().any(stored)
    }

    pub(crate) fn entry(&self, shard: ShardId, index: u64) -> Option<&Committed> {
        self.logs.get(&shard)?.get(&index)
    }

    /// Returns true if the entry is the latest of its log, so that [`Self::stream_states`] describe
    /// the state after it.
    pub(crate) fn is_latest(&self, shard: ShardId, index: u64) -> bool {
        self.logs
            .get(&shard)
            .and_then(|log| log.last_key_value())
            .is_some_and(|(last, _)| *last == index)
    }

    /// Returns the index commands of an entry.
    pub(crate) fn commands(&self, shard: ShardId, index: u64) -> &[Command] {
        self.entry(shard, index)
            .map(|entry| &entry.commands[..])
            .unwrap_or_default()
    }

    /// Returns the log index of the command with this digest.
    pub(crate) fn entry_position(&self, shard: ShardId, entry: u64) -> Option<u64> {
        self.positions.get(&(shard, entry)).copied()
    }

    /// Returns the state of a node that has applied everything up to this entry.
    pub(crate) fn progress(&self, shard: ShardId, at: LogPosition) -> ShardProgress {
        let log = self
            .logs
            .get(&shard)
            .and_then(|log| log.range(..=at.index).next_back());
        log.map(|(_, entry)| ShardProgress {
            at: Some(entry.at),
            chain: entry.chain,
        })
        .unwrap_or_default()
    }

    /// Records an entry unless a node applied it before.
    pub(crate) fn record(&mut self, applied: &Applied<'_>) -> Result<(), String> {
        let shard = applied.replica.shard;
        let at = applied.at;
        let latest = self
            .logs
            .get(&shard)
            .and_then(|log| log.last_key_value())
            .map(|(last, _)| *last);
        if latest.is_some_and(|latest| at.index <= latest) {
            return Ok(());
        }
        let mut commands = Vec::new();
        let mut effects = Vec::new();
        for command in applied.commands {
            let resolved = match command {
                ShardCommand::Index(command) => vec![command.clone()],
                ShardCommand::Host(bytes) => self.resolve(
                    HostCommand::from_bytes(bytes).map_err(|error| error.to_string())?,
                    at,
                ),
            };
            resolved
                .iter()
                .for_each(|command| self.follow(command, &mut effects));
            commands.extend(resolved);
        }
        let committed = Committed {
            at,
            chain: applied.replica.progress.chain,
            commands,
            effects,
        };
        self.logs
            .entry(shard)
            .or_default()
            .insert(at.index, committed);
        self.positions.extend(
            applied
                .commands
                .chunks(1)
                .map(|command| ((shard, digest(command)), at.index)),
        );
        Ok(())
    }

    /// Converts a worker change into index commands. Simulated workers never change their event
    /// source, and are never cleared.
    fn resolve(&mut self, change: HostCommand, at: LogPosition) -> Vec<Command> {
        match change {
            HostCommand::Worker(WorkerChange::Register {
                definition,
                if_different,
                ..
            }) => {
                let id = definition.spec.id.clone();
                let known = self.registered.get(&id);
                if known.is_some_and(|(_, known)| {
                    if_different == IfDifferent::Refuse || *known == *definition
                }) {
                    return Vec::new();
                }
                let registration =
                    known.map_or(Registration(at.index), |(registration, _)| *registration);
                let spec = Box::new(definition.spec.clone());
                self.registered.insert(id, (registration, *definition));
                vec![Command::Register(spec, registration)]
            }
            HostCommand::Worker(WorkerChange::Unregister { worker }) => {
                self.registered.remove(&worker);
                vec![Command::Unregister { worker }]
            }
            HostCommand::Worker(
                WorkerChange::Publish { .. }
                | WorkerChange::Clear { .. }
                | WorkerChange::Update { .. }
                | WorkerChange::Drain { .. },
            )
            | HostCommand::Directory(_)
            | HostCommand::Checkpoint => Vec::new(),
        }
    }

    fn follow(&mut self, command: &Command, effects: &mut Vec<Effect>) {
        match command {
            Command::Events(events) => {
                let is_entered = self.enter(
                    &events.stream,
                    events.registration,
                    events.generation,
                    effects,
                );
                if is_entered {
                    for batch in events.batches.iter() {
                        self.follow_batch(events, batch, effects);
                    }
                }
            }
            Command::NewGeneration {
                stream,
                generation,
                registration,
                ..
            } => {
                self.enter(stream, *registration, *generation, effects);
            }
            Command::Gap {
                stream,
                generation,
                first,
                last,
                registration,
                ..
            } => {
                let first = first.0;
                let last = last.0;
                if self.enter(stream, *registration, *generation, effects)
                    && let Some(state) = self.stream_states.get_mut(stream)
                    && state.applied.is_none_or(|applied| last > applied)
                {
                    state.applied = Some(last);
                    state.complete = false;
                    effects.push(Effect::Gap {
                        stream: stream.clone(),
                        generation: *generation,
                        first,
                        last,
                    });
                }
            }
            Command::Evict(blocks) => {
                let present = self
                    .registered
                    .get(&blocks.stream.worker)
                    .map(|(number, _)| *number);
                if let Some(state) = self.stream_states.get_mut(&blocks.stream)
                    && state.generation == blocks.generation
                    && present.is_some_and(|present| {
                        [present, Registration(0)].contains(&blocks.registration)
                    })
                {
                    // After an eviction the engine holds more than the index.
                    state.complete = false;
                }
            }
            Command::Unregister { worker } => {
                self.stream_states
                    .retain(|stream, _| stream.worker != *worker);
            }
            _ => {}
        }
    }

    /// Returns true if the command belongs to the current registration and generation. A later
    /// generation starts here.
    fn enter(
        &mut self,
        stream: &StreamId,
        made_for: Registration,
        generation: Generation,
        effects: &mut Vec<Effect>,
    ) -> bool {
        match self.registered.get(&stream.worker) {
            Some((present, _)) if [*present, Registration(0)].contains(&made_for) => {}
            _ => return false,
        }
        let fresh = || StreamState {
            complete: true,
            ..StreamState::default()
        };
        let state = self
            .stream_states
            .entry(stream.clone())
            .or_insert_with(fresh);
        if generation > state.generation {
            *state = StreamState {
                generation,
                ..fresh()
            };
            effects.push(Effect::Generation {
                stream: stream.clone(),
                generation,
            });
        }
        generation == state.generation
    }

    fn follow_batch(&mut self, events: &StreamEvents, batch: &Batch, effects: &mut Vec<Effect>) {
        let stream = &events.stream;
        let announced = batch.changes.iter().filter(|change| !is_recovered(change));
        let content = content(stream, Batch::new(batch.seq, announced.cloned().collect()));
        let runs = self
            .contents
            .get(&(stream.clone(), content))
            .cloned()
            .unwrap_or_default();
        let Some(state) = self.stream_states.get_mut(stream) else {
            return;
        };
        let expected = state.applied.map_or(0, |applied| applied + 1);
        let generation = events.generation;
        let seq = batch.seq.0;
        if seq < expected {
            return;
        }
        if seq > expected {
            state.complete = false;
            effects.push(Effect::Hole {
                stream: stream.clone(),
                generation,
                expected,
                found: seq,
            });
        }
        state.applied = Some(seq);
        self.recovered_prefixes += batch
            .changes
            .iter()
            .filter(|change| is_recovered(change))
            .count();
        let runs: BTreeSet<u64> = match state.runs.take() {
            Some(before) if before.is_disjoint(&runs) && self.without_replay.contains(stream) => {
                state.mixed = true;
                runs
            }
            Some(before) if !state.mixed => before.intersection(&runs).copied().collect(),
            _ => runs,
        };
        state.runs = Some(runs.clone());
        let changes = Arc::new(batch.changes.iter().map(change_kind).collect());
        let stream = stream.clone();
        effects.push(Effect::Batch {
            stream,
            generation,
            seq,
            changes,
            runs,
        });
    }
}

fn is_recovered(change: &Change) -> bool {
    matches!(change, Change::Stored(chain) if chain.is_recovered)
}

fn change_kind(change: &Change) -> ChangeKind {
    match change {
        Change::Stored(run) => ChangeKind::Stores(run.tier.clone(), run.engine_hashes.to_vec()),
        Change::Cleared { tier, .. } => ChangeKind::Clears(tier.clone()),
        _ => ChangeKind::Removes,
    }
}

/// Returns the digest of an entry.
pub(super) fn digest(commands: &[ShardCommand]) -> u64 {
    encode(Versions::OWN.oldest, commands).map_or(0, |bytes| xxh3_64(&bytes))
}

/// Returns the digest of a batch, independent of its generation.
fn content(stream: &StreamId, batch: Batch) -> u64 {
    let events = StreamEvents::new(stream.clone(), Generation(0), vec![batch].into());
    encode(
        Versions::OWN.oldest,
        &[ShardCommand::Index(Command::Events(events))],
    )
    .map_or(0, |bytes| xxh3_64(&bytes))
}
