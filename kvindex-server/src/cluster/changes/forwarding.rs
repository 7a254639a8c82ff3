//! Forwards changes of workers and nodes to the leader of their shard, and returns the result.

use bytes::Bytes;
use std::time::Duration;
use tokio::time::{Instant, sleep};

use kvindex_core::WorkerId;
use kvindex_core::command::StreamEvents;
use kvindex_core::internal::replication::ShardCommand;
use kvindex_core::replication::{NodeId, ProposeError, Replica, Role, ShardId};

use super::stream_claims::HeldClaim;
use crate::cluster::Cluster;
use crate::cluster::peers::error::PeerCallError;
use crate::cluster::peers::messages::{Handshake, MemberRequest, NodeRequest, NodeResponse};
use crate::node::{
    ChangeAnswer, IfDifferent, PublishError, Published, RegisterError, Registered, WorkerChange,
    WorkerOrigin, publish_result,
};
use kvindex_core::internal::Version;
use kvindex_engines::workers::{EngineField, WorkerDefinition};
use kvindex_state::DIRECTORY_SHARD;
use kvindex_state::HostCommand;
use kvindex_state::{DirectoryAnswer, DirectoryChange};

/// Delay before the next attempt to reach a leader.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Timeout for probing whether a node responds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Reason why a change failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    /// This node is not a member yet.
    #[error("this node has not joined a cluster yet")]
    NotJoined,
    /// This node has just resumed from a freeze, during which the caller may have given up.
    #[error(
        "this node was frozen and is catching up; nothing was changed, retry now at another node or in a second"
    )]
    Frozen,
    /// No leader could make the change in time. Nothing was changed.
    #[error("{shard} has no leader with a quorum: {reason}")]
    NoLeader {
        /// Shard of the change.
        shard: ShardId,
        /// Result of the last attempt.
        reason: String,
    },
    /// The change may or may not have been made.
    #[error("the change may or may not have been made, retry it: {reason}")]
    UnknownOutcome {
        /// Cause of the failure.
        reason: String,
    },
    /// The change was refused.
    #[error("{0}")]
    Refused(String),
}

/// Reason why a worker was not registered.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    /// The cluster could not make the change.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The change was refused.
    #[error(transparent)]
    Register(#[from] RegisterError),
}

/// Reason why an event batch that a client pushed was not applied.
#[derive(Debug, thiserror::Error)]
pub enum PushError {
    /// The cluster could not make the change.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The batch was refused.
    #[error(transparent)]
    Publish(#[from] PublishError),
}

impl From<ProposeError> for ClusterError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { shard, .. } => Self::NoLeader {
                shard,
                reason: error.to_string(),
            },
            ProposeError::UnknownOutcome { reason, .. } => Self::UnknownOutcome { reason },
            ProposeError::Refused { .. } => Self::Refused(error.to_string()),
            // An unknown outcome is the only safe assumption for any other error.
            _ => Self::UnknownOutcome {
                reason: error.to_string(),
            },
        }
    }
}

/// What a change does to the event streams of its worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StreamEffect<'a> {
    None,
    /// The streams keep running, with a new description of the worker.
    Update,
    /// Streams of this worker are opened, reopened or closed.
    Replace(&'a WorkerId),
}

