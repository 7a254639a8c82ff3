//! Engines that publish by connecting to an endpoint that a subscriber binds.

use std::time::Duration;

use kvindex_emulator::recording::{Publisher, PublisherOptions};
use zmq::{Context, POLLIN, Socket, SocketType};

use crate::recording;

/// Returns a SUB socket bound to a free port, and its endpoint.
fn bound(context: &Context) -> (Socket, String) {
    let socket = context.socket(SocketType::SUB).unwrap();
    socket.set_rcvhwm(0).unwrap();
    socket.set_subscribe(b"").unwrap();
    socket.bind("tcp://127.0.0.1:*").unwrap();
    let endpoint = socket.get_last_endpoint().unwrap().unwrap();
    (socket, endpoint)
}

/// Waits for `count` messages, then receives until no more arrive. Returns their seqs.
fn seqs(socket: &Socket, count: usize) -> Vec<u64> {
    let mut seqs = Vec::new();
    while socket
        .poll(POLLIN, if seqs.len() < count { 60_000 } else { 400 })
        .unwrap()
        > 0
    {
        let frames = socket.recv_multipart(0).unwrap();
        seqs.push(u64::from_be_bytes(frames[1].as_slice().try_into().unwrap()));
    }
    seqs
}

/// Polls the socket while `work` runs in another thread: ZeroMQ sends the subscription to a
/// connecting publisher only when the application uses the socket.
fn while_polling<T: Send>(socket: &Socket, work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            socket.poll(POLLIN, 10).unwrap();
        }
        work.join().unwrap()
    })
}

fn to(endpoint: &str) -> PublisherOptions {
    let publish_to = [(0, endpoint.to_owned())].into();
    PublisherOptions {
        publish_to,
        downtime: Duration::from_millis(50),
        ..PublisherOptions::default()
    }
}

#[test]
fn connecting_engine_publishes_before_and_after_a_restart() {
    let context = Context::new();
    let (subscriber, endpoint) = bound(&context);
    let publisher = Publisher::start(recording("dup"), to(&endpoint)).unwrap();
    assert_eq!(publisher.endpoints()[0].publish, endpoint);
    assert!(
        publisher.endpoints()[0]
            .replay
            .starts_with("tcp://127.0.0.1:"),
        "the replay socket binds"
    );
    assert!(while_polling(&subscriber, || publisher
        .wait_for_subscribers(Duration::from_secs(60))));
    publisher.play_until(5).unwrap();
    assert_eq!(seqs(&subscriber, 5), [0, 1, 2, 3, 4]);
    while_polling(&subscriber, || publisher.restart(0)).unwrap();
    publisher.play_until(6).unwrap();
    assert_eq!(seqs(&subscriber, 6), [0, 1, 2, 3, 4, 5]);
}

#[test]
fn messages_are_lost_until_a_subscriber_binds() {
    let context = Context::new();
    let port = kvindex_testkit::ReservedPort::new().unwrap();
    let endpoint = format!("tcp://{}", port.address());
    let publisher = Publisher::start(recording("dup"), to(&endpoint)).unwrap();
    publisher.play_until(3).unwrap();
    let late = context.socket(SocketType::SUB).unwrap();
    late.set_subscribe(b"").unwrap();
    late.bind(&endpoint).unwrap();
    assert!(while_polling(&late, || publisher
        .wait_for_subscribers(Duration::from_secs(60))));
    publisher.play_until(5).unwrap();
    assert_eq!(seqs(&late, 2), [3, 4]);
}
