//! Tests of links to unresponsive addresses: how fast calls fail, and how few connections are
//! attempted.

#![allow(
    clippy::disallowed_methods,
    reason = "a test's tasks need no supervisor"
)]

use bytes::Bytes;
use futures_util::future::join_all;
use kvindex_core::replication::{Transport, TransportError};
use kvindex_testkit::{ReservedPort, wait};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};

use super::link::LinkSettings;
use super::transport::GrpcTransport;
use kvindex_testkit::test_clock::ignore_stalls;

/// A call that takes this long fails with `Timeout`, so any other error shows that it did not wait.
const SOON: Duration = wait::TIMEOUT;

/// Returns settings whose timeouts do not expire when the test is stalled.
fn long_timeouts() -> LinkSettings {
    LinkSettings {
        connect_timeout: 2 * SOON,
        keep_alive_timeout: 2 * SOON,
        ..LinkSettings::default()
    }
}

async fn call_error(transport: &GrpcTransport, address: &str, within: Duration) -> TransportError {
    transport
        .call(address, Bytes::from_static(b"x"), within)
        .await
        .unwrap_err()
}

/// Accepts and counts connections, and keeps them open without sending anything.
async fn silent_listener() -> (String, Arc<AtomicUsize>) {
    let mut kept = Vec::new();
    counting_listener(move |stream| kept.push(stream)).await
}

/// Accepts and counts connections, and passes each to `handle`.
async fn counting_listener(
    mut handle: impl FnMut(TcpStream) + Send + 'static,
) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let seen = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&seen);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            count.fetch_add(1, Ordering::Relaxed);
            handle(stream);
        }
    });
    (address, seen)
}

/// Returns an address that does not respond to connection attempts, and the sockets that keep it
/// so.
async fn full_listener() -> (String, impl Sized) {
    // The kernel drops connections that do not fit into the backlog, which resembles packet loss.
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    socket
        .bind(
            &"127.0.0.1:0"
                .parse::<std::net::SocketAddr>()
                .unwrap()
                .into(),
        )
        .unwrap();
    socket.listen(0).unwrap();
    let address = socket.local_addr().unwrap().as_socket().unwrap();
    let connect = || tokio::time::timeout(Duration::from_millis(200), TcpStream::connect(address));
    let fill: Vec<_> = join_all((0..4).map(|_| connect())).await;
    assert!(
        fill.iter().any(Result::is_err),
        "the backlog accepted all connections"
    );
    (address.to_string(), (socket, fill))
}

#[tokio::test]
async fn refused_connections_fail_calls_before_their_timeout() {
    let port = ReservedPort::new().unwrap();
    let free = port.address().to_string();
    let transport = GrpcTransport::new(long_timeouts());
    let refused = join_all((0..500).map(|_| call_error(&transport, &free, SOON))).await;
    for error in refused {
        assert!(
            matches!(&error, TransportError::NotSent { reason, .. } if reason.contains("refused")),
            "{error}"
        );
    }
}

#[tokio::test]
async fn invalid_addresses_fail_calls_immediately() {
    let transport = GrpcTransport::new(long_timeouts());
    for address in [
        "",
        "nonsense",
        "127.0.0.1",
        "127.0.0.1:99999",
        "no such name:1",
        "[::1:7",
    ] {
        let error = call_error(&transport, address, SOON).await;
        assert!(
            matches!(error, TransportError::NotSent { .. }),
            "{address}: {error}"
        );
    }
}

