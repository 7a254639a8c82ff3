//! The receiver of the commands built from a stream. The receiver is an index, or a replicated log
//! in front of one.

use futures_util::future::BoxFuture;
use kvindex_core::ids::Generation;
use kvindex_core::internal::SnapshotNeed;
use kvindex_core::state::StreamStamp;
use kvindex_core::{Command, KvIndex, StreamId};

use crate::error::IngestError;
use crate::sequencer::Resume;
use crate::subscription::Subscription;

/// The error of a [`CommandSink`] that cannot confirm that it has applied a stream's commands.
///
/// Some of the commands may have been applied. Receiving them again is safe for an index, because
/// it skips repeated batches, which it identifies by generation and sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the sink rejected the stream's commands; unfollow the stream and follow it again")]
pub struct Rejected;

/// The receiver of a stream's [commands](Command).
///
/// [`KvIndex`] implements it. Implement it yourself to observe the commands on their way to an
/// index, or to write them to a replicated log first. A sink receives [`Command::Events`],
/// [`Command::NewGeneration`] and [`Command::Gap`], already in order and without duplicates. It also
/// receives [`Command::Snapshot`] if it [asks for one](Self::wants_snapshot).
///
/// # Examples
///
/// A sink that counts the restarts of engines, and passes everything on to an index:
///
/// ```
/// use std::pin::Pin;
/// use std::sync::Arc;
/// use std::sync::atomic::{AtomicU64, Ordering};
///
/// use kvindex_core::{Command, KvIndex, StreamId, WorkerId, WorkerSpec};
/// use kvindex_ingest::{CommandSink, Ingest, IngestConfig, IngestError, Rejected, Resume, Subscription};
///
/// #[derive(Default)]
/// struct RestartCounter {
///     index: KvIndex,
///     restarts: AtomicU64,
/// }
///
/// impl CommandSink for RestartCounter {
///     fn propose<'a>(
///         &'a self,
///         stream: &'a StreamId,
///         commands: Vec<Command>,
///     ) -> Pin<Box<dyn Future<Output = Result<(), Rejected>> + Send + 'a>> {
///         for command in &commands {
///             if let Command::NewGeneration { .. } = command {
///                 self.restarts.fetch_add(1, Ordering::Relaxed);
///             }
///         }
///         self.index.propose(stream, commands)
///     }
///
///     fn position(&self, stream: &StreamId) -> Option<Resume> {
///         self.index.position(stream)
///     }
///
///     fn validate(&self, subscription: &Subscription) -> Result<(), IngestError> {
///         self.index.validate(subscription)
///     }
///
///     fn index(&self) -> Option<&KvIndex> {
///         Some(&self.index)
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let sink = Arc::new(RestartCounter::default());
/// let worker = WorkerSpec::new(WorkerId::new("vllm-0")?, "llama");
/// sink.index.register(worker.clone())?;
///
/// let ingest = Ingest::new(IngestConfig::default())?;
/// ingest.follow(Subscription::new(&worker, "tcp://vllm.test:5557"), Arc::clone(&sink))?;
/// assert_eq!(sink.restarts.load(Ordering::Relaxed), 0);
/// # Ok(())
/// # }
/// ```
pub trait CommandSink: Send + Sync + 'static {
    /// Applies commands of one stream, in order. Resolves once they and all earlier ones are
    /// applied, also if `commands` is empty.
    ///
    /// A stream has one call at a time; different streams call concurrently. While a call runs, the
    /// stream buffers new batches within the [budget](crate::IngestConfig::budget). The future runs
    /// in the stream's task, so it should not block for long.
    ///
    /// # Errors
    ///
    /// Return [`Rejected`] if the commands may not have been applied, and log the cause. The stream
    /// then only buffers its events, and [`StreamStatus::led`](crate::StreamStatus::led) is false.
    /// To continue, [unfollow](crate::Ingest::unfollow) the stream and follow it again.
    fn propose<'a>(
        &'a self,
        stream: &'a StreamId,
        commands: Vec<Command>,
    ) -> BoxFuture<'a, Result<(), Rejected>>;

    /// Returns the position up to which a stream is applied, or `None` if the sink has nothing of
    /// it.
    ///
    /// The stream continues there when it is followed, and when its task is reopened after a panic.
    fn position(&self, stream: &StreamId) -> Option<Resume>;

    /// Checks that the sink can apply the commands of a subscription.
    /// [`Ingest::follow`](crate::Ingest::follow) calls it first. By default every subscription is
    /// accepted, so a sink in front of an index should ask that index.
    ///
    /// # Errors
    ///
    /// `follow` returns the error to its caller, and starts no stream.
    fn validate(&self, _subscription: &Subscription) -> Result<(), IngestError> {
        Ok(())
    }

    /// Returns the index that the commands are applied to, if it is in this process. A resumed
    /// stream reads its engine's block sizes from there. Without those sizes, chunks that the
    /// engine offloads to another cache tier may not match queries until the engine next stores a
    /// block on the device.
    fn index(&self) -> Option<&KvIndex> {
        None
    }

    /// Returns true if a stream [with snapshots](Subscription::with_snapshots) should fetch one now.
    /// The stream asks after a gap, and about once a second.
    ///
    /// By default, that is so while the [index](Self::index) lacks blocks that a snapshot would
    /// restore. If you evict blocks to keep a memory cap, return false near the cap, because the
    /// snapshot would bring them back.
    fn wants_snapshot(&self, stream: &StreamId) -> bool {
        let index = self.index();
        index.is_some_and(|index| index.internal().snapshot_need(stream).is_some())
    }

    /// Returns false while older programs read the stream too, which recognize a batch only by the
    /// digest of its payload.
    #[doc(hidden)]
    fn knows_publisher_ids(&self) -> bool {
        true
    }

    /// Returns true if the commands are sent to other nodes, which makes each proposal dearer.
    #[doc(hidden)]
    fn is_replicated(&self) -> bool {
        false
    }

    /// Returns true if [`position`](Self::position) is up to date. Only a replica of a log needs to
    /// implement it: it returns false while it may lack commands that another process has
    /// committed.
    fn is_fresh(&self, _stream: &StreamId) -> bool {
        true
    }
}

