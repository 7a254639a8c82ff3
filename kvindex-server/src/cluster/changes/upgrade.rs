//! Raises the cluster's version, which selects the formats and rules that all nodes use, to the
//! newest one that all members support.
//!
//! The leader of shard 0 asks every member which versions it supports, and only the answers of
//! running processes count. A member that is down may restart with an older binary, so it blocks
//! the upgrade until it responds or is removed.
//!
//! The version never decreases, so a node can be rolled back only until the last one is upgraded.
//! An operator's command to raise it, as in Kafka, would allow a later rollback, but can be
//! forgotten, and a cache can be rebuilt instead. The members' versions are not kept in the
//! directory, because a node that is down for its rollback would still count as upgraded.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kvindex_core::internal::Version;
use kvindex_core::internal::replication::Versions;
use kvindex_core::replication::{NodeId, Role};

use crate::cluster::Cluster;
use kvindex_state::DIRECTORY_SHARD;
use kvindex_state::{DirectoryChange, KnownNode};

/// Interval between two checks for a possible upgrade.
const PERIOD: Duration = Duration::from_secs(1);

/// Raises the version for as long as the node runs. Sends nothing while the cluster has this node's
/// newest version.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    cluster.until_joined().await;
    let Some(replica) = cluster.replica() else {
        return;
    };
    loop {
        tokio::time::sleep(PERIOD).await;
        let leads = replica
            .shard_status(DIRECTORY_SHARD)
            .is_some_and(|status| status.role == Role::Leader);
        if leads
            && replica.internal().version() < Versions::OWN.newest
            && let Some(change) = possible_upgrade(&cluster).await
            && let Err(error) = cluster.change_directory(change).await
        {
            tracing::debug!(%error, "raising the cluster version failed; retrying");
        }
    }
}

/// Returns an upgrade to the newest version that all members support, if they all respond and that
/// version is newer than the current one.
async fn possible_upgrade(cluster: &Cluster) -> Option<DirectoryChange> {
    let directory = cluster.directory();
    let version = newest_common_version(cluster, directory.nodes().collect()).await?;
    let nodes = directory.nodes().map(|(node, _)| node).collect();
    (Some(version) > directory.version()).then_some(DirectoryChange::Upgrade { version, nodes })
}

/// Returns the newest version that all of `nodes` support; `None` if one does not respond.
pub(crate) async fn newest_common_version(
    cluster: &Cluster,
    nodes: Vec<(NodeId, &KnownNode)>,
) -> Option<Version> {
    let mut questions = Vec::new();
    for (node, known) in nodes {
        questions.push(cluster.fetch_handshake(node, &known.address.peer));
    }
    let handshakes = join_all(questions).await.into_iter();
    let newest = handshakes.map(|handshake| Some(handshake?.versions.newest));
    // `None` is less than any version.
    newest.min().flatten()
}
