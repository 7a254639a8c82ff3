//! Delays a request while all its engines sleep.
//!
//! A trainer puts its engines to sleep to update their weights, and sends requests right after
//! waking them. The engines' metrics show the wake-up up to 3 s later. The request is not sent to a
//! sleeping engine, because that engine may be the last to wake.

use std::time::{Duration, Instant};

use super::Pipeline;
use super::request::ClientRequest;
use crate::fleet::{Condition, Fleet, ResponseForm};

/// Interval for polling the engines' state. It is short compared with the scrape interval.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until an engine of the request's model is awake, or until the wake timeout has passed from
/// `since`.
pub(super) async fn wait_until_awake(pipeline: &Pipeline, request: &ClientRequest, since: Instant) {
    let is_streamed = request.response_form() == ResponseForm::Streamed;
    let deadline = since + pipeline.options.queue.wake_timeout(is_streamed);
    while are_all_asleep(&pipeline.fleet, request) && Instant::now() < deadline {
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// Returns true if engines could respond to the request, but all of them sleep. O(1) if the first
/// one is awake.
fn are_all_asleep(fleet: &Fleet, request: &ClientRequest) -> bool {
    let Ok(selection) = fleet.snapshot().select(request.model.as_deref()) else {
        return false;
    };
    let engines = selection.engines.iter().map(|numbered| &numbered.engine);
    let mut responding = engines
        .filter(|engine| engine.role.responds() && !engine.is_withdrawn())
        .peekable();
    responding.peek().is_some()
        && responding.all(|engine| engine.state.condition() == Condition::Asleep)
}
