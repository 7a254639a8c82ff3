//! Tracks the reports that the client sends in the background, so that a caller can wait for them.
//!
//! Each round of reports (those that are sent together) holds a numbered [`Delivery`] until its
//! calls have ended. A flush waits only for the deliveries that were numbered before it began, so
//! later reports cannot prolong it.

use std::collections::BTreeSet;

use tokio::sync::watch;

use crate::error::CallError;

/// Why [`Client::flush`](crate::Client::flush) cannot confirm that all reports were delivered.
/// Describes the latest loss.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum FlushError {
    /// No node accepted a report. After a timeout, the report may have arrived nevertheless.
    #[error("reports were lost: {0}")]
    NotAccepted(CallError),
    /// The task that sends reports has stopped, or too many reports waited for a slow node.
    #[error("reports were lost: they were not sent")]
    NotSent,
}

/// Tracks a client's in-flight and failed report deliveries.
#[derive(Debug, Clone, Default)]
pub(crate) struct Deliveries {
    state: watch::Sender<DeliveryState>,
}

#[derive(Debug, Default)]
struct DeliveryState {
    next_number: u64,
    unfinished: BTreeSet<u64>,
    /// Number of failed deliveries.
    losses: u64,
    /// The value of `losses` when a flush last returned.
    returned_losses: u64,
    latest_loss: Option<FlushError>,
}

/// An in-flight round of reports. They count as lost if this value is dropped without
/// [`finish`](Self::finish).
#[derive(Debug)]
pub(crate) struct Delivery {
    deliveries: Deliveries,
    number: u64,
    loss: Option<FlushError>,
}

impl Deliveries {
    pub(crate) fn begin(&self) -> Delivery {
        let mut number = 0;
        self.state.send_if_modified(|state| {
            number = state.next_number;
            state.next_number += 1;
            state.unfinished.insert(number);
            // Skip the notification, because a pending flush waits only for earlier deliveries.
            false
        });
        Delivery {
            deliveries: self.clone(),
            number,
            loss: Some(FlushError::NotSent),
        }
    }

    pub(crate) async fn flush(&self) -> Result<(), FlushError> {
        let mut changes = self.state.subscribe();
        let first_later;
        let known_losses;
        {
            let state = changes.borrow();
            first_later = state.next_number;
            known_losses = state.returned_losses;
        }
        // Cannot fail, because `self` keeps the sender alive.
        let _ = changes
            .wait_for(|state| state.unfinished.range(..first_later).next().is_none())
            .await;
        let mut loss = None;
        self.state.send_if_modified(|state| {
            if state.losses > known_losses {
                loss.clone_from(&state.latest_loss);
            }
            state.returned_losses = state.losses;
            false
        });
        loss.map_or(Ok(()), Err)
    }
}

impl Delivery {
    pub(crate) fn finish(mut self, outcome: Result<(), CallError>) {
        self.loss = outcome.err().map(FlushError::NotAccepted);
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        self.deliveries.state.send_modify(|state| {
            state.unfinished.remove(&self.number);
            if let Some(loss) = self.loss.take() {
                state.losses += 1;
                state.latest_loss = Some(loss);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use std::pin::pin;
    use std::time::Duration;

    use super::*;

    const TIMED_OUT: CallError = CallError::TimedOut {
        after: Duration::ZERO,
    };

    #[test]
    fn flush_waits_for_all_earlier_deliveries_and_no_later_one() {
        let deliveries = Deliveries::default();
        let first = deliveries.begin();
        let second = deliveries.begin();
        let mut flush = pin!(deliveries.flush());
        assert!(flush.as_mut().now_or_never().is_none());
        let _later = deliveries.begin();
        second.finish(Ok(()));
        assert!(flush.as_mut().now_or_never().is_none());
        first.finish(Ok(()));
        assert!(matches!(flush.now_or_never(), Some(Ok(()))));
    }

    #[test]
    fn loss_before_a_flush_is_returned_once() {
        let deliveries = Deliveries::default();
        deliveries.begin().finish(Err(TIMED_OUT));
        deliveries.begin().finish(Ok(()));
        let flushed = deliveries.flush().now_or_never();
        assert!(matches!(flushed, Some(Err(FlushError::NotAccepted(_)))));
        assert!(matches!(deliveries.flush().now_or_never(), Some(Ok(()))));
    }

    #[test]
    fn each_waiting_flush_returns_the_loss() {
        let deliveries = Deliveries::default();
        let delivery = deliveries.begin();
        let mut flushes = [Box::pin(deliveries.flush()), Box::pin(deliveries.flush())];
        for flush in &mut flushes {
            assert!(flush.now_or_never().is_none());
        }
        drop(delivery);
        for flush in flushes {
            let flushed = flush.now_or_never();
            assert!(matches!(flushed, Some(Err(FlushError::NotSent))));
        }
    }

    #[test]
    fn dropped_flush_leaves_the_loss_to_the_next_one() {
        let deliveries = Deliveries::default();
        deliveries.begin().finish(Err(TIMED_OUT));
        let delivery = deliveries.begin();
        assert!(deliveries.flush().now_or_never().is_none());
        delivery.finish(Ok(()));
        assert!(matches!(deliveries.flush().now_or_never(), Some(Err(_))));
    }
}
