//! Prevents concurrent worker changes from jointly exceeding the event stream limits.
//!
//! Workers are in different shards, so no log orders their registrations. A node therefore first
//! claims (reserves) a worker's new streams at the leader of shard 0, which counts the open claims
//! in memory. After the change, the node releases its claim. The leader keeps a claim until it has
//! applied the change, or until the change's time limit has passed.
//!
//! The limits can still be exceeded in two cases: if that leader does not respond, a node checks
//! its claim locally, and a new leader does not know the earlier claims. Even then, no node
//! subscribes to more streams than it has file descriptors for.
//!
//! Counting the streams in shard 0's log would be exact. But a registration would then be two
//! entries in two logs, and a crash between them would need a repair.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

use kvindex_core::internal::replication::ReadLevel;
use kvindex_core::replication::Role;
use kvindex_engines::workers::WorkerDefinition;

use super::forwarding::{ClusterError, WorkerError};
use crate::cluster::Cluster;
use crate::cluster::peers::messages::{MemberRequest, NodeResponse};
use crate::node::{ChangeAnswer, RegisterError, StreamClaim, StreamLimitError};
use kvindex_state::DIRECTORY_SHARD;

/// Time limit for a call to the leader of shard 0.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the leader waits to catch up with changes in other shards.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);

/// The claims that this node has granted.
#[derive(Debug, Default)]
pub(crate) struct OpenClaims(Mutex<ClaimTable>);

#[derive(Debug, Default)]
struct ClaimTable {
    last_ticket: u64,
    by_ticket: BTreeMap<u64, GrantedClaim>,
}

#[derive(Debug)]
struct GrantedClaim {
    claim: StreamClaim,
    expires_at: Instant,
}

/// A granted claim, and the node that counts it.
enum ClaimTicket {
    Local(u64),
    Remote { address: String, ticket: u64 },
}

/// A claim for the streams of a worker that is being changed. A claim that is dropped without being
/// released remains until it expires.
#[must_use]
pub(super) struct HeldClaim(Option<ClaimTicket>);

impl HeldClaim {
    /// Claims the streams that `definition` adds to its worker.
    ///
    /// # Errors
    /// Returns an error if the added streams exceed a limit.
    pub(super) async fn acquire(
        cluster: &Cluster,
        definition: &WorkerDefinition,
    ) -> Result<Self, WorkerError> {
        let claim = cluster.node.stream_budget().claim_for(definition);
        if !cluster.node.adds_streams(&claim) {
            return Ok(Self(None));
        }
        let ticket = request_ticket(cluster, claim)
            .await
            .map_err(RegisterError::from)?;
        Ok(Self(Some(ticket)))
    }

    /// Releases the claim, unless the change has an unknown outcome and may still be applied.
    pub(crate) async fn release(
        self,
        cluster: &Cluster,
        result: &Result<ChangeAnswer, ClusterError>,
    ) {
        if matches!(result, Err(ClusterError::UnknownOutcome { .. })) {
            return;
        }
        match self.0 {
            None => {}
            Some(ClaimTicket::Local(ticket)) => release(cluster, ticket).await,
            Some(ClaimTicket::Remote { address, ticket }) => {
                let request = MemberRequest::ReleaseStreams { ticket };
                // If the call fails, the claim expires by itself.
                let _ = cluster.call_member(&address, request, CALL_TIMEOUT).await;
            }
        }
    }
}

async fn request_ticket(
    cluster: &Cluster,
    claim: StreamClaim,
) -> Result<ClaimTicket, StreamLimitError> {
    if let Some(address) = remote_leader(cluster) {
        let request = MemberRequest::ClaimStreams(claim.clone());
        match cluster.call_member(&address, request, CALL_TIMEOUT).await {
            Ok(NodeResponse::StreamsClaimed(granted)) => {
                return granted.map(|ticket| ClaimTicket::Remote { address, ticket });
            }
            other => {
                let error = other.map_or_else(|error| error.to_string(), NodeResponse::into_reason);
                tracing::warn!(worker = %claim.worker, error, "claiming streams at the leader failed; checking their limits locally");
            }
        }
    }
    grant(cluster, &claim).await.map(ClaimTicket::Local)
}

/// Returns the address of the leader of shard 0, if that is another node and may respond.
fn remote_leader(cluster: &Cluster) -> Option<String> {
    let status = cluster.replica()?.shard_status(DIRECTORY_SHARD)?;
    if status.role == Role::Leader {
        return None;
    }
    let address = &status.members.get(&status.leader?)?.address.peer;
    cluster
        .transport
        .allows_call(address)
        .then(|| address.clone())
}

/// Grants a claim on this node, and returns its ticket.
pub(crate) async fn grant(cluster: &Cluster, claim: &StreamClaim) -> Result<u64, StreamLimitError> {
    if let Ok(ticket) = try_grant(cluster, claim) {
        return Ok(ticket);
    }
    // Catch up with the logs and retry: this node may not have applied an acknowledged worker
    // removal that frees streams.
    let _ = cluster
        .barrier(ReadLevel::Linearizable, BARRIER_TIMEOUT)
        .await;
    try_grant(cluster, claim)
}

fn try_grant(cluster: &Cluster, claim: &StreamClaim) -> Result<u64, StreamLimitError> {
    let now = Instant::now();
    let mut table = cluster.claims.0.lock();
    table
        .by_ticket
        .retain(|_, granted| granted.expires_at > now);
    let pending = table.by_ticket.values().map(|granted| &granted.claim);
    cluster.node.check_stream_limits(claim, pending)?;
    table.last_ticket += 1;
    let ticket = table.last_ticket;
    let granted = GrantedClaim {
        claim: claim.clone(),
        // Allow twice the timeout, because a change that is forwarded to its shard's leader may
        // take that long.
        expires_at: now + 2 * cluster.settings.change_timeout,
    };
    table.by_ticket.insert(ticket, granted);
    Ok(ticket)
}

/// Releases a claim that this node granted, once this node has applied the worker change.
pub(crate) async fn release(cluster: &Cluster, ticket: u64) {
    let worker = {
        let table = cluster.claims.0.lock();
        let granted = table.by_ticket.get(&ticket);
        granted.map(|granted| granted.claim.worker.clone())
    };
    if let Some(worker) = worker
        && cluster
            .worker_barrier(&worker, BARRIER_TIMEOUT)
            .await
            .is_ok()
    {
        cluster.claims.0.lock().by_ticket.remove(&ticket);
    }
}
