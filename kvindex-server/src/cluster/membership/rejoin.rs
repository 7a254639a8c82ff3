//! Rejoining with the data of an earlier run.
//!
//! A node discards its data only if a running cluster can restore it. Damaged data therefore stays
//! in place until the node's own cluster accepts it under a new id, which requires a majority of
//! the other nodes. Otherwise the start fails.
//!
//! That admission is a log entry, so it proves that a majority runs without this node. A peer's
//! report of leaders would not: it can be seconds old, and count on the damaged node. If damaged
//! data were simply moved aside, a single node would start empty and look healthy, and three
//! damaged nodes would found an empty cluster. For the same reason, `node.json` is replaced, never
//! removed. Always waiting for an operator would be simpler, but each damaged disk would then need
//! a person, although the cluster has the data.
//!
//! A data directory that vanishes from a running node counts as a disk that hangs: writes wait, and
//! the node is not ready and hands its shards over. The process does not exit, because a service
//! manager would restart it with an empty directory, and nothing would show the loss. A node that
//! starts with an empty directory cannot know that it had data, for example if its volume is not
//! mounted.

use std::time::Duration;
use tokio::time::{Instant, sleep};

use kvindex_core::replication::{ClusterId, NodeIdentity};

use crate::cluster::peers::messages::Handshake;
use crate::cluster::state::storage::StorageError;
use crate::cluster::{Cluster, JoinError};

/// How long a node with damaged data tries to join as a new node. The other nodes may have to elect
/// leaders first.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between two join requests.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// Rejoins under the stored identity, unless another process uses it or the cluster has removed the
/// node.
pub(crate) async fn rejoin_if_known(cluster: &Cluster) -> Result<(), JoinError> {
    let Some(record) = cluster.storage.load().map_err(StorageError::from)? else {
        return Ok(());
    };
    let NodeIdentity {
        cluster: ours,
        node,
        shards,
    } = record.identity;
    let me = Some((ours, node));
    let replies = cluster
        .exchange_handshakes(Handshake {
            member: me,
            shards,
            ..cluster.handshake()
        })
        .await;
    if let Some(replaced) = cluster.replaced.get() {
        return Err(replaced.clone().into());
    }
    if let Some((address, _)) = replies
        .handshakes
        .values()
        .find(|(_, handshake)| handshake.member == me)
    {
        return Err(JoinError::DuplicateNode {
            node,
            address: address.clone(),
        });
    }
    replies.check_cluster_version(ours)?;
    if let Some(reported_by) = replies.removed_by {
        tracing::warn!(%node, reported_by, "removed from cluster; joining as a new node");
        return Ok(());
    }
    let clusters = replies
        .handshakes
        .values()
        .filter_map(|(at, handshake)| Some((at, handshake.member?.0)));
    let (own, others): (Vec<_>, Vec<_>) = clusters.partition(|(_, id)| *id == ours);
    if let (true, Some((address, theirs))) = (own.is_empty(), others.first()) {
        return Err(JoinError::OtherCluster {
            ours,
            theirs: *theirs,
            address: (*address).clone(),
        });
    }
    if let Some(damage) = cluster.storage.known_damage() {
        return replace_damaged_data(cluster, ours, damage).await;
    }
    let started = {
        let _guard = cluster.join_lock.lock().await;
        let load = cluster.start_shards(&record);
        cluster.lifecycle.while_loading(load).await
    };
    match started {
        Err(error) if error.is_damage() => {
            // Discard the partly loaded index: snapshots of some shards may already be loaded.
            let node = &cluster.node;
            node.state().remove_all_workers(&mut node.observer());
            replace_damaged_data(cluster, ours, error.to_string()).await
        }
        result => result,
    }
}

/// Joins the cluster `ours` as a new node, which then receives all data from the others.
async fn replace_damaged_data(
    cluster: &Cluster,
    ours: ClusterId,
    damage: String,
) -> Result<(), JoinError> {
    let settings = &cluster.settings;
    let has_peers = settings
        .peers
        .iter()
        .any(|peer| *peer != settings.address.peer);
    if settings.is_alone() || !has_peers {
        return Err(JoinError::DamagedAlone { damage });
    }
    tracing::error!(
        damage,
        "stored data is damaged; asking the cluster to replace it"
    );
    let deadline = Instant::now() + REJOIN_TIMEOUT;
    loop {
        let is_last_attempt = Instant::now() >= deadline;
        match request_new_id(cluster, ours).await {
            Ok(()) => return Ok(()),
            Err(reason) if is_last_attempt => {
                return Err(JoinError::DamagedWithoutCluster { damage, reason });
            }
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

/// Requests a new id from a member that has a leader in every shard. On failure, returns the
/// reason.
async fn request_new_id(cluster: &Cluster, ours: ClusterId) -> Result<(), String> {
    let replies = cluster.exchange_handshakes(cluster.handshake()).await;
    let running = replies.handshakes.values().find(|(_, handshake)| {
        handshake.led && handshake.member.is_some_and(|(theirs, _)| theirs == ours)
    });
    match running {
        Some((address, _)) => cluster
            .join(address)
            .await
            .map_err(|error| error.to_string()),
        None => Err("no node in cluster.peers has a leader for every shard".into()),
    }
}
