//! One node's replicas of all shards of a cluster. A shard is a Raft group, with its own log and
//! leader.
//!
//! Start with [`Replica`], which is built from its [`deps`], and driven through its [`internals`].
//! After a [`lost_quorum`], a stopped replica can become the only voter.

pub(crate) mod deps;
pub(crate) mod internals;
pub(crate) mod lost_quorum;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::future::select_all;
use openraft::ChangeMembers;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::counters::ProposalCounters;
use super::freshness::lags::ShardLags;
use super::ids::{NodeAddress, NodeId, NodeIdentity, ShardId};
use super::log_store::LogStore;
use super::machine::StateMachine;
use super::placement::worker_shard;
use super::protocol::envelope::{Envelope, ReceivedRequest, Refusal, encode_response};
use super::settings::RaftSettings;
use super::shard::status::ShardStatus;
use super::shard::{ProposeError, Shard, ShardDeps};
use super::start_error::StartError;
use crate::ids::WorkerId;
use deps::{ReplicaDeps, ReplicaParts};

/// Time after which `log_refusal` logs the same reason for rejecting a peer's request again.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// One node's replicas of all shards of a cluster: their status, and their members. Returned by
/// [`ReplicatedIndex::replica`](super::ReplicatedIndex::replica).
#[derive(Debug)]
pub struct Replica {
    identity: NodeIdentity,
    pub(super) shards: Vec<Arc<Shard>>,
    pub(super) lags: ShardLags,
    pub(super) logs: LogStore,
    pub(super) machine: Arc<dyn StateMachine>,
    pub(super) proposals: ProposalCounters,
    /// The last rejection that was logged, and when.
    last_refusal: parking_lot::Mutex<Option<(Refusal, Instant)>>,
}

impl Replica {
    pub(super) async fn start(
        identity: NodeIdentity,
        settings: RaftSettings,
        deps: ReplicaDeps,
    ) -> Result<Self, StartError> {
        let shards = Vec::with_capacity(usize::from(identity.shards));
        let mut replica = Self {
            identity,
            shards,
            lags: ShardLags::default(),
            logs: deps.parts.logs.clone(),
            machine: Arc::clone(&deps.parts.machine),
            proposals: ProposalCounters::default(),
            last_refusal: Default::default(),
        };
        match replica.start_shards(settings, deps).await {
            Ok(()) => Ok(replica),
            Err(error) => {
                // Wait for all writes to finish, because the caller may move the files after a
                // failed start.
                replica.internal().shutdown().await;
                Err(error)
            }
        }
    }

