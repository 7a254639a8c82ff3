//! Sends a shard's requests to its replicas on other nodes.

use futures_util::FutureExt;
use futures_util::future::{Either, select};
use openraft::EntryPayload;
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory, v2::RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::acked_entries::AckedEntries;
use crate::replication::freshness::agreement::{Agreement, Standing};
use crate::replication::freshness::lags::LeaderLease;
use crate::replication::ids::{NodeAddress, NodeId};
use crate::replication::protocol::envelope::{Envelope, ReplyError, ShardSender, decode_response};
use crate::replication::protocol::transport::{Transport, TransportError};
use crate::replication::protocol::wire::{Ballot, Request, Response};
use crate::replication::raft::{EncodedCommands, LogEntry, LogId, Raft, Vote};
use crate::replication::snapshot::{ShardSnapshot, SnapshotFile, Snapshots};

/// Size of a snapshot part, in bytes.
pub(super) const SNAPSHOT_PART: u64 = 1 << 20;

/// Base timeout of a non-empty append, in heartbeat intervals; the transfer time is added to it.
/// The follower responds only after it flushes its disk, so with a shorter timeout the leader would
/// resend the same entries forever.
const FLUSH_HEARTBEATS: u32 = 10;

/// Timeout of an empty append, in heartbeat intervals. A node gives a vote the same time, so a voter
/// that can win an election can also renew its lease. A longer timeout would delay the next
/// heartbeat.
const RESPONSE_HEARTBEATS: u32 = 2;

/// Returns the timeout for an append with `bytes` bytes of entries. Assumes a transfer rate of at
/// least 1 MB/s.
fn append_timeout(heartbeat: Duration, bytes: usize) -> Duration {
    match bytes {
        0 => heartbeat * RESPONSE_HEARTBEATS,
        _ => heartbeat * FLUSH_HEARTBEATS + Duration::from_micros(bytes as u64),
    }
}

/// Returns the timeout for the snapshot part that ends at byte `end` of `total`. The follower
/// installs the snapshot before it acknowledges the last part. Assumes an install rate of at least
/// 1 MB/s, a tenth of the rate on a slow core.
fn snapshot_part_timeout(for_sending: Duration, end: u64, total: u64) -> Duration {
    if end < total {
        for_sending
    } else {
        for_sending + Duration::from_micros(total)
    }
}

fn payload_bytes(entry: &LogEntry) -> usize {
    if let EntryPayload::Normal(EncodedCommands(bytes)) = &entry.payload {
        bytes.len().max(1)
    } else {
        1
    }
}

/// Creates connections from a shard to its replicas on other nodes.
#[derive(Debug, Clone)]
pub(crate) struct Network {
    pub(crate) sender: ShardSender,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) transfers: Arc<AtomicU64>,
    pub(crate) lease: LeaderLease,
    acked_entries: AckedEntries,
    standing: Arc<Standing>,
    snapshots: Arc<Snapshots>,
}

impl Network {
    pub(crate) fn new(
        sender: ShardSender,
        transport: Arc<dyn Transport>,
        standing: Arc<Standing>,
        snapshots: Arc<Snapshots>,
    ) -> Self {
        Self {
            sender,
            transport,
            transfers: Arc::default(),
            lease: LeaderLease::default(),
            acked_entries: AckedEntries::default(),
            standing,
            snapshots,
        }
    }

    pub(crate) fn link_to(&self, target: NodeId, address: &NodeAddress) -> PeerLink {
        PeerLink {
            network: self.clone(),
            target,
            address: address.peer.clone(),
        }
    }
}

/// Why a call to another node returned no usable response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error(transparent)]
    Reply(#[from] ReplyError),
    #[error("unexpected kind of response")]
    UnexpectedResponse,
    #[error("{0}")]
    Failed(String),
    #[error(
        "its log lacks entries that it acknowledged, up to {0}; the node must rejoin with a new id"
    )]
    LogLoss(LogId),
    #[error("the replica differs from the others, and must copy the shard first")]
    Diverged,
    #[error("no quorum responds in time; pausing appends so that another leader can be elected")]
    NoQuorum,
}

/// Connection to the replica of a shard on another node.
#[derive(Debug, Clone)]
pub(crate) struct PeerLink {
    network: Network,
    target: NodeId,
    /// Address of the node. openraft creates a new connection if it changes.
    address: String,
}

