//! Reads how far a node's shards lag behind their leaders, and whether their state matches that of
//! the other replicas, without access to the shards. Every query makes these checks.

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use parking_lot::Mutex;
use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::agreement::{Agreement, Standing};
use super::lag_tracker::{LagTracker, ShardLag};
use super::quorum_loss::QuorumLoss;
use crate::ids::WorkerId;
use crate::replication::placement::worker_shard;
use crate::replication::raft::Raft;

/// The current lags of a node's shards. Keeps neither the shards nor their state machine alive.
#[derive(Clone, Default)]
pub struct ShardLags(pub(crate) Vec<LagReader>);

#[derive(Clone)]
pub(crate) struct LagReader {
    pub(crate) metrics: WatchReceiverOf<Raft, openraft::RaftMetrics<Raft>>,
    pub(crate) progress: Arc<LagTracker>,
    pub(crate) standing: Arc<Standing>,
}

impl ShardLags {
    /// Returns the lag in each shard, starting with shard 0.
    pub fn iter(&self) -> impl Iterator<Item = ShardLag> + '_ {
        self.0.iter().map(LagReader::read)
    }

    /// Returns the lag in the shard of a worker; `None` if there are no shards.
    #[must_use]
    pub fn for_worker(&self, worker: &WorkerId) -> Option<ShardLag> {
        self.find_reader(worker).map(LagReader::read)
    }

    /// Returns true if no shard is known to differ from its other replicas.
    #[must_use]
    pub fn all_agree(&self) -> bool {
        self.0.iter().all(LagReader::agrees)
    }

    /// Returns true unless the shard of a worker is known to differ from its other replicas.
    #[must_use]
    pub fn agrees_on(&self, worker: &WorkerId) -> bool {
        self.find_reader(worker).is_none_or(LagReader::agrees)
    }

    fn find_reader(&self, worker: &WorkerId) -> Option<&LagReader> {
        let shards = u16::try_from(self.0.len())
            .ok()
            .filter(|shards| *shards > 0)?;
        self.0.get(usize::from(worker_shard(worker, shards).0))
    }
}

impl fmt::Debug for ShardLags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl LagReader {
    fn agrees(&self) -> bool {
        self.standing.agreement() == Agreement::Agrees
    }

    fn read(&self) -> ShardLag {
        self.progress
            .lag(since_quorum_ack(&self.metrics.borrow_watched()))
    }
}

/// Whether a quorum has confirmed this node as the leader recently enough, that is, within the
/// duration of the leader lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseState {
    Valid,
    Expired,
}

/// Exposes the state of the leader lease to a shard's connections to other nodes. Initialized later
/// by `follow`, because the connections are created before the shard.
#[derive(Clone, Default)]
pub(crate) struct LeaderLease(Arc<OnceLock<LeaseSource>>);

struct LeaseSource {
    metrics: WatchReceiverOf<Raft, openraft::RaftMetrics<Raft>>,
    duration: Duration,
    latest_loss: Mutex<Option<QuorumLoss>>,
}

impl LeaderLease {
    /// Attaches the shard's metrics. Until this is called, the lease counts as expired.
    pub(crate) fn follow(
        &self,
        metrics: WatchReceiverOf<Raft, openraft::RaftMetrics<Raft>>,
        duration: Duration,
    ) {
        self.0.get_or_init(|| LeaseSource {
            metrics,
            duration,
            latest_loss: Mutex::default(),
        });
    }

    /// Returns true if the leader must not send an append now; see [`super::quorum_loss`]. Call it
    /// before each append.
    pub(crate) fn requires_silence(&self) -> bool {
        let Some(source) = self.0.get() else {
            return false;
        };
        let metrics = source.metrics.borrow_watched();
        let term = metrics.current_term;
        let last_ack = metrics.last_quorum_acked.map(|at| *at);
        let is_alone = metrics.membership_config.voter_ids().count() == 1;
        let is_valid =
            last_ack.is_some_and(|at| openraft::Instant::elapsed(&at) <= source.duration);
        if is_alone || is_valid {
            return false;
        }
        let mut loss = source.latest_loss.lock();
        loss.take_if(|loss| loss.term != term || loss.last_ack != last_ack);
        let began = tokio::time::Instant::now();
        let loss = loss.get_or_insert(QuorumLoss {
            term,
            last_ack,
            began,
        });
        loss.requires_silence(source.duration)
    }

    pub(crate) fn state(&self) -> LeaseState {
        let Some(source) = self.0.get() else {
            return LeaseState::Expired;
        };
        let age = since_quorum_ack(&source.metrics.borrow_watched());
        if age.is_some_and(|age| age <= source.duration) {
            LeaseState::Valid
        } else {
            LeaseState::Expired
        }
    }
}

impl fmt::Debug for LeaderLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LeaderLease").field(&self.state()).finish()
    }
}

/// Returns the time since a quorum last confirmed this node as the leader. Everything committed by
/// then is applied here. `None` if this node does not lead. A leader cut off from the others still
/// considers itself the leader.
pub(crate) fn since_quorum_ack(metrics: &openraft::RaftMetrics<Raft>) -> Option<Duration> {
    // Until an entry of its own term is applied, a leader does not know what earlier leaders have
    // committed.
    let applied = metrics.last_applied.map(|at| at.leader_id.term);
    if metrics.state != ServerState::Leader || applied != Some(metrics.current_term) {
        return None;
    }
    let alone = metrics.membership_config.voter_ids().count() == 1;
    let acked = metrics
        .last_quorum_acked
        .map(|at| openraft::Instant::elapsed(&*at));
    if alone { Some(Duration::ZERO) } else { acked }
}
