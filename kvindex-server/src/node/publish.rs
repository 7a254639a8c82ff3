//! Pushed events, for engines without a ZeroMQ publisher. The caller numbers the batches of each
//! stream, so each batch is applied exactly once, as with subscribed streams. If batches are
//! missing, kvindex returns an error instead of requesting a replay.

use bytes::Bytes;
use kvindex_core::command::{Batch, StreamEvents};
use kvindex_core::ids::Generation;
use kvindex_core::{BatchSeq, EventBatch, StreamId, WorkerId};

use super::{ChangeAnswer, Node, unix_ms};
use kvindex_ingest::decode::decode;

/// A pushed batch.
#[derive(Debug, Clone, PartialEq)]
pub struct PushedBatch {
    /// Stream of the events.
    pub stream: StreamId,
    /// Generation of the engine's cache.
    pub generation: Generation,
    /// Number of the batch in its generation. A first batch above 0 means that earlier events were
    /// missed.
    pub seq: BatchSeq,
    /// Events of the batch.
    pub content: PushedContent,
}

/// Events of a pushed batch.
#[derive(Debug, Clone, PartialEq)]
pub enum PushedContent {
    /// Raw payload in the engine's encoding.
    Payload(Bytes),
    /// Decoded events.
    Events(EventBatch),
}

/// Result of a pushed batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Published {
    /// Last applied batch of the stream.
    pub applied: BatchSeq,
    /// The batch had been applied before.
    pub duplicate: bool,
}

/// Why a pushed batch was not applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PublishError {
    /// The worker is not registered.
    #[error("worker {0} is not registered")]
    UnknownWorker(WorkerId),
    /// The batch was pushed for another registration of the worker than the current one.
    #[error(
        "worker {0} was registered again after the batch was pushed; push it again if it is still valid"
    )]
    OtherRegistration(WorkerId),
    /// kvindex subscribes to the stream. Two sources would number their batches differently.
    #[error(
        "kvindex already subscribes to {stream} at {endpoint}; events of this stream cannot be pushed"
    )]
    HasPublisher {
        /// The stream.
        stream: StreamId,
        /// Endpoint of the subscription.
        endpoint: String,
    },
    /// Batches are missing before this one.
    #[error("is {seq}, expected {expected} in generation {generation}")]
    Gap {
        /// Number of the batch.
        seq: BatchSeq,
        /// Number of the next batch.
        expected: BatchSeq,
        /// Generation of the batch.
        generation: Generation,
    },
    /// The batch is from an earlier generation.
    #[error("is {generation}, but the stream is already in generation {current}")]
    OldGeneration {
        /// Generation of the batch.
        generation: Generation,
        /// Generation of the stream.
        current: Generation,
    },
    /// The payload cannot be decoded as an event batch.
    #[error("{0}")]
    Undecodable(String),
}

impl PushedBatch {
    /// Converts the batch to the events that the node's index applies.
    ///
    /// # Errors
    /// Returns an error if the worker is not registered, kvindex subscribes to the stream, or the
    /// payload cannot be decoded.
    pub fn hash(self, node: &Node) -> Result<StreamEvents, PublishError> {
        let Self {
            stream,
            generation,
            seq,
            content,
        } = self;
        let registration = {
            let registry = node.state.registry();
            let Some(known) = registry.get(&stream.worker) else {
                return Err(PublishError::UnknownWorker(stream.worker));
            };
            let mut sources = known.definition.streams.iter();
            if let Some(source) = sources.find(|source| source.dp_rank == stream.dp_rank) {
                return Err(PublishError::HasPublisher {
                    stream,
                    endpoint: source.endpoint.clone(),
                });
            }
            known.registration
        };
        let batch = match content {
            PushedContent::Events(batch) => batch,
            PushedContent::Payload(payload) => {
                let decoded = decode(&payload);
                decoded
                    .map_err(|error| PublishError::Undecodable(error.to_string()))?
                    .batch
            }
        };
        let index = node.state.index();
        let Some(mut hasher) = index.stream_hasher(&stream, generation) else {
            return Err(PublishError::UnknownWorker(stream.worker));
        };
        let mut changes = hasher.hash(&batch);
        let recovered =
            node.prefix_recovery
                .insert_prefixes(&index, &stream, &hasher, &mut changes);
        node.streams.counters().count_recovered(recovered);
        let batches = vec![Batch::new(seq, changes)].into();
        Ok(StreamEvents::new(stream, generation, batches)
            .with_at_ms(unix_ms())
            .with_registration(registration))
    }
}

/// Converts the result of a pushed batch.
pub(crate) fn publish_result(
    answer: &ChangeAnswer,
    events: &StreamEvents,
) -> Result<Published, PublishError> {
    let generation = events.generation;
    let seq = events.batches.last().map_or(BatchSeq(0), |b: &Batch| b.seq);
    match *answer {
        ChangeAnswer::Published { applied, duplicate } => Ok(Published { applied, duplicate }),
        ChangeAnswer::PublishGap { expected } => Err(PublishError::Gap {
            seq,
            expected,
            generation,
        }),
        ChangeAnswer::OldGeneration { current } => Err(PublishError::OldGeneration {
            generation,
            current,
        }),
        ChangeAnswer::OtherRegistration => Err(PublishError::OtherRegistration(
            events.stream.worker.clone(),
        )),
        _ => Err(PublishError::UnknownWorker(events.stream.worker.clone())),
    }
}
