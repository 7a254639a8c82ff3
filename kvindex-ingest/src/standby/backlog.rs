//! Stores received batches in arrival order until the index is known to contain them. Connection
//! changes are stored between the batches, because each marks a possible engine restart, which
//! would begin a new *generation*.

use std::cmp::Ordering;
use std::collections::VecDeque;

use crate::sequencer::{Arrival, Resume, VerifiedPosition};

/// A change of the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LinkChange {
    /// Connected again. Messages of the earlier connection may still follow.
    Connecting,
    /// Connected. All messages that follow came on this connection.
    Connected,
    Disconnected,
    /// Still connected, but the messages that follow come from another engine.
    Replaced,
    /// Already connected, for a new sequencer that has not seen the connection event. No new
    /// connection begins here.
    StillConnected,
}

/// An entry of the backlog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum BacklogItem<B> {
    Batch(Arrival<B>),
    Link(LinkChange),
}

/// Approximate size of a batch without its payload, in bytes.
const BATCH_OVERHEAD_BYTES: usize = 256;

/// Number of batches above which every new message triggers a trim of the batches that the index
/// has applied.
const LARGE_BATCHES: usize = 16_384;
/// Size in bytes above which every new message triggers a trim of the batches that the index has
/// applied.
const LARGE_BYTES: usize = 32 << 20;

/// Whether to keep the unread connection changes that precede a dropped batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnreadChanges {
    /// Keep the changes, because a sequencer still has to read them.
    Keep,
    Drop,
}

/// Progress of the last search for a batch, so that the next search can resume there.
#[derive(Debug, Clone, Copy)]
struct BatchSearch {
    seq: u64,
    digest: u64,
    /// Number of items at the front that were compared with the batch.
    compared: usize,
}

/// A batch that was dropped to free memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DroppedBatch {
    pub(super) seq: u64,
    pub(super) digest: u64,
    /// Whether the sequencer had read the batch.
    pub(super) was_read: bool,
}

/// Unread batches that were dropped to free memory. The index may lack them, so they still count
/// for its lag.
#[derive(Debug, Clone, Copy)]
struct MissingBatches {
    /// Arrival time of the first dropped batch.
    since_ms: u64,
    /// Sequence number and digest of the last dropped batch.
    last: (u64, u64),
}

/// A queue of batches and connection changes. The sequencer, which orders batches and detects
/// losses, reads it from the front.
#[derive(Debug)]
pub(super) struct Backlog<B> {
    items: VecDeque<(BacklogItem<B>, u64)>,
    /// Number of items at the front that the sequencer has read.
    read: usize,
    batches: usize,
    bytes: usize,
    searched: Option<BatchSearch>,
    missing: Option<MissingBatches>,
    /// The *verified position*: a batch that the index contains, and that arrived before the first
    /// item on the same connection. It proves which generation that connection belongs to.
    verified: Option<VerifiedPosition>,
    /// Whether the first item may have arrived on either the old or the new connection of a
    /// reconnect.
    origin_unclear: bool,
    last_ms: u64,
}

impl<B: Clone> Backlog<B> {
    pub(super) fn new() -> Self {
        Self {
            items: VecDeque::new(),
            read: 0,
            batches: 0,
            bytes: 0,
            searched: None,
            missing: None,
            verified: None,
            origin_unclear: false,
            last_ms: 0,
        }
    }

    /// Appends a batch.
    pub(super) fn push(&mut self, arrival: Arrival<B>, now_ms: u64) {
        self.batches += 1;
        self.bytes = self
            .bytes
            .saturating_add(arrival.bytes + BATCH_OVERHEAD_BYTES);
        self.last_ms = now_ms;
        self.items.push_back((BacklogItem::Batch(arrival), now_ms));
    }

    /// Drops and returns the oldest batch, or `None` if there is none.
    pub(super) fn drop_oldest(&mut self, changes: UnreadChanges) -> Option<DroppedBatch> {
        let at = self
            .items
            .iter()
            .position(|(item, _)| item.mark().is_none())?;
        let was_read = at < self.read;
        let since_ms = self.oldest_ms()?;
        let item = if changes == UnreadChanges::Keep && !was_read && at > 0 {
            self.searched = None;
            self.items.remove(at).map(|(item, _)| self.subtract(item))
        } else {
            (0..at).for_each(|_| drop(self.pop()));
            self.pop()
        };
        let Some(BacklogItem::Batch(Arrival { seq, digest, .. })) = item else {
            return None;
        };
        if !was_read {
            let last = (seq, digest);
            self.missing = Some(MissingBatches { since_ms, last });
        }
        Some(DroppedBatch {
            seq,
            digest,
            was_read,
        })
    }

