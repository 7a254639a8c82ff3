//! Recovers from a panic in the task of a stream. Only that stream's buffered batches and
//! connection are lost. The stream is *halted* until it is reopened, and then continues after the
//! last batch that the index applied.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, sleep_until};

use super::{Order, StreamTask};
use crate::error::catch_panic;
use crate::sink::Rejected;
use kvindex_net::panic_message;

/// Shortest delay before a stream that failed recently is reopened.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
/// Longest delay before a stream that failed recently is reopened.
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// Runs a stream until it is stopped, or until the sender of its orders is dropped.
pub(crate) async fn run(mut stream: StreamTask, mut orders: UnboundedReceiver<Order>) {
    let mut backoff = Duration::ZERO;
    loop {
        let began = Instant::now();
        let panic = match AssertUnwindSafe(stream.follow(&mut orders))
            .catch_unwind()
            .await
        {
            // Close the link before confirming the stop, so that the caller finds the port free.
            Ok(_confirmation) => return drop(stream),
            Err(panic) => panic,
        };
        tracing::error!(stream = %stream.source.stream, error = panic_message(&*panic), "stream panicked; reopening it");
        if began.elapsed() > MAX_BACKOFF {
            backoff = Duration::ZERO;
        }
        let Some(reopened) = stream.reopen(backoff, &mut orders).await else {
            return;
        };
        stream = reopened;
        backoff = (backoff * 2).clamp(MIN_BACKOFF, MAX_BACKOFF);
    }
}

impl StreamTask {
    /// Closes the link, and opens another one after `delay`. Returns `None` if the stream is
    /// stopped meanwhile.
    async fn reopen(self, delay: Duration, orders: &mut UnboundedReceiver<Order>) -> Option<Self> {
        let Self {
            mut source,
            shared,
            sink,
            status,
            link,
            buffer,
            budget,
            mut must_lead,
            ..
        } = self;
        status.mark_halted();
        status.set_publishers(0, shared.clock.now_ms());
        // Closing a socket may panic too.
        let _ = catch_panic(|| drop((link, buffer, budget)));
        let mut due = Instant::now() + delay;
        loop {
            tokio::select! {
                biased;
                order = orders.recv() => match order? {
                    Order::Lead(_) => must_lead = true,
                    Order::StandBy(_) => must_lead = false,
                    Order::Update(updated) => source = *updated,
                    Order::Stop(_) => return None,
                },
                () = sleep_until(due) => match shared.environment.open(&source) {
                    Ok(link) => {
                        shared.counters.reopened.add(1);
                        return Some(Self { must_lead, ..Self::new(source, shared, sink, status, link) });
                    }
                    Err(error) => {
                        tracing::warn!(stream = %source.stream, %error, "cannot reopen the stream; retrying");
                        due = Instant::now() + MIN_BACKOFF;
                    }
                },
            }
        }
    }

    /// Resumes proposing a reopened stream's events to the index, if the stream did so before the
    /// panic. The panic may have left a proposal in flight, so the index's position is read only
    /// after an empty proposal completes.
    pub(super) async fn resume_after_panic(&mut self) {
        if self.must_lead && !self.buffer.is_led() {
            match self.sink.propose(&self.source.stream, Vec::new()).await {
                Ok(()) => self.lead(self.sink.position(&self.source.stream)),
                Err(Rejected) => self.fall_back(),
            }
        }
        self.publish_status();
    }
}
