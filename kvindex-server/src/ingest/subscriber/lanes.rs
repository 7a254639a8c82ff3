//! Commands in flight from an ingest thread to the index. Streams whose commands go to the same log share a lane. Each
//! lane has at most one running sink call. Meanwhile its streams keep receiving, and other lanes are not blocked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use kvindex_core::StreamId;
use parking_lot::Mutex;

use super::ControlMessage;
use crate::ingest::service::RejectedCommands;

/// Capacity of the report queue. Above the number of lanes, each of which has one running call: a cluster has at most
/// 256 shards.
const MAX_REPORTS: usize = 1024;

/// Reports the result of a sink call to its ingest thread. If dropped without [`SinkCompletion::finish`], it reports
/// that no command was accepted.
pub struct SinkCompletion {
    lane: usize,
    thread: ThreadId,
    reports: SyncSender<SinkResult>,
    waker: Arc<Mutex<zmq::Socket>>,
    result: Result<(), RejectedCommands>,
}

impl SinkCompletion {
    /// Reports that all commands were accepted, or which were not.
    pub fn finish(mut self, result: Result<(), RejectedCommands>) {
        self.result = result;
    }
}

impl Drop for SinkCompletion {
    fn drop(&mut self) {
        let result = std::mem::replace(&mut self.result, Ok(()));
        // An error means that the thread has ended.
        let _ = self.reports.send(SinkResult { lane: self.lane, result });
        if std::thread::current().id() != self.thread {
            // If the queue is full, a wake-up is already pending.
            let _ = self.waker.lock().send(&b""[..], zmq::DONTWAIT);
        }
    }
}

/// Result of a lane's sink call.
struct SinkResult {
    lane: usize,
    result: Result<(), RejectedCommands>,
}

/// A running sink call.
pub(super) struct SinkCall {
    /// The streams that were served when its commands were built.
    pub(super) streams: Vec<StreamId>,
    /// Size of its commands in bytes.
    bytes: usize,
    pub(super) since: Instant,
}

/// The lanes of one thread.
pub(super) struct Lanes {
    in_flight: BTreeMap<usize, SinkCall>,
    reports: (SyncSender<SinkResult>, Receiver<SinkResult>),
    waker: Arc<Mutex<zmq::Socket>>,
    /// Control messages for streams with commands in flight, in order of arrival.
    postponed: Vec<ControlMessage>,
}

impl Lanes {
    pub(super) fn new(waker: Arc<Mutex<zmq::Socket>>) -> Self {
        Self { in_flight: BTreeMap::new(), reports: sync_channel(MAX_REPORTS), waker, postponed: Vec::new() }
    }

    /// Returns true if the lane has commands in flight.
    pub(super) fn is_busy(&self, lane: usize) -> bool {
        self.in_flight.contains_key(&lane)
    }

    /// Returns the streams with commands in flight in a lane.
    pub(super) fn streams(&self, lane: usize) -> Vec<StreamId> {
        self.in_flight.get(&lane).map_or_else(Vec::new, |call| call.streams.clone())
    }

    /// Returns the size of all commands in flight in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.in_flight.values().map(|call| call.bytes).sum()
    }

    /// Records the start of a lane's sink call.
    pub(super) fn begin(&mut self, lane: usize, streams: Vec<StreamId>, bytes: usize) -> SinkCompletion {
        self.in_flight.insert(lane, SinkCall { streams, bytes, since: Instant::now() });
        SinkCompletion {
            lane,
            thread: std::thread::current().id(),
            reports: self.reports.0.clone(),
            waker: Arc::clone(&self.waker),
            result: Err(RejectedCommands::All),
        }
    }

    /// Returns the next finished call with its result, without blocking.
    pub(super) fn next_finished(&mut self) -> Option<(SinkCall, Result<(), RejectedCommands>)> {
        let report = self.reports.1.try_recv().ok()?;
        self.end(report)
    }

    /// Waits up to `timeout` for a call to finish. Returns true if one was running.
    pub(super) fn await_end(&mut self, timeout: Duration) -> bool {
        let is_running = !self.in_flight.is_empty();
        if is_running && let Ok(report) = self.reports.1.recv_timeout(timeout) {
            self.end(report);
        }
        is_running
    }

    fn end(&mut self, report: SinkResult) -> Option<(SinkCall, Result<(), RejectedCommands>)> {
        self.in_flight.remove(&report.lane).map(|call| (call, report.result))
    }

    /// Returns the message if it can be executed now. A control message for a stream with commands in flight is
    /// postponed, and so are later control messages for that stream.
    pub(super) fn admit(&mut self, message: ControlMessage) -> Option<ControlMessage> {
        let Some(stream) = message.stream() else { return Some(message) };
        let is_blocked = self.in_flight.values().any(|call| call.streams.contains(stream))
            || self.postponed.iter().any(|earlier| earlier.stream() == Some(stream));
        if is_blocked {
            self.postponed.push(message);
            return None;
        }
        Some(message)
    }

    /// Removes and returns the postponed control messages. They must go through [`Lanes::admit`] again.
    pub(super) fn take_postponed(&mut self) -> Vec<ControlMessage> {
        std::mem::take(&mut self.postponed)
    }
}
