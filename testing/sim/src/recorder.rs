//! Wrapper around a node's state machine. Forwards all calls, records the last applied entry of
//! each shard, and reports to the checker.

use bytes::Bytes;
use kvindex_core::StreamId;
use kvindex_core::internal::replication::{
    Entry, LogPosition, MachineError, Piece, StateMachine, encode,
};
use kvindex_core::internal::{StreamRange, Version};
use kvindex_core::replication::ShardId;
use kvindex_server::cluster::{self, NodeStateMachine};
use kvindex_server::node::Node;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::invariants::{Applied, Checker, ShardReplica};
use crate::mutation::Mutation;
use crate::process::ProcessRun;

/// Progress of a shard on a node.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ShardProgress {
    /// Last applied entry with commands.
    pub at: Option<LogPosition>,
    /// Chained digest of all applied entries.
    pub chain: u64,
}

#[derive(Debug, Default)]
struct RecorderState {
    progress: BTreeMap<ShardId, ShardProgress>,
    machine: Option<Arc<NodeStateMachine>>,
}

/// Observer of one process.
#[derive(Debug)]
pub(crate) struct Recorder {
    process: Arc<ProcessRun>,
    checker: Arc<Checker>,
    mutation: Mutation,
    node: Arc<Node>,
    state: Mutex<RecorderState>,
}

impl Recorder {
    /// Creates the observer of what is applied to `node`.
    #[must_use]
    pub(crate) fn new(
        process: Arc<ProcessRun>,
        checker: Arc<Checker>,
        mutation: Mutation,
        node: Arc<Node>,
    ) -> Self {
        Self {
            process,
            checker,
            mutation,
            node,
            state: Mutex::default(),
        }
    }

    /// Returns the state machine without its observer; `None` before the node is a member.
    pub(crate) fn machine(&self) -> Option<Arc<NodeStateMachine>> {
        self.state.lock().machine.clone()
    }

    /// Returns the index of the last entry of a shard that was applied here.
    pub(crate) fn applied(&self, shard: ShardId) -> Option<u64> {
        Some(self.state.lock().progress.get(&shard)?.at?.index)
    }

    /// Returns the index of the last applied entry of every shard.
    pub(crate) fn positions(&self) -> BTreeMap<ShardId, u64> {
        let state = self.state.lock();
        state
            .progress
            .iter()
            .filter_map(|(shard, progress)| Some((*shard, progress.at?.index)))
            .collect()
    }

