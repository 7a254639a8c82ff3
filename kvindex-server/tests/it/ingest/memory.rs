//! The byte budget includes what libzmq holds: a peer that exceeds it is disconnected, whatever it
//! sends and whatever the ingest thread does meanwhile, and valid batches are still applied.
#![cfg(target_os = "linux")]

use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use kvindex_ingest::internal::StartMode;
use kvindex_ingest::{IngestConfig, SyncPhase};
use kvindex_testkit::{ReservedPort, wait};
use socket2::Socket;

use crate::ingest::rig::{Handle, LED, NEVER, Rig, SinkFn, quick, removed, subscription};

const MIB: usize = 1 << 20;
/// More than libzmq may hold with a small budget (65 MiB), and less than twice that.
const TOO_MANY_MIB: usize = 96;

/// These tests use much memory, so they run one after another. A file lock also holds between test
/// processes.
fn exclusive() -> File {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join("ingest_memory.lock");
    let file = File::create(path).unwrap();
    file.lock().unwrap();
    file
}

fn small_budget() -> IngestConfig {
    quick().with_budget(16 * MIB)
}

/// Returns a frame that is followed by another frame of its message.
fn frame(data: &[u8]) -> Vec<u8> {
    const MORE: u8 = 1;
    let mut frame = last_frame(data);
    frame[0] |= MORE;
    frame
}

/// Returns a frame that ends its message.
fn last_frame(data: &[u8]) -> Vec<u8> {
    const LONG: u8 = 2;
    [&[LONG][..], &(data.len() as u64).to_be_bytes(), data].concat()
}

fn batch(seq: u64, payload: &[u8]) -> Vec<u8> {
    [frame(b""), frame(&seq.to_be_bytes()), last_frame(payload)].concat()
}

/// Returns a valid payload without events, `[0, [], nil, padding]`.
fn padded(bytes: usize) -> Vec<u8> {
    [
        &[0x94, 0, 0x90, 0xc0, 0xc6][..],
        &(bytes as u32).to_be_bytes(),
        &vec![0; bytes],
    ]
    .concat()
}

/// A ZeroMQ peer that writes the wire format itself.
struct Peer(Socket);

impl Peer {
    fn new(socket: impl Into<Socket>, kind: &str) -> Self {
        let mut peer = Self(socket.into());
        peer.0.set_read_timeout(Some(wait::TIMEOUT)).unwrap();
        peer.0.set_write_timeout(Some(wait::TIMEOUT)).unwrap();
        let mut greeting = [0; 64];
        greeting[..16].copy_from_slice(b"\xff\0\0\0\0\0\0\0\0\x7f\x03\0NULL");
        let ready = [
            b"\x05READY\x0bSocket-Type\0\0\0",
            &[kind.len() as u8][..],
            kind.as_bytes(),
        ]
        .concat();
        peer.send(&greeting, 1);
        // libzmq ends a connection whose first command arrives before it has sent its own.
        let _ = peer.0.read_exact(&mut [0; 66]);
        peer.send(&[&[4, ready.len() as u8][..], &ready].concat(), 1);
        peer
    }

    fn accept(listener: &TcpListener, kind: &str) -> Self {
        socket2::SockRef::from(listener)
            .set_read_timeout(Some(wait::TIMEOUT))
            .unwrap();
        Self::new(listener.accept().unwrap().0, kind)
    }

    /// Sends `bytes` several times, or until the connection is closed.
    fn send(&mut self, bytes: &[u8], times: usize) {
        let _ = (0..times).try_for_each(|_| self.0.write_all(bytes));
    }

    fn send_endless_message(mut self) {
        self.send(&frame(&vec![0; MIB]), TOO_MANY_MIB);
        self.assert_closed();
    }

    #[track_caller]
    fn assert_closed(mut self) {
        let ended = self
            .0
            .read_to_end(&mut Vec::new())
            .map_err(|error| error.kind());
        assert!(
            matches!(ended, Ok(_) | Err(ErrorKind::ConnectionReset)),
            "still connected: {ended:?}"
        );
    }
}

fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("tcp://{}", listener.local_addr().unwrap());
    (listener, endpoint)
}

fn followed(mode: StartMode) -> (Rig, TcpListener) {
    let rig = Rig::start(small_budget());
    let (listener, endpoint) = listen();
    rig.ingest
        .subscribe(subscription(0, &endpoint, None), mode)
        .unwrap();
    (rig, listener)
}

