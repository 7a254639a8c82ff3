//! Saved queue positions of *held* requests (those waiting for free KV cache capacity) that left
//! the queue without being admitted.
//!
//! A held request may be refused at its timeout, or its client may give up earlier. A retry regains
//! the old queue position. It would otherwise start at the back each time, and might never reach
//! the front.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::request::RequestId;

/// How long a queue position is saved. Clients back off for up to a minute.
const RETURN_TIME: Duration = Duration::from_secs(120);
/// Maximum number of saved queue positions. They take about 6 MiB.
const MAX_POSITIONS: usize = 65_536;

/// A saved queue position. Ordered by conversation, then by the start of the wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SavedPosition {
    pub(super) conversation: Option<u64>,
    pub(super) since: Duration,
    pub(super) claimed_age: Duration,
    /// Distinguishes parallel runs (rollouts) of one task, which share a conversation key.
    pub(super) id: RequestId,
    pub(super) prompt_tokens: u32,
}

/// Maps each saved queue position to its expiry.
#[derive(Debug, Default)]
pub(super) struct SavedPositions(BTreeMap<SavedPosition, Duration>);

impl SavedPositions {
    pub(super) fn keep(&mut self, now: Duration, place: SavedPosition) {
        if self.0.len() < MAX_POSITIONS {
            self.0.insert(place, now + RETURN_TIME);
        }
    }

    /// Removes and returns a conversation's earliest saved queue position.
    pub(super) fn take(&mut self, conversation: Option<u64>) -> Option<SavedPosition> {
        let place = self.in_conversation(conversation).next()?;
        self.0.remove(&place);
        Some(place)
    }

    /// Returns a conversation's saved queue positions, earliest first.
    pub(super) fn in_conversation(
        &self,
        conversation: Option<u64>,
    ) -> impl Iterator<Item = SavedPosition> {
        let lowest = SavedPosition {
            conversation,
            since: Duration::ZERO,
            claimed_age: Duration::ZERO,
            id: RequestId(0),
            prompt_tokens: 0,
        };
        let places = self.0.range(lowest..).map(|(place, _)| *place);
        places.take_while(move |place| place.conversation == conversation)
    }

    pub(super) fn forget_expired(&mut self, now: Duration) {
        self.0.retain(|_, expires| now < *expires);
    }
}
