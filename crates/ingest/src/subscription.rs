//! Describes a stream to follow.

use kvindex_core::command::GapPolicy;
use kvindex_core::engine::EngineProfile;
use kvindex_core::ids::Registration;
use kvindex_core::mirror::HashProfile;
use kvindex_core::{DpRank, StreamId, WorkerSpec};

use crate::batcher::RegisteredStream;

/// A stream to follow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subscription {
    /// Worker and data-parallel rank.
    pub stream: StreamId,
    /// Tenant of the worker. The lookups of host names count for it.
    pub tenant: String,
    /// Registration of the worker. Commands of the stream apply to this registration only.
    pub registration: Registration,
    /// Engine properties that decoding and hashing depend on.
    pub profile: EngineProfile,
    /// The engine's PUB socket, `tcp://host:port` or `ipc://path`. If the engine connects to kvindex: the address to
    /// bind, `tcp://*:port` or `bind+tcp://address:port`.
    pub endpoint: String,
    /// The engine's ROUTER socket for replays, if it has one.
    pub replay_endpoint: Option<String>,
    /// Topic prefix to subscribe to; empty for all.
    pub topic: String,
    /// What to do with the stream's blocks when lost events cannot be recovered.
    pub gap_policy: GapPolicy,
    /// Configured hash function of the engine. The hashes in its events are checked against it.
    pub hash_profile: Option<HashProfile>,
    /// Registered block size in tokens, if any.
    pub block_size: Option<u32>,
}

impl Subscription {
    /// Creates the subscription of rank 0 of a worker that was registered by
    /// [`Command::register`](kvindex_core::Command::register). Lost batches drop the stream's blocks.
    #[must_use]
    pub fn new(worker: &WorkerSpec, endpoint: impl Into<String>) -> Self {
        Self {
            stream: StreamId {
                worker: worker.id.clone(),
                dp_rank: DpRank(0),
            },
            tenant: worker.tenant.clone(),
            registration: Registration::default(),
            profile: worker.profile(),
            endpoint: endpoint.into(),
            replay_endpoint: None,
            topic: String::new(),
            gap_policy: GapPolicy::Purge,
            hash_profile: None,
            block_size: None,
        }
    }

    /// Sets the engine's replay socket, from which lost and earlier batches are fetched.
    #[must_use]
    pub fn with_replay(self, endpoint: impl Into<String>) -> Self {
        Self {
            replay_endpoint: Some(endpoint.into()),
            ..self
        }
    }

    pub(super) fn registered_stream(&self) -> RegisteredStream<'_> {
        RegisteredStream {
            id: &self.stream,
            registration: self.registration,
        }
    }
}
