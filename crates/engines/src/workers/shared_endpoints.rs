//! Prevents subscribing a worker to the events of another engine on the same machine.
//!
//! An engine in a container reports its internal port. For example, two containers on 10.0.0.5 both
//! report `tcp://*:5557`, and the host maps that port to 5557 for one and to 5558 for the other.
//! kvindex cannot see the mapping, and the wrong event stream would give wrong matches. So the
//! stream is *withheld*: kvindex does not subscribe to it for a worker until that worker's endpoint
//! is set explicitly.

use std::collections::HashMap;

use super::{EngineField, StreamSource, UnseenRank, WorkerDefinition};

/// Maps each event endpoint to the engines that report it or are configured with it.
#[derive(Debug, Default)]
pub struct EndpointUsers(HashMap<String, Vec<EngineAtEndpoint>>);

#[derive(Debug)]
struct EngineAtEndpoint {
    worker: kvindex_core::WorkerId,
    tenant: String,
    /// The address at which the stream's rank serves requests.
    address: String,
    is_workers_address: bool,
    topic: String,
}

impl EndpointUsers {
    /// Adds a worker's streams, withheld or not. O(ranks).
    pub fn add(&mut self, worker: &WorkerDefinition) {
        let Some(address) = &worker.spec.address else {
            return;
        };
        for stream in worker.streams.iter().chain(worker.withheld_streams()) {
            let users = self.0.entry(stream.endpoint.clone()).or_default();
            users.push(EngineAtEndpoint {
                worker: worker.spec.id.clone(),
                tenant: worker.spec.tenant.clone(),
                address: worker
                    .rank_address(stream.dp_rank)
                    .unwrap_or_else(|| address.clone()),
                is_workers_address: worker.rank_address(stream.dp_rank).is_none(),
                topic: stream.topic.clone(),
            });
        }
    }

    /// Withholds the worker's engine-reported streams that another engine of its tenant uses too,
    /// and restores those that are no longer shared. Explicitly configured streams are always kept.
    /// O(ranks).
    #[must_use]
    pub fn without_shared_streams(&self, mut worker: WorkerDefinition) -> WorkerDefinition {
        if !worker.from_engine.contains(&EngineField::Streams) {
            return worker;
        }
        let given = worker.clone();
        let mut reported = std::mem::take(&mut worker.streams);
        reported.extend(worker.withheld_streams().cloned());
        reported.sort_by_key(|stream| stream.dp_rank);
        worker.unseen_ranks.retain(|rank| rank.withheld.is_none());
        for stream in reported {
            if self.has_own_worker(&given, &stream) {
                continue;
            }
            if self.is_shared(&given, &stream) {
                worker.unseen_ranks.push(UnseenRank {
                    dp_rank: stream.dp_rank,
                    withheld: Some(stream),
                });
            } else {
                worker.streams.push(stream);
            }
        }
        worker.unseen_ranks.sort_by_key(|rank| rank.dp_rank);
        worker
    }

    /// Returns true if a rank with a port of its own is also registered by that port.
    fn has_own_worker(&self, worker: &WorkerDefinition, stream: &StreamSource) -> bool {
        let Some(address) = worker.rank_address(stream.dp_rank) else {
            return false;
        };
        let mut users = self.0.get(&stream.endpoint).into_iter().flatten();
        users.any(|other| {
            other.is_workers_address
                && other.address == address
                && other.tenant == worker.spec.tenant
        })
    }

    fn is_shared(&self, worker: &WorkerDefinition, stream: &StreamSource) -> bool {
        let spec = &worker.spec;
        let address = worker.rank_address(stream.dp_rank).or(spec.address.clone());
        let mut users = self.0.get(&stream.endpoint).into_iter().flatten();
        users.any(|other| {
            let is_other_engine =
                other.worker != spec.id && Some(&other.address) != address.as_ref();
            // ZeroMQ subscriptions match topics by prefix.
            is_other_engine && other.tenant == spec.tenant && other.topic.starts_with(&stream.topic)
        })
    }
}

impl WorkerDefinition {
    /// Returns the streams that the engine reported, but that may belong to another engine.
    pub fn withheld_streams(&self) -> impl Iterator<Item = &StreamSource> {
        let ranks = self.unseen_ranks.iter();
        ranks.filter_map(|rank| rank.withheld.as_ref())
    }
}
