//! The file descriptor cost of registered workers' event streams.

use serde::{Deserialize, Serialize};
use std::collections::HashMap;

use kvindex_engines::workers::{StreamSource, WorkerDefinition};
use kvindex_ingest::internal::{DESCRIPTORS_PER_SOCKET, MAX_PEERS_OF_BOUND_SOCKET};
use kvindex_net::Endpoint;

/// File descriptors of a stream with two sockets: one for live events, and one for requesting a
/// replay of missed events.
pub(crate) const USUAL_STREAM_DESCRIPTORS: usize = 2 * DESCRIPTORS_PER_SOCKET;

/// A number of event streams, and the maximum number of file descriptors that they use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamCost {
    pub(crate) streams: usize,
    pub(crate) descriptors: usize,
}

impl StreamCost {
    pub(super) fn for_stream(source: &StreamSource) -> Self {
        let mut descriptors = DESCRIPTORS_PER_SOCKET;
        if source.replay_endpoint.is_some() {
            descriptors += DESCRIPTORS_PER_SOCKET;
        }
        if Endpoint::parse(&source.endpoint).is_ok_and(|endpoint| endpoint.binds()) {
            descriptors += MAX_PEERS_OF_BOUND_SOCKET;
        }
        Self {
            streams: 1,
            descriptors,
        }
    }

    pub(crate) fn for_worker(worker: &WorkerDefinition) -> Self {
        let costs = worker.streams.iter().map(Self::for_stream);
        costs.fold(Self::default(), Self::plus)
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            streams: self.streams.saturating_add(other.streams),
            descriptors: self.descriptors.saturating_add(other.descriptors),
        }
    }

    /// Subtracts `other` field by field, saturating at zero.
    pub(super) fn beyond(self, other: Self) -> Self {
        Self {
            streams: self.streams.saturating_sub(other.streams),
            descriptors: self.descriptors.saturating_sub(other.descriptors),
        }
    }
}

/// The sums of the registered workers' costs.
#[derive(Debug, Default)]
pub(super) struct StreamTotals {
    pub(super) all: StreamCost,
    /// Stream cost per tenant. Tenants without streams have no entry.
    by_tenant: HashMap<String, StreamCost>,
    /// Number of ranks per tenant, with or without a stream. Tenants without ranks have no entry.
    ranks_by_tenant: HashMap<String, usize>,
}

impl StreamTotals {
    pub(super) fn tenant_cost(&self, tenant: &str) -> StreamCost {
        self.by_tenant.get(tenant).copied().unwrap_or_default()
    }

    pub(super) fn ranks_of_tenant(&self, tenant: &str) -> usize {
        self.ranks_by_tenant.get(tenant).copied().unwrap_or(0)
    }

    pub(super) fn add(&mut self, worker: &WorkerDefinition) {
        let cost = StreamCost::for_worker(worker);
        let tenant = &worker.spec.tenant;
        self.all = self.all.plus(cost);
        self.set_tenant(tenant, self.tenant_cost(tenant).plus(cost));
        self.set_ranks(tenant, self.ranks_of_tenant(tenant) + worker.ranks().len());
    }

    pub(super) fn remove(&mut self, worker: &WorkerDefinition) {
        let cost = StreamCost::for_worker(worker);
        let tenant = &worker.spec.tenant;
        self.all = self.all.beyond(cost);
        self.set_tenant(tenant, self.tenant_cost(tenant).beyond(cost));
        let ranks = self.ranks_of_tenant(tenant);
        self.set_ranks(tenant, ranks.saturating_sub(worker.ranks().len()));
    }

    fn set_ranks(&mut self, tenant: &str, ranks: usize) {
        if ranks == 0 {
            self.ranks_by_tenant.remove(tenant);
        } else {
            self.ranks_by_tenant.insert(tenant.to_owned(), ranks);
        }
    }

    fn set_tenant(&mut self, tenant: &str, cost: StreamCost) {
        if cost.streams == 0 {
            self.by_tenant.remove(tenant);
        } else {
            self.by_tenant.insert(tenant.to_owned(), cost);
        }
    }
}
