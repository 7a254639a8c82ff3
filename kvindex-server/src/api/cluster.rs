//! Cluster calls, and waiting for the consistency that a request asks for.

use futures_util::future::join_all;
use std::time::Duration;
use std::time::SystemTime;

use kvindex_core::WorkerId;
use kvindex_core::internal::replication::{Agreement, ReadLevel};
use kvindex_core::replication::{NodeId, Role, ShardId, ShardStatus};
use kvindex_proto::v1;

use super::Api;
use super::error::{ApiError, ApiErrorKind};
use crate::access::{Caller, Right};
use crate::cluster::{ClusterError, MemberCommand, MemberError};

/// How long to wait for the requested consistency: enough for a leader to fail and another to be
/// elected.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(3);

/// Time for which a node that is cut off still reports matches to the callers of dialects. It
/// outlasts elections and restarts.
const OUTDATED_AFTER: Duration = Duration::from_secs(30);

/// Name of the cluster resource in access-denied errors.
const CLUSTER_RESOURCE: &str = "the cluster";

/// Level of detail of an answer's freshness, which reports how far this node lags behind the
/// replicated logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FreshnessDetail {
    /// The staleness of the stalest shard, and the number of committed log entries that this node
    /// has not applied yet.
    Summary,
    /// The summary, plus the last applied entry of each shard.
    WithApplied,
}

/// Parses a request's `consistency`.
pub(super) fn parse_consistency(consistency: i32) -> Result<ReadLevel, ApiError> {
    Ok(
        match v1::Consistency::checked(consistency)
            .map_err(|rule| ApiError::invalid("consistency", rule.to_string()))?
        {
            v1::Consistency::Unspecified | v1::Consistency::Local => ReadLevel::Local,
            v1::Consistency::Lease => ReadLevel::Lease,
            v1::Consistency::Linearizable => ReadLevel::Linearizable,
        },
    )
}

fn millis(age: Duration) -> u64 {
    u64::try_from(age.as_millis()).unwrap_or(u64::MAX)
}

impl Api {
    /// Fails until the node has joined a cluster and loaded its data. Its empty index would
    /// otherwise pass for that of a fleet without workers.
    pub(super) fn check_joined(&self) -> Result<(), ApiError> {
        if self.cluster.replica().is_some() {
            return Ok(());
        }
        let readiness = self.cluster.readiness();
        readiness.map_err(|reason| ApiError::new(ApiErrorKind::Unavailable, reason.to_string()))
    }

    /// Returns true if the index is too old for callers that read no trust state.
    pub(crate) fn is_outdated(&self) -> bool {
        self.cluster.replica().is_none_or(|replica| {
            let mut lags = replica.internal().lags().iter();
            lags.any(|lag| lag.age.is_none_or(|age| age > OUTDATED_AFTER))
        })
    }

    /// Waits until this node's answers have the requested consistency.
    pub(super) async fn wait_fresh(
        &self,
        caller: &Caller,
        consistency: i32,
    ) -> Result<(), ApiError> {
        let level = parse_consistency(consistency)?;
        if level == ReadLevel::Local {
            return Ok(());
        }
        caller.budget().end_turn();
        let fresh = self.cluster.barrier(level, BARRIER_TIMEOUT).await;
        fresh.map_err(|error| ApiError::new(ApiErrorKind::Unavailable, error.to_string()))
    }

    /// Waits until this node has applied every acknowledged change of a worker.
    pub(super) async fn catch_up_on(&self, worker: &WorkerId) -> Result<(), ApiError> {
        let caught_up = self.cluster.worker_barrier(worker, BARRIER_TIMEOUT).await;
        caught_up.map_err(|error| ApiError::new(ApiErrorKind::Unavailable, error.to_string()))
    }

    /// Waits for the strictest consistency requested by a query of the batch.
    pub(super) async fn wait_fresh_batch(
        &self,
        caller: &Caller,
        request: &v1::MatchBatchRequest,
    ) -> Result<(), ApiError> {
        for wanted in [v1::Consistency::Linearizable, v1::Consistency::Lease] {
            if request
                .requests
                .iter()
                .any(|query| query.consistency() == wanted)
            {
                return self.wait_fresh(caller, wanted.into()).await;
            }
        }
        Ok(())
    }

    /// Returns the current version of the worker list.
    pub(super) fn list_version(&self) -> v1::ListVersion {
        let Some(replica) = self.cluster.replica() else {
            return v1::ListVersion::default();
        };
        let lags = replica.internal().lags().iter();
        let positions = lags.zip(0..).map(|(lag, shard)| {
            // Report no position for a shard whose state has diverged from the other replicas. Its
            // list of workers may be wrong or partly copied, regardless of its log position.
            if replica.internal().agreement(ShardId(shard)) == Agreement::Diverged {
                return v1::ShardPosition::default();
            }
            v1::ShardPosition {
                applied: lag.applied,
                age_ms: lag.age.map(millis),
            }
        });
        let cluster = replica.identity().cluster;
        v1::ListVersion {
            cluster_id: cluster.to_string(),
            origin: cluster.origin(),
            recoveries: cluster.recoveries().into(),
            shards: positions.collect(),
        }
    }

