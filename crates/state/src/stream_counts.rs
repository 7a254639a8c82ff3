//! Counts the event streams and the ranks of the registered workers.

use std::collections::HashMap;

use kvindex_engines::workers::{StreamSource, WorkerDefinition};
use kvindex_net::Endpoint;

/// The numbers of some workers' ranks, streams and sockets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StreamCounts {
    /// Ranks, with or without a stream.
    pub ranks: usize,
    /// Streams that a node subscribes to.
    pub streams: usize,
    /// The streams' replay endpoints and snapshot endpoints.
    pub replays: usize,
    /// Those of the streams whose endpoint a node binds.
    pub bound: usize,
}

impl StreamCounts {
    /// Counts one stream, without its rank.
    #[must_use]
    pub fn for_stream(source: &StreamSource) -> Self {
        let binds = Endpoint::parse(&source.endpoint).is_ok_and(|endpoint| endpoint.binds());
        Self {
            ranks: 0,
            streams: 1,
            replays: source
                .replay_endpoint
                .iter()
                .chain(&source.snapshot_endpoint)
                .count(),
            bound: binds.into(),
        }
    }

    /// Counts a worker.
    #[must_use]
    pub fn for_worker(worker: &WorkerDefinition) -> Self {
        let mut counts = Self {
            ranks: worker.ranks().len(),
            ..Self::default()
        };
        for source in &worker.streams {
            counts.combine(Self::for_stream(source), usize::saturating_add);
        }
        counts
    }

    fn combine(&mut self, other: Self, operation: fn(usize, usize) -> usize) {
        self.ranks = operation(self.ranks, other.ranks);
        self.streams = operation(self.streams, other.streams);
        self.replays = operation(self.replays, other.replays);
        self.bound = operation(self.bound, other.bound);
    }
}

/// The sums over the registered workers.
#[derive(Debug, Default)]
pub(super) struct StreamTotals {
    pub(super) all: StreamCounts,
    /// The sums of each tenant that has a rank.
    by_tenant: HashMap<String, StreamCounts>,
}

impl StreamTotals {
    pub(super) fn for_tenant(&self, tenant: &str) -> StreamCounts {
        self.by_tenant.get(tenant).copied().unwrap_or_default()
    }

    pub(super) fn add(&mut self, worker: &WorkerDefinition) {
        self.combine(worker, usize::saturating_add);
    }

    pub(super) fn remove(&mut self, worker: &WorkerDefinition) {
        self.combine(worker, usize::saturating_sub);
    }

    fn combine(&mut self, worker: &WorkerDefinition, operation: fn(usize, usize) -> usize) {
        let counts = StreamCounts::for_worker(worker);
        let tenant = &worker.spec.tenant;
        self.all.combine(counts, operation);
        let sums = self.by_tenant.entry(tenant.clone()).or_default();
        sums.combine(counts, operation);
        if *sums == StreamCounts::default() {
            self.by_tenant.remove(tenant);
        }
    }
}
