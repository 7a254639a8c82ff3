//! Tests servers on real sockets: which clients are served, which are rejected with which error,
//! and the connection limit.

use axum::routing::get;
use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;

use super::*;
use crate::ReservedPort;
use crate::http::metrics::NetMetrics;
use crate::http::tls::{ClientAuth, TlsFile, TlsFiles};
use kvindex_testkit::certificates::{Authority, Files as Folder};
use kvindex_testkit::test_clock::ignore_stalls;
use kvindex_testkit::wait;

/// Size of a response with several pieces, the last of which is short.
const LARGE: usize = 100_000;
const NEVER: Duration = Duration::from_secs(3_600);
const NO_TIMEOUTS: Timeouts = Timeouts {
    handshake: NEVER,
    idle: NEVER,
    write: NEVER,
    linger: Duration::ZERO,
};
const SHORT_TIMEOUTS: Timeouts = Timeouts {
    handshake: Duration::from_millis(300),
    idle: Duration::from_millis(600),
    write: NEVER,
    linger: Duration::ZERO,
};
const GET: &[u8] = b"GET / HTTP/1.1\r\nhost: x\r\n\r\n";
/// An authorized call whose response never ends.
const GET_ENDLESS: &[u8] = b"GET /endless HTTP/1.1\r\nhost: x\r\n\r\n";

impl RequestHandler for axum::Router {
    fn handle(&self, request: Request<Body>) -> BoxFuture<'_, Response<Body>> {
        Box::pin(async move {
            let Ok(response) = tower::Service::call(&mut self.clone(), request).await;
            response
        })
    }
}

struct Served {
    address: SocketAddr,
    /// Keeps other tests from listening after a shutdown.
    _port: ReservedPort,
    metrics: NetMetrics,
    stop: watch::Sender<bool>,
    slow_call_began: watch::Receiver<bool>,
    task: tokio::task::JoinHandle<()>,
    _folder: Option<Folder>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Scheme {
    Http,
    Https,
}

/// Starts a server whose timeouts do not expire during a test.
fn open(limit: usize, scheme: Scheme) -> Served {
    open_with(limit, scheme, NO_TIMEOUTS)
}

fn open_with(limit: usize, scheme: Scheme, timeouts: Timeouts) -> Served {
    let (stop, stopping) = watch::channel(false);
    let metrics = NetMetrics::default();
    let port = ReservedPort::new().unwrap();
    let address = port.address();
    let listener = crate::listen(address).unwrap();
    let folder = (scheme == Scheme::Https).then(|| {
        let ca = Authority::new("ca");
        Folder::with_certificate(&ca.sign(&["index.test"]), &ca)
    });
    let tls_mode = folder.as_ref().map_or(TlsMode::Plaintext, |folder| {
        let named = |key, file| TlsFile::new(key, folder.path(file));
        let files = TlsFiles {
            cert: named("tls.cert", "cert.pem"),
            key: named("tls.key", "key.pem"),
            ca: None,
        };
        TlsMode::Public(
            PublicTls::load(&files, ClientAuth::Require, &metrics)
                .map(|(tls, _)| tls)
                .unwrap(),
        )
    });
    let limiter = ConnectionLimiter::new("public", limit, metrics.clone());
    let (begin, slow_call_began) = watch::channel(false);
    let slow = move || async move {
        begin.send_replace(true);
        tokio::time::sleep(Duration::from_millis(400)).await;
        "slow"
    };
    let known = |request: Request<Body>| async move {
        mark_authorized(request.extensions());
        "known"
    };
    let endless = |request: Request<Body>| async move {
        mark_authorized(request.extensions());
        Body::from_stream(futures_util::stream::pending::<std::io::Result<Vec<u8>>>())
    };
    let upload = |request: Request<Body>| async move {
        mark_authorized(request.extensions());
        let _ = axum::body::to_bytes(request.into_body(), LARGE).await;
    };
    let router = axum::Router::new()
        .route("/endless", get(endless).post(upload))
        .route("/", get(|| async { "ok" }))
        .route(
            "/close",
            get(|| async { ([("connection", "close")], "last") }),
        )
        .route("/slow", get(slow))
        .route("/known", get(known))
        .route("/large", get(|| async { vec![7u8; LARGE] }));
    let task = tokio::spawn(serve(
        Server {
            listener,
            remote: Remote::Client,
            limiter,
            overload: None,
            tls_mode,
            timeouts,
        },
        Arc::new(router),
        stopping,
    ));
    Served {
        address,
        _port: port,
        metrics,
        stop,
        slow_call_began,
        task,
        _folder: folder,
    }
}

impl Served {
    /// Sends `words`. Returns the response until the server closes the connection, and how long
    /// that took on tokio's clock.
    async fn exchange(&self, words: &[u8]) -> (String, Duration) {
        let began = Instant::now();
        let mut stream = TcpStream::connect(("127.0.0.1", self.address.port()))
            .await
            .unwrap();
        // The server may have closed the connection already.
        let _ = stream.write_all(words).await;
        let mut answer = Vec::new();
        let _ = wait::within_timeout("the server closes", stream.read_to_end(&mut answer)).await;
        (
            String::from_utf8_lossy(&answer).into_owned(),
            began.elapsed(),
        )
    }