    /// Returns how fresh an answer given now is. Must be called before the index is queried.
    pub(super) fn freshness(&self, caller: &Caller, detail: FreshnessDetail) -> v1::Freshness {
        let mut freshness = v1::Freshness {
            age_ms: Some(0),
            ..v1::Freshness::default()
        };
        let Some(replica) = self.cluster.replica() else {
            return v1::Freshness {
                age_ms: None,
                ..freshness
            };
        };
        for lag in replica.internal().lags().iter() {
            freshness.age_ms = freshness
                .age_ms
                .zip(lag.age.map(millis))
                .map(|(worst, age)| worst.max(age));
            if caller.has_all_tenants() {
                // The log contains the changes of all tenants, so its length is shown only to
                // callers that may see them all.
                freshness.entries_behind += lag.entries;
            }
            if detail == FreshnessDetail::WithApplied {
                freshness.applied.push(
                    lag.applied
                        .map_or(-1, |at| i64::try_from(at).unwrap_or(i64::MAX)),
                );
            }
        }
        freshness
    }

    pub(super) async fn cluster_status(
        &self,
        caller: &Caller,
        request: v1::ClusterStatusRequest,
    ) -> Result<v1::ClusterStatusResponse, ApiError> {
        caller.require_global(Right::Admin, CLUSTER_RESOURCE)?;
        let cluster = &self.cluster;
        let identity = cluster.replica().map(|replica| replica.identity());
        let directory = cluster.directory();
        let nodes = directory.nodes().map(async |(id, known)| v1::ClusterNode {
            node_id: id.0,
            peer_address: known.address.peer.clone(),
            address: known.address.public.clone(),
            voter: known.voter,
            down: request.probe && !cluster.responds(id, &known.address.peer).await,
        });
        let disk_faults = async {
            if request.probe {
                crate::cluster::peers::disk_faults::faults_of_others(cluster).await
            } else {
                Vec::new()
            }
        };
        let (nodes, disk_faults) = tokio::join!(join_all(nodes), disk_faults);
        let expired = self
            .node
            .metrics()
            .net()
            .expired_certificates(SystemTime::now());
        let shards = cluster.status();
        if request.digests {
            // Move off the runtime's threads, because computing digests reads every worker.
            caller.budget().continue_long().await;
        }
        let digest = |shard: ShardId| request.digests.then(|| self.node.shard_digest(shard.0));
        Ok(v1::ClusterStatusResponse {
            cluster_id: identity
                .map(|identity| identity.cluster.to_string())
                .unwrap_or_default(),
            node_id: identity.map_or(0, |identity| identity.node.0),
            warning: outage_warning(&nodes),
            disk_faults,
            refused_files: self.node.metrics().net().refused_files().names(),
            expired_certificates: expired.into_iter().map(str::to_owned).collect(),
            nodes,
            shards: shards
                .into_iter()
                .map(|shard| {
                    let digest = digest(shard.shard);
                    v1::ShardState {
                        diverged: cluster.has_diverged(shard.shard),
                        ..shard_state(shard, digest)
                    }
                })
                .collect(),
            waits_for: cluster
                .readiness()
                .err()
                .map(|reason| reason.to_string())
                .unwrap_or_default(),
        })
    }

    pub(super) async fn remove_node(
        &self,
        caller: &Caller,
        request: v1::RemoveNodeRequest,
    ) -> Result<v1::RemoveNodeResponse, ApiError> {
        caller.require_global(Right::Admin, CLUSTER_RESOURCE)?;
        let command = MemberCommand::Remove(NodeId(request.node_id));
        self.cluster.change_members(command).await?;
        Ok(v1::RemoveNodeResponse {})
    }

    pub(super) async fn set_voter(
        &self,
        caller: &Caller,
        request: v1::SetVoterRequest,
    ) -> Result<v1::SetVoterResponse, ApiError> {
        caller.require_global(Right::Admin, CLUSTER_RESOURCE)?;
        let node = NodeId(request.node_id);
        let command = if request.voter {
            MemberCommand::Promote(node)
        } else {
            MemberCommand::Demote(node)
        };
        self.cluster.change_members(command).await?;
        Ok(v1::SetVoterResponse {})
    }

