//! Holds a stream's small batches back until the [read tick](crate::read_tick).
//!
//! A led stream reads each batch as it arrives, because only then does it know the size. A stream on
//! standby proposes nothing, so it sleeps until the tick, which saves a wake-up for each batch. So
//! does a stream of a fleet so large that its prompts wait as long as small batches.

use std::future::poll_fn;
use std::pin::pin;

use tokio::time::sleep_until;

use super::{Inbox, StreamTask};
use crate::link::Interest;
use crate::read_tick::{LARGE_BATCH_BYTES, TickKind};

impl StreamTask {
    /// Returns the longest time for which a small batch may wait now. It does not wait during a
    /// request, nor while the stream is behind, nor while libzmq refills a full queue.
    pub(super) fn tick_interval_ms(&self) -> u64 {
        let interval_ms = self.shared.read_tick.interval_ms(self.small_tick());
        let now_ms = self.shared.clock.now_ms();
        let is_overdue = |since_ms| since_ms + interval_ms < now_ms;
        let is_behind =
            now_ms < self.refills_until_ms || self.unread.since_ms().is_some_and(is_overdue);
        if is_behind || self.awaits_replies() || self.buffer.must_drain() {
            return 0;
        }
        interval_ms
    }

    fn small_tick(&self) -> TickKind {
        if self.sink.is_replicated() {
            TickKind::SmallReplicated
        } else {
            TickKind::Small
        }
    }

    /// Waits until the batches that have begun to arrive are due. Cancel safe.
    pub(super) async fn wait_for_tick(&mut self) {
        let interval_ms = self.tick_interval_ms();
        if interval_ms == 0 {
            return;
        }
        let now_ms = self.shared.clock.now_ms();
        let tick_ms = self.shared.read_tick.next_ms(self.small_tick(), now_ms);
        let size_matters = self.shared.read_tick.interval_ms(TickKind::Large) < interval_ms;
        let due_ms = if self.buffer.is_led() && size_matters && tick_ms > now_ms {
            self.read_small_batches(tick_ms).await
        } else {
            tick_ms
        };
        if due_ms > self.shared.clock.now_ms() {
            // Sleep until an absolute time. Relative timers would be rounded to different
            // milliseconds for different streams.
            sleep_until(self.shared.clock.instant_at(due_ms)).await;
        }
    }

    /// Moves batches into the backlog until `tick_ms`, or until anything but a small batch arrives.
    /// Returns the time at which they are due.
    async fn read_small_batches(&mut self, tick_ms: u64) -> u64 {
        let mut tick = pin!(sleep_until(self.shared.clock.instant_at(tick_ms)));
        // How a batch is read depends on its connection.
        self.read_events();
        loop {
            self.now_ms = self.shared.clock.now_ms();
            let read = self.read_messages();
            if read.batches == 0 || read.inbox == Inbox::MayHaveMore {
                return self.now_ms;
            }
            if read.largest_bytes >= LARGE_BATCH_BYTES {
                return tick_ms.min(self.shared.read_tick.next_ms(TickKind::Large, self.now_ms));
            }
            tokio::select! {
                biased;
                () = &mut tick => return tick_ms,
                () = poll_fn(|context| self.link.poll_ready(context, Interest::Live)) => {}
            }
        }
    }
}
