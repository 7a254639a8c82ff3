//! Cluster administration. Every node accepts these calls and forwards changes to the responsible
//! leader.

use kvindex_proto::v1;
use kvindex_proto::v1::cluster_service_client::ClusterServiceClient;

use crate::calls::{CallForm, RetryRule};
use crate::client::Client;
use crate::error::CallError;

/// Whether a cluster's status contains a digest of each shard's part of the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Digests {
    /// No digests.
    Skip,
    /// The node computes them, which reads the whole index.
    Compute,
}

impl Client {
    /// Returns the nodes and shards of the cluster, as seen by one node.
    ///
    /// ```no_run
    /// use kvindex_client::{CallError, Client, Digests};
    ///
    /// # async fn look(client: Client) -> Result<(), CallError> {
    /// let status = client.cluster_status(Digests::Skip).await?;
    /// let led = status.shards.iter().filter(|shard| shard.leader == status.node_id).count();
    /// println!("node {} leads {led} of {} shards", status.node_id, status.shards.len());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable, or the node does not answer in time.
    pub async fn cluster_status(
        &self,
        digests: Digests,
    ) -> Result<v1::ClusterStatusResponse, CallError> {
        self.status(v1::ClusterStatusRequest {
            digests: digests == Digests::Compute,
            probe: false,
        })
        .await
    }

    pub(crate) async fn status(
        &self,
        request: v1::ClusterStatusRequest,
    ) -> Result<v1::ClusterStatusResponse, CallError> {
        let call = |channel| async move {
            ClusterServiceClient::new(channel)
                .cluster_status(request)
                .await
        };
        self.admin(RetryRule::Always, call).await
    }

    /// Removes a node permanently. Its id is never reused. Returns when the node has left all
    /// shards, so that it can be stopped at once. The call may take 30 s longer than other admin
    /// calls; repeating it waits again.
    ///
    /// ```no_run
    /// use kvindex_client::{CallError, Client};
    ///
    /// # async fn shrink(client: Client) -> Result<(), CallError> {
    /// // Fails if too few of the remaining nodes respond for the cluster to keep working.
    /// client.remove_node(3).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable, the contacted node does not answer in time, there is no leader, or
    /// the removal is rejected: node `node_id` never existed, it is the last voter, or too few of
    /// the remaining voters respond. Also if the removal is accepted but not complete in time; node
    /// `node_id` must then keep running.
    pub async fn remove_node(&self, node_id: u64) -> Result<(), CallError> {
        let request = v1::RemoveNodeRequest { node_id };
        let call = |channel| async move {
            ClusterServiceClient::new(channel)
                .remove_node(request)
                .await
        };
        // Retry only unsent calls. A retry on another node would use up the timeout, and hide which
        // changes are still pending.
        self.admin_at(RetryRule::IfUnsent, CallForm::MemberChange, call)
            .await
            .map(|_| ())
    }

    /// Makes a learner a voter. A learner replicates the log and answers queries, but does not
    /// vote. Returns when the change is complete in all shards, like [`Client::remove_node`].
    /// Repeating the call succeeds.
    ///
    /// ```no_run
    /// use kvindex_client::{CallError, Client};
    ///
    /// # async fn grow(client: Client) -> Result<(), CallError> {
    /// client.promote_node(4).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable, the contacted node does not answer in time, there is no leader, or
    /// the change is rejected: node `node_id` does not exist, or too few nodes respond. Also if the
    /// change is not complete in time.
    pub async fn promote_node(&self, node_id: u64) -> Result<(), CallError> {
        self.set_voter(v1::SetVoterRequest {
            node_id,
            voter: true,
        })
        .await
    }

    /// Makes a voter a learner. Returns when the change is complete in all shards. Repeating the
    /// call succeeds.
    ///
    /// # Errors
    /// As for [`Client::promote_node`], and if the node is the last voter.
    pub async fn demote_node(&self, node_id: u64) -> Result<(), CallError> {
        self.set_voter(v1::SetVoterRequest {
            node_id,
            voter: false,
        })
        .await
    }

    async fn set_voter(&self, request: v1::SetVoterRequest) -> Result<(), CallError> {
        let call =
            |channel| async move { ClusterServiceClient::new(channel).set_voter(request).await };
        self.admin_at(RetryRule::IfUnsent, CallForm::MemberChange, call)
            .await
            .map(|_| ())
    }

    /// Transfers the leadership of a shard to another node. The new leader takes over once its log
    /// is complete; [`Client::cluster_status`] shows when.
    ///
    /// ```no_run
    /// use kvindex_client::{CallError, Client};
    ///
    /// # async fn relieve(client: Client) -> Result<(), CallError> {
    /// client.transfer_leadership(0, 2).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If no node is reachable, the contacted node does not answer in time, the shard has no
    /// leader, or node `node_id` is not a voter of the shard.
    pub async fn transfer_leadership(&self, shard: u32, node_id: u64) -> Result<(), CallError> {
        let request = v1::TransferLeadershipRequest { shard, node_id };
        let call = |channel| async move {
            ClusterServiceClient::new(channel)
                .transfer_leadership(request)
                .await
        };
        self.admin(RetryRule::Always, call).await.map(|_| ())
    }
}