    /// Forgets the dropped batches. Called after a complete replay, in which the engine has resent
    /// all of them that it still buffers.
    pub(super) fn forget_missing(&mut self) {
        self.missing = None;
    }

    /// Returns the size of the batches in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Inserts a connection change before the last `newer` batches.
    pub(super) fn mark(&mut self, mark: LinkChange, newer: usize) {
        self.searched = None;
        let mut at = self.items.len().saturating_sub(newer).max(self.read);
        // Connections on which nothing was received are not recorded.
        while let Some(before) = at.checked_sub(1).filter(|before| *before >= self.read)
            && let Some((BacklogItem::Link(last), _)) = self.items.get(before)
        {
            if *last == mark {
                return;
            }
            if !mark.replaces(*last) {
                break;
            }
            self.items.remove(before);
            at = before;
        }
        self.items
            .insert(at, (BacklogItem::Link(mark), self.last_ms));
    }

    /// Returns the next unread item and its arrival time.
    pub(super) fn next(&mut self) -> Option<(BacklogItem<B>, u64)> {
        let item = self.items.get(self.read)?.clone();
        self.read += 1;
        if item.0.mark().is_none() {
            // Stop tracking the dropped batches, because the sequencer now detects their loss from
            // this batch's sequence number.
            self.missing = None;
        }
        Some(item)
    }

    pub(super) fn has_next(&self) -> bool {
        self.read < self.items.len()
    }

    /// Returns true if the engine may have restarted after the items that were read. O(1) if all
    /// items are batches.
    pub(super) fn has_unread_connection(&self) -> bool {
        let mut unread = self.items.range(self.read..);
        self.items.len() > self.batches
            && unread.any(|(item, _)| item.mark().is_some_and(LinkChange::is_new))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty() && self.missing.is_none()
    }

    /// Restarts reading from the front, for a new sequencer.
    pub(super) fn rewind(&mut self) {
        self.read = 0;
        self.searched = None;
        self.items
            .retain(|(item, _)| item.mark() != Some(LinkChange::StillConnected));
    }

    /// Drops the items that were read. `verified` is the verified position after them, if any.
    pub(super) fn drop_read(&mut self, verified: Option<VerifiedPosition>) {
        for _ in 0..self.read {
            if let Some(BacklogItem::Batch(_)) = self.pop() {
                self.verified = None;
            }
        }
        if verified.is_some() {
            self.verified = verified;
            self.origin_unclear = false;
        }
    }

    /// Drops all items before the newest connection. Returns true if batches are left.
    pub(super) fn keep_newest_connection(&mut self) -> bool {
        let last = self
            .items
            .iter()
            .rposition(|(item, _)| item.mark().is_some_and(LinkChange::is_new));
        for _ in 0..last.map_or(0, |last| last + 1) {
            self.pop();
        }
        self.batches > 0
    }

    /// Drops batches that the index has applied. Keeps the batches after the index's last batch, or
    /// all batches if the index's position cannot be located in the backlog.
    pub(super) fn trim(&mut self, applied: &Resume) {
        let batches_before = self.batches;
        self.trim_items(applied);
        let has_later_batch = self.batches < batches_before;
        if has_later_batch || self.has_reached_missing(applied) {
            self.missing = None;
        }
    }

    /// Returns true if the index is known to be at the last dropped batch, or past it.
    fn has_reached_missing(&self, applied: &Resume) -> bool {
        let Some((missing, last_applied)) = self.missing.zip(applied.applied) else {
            return false;
        };
        let (seq, _) = missing.last;
        let is_same_generation = self.verified_in(applied).is_some();
        applied.last() == Some(missing.last) || is_same_generation && last_applied.0 >= seq
    }

    fn trim_items(&mut self, applied: &Resume) {
        let Some(last) = applied.applied.map(|seq| seq.0) else {
            return;
        };
        let verified = self.verified_in(applied);
        if let Some(verified) = verified.filter(|verified| verified.seq >= last) {
            // The index's last batch was already received, so any copy in the backlog is a
            // duplicate.
            return self.trim_to(verified, last, applied.payload_digest);
        }
        let position = applied
            .last()
            .and_then(|(seq, digest)| self.find(seq, digest));
        if let (Some(position), Some(digest)) = (position, applied.payload_digest) {
            for _ in 0..=position {
                self.pop();
            }
            self.verified = Some(VerifiedPosition {
                generation: applied.generation,
                seq: last,
                digest,
            });
        } else if let Some(verified) = verified {
            self.trim_to(verified, last, applied.payload_digest);
        }
    }

