//! An index with a memory cap, enforced by a dedicated thread.
//!
//! An eviction takes time proportional to the index's size, and the index has one writer at a time.
//! If the task that applies an engine's event stream waited on the index's own lock, it would block
//! a runtime thread for that long. All writes therefore first acquire an async lock, `gate`:
//! streams in shared mode, and long-running writes exclusively. Queries do not use it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvindex_core::{ApplyError, Command, KvIndex, RegisterError, StreamId, WorkerId, WorkerSpec};
use kvindex_net::LogThrottle;
use tokio::sync::RwLock;

use crate::error::{IngestError, catch_panic};
use crate::sequencer::Resume;
use crate::sink::{CommandSink, Rejected, is_near_cap, wants_snapshot_under_cap};
use crate::subscription::Subscription;

/// Interval between checks of the index's memory. Events applied between two checks can push the
/// index over its cap.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// An eviction frees an extra twentieth of the cap, so that the next batch does not trigger another
/// one.
const HEADROOM_DIVISOR: usize = 20;

/// A fleet's index, with its memory cap.
#[derive(Debug)]
pub(super) struct CappedIndex {
    /// The index. Queries use it directly, but writers must hold `gate`.
    pub(super) index: KvIndex,
    gate: RwLock<()>,
    max_bytes: usize,
    /// Memory of the index after the last check.
    measured_bytes: AtomicUsize,
}

/// Handle of the eviction thread. Dropping it stops the thread.
#[derive(Debug)]
pub(super) struct EvictionThread {
    _stop: SyncSender<()>,
}

impl CappedIndex {
    /// Creates an empty index, and starts the thread that keeps it within `max_bytes`.
    pub(super) fn start(max_bytes: usize) -> io::Result<(Arc<Self>, EvictionThread)> {
        let index = KvIndex::default();
        let capped = Arc::new(Self {
            measured_bytes: AtomicUsize::new(index.bytes()),
            index,
            gate: RwLock::new(()),
            max_bytes,
        });
        let (stop, stopped) = sync_channel(0);
        let thread_index = Arc::clone(&capped);
        std::thread::Builder::new()
            .name("kvindex-evict".into())
            .spawn(move || {
                let throttle = LogThrottle::default();
                while stopped.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    if let Err(error) = catch_panic(|| thread_index.keep_cap(&throttle)) {
                        tracing::error!(%error, "eviction panicked; retrying");
                    }
                }
            })?;
        Ok((capped, EvictionThread { _stop: stop }))
    }

    /// Returns the memory of the index at the last check, in bytes.
    pub(super) fn measured_bytes(&self) -> usize {
        self.measured_bytes.load(Ordering::Relaxed)
    }

    /// Evicts blocks if the index is above its cap. Blocks the thread.
    fn keep_cap(&self, throttle: &LogThrottle) {
        let bytes = self.index.bytes();
        let max_bytes = self.max_bytes;
        // Streams must see the full index before they see its evictions.
        self.measured_bytes
            .store(bytes.min(max_bytes), Ordering::Relaxed);
        if bytes <= max_bytes {
            return;
        }
        let _alone = self.gate.blocking_write();
        let evicted = self
            .index
            .evict_to(max_bytes - max_bytes / HEADROOM_DIVISOR);
        self.measured_bytes
            .store(self.index.bytes(), Ordering::Relaxed);
        if !throttle.is_due() {
            return;
        }
        match evicted {
            Ok(_) => tracing::warn!(
                bytes,
                max_bytes,
                "index reached its memory cap; evicted the oldest blocks"
            ),
            Err(error) => {
                tracing::error!(%error, max_bytes, "index is too large without any block; raise max_bytes");
            }
        }
    }

    pub(super) async fn register(&self, worker: WorkerSpec) -> Result<(), RegisterError> {
        let _shared = self.gate.read().await;
        self.index.register(worker)
    }

    /// Drops a worker and its blocks. Blocks the thread, O(its blocks).
    pub(super) fn unregister_blocking(&self, worker: &WorkerId) -> Result<(), ApplyError> {
        let _alone = self.gate.blocking_write();
        self.index.unregister(worker)
    }
}

impl CommandSink for CappedIndex {
    fn propose<'a>(
        &'a self,
        stream: &'a StreamId,
        commands: Vec<Command>,
    ) -> BoxFuture<'a, Result<(), Rejected>> {
        Box::pin(async move {
            let _shared = self.gate.read().await;
            self.index.propose(stream, commands).await
        })
    }

    fn position(&self, stream: &StreamId) -> Option<Resume> {
        self.index.position(stream)
    }

    fn validate(&self, subscription: &Subscription) -> Result<(), IngestError> {
        self.index.validate(subscription)
    }

    fn index(&self) -> Option<&KvIndex> {
        Some(&self.index)
    }

    fn wants_snapshot(&self, stream: &StreamId) -> bool {
        let is_near = || is_near_cap(self.measured_bytes(), self.max_bytes);
        wants_snapshot_under_cap(&self.index, stream, is_near)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use kvindex_core::DpRank;
    use kvindex_testkit::wait;

    use super::*;

    #[test]
    fn changes_wait_for_an_eviction_without_blocking_their_thread() {
        let (capped, _thread) = CappedIndex::start(usize::MAX).unwrap();
        let worker = WorkerSpec::new(WorkerId::new("a").unwrap(), "llama");
        let stream = StreamId::new(worker.id.clone(), DpRank(0));
        let eviction = capped.gate.blocking_write();
        assert!(capped.register(worker.clone()).now_or_never().is_none());
        assert!(capped.propose(&stream, Vec::new()).now_or_never().is_none());
        drop(eviction);
        assert_eq!(capped.register(worker).now_or_never(), Some(Ok(())));
    }

    #[test]
    fn thread_ends_and_releases_the_index() {
        let (capped, thread) = CappedIndex::start(usize::MAX).unwrap();
        drop(thread);
        wait::until_blocking("the thread has ended", || Arc::strong_count(&capped) == 1);
    }
}
