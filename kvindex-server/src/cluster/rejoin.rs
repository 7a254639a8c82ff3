//! Rejoining with the data of an earlier run. If this data is not reliable, the node joins as a new one.

use kvindex_core::replication::NodeIdentity;

use super::messages::Greeting;
use super::{Cluster, JoinError, StorageError};

/// Rejoins under the stored identity, unless another process uses it or the cluster has removed the node.
pub(super) async fn rejoin_if_known(cluster: &Cluster) -> Result<(), JoinError> {
    let Some(record) = cluster.storage.load().map_err(StorageError::from)? else {
        return Ok(());
    };
    let NodeIdentity {
        cluster: ours,
        node,
        shards,
    } = record.identity;
    if !cluster.storage.has_log() {
        let aside = cluster.storage.move_aside()?;
        tracing::warn!(%node, aside, "log is missing; moved the remaining data aside, joining as a new node");
        return Ok(());
    }
    let me = Some((ours, node));
    let replies = cluster
        .greet(Greeting {
            member: me,
            shards,
            ..cluster.greeting()
        })
        .await;
    if let Some(replaced) = cluster.replaced.get() {
        return Err(replaced.clone().into());
    }
    if let Some((address, _)) = replies
        .greetings
        .values()
        .find(|(_, greeting)| greeting.member == me)
    {
        return Err(JoinError::DuplicateNode {
            node,
            address: address.clone(),
        });
    }
    replies.check_version_of(ours)?;
    if let Some(reported_by) = replies.removed_by {
        let aside = cluster.storage.move_aside()?;
        tracing::warn!(%node, reported_by, aside, "removed from cluster; moved data aside, joining as a new node");
        return Ok(());
    }
    let clusters = replies
        .greetings
        .values()
        .filter_map(|(at, greeting)| Some((at, greeting.member?.0)));
    let (own, others): (Vec<_>, Vec<_>) = clusters.partition(|(_, id)| *id == ours);
    if let (true, Some((address, theirs))) = (own.is_empty(), others.first()) {
        return Err(JoinError::OtherCluster {
            ours,
            theirs: *theirs,
            address: (*address).clone(),
        });
    }
    let _guard = cluster.join_lock.lock().await;
    match cluster.start_shards(&record).await {
        Err(error) if error.is_damage() => reset_after_damage(cluster, &error),
        result => result,
    }
}

/// Moves damaged data aside. The node then joins as a new one and receives all data from the others.
fn reset_after_damage(cluster: &Cluster, error: &JoinError) -> Result<(), JoinError> {
    // Snapshots of some shards may already be loaded.
    cluster.node.remove_all_workers();
    let aside = cluster.storage.move_aside()?;
    tracing::error!(%error, aside, "moved damaged data aside, joining as a new node");
    Ok(())
}