    /// Returns the position of a batch in the queue. Skips items that were compared with it before.
    fn find(&mut self, seq: u64, digest: u64) -> Option<usize> {
        let from = self
            .searched
            .filter(|last| last.seq == seq && last.digest == digest)
            .map_or(0, |last| last.compared);
        self.searched = Some(BatchSearch {
            seq,
            digest,
            compared: self.items.len(),
        });
        self.items
            .range(from..)
            .position(|(item, _)| item.is(seq, digest))
            .map(|at| from + at)
    }

    /// Drops the batches that the index has applied, when its last batch cannot be found in the
    /// backlog. `verified` is an applied batch from the same connection, so the index also contains
    /// the batches that follow it with increasing numbers, up to `last`.
    fn trim_to(&mut self, mut verified: VerifiedPosition, last: u64, digest: Option<u64>) {
        while let Some((BacklogItem::Batch(arrival), _)) = self.items.front() {
            let is_duplicate = (arrival.seq, arrival.digest) == (verified.seq, verified.digest);
            let known = arrival.seq > verified.seq
                && (arrival.seq < last || arrival.seq == last && digest.is_none());
            if !is_duplicate && !known {
                break;
            }
            verified.seq = arrival.seq;
            verified.digest = arrival.digest;
            self.pop();
        }
        self.verified = Some(verified);
    }

    /// Returns the verified position if it is in the index's generation and the first item's
    /// connection is known.
    fn verified_in(&self, applied: &Resume) -> Option<VerifiedPosition> {
        self.verified
            .filter(|verified| !self.origin_unclear && verified.generation == applied.generation)
    }

    /// Returns the verified position if it proves that the first item belongs to the generation of
    /// `resume`.
    pub(super) fn verified_position(&self, resume: &Resume) -> Option<VerifiedPosition> {
        let last = resume.applied?.0;
        self.verified_in(resume)
            .filter(|verified| match verified.seq.cmp(&last) {
                Ordering::Less => resume.payload_digest.is_some(),
                Ordering::Equal => resume
                    .payload_digest
                    .is_none_or(|digest| digest == verified.digest),
                Ordering::Greater => false,
            })
    }

    /// Returns true if this connection is known to belong to another generation than the index's.
    pub(super) fn is_of_another_generation(&self, resume: &Resume) -> bool {
        self.verified
            .is_some_and(|verified| verified.generation != resume.generation)
    }

    pub(super) fn is_large(&self) -> bool {
        self.batches > LARGE_BATCHES || self.bytes > LARGE_BYTES
    }

    /// Returns the arrival time of the oldest batch, including dropped ones that the index may
    /// lack.
    pub(super) fn oldest_ms(&self) -> Option<u64> {
        self.received_ms(0)
    }

    /// Like [`Self::oldest_ms`], without the batches that were read.
    pub(super) fn unread_ms(&self) -> Option<u64> {
        self.received_ms(self.read)
    }

    fn received_ms(&self, from: usize) -> Option<u64> {
        if let Some(missing) = self.missing {
            return Some(missing.since_ms);
        }
        let mut items = self.items.range(from..);
        items
            .find(|(item, _)| item.mark().is_none())
            .map(|(_, at_ms)| *at_ms)
    }

    /// Removes the first item. A new connection invalidates the verified position.
    fn pop(&mut self) -> Option<BacklogItem<B>> {
        let (item, _) = self.items.pop_front()?;
        self.read = self.read.saturating_sub(1);
        if let Some(search) = &mut self.searched {
            search.compared = search.compared.saturating_sub(1);
        }
        if let BacklogItem::Link(mark) = &item
            && mark.is_new()
        {
            self.verified = None;
            self.origin_unclear = *mark == LinkChange::Connecting;
        }
        Some(self.subtract(item))
    }

    /// Subtracts a removed item from the totals.
    fn subtract(&mut self, item: BacklogItem<B>) -> BacklogItem<B> {
        if let BacklogItem::Batch(arrival) = &item {
            self.batches -= 1;
            self.bytes = self
                .bytes
                .saturating_sub(arrival.bytes + BATCH_OVERHEAD_BYTES);
        }
        item
    }
}

impl LinkChange {
    /// Returns true if a new generation begins, or may begin, here.
    fn is_new(self) -> bool {
        matches!(self, Self::Connecting | Self::Connected | Self::Replaced)
    }

    /// Returns true if this change makes the one directly before it redundant.
    fn replaces(self, before: Self) -> bool {
        self != Self::StillConnected && matches!(before, Self::Connecting | Self::Connected)
    }
}

impl<B> BacklogItem<B> {
    fn mark(&self) -> Option<LinkChange> {
        match self {
            Self::Batch(_) => None,
            Self::Link(mark) => Some(*mark),
        }
    }

    fn is(&self, seq: u64, digest: u64) -> bool {
        matches!(self, Self::Batch(arrival) if arrival.seq == seq && arrival.digest == digest)
    }
}