impl PeerLink {
    pub(crate) async fn call(
        &self,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, CallError> {
        let envelope = Envelope::Shard {
            sender: self.network.sender,
            to: self.target,
        };
        let bytes = envelope.encode_request(request);
        let answer = self
            .network
            .transport
            .call(&self.address, bytes, timeout)
            .await?;
        Ok(decode_response(&answer)?)
    }

    async fn rpc<T>(
        &self,
        request: &Request,
        kind: RPCTypes,
        timeout: Duration,
        read: impl FnOnce(Response) -> Option<T>,
    ) -> Result<T, RPCError<Raft>> {
        let answer = self.call(request, timeout).await;
        let answer = answer.and_then(|response| match response {
            Response::Failed(reason) => Err(CallError::Failed(reason)),
            response => read(response).ok_or(CallError::UnexpectedResponse),
        });
        match answer {
            Ok(answer) => Ok(answer),
            Err(CallError::Transport(TransportError::Timeout { .. })) => {
                Err(RPCError::Timeout(Timeout {
                    action: kind,
                    id: self.network.sender.from,
                    target: self.target,
                    timeout,
                }))
            }
            Err(error) => Err(RPCError::Unreachable(Unreachable::new(&error))),
        }
    }

    /// Notifies a follower that its log lacks entries that it had acknowledged. Returns
    /// `Unreachable` for openraft, which treats the follower's actual response, a conflict at an
    /// acknowledged entry, as impossible.
    async fn report_log_loss(&self, acked: LogId, timeout: Duration) -> RPCError<Raft> {
        let notified = self
            .call(&Request::LogLoss { had: acked.into() }, timeout)
            .await
            .is_ok();
        let error = CallError::LogLoss(acked);
        let shard = self.network.sender.shard;
        tracing::error!(%shard, node = %self.target, %error, notified, "follower lost acknowledged entries");
        RPCError::Unreachable(Unreachable::new(&error))
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        file: &dyn SnapshotFile,
        timeout: Duration,
    ) -> Result<Vote, CallError> {
        let transfer = self.network.transfers.fetch_add(1, Ordering::Relaxed);
        let total = file.size();
        let mut offset = 0;
        loop {
            if self.network.standing.agreement() == Agreement::Diverged {
                return Err(CallError::Diverged);
            }
            let end = (offset + SNAPSHOT_PART).min(total);
            let part = file.read(offset, (end - offset) as usize).await;
            let part = part.map_err(|error| CallError::Failed(error.to_string()))?;
            let request = Request::Snapshot {
                vote: (&vote).into(),
                transfer,
                offset,
                total,
                part,
            };
            let timeout = snapshot_part_timeout(timeout, end, total);
            match self.call(&request, timeout).await? {
                Response::SnapshotTaken(None) if end < total => offset = end,
                Response::SnapshotTaken(Some(vote)) => return Ok(vote.into()),
                Response::Failed(reason) => return Err(CallError::Failed(reason)),
                // The receiver restarted, or another transfer replaced this one. openraft retries
                // later.
                _ => return Err(CallError::UnexpectedResponse),
            }
        }
    }
}

impl RaftNetworkFactory<Raft> for Network {
    type Network = PeerLink;

    async fn new_client(&mut self, target: NodeId, node: &NodeAddress) -> PeerLink {
        self.link_to(target, node)
    }
}

impl RaftNetworkV2<Raft> for PeerLink {
    type SnapshotData = Arc<dyn SnapshotFile>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Raft>,
        option: RPCOption,
    ) -> Result<AppendResult<Raft>, RPCError<Raft>> {
        if self.network.lease.requires_silence() {
            return Err(RPCError::Unreachable(Unreachable::new(
                &CallError::NoQuorum,
            )));
        }
        let vote = rpc.vote;
        let previous = rpc.prev_log_id;
        // Read the acknowledged position before sending. A later value could include entries that
        // the follower acknowledged after it handled this request.
        let acked = self.network.acked_entries.get(self.target, &vote);
        let timeout = append_timeout(
            option.hard_ttl(),
            rpc.entries.iter().map(payload_bytes).sum(),
        );
        let request = Request::append(rpc, self.network.lease.state());
        let answer = self
            .rpc(&request, RPCTypes::AppendEntries, timeout, |response| {
                response.into_append(previous)
            })
            .await?;
        match &answer {
            Ok(last) => self.network.acked_entries.record(self.target, &vote, *last),
            Err(AppendError::Conflict { .. }) => {
                if let Some(acked) = acked.filter(|acked| previous <= Some(*acked)) {
                    return Err(self.report_log_loss(acked, option.hard_ttl()).await);
                }
            }
            Err(AppendError::HigherVote(_)) => {}
        }
        Ok(answer)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Raft>,
        option: RPCOption,
    ) -> Result<VoteResponse<Raft>, RPCError<Raft>> {
        self.rpc(
            &Request::vote(&rpc, Ballot::Vote),
            RPCTypes::Vote,
            option.hard_ttl(),
            Response::into_vote,
        )
        .await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Raft>,
        option: RPCOption,
    ) -> Result<VoteResponse<Raft>, RPCError<Raft>> {
        if self.network.standing.defers_election() {
            return Err(RPCError::Unreachable(Unreachable::new(
                &CallError::Diverged,
            )));
        }
        self.rpc(
            &Request::vote(&rpc, Ballot::PreVote),
            RPCTypes::Vote,
            option.hard_ttl(),
            Response::into_vote,
        )
        .await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: ShardSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Raft>, StreamingError<Raft>> {
        let last = snapshot.meta.last_log_id;
        let sending = self
            .send_snapshot(vote, &*snapshot.snapshot, option.hard_ttl())
            .boxed();
        let sent = match select(sending, cancel.boxed()).await {
            Either::Left((sent, _)) => sent,
            Either::Right((closed, _)) => return Err(StreamingError::Closed(closed)),
        };
        match sent {
            Ok(answered) => {
                if answered == vote {
                    self.network.acked_entries.record(self.target, &vote, last);
                }
                Ok(SnapshotResponse::new(answered))
            }
            Err(error) => {
                // The failure may mean that this node's stored snapshot is damaged. Request a check
                // of the file, because the follower would reject a damaged one on every retry.
                if matches!(error, CallError::Failed(_)) {
                    self.network.snapshots.request_check();
                }
                Err(StreamingError::Network(NetworkError::new(&error)))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<Raft>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Raft>, RPCError<Raft>> {
        let request = Request::Transfer {
            vote: rpc.from_leader().into(),
            to: *rpc.to_node_id(),
            last: rpc.last_log_id().copied().map(Into::into),
        };
        let read = |response| matches!(response, Response::Transferring).then_some(Ok(()));
        self.rpc(&request, RPCTypes::TransferLeader, option.hard_ttl(), read)
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_part_of_a_snapshot_gets_the_time_to_install_it() {
        let for_sending = Duration::from_secs(30);
        let total = 2_000_000_000;
        let timeout = |end| snapshot_part_timeout(for_sending, end, total);
        assert_eq!(timeout(total - 1), for_sending);
        assert_eq!(timeout(total), Duration::from_secs(2030));
    }
}
