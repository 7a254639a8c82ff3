//! Bootstrap and joining: a node without data founds a cluster with others, or joins an existing
//! one. The *directory* is the cluster's replicated list of nodes.
//!
//! A node without data exchanges a handshake, its identity and settings, with each configured peer.
//! If one of them is a member, the node asks that member for a node id. If none is, and enough
//! nodes are configured for the same cluster, the node with the lowest address founds the cluster.
//! That node stores the *plan* (the founding nodes and the ids that it assigned them), waits for
//! every other founder to store it, and only then starts the shards' first election. If it crashes
//! in between, it continues from the stored plan.
//!
//! Node ids are never reused, because a node that has lost acknowledged entries must not vote as if
//! it still had them. A joining node becomes a voter while there are fewer voters than the
//! admitting node's `cluster.size`. That size is not replicated, so a cluster that one node has
//! founded can grow.
//!
//! Both sides of a join are here: `join` asks, and `accept_join` answers. Afterwards, a member
//! announces a new address with `announce_address`, and notices its removal in `watch_membership`.
//!
//! The retries are plain loops with a fixed pause. With `backon` they would be as long, and would
//! return an error that cannot occur.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kvindex_core::internal::replication::{ReadLevel, VersionError, Versions};
use kvindex_core::replication::{ClusterId, NodeAddress, NodeId, NodeIdentity, Replica, ShardId};

use super::{commands, former_members, reconcile};
use crate::cluster::Cluster;
use crate::cluster::changes::forwarding::ClusterError;
use crate::cluster::changes::upgrade::newest_common_version;
use crate::cluster::peers::addresses;
use crate::cluster::peers::messages::{
    BootstrapPlan, CommandProgress, Handshake, MemberRequest, NodeRequest, NodeResponse,
};
use crate::cluster::readiness::{self, NotReady};
use crate::cluster::state::identity::NodeRecord;
use crate::config::DEFAULT_SHARDS;
use crate::node::is_cut_off;
use kvindex_state::DIRECTORY_SHARD;
use kvindex_state::HostCommand;
use kvindex_state::{DirectoryAnswer, DirectoryChange, KnownNode, MemberCommand};

/// Delay before retrying a step of joining or bootstrapping.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// Timeout of a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between checks that this node still belongs to the cluster.
const MEMBERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node waits for its directory to be up to date. If this times out while the node
/// checks its own address, it announces the address anyway. If it times out during another node's
/// join request, the request is refused.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval, in failed attempts to join, at which an unchanged reason for waiting is logged again.
const LOG_EVERY_ROUNDS: u32 = 30;

/// Why this node cannot join or create a cluster yet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct JoinAttemptError(String);