#[test]
fn incomplete_message_closes_its_connection_at_every_reconnect() {
    let _exclusive = exclusive();
    let announced = [&[2][..], &(200 * MIB as u64).to_be_bytes()].concat();
    for mode in [LED, StartMode::OnStandby] {
        let (rig, listener) = followed(mode);
        Peer::accept(&listener, "PUB").send_endless_message();
        let mut peer = Peer::accept(&listener, "PUB");
        peer.send(&announced, 1);
        peer.send(&vec![0; MIB], TOO_MANY_MIB);
        peer.assert_closed();
        let counters = rig.ingest.counters();
        rig.wait("counted", |_| {
            counters.connections_closed.get() >= 2 && counters.zeromq_bytes.get() == 0
        });
        let mut engine = Peer::accept(&listener, "PUB");
        engine.send(&batch(0, &removed(1)), 1);
        rig.wait("a batch is received", |rig| rig.status(0).received == 1);
    }
}

/// 16 MiB on the wire are far below the limit, but libzmq needs 512 MiB for them.
#[test]
fn empty_parts_count_with_their_overhead() {
    let _exclusive = exclusive();
    let (_rig, listener) = followed(LED);
    let mut peer = Peer::accept(&listener, "PUB");
    peer.send(&[1, 0].repeat(MIB / 2), 16);
    peer.assert_closed();
}

#[test]
fn ipc_connection_is_counted() {
    let _exclusive = exclusive();
    let rig = Rig::start(small_budget());
    let folder = kvindex_testkit::temp_dir();
    let path = folder.path().join("events");
    let listener = UnixListener::bind(&path).unwrap();
    rig.ingest
        .subscribe(
            subscription(0, &format!("ipc://{}", path.display()), None),
            LED,
        )
        .unwrap();
    let peer = Peer::new(listener.accept().unwrap().0, "PUB");
    // Counting begins at the first check.
    rig.wait("counted", |rig| {
        (&peer.0).write_all(&frame(&[0; 1024])).unwrap();
        rig.ingest.counters().zeromq_bytes.get() > 0
    });
    peer.send_endless_message();
}

#[test]
fn only_the_offending_peer_of_a_bound_endpoint_is_closed() {
    let _exclusive = exclusive();
    let rig = Rig::start(small_budget());
    let port = ReservedPort::new().unwrap();
    rig.ingest
        .subscribe(
            subscription(0, &format!("bind+tcp://{}", port.address()), None),
            LED,
        )
        .unwrap();
    let connect = || Peer::new(TcpStream::connect(port.address()).unwrap(), "PUB");
    let offender = connect();
    let mut engine = connect();
    // Together more than the limit, so they must be subtracted from the right connection.
    for seq in 0..12 {
        engine.send(&batch(seq, &padded(8 * MIB)), 1);
        rig.wait("applied", |rig| rig.view(0).next() == seq + 1);
    }
    offender.send_endless_message();
    engine.send(&batch(12, &removed(1)), 1);
    rig.wait("applied", |rig| rig.status(0).received == 13);
}

#[test]
fn closed_replay_is_requested_again() {
    let _exclusive = exclusive();
    // No timer may close the replay or request the next one.
    let config = small_budget()
        .with_replay_timeout(NEVER)
        .with_idle_poll(NEVER);
    let rig = Rig::start(config);
    let (events, endpoint) = listen();
    let (replays, replay_endpoint) = listen();
    rig.ingest
        .subscribe(subscription(0, &endpoint, Some(&replay_endpoint)), LED)
        .unwrap();
    let _engine = Peer::accept(&events, "PUB");
    // Skips connections without a request: the check of the endpoint, and reconnects of a closed
    // replay.
    let request = || loop {
        let mut peer = Peer::accept(&replays, "ROUTER");
        let rest_of_ready = 41;
        match peer.0.read_exact(&mut vec![0; rest_of_ready + 12]) {
            Ok(()) => return peer,
            Err(error) => assert_ne!(error.kind(), ErrorKind::WouldBlock, "no request"),
        }
    };
    request().send_endless_message();
    let mut replay = request();
    replay.send(&[batch(0, &removed(1)), batch(u64::MAX, b"")].concat(), 1);
    rig.wait("replayed", |rig| rig.view(0).applied() == 1);
}

/// Follows streams 1 to `count`, and returns their engines.
fn connect_streams(ingest: &Handle, count: u32) -> Vec<Peer> {
    kvindex_testkit_node::raise_open_file_limit();
    let (listener, endpoint) = listen();
    let connect = |number| {
        ingest
            .subscribe(subscription(number, &endpoint, None), LED)
            .unwrap();
        Peer::accept(&listener, "PUB")
    };
    (1..=count).map(connect).collect()
}

/// A service whose thread is blocked in the sink, as while it decodes a large batch or waits for
/// the index.
struct Blocked {
    ingest: Handle,
    listener: TcpListener,
    /// The sink returns when this is set.
    released: Arc<OnceLock<()>>,
    /// Engines of further streams.
    others: Vec<Peer>,
}

