//! Byte budget for all data that the streams buffer: backlogs (received batches not yet known to be
//! applied), batches waiting for a replay, and commands in flight to the index. When the budget is
//! exceeded, the streams with the most buffered data drop their oldest batches. `zeromq/watchdog`
//! keeps libzmq within the rest of the budget.
//!
//! Each stream modifies only its own backlog. The stream that finds the budget exceeded computes a
//! maximum backlog size, the *level*, and wakes the streams above it.
//!
//! The total can exceed the budget until the woken tasks have run.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::counters::IngestCounters;
use crate::limits::{MAX_PROPOSAL_BYTES, MIN_PROPOSAL_BYTES};
use crate::standby::StreamBuffer;

/// When the budget is exceeded, another 1/`HEADROOM` of it is freed, so that not every batch
/// triggers a scan of all streams.
const HEADROOM: usize = 64;

/// The byte budget shared by all streams. The gauge `held_bytes` tracks their total usage.
#[derive(Debug)]
pub(crate) struct Budget {
    limit: usize,
    backlogs: Mutex<Vec<Arc<BacklogSize>>>,
    /// See [`BudgetShare::max_proposal_bytes`].
    max_proposal_bytes: AtomicUsize,
    /// Total bytes of the commands in flight to the index. These cannot be dropped, and may include
    /// one large batch per stream.
    in_flight: watch::Sender<usize>,
    counters: Arc<IngestCounters>,
}

/// The size of a stream's backlog, shared with the other streams.
#[derive(Debug)]
struct BacklogSize {
    bytes: AtomicUsize,
    /// Size down to which the stream must drop batches while the total exceeds the budget;
    /// `usize::MAX` if it need not drop any.
    level: AtomicUsize,
    over_level: Notify,
}

/// One stream's use of the budget.
#[derive(Debug)]
pub(crate) struct BudgetShare {
    budget: Arc<Budget>,
    backlog: Arc<BacklogSize>,
    /// Bytes that this stream contributes to the total, including its commands in flight.
    counted: usize,
    in_flight: usize,
}

impl Budget {
    pub(crate) fn new(limit: usize, counters: Arc<IngestCounters>) -> Arc<Self> {
        Arc::new(Self {
            limit,
            backlogs: Mutex::default(),
            max_proposal_bytes: AtomicUsize::new(0),
            in_flight: watch::Sender::new(0),
            counters,
        })
    }

    /// Registers a stream, and returns its share of the budget.
    pub(crate) fn share(self: &Arc<Self>) -> BudgetShare {
        let backlog = Arc::new(BacklogSize {
            bytes: 0.into(),
            level: usize::MAX.into(),
            over_level: Notify::new(),
        });
        self.change_streams(|backlogs| backlogs.push(Arc::clone(&backlog)));
        BudgetShare {
            budget: Arc::clone(self),
            backlog,
            counted: 0,
            in_flight: 0,
        }
    }

    /// Returns true if commands in flight use more than half of the budget, in which case no stream
    /// may submit more commands to the index.
    pub(crate) fn has_too_much_in_flight(&self) -> bool {
        *self.in_flight.borrow() > self.limit / 2
    }

    /// Resolves when [`Budget::has_too_much_in_flight`] is false.
    pub(crate) async fn until_less_in_flight(&self) {
        // The sender lives as long as `self`.
        let _ = self
            .in_flight
            .subscribe()
            .wait_for(|bytes| *bytes <= self.limit / 2)
            .await;
    }

    fn change_streams(&self, change: impl FnOnce(&mut Vec<Arc<BacklogSize>>)) {
        let mut backlogs = self.backlogs.lock();
        change(&mut backlogs);
        let bytes = self.limit / 4 / backlogs.len().max(1);
        self.max_proposal_bytes
            .store(bytes.clamp(MIN_PROPOSAL_BYTES, MAX_PROPOSAL_BYTES), Relaxed);
    }

    fn total(&self) -> usize {
        usize::try_from(self.counters.held_bytes.get()).unwrap_or(usize::MAX)
    }

    /// Returns the number of bytes to drop to get below the limit minus its headroom.
    fn excess(&self) -> usize {
        self.total()
            .saturating_sub(self.limit - self.limit / HEADROOM)
    }

    /// Finds the highest cap on backlog size that frees the excess, and wakes the streams above it.
    /// O(streams).
    fn set_level(&self) {
        let backlogs = self.backlogs.lock();
        let excess = self.excess();
        let mut sizes: Vec<usize> = backlogs
            .iter()
            .map(|backlog| backlog.bytes.load(Relaxed))
            .collect();
        sizes.retain(|bytes| *bytes > 0);
        sizes.sort_unstable();
        let mut level = 0;
        let mut count = 0;
        let mut sum = 0;
        while let Some(largest) = sizes.pop_if(|largest| *largest > level) {
            count += 1;
            sum += largest;
            level = sum.saturating_sub(excess) / count;
        }
        for backlog in backlogs
            .iter()
            .filter(|backlog| backlog.bytes.load(Relaxed) > level)
        {
            backlog.level.store(level, Relaxed);
            backlog.over_level.notify_one();
        }
    }
}

impl BudgetShare {
    /// Adds received bytes.
    pub(crate) fn add(&mut self, bytes: usize) {
        self.budget.counters.held_bytes.change(0, bytes);
        self.counted += bytes;
    }

