//! Tests the overload gate: its places by a given clock, and a server on real sockets.

use axum::routing::{get, post};
use std::io::Write;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;

use super::*;
use crate::http::activity::OpenCall;
use crate::{ConnectionLimiter, NetMetrics, Remote, Server, Timeouts, TlsMode, serve};
use kvindex_testkit::test_clock::ignore_stalls;
use kvindex_testkit::wait;

const POST: &[u8] = b"POST / HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
const GET: &[u8] = b"GET /healthz HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";

fn address(host: u8) -> IpAddr {
    [192, 0, 2, host].into()
}

/// Opens a connection, and returns it if it gets a place.
fn connect(places: &mut Places, host: u8, now: Instant) -> Option<Arc<Activity>> {
    places.count(address(host), now);
    if places.admit(address(host), now) != Admission::FreePlace {
        return None;
    }
    let activity = Arc::new(Activity::new());
    places.give(&activity, now);
    Some(activity)
}

#[test]
fn place_is_free_after_an_answer_a_close_or_its_time() {
    let now = Instant::now();
    let mut places = Places::new(1, now);
    let first = connect(&mut places, 1, now).unwrap();
    let call = OpenCall::begin(Arc::clone(&first));
    assert!(connect(&mut places, 1, now).is_none());
    drop(call);
    let second = connect(&mut places, 1, now).expect("answered");
    drop(second);
    let _silent = connect(&mut places, 1, now).expect("closed");
    assert!(connect(&mut places, 1, now + MAX_SILENCE / 2).is_none());
    let now = now + MAX_SILENCE;
    let _upload = OpenCall::begin(connect(&mut places, 1, now).expect("silent"));
    assert!(connect(&mut places, 1, now + MAX_PLACE_TIME / 2).is_none());
    assert!(connect(&mut places, 1, now + MAX_PLACE_TIME).is_some());
}

#[test]
fn few_busy_addresses_get_a_response_and_many_are_closed() {
    for (hosts, expected) in [
        (1, Admission::Respond),
        (8, Admission::Respond),
        (16, Admission::Close),
    ] {
        let now = Instant::now();
        let mut places = Places::new(0, now);
        for host in (0..hosts).cycle().take(320) {
            places.count(address(host), now);
        }
        assert_eq!(places.admit(address(0), now), expected, "{hosts} hosts");
    }
}

#[test]
fn only_a_quiet_address_gets_a_place_beside_a_flood() {
    for flooders in [1, 16] {
        let now = Instant::now();
        let mut places = Places::new(4, now);
        let hosts = (1..=flooders).cycle().take(320);
        let flood: Vec<_> = hosts
            .filter_map(|host| connect(&mut places, host, now))
            .collect();
        assert_eq!(flood.len(), 4);
        let quiet: Vec<_> = (0..8)
            .filter_map(|_| connect(&mut places, 200, now))
            .collect();
        assert_eq!(quiet.len(), 4, "beside {flooders}");
    }
}

#[test]
fn addresses_are_forgotten() {
    let now = Instant::now();
    let mut places = Places::new(4, now);
    for host in (0..100).cycle().take(10_000) {
        places.count(address(host), now);
    }
    places.count(address(200), now + 1000 * HALF_LIFE);
    assert_eq!((places.recent.len(), places.total), (1, 1));
}

#[derive(Debug, Default)]
struct Load {
    is_overloaded: AtomicBool,
    refusals: AtomicUsize,
}

impl ServerLoad for Load {
    fn is_overloaded(&self) -> bool {
        self.is_overloaded.load(SeqCst)
    }

    fn record_refusal(&self) {
        self.refusals.fetch_add(1, SeqCst);
    }
}

#[test]
fn gate_stays_open_for_few_connections() {
    let load = Arc::new(Load::default());
    load.is_overloaded.store(true, SeqCst);
    let gate = OverloadGate::new(load, 4, "{}");
    let passed = (0..100).filter(|_| gate.admit(address(1)) == Admission::Pass);
    assert_eq!(passed.count(), 100);
    assert!((0..10_000).any(|_| gate.admit(address(1)) != Admission::Pass));
}