    async fn wait_until_no_connection_is_counted(&self) {
        wait::until("no connection is counted", async || {
            self.shows("connections{listener=\"public\"} 0")
        })
        .await;
    }

    fn shows(&self, line: &str) -> bool {
        let mut registry = prometheus_client::registry::Registry::default();
        self.metrics.register(&mut registry);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        text.lines().any(|shown| shown == line)
    }
}

#[tokio::test]
async fn wrong_protocol_gets_an_error() {
    let plain = open(10, Scheme::Http);
    let (answer, _) = plain.exchange(&[0x16, 3, 1, 0, 5, 1, 0, 0, 1, 0]).await;
    assert!(
        answer.contains("400") && answer.contains("does not use TLS: use http://"),
        "{answer}"
    );
    let tls = open(10, Scheme::Https);
    let (answer, _) = tls.exchange(GET).await;
    assert!(
        answer.contains("400") && answer.contains("requires TLS: use https://"),
        "{answer}"
    );
    let (answer, _) = tls.exchange(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
    assert!(
        answer.contains("requires TLS: use https://"),
        "GOAWAY says why: {answer:?}"
    );
}

#[tokio::test]
async fn clients_without_a_complete_request_are_disconnected() {
    ignore_stalls();
    let plain = open_with(10, Scheme::Http, SHORT_TIMEOUTS);
    let tls = open_with(10, Scheme::Https, SHORT_TIMEOUTS);
    let beginnings: [(&Served, &[u8]); 5] = [
        (&plain, b""),
        (&plain, b"PRI"),
        (&plain, b"GET / HTTP/1.1\r\nhost"),
        (&tls, b""),
        (&tls, &[0x16, 3, 1]),
    ];
    for (server, words) in beginnings {
        let (answer, took) = server.exchange(words).await;
        assert_eq!(answer, "", "{words:?}");
        assert!(took >= Duration::from_millis(250), "{words:?} {took:?}");
    }
}

#[tokio::test]
async fn only_idle_connections_are_closed() {
    ignore_stalls();
    let server = open_with(10, Scheme::Http, SHORT_TIMEOUTS);
    let (answer, took) = server.exchange(GET).await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    assert!(took >= Duration::from_millis(550), "{took:?}");
    let (answer, _) = server
        .exchange(b"GET /slow HTTP/1.1\r\nhost: x\r\n\r\n")
        .await;
    assert!(
        answer.ends_with("slow"),
        "a call may take longer than the opening timeout: {answer}"
    );
}

#[tokio::test]
async fn full_listener_refuses_connections() {
    let server = open(2, Scheme::Http);
    let mut kept = Vec::new();
    for _ in 0..2 {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        stream.write_all(GET_ENDLESS).await.unwrap();
        let mut head = [0; 12];
        stream.read_exact(&mut head).await.unwrap();
        assert_eq!(&head, b"HTTP/1.1 200");
        kept.push(stream);
    }
    for _ in 0..3 {
        assert_eq!(server.exchange(GET).await.0, "");
    }
    assert!(server.shows("connections{listener=\"public\"} 2"));
    assert!(server.shows("connections_refused_total{listener=\"public\"} 3"));
    kept.clear();
    server.wait_until_no_connection_is_counted().await;
    assert!(
        server
            .exchange(b"GET / HTTP/1.0\r\n\r\n")
            .await
            .0
            .contains(" 200 ")
    );
}

#[tokio::test]
async fn idle_and_slow_connections_keep_no_client_out() {
    let beginnings: [&[u8]; 6] = [
        b"",
        b"GET / HTTP/1.1\r\nhost",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        GET,
        b"GET /known HTTP/1.1\r\nhost: x\r\n\r\n",
        b"POST /endless HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\n\r\n1",
    ];
    for words in beginnings {
        let server = open(4, Scheme::Http);
        let mut kept = Vec::new();
        for _ in 0..20 {
            let mut stream = TcpStream::connect(server.address).await.unwrap();
            // The server may have closed the connection already.
            let _ = stream.write_all(words).await;
            kept.push(stream);
        }
        let (answer, _) = server.exchange(b"GET / HTTP/1.0\r\n\r\n").await;
        assert!(answer.contains(" 200 "), "{words:?}: {answer}");
        wait::until("the replaced connections are closed", async || {
            server.shows("connections{listener=\"public\"} 3")
        })
        .await;
    }
}

#[tokio::test]
async fn one_address_cannot_use_all_connections() {
    let server = open(20, Scheme::Http);
    // On Linux, every address of 127.0.0.0/8 is local.
    let connect = async |from: [u8; 4]| {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind((from, 0).into()).unwrap();
        let mut stream = socket.connect(server.address).await.unwrap();
        let _ = stream.write_all(GET_ENDLESS).await;
        let mut head = [0; 12];
        let served = stream.read_exact(&mut head).await.is_ok();
        (served && &head == b"HTTP/1.1 200").then_some(stream)
    };
    let mut kept = Vec::new();
    for _ in 0..18 {
        kept.push(
            connect([127, 0, 0, 2])
                .await
                .expect("one address can use nine tenths"),
        );
    }
    assert!(connect([127, 0, 0, 2]).await.is_none(), "and no more");
    assert!(server.shows("connections_refused_total{listener=\"public\"} 1"));
    kept.push(connect([127, 0, 0, 3]).await.expect("another address"));
}

type Sender = hyper::client::conn::http2::SendRequest<Body>;

/// Connects an HTTP/2 client with this flow-control window. The returned task ends with the
/// connection.
async fn http2(server: &Served, window: u32) -> (Sender, tokio::task::JoinHandle<()>) {
    let socket = TcpStream::connect(server.address).await.unwrap();
    let mut builder =
        hyper::client::conn::http2::Builder::new(hyper_util::rt::TokioExecutor::new());
    builder.initial_stream_window_size(window);
    let (sender, connection) = builder.handshake(TokioIo::new(socket)).await.unwrap();
    (sender, tokio::spawn(async move { drop(connection.await) }))
}

async fn fetch(sender: &mut Sender, path: &str) -> Incoming {
    let request = Request::get(format!("http://x{path}"))
        .body(Body::empty())
        .unwrap();
    let response = wait::within_timeout("the server responds", sender.send_request(request));
    let response = response.await.unwrap();
    assert_eq!(response.status(), 200);
    response.into_body()
}

#[tokio::test]
async fn http2_client_that_stops_reading_is_disconnected() {
    ignore_stalls();
    // The client reads nothing of a small and of a large response, one byte, or all but slightly
    // more than may wait undetected.
    for (path, window) in [
        ("/known", 0),
        ("/large", 0),
        ("/large", 1),
        ("/large", LARGE as u32 - 5_000),
    ] {
        let server = open_with(
            10,
            Scheme::Http,
            Timeouts {
                write: Duration::from_millis(400),
                ..NO_TIMEOUTS
            },
        );
        let (mut sender, connection) = http2(&server, window).await;
        let began = Instant::now();
        // Authenticated, so that only the unread response closes the connection.
        let known = fetch(&mut sender, "/known").await;
        let unread = fetch(&mut sender, path).await;
        wait::within_timeout("the connection is closed", connection)
            .await
            .unwrap();
        let took = began.elapsed();
        assert!(
            took >= Duration::from_millis(390),
            "{path} {window}: {took:?}"
        );
        server.wait_until_no_connection_is_counted().await;
        drop((known, unread));
    }
}

/// RFC 9113, 6.5: the first frame of a server contains its settings.
#[tokio::test]
async fn http2_settings_contain_the_maximum_frame_size() {
    let server = open(10, Scheme::Http);
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
        .await
        .unwrap();
    let mut head = [0; 9];
    stream.read_exact(&mut head).await.unwrap();
    assert_eq!(head[3], 4, "settings: {head:?}");
    let mut settings = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
    stream.read_exact(&mut settings).await.unwrap();
    let longest = [0, 5, 0, 1, 0, 0]; // SETTINGS_MAX_FRAME_SIZE: 64 KiB
    assert!(
        settings.chunks(6).any(|setting| setting == longest),
        "{settings:?}"
    );
}

/// Simulates a client whose calls have the same deadline. Found with 1,536 callers that gave up at
/// once.
#[tokio::test]
async fn many_cancelled_calls_do_not_close_their_connection() {
    let server = open(10, Scheme::Http);
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    let frame = |kind: u8, flags: u8, id: u32, payload: &[u8]| {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags], &id.to_be_bytes(), payload].concat()
    };
    let mut frames = [
        &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..],
        &frame(4, 0, 0, &[]),
    ]
    .concat();
    for id in (1..2 * Remote::Client.http2().max_streams).step_by(2) {
        // GET http://x/, then CANCEL.
        frames.extend(frame(1, 5, id, &[0x82, 0x86, 0x84, 0x41, 1, b'x']));
        frames.extend(frame(3, 0, id, &[0, 0, 0, 8]));
    }
    frames.extend(frame(6, 0, 0, b"are you?"));
    stream.write_all(&frames).await.unwrap();
    let mut head = [0; 9];
    loop {
        stream.read_exact(&mut head).await.unwrap();
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        stream.read_exact(&mut payload).await.unwrap();
        assert_ne!(head[3], 7, "GOAWAY: {}", String::from_utf8_lossy(&payload));
        if head[3] == 6 && payload == b"are you?" {
            break;
        }
    }
}

