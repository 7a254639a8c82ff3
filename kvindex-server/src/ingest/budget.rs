//! Byte budget for all data that the streams of one ingest thread buffer: backlogs, batches waiting for a replay, and
//! commands in flight to the index. Over budget, the stream with the most buffered data drops its oldest batches.
//! `watchdog` keeps libzmq within the rest of the budget.

use std::collections::BinaryHeap;
use std::sync::Arc;

use super::counters::IngestCounters;
use super::standby::Follower;

/// When the budget is exceeded, another 1/`HEADROOM` of it is freed, so that not every batch triggers a scan of all
/// streams.
const HEADROOM: usize = 64;

/// The budget of one thread.
#[derive(Debug)]
pub(super) struct Budget {
    limit: usize,
    /// Buffered bytes at the last call of [`Budget::enforce_limit`].
    buffered: usize,
    /// Bytes received since then.
    received: usize,
    counters: Arc<IngestCounters>,
}

impl Budget {
    pub(super) fn new(limit: usize, counters: Arc<IngestCounters>) -> Self {
        Self { limit, buffered: 0, received: 0, counters }
    }

    /// Adds received bytes.
    pub(super) fn receive(&mut self, bytes: usize) {
        self.received += bytes;
        self.counters.held_bytes.change(0, bytes);
    }

    /// Returns true if no more data may be read before [`Budget::enforce_limit`] is called.
    pub(super) fn is_exhausted(&self) -> bool {
        self.buffered.saturating_add(self.received) >= self.limit
    }

    /// Recalculates the buffered bytes, including `in_flight` bytes of commands in flight, and drops batches if they
    /// exceed the limit.
    pub(super) fn enforce_limit<'a, B: Clone + 'a>(
        &mut self,
        followers: impl Iterator<Item = &'a mut Follower<B>>,
        in_flight: usize,
    ) {
        let counters = &*self.counters;
        let mut holders: Vec<_> = followers.filter(|follower| follower.buffered_bytes() > 0).collect();
        let mut buffered = in_flight + holders.iter().map(|holder| holder.buffered_bytes()).sum::<usize>();
        if buffered > self.limit {
            let target = self.limit - self.limit / HEADROOM;
            let sizes = holders.iter().enumerate().map(|(at, holder)| (holder.buffered_bytes(), at));
            let mut largest: BinaryHeap<(usize, usize)> = sizes.collect();
            while buffered > target
                && let Some((bytes, at)) = largest.pop()
                && let Some(is_lost) = holders[at].drop_oldest()
            {
                let left = holders[at].buffered_bytes();
                buffered -= bytes - left;
                if is_lost {
                    counters.backlog_dropped.add(1);
                    counters.backlog_dropped_bytes.add((bytes - left) as u64);
                }
                largest.push((left, at));
            }
        }
        counters.held_bytes.change(self.buffered + self.received, buffered);
        (self.buffered, self.received) = (buffered, 0);
    }
}

impl Drop for Budget {
    /// Removes this thread's share from the gauge.
    fn drop(&mut self) {
        self.counters.held_bytes.change(self.buffered + self.received, 0);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;
    use crate::ingest::sequencer::{Arrival, SequencerConfig};

    fn arrival(seq: u64, bytes: usize) -> Arrival<()> {
        Arrival { seq, digest: seq, bytes, batch: () }
    }

    fn sizes(followers: &[Follower<()>]) -> Vec<usize> {
        followers.iter().map(Follower::buffered_bytes).collect()
    }

    proptest! {
        #![proptest_config(kvindex_tiers::cases(256, 10_000))]
        /// Half of the streams are led and wait for a replay, the others are on standby.
        #[test]
        fn largest_stream_drops_its_oldest_batches(
            received in prop::collection::vec((0usize..6, 0usize..60_000), 1..300),
            limit in 50_000usize..1_000_000,
            in_flight in 0usize..50_000,
        ) {
            let counters = Arc::new(IngestCounters::default());
            let mut budget = Budget::new(limit, Arc::clone(&counters));
            let mut followers: Vec<Follower<()>> = (0..6).map(|_| Follower::new(SequencerConfig::default())).collect();
            for (at, follower) in followers.iter_mut().enumerate() {
                follower.link_changed(true, 0);
                if at % 2 == 0 {
                    follower.lead(None);
                }
            }
            for (seq, (at, bytes)) in (1..).zip(received) {
                followers[at].receive(arrival(seq, bytes), seq);
                budget.receive(bytes);
                while let Some((input, at_ms)) = followers[at].next_input() {
                    followers[at].step(input, at_ms, &mut Vec::new());
                }
                let before = sizes(&followers);
                let dropped = counters.backlog_dropped.get();
                budget.enforce_limit(followers.iter_mut(), in_flight);
                let after = sizes(&followers);
                let held = in_flight + after.iter().sum::<usize>();
                prop_assert!(held <= limit);
                prop_assert_eq!(counters.held_bytes.get(), held as u64);
                if in_flight + before.iter().sum::<usize>() <= limit {
                    prop_assert_eq!(&before, &after);
                    prop_assert_eq!(counters.backlog_dropped.get(), dropped);
                }
                // A stream that lost batches was still the largest one when it dropped the last of them.
                let most = after.iter().max().unwrap();
                for (before, after) in before.iter().zip(&after).filter(|(before, after)| before != after) {
                    prop_assert!(before >= most && after + 60_000 + 256 >= *most);
                }
            }
            drop(budget);
            prop_assert_eq!(counters.held_bytes.get(), 0, "a thread that has ended holds nothing");
        }
    }
}
