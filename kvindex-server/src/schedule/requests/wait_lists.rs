//! A wait list holds one client's requests for one model that are waiting, or whose decision is not
//! acknowledged yet. One poll keeps the whole list alive, and its cost depends only on the
//! decisions that it returns.
//!
//! Decisions are numbered, and each poll acknowledges the last number that its client has seen. So
//! a lost response loses nothing.

use kvindex_scheduler::RequestId;
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::watch;

use super::expiries::Expiry;
use crate::schedule::messages::ClientKey;

/// Number of decisions in one response. Bounds its size, and the time for which a poll holds the
/// lock.
const DECISIONS_PER_POLL: usize = 256;

/// A request's entry in a wait list. Stored in the request's record.
#[derive(Debug, Clone, Copy)]
pub(super) struct ListEntry {
    pub(super) client: ClientKey,
    /// The number of the request's decision; `None` while it waits.
    number: Option<u64>,
}

/// The result of polling a wait list.
#[derive(Debug)]
pub(super) struct ListChanges {
    /// The requests removed from the list because this poll acknowledged their decisions.
    pub(super) acknowledged: Vec<RequestId>,
    /// The decided requests with their decision numbers, oldest first.
    pub(super) decided: Vec<(u64, RequestId)>,
    pub(super) has_repeats: bool,
    /// Notified on the next decision.
    pub(super) next_decision: watch::Receiver<()>,
}

#[derive(Debug)]
pub(super) struct WaitList {
    /// A random id, so that a client can distinguish this list from its earlier ones and from those
    /// of other nodes.
    pub(super) id: u64,
    pub(super) expiry: Expiry,
    waiting: BTreeSet<RequestId>,
    /// The requests with an unacknowledged decision, keyed by decision number.
    decided: BTreeMap<u64, RequestId>,
    last_number: u64,
    /// The highest decision number that a poll has returned.
    last_returned: u64,
    decisions: watch::Sender<()>,
}

impl WaitList {
    pub(super) fn new() -> Self {
        Self {
            id: fastrand::u64(1..),
            expiry: Expiry::default(),
            waiting: BTreeSet::new(),
            decided: BTreeMap::new(),
            last_number: 0,
            last_returned: 0,
            decisions: watch::Sender::default(),
        }
    }

    /// Adds a waiting request. `client` must be the owner of this list.
    pub(super) fn join(&mut self, request: RequestId, client: ClientKey) -> ListEntry {
        self.waiting.insert(request);
        ListEntry {
            client,
            number: None,
        }
    }

    /// Assigns the next decision number to a request, and wakes pending polls.
    pub(super) fn record_decision(&mut self, request: RequestId, entry: &mut ListEntry) {
        self.waiting.remove(&request);
        self.last_number += 1;
        entry.number = Some(self.last_number);
        self.decided.insert(self.last_number, request);
        self.decisions.send_replace(());
    }

    pub(super) fn leave(&mut self, request: RequestId, entry: ListEntry) {
        if let Some(number) = entry.number {
            self.decided.remove(&number);
        } else {
            self.waiting.remove(&request);
        }
    }

    pub(super) fn into_requests(self) -> impl Iterator<Item = RequestId> {
        self.waiting.into_iter().chain(self.decided.into_values())
    }

    /// Removes the decisions up to the number `received`, and returns the next ones.
    pub(super) fn poll(&mut self, received: u64) -> ListChanges {
        let mut acknowledged = Vec::new();
        // A client cannot acknowledge decisions that no poll has returned yet.
        let received = received.min(self.last_returned);
        while let Some(oldest) = self.decided.first_entry()
            && *oldest.key() <= received
        {
            acknowledged.push(oldest.remove());
        }
        let oldest = self.decided.iter().take(DECISIONS_PER_POLL);
        let decided: Vec<_> = oldest
            .map(|(number, request)| (*number, *request))
            .collect();
        let has_repeats = decided
            .first()
            .is_some_and(|(number, _)| *number <= self.last_returned);
        if let Some((number, _)) = decided.last() {
            self.last_returned = self.last_returned.max(*number);
        }
        ListChanges {
            acknowledged,
            decided,
            has_repeats,
            next_decision: self.decisions.subscribe(),
        }
    }
}
