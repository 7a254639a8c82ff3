//! Connects the replicated state to Raft, and to the node that observes it.

use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::watch;

use kvindex_core::StreamId;
use kvindex_core::internal::replication::{Entry, LogPosition, MachineError, Piece, StateMachine};
use kvindex_core::internal::{StreamRange, Version};
use kvindex_core::replication::ShardId;

use crate::cluster::settings::SnapshotContent;
use crate::node::Node;
use kvindex_state::{Checkpoints, Directory, Machine};

/// Wraps the state machine to observe all applied entries. Used by simulations.
pub trait ApplyObserver: std::fmt::Debug + Send + Sync + 'static {
    /// Returns the state machine to use instead of `machine`. It must forward every call to
    /// `machine`.
    fn wrap(&self, machine: Arc<NodeStateMachine>) -> Arc<dyn StateMachine>;
}

/// The replicated state of one node, with its observer.
#[derive(Debug)]
pub struct NodeStateMachine {
    machine: Machine,
    /// Only supplies the observer. The machine cannot see it.
    node: Arc<Node>,
    snapshot_content: SnapshotContent,
}

impl NodeStateMachine {
    pub(crate) fn new(node: Arc<Node>, shards: u16, snapshot_content: SnapshotContent) -> Self {
        Self {
            machine: Machine::new(Arc::clone(node.state()), shards),
            node,
            snapshot_content,
        }
    }

    /// Returns a copy of the directory of nodes.
    #[must_use]
    pub fn directory(&self) -> Directory {
        self.machine.directory()
    }

    /// See [`Machine::changes`].
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.machine.changes()
    }

    /// See [`Machine::checkpoints`].
    pub(crate) fn checkpoints(&self, shard: ShardId) -> Option<&watch::Sender<Checkpoints>> {
        self.machine.checkpoints(shard)
    }
}

impl StateMachine for NodeStateMachine {
    fn apply(&self, shard: ShardId, at: LogPosition, entry: Entry) -> Result<Bytes, MachineError> {
        self.machine
            .apply(shard, at, entry, &mut self.node.observer())
    }

    fn version(&self) -> Version {
        self.machine.version()
    }

    fn export(&self, shard: ShardId, after: Option<&StreamId>, max_entries: usize) -> Piece {
        match self.snapshot_content {
            SnapshotContent::Full => self.machine.export(shard, after, max_entries),
            SnapshotContent::Empty => Piece {
                last: None,
                bytes: Bytes::new(),
            },
        }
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
        self.machine
            .import(shard, streams, piece, &mut self.node.observer())
    }

    fn replay(
        &self,
        shard: ShardId,
        at: LogPosition,
        entry: Entry,
        last: &StreamId,
    ) -> Result<(), MachineError> {
        self.machine
            .replay(shard, at, entry, last, &mut self.node.observer())
    }

    fn imported(&self, shard: ShardId, _: LogPosition) {
        self.machine.imported(shard);
    }
}

#[cfg(all(test, debug_assertions))]
#[path = "pieces_test.rs"]
mod pieces_test;
#[cfg(all(test, debug_assertions))]
#[path = "machine_test.rs"]
mod tests;
