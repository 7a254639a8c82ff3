//! The connections between peers that a model's scheduler asks for, and why engines have not opened them.
//!
//! `engines/connections.rs` sends the requests.

use kvindex_core::{StreamId, WorkerId};
use kvindex_engines::workers::{PeerAddress, PullKey};
use kvindex_proto::v1;
use kvindex_scheduler::{Connection, Scheduler};
use std::collections::BTreeMap;
use std::time::Duration;

use crate::node::EngineProblem;
use crate::schedule::fleet::ModelFleet;

/// A connection that the node is to open.
#[derive(Debug)]
pub(crate) struct ConnectionOrder {
    pub(crate) connection: Connection,
    /// The rank that gets the request.
    pub(crate) from: StreamId,
    /// The peer tier that the request names.
    pub(crate) to: PeerAddress,
    /// That rank's address for HTTP, by which a sidecar finds it; `None` if other ranks have the same.
    pub(crate) to_http_address: Option<String>,
    /// The key of both engines.
    pub(crate) key: PullKey,
}

impl ConnectionOrder {
    /// Returns `None` if the engines may no longer pull from each other.
    pub(crate) fn new(fleet: &ModelFleet, connection: Connection) -> Option<Self> {
        let source = fleet.peers.source_for(connection.from, connection.to)?;
        let http_address = fleet.get(connection.to)?.address.clone();
        Some(Self {
            connection,
            from: fleet.get(connection.from)?.stream.clone(),
            to: source.address.clone(),
            to_http_address: http_address.filter(|address| fleet.named(address, None).count() == 1),
            key: source.key,
        })
    }
}

/// How an attempt to open a connection has ended.
#[derive(Debug)]
pub(crate) enum ConnectionResult {
    Opened,
    /// The worker has changed or left since the order, or the node had no turn for the request.
    NotSent,
    Failed(EngineProblem),
}

/// The last failure of each worker that has not opened a connection since.
#[derive(Debug, Default)]
pub(crate) struct ConnectionProblems(BTreeMap<WorkerId, EngineProblem>);

impl ConnectionProblems {
    /// Records a failure. Returns true if the worker had no problem before.
    pub(crate) fn add(&mut self, worker: &WorkerId, problem: EngineProblem) -> bool {
        self.0.insert(worker.clone(), problem).is_none()
    }

    pub(crate) fn remove(&mut self, worker: &WorkerId) {
        self.0.remove(worker);
    }

    /// Forgets the problems of workers that lack no connection: they have left, or their peers have connected to them.
    pub(crate) fn forget_solved(
        &mut self,
        now: Duration,
        scheduler: &Scheduler,
        fleet: &ModelFleet,
    ) {
        self.0.retain(|worker, _| {
            let ranks = fleet.named(worker.as_str(), None);
            let mut statuses = ranks.filter_map(|rank| scheduler.peer_status(now, rank.id));
            statuses.any(|status| status.connected < status.peers)
        });
    }

    pub(crate) fn describe(&self) -> Vec<v1::PullProblem> {
        let describe = |(worker, problem): (&WorkerId, &EngineProblem)| v1::PullProblem {
            worker_id: worker.to_string(),
            message: problem.message.clone(),
            remedy: problem.remedy.clone(),
        };
        self.0.iter().map(describe).collect()
    }
}