    /// Passes the current state of every shard to `visit`.
    pub(crate) fn for_each_replica(&self, mut visit: impl FnMut(&ShardReplica<'_>)) {
        let (shards, machine) = {
            let state = self.state.lock();
            (state.progress.clone(), state.machine.clone())
        };
        let Some(machine) = machine else { return };
        shards
            .into_iter()
            .for_each(|(shard, progress)| self.with_replica(&machine, shard, progress, &mut visit));
    }

    fn with_replica(
        &self,
        machine: &NodeStateMachine,
        shard: ShardId,
        progress: ShardProgress,
        visit: impl FnOnce(&ShardReplica<'_>),
    ) {
        let node = self.process.node;
        let run = self.process.number;
        // Changes in a killed process's memory do not matter.
        if !self.process.is_killed() {
            let workers = &self.node.registered_workers();
            visit(&ShardReplica {
                node,
                run,
                shard,
                progress,
                machine,
                workers,
                index: &self.node.index(),
            });
        }
    }
}

/// A state machine with its observer.
#[derive(Debug)]
struct RecordedMachine {
    machine: Arc<NodeStateMachine>,
    recorder: Arc<Recorder>,
}

/// Adapter for the server's `ApplyObserver` trait.
#[derive(Debug)]
pub(crate) struct RecorderAdapter(pub Arc<Recorder>);

/// Makes the node's index apply a repeated batch again.
#[cfg(kvindex_mutations)]
fn apply_repeated_batches(node: &Node) {
    let index = node.index();
    for shard in 0..index.shard_count() {
        index.internal().writer(shard).apply_again();
    }
}

#[cfg(not(kvindex_mutations))]
fn apply_repeated_batches(_node: &Node) {
    panic!("this build lacks the mutation skip-dedup; use `cargo sim`");
}

impl cluster::ApplyObserver for RecorderAdapter {
    fn wrap(&self, machine: Arc<NodeStateMachine>) -> Arc<dyn StateMachine> {
        if self.0.mutation == Mutation::SkipDedup {
            apply_repeated_batches(&self.0.node);
        }
        let recorder = Arc::clone(&self.0);
        *recorder.state.lock() = RecorderState {
            machine: Some(Arc::clone(&machine)),
            ..RecorderState::default()
        };
        if !recorder.process.is_killed() {
            recorder
                .checker
                .process_started(recorder.process.node, recorder.process.number);
        }
        Arc::new(RecordedMachine { machine, recorder })
    }
}

impl StateMachine for RecordedMachine {
    fn apply(&self, shard: ShardId, at: LogPosition, entry: Entry) -> Result<Bytes, MachineError> {
        let bytes = encode(entry.version, &entry.commands).map_err(|error| error.to_string())?;
        let recorded = entry.commands.clone();
        let answer = self.machine.apply(shard, at, entry)?;
        let (before, progress) = {
            let mut state = self.recorder.state.lock();
            let progress = state.progress.entry(shard).or_default();
            let before = progress.at.replace(at);
            let words = [at.term.to_le_bytes(), at.index.to_le_bytes()].concat();
            progress.chain = xxh3_64_with_seed(&bytes, xxh3_64_with_seed(&words, progress.chain));
            (before, *progress)
        };
        self.recorder
            .with_replica(&self.machine, shard, progress, |replica| {
                let positions = self.recorder.positions();
                self.recorder.checker.applied(&Applied {
                    replica,
                    at,
                    before,
                    commands: &recorded,
                    positions,
                });
            });
        Ok(answer)
    }

    fn version(&self) -> Version {
        self.machine.version()
    }

    fn export(&self, shard: ShardId, after: Option<&StreamId>, max_entries: usize) -> Piece {
        let progress = self
            .recorder
            .state
            .lock()
            .progress
            .get(&shard)
            .copied()
            .unwrap_or_default();
        let checker = &self.recorder.checker;
        self.recorder
            .with_replica(&self.machine, shard, progress, |replica| {
                checker.exported(replica);
            });
        self.machine.export(shard, after, max_entries)
    }

    fn prepare_import(&self, piece: &Bytes) {
        self.machine.prepare_import(piece);
    }

    fn import(
        &self,
        shard: ShardId,
        streams: &StreamRange,
        piece: &Bytes,
    ) -> Result<(), MachineError> {
        let mut piece = piece.clone();
        if self.recorder.mutation == Mutation::KeepOnImport {
            // The first line lists the workers, the rest has their blocks.
            piece.truncate(piece.iter().take_while(|byte| **byte != b'\n').count() + 1);
        }
        self.machine.import(shard, streams, &piece)
    }

    fn replay(
        &self,
        shard: ShardId,
        at: LogPosition,
        entry: Entry,
        last: &StreamId,
    ) -> Result<(), MachineError> {
        self.machine.replay(shard, at, entry, last)
    }

    fn imported(&self, shard: ShardId, at: LogPosition) {
        self.machine.imported(shard, at);
        // The snapshot's last entry may not carry commands, for example a membership change.
        let progress = self.recorder.checker.progress(shard, at);
        self.recorder.state.lock().progress.insert(shard, progress);
        let checker = &self.recorder.checker;
        self.recorder
            .with_replica(&self.machine, shard, progress, |replica| {
                checker.installed(replica, at);
            });
    }
}
