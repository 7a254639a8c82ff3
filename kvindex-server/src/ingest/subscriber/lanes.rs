//! Commands in flight from an ingest thread to the index. Streams whose commands go to the same log share a lane. Each
//! lane has at most one running sink call. Meanwhile its streams keep receiving, and other lanes are not blocked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use kvindex_core::StreamId;
use parking_lot::Mutex;

use super::Order;
use crate::ingest::service::NotTaken;

/// Capacity of the report queue. Above the number of lanes, each of which has one running call: a cluster has at most
/// 256 shards.
const MAX_REPORTS: usize = 1024;

/// Reports the result of a sink call to its ingest thread. If dropped without [`Taken::finish`], it reports that no
/// command was accepted.
pub struct Taken {
    lane: usize,
    thread: ThreadId,
    reports: SyncSender<Report>,
    waker: Arc<Mutex<zmq::Socket>>,
    result: Result<(), NotTaken>,
}

impl Taken {
    /// Reports that all commands were accepted, or which were not.
    pub fn finish(mut self, result: Result<(), NotTaken>) {
        self.result = result;
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        let result = std::mem::replace(&mut self.result, Ok(()));
        // An error means that the thread has ended.
        let _ = self.reports.send(Report { lane: self.lane, result });
        if std::thread::current().id() != self.thread {
            // If the queue is full, a wake-up is already pending.
            let _ = self.waker.lock().send(&b""[..], zmq::DONTWAIT);
        }
    }
}

/// Result of a lane's sink call.
struct Report {
    lane: usize,
    result: Result<(), NotTaken>,
}

/// A running sink call.
pub(super) struct Call {
    /// The streams that were served when its commands were built.
    pub(super) streams: Vec<StreamId>,
    /// Size of its commands in bytes.
    bytes: usize,
    pub(super) since: Instant,
}

/// The lanes of one thread.
pub(super) struct Lanes {
    under_way: BTreeMap<usize, Call>,
    reports: (SyncSender<Report>, Receiver<Report>),
    waker: Arc<Mutex<zmq::Socket>>,
    /// Control messages for streams with commands in flight, in order of arrival.
    postponed: Vec<Order>,
}

impl Lanes {
    pub(super) fn new(waker: Arc<Mutex<zmq::Socket>>) -> Self {
        Self { under_way: BTreeMap::new(), reports: sync_channel(MAX_REPORTS), waker, postponed: Vec::new() }
    }

    /// Returns true if the lane has commands in flight.
    pub(super) fn is_busy(&self, lane: usize) -> bool {
        self.under_way.contains_key(&lane)
    }

    /// Returns the streams with commands in flight in a lane.
    pub(super) fn streams(&self, lane: usize) -> Vec<StreamId> {
        self.under_way.get(&lane).map_or_else(Vec::new, |call| call.streams.clone())
    }

    /// Returns the size of all commands in flight in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.under_way.values().map(|call| call.bytes).sum()
    }

    /// Records the start of a lane's sink call.
    pub(super) fn begin(&mut self, lane: usize, streams: Vec<StreamId>, bytes: usize) -> Taken {
        self.under_way.insert(lane, Call { streams, bytes, since: Instant::now() });
        Taken {
            lane,
            thread: std::thread::current().id(),
            reports: self.reports.0.clone(),
            waker: Arc::clone(&self.waker),
            result: Err(NotTaken::All),
        }
    }

    /// Returns the next finished call with its result, without blocking.
    pub(super) fn ended(&mut self) -> Option<(Call, Result<(), NotTaken>)> {
        let report = self.reports.1.try_recv().ok()?;
        self.end(report)
    }

    /// Waits up to `timeout` for a call to finish. Returns true if one was running.
    pub(super) fn await_end(&mut self, timeout: Duration) -> bool {
        let waits = !self.under_way.is_empty();
        if waits && let Ok(report) = self.reports.1.recv_timeout(timeout) {
            self.end(report);
        }
        waits
    }

    fn end(&mut self, report: Report) -> Option<(Call, Result<(), NotTaken>)> {
        self.under_way.remove(&report.lane).map(|call| (call, report.result))
    }

    /// Returns the message if it can be executed now. A control message for a stream with commands in flight is
    /// postponed, and so are later control messages for that stream.
    pub(super) fn admit(&mut self, order: Order) -> Option<Order> {
        let Some(stream) = order.stream() else { return Some(order) };
        let waits = self.under_way.values().any(|call| call.streams.contains(stream))
            || self.postponed.iter().any(|earlier| earlier.stream() == Some(stream));
        if waits {
            self.postponed.push(order);
            return None;
        }
        Some(order)
    }

    /// Removes and returns the postponed control messages. They must go through [`Lanes::admit`] again.
    pub(super) fn postponed(&mut self) -> Vec<Order> {
        std::mem::take(&mut self.postponed)
    }
}
