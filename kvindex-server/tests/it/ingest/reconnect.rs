//! At first, a server that is not an engine listens at the engine's address. The engine is followed
//! as soon as it is available.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use kvindex_testkit::engine::EventSocket;
use kvindex_testkit::{ReservedPort, wait};

use crate::ingest::rig::{LED, Rig, quick, subscription, wait_for_socket_event};

/// How a server handles a connection.
type Behavior = fn(&mut TcpStream) -> std::io::Result<()>;

/// Reads until the peer has closed the connection.
fn drain(connection: &mut TcpStream) -> std::io::Result<()> {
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
    drain(connection)
}

fn endpoint(port: &ReservedPort) -> String {
    format!("tcp://{}", port.address())
}

/// Follows an engine at the address of a server for each behavior, and stops the servers after each
/// has handled a connection. Engines that start there afterwards must be followed.
fn assert_followed_after(behaviors: &[Behavior]) {
    let rig = Rig::start(quick());
    let mut ports = Vec::new();
    let mut servers = Vec::new();
    for (number, behavior) in (0..).zip(behaviors) {
        let port = ReservedPort::new().unwrap();
        let listener = TcpListener::bind(port.address()).unwrap();
        listener.set_nonblocking(true).unwrap();
        rig.ingest
            .subscribe(subscription(number, &endpoint(&port), None), LED)
            .unwrap();
        let (mut connection, _) =
            wait::until_blocking("the subscriber connects", || listener.accept());
        connection.set_nonblocking(false).unwrap();
        connection
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();
        // The peer may close the connection at any time.
        let _ = behavior(&mut connection);
        ports.push(port);
        servers.push((listener, connection));
    }
    drop(servers);
    assert_received(&rig, &ports);
}

/// Starts an engine at each port and waits for its first batch.
fn assert_received(rig: &Rig, ports: &[ReservedPort]) {
    let engines: Vec<_> = ports
        .iter()
        .map(|port| EventSocket::bind(port.address()))
        .collect();
    for (number, engine) in (0..).zip(&engines) {
        // Repeated, because the subscriber may still replace its connection. It ignores duplicates.
        rig.wait(&format!("engine {number} is received"), |rig| {
            engine.publish_as(0, &[]);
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
    let kinds = [
        zmq::ROUTER,
        zmq::REP,
        zmq::SUB,
        zmq::PUSH,
        zmq::PAIR,
        zmq::DEALER,
        zmq::STREAM,
    ];
    let kinds_with_password = [zmq::PUB, zmq::ROUTER];
    let mut ports = Vec::new();
    let mut sockets = Vec::new();
    for (number, kind) in (0..).zip(kinds.into_iter().chain(kinds_with_password)) {
        let port = ReservedPort::new().unwrap();
        let context = zmq::Context::new();
        let socket = context.socket(kind).unwrap();
        socket.set_linger(0).unwrap();
        if sockets.len() >= kinds.len() {
            socket.set_plain_server(true).unwrap();
        }
        // A STREAM socket has no handshake that could fail.
        let event = if kind == zmq::STREAM {
            zmq::SocketEvent::ACCEPTED
        } else {
            zmq::SocketEvent::DISCONNECTED
        };
        wait_for_socket_event(&context, &socket, event, || {
            socket.bind(&endpoint(&port)).unwrap();
            rig.ingest
                .subscribe(subscription(number, &endpoint(&port), None), LED)
                .unwrap();
        });
        ports.push(port);
        sockets.push(socket);
    }
    drop(sockets);
    assert_received(&rig, &ports);
}
