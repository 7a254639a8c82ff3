//! Rejoining with the data of an earlier run. If this data is not reliable, the node joins as a new one.

use std::time::Duration;
use tokio::time::Instant;

use kvindex_core::replication::{Identity, StartError};

use super::bootstrap::PAUSE;
use super::messages::Greeting;
use super::{Cluster, JoinError, StorageError};

/// How long a node whose log may lack its end looks for a cluster that continued without it.
const DOUBT: Duration = Duration::from_secs(5);

impl Cluster {
    /// Rejoins under the stored identity, unless another process uses it or the cluster has removed the node.
    pub(super) async fn return_if_known(&self) -> Result<(), JoinError> {
        let Some(record) = self.home.load().map_err(StorageError::from)? else { return Ok(()) };
        let Identity { cluster: ours, node, shards } = record.identity;
        if !self.home.has_log() {
            let aside = self.home.put_aside()?;
            tracing::warn!(%node, aside, "log is missing; moved the remaining data aside, joining as a new node");
            return Ok(());
        }
        let me = Some((ours, node));
        let heard = self.greet(Greeting { member: me, shards, ..self.greeting() }).await;
        if let Some((address, _)) = heard.greetings.values().find(|(_, greeting)| greeting.member == me) {
            return Err(JoinError::Twice { node, address: address.clone() });
        }
        if let Some(reported_by) = heard.removed_by {
            let aside = self.home.put_aside()?;
            tracing::warn!(%node, reported_by, aside, "removed from cluster; moved data aside, joining as a new node");
            return Ok(());
        }
        let clusters = heard.greetings.values().filter_map(|(at, greeting)| Some((at, greeting.member?.0)));
        let (own, others): (Vec<_>, Vec<_>) = clusters.partition(|(_, cluster)| *cluster == ours);
        if let (true, Some((address, theirs))) = (own.is_empty(), others.first()) {
            return Err(JoinError::OtherCluster { ours, theirs: *theirs, address: (*address).clone() });
        }
        let _one_at_a_time = self.forming.lock().await;
        match self.enter(&record).await {
            Err(error) if error.is_damage() => self.begin_anew(&error),
            entered => entered,
        }
    }

    /// Returns true if the node may continue with a log that may have lost its end in a power failure. If the cluster
    /// continued meanwhile, the node must join as a new one, because it may have lost votes and acknowledged entries.
    /// If no shard has a leader, as after a power failure of all nodes, the remaining log is the best copy.
    pub(super) async fn goes_on_without_tail(&self, identity: Identity) -> bool {
        let Identity { cluster, node, shards } = identity;
        let until = Instant::now() + DOUBT;
        loop {
            let heard =
                self.greet(Greeting { member: Some((cluster, node)), shards, ..self.greeting() }).await;
            let went_on = |(_, other): &(String, Greeting)| {
                other.led && other.member.is_some_and(|(theirs, _)| theirs == cluster)
            };
            if heard.greetings.values().any(went_on) {
                return false;
            }
            let alone = heard.greetings.is_empty() && heard.silent.is_empty();
            if alone || Instant::now() >= until {
                return true;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Moves damaged data aside. The node then joins as a new one and receives all data from the others.
    fn begin_anew(&self, error: &JoinError) -> Result<(), JoinError> {
        // Snapshots of some shards may already be loaded.
        self.node.forget_all().map_err(StartError::Other)?;
        let aside = self.home.put_aside()?;
        tracing::error!(%error, aside, "moved damaged data aside, joining as a new node");
        Ok(())
    }
}