/// Starts a server whose gate has no place. It stops when the sender is dropped.
fn start(load: &Arc<Load>) -> (SocketAddr, watch::Sender<bool>) {
    let (stop, stopping) = watch::channel(false);
    let listener = crate::listen(([127, 0, 0, 1], 0).into()).unwrap();
    let address = listener.local_addr().unwrap();
    let server = Server {
        listener,
        remote: Remote::Client,
        limiter: ConnectionLimiter::new("public", 100, NetMetrics::default()),
        overload: Some(OverloadGate::new(Arc::clone(load) as _, 0, "{}")),
        tls_mode: TlsMode::Plaintext,
        timeouts: Timeouts {
            linger: wait::TIMEOUT,
            ..Timeouts::default()
        },
    };
    let router = axum::Router::new()
        .route("/", post(async || "ok"))
        .route("/healthz", get(async || "ok"));
    tokio::spawn(serve(server, Arc::new(router), stopping));
    (address, stop)
}

/// Sends a request a moment after the connection was accepted, and returns the first 12 bytes of the
/// response.
async fn status_line(address: SocketAddr, request: &[u8]) -> String {
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    tokio::time::sleep(MAX_SILENCE / 10).await;
    stream.write_all(request).unwrap();
    let mut stream = crate::registered(stream).unwrap();
    let mut line = [0; 12];
    stream.read_exact(&mut line).await.unwrap();
    String::from_utf8_lossy(&line).into_owned()
}

#[tokio::test]
async fn only_queries_are_refused_and_only_under_overload() {
    ignore_stalls();
    let load = Arc::new(Load::default());
    let (address, _stop) = start(&load);
    assert_eq!(status_line(address, POST).await, "HTTP/1.1 200");

    load.is_overloaded.store(true, SeqCst);
    assert_eq!(status_line(address, POST).await, "HTTP/1.1 429");
    assert_eq!(status_line(address, GET).await, "HTTP/1.1 200");
    let settings = status_line(address, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
    assert!(!settings.starts_with("HTTP"), "{settings}");
    assert_eq!(load.refusals.load(SeqCst), 1);
}

/// A proxy takes a reset for a failure of the server, but passes a response on.
#[tokio::test]
async fn refused_client_gets_a_whole_response_and_can_go_on_sending() {
    let load = Arc::new(Load::default());
    load.is_overloaded.store(true, SeqCst);
    let (address, _stop) = start(&load);
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(POST).await.unwrap();
    let mut response = [0; 200];
    let length = stream.read(&mut response).await.unwrap();
    let response = String::from_utf8_lossy(&response[..length]);
    assert!(response.contains("\r\nretry-after: 1\r\n"), "{response}");
    assert!(response.ends_with("length: 2\r\n\r\n{}"), "{response}");
    for _ in 0..5 {
        tokio::time::sleep(Duration::from_millis(10)).await;
        stream.write_all(&[0; 1000]).await.unwrap();
    }
}

#[tokio::test]
async fn refused_tls_client_gets_no_plain_text() {
    let load = Arc::new(Load::default());
    load.is_overloaded.store(true, SeqCst);
    let gate = OverloadGate::new(load, 0, "{}");
    let listener = crate::listen(([127, 0, 0, 1], 0).into()).unwrap();
    let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    client.write_all(&[tls::HANDSHAKE, 3, 1, 0]).unwrap();
    let (mut server, _) = listener.accept().await.unwrap();
    server.readable().await.unwrap();
    assert!(gate.refuse_query(&server).await);
    server.shutdown().await.unwrap();
    assert_eq!(std::io::Read::read(&mut client, &mut [0; 100]).unwrap(), 0);
}

#[tokio::test]
async fn connection_of_one_among_many_addresses_is_closed_without_a_response() {
    let load = Arc::new(Load::default());
    load.is_overloaded.store(true, SeqCst);
    let (address, _stop) = start(&load);
    // On Linux, every address of 127.0.0.0/8 is local.
    wait::until("a connection is closed", async || {
        let mut responded = 0;
        for host in 2..=31 {
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 0, host], 0).into()).unwrap();
            let mut stream = socket.connect(address).await.unwrap();
            let _ = stream.write_all(POST).await;
            responded += stream.read(&mut [0]).await.unwrap_or(0);
        }
        responded == 0
    })
    .await;
    assert!(load.refusals.load(SeqCst) >= 30);
}
