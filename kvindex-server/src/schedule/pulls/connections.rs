//! The connections between peer engines that a model's scheduler requests, and the failures to open
//! them. Connected peers can pull (fetch) cached blocks from each other.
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

/// An order to open a connection between two peers.
#[derive(Debug)]
pub(crate) struct ConnectionOrder {
    pub(crate) connection: Connection,
    /// The rank that receives the request to connect.
    pub(crate) from: StreamId,
    /// The address at which the target engine serves pulls.
    pub(crate) to: PeerAddress,
    /// The target rank's HTTP address, by which a sidecar proxy in front of an engine identifies
    /// the target; `None` if other ranks share the address.
    pub(crate) to_http_address: Option<String>,
    /// The key that both engines share, which shows that their cached blocks are compatible.
    pub(crate) key: PullKey,
}

impl ConnectionOrder {
    /// Creates an order; `None` if the engines may no longer pull from each other.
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

/// The result of an attempt to open a connection.
#[derive(Debug)]
pub(crate) enum ConnectionResult {
    Opened,
    /// The request was not sent: the worker changed or was removed after the order, or the node had
    /// no free slot for the request.
    NotSent,
    Failed(EngineProblem),
}

/// Each worker's last connection failure, kept until the worker opens a connection.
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

    /// Clears the problems of workers that no longer lack a connection, because they were removed
    /// or their peers connected to them.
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