#[tokio::test]
async fn calls_to_a_silent_listener_share_one_connection() {
    let (address, seen) = silent_listener().await;
    let transport = GrpcTransport::new(long_timeouts());
    let within = Duration::from_millis(200);
    for error in join_all((0..100).map(|_| call_error(&transport, &address, within))).await {
        assert!(matches!(error, TransportError::Timeout { .. }), "{error}");
    }
    wait::until("the listener has a connection", async || {
        call_error(&transport, &address, within).await;
        seen.load(Ordering::Relaxed) > 0
    })
    .await;
    assert_eq!(seen.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn only_silent_peers_are_blocked() {
    let metrics = kvindex_net::NetMetrics::default();
    let transport = GrpcTransport::with(long_timeouts(), None, metrics.clone());
    let (mute, _) = silent_listener().await;
    let port = ReservedPort::new().unwrap();
    let free = port.address().to_string();
    assert!(
        transport.allows_call(&mute),
        "an address that was never called is admitted"
    );
    let call_both = async || {
        tokio::join!(
            call_error(&transport, &mute, Duration::from_millis(100)),
            call_error(&transport, &free, SOON)
        );
    };
    wait::until("the silent peer is blocked", async || {
        call_both().await;
        !transport.allows_call(&mute)
    })
    .await;
    // The refusing peer has now failed for as long. A few more failures must not block it.
    for _ in 0..4 {
        call_both().await;
    }
    assert!(!transport.allows_call(&mute) && transport.allows_call(&free));
    // `call` does not check `allows_call`: calls are still made, and time out as before.
    let error = call_error(&transport, &mute, Duration::from_millis(50)).await;
    assert!(matches!(error, TransportError::Timeout { .. }), "{error}");
    let mut registry = prometheus_client::registry::Registry::default();
    metrics.register(&mut registry);
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    for (peer, state) in [(&mute, 2), (&free, 1)] {
        assert!(
            text.contains(&format!("degrade_state_current{{peer=\"{peer}\"}} {state}")),
            "{text}"
        );
    }
    let moved = format!("transitions_total{{peer=\"{mute}\",from=\"limited\",to=\"blocked\"}} 1");
    assert!(text.contains(&moved), "{text}");
}

#[tokio::test]
async fn full_accept_queue_fails_calls_within_their_timeout() {
    ignore_stalls();
    let (address, _sockets) = full_listener().await;
    let settings = LinkSettings {
        connect_timeout: Duration::from_millis(500),
        ..LinkSettings::default()
    };
    let transport = GrpcTransport::new(settings);
    let error = call_error(&transport, &address, Duration::from_millis(100)).await;
    assert!(matches!(error, TransportError::Timeout { .. }), "{error}");
    let error = call_error(&transport, &address, SOON).await;
    assert!(
        matches!(&error, TransportError::NotSent { reason, .. } if reason.contains("no connection")),
        "{error}"
    );
}

#[tokio::test]
async fn call_does_not_get_the_result_of_an_abandoned_attempt() {
    ignore_stalls();
    let (address, _sockets) = full_listener().await;
    let settings = LinkSettings {
        connect_timeout: Duration::from_millis(300),
        ..LinkSettings::default()
    };
    let transport = GrpcTransport::new(settings);
    for _ in 0..2 {
        // The first call leaves before its attempt fails. The second one must wait for a new
        // attempt.
        let error = call_error(&transport, &address, Duration::from_millis(100)).await;
        assert!(matches!(error, TransportError::Timeout { .. }), "{error}");
        tokio::time::sleep(Duration::from_millis(600)).await;
    }
}

#[tokio::test]
async fn silent_connection_is_closed_and_reopened() {
    ignore_stalls();
    let (address, seen) = silent_listener().await;
    let transport = GrpcTransport::new(LinkSettings {
        keep_alive_interval: Duration::from_millis(100),
        keep_alive_timeout: Duration::from_millis(200),
        ..LinkSettings::default()
    });
    for round in 1..=2 {
        // Shorter than the default keep-alive takes.
        let error = call_error(&transport, &address, Duration::from_millis(3500)).await;
        assert!(
            matches!(&error, TransportError::Unreachable { .. }),
            "{error}"
        );
        assert_eq!(seen.load(Ordering::Relaxed), round);
    }
}

#[tokio::test]
async fn reconnects_to_a_closing_listener_are_rate_limited() {
    ignore_stalls();
    let (address, seen) = counting_listener(drop).await;
    let transport = GrpcTransport::new(long_timeouts());
    let began = tokio::time::Instant::now();
    wait::until("the link has connected six times", async || {
        call_error(&transport, &address, SOON).await;
        seen.load(Ordering::Relaxed) >= 6
    })
    .await;
    let took = began.elapsed();
    assert!(took >= Duration::from_millis(350), "{took:?}");
}

#[tokio::test]
async fn only_idle_links_are_dropped() {
    let (address, _) = silent_listener().await;
    let (quiet, _) = silent_listener().await;
    let idle = Duration::from_millis(200);
    let transport = Arc::new(GrpcTransport::new(LinkSettings {
        idle,
        ..long_timeouts()
    }));
    tokio::spawn(Arc::clone(&transport).drop_idle_links());
    call_error(&transport, &quiet, Duration::from_millis(20)).await;
    // One call that lasts longer than the idle time.
    let links = async {
        wait::until("the idle link is dropped", async || transport.links() <= 1).await;
        tokio::time::sleep(idle * 4).await;
        transport.links()
    };
    tokio::select! {
        biased;
        error = call_error(&transport, &address, SOON) => panic!("{error}"),
        links = links => assert_eq!(links, 1),
    }
    wait::until("all links are dropped", async || transport.links() == 0).await;
}

#[tokio::test]
async fn a_dropped_transport_closes_its_connections() {
    use tokio::io::AsyncReadExt;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let transport = GrpcTransport::new(long_timeouts());
    let connected = async {
        let (stream, _) = listener.accept().await.unwrap();
        stream.peek(&mut [0]).await.unwrap();
        stream
    };
    let mut stream = tokio::select! {
        error = call_error(&transport, &address, SOON) => panic!("{error}"),
        stream = connected => stream,
    };
    drop(transport);
    let mut sent = Vec::new();
    wait::within_timeout("the connection is closed", stream.read_to_end(&mut sent))
        .await
        .unwrap();
    assert!(sent.starts_with(b"PRI * HTTP/2.0"));
}
