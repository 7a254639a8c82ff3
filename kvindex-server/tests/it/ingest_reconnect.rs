//! At first, a server that is not an engine listens at the engine's address. The engine is followed as soon as it is
//! available.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::ingest_bad_input::{RawEngine, removed};
use crate::ingest_node::free_ports;
use crate::ingest_rig::{LED, Rig, quick, subscription};
use crate::patience::PATIENCE;

/// How a server handles a connection.
type Behavior = fn(&mut TcpStream) -> std::io::Result<()>;

/// A server that is not a ZeroMQ publisher, or a faulty one.
struct Server {
    endpoint: String,
    served: Arc<AtomicUsize>,
    ended: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Server {
    /// Starts a server. Connections that `behavior` does not close stay open until the server ends.
    fn start(behavior: Behavior) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", free_ports(1))).unwrap();
        let endpoint = format!("tcp://{}", listener.local_addr().unwrap());
        listener.set_nonblocking(true).unwrap();
        let (served, ended): (Arc<AtomicUsize>, Arc<AtomicBool>) = Default::default();
        let count = Arc::clone(&served);
        let end = Arc::clone(&ended);
        let thread = std::thread::spawn(move || {
            let mut open = Vec::new();
            while !end.load(Ordering::Relaxed) {
                if let Ok((mut connection, _)) = listener.accept() {
                    connection.set_nonblocking(false).unwrap();
                    connection
                        .set_read_timeout(Some(Duration::from_secs(10)))
                        .unwrap();
                    // The peer may close the connection at any time.
                    let _ = behavior(&mut connection);
                    open.push(connection);
                    count.fetch_add(1, Ordering::Relaxed);
                }
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        Self {
            endpoint,
            served,
            ended,
            thread,
        }
    }

    fn stop(self) {
        self.ended.store(true, Ordering::Relaxed);
        self.thread.join().unwrap();
    }
}

/// Waits until the peer has closed the connection.
fn until_closed(connection: &mut TcpStream) -> std::io::Result<()> {
    while connection.read(&mut [0; 256])? > 0 {}
    Ok(())
}

/// Acts as a ZMTP 3.0 publisher, then announces a frame of `size` bytes.
fn publish_frame(connection: &mut TcpStream, size: u64) -> std::io::Result<()> {
    let mut greeting = [0; 64];
    greeting[0] = 0xff;
    greeting[9] = 0x7f;
    greeting[10] = 3;
    greeting[12..16].copy_from_slice(b"NULL");
    connection.write_all(&greeting)?;
    connection.read_exact(&mut greeting)?;
    let ready = b"\x05READY\x0bSocket-Type\0\0\0\x03PUB";
    connection.write_all(&[&[4, u8::try_from(ready.len()).unwrap()][..], ready].concat())?;
    // The peer's READY is a short command.
    let mut head = [0; 2];
    connection.read_exact(&mut head)?;
    connection.read_exact(&mut vec![0; head[1].into()])?;
    connection.write_all(&[&[2][..], &size.to_be_bytes()].concat())?;
    until_closed(connection)
}

/// Follows an engine at each server's address, and stops the servers after each has accepted a connection. Engines that
/// start there afterwards must be followed.
fn assert_followed_after(behaviors: &[Behavior]) {
    let rig = Rig::start(quick());
    let servers: Vec<_> = behaviors
        .iter()
        .map(|behavior| Server::start(*behavior))
        .collect();
    for (number, server) in (0..).zip(&servers) {
        rig.ingest
            .subscribe(subscription(number, &server.endpoint, None), LED)
            .unwrap();
    }
    rig.wait("all servers had a connection", |_| {
        servers
            .iter()
            .all(|server| server.served.load(Ordering::Relaxed) > 0)
    });
    let endpoints: Vec<_> = servers
        .iter()
        .map(|server| server.endpoint.clone())
        .collect();
    servers.into_iter().for_each(Server::stop);
    assert_received(&rig, &endpoints);
}

/// Starts an engine at each address and waits for its batches.
fn assert_received(rig: &Rig, endpoints: &[String]) {
    let engines: Vec<_> = endpoints
        .iter()
        .map(|endpoint| RawEngine::bind_to(endpoint).0)
        .collect();
    for (number, engine) in (0..).zip(&engines) {
        rig.wait(&format!("engine {number} is received"), |rig| {
            engine.batch(0, &removed(1));
            rig.view(number).next() == 1
        });
    }
}

#[test]
fn an_engine_is_followed_after_servers_that_speak_another_protocol() {
    assert_followed_after(&[
        |_| Ok(()), // accepts, and stays silent
        |connection| connection.shutdown(std::net::Shutdown::Both),
        |connection| {
            connection.write_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 100\r\n\r\n")?;
            connection.write_all(&[b'a'; 100])
        },
        |connection| {
            connection.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")?;
            connection.shutdown(std::net::Shutdown::Both)
        },
        |connection| connection.write_all(b"SSH-2.0-OpenSSH_9.0\r\n"),
        |connection| connection.write_all(&[0; 200]),
        |connection| connection.write_all(&[0xff; 200]),
    ]);
}

#[test]
fn an_engine_is_followed_after_a_frame_that_libzmq_does_not_accept() {
    assert_followed_after(&[
        |connection| publish_frame(connection, 1 << 40),
        |connection| publish_frame(connection, u64::MAX),
    ]);
}

#[test]
fn an_engine_is_followed_after_a_zeromq_socket_of_another_kind() {
    let rig = Rig::start(quick());
    let context = zmq::Context::new();
    let with_password = |kind| {
        let socket = context.socket(kind).unwrap();
        socket.set_plain_server(true).unwrap();
        socket
    };
    let kinds = [
        zmq::ROUTER,
        zmq::REP,
        zmq::SUB,
        zmq::PUSH,
        zmq::PAIR,
        zmq::DEALER,
        zmq::STREAM,
    ];
    let mut sockets: Vec<_> = kinds.map(|kind| context.socket(kind).unwrap()).into();
    sockets.extend([zmq::PUB, zmq::ROUTER].map(with_password));
    let mut endpoints = Vec::new();
    for (number, socket) in (0..).zip(&sockets) {
        let ended = format!("inproc://ended-{number}");
        socket.set_linger(0).unwrap();
        socket
            .monitor(&ended, i32::from(zmq::SocketEvent::ACCEPTED.to_raw()))
            .unwrap();
        let monitor = context.socket(zmq::PAIR).unwrap();
        monitor.connect(&ended).unwrap();
        socket
            .bind(&format!("tcp://127.0.0.1:{}", free_ports(1)))
            .unwrap();
        let endpoint = socket.get_last_endpoint().unwrap().unwrap();
        rig.ingest
            .subscribe(subscription(number, &endpoint, None), LED)
            .unwrap();
        assert_eq!(
            monitor
                .poll(zmq::POLLIN, PATIENCE.as_millis().try_into().unwrap())
                .unwrap(),
            1,
            "socket {number} has no connection"
        );
        // Ends the monitoring. An event without a receiver would block the context's I/O thread.
        socket
            .monitor(&format!("inproc://unused-{number}"), 0)
            .unwrap();
        endpoints.push(endpoint);
    }
    // The handshakes may fail within this time or later; the test must pass in both cases.
    std::thread::sleep(Duration::from_millis(300));
    drop(sockets);
    drop(context);
    assert_received(&rig, &endpoints);
}