impl Blocked {
    fn start(others: u32) -> (Self, Peer) {
        let entered = Arc::new(OnceLock::new());
        let released = Arc::new(OnceLock::new());
        let sink = SinkFn({
            let entered = Arc::clone(&entered);
            let released = Arc::clone(&released);
            move |_| {
                let _ = entered.set(());
                released.wait();
            }
        });
        let ingest = Handle::start(small_budget(), Arc::new(sink));
        let (listener, endpoint) = listen();
        ingest
            .subscribe(subscription(0, &endpoint, None), LED)
            .unwrap();
        let mut peer = Peer::accept(&listener, "PUB");
        let others = connect_streams(&ingest, others);
        peer.send(&batch(0, &removed(1)), 1);
        wait::until_blocking("the sink is called", || entered.get().is_some());
        (
            Self {
                ingest,
                listener,
                released,
                others,
            },
            peer,
        )
    }

    fn release(&self) {
        let _ = self.released.set(());
    }
}

impl Drop for Blocked {
    fn drop(&mut self) {
        self.release();
    }
}

#[test]
fn queue_of_a_blocked_thread_is_limited_and_its_stream_is_not_live_afterwards() {
    let _exclusive = exclusive();
    let (blocked, mut peer) = Blocked::start(0);
    let payload = padded(20 * MIB);
    (1..=5).for_each(|seq| peer.send(&batch(seq, &payload), 1));
    peer.assert_closed();
    let _reconnected = Peer::accept(&blocked.listener, "PUB");
    blocked.release();
    // The complete batches are applied, but do not prove that they were the engine's last ones.
    wait::until_blocking("the stream is connected, but not live", || {
        let (_, status) = blocked.ingest.statuses().remove(0);
        status.connected && status.next.0 > 3 && status.phase != SyncPhase::CaughtUp
    });
}

/// The connections of a socket share one queue, and each of these stays below the limit.
#[test]
fn queue_of_a_blocked_thread_is_limited_across_reconnects() {
    const BATCHES: usize = 24;
    let _exclusive = exclusive();
    let (blocked, mut peer) = Blocked::start(0);
    // Five of these exceed twice the limit. With smaller ones the queue may be full before, and
    // libzmq stops reading.
    let large = batch(1, &padded(30 * MIB));
    let counters = blocked.ingest.counters();
    let held = || counters.zeromq_bytes.get() as usize;
    for _ in 0..BATCHES / 2 {
        let before = held();
        peer.send(&large, 2);
        // A connection that ends between two checks is counted only by its page faults, and reused
        // memory has none.
        wait::until_blocking("the batches are counted", || {
            held() >= before + 59 * MIB || peer.0.peer_addr().is_err()
        });
        let _ = peer.0.shutdown(Shutdown::Write);
        peer.assert_closed();
        peer = Peer::accept(&blocked.listener, "PUB");
        wait::until_blocking("within twice the limit", || held() <= 130 * MIB);
    }
    blocked.release();
    drop(peer);
    wait::until_blocking("the queue is read", || counters.zeromq_bytes.get() == 0);
    // Messages arrive in order, so the queue is empty when this one is counted.
    let mut peer = Peer::accept(&blocked.listener, "PUB");
    peer.send(&last_frame(b"last"), 1);
    wait::until_blocking("the last message is read", || {
        counters.bad_frames.get() == 1
    });
    assert!(
        counters.received.get() <= BATCHES as u64 / 2,
        "{counters:?}"
    );
}

#[test]
fn largest_valid_batch_is_applied_among_a_thousand_streams() {
    const STREAMS: u32 = 1_000;
    let _exclusive = exclusive();
    let (rig, listener) = followed(LED);
    let mut engine = Peer::accept(&listener, "PUB");
    let mut peers = connect_streams(&rig.ingest, STREAMS);
    for seq in 0..2 {
        peers
            .iter_mut()
            .for_each(|peer| peer.send(&batch(seq, &removed(1)), 1));
        (1..=STREAMS).for_each(|number| rig.wait_live(number, seq + 1));
        engine.send(&batch(seq, &padded(60 * MIB)), 1);
        let closed = &rig.ingest.counters().connections_closed;
        wait::until_blocking("applied", || {
            rig.view(0).applied() as u64 == seq + 1 || closed.get() > 0
        });
        assert_eq!(closed.get(), 0);
    }
}

#[test]
fn burst_above_the_budget_on_a_thousand_streams_is_not_lost() {
    let _exclusive = exclusive();
    let (mut blocked, _peer) = Blocked::start(1_000);
    let counters = blocked.ingest.counters();
    for seq in 0..30 {
        blocked
            .others
            .iter_mut()
            .for_each(|peer| peer.send(&batch(seq, &padded(3_000)), 1));
    }
    let is_closed = || counters.connections_closed.get() > 0;
    wait::until_blocking("counted", || {
        counters.zeromq_bytes.get() >= 8 * 1_000 * 3_000 || is_closed()
    });
    blocked.release();
    wait::until_blocking("received", || {
        counters.received.get() == 30 * 1_000 + 1 || is_closed()
    });
    assert!(!is_closed(), "{counters:?}");
}