    pub(super) async fn transfer_leadership(
        &self,
        caller: &Caller,
        request: v1::TransferLeadershipRequest,
    ) -> Result<v1::TransferLeadershipResponse, ApiError> {
        caller.require_global(Right::Admin, CLUSTER_RESOURCE)?;
        let shard = u16::try_from(request.shard)
            .map_err(|_| ApiError::invalid("shard", "must be from 0 to 65535"))?;
        self.cluster
            .transfer_leadership(ShardId(shard), NodeId(request.node_id))
            .await?;
        Ok(v1::TransferLeadershipResponse {})
    }
}

/// Returns a warning that names the nodes that are down, and the effect of one more failure. Empty
/// if all nodes are up.
fn outage_warning(nodes: &[v1::ClusterNode]) -> String {
    let down: Vec<String> = nodes
        .iter()
        .filter(|node| node.down)
        .map(|node| node.node_id.to_string())
        .collect();
    let subject = match down.as_slice() {
        [] => return String::new(),
        [node] => format!("node {node} is down"),
        _ => format!("nodes {} are down", down.join(", ")),
    };
    let voters = || nodes.iter().filter(|node| node.voter);
    let up = voters().filter(|node| !node.down).count();
    let quorum = voters().count() / 2 + 1;
    let effect = match up.checked_sub(quorum) {
        None => "without a quorum, this node's index is not updated",
        Some(0) => "if one more voter fails, the index is no longer updated",
        Some(_) => "the cluster survives the loss of one more voter",
    };
    format!("{subject}; {effect}")
}

fn shard_state(shard: ShardStatus, digest: Option<u64>) -> v1::ShardState {
    let role = match shard.role {
        Role::Leader => v1::ShardRole::Leader,
        Role::Follower => v1::ShardRole::Follower,
        Role::Candidate => v1::ShardRole::Candidate,
        Role::Learner => v1::ShardRole::Learner,
        Role::Stopped => v1::ShardRole::Stopped,
    };
    let member =
        |(node, member): (NodeId, kvindex_core::replication::MemberStatus)| v1::ShardMember {
            node_id: node.0,
            voter: member.voter,
            matched: member.matched,
        };
    v1::ShardState {
        shard: shard.shard.0.into(),
        role: role.into(),
        leader: shard.leader.map_or(0, |leader| leader.0),
        term: shard.term,
        applied: shard.lag.applied,
        entries_behind: shard.lag.entries,
        age_ms: shard.lag.age.map(millis),
        last: shard.last,
        snapshot: shard.snapshot,
        members: shard.members.into_iter().map(member).collect(),
        changing: shard.changing_voters,
        stopped: shard.stopped.unwrap_or_default(),
        digest,
        diverged: false,
    }
}

impl From<ClusterError> for ApiError {
    fn from(error: ClusterError) -> Self {
        let kind = match &error {
            ClusterError::NotJoined
            | ClusterError::Frozen
            | ClusterError::NoLeader { .. }
            | ClusterError::UnknownOutcome { .. } => ApiErrorKind::Unavailable,
            ClusterError::Refused(_) => ApiErrorKind::Precondition,
        };
        Self::new(kind, error.to_string())
    }
}

impl From<MemberError> for ApiError {
    fn from(error: MemberError) -> Self {
        let text = error.to_string();
        match error {
            MemberError::UnknownNode { .. } => {
                Self::for_field(ApiErrorKind::NotFound, "node_id", text)
            }
            MemberError::LastVoter(_)
            | MemberError::TooFewLiveVoters { .. }
            | MemberError::NotLive(_)
            | MemberError::VoteIsChanging(_)
            | MemberError::Superseded(_) => {
                Self::for_field(ApiErrorKind::Precondition, "node_id", text)
            }
            MemberError::NoQuorum(_) | MemberError::Contended | MemberError::Pending(_) => {
                Self::new(ApiErrorKind::Unavailable, text)
            }
            MemberError::Cluster(error) => error.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_counts_only_voters_for_the_quorum() {
        // v: voter, l: learner; upper case: down.
        let warning = |nodes: &str| {
            let node = |(node_id, state): (u64, char)| v1::ClusterNode {
                node_id,
                voter: state.eq_ignore_ascii_case(&'v'),
                down: state.is_uppercase(),
                ..Default::default()
            };
            outage_warning(&(1..).zip(nodes.chars()).map(node).collect::<Vec<_>>())
        };
        assert_eq!(warning("vvv"), "");
        for (nodes, start) in [
            ("vvVll", "node 3 is down; if one more voter fails"),
            ("vvvV", "node 4 is down; if one more voter fails"),
            ("vvvL", "node 4 is down; the cluster survives"),
            ("vvvvV", "node 5 is down; the cluster survives"),
            ("vVVl", "nodes 2, 3 are down; without a quorum"),
        ] {
            assert!(
                warning(nodes).starts_with(start),
                "{nodes}: {}",
                warning(nodes)
            );
        }
    }
}