    /// Records the size of the backlog, and of the commands in flight.
    pub(crate) fn record(&mut self, buffered: usize, in_flight: usize) {
        self.backlog.bytes.store(buffered, Relaxed);
        self.budget
            .counters
            .held_bytes
            .change(self.counted, buffered + in_flight);
        self.counted = buffered + in_flight;
        let before = std::mem::replace(&mut self.in_flight, in_flight);
        if before != in_flight {
            self.budget.in_flight.send_if_modified(|total| {
                let may_have_waiters = *total > self.budget.limit / 2;
                *total = *total - before + in_flight;
                may_have_waiters
            });
        }
    }

    /// Returns true if no more data may be read before [`BudgetShare::enforce`] is called.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.budget.total() >= self.budget.limit
    }

    /// Returns the size, in bytes, at which the stream must submit its collected commands to the
    /// index.
    pub(crate) fn max_proposal_bytes(&self) -> usize {
        self.budget.max_proposal_bytes.load(Relaxed)
    }

    /// Resolves when the stream must call [`BudgetShare::enforce`].
    pub(crate) async fn exceeded(&self) {
        self.backlog.over_level.notified().await;
    }

    /// Records the stream's usage. If the budget is exceeded, wakes the streams with the largest
    /// backlogs, and drops this stream's oldest batches if it is one of them.
    pub(crate) fn enforce<B: Clone>(&mut self, buffer: &mut StreamBuffer<B>, in_flight: usize) {
        self.record(buffer.buffered_bytes(), in_flight);
        if self.budget.total() > self.budget.limit {
            self.budget.set_level();
        }
        let level = self.backlog.level.swap(usize::MAX, Relaxed);
        while buffer.buffered_bytes() > level && self.budget.excess() > 0 {
            let before = buffer.buffered_bytes();
            let Some(is_lost) = buffer.drop_oldest() else {
                break;
            };
            if is_lost {
                self.budget.counters.backlog_dropped.add(1);
                self.budget
                    .counters
                    .backlog_dropped_bytes
                    .add((before - buffer.buffered_bytes()) as u64);
            }
            self.record(buffer.buffered_bytes(), in_flight);
        }
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.record(0, 0);
        self.budget.change_streams(|backlogs| {
            backlogs.retain(|backlog| !Arc::ptr_eq(backlog, &self.backlog));
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use proptest::prelude::*;

    use super::*;
    use crate::sequencer::{Arrival, SequencerConfig};

    fn arrival(seq: u64, bytes: usize) -> Arrival<()> {
        Arrival {
            names_publisher: false,
            seq,
            digest: seq,
            bytes,
            batch: (),
        }
    }

    fn sizes(buffers: &[StreamBuffer<()>]) -> Vec<usize> {
        buffers.iter().map(StreamBuffer::buffered_bytes).collect()
    }

    proptest! {
        #![proptest_config(kvindex_testkit::cases(256, 10_000))]
        /// Half of the streams are active and buffer batches while they wait for a replay. The
        /// others are on standby: they only buffer batches, and submit none to the index.
        #[test]
        fn largest_streams_drop_their_oldest_batches(
            received in prop::collection::vec((0usize..6, 0usize..60_000), 1..300),
            limit in 50_000usize..1_000_000,
            in_flight in 0usize..50_000,
        ) {
            let counters = Arc::new(IngestCounters::default());
            let budget = Budget::new(limit, Arc::clone(&counters));
            let mut shares: Vec<BudgetShare> = (0..7).map(|_| budget.share()).collect();
            shares[6].record(0, in_flight);
            let mut buffers: Vec<StreamBuffer<()>> = (0..6).map(|_| StreamBuffer::new(SequencerConfig::default())).collect();
            for (at, buffer) in buffers.iter_mut().enumerate() {
                buffer.on_connect(0);
                if at % 2 == 0 {
                    buffer.lead(None);
                }
            }
            for (seq, (at, bytes)) in (1..).zip(received) {
                buffers[at].receive(arrival(seq, bytes), seq);
                shares[at].add(bytes);
                while let Some((input, at_ms)) = buffers[at].next_input() {
                    buffers[at].step(input, at_ms, &mut Vec::new());
                }
                let before = sizes(&buffers);
                let dropped = counters.backlog_dropped.get();
                shares[at].enforce(&mut buffers[at], 0);
                for (share, buffer) in shares.iter_mut().zip(&mut buffers) {
                    if share.exceeded().now_or_never().is_some() {
                        share.enforce(buffer, 0);
                    }
                }
                let after = sizes(&buffers);
                let held = in_flight + after.iter().sum::<usize>();
                prop_assert!(held <= limit);
                prop_assert_eq!(counters.held_bytes.get(), held as u64);
                if in_flight + before.iter().sum::<usize>() <= limit {
                    prop_assert_eq!(&before, &after);
                    prop_assert_eq!(counters.backlog_dropped.get(), dropped);
                }
                // A stream may lose batches only if its size was within `excess` of the largest
                // stream's, and it drops at most one batch more than necessary.
                let most = before.iter().max().unwrap();
                let excess = 60_000 + 256 + limit / HEADROOM;
                for (before, after) in before.iter().zip(&after).filter(|(before, after)| before != after) {
                    prop_assert!(before + excess >= *most && after + excess + 60_000 + 256 >= *most);
                }
            }
            drop(shares);
            prop_assert_eq!(counters.held_bytes.get(), 0, "a stream that has ended holds nothing");
        }
    }
}
