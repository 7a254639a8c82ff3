//! The places of held requests that have left the queue without being admitted.
//!
//! A held request may be refused at its timeout, and its client may give up earlier. If it is sent again, it gets its old
//! place. It would otherwise start behind all others each time, and might never reach the front.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::request::RequestId;

/// The time within which a request must return. Clients back off for up to a minute.
const RETURN_TIME: Duration = Duration::from_secs(120);
/// The most places that are kept. They take about 6 MiB.
const MAX_PLACES: usize = 65_536;

/// Ordered by conversation, and then by the start of the wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) conversation: Option<u64>,
    pub(super) since: Duration,
    pub(super) claimed_age: Duration,
    /// Tells the rollouts of one task apart, which share a key.
    pub(super) id: RequestId,
    pub(super) prompt_tokens: u32,
}

/// With the time at which each expires.
#[derive(Debug, Default)]
pub(super) struct KeptPlaces(BTreeMap<Place, Duration>);

impl KeptPlaces {
    pub(super) fn keep(&mut self, now: Duration, place: Place) {
        if self.0.len() < MAX_PLACES {
            self.0.insert(place, now + RETURN_TIME);
        }
    }

    /// Removes and returns the best place of a conversation.
    pub(super) fn take(&mut self, conversation: Option<u64>) -> Option<Place> {
        let place = self.of(conversation).next()?;
        self.0.remove(&place);
        Some(place)
    }

    /// Returns the places of a conversation, best first.
    pub(super) fn of(&self, conversation: Option<u64>) -> impl Iterator<Item = Place> {
        let lowest = Place {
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
