//! One shard on this node: a Raft group and its operations.
//!
//! The methods that a replica awaits return boxed futures. Otherwise each crate that uses a replica
//! would recompile them, along with the openraft code that they call.
//!
//! Start with [`Shard`]. [`apply`] passes committed entries to the state machine. [`outgoing`] and
//! [`incoming`] exchange Raft's messages, and [`acked_entries`] detects a follower that has lost
//! some. [`copy`] replaces a diverged state with another node's, and [`snapshot_repair`] a damaged
//! snapshot.

mod acked_entries;
pub(super) mod apply;
pub(crate) mod copy;
mod incoming;
mod outgoing;
mod snapshot_repair;
pub(super) mod status;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{
    ClientWriteError, ForwardToLeader, InitializeError, LinearizableReadError, RaftError,
};
use openraft::raft::linearizable_read::Linearizer;
use openraft::{ChangeMembers, ReadPolicy, ServerState};
use openraft_rt::deterministic_rng::DeterministicRng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::cluster_id::ClusterId;
use super::freshness::agreement::Standing;
use super::freshness::lag_tracker::LagTracker;
use super::freshness::lags::{LagReader, since_quorum_ack};
use super::ids::{NodeAddress, NodeId, ShardId};
use super::log_store::ShardLog;
use super::machine::{LogPosition, StateMachine};
use super::protocol::envelope::ShardSender;
use super::protocol::transport::Transport;
use super::protocol::wire::{Request, Response, WirePosition};
use super::raft::{EncodedCommands, LogId, Raft};
use super::settings::RaftSettings;
use super::snapshot::incoming::{IncomingSnapshot, Received, Transfer};
use super::snapshot::{SnapshotStore, Snapshots};
use super::start_error::StartError;
use crate::limits::MAX_BATCH_BYTES;
use apply::ShardState;
use copy::{Copier, CopyError};
use outgoing::Network;
use status::{MemberStatus, Role, ShardStatus, next_change};

/// Delay before a retry when there is no leader or its lease has expired.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(25);

/// Maximum size of a log entry in bytes: the largest batch of KV-cache events, plus 64 KiB to
/// describe its stream. The leader could store a larger entry, but could not send it to any
/// follower.
const MAX_ENTRY_BYTES: usize = MAX_BATCH_BYTES + (64 << 10);

/// A shard's Raft instance rejected a command, or has stopped.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct RaftCallError(String);

/// Consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum ReadLevel {
    /// Reads what this node has applied, which may be stale.
    #[default]
    Local,
    /// Includes all writes acknowledged before the read, unless the nodes' clocks drift apart by
    /// more than the leader's lease allows.
    Lease,
    /// Includes all writes acknowledged before the read, independent of clocks: a quorum confirms
    /// the leader.
    Linearizable,
}

/// Why commands were not applied, or may not have been.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProposeError {
    /// Not applied: this node does not lead the shard, or its lease has expired.
    #[error("this node does not lead {shard}{}", .leader.map(|node| format!("; {node} does")).unwrap_or_default())]
    NotLeader {
        /// Id of the shard.
        shard: ShardId,
        /// Current leader, if known.
        leader: Option<NodeId>,
    },
    /// Unknown outcome, because leadership changed or no quorum responded in time. The commands may
    /// have been applied, or may still be.
    #[error("{shard}: unknown whether the change was applied: {reason}")]
    UnknownOutcome {
        /// Id of the shard.
        shard: ShardId,
        /// Why the outcome is unknown.
        reason: String,
    },
    /// Not applied, and a retry would fail too.
    #[error("{shard}: {reason}")]
    Refused {
        /// Id of the shard.
        shard: ShardId,
        /// Why the commands were rejected.
        reason: String,
    },
}

/// Why a read cannot be served at the requested consistency level.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{shard} has no leader with a quorum: {reason}")]
#[non_exhaustive]
pub struct ReadError {
    /// Id of the shard.
    pub shard: ShardId,
    /// Why the last attempt failed.
    pub reason: String,
}

impl ReadError {
    /// Creates an error with which the host application can refuse a read for a reason of its own.
    #[must_use]
    pub fn new(shard: ShardId, reason: impl Into<String>) -> Self {
        Self {
            shard,
            reason: reason.into(),
        }
    }
}

/// Arguments of [`Shard::start`].
pub(crate) struct ShardDeps {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) shard: ShardId,
    pub(crate) settings: RaftSettings,
    pub(crate) log: ShardLog,
    pub(crate) snapshots: Arc<dyn SnapshotStore>,
    /// Node-wide lock that a shard holds while it builds a snapshot.
    pub(crate) build_lock: Arc<tokio::sync::Mutex<()>>,
    pub(crate) machine: Arc<dyn StateMachine>,
    pub(crate) transport: Arc<dyn Transport>,
}

