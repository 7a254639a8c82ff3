//! Newly published event batches that wait, in order of arrival, until the engine has finished
//! resending earlier ones (a replay). Batches that arrived before the replay was requested are
//! marked as *older*, because the replay shows a more recent state of the engine than they do. The
//! memory limit for all buffered events bounds the queue's size.

use std::collections::VecDeque;

use super::Arrival;

/// A queue of held-back batches.
#[derive(Debug)]
pub(super) struct Holdback<B> {
    queue: VecDeque<Arrival<B>>,
    /// Number of batches at the front that arrived before the last replay was requested.
    older: usize,
}

impl<B> Default for Holdback<B> {
    fn default() -> Self {
        Self {
            queue: VecDeque::new(),
            older: 0,
        }
    }
}

impl<B> Holdback<B> {
    /// Appends a batch.
    pub(super) fn push(&mut self, arrival: Arrival<B>) {
        self.queue.push_back(arrival);
    }

    /// Inserts a batch at the front.
    pub(super) fn push_front(&mut self, arrival: Arrival<B>) {
        self.queue.push_front(arrival);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn front(&self) -> Option<&Arrival<B>> {
        self.queue.front()
    }

    /// Returns true if the held batches, followed by `next`, have no gap in their sequence numbers.
    pub(super) fn continues_with(&self, next: &Arrival<B>) -> bool {
        let follows = |one: &Arrival<B>, next: &Arrival<B>| {
            one.seq.checked_add(1) == Some(next.seq)
                || (one.seq, one.digest) == (next.seq, next.digest)
        };
        let after = self.queue.iter().skip(1).chain([next]);
        self.queue
            .iter()
            .zip(after)
            .all(|(one, next)| follows(one, next))
    }

    /// Marks all batches as older than the replay that is being requested.
    pub(super) fn mark_older(&mut self) {
        self.older = self.queue.len();
    }

    /// Returns true if the first batch is older than the last replay.
    pub(super) fn front_is_older(&self) -> bool {
        self.older > 0
    }

    pub(super) fn pop(&mut self) -> Option<Arrival<B>> {
        let arrival = self.queue.pop_front()?;
        self.older = self.older.saturating_sub(1);
        Some(arrival)
    }

    /// Removes and returns all batches.
    pub(super) fn take_all(&mut self) -> VecDeque<Arrival<B>> {
        let all = std::mem::take(&mut self.queue);
        self.clear();
        all
    }

    pub(super) fn clear(&mut self) {
        self.queue.clear();
        self.older = 0;
    }
}
