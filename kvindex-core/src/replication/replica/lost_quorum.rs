//! Makes a stopped replica the only voter of its shards, after its cluster has lost the majority.
//!
//! No Raft group runs here. Each shard's log is extended as if this node had won an election and
//! committed all its entries: first a vote in a new term, then a membership with only this node.
//! For example, entry 42 of term 4 is appended to a log that ends with entry 41 of term 3. No entry
//! is removed, because the lost leader may have acknowledged an entry without notifying this node
//! of the commit.

use futures_util::stream;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::{EntryPayload, Membership, RaftLogReader};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::replication::ids::{NodeAddress, NodeId, ShardId};
use crate::replication::log_store::{LogStore, ShardLog};
use crate::replication::machine::command::ShardCommand;
use crate::replication::machine::{StateMachine, entry};
use crate::replication::raft::{EncodedCommands, LogEntry, LogId, Vote};
use crate::replication::settings::RaftSettings;
use crate::replication::shard::apply::ShardState;
use crate::replication::snapshot::{SnapshotStore, Snapshots};
use crate::replication::start_error::StartError;

/// The stored shards of a stopped node.
#[derive(Debug)]
pub struct StoppedReplica {
    logs: LogStore,
    machine: Arc<dyn StateMachine>,
    shards: Vec<StoppedShard>,
}

#[derive(Debug)]
struct StoppedShard {
    id: ShardId,
    log: ShardLog,
    /// The last entry in the log or the snapshot; `None` if the node has received nothing of this
    /// shard.
    last: Option<LogId>,
    /// The highest node id in any stored membership.
    highest_node: NodeId,
}

impl StoppedReplica {
    /// Reads and checks all snapshots and log entries. Applies them to `machine`, whether they are
    /// committed or not.
    ///
    /// # Errors
    /// Returns an error if the stored data cannot be read, are damaged or are incomplete.
    pub async fn read(
        shard_count: u16,
        logs: LogStore,
        snapshots: Arc<dyn SnapshotStore>,
        machine: Arc<dyn StateMachine>,
    ) -> Result<Self, StartError> {
        let mut shards = Vec::new();
        for id in (0..shard_count).map(ShardId) {
            let log = logs
                .shard_log(id)
                .await
                .map_err(|error| StartError::from_log_error(&error))?;
            let state = open_state(id, &snapshots, &machine).await?;
            let shard = StoppedShard::read(id, log, state).await;
            // Prefer the log store's own failure, because the read error does not indicate whether
            // the log is damaged.
            let cause = |error| {
                logs.failure()
                    .as_ref()
                    .map_or(error, StartError::from_log_error)
            };
            shards.push(shard.map_err(cause)?);
        }
        Ok(Self {
            logs,
            machine,
            shards,
        })
    }

    /// Returns the shards for which this node has neither an entry nor a snapshot.
    #[must_use]
    pub fn empty_shards(&self) -> Vec<ShardId> {
        let empty = self.shards.iter().filter(|shard| shard.last.is_none());
        empty.map(|shard| shard.id).collect()
    }

    /// Returns the highest node id in the stored memberships. A node that joins later needs a
    /// higher id, because it reads these memberships too and would mistake a former member with the
    /// same id for itself.
    #[must_use]
    pub fn highest_node(&self) -> NodeId {
        let ids = self.shards.iter().map(|shard| shard.highest_node);
        ids.max().unwrap_or_default()
    }

    /// Commits all stored entries, makes `node` the only member of every shard, and closes the log.
    /// Also commits `command` in `command_shard`. If the call is interrupted, read the replica
    /// again and repeat the call. The log stays locked until the replica is dropped.
    ///
    /// Afterwards, the node must not contact its former cluster under the same cluster id, because
    /// the node and that cluster would commit entries independently.
    ///
    /// # Errors
    /// Returns an error if the log cannot be written. Some shards may be changed already.
    pub async fn make_only_member(
        &mut self,
        node: NodeId,
        address: &NodeAddress,
        command_shard: ShardId,
        command: ShardCommand,
    ) -> Result<(), StartError> {
        let voters = vec![BTreeSet::from([node])];
        let nodes = BTreeMap::from([(node, address.clone())]);
        let membership = Membership::new(voters, nodes).map_err(other)?;
        let commands = entry::encode(self.machine.version(), &[command]).map_err(other)?;
        for shard in &mut self.shards {
            let commands = (shard.id == command_shard).then(|| EncodedCommands(commands.clone()));
            shard
                .commit_in_new_term(node, membership.clone(), commands)
                .await?;
        }
        let closed = self.logs.close().await;
        closed.map_err(|error| StartError::from_log_error(&error))
    }
}

