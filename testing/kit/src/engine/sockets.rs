//! The ZeroMQ sockets of an engine's rank: one publishes batches, the other answers replay
//! requests.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::{Batch, Event};
use crate::{ReservedPort, wait};

/// The first byte of the message by which an XPUB socket reports a subscription.
const SUBSCRIBED: u8 = 1;

/// The sequence number that ends a replay.
const END_SEQ: u64 = u64::MAX;

/// The publisher of one data-parallel rank. Like a real one, it drops messages while it has no
/// subscriber.
pub struct EventSocket {
    socket: Mutex<zmq::Socket>,
    address: SocketAddr,
    rank: u32,
    next_seq: AtomicU64,
    /// `None` if the test holds the port.
    reserved: Option<ReservedPort>,
}

impl EventSocket {
    /// Starts a publisher of rank 0 on a port of its own.
    pub fn start() -> Self {
        let port = ReservedPort::new().expect("a free port");
        let mut socket = Self::bind(port.address());
        socket.reserved = Some(port);
        socket
    }

    /// Starts a publisher of rank 0 at `address`, whose port the test has reserved.
    pub fn bind(address: SocketAddr) -> Self {
        let socket = publisher();
        bind(&socket, address);
        Self::new(socket, address)
    }

    /// Starts a publisher of rank 0 that connects to a subscriber at `address`.
    pub fn connect(address: SocketAddr) -> Self {
        let socket = publisher();
        socket.connect(&endpoint(address)).expect("an endpoint");
        Self::new(socket, address)
    }

    fn new(socket: zmq::Socket, address: SocketAddr) -> Self {
        Self {
            socket: Mutex::new(socket),
            address,
            rank: 0,
            next_seq: AtomicU64::new(0),
            reserved: None,
        }
    }

    /// Sets the rank that [`Self::publish`] writes into its batches.
    #[must_use]
    pub fn with_rank(mut self, rank: u32) -> Self {
        self.rank = rank;
        self
    }

    /// Returns the address at which the socket was bound, or to which it connects.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the port of [`Self::address`].
    pub fn port(&self) -> u16 {
        self.address.port()
    }

    /// Returns [`Self::address`] as a ZeroMQ endpoint.
    pub fn endpoint(&self) -> String {
        endpoint(self.address)
    }

    /// Waits for the next subscription, so that it receives all later messages. Each subscription
    /// ends one wait.
    pub async fn wait_for_subscriber(&self) {
        wait::until("a subscription", async || self.take_subscription()).await;
    }

    /// Like [`Self::wait_for_subscriber`], for a test without a runtime.
    pub fn wait_for_subscriber_blocking(&self) {
        wait::until_blocking("a subscription", || self.take_subscription());
    }

    fn take_subscription(&self) -> bool {
        let socket = self.socket.lock();
        std::iter::from_fn(|| socket.recv_bytes(zmq::DONTWAIT).ok())
            .any(|message| message.first() == Some(&SUBSCRIBED))
    }

    /// Publishes a batch with the next sequence number. The first is 0.
    pub fn publish(&self, events: &[Event]) {
        self.publish_as(self.next_seq.load(Ordering::Relaxed), events);
    }

    /// Returns the sequence number of the last published batch; `None` before the first.
    pub fn last_seq(&self) -> Option<u64> {
        self.next_seq.load(Ordering::Relaxed).checked_sub(1)
    }

    /// Publishes a batch with any sequence number. [`Self::publish`] continues after it.
    pub fn publish_as(&self, seq: u64, events: &[Event]) {
        let batch = Batch {
            rank: self.rank,
            ..Batch::from_events(events)
        };
        self.send(seq, &batch.encode());
        self.next_seq.store(seq + 1, Ordering::Relaxed);
    }

    /// Sends any payload with an empty topic and a sequence number.
    pub fn send(&self, seq: u64, payload: &[u8]) {
        self.send_frames(&[&b""[..], &seq.to_be_bytes(), payload]);
    }

