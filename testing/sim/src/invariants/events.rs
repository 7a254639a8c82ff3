//! Events that the checker receives: applied entries, acknowledgements, queries, answers, and
//! register operations.

use kvindex_core::ids::Generation;
use kvindex_core::internal::replication::{LogPosition, ReadLevel, ShardCommand, worker_shard};
use kvindex_core::replication::ShardId;
use kvindex_core::{BatchSeq, Command, KvIndex, StreamId};
use kvindex_server::cluster::{HostCommand, NodeStateMachine};
use kvindex_server::node::RegisteredWorker;
use std::collections::BTreeMap;

use super::ledger::digest;
use crate::answer::Answer;
use crate::recorder::ShardProgress;

/// State of a shard on a node.
#[derive(Debug)]
pub(crate) struct ShardReplica<'a> {
    /// Number of the node.
    pub node: u64,
    /// Number of the node's process run.
    pub run: u64,
    /// The shard.
    pub shard: ShardId,
    /// Last applied entry.
    pub progress: ShardProgress,
    /// State machine that the node's shards are applied to.
    pub machine: &'a NodeStateMachine,
    /// The node's registered workers, of all shards.
    pub workers: &'a [RegisteredWorker],
    /// The node's index, with the data of all shards.
    pub index: &'a KvIndex,
}

impl ShardReplica<'_> {
    /// Returns the process that holds this state.
    pub(crate) fn process(&self) -> ProcessId {
        ProcessId {
            node: self.node,
            run: self.run,
        }
    }
}

/// One run of a node's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProcessId {
    /// Number of the node.
    pub node: u64,
    /// Number of the run on that node.
    pub run: u64,
}

/// A node's disk from one loss of its data to the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DiskId {
    /// Number of the node.
    pub node: u64,
    /// Number of the disk's incarnation.
    pub incarnation: u64,
}

/// A node applied an entry.
#[derive(Debug)]
pub(crate) struct Applied<'a> {
    /// State of the shard afterwards.
    pub replica: &'a ShardReplica<'a>,
    /// Position of the entry.
    pub at: LogPosition,
    /// Previous entry that this process applied.
    pub before: Option<LogPosition>,
    /// Commands of the entry.
    pub commands: &'a [ShardCommand],
    /// Last entry of each shard that this process has applied.
    pub positions: BTreeMap<ShardId, u64>,
}

/// A node acknowledged an applied command to its proposer.
#[derive(Debug, Clone)]
pub(crate) struct Acknowledged {
    /// The shard.
    pub shard: ShardId,
    /// The node that acknowledged it.
    pub node: u64,
    /// Digest of an entry with only this command.
    pub entry: u64,
    /// Streams that the entry advances, with their new state.
    pub progress: BTreeMap<StreamId, StreamPosition>,
}

/// Generation and last applied batch of a stream.
pub(crate) type StreamPosition = (Generation, Option<BatchSeq>);

/// Returns the acknowledgements that acceptance of these commands implies: one for each.
pub(crate) fn acknowledgements(node: u64, commands: &[Command], shards: u16) -> Vec<Acknowledged> {
    let acknowledged = |command: &Command| {
        let (stream, position) = match command {
            Command::Events(events) => {
                let last = events.batches.last().map(|batch| batch.seq);
                (&events.stream, (events.generation, last))
            }
            Command::Gap {
                stream,
                generation,
                last,
                ..
            } => (stream, (*generation, Some(*last))),
            Command::NewGeneration {
                stream, generation, ..
            } => (stream, (*generation, None)),
            _ => return None,
        };
        Some(Acknowledged {
            shard: worker_shard(&stream.worker, shards),
            node,
            entry: digest(&[ShardCommand::Index(command.clone())]),
            progress: BTreeMap::from([(stream.clone(), position)]),
        })
    };
    commands.iter().filter_map(acknowledged).collect()
}

/// A client sent a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClientQuery {
    /// Number of the query.
    pub number: u64,
    /// Requested read level.
    pub level: ReadLevel,
    /// Shard that the read level applies to.
    pub shard: ShardId,
}

/// A node answered a query.
#[derive(Debug)]
pub(crate) struct Answered<'a> {
    /// The query.
    pub query: &'a ClientQuery,
    /// Number of the answering node.
    pub node: u64,
    /// Number of the node's process run.
    pub run: u64,
    /// The prompt; each byte is a block.
    pub path: &'a [u8],
    /// The answer.
    pub answer: &'a Answer,
}

/// Start or end of a client's operation on a register.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RegisterEvent {
    /// A write started.
    WriteStarted {
        /// Shard and number of the register.
        register: (ShardId, u64),
        /// The value, unique in the run.
        value: u64,
    },
    /// The write was rejected and will never take effect.
    WriteRejected {
        /// Shard and number of the register.
        register: (ShardId, u64),
        /// The value.
        value: u64,
    },
    /// The write was applied and acknowledged.
    WriteDone {
        /// Shard and number of the register.
        register: (ShardId, u64),
        /// The value.
        value: u64,
    },
    /// A read started.
    ReadStarted {
        /// Number of the read.
        number: u64,
    },
    /// The read ended.
    ReadDone {
        /// Number of the read.
        number: u64,
        /// Shard and number of the register.
        register: (ShardId, u64),
        /// The value read; `None` if the register was never written.
        value: Option<u64>,
    },
}

/// Returns a short description of a command.
pub(super) fn describe(command: &ShardCommand) -> String {
    match command {
        ShardCommand::Index(Command::Events(events)) => {
            let numbers: Vec<u64> = events.batches.iter().map(|batch| batch.seq.0).collect();
            format!(
                "{} generation {}: batches {numbers:?}",
                events.stream, events.generation
            )
        }
        ShardCommand::Index(command) => format!("{command:?}"),
        ShardCommand::Host(bytes) => format!("{:?}", HostCommand::from_bytes(bytes)),
    }
}