impl Cluster {
    /// Changes a worker through the leader of its shard.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub async fn change(&self, change: WorkerChange) -> Result<ChangeAnswer, ClusterError> {
        let replica = self.replica().ok_or(ClusterError::NotJoined)?;
        let shard = replica.worker_shard(change.worker());
        let answer = self
            .change_shard(shard, HostCommand::Worker(change))
            .await?;
        decode_answer(&answer)
    }

    /// Returns the cluster's version; `None` before this node is a member.
    pub(crate) fn version(&self) -> Option<Version> {
        Some(self.replica()?.internal().version())
    }

    /// Postpones what needs version 3: snapshot endpoints, which older nodes cannot read, and a change
    /// of `cleared`, for which they drop the worker's blocks. The configuration file, discovery and the
    /// poller repeat their definitions when the version has risen, but a caller of the API does not.
    fn fit_to_version(
        &self,
        mut definition: WorkerDefinition,
        origin: WorkerOrigin,
    ) -> Result<WorkerDefinition, ClusterError> {
        if self.version().ok_or(ClusterError::NotJoined)? >= Version::THREE {
            return Ok(definition);
        }
        if origin != WorkerOrigin::Registered {
            if let Some(known) = self.node.registered_worker(&definition.spec.id) {
                definition.spec.cleared = known.definition.spec.cleared;
            }
        } else if definition.has_snapshots()
            && !definition.from_engine.contains(&EngineField::Streams)
        {
            let reason = "snapshot_endpoint needs cluster version 3; upgrade all nodes first";
            return Err(ClusterError::Refused(reason.into()));
        }
        definition.streams = definition.streams_without_snapshots();
        Ok(definition)
    }

    /// Registers a worker on every node.
    ///
    /// # Errors
    /// See [`RegisterError`] and [`ClusterError`].
    pub async fn register(
        &self,
        definition: WorkerDefinition,
        origin: WorkerOrigin,
        if_different: IfDifferent,
    ) -> Result<Registered, WorkerError> {
        let definition = self.fit_to_version(definition, origin)?;
        self.node.check_worker_limit(&definition.spec.id, 0)?;
        let worker = definition.spec.id.clone();
        let streams = definition.streams.len();
        let claim = HeldClaim::acquire(self, &definition).await?;
        let definition = Box::new(definition);
        let result = self
            .change(WorkerChange::Register {
                definition,
                origin,
                if_different,
            })
            .await;
        claim.release(self, &result).await;
        match result? {
            ChangeAnswer::Registered(Registered::Unchanged) => Ok(Registered::Unchanged),
            ChangeAnswer::Registered(registered) => {
                tracing::info!(%worker, streams, replaced = registered == Registered::Replaced, "registered");
                Ok(registered)
            }
            ChangeAnswer::Differs(differences) => Err(RegisterError::Differs {
                worker,
                differences,
            }
            .into()),
            other => Err(ClusterError::Refused(format!("unexpected response: {other:?}")).into()),
        }
    }

    /// Updates a worker's definition with its engine's new settings, unless the worker was changed
    /// or removed since `before` was read.
    ///
    /// # Errors
    /// See [`RegisterError`] and [`ClusterError`].
    pub(crate) async fn update(
        &self,
        before: WorkerDefinition,
        after: WorkerDefinition,
    ) -> Result<(), WorkerError> {
        let after = self.fit_to_version(after, WorkerOrigin::Discovered)?;
        if after == before {
            return Ok(());
        }
        let claim = HeldClaim::acquire(self, &after).await?;
        let before = Box::new(before);
        let after = Box::new(after);
        let result = self.change(WorkerChange::Update { before, after }).await;
        claim.release(self, &result).await;
        result?;
        Ok(())
    }

    /// Removes a worker and all its blocks on every node. Returns true if the worker was
    /// registered.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub async fn unregister(&self, worker: WorkerId) -> Result<bool, ClusterError> {
        let answer = self
            .change(WorkerChange::Unregister {
                worker: worker.clone(),
            })
            .await?;
        let was_registered = answer == ChangeAnswer::Unregistered(true);
        if was_registered {
            tracing::info!(%worker, "unregistered");
        }
        Ok(was_registered)
    }

    /// Applies one event batch that a client pushed, on every node.
    ///
    /// # Errors
    /// See [`PublishError`] and [`ClusterError`].
    pub async fn publish(&self, events: StreamEvents) -> Result<Published, PushError> {
        let replica = self.replica().ok_or(ClusterError::NotJoined)?;
        let restricted = replica.internal().version().restrict_events(&events);
        let answer = self
            .change(WorkerChange::Publish {
                events: Box::new(restricted.unwrap_or_else(|| events.clone())),
            })
            .await?;
        Ok(publish_result(&answer, &events)?)
    }

    /// Changes the directory of nodes.
    ///
    /// # Errors
    /// See [`ClusterError`].
    pub async fn change_directory(
        &self,
        change: DirectoryChange,
    ) -> Result<DirectoryAnswer, ClusterError> {
        let answer = self
            .change_shard(DIRECTORY_SHARD, HostCommand::Directory(change))
            .await?;
        decode_answer(&answer)
    }

    pub(in crate::cluster) async fn change_shard(
        &self,
        shard: ShardId,
        command: HostCommand,
    ) -> Result<Bytes, ClusterError> {
        let replica = self.replica().ok_or(ClusterError::NotJoined)?;
        let deadline = Instant::now() + self.settings.change_timeout;
        loop {
            let failed = match self.try_change(replica, shard, &command, deadline).await {
                Err(error @ ClusterError::NoLeader { .. }) => error,
                result => return result,
            };
            if Instant::now() + RETRY_DELAY >= deadline {
                return Err(failed);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Refuses a change while this node recovers from a freeze. A call that may wait before it
    /// makes its change must also check this when it arrives.
    pub(crate) fn check_not_frozen(&self) -> Result<(), ClusterError> {
        if self.node.freezes().is_recovering() {
            return Err(ClusterError::Frozen);
        }
        Ok(())
    }

    async fn try_change(
        &self,
        replica: &Replica,
        shard: ShardId,
        command: &HostCommand,
        deadline: Instant,
    ) -> Result<Bytes, ClusterError> {
        self.check_not_frozen()?;
        let no_leader = |reason: &str| ClusterError::NoLeader {
            shard,
            reason: reason.into(),
        };
        let status = replica
            .shard_status(shard)
            .ok_or_else(|| no_leader("there is no such shard"))?;
        if status.role == Role::Leader {
            return self
                .change_as_leader(replica, shard, command, deadline)
                .await;
        }
        let leader = status.leader.and_then(|leader| status.members.get(&leader));
        let address = &leader
            .ok_or_else(|| no_leader("no leader is known to this node"))?
            .address
            .peer;
        // Do not call an unresponsive leader, because a timeout would leave the outcome unknown.
        // Instead, the caller retries until its deadline, and then knows that nothing was changed.
        if !self.transport.allows_call(address) {
            return Err(no_leader("the leader does not respond"));
        }
        let request = MemberRequest::Change {
            shard,
            command: command.to_bytes(),
        };
        let remaining = deadline.saturating_duration_since(Instant::now());
        match self.call_member(address, request, remaining).await {
            Ok(NodeResponse::Changed(answer)) => Ok(answer),
            Ok(NodeResponse::NotLeader(_)) => Err(no_leader("leadership is changing")),
            Ok(NodeResponse::Refused(reason)) => Err(ClusterError::Refused(reason)),
            Ok(other) => Err(ClusterError::UnknownOutcome {
                reason: other.into_reason(),
            }),
            Err(PeerCallError::NotSent(reason)) => Err(no_leader(&reason)),
            Err(PeerCallError::Unanswered(reason)) => Err(ClusterError::UnknownOutcome { reason }),
        }
    }

    /// Commits a change as the shard's leader. While a worker is being replaced or removed, pauses
    /// its event streams, because none of its events may be in flight then. Returns when this
    /// node's event subscriptions reflect the change.
    async fn change_as_leader(
        &self,
        replica: &Replica,
        shard: ShardId,
        command: &HostCommand,
        deadline: Instant,
    ) -> Result<Bytes, ClusterError> {
        let entry = replica
            .internal()
            .encode(&[ShardCommand::Host(command.to_bytes())])
            .map_err(|error| ClusterError::Refused(error.to_string()))?;
        let effect = match command {
            HostCommand::Worker(change) => self.effect_on_streams(change),
            HostCommand::Directory(_) | HostCommand::Checkpoint => StreamEffect::None,
        };
        let paused = match effect {
            StreamEffect::Replace(worker) => Some(self.assignment.pause(worker).await),
            StreamEffect::Update | StreamEffect::None => None,
        };
        let remaining = deadline.saturating_duration_since(Instant::now());
        let (_, answer) = replica
            .internal()
            .propose_as_leader(shard, entry, remaining)
            .await?;
        drop(paused);
        if effect != StreamEffect::None {
            self.assignment.next_round().await;
        }
        Ok(answer)
    }

    fn effect_on_streams<'a>(&self, change: &'a WorkerChange) -> StreamEffect<'a> {
        let after = match change {
            WorkerChange::Register { definition, .. }
            | WorkerChange::Update {
                after: definition, ..
            } => Some(&**definition),
            WorkerChange::Unregister { .. } => None,
            WorkerChange::Publish { .. }
            | WorkerChange::Clear { .. }
            | WorkerChange::Drain { .. } => return StreamEffect::None,
        };
        let known = self.node.registered_worker(change.worker());
        let before = known.as_ref().map(|known| &known.definition);
        let has_streams = before
            .into_iter()
            .chain(after)
            .any(|definition| !definition.streams.is_empty());
        if !has_streams || before == after {
            return StreamEffect::None;
        }
        let version = self.version().unwrap_or(Version::NEWEST);
        match known.zip(after) {
            Some((known, after)) if known.can_keep_streams(after, version) => StreamEffect::Update,
            _ => StreamEffect::Replace(change.worker()),
        }
    }

    /// Handles a change that another node forwarded.
    pub(in crate::cluster) async fn handle_change(
        &self,
        replica: &Replica,
        shard: ShardId,
        command: &[u8],
    ) -> NodeResponse {
        let command = match HostCommand::from_bytes(command) {
            Ok(command) => command,
            Err(error) => return NodeResponse::Refused(error.to_string()),
        };
        if replica
            .shard_status(shard)
            .is_none_or(|status| status.role != Role::Leader)
        {
            return NodeResponse::NotLeader(
                replica.shard_status(shard).and_then(|status| status.leader),
            );
        }
        let deadline = Instant::now() + self.settings.change_timeout;
        match self
            .change_as_leader(replica, shard, &command, deadline)
            .await
        {
            Ok(answer) => NodeResponse::Changed(answer),
            Err(ClusterError::NoLeader { .. }) => NodeResponse::NotLeader(None),
            Err(ClusterError::UnknownOutcome { reason }) => NodeResponse::Unsure(reason),
            Err(error) => NodeResponse::Refused(error.to_string()),
        }
    }

    /// Returns true if a node responds at `address` and has the id `node`.
    pub(crate) async fn responds(&self, node: NodeId, address: &str) -> bool {
        self.fetch_handshake(node, address).await.is_some()
    }

    /// Returns the handshake of the member `node`, if it responds at `address`.
    pub(super) async fn fetch_handshake(&self, node: NodeId, address: &str) -> Option<Handshake> {
        let me = self.replica()?.identity();
        if me.node == node {
            return Some(self.handshake());
        }
        match self
            .call_peer(
                address,
                &NodeRequest::Hello(self.handshake()),
                PROBE_TIMEOUT,
            )
            .await
        {
            Ok(NodeResponse::Hello(other)) if other.member == Some((me.cluster, node)) => {
                Some(other)
            }
            _ => None,
        }
    }

    /// Asks the shard's leader to transfer leadership to `to`.
    ///
    /// # Errors
    /// Returns an error if the shard has no leader, or if `to` cannot lead it.
    pub async fn transfer_leadership(
        &self,
        shard: ShardId,
        to: NodeId,
    ) -> Result<(), ClusterError> {
        let replica = self.replica().ok_or(ClusterError::NotJoined)?;
        let refused = |text: String| ClusterError::Refused(text);
        let status = replica
            .shard_status(shard)
            .ok_or_else(|| refused(format!("there is no {shard}")))?;
        if status.members.get(&to).is_none_or(|member| !member.voter) {
            return Err(refused(format!("{to} is not a voter of {shard}")));
        }
        let no_leader = || ClusterError::NoLeader {
            shard,
            reason: "no leader is known to this node".into(),
        };
        let leader = status.leader.ok_or_else(no_leader)?;
        if leader == to {
            return Ok(());
        }
        if status.role == Role::Leader {
            return Ok(crate::cluster::leadership::handover::transfer_on_request(
                self, replica, shard, to,
            )
            .await?);
        }
        let address = &status
            .members
            .get(&leader)
            .ok_or_else(no_leader)?
            .address
            .peer;
        let request = MemberRequest::TransferLeadership { shard, to };
        match self
            .call_member(address, request, self.settings.change_timeout)
            .await
        {
            Ok(NodeResponse::Done) => Ok(()),
            Ok(NodeResponse::NotLeader(_)) => Err(ClusterError::NoLeader {
                shard,
                reason: format!("{leader} no longer leads it; try again"),
            }),
            Ok(other) => Err(refused(other.into_reason())),
            Err(error) => Err(ClusterError::UnknownOutcome {
                reason: error.to_string(),
            }),
        }
    }
}

fn decode_answer<T: serde::de::DeserializeOwned>(answer: &[u8]) -> Result<T, ClusterError> {
    rmp_serde::from_slice(answer)
        .map_err(|error| ClusterError::Refused(format!("the answer cannot be read: {error}")))
}
