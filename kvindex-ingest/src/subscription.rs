//! Describes a stream to subscribe to.

use kvindex_core::command::GapPolicy;
use kvindex_core::engine::EngineProfile;
use kvindex_core::ids::Registration;
use kvindex_core::internal::mirror::HashProfile;
use kvindex_core::{DpRank, StreamId, WorkerSpec};

use crate::batcher::RegisteredStream;

/// Describes where one stream of an engine is published, for
/// [`Ingest::follow`](crate::Ingest::follow).
///
/// The endpoints are those in the engine's `--kv-events-config`, with the engine's host in place of
/// `*`. An engine with data parallelism has one stream for each rank, and adds the rank to both
/// ports.
///
/// # Examples
///
/// For an engine with two ranks, `"endpoint": "tcp://*:5557"` and
/// `"replay_endpoint": "tcp://*:6590"`:
///
/// ```
/// use kvindex_core::{DpRank, WorkerId, WorkerSpec};
/// use kvindex_ingest::Subscription;
///
/// let worker = WorkerSpec::new(WorkerId::new("vllm-0")?, "llama");
/// let subscription = |rank: u32| {
///     Subscription::new(&worker, format!("tcp://vllm-0:{}", 5557 + rank))
///         .with_replay(format!("tcp://vllm-0:{}", 6590 + rank))
///         .with_rank(DpRank(rank))
/// };
/// assert_eq!(subscription(0).stream.to_string(), "vllm-0/dp0");
/// assert_eq!(subscription(1).endpoint, "tcp://vllm-0:5558");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Subscription {
    /// Worker and data-parallel rank.
    pub stream: StreamId,
    /// Tenant of the worker. DNS lookups are charged to this tenant.
    pub(crate) tenant: String,
    /// Distinguishes this registration of the worker from others under the same id. The stream's
    /// events apply to this registration only.
    pub(crate) registration: Registration,
    /// Engine properties that decoding and hashing depend on.
    pub(crate) profile: EngineProfile,
    /// The engine's PUB socket, `tcp://host:port` or `ipc://path`. If the engine connects to
    /// kvindex: the address to bind, `tcp://*:port` or `bind+tcp://address:port`.
    pub endpoint: String,
    /// The engine's ROUTER socket for replays, if it has one.
    pub replay_endpoint: Option<String>,
    /// The engine's ROUTER socket for snapshots of its cache, if it has one.
    pub snapshot_endpoint: Option<String>,
    /// Topic prefix to subscribe to; empty for all.
    pub topic: String,
    /// What to do with the stream's blocks when lost events cannot be recovered.
    pub gap_policy: GapPolicy,
    /// Configured hash function of the engine. The hashes in its events are checked against it.
    pub(crate) hash_profile: Option<HashProfile>,
    /// Expected block size in tokens, if any.
    pub block_size: Option<u32>,
}

impl Subscription {
    /// Creates a subscription to all topics of rank 0 of a worker, without a replay socket.
    ///
    /// `worker` must be the description that is [registered](kvindex_core::KvIndex::register) in
    /// the index, because it decides how events are read. The [`endpoint`](Self::endpoint) is
    /// checked when the stream is followed.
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
            snapshot_endpoint: None,
            topic: String::new(),
            gap_policy: GapPolicy::Purge,
            hash_profile: None,
            block_size: None,
        }
    }

    /// Sets the engine's replay socket, from which lost and earlier batches are fetched.
    ///
    /// Set it whenever the engine has one. Without it, the index lacks the blocks that the engine
    /// cached before the stream connected, and every lost batch is a gap.
    #[must_use]
    pub fn with_replay(self, endpoint: impl Into<String>) -> Self {
        Self {
            replay_endpoint: Some(endpoint.into()),
            ..self
        }
    }

    /// Sets the engine's snapshot socket, the `snapshot_endpoint` of SGLang 1.0.2 and later.
    ///
    /// If a replay cannot fill a gap, the stream then fetches a list of the engine's blocks, and is
    /// exact again. The sink receives it as [`Command::Snapshot`](kvindex_core::Command::Snapshot).
    #[must_use]
    pub fn with_snapshots(self, endpoint: impl Into<String>) -> Self {
        Self {
            snapshot_endpoint: Some(endpoint.into()),
            ..self
        }
    }

    /// Sets the data-parallel rank that publishes at the endpoint; 0 by default.
    #[must_use]
    pub fn with_rank(mut self, rank: DpRank) -> Self {
        self.stream.dp_rank = rank;
        self
    }

    /// Receives only messages whose topic begins with `prefix`. Other messages are dropped without
    /// a warning.
    #[must_use]
    pub fn with_topic(mut self, prefix: impl Into<String>) -> Self {
        self.topic = prefix.into();
        self
    }

    /// Sets what happens to the stream's blocks when lost batches cannot be recovered. By default
    /// they are [removed](GapPolicy::Purge), so that matches are never too long.
    #[must_use]
    pub fn with_gap_policy(mut self, gap_policy: GapPolicy) -> Self {
        self.gap_policy = gap_policy;
        self
    }

    /// Sets the block size in tokens that the engine is expected to use. If its events have another
    /// one, they are still applied, and the stream gets
    /// [`Warning::BlockSize`](crate::Warning::BlockSize).
    #[must_use]
    pub fn with_block_size(mut self, tokens: u32) -> Self {
        self.block_size = Some(tokens);
        self
    }

    pub(super) fn registered_stream(&self) -> RegisteredStream<'_> {
        RegisteredStream {
            id: &self.stream,
            registration: self.registration,
        }
    }
}