#[tokio::test]
async fn slow_http2_client_gets_the_complete_response() {
    use hyper::body::Body as _;
    ignore_stalls();
    let server = open_with(
        10,
        Scheme::Http,
        Timeouts {
            write: Duration::from_secs(2),
            ..NO_TIMEOUTS
        },
    );
    let (mut sender, _connection) = http2(&server, 16 << 10).await;
    drop(fetch(&mut sender, "/known").await);
    let mut body = fetch(&mut sender, "/large").await;
    let mut taken = 0;
    let began = Instant::now();
    assert_eq!(body.size_hint().exact(), Some(LARGE as u64));
    while let Some(frame) = std::future::poll_fn(|cx| std::pin::Pin::new(&mut body).poll_frame(cx))
        .await
        .transpose()
        .unwrap()
    {
        taken += frame.into_data().unwrap().len();
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    assert_eq!(taken, LARGE);
    assert!(
        began.elapsed() > Duration::from_secs(3),
        "{:?}",
        began.elapsed()
    );
}

#[tokio::test]
async fn unauthenticated_http2_client_is_disconnected() {
    ignore_stalls();
    let server = open_with(10, Scheme::Http, SHORT_TIMEOUTS);
    let (mut unauthenticated, gone) = http2(&server, 65_535).await;
    let (mut known, mut stays) = http2(&server, 65_535).await;
    drop(fetch(&mut unauthenticated, "/").await);
    drop(fetch(&mut known, "/known").await);
    wait::within_timeout("the connection is closed", gone)
        .await
        .unwrap();
    assert!(
        tokio::time::timeout(Duration::from_millis(900), &mut stays)
            .await
            .is_err(),
        "the authenticated connection stays open"
    );
    drop(fetch(&mut known, "/").await);
}

/// An `upgrade` header makes hyper end the connection without closing it.
#[tokio::test]
async fn response_is_complete_before_the_connection_closes() {
    let server = open(10, Scheme::Http);
    for header in ["", "upgrade: h2c\r\n"] {
        let request =
            format!("GET /large HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{header}\r\n");
        let (answer, _) = server.exchange(request.as_bytes()).await;
        assert!(
            answer.starts_with("HTTP/1.1 200") && answer.len() > LARGE,
            "{header}: {} bytes",
            answer.len()
        );
    }
}

#[tokio::test]
async fn shutdown_finishes_open_calls_and_accepts_no_new_ones() {
    let server = open(10, Scheme::Http);
    let call = server.exchange(b"GET /slow HTTP/1.1\r\nhost: x\r\n\r\n");
    let (ended, ()) = tokio::join!(call, async {
        server.slow_call_began.clone().changed().await.unwrap();
        server.stop.send_replace(true);
    });
    assert!(ended.0.ends_with("slow"), "{}", ended.0);
    wait::within_timeout("the server stops", server.task)
        .await
        .unwrap();
    assert!(TcpStream::connect(server.address).await.is_err());
}

#[tokio::test]
async fn response_can_close_its_http2_connection_without_failing_other_calls() {
    let mut served = open(8, Scheme::Http);
    let stream = TcpStream::connect(served.address).await.unwrap();
    let executor = hyper_util::rt::TokioExecutor::new();
    let handshake = hyper::client::conn::http2::handshake(executor, TokioIo::new(stream));
    let (mut client, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let request = |path| {
        Request::get(format!("http://x{path}"))
            .body(Body::empty())
            .unwrap()
    };
    let slow = client.send_request(request("/slow"));
    served.slow_call_began.changed().await.unwrap();
    let last = client.send_request(request("/close"));
    assert_eq!(last.await.unwrap().status(), 200);
    assert_eq!(slow.await.unwrap().status(), 200);
    served.wait_until_no_connection_is_counted().await;
}

/// nginx stops calling a server that resets a connection while nginx is still sending a request.
#[tokio::test]
async fn client_can_go_on_sending_after_a_response_that_closes() {
    let timeouts = Timeouts {
        linger: NEVER,
        ..NO_TIMEOUTS
    };
    let served = open_with(1, Scheme::Http, timeouts);
    let mut client = TcpStream::connect(served.address).await.unwrap();
    let head = b"GET /close HTTP/1.1\r\nhost: x\r\ncontent-length: 1000000\r\n\r\n";
    client.write_all(head).await.unwrap();
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    assert!(response.ends_with("last"), "{response}");
    for _ in 0..100 {
        client.write_all(b"body").await.unwrap();
        tokio::task::yield_now().await;
    }
}