/// One shard on this node.
#[derive(Debug)]
pub(crate) struct Shard {
    id: ShardId,
    node: NodeId,
    raft: openraft::Raft<Raft, ShardState>,
    log: ShardLog,
    network: Network,
    progress: Arc<LagTracker>,
    incoming: IncomingSnapshot,
    snapshots: Arc<Snapshots>,
    standing: Arc<Standing>,
    copier: Copier,
    /// Task that runs [`snapshot_repair::run`], which rebuilds a damaged stored snapshot, until the
    /// shard is dropped.
    _repair: JoinSet<()>,
}

impl Shard {
    /// Starts the shard from its stored state.
    ///
    /// The future is boxed so that openraft's generic code is compiled once, here, and not in every
    /// calling crate.
    #[inline(never)]
    pub(crate) fn start(deps: ShardDeps) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::open(deps))
    }

    async fn open(deps: ShardDeps) -> Result<Self, StartError> {
        let ShardDeps {
            cluster,
            node,
            shard,
            settings,
            log,
            snapshots: store,
            build_lock,
            machine,
            transport,
        } = deps;
        let incoming = IncomingSnapshot::new(shard, Arc::clone(&store));
        let snapshots = Arc::new(Snapshots::new(
            shard,
            Arc::clone(&machine),
            Arc::clone(&store),
            settings.piece_entries,
            build_lock,
        ));
        let progress = Arc::new(LagTracker::default());
        let state = ShardState::open(
            shard,
            machine,
            Arc::clone(&snapshots),
            Arc::clone(&progress),
        )
        .await?;
        snapshots.check_covers(log.purged_index())?;
        let sender = ShardSender {
            cluster,
            from: node,
            shard,
        };
        let standing = Arc::new(Standing::new(&settings));
        let network = Network::new(
            sender,
            transport,
            Arc::clone(&standing),
            Arc::clone(&snapshots),
        );
        let config = Arc::new(
            settings
                .raft_config(shard)
                .map_err(|error| StartError::Other(error.to_string()))?,
        );
        let raft = openraft::Raft::new(node, config, network.clone(), log.clone(), state);
        let raft =
            DeterministicRng::<openraft::TokioRuntime>::scope(settings.shard_seed(shard), raft);
        let raft = raft
            .await
            .map_err(|error| StartError::Other(format!("{shard}: {error}")))?;
        network
            .lease
            .follow(raft.metrics(), settings.max_election_timeout);
        let copier = Copier {
            shard,
            raft: raft.clone(),
            snapshots: Arc::clone(&snapshots),
            store,
            standing: Arc::clone(&standing),
        };
        let mut repair_task = JoinSet::new();
        repair_task.spawn(snapshot_repair::run(Arc::clone(&snapshots), raft.clone()));
        Ok(Self {
            id: shard,
            node,
            raft,
            log,
            network,
            progress,
            incoming,
            snapshots,
            standing,
            copier,
            _repair: repair_task,
        })
    }

    /// Initializes the shard with these voters. Has no effect if it is already initialized.
    pub(crate) fn initialize(
        &self,
        voters: BTreeMap<NodeId, NodeAddress>,
    ) -> BoxFuture<'_, Result<(), RaftCallError>> {
        Box::pin(async move {
            match self.raft.initialize(voters).await {
                Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
                Err(error) => Err(RaftCallError(format!("{}: {error}", self.id))),
            }
        })
    }

    /// Proposes an encoded entry if this node is the leader. Returns its log position and the
    /// result of applying it.
    pub(crate) fn propose_as_leader(
        &self,
        entry: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(LogPosition, Bytes), ProposeError>> {
        Box::pin(async move {
            let shard = self.id;
            if entry.len() > MAX_ENTRY_BYTES {
                let reason = format!(
                    "the change takes {} bytes in the log, the limit is {MAX_ENTRY_BYTES}: split it",
                    entry.len()
                );
                return Err(ProposeError::Refused { shard, reason });
            }
            let unknown = |reason: String| ProposeError::UnknownOutcome { shard, reason };
            let written =
                timeout_at(deadline, self.raft.client_write(EncodedCommands(entry))).await;
            match written.map_err(|_| unknown("no quorum responded in time".into()))? {
                Ok(response) => Ok((position(response.log_id), response.data.0)),
                Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                    Err(ProposeError::NotLeader {
                        shard,
                        leader: self.other_leader(&forward),
                    })
                }
                Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => {
                    Err(unknown("another node became the leader".into()))
                }
                Err(error @ RaftError::APIError(_)) => Err(ProposeError::Refused {
                    shard,
                    reason: error.to_string(),
                }),
                Err(RaftError::Fatal(fatal)) => Err(unknown(fatal.to_string())),
            }
        })
    }

    /// Waits until this node has applied everything that `level` requires.
    pub(crate) fn barrier(
        &self,
        level: ReadLevel,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(async move {
            if level == ReadLevel::Local {
                return Ok(());
            }
            loop {
                let reason = match timeout_at(deadline, self.try_barrier(level)).await {
                    Ok(Ok(())) => return Ok(()),
                    Ok(Err(reason)) => reason,
                    Err(_) => {
                        return Err(ReadError {
                            shard: self.id,
                            reason: "no response in time".into(),
                        });
                    }
                };
                if Instant::now() + RETRY_DELAY >= deadline {
                    return Err(ReadError {
                        shard: self.id,
                        reason,
                    });
                }
                sleep(RETRY_DELAY).await;
            }
        })
    }

    async fn try_barrier(&self, level: ReadLevel) -> Result<(), String> {
        let at = match self.read_position(level).await {
            Ok(at) => at,
            Err(Response::NotLeader(Some(leader))) => {
                let address = self
                    .member_address(leader)
                    .ok_or("the leader's address is unknown")?;
                let request = Request::ReadPosition {
                    lease: level == ReadLevel::Lease,
                };
                let answer = self
                    .network
                    .link_to(leader, &address)
                    .call(&request, Duration::from_secs(1))
                    .await;
                match answer.map_err(|error| error.to_string())? {
                    Response::ReadPosition(at) => at,
                    _ => return Err("the leader has changed".into()),
                }
            }
            Err(Response::Failed(reason)) => return Err(reason),
            Err(_) => return Err("no leader is known".into()),
        };
        // A read must wait for both the first entry of the leader's term and the leader's commit
        // position. `at` is already the later of the two, so it is the only position passed.
        let linearizer = Linearizer::<Raft>::new(self.node, at.into(), None, None);
        linearizer
            .await_ready(&self.raft)
            .await
            .map(|_| ())
            .map_err(|error| error.to_string())
    }

    async fn read_position(&self, level: ReadLevel) -> Result<WirePosition, Response> {
        let policy = if level == ReadLevel::Lease {
            ReadPolicy::LeaseRead
        } else {
            ReadPolicy::ReadIndex
        };
        match self.raft.get_read_linearizer(policy).await {
            Ok(linearizer) => Ok((*linearizer.read_log_id().log_id()).into()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(Response::NotLeader(self.other_leader(&forward)))
            }
            Err(error) => Err(Response::Failed(error.to_string())),
        }
    }

    /// Returns the leader named in an error, unless it is this node, which has just rejected the
    /// request.
    fn other_leader(&self, forward: &ForwardToLeader<Raft>) -> Option<NodeId> {
        forward.leader_id.filter(|leader| *leader != self.node)
    }

    fn member_address(&self, node: NodeId) -> Option<NodeAddress> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .membership_config
            .membership()
            .get_node(&node)
            .cloned()
    }

    /// Handles a request from another node.
    pub(crate) async fn handle(&self, from: NodeId, request: Request) -> Response {
        if matches!(request, Request::Append { .. }) {
            self.standing.record_append();
        }
        match request {
            Request::Append { .. } | Request::Vote { .. } | Request::Transfer { .. } => {
                incoming::handle_raft(&self.raft, &self.progress, request).await
            }
            Request::Snapshot {
                vote,
                transfer,
                offset,
                total,
                part,
            } => {
                match self
                    .incoming
                    .add_part(
                        Transfer {
                            from,
                            number: transfer,
                            total,
                        },
                        offset,
                        part,
                    )
                    .await
                {
                    Err(error) => {
                        Response::Failed(format!("cannot store the received snapshot: {error}"))
                    }
                    Ok(Received::OutOfOrder) => Response::SnapshotLost,
                    Ok(Received::Partial) => Response::SnapshotTaken(None),
                    Ok(Received::Complete(file)) => {
                        incoming::install_snapshot(&self.raft, self.id, vote, file).await
                    }
                }
            }
            Request::ReadPosition { lease } => {
                let level = if lease {
                    ReadLevel::Lease
                } else {
                    ReadLevel::Linearizable
                };
                self.read_position(level)
                    .await
                    .map_or_else(|failed| failed, Response::ReadPosition)
            }
            Request::Copy { min_index, offset } => self.copier.serve(min_index, offset).await,
            Request::LogLoss { had } => {
                self.log.report_loss(from, had.into());
                Response::Noted
            }
        }
    }

    pub(crate) fn lag_reader(&self) -> LagReader {
        LagReader {
            metrics: self.raft.metrics(),
            progress: Arc::clone(&self.progress),
            standing: Arc::clone(&self.standing),
        }
    }

    pub(crate) fn standing(&self) -> &Standing {
        &self.standing
    }

    /// Replaces the state of this replica by that of another member.
    pub(crate) fn copy_from(&self, source: NodeId) -> BoxFuture<'_, Result<(), CopyError>> {
        Box::pin(async move {
            let address = self.member_address(source).ok_or_else(|| {
                CopyError::Failed(format!("{source} is not a member of the shard"))
            })?;
            let link = self.network.link_to(source, &address);
            self.copier.copy_from(source, &link).await
        })
    }

    /// Returns the status of the shard as seen by this node.
    pub(crate) fn status(&self) -> ShardStatus {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let matched = |node: &NodeId| metrics.replication.as_ref()?.get(node)?.map(|at| at.index);
        let silent_for = |node: &NodeId| {
            let acknowledged = metrics.heartbeat.as_ref()?.get(node)?.as_ref()?;
            Some(openraft::Instant::elapsed(&**acknowledged))
        };
        let member = |(id, address): (&NodeId, &NodeAddress)| {
            let member = MemberStatus {
                address: address.clone(),
                voter: voters.contains(id),
                matched: matched(id),
                silent_for: silent_for(id),
            };
            (*id, member)
        };
        ShardStatus {
            shard: self.id,
            role: role(metrics.state),
            leader: metrics.current_leader,
            term: metrics.current_term,
            lag: self.progress.lag(since_quorum_ack(&metrics)),
            last: metrics.last_log_index,
            snapshot: metrics.snapshot.map(|at| at.index),
            members: membership.nodes().map(member).collect(),
            changing_voters: membership.get_joint_config().len() > 1,
            members_committed: metrics.committed_membership_config.log_id() == membership.log_id(),
            stopped: metrics
                .running_state
                .as_ref()
                .err()
                .map(ToString::to_string),
        }
    }

    /// Returns a future that resolves once leader, term or membership have changed since the call
    /// and [`status`](Self::status) shows the change.
    pub(crate) fn watch(&self) -> impl Future<Output = ()> + Send + use<> {
        next_change(&self.raft)
    }

    /// Changes the membership. Only the leader can do this. Returns once the change is replicated
    /// to a quorum of the new members.
    pub(crate) fn change_membership(
        &self,
        change: ChangeMembers<NodeId, NodeAddress>,
    ) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            // A demoted voter stays a learner until it is removed explicitly.
            let retain = true;
            let shard = self.id;
            match self.raft.change_membership(change, retain).await {
                Ok(_) => Ok(()),
                Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                    Err(ProposeError::NotLeader {
                        shard,
                        leader: self.other_leader(&forward),
                    })
                }
                Err(error @ RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => {
                    Err(ProposeError::UnknownOutcome {
                        shard,
                        reason: error.to_string(),
                    })
                }
                Err(error) => Err(ProposeError::Refused {
                    shard,
                    reason: error.to_string(),
                }),
            }
        })
    }

    /// Starts a transfer of leadership to another voter, which takes over once its log is complete.
    pub(crate) fn transfer_leadership(
        &self,
        to: NodeId,
    ) -> BoxFuture<'_, Result<(), RaftCallError>> {
        Box::pin(async move {
            self.raft
                .trigger()
                .transfer_leader(to)
                .await
                .map_err(|error| RaftCallError(error.to_string()))
        })
    }

    /// Starts a snapshot. The log before it is purged afterwards.
    pub(crate) fn snapshot(&self) -> BoxFuture<'_, Result<(), RaftCallError>> {
        Box::pin(async move {
            self.raft
                .trigger()
                .snapshot()
                .await
                .map_err(|error| RaftCallError(error.to_string()))
        })
    }

    /// Returns the size of the stored snapshot, in bytes.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshots
            .current()
            .map_or(0, |current| current.snapshot.size())
    }

    /// Returns the size of the stored log, in bytes.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.log.log_bytes()
    }

    pub(crate) fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // Fails only if the shard has already stopped.
            let _ = self.raft.shutdown().await;
            self.snapshots.close().await;
        })
    }
}

fn role(state: ServerState) -> Role {
    match state {
        ServerState::Leader => Role::Leader,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Learner => Role::Learner,
        ServerState::Shutdown => Role::Stopped,
    }
}

fn position(id: LogId) -> LogPosition {
    LogPosition {
        term: id.leader_id.term,
        index: id.index,
    }
}
