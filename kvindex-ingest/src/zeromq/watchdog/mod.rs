//! Keeps the memory that libzmq holds within the byte budget. libzmq limits a queue in messages,
//! not in bytes, and does not limit the parts of one message. It also reads while the socket's
//! reader is busy, so the check has a thread of its own. The design and its limits are in
//! `docs/decisions/0034-memory-in-libzmq.md`.
//!
//! ```text
//!   held = bytes that libzmq read from a connection − bytes that it delivered + its overhead for small parts
//!   all sockets hold more than the limit        ▶ close the connections that hold most; complete messages stay
//!   all sockets hold more than twice the limit  ▶ also discard the unread messages of the sockets that hold most
//! ```

mod context;
mod kernel;
mod socket;
mod usage;

use std::cmp::Reverse;
use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use kvindex_os::ThreadMemory;
use parking_lot::Mutex;

use crate::counters::IngestCounters;
use crate::error::catch_panic;
use crate::limits::MAX_PAYLOAD_BYTES;
use context::CopyingContext;
pub(super) use socket::MeteredSocket;

/// Interval at which the memory touched by libzmq's threads is sampled. At 10 Gbit/s, 25 MB arrive
/// per interval.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The connections are checked when libzmq has touched this many new bytes. A check costs four
/// system calls for each socket.
const CHECK_AFTER_BYTES: u64 = 4 << 20;

/// Longest interval between two checks of the connections.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Bytes that libzmq may hold even if the streams' buffered batches use the whole budget, so that
/// the largest valid batch can arrive.
const MIN_LIMIT_BYTES: u64 = MAX_PAYLOAD_BYTES as u64 + (1 << 20);

/// Limits the memory of all sockets that were opened in its contexts.
pub(super) struct Watchdog {
    budget: u64,
    counters: Arc<IngestCounters>,
    sockets: Mutex<Vec<Weak<MeteredSocket>>>,
    threads: Mutex<Vec<ThreadMemory>>,
}

/// A ZeroMQ context whose sockets count against the budget.
pub(super) struct MeteredContext {
    context: Arc<CopyingContext>,
    watchdog: Arc<Watchdog>,
}

impl MeteredContext {
    /// Creates a socket. `label` names it in the log; `events` are those that
    /// [`MeteredSocket::take_events`] returns.
    pub(super) fn socket(
        &self,
        kind: zmq::SocketType,
        label: String,
        events: &[zmq::SocketEvent],
    ) -> zmq::Result<Arc<MeteredSocket>> {
        let socket = Arc::new(MeteredSocket::open(&self.context, kind, label, events)?);
        self.watchdog.sockets.lock().push(Arc::downgrade(&socket));
        Ok(socket)
    }
}

impl Watchdog {
    /// Starts the thread, which ends when the watchdog and its contexts are dropped. `budget` is
    /// the limit in bytes for libzmq's memory and the streams' buffered batches together.
    pub(super) fn start(budget: usize, counters: Arc<IngestCounters>) -> io::Result<Arc<Self>> {
        if !kvindex_os::CAN_MEASURE_SOCKETS {
            tracing::warn!(
                "cannot measure ZeroMQ's memory on this system, so a faulty engine can exceed the ingest budget; use \
                 Linux in production"
            );
        }
        let (sockets, threads) = Default::default();
        let watchdog = Arc::new(Self {
            budget: budget as u64,
            counters,
            sockets,
            threads,
        });
        let weak = Arc::downgrade(&watchdog);
        std::thread::Builder::new()
            .name("ingest-memory".into())
            .spawn(move || run(&weak))?;
        Ok(watchdog)
    }

    /// Creates a context, and watches the memory of its threads.
    pub(super) fn new_context(self: &Arc<Self>) -> io::Result<MeteredContext> {
        let context = Arc::new(catch_panic(CopyingContext::new)??);
        // libzmq starts its threads with the first socket.
        let threads = kernel::threads_started_by(|| Ok(context.socket(zmq::PAIR).map(drop)?))?;
        self.threads.lock().extend(threads);
        Ok(MeteredContext {
            context,
            watchdog: Arc::clone(self),
        })
    }

    /// Measures all sockets and enforces the limit. `growth` is the memory that libzmq's threads
    /// have newly touched since the last check, minus the message bytes already accounted for.
    /// Returns the bytes that libzmq has newly read from its connections but not yet delivered.
    fn check(&self, growth: u64) -> u64 {
        let sockets = self.open_sockets();
        let samples: Vec<_> = sockets.iter().map(|socket| socket.sample()).collect();
        let overheads = usage::share_overhead(growth, &samples);
        let charged = sockets.iter().zip(overheads);
        let mut by_bytes: Vec<_> = charged
            .map(|(socket, bytes)| (socket.charge(bytes), socket))
            .collect();
        by_bytes.sort_unstable_by_key(|(held, _)| Reverse(*held));
        self.enforce_limit(&by_bytes);
        samples.iter().map(|sample| sample.increase).sum()
    }

    /// Enforces the limit on sockets that are sorted by their bytes, largest first.
    fn enforce_limit(&self, by_bytes: &[(u64, &Arc<MeteredSocket>)]) {
        let total: u64 = by_bytes.iter().map(|(held, _)| held).sum();
        self.counters.zeromq_bytes.set(total);
        let limit = self
            .budget
            .saturating_sub(self.counters.held_bytes.get())
            .max(MIN_LIMIT_BYTES);
        let mut rest = total;
        for (held, socket) in by_bytes {
            if rest <= limit {
                break;
            }
            let closed = if rest > 2 * limit {
                socket.discard()
            } else {
                socket.close_largest(rest - limit)
            };
            self.counters.connections_closed.add(closed);
            rest -= held;
        }
    }

    fn open_sockets(&self) -> Vec<Arc<MeteredSocket>> {
        let mut sockets = self.sockets.lock();
        sockets.retain(|socket| socket.strong_count() > 0);
        sockets.iter().filter_map(Weak::upgrade).collect()
    }
}

fn run(watchdog: &Weak<Watchdog>) {
    let mut touched = 0;
    let mut delivered_before = 0;
    let mut increase_before = 0;
    let mut checked_at = Instant::now();
    loop {
        std::thread::sleep(POLL_INTERVAL);
        let Some(watchdog) = watchdog.upgrade() else {
            return;
        };
        touched += watchdog
            .threads
            .lock()
            .iter_mut()
            .map(ThreadMemory::newly_touched)
            .sum::<u64>();
        if touched < CHECK_AFTER_BYTES && checked_at.elapsed() < CHECK_INTERVAL {
            continue;
        }
        let delivered = watchdog.counters.bytes.get();
        // Subtract the bytes that explain the growth: those delivered, and those that the last
        // check found newly read. That check sampled the sockets after the threads, so the page
        // faults for its bytes may appear only now.
        let growth = touched.saturating_sub(delivered - delivered_before + increase_before);
        increase_before = catch_panic(|| watchdog.check(growth)).unwrap_or_else(|error| {
            tracing::error!(%error, "check of ZeroMQ's memory panicked; retrying");
            0
        });
        touched = 0;
        delivered_before = delivered;
        checked_at = Instant::now();
    }
}
