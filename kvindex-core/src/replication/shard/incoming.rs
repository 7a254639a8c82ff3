//! Handles a shard's Raft requests from other nodes. `Shard::handle` receives all requests, and
//! passes these on.

use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use openraft::storage::Snapshot;
use std::sync::Arc;

use super::apply::ShardState;
use crate::replication::freshness::lag_tracker::LagTracker;
use crate::replication::ids::ShardId;
use crate::replication::protocol::wire::{Request, Response, WireVote};
use crate::replication::raft::{LogId, Raft, Vote};
use crate::replication::snapshot::{SnapshotFile, format};

type RaftGroup = openraft::Raft<Raft, ShardState>;

/// Handles append, vote and leadership transfer requests.
pub(crate) async fn handle_raft(
    group: &RaftGroup,
    progress: &LagTracker,
    request: Request,
) -> Response {
    match request {
        Request::Append {
            vote,
            previous,
            entries,
            commit,
            has_quorum,
        } => {
            let vote: Vote = vote.into();
            let commit: Option<LogId> = commit.map(Into::into);
            // Use the leader's commit position to measure this node's lag only if the position is
            // current. It may be stale in two cases: a new leader has not yet committed an entry of
            // its own term, or a leader lost its quorum but still sends heartbeats.
            let commit_is_current =
                has_quorum && commit.is_some_and(|at| at.leader_id.term == vote.leader_id.term);
            let rpc = AppendEntriesRequest {
                vote,
                prev_log_id: previous.map(Into::into),
                entries: entries.into_iter().map(Into::into).collect(),
                leader_commit: commit,
            };
            match group.append_entries(rpc).await {
                Ok(answer) => {
                    let answer: Response = answer.into();
                    if commit_is_current && !matches!(answer, Response::HigherVote(_)) {
                        progress.record_commit(commit.map(|at| at.index));
                    }
                    answer
                }
                Err(error) => Response::Failed(error.to_string()),
            }
        }
        Request::Vote {
            vote,
            last,
            transfer,
            trial,
        } => {
            let mut rpc = VoteRequest::new(vote.into(), last.map(Into::into));
            rpc.leadership_transfer_from = transfer.map(Into::into);
            let answer = if trial {
                group.pre_vote(rpc).await
            } else {
                group.vote(rpc).await
            };
            answer.map_or_else(|error| Response::Failed(error.to_string()), Into::into)
        }
        Request::Transfer { vote, to, last } => {
            let rpc = TransferLeaderRequest::new(vote.into(), to, last.map(Into::into));
            match group.handle_transfer_leader(rpc).await {
                Ok(Ok(())) => Response::Transferring,
                Ok(Err(refused)) => Response::Failed(refused.to_string()),
                Err(fatal) => Response::Failed(fatal.to_string()),
            }
        }
        _ => Response::Failed("unexpected kind of request".into()),
    }
}

/// Installs a snapshot that was received completely.
pub(crate) async fn install_snapshot(
    group: &RaftGroup,
    shard: ShardId,
    vote: WireVote,
    file: Arc<dyn SnapshotFile>,
) -> Response {
    let meta = match format::verify(shard, &*file).await {
        Ok(meta) => meta,
        Err(error) => {
            return Response::Failed(format!("cannot use the received snapshot: {error}"));
        }
    };
    match group
        .install_full_snapshot(
            vote.into(),
            Snapshot {
                meta,
                snapshot: file,
            },
        )
        .await
    {
        Ok(answer) => Response::SnapshotTaken(Some((&answer.vote).into())),
        Err(fatal) => Response::Failed(fatal.to_string()),
    }
}