/// Loads a shard's snapshot into the machine.
async fn open_state(
    shard: ShardId,
    store: &Arc<dyn SnapshotStore>,
    machine: &Arc<dyn StateMachine>,
) -> Result<ShardState, StartError> {
    let snapshots = Snapshots::new(
        shard,
        Arc::clone(machine),
        Arc::clone(store),
        RaftSettings::default().piece_entries,
        Arc::default(),
    );
    ShardState::open(
        shard,
        Arc::clone(machine),
        Arc::new(snapshots),
        Arc::default(),
    )
    .await
}

impl StoppedShard {
    async fn read(
        id: ShardId,
        mut log: ShardLog,
        mut state: ShardState,
    ) -> Result<Self, StartError> {
        let (mut last, membership) = state.applied_state().await.map_err(other)?;
        let in_snapshot = last;
        let mut highest_node = highest_member(membership.membership());
        let purged = log.get_log_state().await.map_err(other)?.last_purged_log_id;
        let mut unread = next_index(purged);
        loop {
            let entries = log.limited_get_log_entries(unread, u64::MAX).await;
            let entries = entries.map_err(other)?;
            if entries.is_empty() {
                break;
            }
            for entry in entries {
                let at = entry.log_id;
                unread = at.index + 1;
                if let EntryPayload::Membership(membership) = &entry.payload {
                    highest_node = highest_node.max(highest_member(membership));
                }
                if at.index < next_index(in_snapshot) {
                    continue;
                }
                if at.index != next_index(last) || Some(at) < last {
                    return Err(missing_entry(id, last));
                }
                let entry = stream::iter([Ok((entry, None))]);
                state.apply(entry).await.map_err(other)?;
                last = Some(at);
            }
        }
        let committed = log.read_committed().await.map_err(other)?;
        if last < purged.max(committed) {
            return Err(missing_entry(id, last));
        }
        Ok(Self {
            id,
            log,
            last,
            highest_node,
        })
    }

    /// Appends and commits a membership and then the commands, as `leader` would in the next term.
    async fn commit_in_new_term(
        &mut self,
        leader: NodeId,
        membership: Membership<NodeId, NodeAddress>,
        commands: Option<EncodedCommands>,
    ) -> Result<(), StartError> {
        let vote = self.log.read_vote().await.map_err(other)?;
        let voted_term = vote.map_or(0, |vote| vote.leader_id.term);
        let last_term = self.last.map_or(0, |last| last.leader_id.term);
        let term = voted_term.max(last_term) + 1;
        let vote = Vote::new_committed(term, leader);
        self.log.save_vote(&vote).await.map_err(other)?;
        // If the node stopped while installing a snapshot, its log ends before that snapshot. Purge
        // up to the snapshot, so that the new entries can follow it.
        let in_log = self.log.get_log_state().await.map_err(other)?.last_log_id;
        if let Some(last) = self.last
            && in_log < self.last
        {
            self.log.purge(last).await.map_err(other)?;
        }
        let mut payloads = vec![EntryPayload::Membership(membership)];
        payloads.extend(commands.map(EntryPayload::Normal));
        let entries: Vec<LogEntry> = (next_index(self.last)..)
            .zip(payloads)
            .map(|(index, payload)| LogEntry {
                log_id: LogId::new_term_index(term, index),
                payload,
            })
            .collect();
        let committed = entries.last().map(|entry| entry.log_id);
        self.log.blocking_append(entries).await.map_err(other)?;
        self.log.save_committed(committed).await.map_err(other)
    }
}

fn highest_member(membership: &Membership<NodeId, NodeAddress>) -> NodeId {
    let ids = membership.nodes().map(|(id, _)| *id);
    ids.max().unwrap_or_default()
}

fn next_index(last: Option<LogId>) -> u64 {
    last.map_or(0, |last| last.index + 1)
}

fn missing_entry(shard: ShardId, last: Option<LogId>) -> StartError {
    let index = next_index(last);
    StartError::Damaged(format!(
        "{shard}: entry {index} is in neither the log nor the snapshot"
    ))
}

fn other(error: impl std::fmt::Display) -> StartError {
    StartError::Other(error.to_string())
}