    /// Sends a message of any frames.
    pub fn send_frames(&self, frames: &[impl AsRef<[u8]>]) {
        let frames = frames.iter().map(AsRef::<[u8]>::as_ref);
        let socket = self.socket.lock();
        socket.send_multipart(frames, 0).expect("an open socket");
    }

    /// Closes the port and all connections, as when the engine ends. The port stays reserved.
    pub fn stop(&self) {
        *self.socket.lock() = publisher();
    }

    /// Stops the socket and binds its address again, as when the engine restarts. Sequence numbers
    /// start at 0 again.
    pub fn restart(&self) {
        self.stop();
        self.next_seq.store(0, Ordering::Relaxed);
        bind(&self.socket.lock(), self.address);
    }
}

/// A request for the batches from `first` on.
#[derive(Debug)]
pub struct ReplayRequest {
    /// The first sequence number that the subscriber asks for.
    pub first: u64,
    peer: Vec<u8>,
}

/// A replay socket, whose requests the test answers message by message.
pub struct ReplaySocket {
    socket: Mutex<zmq::Socket>,
    address: SocketAddr,
    /// `None` if the test holds the port.
    reserved: Option<ReservedPort>,
}

impl ReplaySocket {
    /// Starts a replay socket on a port of its own.
    pub fn start() -> Self {
        let port = ReservedPort::new().expect("a free port");
        let mut socket = Self::bind(port.address());
        socket.reserved = Some(port);
        socket
    }

    /// Starts a replay socket at `address`, whose port the test has reserved.
    pub fn bind(address: SocketAddr) -> Self {
        let socket = open(zmq::ROUTER);
        bind(&socket, address);
        Self {
            socket: Mutex::new(socket),
            address,
            reserved: None,
        }
    }

    /// Returns the socket's ZeroMQ endpoint.
    pub fn endpoint(&self) -> String {
        endpoint(self.address)
    }

    /// Returns the oldest request that was not returned before, if there is one.
    pub fn take_request(&self) -> Option<ReplayRequest> {
        let frames = self.socket.lock().recv_multipart(zmq::DONTWAIT).ok()?;
        let [peer, _delimiter, first] = <[Vec<u8>; 3]>::try_from(frames).expect("three frames");
        let first = u64::from_be_bytes(first.try_into().expect("a number of 8 bytes"));
        Some(ReplayRequest { first, peer })
    }

    /// Sends one batch in reply to `request`.
    pub fn send(&self, request: &ReplayRequest, seq: u64, payload: &[u8]) {
        self.send_with_frame(request, &seq.to_be_bytes(), payload);
    }

    /// Like [`Self::send`], with any bytes as the sequence frame.
    pub fn send_with_frame(&self, request: &ReplayRequest, sequence_frame: &[u8], payload: &[u8]) {
        let frames = [&request.peer[..], b"", sequence_frame, payload];
        let socket = self.socket.lock();
        socket.send_multipart(frames, 0).expect("an open socket");
    }

    /// Ends the reply to `request`.
    pub fn finish(&self, request: &ReplayRequest) {
        self.send(request, END_SEQ, b"");
    }
}

/// Opens a socket in a context of its own, so that dropping it returns only when its port is
/// closed.
fn open(kind: zmq::SocketType) -> zmq::Socket {
    let socket = zmq::Context::new().socket(kind).expect("a socket");
    socket.set_linger(0).expect("a valid option");
    // Without a high-water mark, a slow subscriber loses nothing.
    socket.set_sndhwm(0).expect("a valid option");
    socket
}

/// Opens an XPUB socket, which reports subscriptions, unlike PUB.
fn publisher() -> zmq::Socket {
    let socket = open(zmq::XPUB);
    socket.set_xpub_verbose(true).expect("a valid option");
    socket
}

fn bind(socket: &zmq::Socket, address: SocketAddr) {
    // A child process that another test is starting holds a copy of the previous listener until it
    // calls exec.
    wait::until_blocking(format!("{address} is free"), || {
        socket.bind(&endpoint(address)).is_ok()
    });
}

fn endpoint(address: SocketAddr) -> String {
    format!("tcp://{address}")
}
