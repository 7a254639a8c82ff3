//! Keeps the memory that libzmq holds within the byte budget. libzmq limits a queue in messages,
//! not in bytes, and does not limit the parts of one message. It also reads while the socket's
//! reader is busy, so the check has a thread of its own.
//!
//! ```text
//!   held = bytes that libzmq read from a connection − bytes that it delivered + its overhead for small parts
//!   all sockets hold more than the limit        ▶ close the connections that hold most; complete messages stay
//!   all sockets hold more than twice the limit  ▶ also discard the unread messages of the sockets that hold most
//! ```
//!
//! The limit is what the backlogs leave of the budget, and at least 65 MiB. The backlogs do not
//! shrink for libzmq, because one engine must not make the others lose batches. A closed connection
//! is handled like any disconnect, and a replay returns the missing batches. Without the second
//! limit, a peer could add to its queue at every reconnect while the reader is busy.
//!
//! # How bytes are counted
//!
//! libzmq does not report how much it holds, so the watchdog counts from outside:
//!
//! | quantity | source |
//! |---|---|
//! | bytes read, TCP | `TCP_INFO`, less the bytes still in the kernel's buffer |
//! | bytes read, Unix sockets | `SO_PEEK_OFF`, which each read lowers |
//! | bytes delivered | the sizes of the frames, with their headers |
//! | the handshake, whose properties libzmq keeps | counts until the connection ends |
//! | dropped bytes (heartbeats, other topics) | count until a message follows an empty queue |
//! | overhead of small parts | page faults of libzmq's threads that the bytes do not explain |
//!
//! The process's resident memory would not do for the overhead. It also grows with the index and
//! with decoding, so valid streams would be closed. Smaller queues and frames would refuse valid
//! batches, and would not limit the parts of a message. A ZMTP client in this crate, or a relay in
//! front of libzmq, would be exact, but would be a second implementation of the engines' protocol.
//!
//! # Limits
//!
//! - Counting needs Linux with `/proc`. Other systems, and sandboxes that lack `TCP_INFO` or page
//!   fault counts, count nothing or only a part.
//! - The limit is enforced by sampling. Data that arrives until the next check exceeds it.
//! - Heavy valid traffic or transparent huge pages can hide the overhead of small parts. The bytes
//!   on the wire still count, but empty parts need 32 times as much memory.
//! - The kernel's socket buffers, each connection's fixed buffers and the batch that is being
//!   decoded are not counted. The properties of a handshake count once, but libzmq stores them
//!   twice.
//! - Each stream queues up to nine batches while its reader is busy, and the first few 33. If
//!   these exceed the limit together, connections of valid engines are closed too. Without a replay
//!   socket, that loses batches.
//! - A publisher that sends ZeroMQ heartbeats can abort the process; see `QUEUED_MESSAGES`.
//! - libzmq accepts a connection to a bound endpoint before kvindex can count it, so a fast flood
//!   can exceed the limit on connections for a moment.
//! - An engine can exceed the limit again at every reconnect, which costs CPU time. With empty
//!   parts, or with connections that end between two checks, it also raises the peak, because
//!   reused memory causes no page faults.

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