    fn start_shards(
        &mut self,
        settings: RaftSettings,
        deps: ReplicaDeps,
    ) -> BoxFuture<'_, Result<(), StartError>> {
        Box::pin(async move {
            deps.check(self.identity)?;
            let ReplicaParts {
                logs,
                snapshots,
                machine,
                transport,
            } = deps.parts;
            let build_lock = Arc::default();
            let mut all_deps = Vec::new();
            for shard in (0..self.identity.shards).map(ShardId) {
                all_deps.push(ShardDeps {
                    cluster: self.identity.cluster,
                    node: self.identity.node,
                    shard,
                    settings,
                    log: logs
                        .shard_log(shard)
                        .await
                        .map_err(|error| StartError::from_log_error(&error))?,
                    snapshots: Arc::clone(&snapshots),
                    build_lock: Arc::clone(&build_lock),
                    machine: Arc::clone(&machine),
                    transport: Arc::clone(&transport),
                });
            }
            // Each shard loads in a task of its own, so that a large index uses all cores.
            let mut starting = JoinSet::new();
            for deps in all_deps {
                starting.spawn(async move { (deps.shard, Shard::start(deps).await) });
            }
            let results: BTreeMap<_, _> = starting.join_all().await.into_iter().collect();
            let mut first_error = None;
            for result in results.into_values() {
                match result {
                    Ok(shard) => {
                        self.lags.0.push(shard.lag_reader());
                        self.shards.push(Arc::new(shard));
                    }
                    Err(error) => first_error = first_error.or(Some(error)),
                }
            }
            let Some(error) = first_error else {
                return Ok(());
            };
            // Prefer the log store's own failure, because openraft's error does not indicate
            // whether the log is damaged.
            Err(logs
                .failure()
                .map_or(error, |failure| StartError::from_log_error(&failure)))
        })
    }

    /// Returns the identity of this node.
    #[must_use]
    pub fn identity(&self) -> NodeIdentity {
        self.identity
    }

    /// Returns the shard that a worker belongs to.
    #[must_use]
    pub fn worker_shard(&self, worker: &WorkerId) -> ShardId {
        worker_shard(worker, self.identity.shards)
    }

    pub(super) fn shard(&self, shard: ShardId) -> Result<&Arc<Shard>, ProposeError> {
        let no_such = || ProposeError::Refused {
            shard,
            reason: "there is no such shard".into(),
        };
        self.shards.get(usize::from(shard.0)).ok_or_else(no_such)
    }

    pub(super) fn pass_to_shard<'a>(
        &'a self,
        request: &'a [u8],
    ) -> BoxFuture<'a, Result<Bytes, Refusal>> {
        Box::pin(async move {
            let request = ReceivedRequest::parse(request)?;
            let Envelope::Shard { sender, .. } = request.envelope() else {
                return Err(Refusal::Malformed);
            };
            let body = request.body_for(Some(self.identity))?;
            let shard = self.shard(sender.shard).map_err(|_| Refusal::NoShard {
                shards: self.identity.shards,
                asked: sender.shard,
            })?;
            Ok(encode_response(&shard.handle(sender.from, body).await))
        })
    }

    /// Logs a rejected request. Repetitions are suppressed, because a misconfigured node sends many
    /// requests per second.
    pub(super) fn log_refusal(&self, refusal: &Refusal) {
        let mut last_refusal = self.last_refusal.lock();
        let known =
            |(what, when): &(Refusal, Instant)| what == refusal && when.elapsed() < LOG_INTERVAL;
        if !last_refusal.as_ref().is_some_and(known) {
            if matches!(refusal, Refusal::ReplacedNode { .. }) {
                tracing::info!(%refusal, "rejected a request for the earlier node at this address");
            } else {
                tracing::warn!(%refusal, "rejected a request from another node");
            }
            *last_refusal = Some((refusal.clone(), Instant::now()));
        }
    }

    /// Returns the status of all shards as seen by this node.
    ///
    /// O(shards × members), without a request to another node.
    #[must_use]
    pub fn status(&self) -> Vec<ShardStatus> {
        self.shards.iter().map(|shard| shard.status()).collect()
    }

    /// Returns the status of a shard as seen by this node, or `None` if the shard does not exist.
    ///
    /// O(members), without a request to another node.
    #[must_use]
    pub fn shard_status(&self, shard: ShardId) -> Option<ShardStatus> {
        self.shards
            .get(usize::from(shard.0))
            .map(|shard| shard.status())
    }

    /// Returns why this node cannot continue: its log failed, or a shard stopped because of an
    /// error.
    ///
    /// O(shards × members).
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        let log = self.logs.failure().map(|error| error.to_string());
        log.or_else(|| {
            let mut shards = self.status().into_iter();
            shards.find_map(|status| Some(format!("{} stopped: {}", status.shard, status.stopped?)))
        })
    }

    /// Returns a future that resolves once leader, term or membership of a shard have changed since
    /// the call.
    ///
    /// O(shards).
    pub fn watch(&self) -> impl Future<Output = ()> + Send + use<> {
        select_all(self.shards.iter().map(|shard| shard.watch().boxed())).map(|_| ())
    }

    /// Adds a node as a learner, or updates the addresses of a member. Only the shard's leader can
    /// do this.
    ///
    /// Commits one entry, and has no timeout. It does not wait until the node has received the
    /// shard's data.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn add(
        &self,
        shard: ShardId,
        node: NodeId,
        address: NodeAddress,
    ) -> Result<(), ProposeError> {
        let nodes = BTreeMap::from([(node, address)]);
        let known = self
            .shard_status(shard)
            .is_some_and(|status| status.members.contains_key(&node));
        // Replacing an address is safe because an id always belongs to the same node with the same
        // data.
        let change = if known {
            ChangeMembers::SetNodes(nodes)
        } else {
            ChangeMembers::AddNodes(nodes)
        };
        self.shard(shard)?.change_membership(change).await
    }

    /// Replaces the voters by these members. The other voters become learners. The change needs a
    /// majority of both the old and the new voters. Only the shard's leader can do this.
    ///
    /// Commits up to two entries, one after the other, and has no timeout.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn set_voters(
        &self,
        shard: ShardId,
        voters: BTreeSet<NodeId>,
    ) -> Result<(), ProposeError> {
        let change = ChangeMembers::ReplaceAllVoters(voters);
        self.shard(shard)?.change_membership(change).await
    }

    /// Completes a change of voters that an earlier leader began. Until then, entries need a
    /// majority of both the old and the new voters, and other changes are rejected. Only the
    /// shard's leader can do this.
    ///
    /// Commits one entry, and has no timeout.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn finish_change(&self, shard: ShardId) -> Result<(), ProposeError> {
        self.shard(shard)?
            .change_membership(ChangeMembers::AddVoterIds(BTreeSet::new()))
            .await
    }

    /// Removes a learner from the shard. Only the shard's leader can do this.
    ///
    /// Commits one entry, and has no timeout.
    ///
    /// # Errors
    /// See [`ProposeError`]. The removal of a voter is refused.
    pub async fn remove_learner(&self, shard: ShardId, node: NodeId) -> Result<(), ProposeError> {
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([node]));
        self.shard(shard)?.change_membership(change).await
    }

    /// Starts a transfer of leadership to another voter. Has no effect if this node does not lead
    /// the shard.
    ///
    /// The call does not wait for the new leader. The shard accepts no entries until one is
    /// elected.
    ///
    /// # Errors
    /// Returns an error if `to` is not another voter, or if the shard does not exist or has
    /// stopped.
    pub async fn transfer_leadership(
        &self,
        shard: ShardId,
        to: NodeId,
    ) -> Result<(), ProposeError> {
        let members = self
            .shard_status(shard)
            .map(|status| status.members)
            .unwrap_or_default();
        // A leader rejects writes while it waits for its successor, so require another voter as the
        // target. A shard's only voter would otherwise wait forever.
        if to == self.identity.node || !members.get(&to).is_some_and(|member| member.voter) {
            return Err(ProposeError::Refused {
                shard,
                reason: format!("cannot transfer leadership to {to}: it must be another voter"),
            });
        }
        let result = self.shard(shard)?.transfer_leadership(to).await;
        result.map_err(|error| ProposeError::Refused {
            shard,
            reason: error.to_string(),
        })
    }
}