/// Joins or founds a cluster, finishes the bootstrap on the founding node, and then watches this
/// node's membership.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    let mut rounds = 0u32;
    while cluster.replica().is_none() {
        if let Err(error) = cluster.join_or_bootstrap().await {
            rounds += 1;
            if cluster.lifecycle.set_join_error(&error.0) || rounds.is_multiple_of(LOG_EVERY_ROUNDS)
            {
                tracing::info!(reason = %error, "not a member of a cluster yet");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
    cluster.finish_bootstrap().await;
    // Run `until_started` here, so that the end of startup is detected even if no client polls
    // readiness.
    tokio::join!(
        cluster.until_started(),
        cluster.announce_address(),
        cluster.watch_membership()
    );
    // The node was removed from its cluster. It keeps running and reports that it is not ready.
    std::future::pending::<()>().await;
}

/// Results of the handshakes with the configured peers.
#[derive(Debug, Default)]
pub(super) struct HandshakeReplies {
    /// Address and handshake of each peer, keyed by its process nonce (`run`).
    pub(super) handshakes: BTreeMap<u64, (String, Handshake)>,
    /// Address of a member which reports that this node was removed from the cluster.
    pub(super) removed_by: Option<String>,
    /// Errors of the peers that sent no handshake.
    pub(super) errors: Vec<String>,
}

impl HandshakeReplies {
    /// Checks that this node supports the highest cluster version that any member of `cluster`
    /// reports.
    pub(super) fn check_cluster_version(&self, cluster: ClusterId) -> Result<(), VersionError> {
        let handshakes = self.handshakes.values().map(|(_, handshake)| handshake);
        let members =
            handshakes.filter(|handshake| handshake.member.is_some_and(|(id, _)| id == cluster));
        let version = members
            .filter_map(|handshake| handshake.cluster_version)
            .max();
        version.map_or(Ok(()), |version| Versions::OWN.check(version))
    }
}

impl Cluster {
    pub(in crate::cluster) fn handshake(&self) -> Handshake {
        let identity = self.replica().map(|replica| replica.identity());
        Handshake {
            member: identity.map(|identity| (identity.cluster, identity.node)),
            address: self.settings.address.clone(),
            run: self.process_nonce,
            shards: identity.map_or(self.settings.shards.unwrap_or(DEFAULT_SHARDS), |identity| {
                identity.shards
            }),
            size: self.settings.size,
            led: self.is_up_to_date(),
            versions: Versions::OWN,
            cluster_version: self.directory().version(),
        }
    }

    /// Returns true if this node is a member, and currently receives the log of every shard.
    pub(super) fn is_up_to_date(&self) -> bool {
        self.replica()
            .is_some_and(|replica| !replica.internal().lags().iter().any(is_cut_off))
    }

    /// Sends `own` to all configured peers, and returns their handshakes.
    ///
    /// Ignores this process itself, and the members of an old cluster that a recovery has replaced.
    pub(super) async fn exchange_handshakes(&self, own: Handshake) -> HandshakeReplies {
        let addresses = addresses::addresses(&self.settings.peers).await;
        let request = NodeRequest::Hello(own.clone());
        let calls = addresses.iter().map(async |address| {
            (
                address,
                self.call_peer(address, &request, HANDSHAKE_TIMEOUT).await,
            )
        });
        let mut replies = HandshakeReplies::default();
        for (address, answer) in futures_util::future::join_all(calls).await {
            match answer {
                Ok(NodeResponse::Hello(handshake)) if handshake.run != self.process_nonce => {
                    former_members::stop_if_replaced(self, &own, &handshake);
                    replies
                        .handshakes
                        .insert(handshake.run, (address.clone(), handshake));
                }
                Ok(NodeResponse::Hello(_)) => {}
                Ok(NodeResponse::Removed) => replies.removed_by = Some(address.clone()),
                Ok(other) => replies
                    .errors
                    .push(format!("{address}: {}", other.into_reason())),
                Err(error) => replies.errors.push(error.to_string()),
            }
        }
        former_members::ignore_former_members(&mut replies, &own);
        replies
    }

    /// Makes one attempt to join or found a cluster, on a node without data. The error explains why
    /// the node must wait.
    pub(in crate::cluster) async fn join_or_bootstrap(&self) -> Result<(), JoinAttemptError> {
        let _joining =
            readiness::begin_join(self).map_err(|reason| JoinAttemptError(reason.to_string()))?;
        let HandshakeReplies {
            handshakes, errors, ..
        } = self.exchange_handshakes(self.handshake()).await;
        let mut peers: Vec<_> = handshakes.values().collect();
        // Prefer up-to-date members, because a removed or partitioned member cannot accept this
        // node.
        peers.sort_by_key(|(_, handshake)| !handshake.led);
        let members: Vec<_> = (peers.into_iter())
            .filter_map(|(at, handshake)| Some((at, handshake.member?.0, handshake.shards)))
            .collect();
        if let Some((first, cluster, shards)) = members.first() {
            if let Some((second, other, _)) = members.iter().find(|(_, other, _)| other != cluster)
            {
                return Err(JoinAttemptError(format!(
                    "{first} belongs to cluster {cluster} and {second} to {other}: remove one of them from cluster.peers"
                )));
            }
            // Check the shard count before the node is assigned an id.
            self.check_shards(*shards)?;
            return self.join(first).await;
        }
        self.bootstrap(handshakes, &errors).await
    }

    pub(super) async fn join(&self, address: &str) -> Result<(), JoinAttemptError> {
        let request = NodeRequest::Join {
            address: self.settings.address.clone(),
            nonce: self.process_nonce,
            versions: Versions::OWN,
        };
        let answer = self
            .call_peer(address, &request, self.settings.change_timeout)
            .await
            .map_err(|error| JoinAttemptError(error.to_string()))?;
        let NodeResponse::Joined {
            cluster,
            node,
            shards,
        } = answer
        else {
            return Err(JoinAttemptError(format!(
                "{address} did not accept this node: {}",
                answer.into_reason()
            )));
        };
        self.check_shards(shards)?;
        let identity = NodeIdentity {
            cluster,
            node,
            shards,
        };
        self.become_member(NodeRecord {
            identity,
            founders: BTreeMap::new(),
        })
        .await
    }

    fn check_shards(&self, shards: u16) -> Result<(), JoinAttemptError> {
        match self
            .settings
            .shards
            .filter(|configured| *configured != shards)
        {
            None => Ok(()),
            Some(configured) => Err(JoinAttemptError(format!(
                "the cluster has {shards} shards, but cluster.shards is {configured}: set it to {shards}, because a \
                 cluster's shard count never changes"
            ))),
        }
    }

    /// Stores this node's identity in place of any earlier data, and starts its shards.
    async fn become_member(&self, record: NodeRecord) -> Result<(), JoinAttemptError> {
        let _guard = self.join_lock.lock().await;
        if self.replica().is_some() {
            return Ok(());
        }
        self.storage
            .create(&record)
            .map_err(|error| JoinAttemptError(error.to_string()))?;
        self.start_shards(&record)
            .await
            .map_err(|error| JoinAttemptError(error.to_string()))
    }

    async fn bootstrap(
        &self,
        replies: BTreeMap<u64, (String, Handshake)>,
        errors: &[String],
    ) -> Result<(), JoinAttemptError> {
        // A node discards its stored data only to join a running cluster, never to found a new one.
        if let Some(earlier) = self
            .storage
            .load()
            .map_err(|error| JoinAttemptError(error.to_string()))?
        {
            return Err(JoinAttemptError(format!(
                "no member of cluster {} responds, whose data is in server.data_dir (empty it to create a new cluster)",
                earlier.identity.cluster
            )));
        }
        let own = self.handshake();
        let mut handshakes: Vec<Handshake> = replies
            .into_values()
            .map(|(_, handshake)| handshake)
            .collect();
        for other in &handshakes {
            if (other.shards, other.size) != (own.shards, own.size) {
                return Err(JoinAttemptError(format!(
                    "{} is configured for a cluster of {} nodes with {} shards, this node for {} with {}: use the \
                     same cluster.size and cluster.shards on all nodes",
                    other.address, other.size, other.shards, own.size, own.shards
                )));
            }
            if other.versions.oldest != own.versions.oldest {
                return Err(JoinAttemptError(format!(
                    "{} would create a cluster of version {}, this node one of version {}: use the same release on all nodes",
                    other.address, other.versions.oldest, own.versions.oldest
                )));
            }
        }
        handshakes.push(own.clone());
        handshakes.sort_by(|a, b| a.address.peer.cmp(&b.address.peer));
        handshakes.dedup_by(|a, b| a.address.peer == b.address.peer);
        let size = usize::from(own.size);
        if handshakes.len() < size {
            let errors = if errors.is_empty() {
                String::new()
            } else {
                format!(" ({})", errors.join("; "))
            };
            return Err(JoinAttemptError(format!(
                "found {} of {size} nodes{errors}",
                handshakes.len()
            )));
        }
        if handshakes[0].run != self.process_nonce {
            return Err(JoinAttemptError(format!(
                "waiting for {} to create the cluster",
                handshakes[0].address
            )));
        }
        let founder = |(id, handshake): (u64, &Handshake)| {
            let known = KnownNode {
                address: handshake.address.clone(),
                nonce: handshake.run,
                voter: true,
            };
            (NodeId(id), known)
        };
        let founders = (1..)
            .zip(handshakes.iter().take(size))
            .map(founder)
            .collect();
        let cluster = ClusterId::founded(self.process_nonce, fingerprint(&founders));
        let identity = NodeIdentity {
            cluster,
            node: NodeId(1),
            shards: own.shards,
        };
        self.become_member(NodeRecord { identity, founders }).await
    }

    /// Finishes the bootstrap on the founding node: sends the plan to the other founders, starts
    /// the shards' first election, and writes the directory.
    async fn finish_bootstrap(&self) {
        let Some(member) = self
            .member
            .get()
            .filter(|member| !member.founders.is_empty())
        else {
            return;
        };
        let identity = member.replica.identity();
        let nodes = member.founders.clone();
        let plan = BootstrapPlan {
            cluster: identity.cluster,
            shards: identity.shards,
            nodes: nodes.clone(),
        };
        for (_, founder) in nodes.iter().filter(|(id, _)| **id != identity.node) {
            let address = &founder.address.peer;
            // Stop sending the plan once the cluster exists: a node without data at this address is
            // then a replacement, and must not receive the founder's id.
            while self.directory().is_empty()
                && !matches!(
                    self.call_peer(
                        address,
                        &NodeRequest::Found(plan.clone()),
                        HANDSHAKE_TIMEOUT
                    )
                    .await,
                    Ok(NodeResponse::Founding)
                )
            {
                tracing::debug!(address, "founder does not respond; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        let voters = nodes
            .iter()
            .map(|(id, known)| (*id, known.address.clone()))
            .collect();
        while let Err(error) = member.replica.internal().initialize(&voters).await {
            tracing::warn!(%error, "first election failed; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        // A founder that does not respond may be older. The version then rises later.
        let founders = nodes.iter().map(|(id, known)| (*id, known)).collect();
        let version = newest_common_version(self, founders).await;
        let version = version.unwrap_or(Versions::OWN.oldest);
        let change = DirectoryChange::Found { nodes, version };
        while let Err(error) = self.change_directory(change.clone()).await {
            tracing::debug!(%error, "writing the directory failed; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let record = NodeRecord {
            identity,
            founders: BTreeMap::new(),
        };
        if let Err(error) = self.storage.store(&record) {
            tracing::warn!(%error, "saving the finished bootstrap failed; the next start repeats it");
        }
        tracing::info!(cluster = %identity.cluster, "cluster created");
    }

    /// Announces this node's address until the directory contains it.
    async fn announce_address(&self) {
        let Some(member) = self.member.get() else {
            return;
        };
        let node = member.replica.identity().node;
        let address = self.settings.address.clone();
        loop {
            let known = member
                .machine
                .directory()
                .get(node)
                .map(|known| known.address.clone());
            match known {
                // Trust the listed address only if the directory is up to date. The node may have
                // moved away from this address and back, and an outdated directory would show
                // neither move.
                Some(known)
                    if known == address && self.directory_is_fresh(&member.replica).await =>
                {
                    return;
                }
                Some(_) => {
                    let change = DirectoryChange::Move {
                        node,
                        address: address.clone(),
                    };
                    // Failures are retried without limit.
                    if self.offer_to_all_nodes(&member.replica, change).await {
                        return;
                    }
                }
                None if member.machine.directory().was_removed(node) => return,
                None => {}
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Sends a change to every node in the directory, and returns true if the leader among them
    /// applied it. A node at a new address does not know the leader, because the leader still sends
    /// to the old address.
    async fn offer_to_all_nodes(&self, replica: &Replica, change: DirectoryChange) -> bool {
        let shard = DIRECTORY_SHARD;
        let directory = self.directory();
        let mut calls = Vec::new();
        for (node, known) in directory.nodes() {
            let command = HostCommand::Directory(change.clone()).to_bytes();
            calls.push(async move {
                if node == replica.identity().node {
                    return Ok(self.handle_change(replica, shard, &command).await);
                }
                let request = MemberRequest::Change { shard, command };
                self.call_member(&known.address.peer, request, DIRECTORY_TIMEOUT)
                    .await
            });
        }
        let answers = futures_util::future::join_all(calls).await;
        answers
            .iter()
            .any(|answer| matches!(answer, Ok(NodeResponse::Changed(_))))
    }

    async fn directory_is_fresh(&self, replica: &Replica) -> bool {
        replica
            .internal()
            .barrier([ShardId(0)], ReadLevel::Linearizable, DIRECTORY_TIMEOUT)
            .await
            .is_ok()
    }

    /// Returns once this node is removed from the cluster. The process normally keeps running: if
    /// it exited, a service manager would restart it, and it would immediately join as a new node.
    /// It stops only if that restart is wanted, which is the case if the node was removed before it
    /// started, or was replaced by a new node at its address.
    async fn watch_membership(&self) {
        let Some(member) = self.member.get() else {
            return;
        };
        let node = member.replica.identity().node;
        let mut was_member = false;
        loop {
            tokio::time::sleep(MEMBERSHIP_CHECK_INTERVAL).await;
            let handshake = self.handshake();
            was_member |= handshake.led;
            let is_listed = !member.machine.directory().was_removed(node);
            if is_listed && handshake.led {
                continue;
            }
            let Some(by) = self.witness_of_removal(node, handshake).await else {
                continue;
            };
            let removed = format!("{node} was removed from its cluster (reported by {by})");
            let directory = member.machine.directory();
            let is_replaced = directory.nodes().any(|(other, known)| {
                other > node && known.address.peer == self.settings.address.peer
            });
            // `set` cannot fail, because the reason is set only here, and only once.
            if is_replaced {
                let _ = self.removed.set(format!(
                    "{removed}, because a node without data was accepted at its address: start it again to let it \
                     join as a new node"
                ));
            } else if was_member {
                tracing::warn!(%removed, "node is no longer ready");
                self.lifecycle.set_removed(node);
            } else {
                let _ = self.removed.set(format!(
                    "{removed} before it started: start it again to let it join as a new node"
                ));
            }
            return;
        }
    }

    /// Returns the name of a peer that confirms that this node has left all shards. The node's own
    /// log cannot show this: the shards stop replicating to it, and it may have been removed while
    /// it was down.
    async fn witness_of_removal(&self, node: NodeId, handshake: Handshake) -> Option<String> {
        if let Some(address) = self.exchange_handshakes(handshake).await.removed_by {
            return Some(address);
        }
        // Fall back to the directory, because `cluster.peers` may list none of the remaining
        // members.
        if !self.directory().was_removed(node) {
            return None;
        }
        let progress = commands::progress(self, MemberCommand::Remove(node)).await;
        (progress == Ok(CommandProgress::Complete)).then(|| "another member".to_owned())
    }

    pub(in crate::cluster) fn handle_hello(&self, other: &Handshake) -> NodeResponse {
        // Refuse new nodes while this node is leaving the cluster, so that they neither wait for it
        // to accept them nor count it as a founder.
        if other.member.is_none() && readiness::is_departing(self) {
            return NodeResponse::Refused(NotReady::Stopping.to_string());
        }
        if let (Some(member), Some((cluster, node))) = (self.member.get(), other.member)
            && cluster == member.replica.identity().cluster
            // Answer `Removed` only once no shard needs the other node's vote, because that node
            // then discards its data.
            && reconcile::has_left(&member.replica, &member.machine.directory(), node)
        {
            return NodeResponse::Removed;
        }
        let own = self.handshake();
        former_members::stop_if_replaced(self, &own, other);
        NodeResponse::Hello(own)
    }

    pub(in crate::cluster) async fn accept_plan(&self, plan: &BootstrapPlan) -> NodeResponse {
        if let Some(replica) = self.replica() {
            let ours = replica.identity().cluster;
            return if ours == plan.cluster {
                NodeResponse::Founding
            } else {
                NodeResponse::Refused(format!("this node belongs to cluster {ours} already"))
            };
        }
        let _joining = match readiness::begin_join(self) {
            Ok(guard) => guard,
            Err(reason) => return NodeResponse::Refused(reason.to_string()),
        };
        let own = &self.settings.address.peer;
        let Some((node, _)) = plan
            .nodes
            .iter()
            .find(|(_, known)| known.address.peer == *own)
        else {
            return NodeResponse::Refused(format!("the bootstrap plan does not contain {own}"));
        };
        let identity = NodeIdentity {
            cluster: plan.cluster,
            node: *node,
            shards: plan.shards,
        };
        match self
            .become_member(NodeRecord {
                identity,
                founders: BTreeMap::new(),
            })
            .await
        {
            Ok(()) => NodeResponse::Founding,
            Err(error) => NodeResponse::Refused(error.0),
        }
    }

    /// Checks that the requesting process still wants to join. A delayed request may come from a
    /// process that exited, or that became a member through the bootstrap plan. Accepting it would
    /// remove the node that is now at this address.
    async fn check_still_joining(&self, address: &NodeAddress, nonce: u64) -> Result<(), String> {
        let peer = &address.peer;
        match self
            .call_peer(
                peer,
                &NodeRequest::Hello(self.handshake()),
                HANDSHAKE_TIMEOUT,
            )
            .await
        {
            Ok(NodeResponse::Hello(other)) if other.run != nonce => {
                Err(format!("another process runs at {peer}"))
            }
            Ok(NodeResponse::Hello(Handshake {
                member: Some((cluster, node)),
                ..
            })) => Err(format!("{peer} is already {node} of cluster {cluster}")),
            // Let the node join even if it is unreachable from here, because other nodes may be
            // able to reach it.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    pub(in crate::cluster) async fn accept_join(
        &self,
        address: NodeAddress,
        nonce: u64,
        versions: Versions,
    ) -> NodeResponse {
        let Some(replica) = self.replica() else {
            return NodeResponse::Refused("this node has not joined a cluster yet".into());
        };
        let NodeIdentity {
            cluster, shards, ..
        } = replica.identity();
        let _accepting = match readiness::begin_join(self) {
            Ok(guard) => guard,
            Err(reason) => return NodeResponse::Refused(reason.to_string()),
        };
        if self.directory().is_empty() {
            return NodeResponse::Refused("the cluster is still being created; retry later".into());
        }
        // Refuse the join unless there is a quorum. Otherwise the join's log entry would be
        // committed only when the missing voters return. If one of them returned with its data at
        // the joining node's address, the entry would remove that voter. For the same reason, the
        // request must not wait for a quorum.
        if !self.is_up_to_date() || !self.directory_is_fresh(replica).await {
            return NodeResponse::Refused(
                "the cluster has no quorum; start the voters that are down with their data, or see `kvindex cluster \
                 recover --help` if it is lost"
                    .into(),
            );
        }
        if let Err(reason) = self.check_still_joining(&address, nonce).await {
            return NodeResponse::Refused(reason);
        }
        let change = DirectoryChange::Join {
            address,
            nonce,
            size: self.settings.size,
            versions,
        };
        match self.change_directory(change).await {
            Ok(DirectoryAnswer::Joined(node)) => NodeResponse::Joined {
                cluster,
                node,
                shards,
            },
            Ok(DirectoryAnswer::Incompatible(error)) => NodeResponse::Refused(error.to_string()),
            Ok(other) => NodeResponse::Refused(format!("{other:?}")),
            Err(error @ ClusterError::UnknownOutcome { .. }) => {
                NodeResponse::Unsure(error.to_string())
            }
            Err(error) => NodeResponse::Refused(error.to_string()),
        }
    }
}

/// Hashes the founders' nonces, to distinguish this bootstrap from others that the same process may
/// start.
fn fingerprint(founders: &BTreeMap<NodeId, KnownNode>) -> u64 {
    let nonces: Vec<u8> = founders
        .values()
        .flat_map(|known| known.nonce.to_le_bytes())
        .collect();
    xxhash_rust::xxh3::xxh3_64(&nonces)
}