/// Returns true if an index of `size` is so close to its `cap` that restoring evicted blocks would only
/// evict others. An eviction stops at 95 % of the cap, which must count as close.
#[must_use]
pub fn is_near_cap(size: usize, cap: usize) -> bool {
    size > cap / 5 * 4
}

/// Returns true if a stream of an index with a memory cap should fetch a snapshot. A gap always gets
/// one, because it recurs only if more batches are lost.
pub fn wants_snapshot_under_cap(
    index: &KvIndex,
    stream: &StreamId,
    is_near_cap: impl FnOnce() -> bool,
) -> bool {
    match index.internal().snapshot_need(stream) {
        Some(SnapshotNeed::MissedEvents) => true,
        Some(SnapshotNeed::DroppedBlocks) => !is_near_cap(),
        None => false,
    }
}

/// Applies the commands at once. Refuses a subscription whose worker is not registered, and rejects
/// a stream's commands after its worker was unregistered.
impl CommandSink for KvIndex {
    fn propose<'a>(
        &'a self,
        stream: &'a StreamId,
        commands: Vec<Command>,
    ) -> BoxFuture<'a, Result<(), Rejected>> {
        Box::pin(async move {
            for command in &commands {
                if self.apply(command).unknown_worker > 0 {
                    tracing::warn!(%stream, "the stream's worker was unregistered; its events are no longer applied");
                    return Err(Rejected);
                }
            }
            Ok(())
        })
    }

    fn validate(&self, subscription: &Subscription) -> Result<(), IngestError> {
        let worker = &subscription.stream.worker;
        let Some(registered) = self.worker(worker) else {
            return Err(IngestError::UnknownWorker(worker.clone()));
        };
        if registered.profile() != subscription.profile {
            return Err(IngestError::WorkerDiffers(worker.clone()));
        }
        Ok(())
    }

    fn index(&self) -> Option<&KvIndex> {
        Some(self)
    }

    fn position(&self, stream: &StreamId) -> Option<Resume> {
        let StreamStamp {
            generation,
            applied,
            applied_at_ms,
            payload_digest,
            ..
        } = self.stream(stream)?;
        // Return a position even if no batch was applied since an engine restart. Otherwise the
        // stream would begin at generation 0, and the index would treat its events as stale.
        let has_position = applied.is_some() || generation > Generation(0);
        has_position.then_some(Resume {
            generation,
            applied,
            applied_at_ms,
            payload_digest,
        })
    }
}
