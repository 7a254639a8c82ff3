//! Tests of peer calls over real sockets: results, faults and latency.

#![allow(
    clippy::disallowed_methods,
    reason = "a test's tasks need no supervisor"
)]

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use kvindex_core::internal::replication::Refusal;
use kvindex_core::replication::{Transport, TransportError};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use super::link::{LinkSettings, MAX_BODY};
use super::listener::{PeerHandler, PeerListener, serve_peers};
use super::transport::GrpcTransport;
use kvindex_testkit::test_clock::ignore_stalls;
use kvindex_testkit::{ReservedPort, wait};

const SOON: Duration = wait::TIMEOUT;

/// Performs the action named by the request, and otherwise echoes it.
#[derive(Default)]
struct Script {
    begun: AtomicUsize,
    finished: AtomicUsize,
    /// Ends the calls "held" and "stand still".
    released: watch::Sender<bool>,
}

impl Script {
    async fn wait_begun(&self, calls: usize) {
        wait::until(format!("{calls} calls have begun"), async || {
            self.begun.load(Ordering::SeqCst) >= calls
        })
        .await;
    }
}

impl PeerHandler for Script {
    fn handle(&self, request: Bytes) -> BoxFuture<'_, Bytes> {
        Box::pin(async move {
            self.begun.fetch_add(1, Ordering::SeqCst);
            match &request[..] {
                b"held" => {
                    let mut released = self.released.subscribe();
                    released.wait_for(|released| *released).await.unwrap();
                    self.finished.fetch_add(1, Ordering::Relaxed);
                    request
                }
                b"panic" => panic!("requested by the test"),
                b"hang" => std::future::pending().await,
                b"slow" => {
                    tokio::time::sleep(Duration::from_millis(300)).await;
                    self.finished.fetch_add(1, Ordering::Relaxed);
                    request
                }
                b"stand still" => {
                    // This blocks the only thread of the server's runtime.
                    wait::until_blocking("the test releases the call", || *self.released.borrow());
                    request
                }
                b"too much" => Bytes::from(vec![0; MAX_BODY + 1]),
                _ => request,
            }
        })
    }
}

/// A server with its own runtime, so that it can be killed like a process.
struct Server {
    address: String,
    port: ReservedPort,
    script: Arc<Script>,
    stop: watch::Sender<bool>,
    served: tokio::task::JoinHandle<()>,
    runtime: Runtime,
}

impl Server {
    async fn start() -> Self {
        Self::at(ReservedPort::new().unwrap()).await
    }

    async fn at(port: ReservedPort) -> Self {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        // The runtime of a killed server closes its listener in the background.
        let listener = wait::until("the port is free", async || {
            let _in_runtime = runtime.enter();
            kvindex_net::listen(port.address())
        })
        .await;
        let address = port.address().to_string();
        let (stop, stopping) = watch::channel(false);
        let script = Arc::new(Script::default());
        let handler = Arc::clone(&script) as Arc<dyn PeerHandler>;
        let served = runtime.spawn(serve_peers(
            listener,
            PeerListener::default(),
            handler,
            stopping,
        ));
        Self {
            address,
            port,
            script,
            stop,
            served,
            runtime,
        }
    }

    /// Closes every connection and drops the running calls.
    fn kill(self) -> ReservedPort {
        self.runtime.shutdown_background();
        self.port
    }
}

/// Creates a transport whose link timeouts do not expire when the test is stalled.
fn new_transport() -> GrpcTransport {
    GrpcTransport::new(LinkSettings {
        connect_timeout: 2 * SOON,
        keep_alive_timeout: 2 * SOON,
        ..LinkSettings::default()
    })
}

async fn call(
    to: &GrpcTransport,
    address: &str,
    body: &'static str,
) -> Result<Bytes, TransportError> {
    to.call(address, Bytes::from_static(body.as_bytes()), SOON)
        .await
}

fn reason(result: Result<Bytes, TransportError>) -> String {
    match result {
        Err(
            TransportError::Unreachable { reason, .. } | TransportError::NotSent { reason, .. },
        ) => reason,
        other => panic!("not unreachable: {other:?}"),
    }
}

#[tokio::test]
async fn call_returns_its_response() {
    let server = Server::start().await;
    let transport = new_transport();
    assert_eq!(
        call(&transport, &server.address, "append").await.unwrap(),
        "append"
    );
    assert_eq!(call(&transport, &server.address, "").await.unwrap(), "");
    assert_eq!(transport.links(), 1);
    server.kill();
}

#[tokio::test]
async fn host_name_is_resolved() {
    let server = Server::start().await;
    let named = server.address.replace("127.0.0.1", "localhost");
    // `localhost` may also resolve to ::1, which has no listener.
    assert_eq!(call(&new_transport(), &named, "x").await.unwrap(), "x");
    server.kill();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_calls_get_their_own_responses() {
    let server = Server::start().await;
    let transports = [new_transport(), new_transport()];
    let calls = (0..1000).map(|number: usize| {
        let transport = &transports[number % 2];
        let address = &server.address;
        async move {
            let body = Bytes::from(format!("{number}-{}", "x".repeat(number * 7)));
            let answer = transport.call(address, body.clone(), SOON).await.unwrap();
            assert!(answer == body, "call {number} got another answer");
        }
    });
    join_all(calls).await;
    server.kill();
}

#[tokio::test]
async fn large_messages_pass_up_to_the_limit() {
    let server = Server::start().await;
    let transport = new_transport();
    for size in [32 << 20, MAX_BODY] {
        let mut body = vec![b'='; size];
        body[size - 1] = 7;
        let body = Bytes::from(body);
        let answer = transport
            .call(&server.address, body.clone(), 2 * SOON)
            .await;
        assert!(
            answer.unwrap() == body,
            "{size} bytes did not come back unchanged"
        );
    }
    let over = Bytes::from(vec![b'='; MAX_BODY + 1]);
    let refused = reason(transport.call(&server.address, over, SOON).await);
    assert!(refused.contains("67108865 bytes"), "{refused}");
    let refused = reason(call(&transport, &server.address, "too much").await);
    assert!(refused.contains("67108865 bytes"), "{refused}");
    server.kill();
}

#[tokio::test]
async fn timed_out_call_still_runs_to_its_end() {
    let server = Server::start().await;
    let transport = new_transport();
    let within = Duration::from_millis(100);
    wait::until("the call has begun", async || {
        let given_up = transport
            .call(&server.address, Bytes::from("held"), within)
            .await;
        let expected = TransportError::Timeout {
            address: server.address.clone(),
            after: within,
        };
        assert_eq!(given_up, Err(expected));
        server.script.begun.load(Ordering::SeqCst) > 0
    })
    .await;
    // Other calls are not delayed, and the slow call runs to its end.
    assert_eq!(call(&transport, &server.address, "x").await.unwrap(), "x");
    server.script.released.send_replace(true);
    wait::until("the call has finished", async || {
        server.script.finished.load(Ordering::Relaxed) > 0
    })
    .await;
    server.kill();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_node_keeps_its_connection() {
    let server = Server::start().await;
    let transport = new_transport();
    let address = server.address.as_str();
    assert_eq!(call(&transport, address, "x").await.unwrap(), "x");
    let stall = async {
        server.script.wait_begun(2).await;
        call(&transport, address, "stand still").await
    };
    let (open, still, ()) = tokio::join!(call(&transport, address, "held"), stall, async {
        server.script.wait_begun(3).await;
        let brief = Duration::from_millis(50);
        let calls = (0..300).map(|_| transport.call(address, Bytes::from_static(b"x"), brief));
        for given_up in join_all(calls).await {
            assert!(
                matches!(given_up, Err(TransportError::Timeout { .. })),
                "{given_up:?}"
            );
        }
        server.script.released.send_replace(true);
    });
    // The server finds hundreds of cancelled calls. These two were not cancelled, and must succeed.
    assert_eq!(open.unwrap(), "held");
    assert_eq!(still.unwrap(), "stand still");
    server.kill();
}

#[tokio::test]
async fn panic_fails_only_its_own_call() {
    let server = Server::start().await;
    let transport = new_transport();
    let (failed, other) = tokio::join!(
        call(&transport, &server.address, "panic"),
        call(&transport, &server.address, "slow")
    );
    assert!(reason(failed).contains("see the log of that node"));
    assert_eq!(other.unwrap(), "slow");
    assert_eq!(call(&transport, &server.address, "x").await.unwrap(), "x");
    server.kill();
}

#[tokio::test]
async fn restarted_server_is_reachable_again() {
    let mut server = Server::start().await;
    let transport = new_transport();
    for _ in 0..3 {
        assert_eq!(call(&transport, &server.address, "x").await.unwrap(), "x");
        let address = server.address.clone();
        let begun = server.script.begun.load(Ordering::SeqCst);
        let (hanging, port) = tokio::join!(call(&transport, &address, "hang"), async {
            server.script.wait_begun(begun + 1).await;
            server.kill()
        });
        // The open call fails with its connection, not by timeout. It must not count as unsent, or a
        // change could be made twice.
        assert!(
            matches!(hanging, Err(TransportError::Unreachable { .. })),
            "{hanging:?}"
        );
        assert!(!reason(call(&transport, &address, "x").await).is_empty());
        server = Server::at(port).await;
        wait::until("the link reconnects", async || {
            call(&transport, &address, "x").await
        })
        .await;
    }
    server.kill();
}

#[tokio::test]
async fn shutdown_finishes_open_calls() {
    // The server uses the test's clock, so that a stall does not use up the shutdown timeout.
    ignore_stalls();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (stop, stopping) = watch::channel(false);
    let script = Arc::new(Script::default());
    let handler = Arc::clone(&script) as Arc<dyn PeerHandler>;
    let served = tokio::spawn(serve_peers(
        listener,
        PeerListener::default(),
        handler,
        stopping,
    ));
    let transport = new_transport();
    let (open, ()) = tokio::join!(call(&transport, &address, "slow"), async {
        script.wait_begun(1).await;
        stop.send_replace(true);
    });
    assert_eq!(open.unwrap(), "slow");
    wait::within_timeout("the server stops", served)
        .await
        .unwrap();
    assert!(!reason(call(&transport, &address, "x").await).is_empty());
}

#[tokio::test]
async fn shutdown_cancels_calls_that_never_end() {
    let server = Server::start().await;
    let transport = new_transport();
    let (hanging, ()) = tokio::join!(call(&transport, &server.address, "hang"), async {
        server.script.wait_begun(1).await;
        server.stop.send_replace(true);
    });
    assert!(!reason(hanging).is_empty());
    server.served.await.unwrap();
    wait::until("no call keeps the handler", async || {
        wait::equal(Arc::strong_count(&server.script), 1)
    })
    .await;
    server.runtime.shutdown_background();
}

#[tokio::test]
async fn link_to_a_peer_that_refuses_calls_connects_again() {
    let server = Server::start().await;
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = relay.local_addr().unwrap().to_string();
    let target = server.address.clone();
    let second_connection = tokio::spawn(async move {
        for _ in 0..2 {
            let (mut client, _) = relay.accept().await.unwrap();
            let mut peer = TcpStream::connect(&target).await.unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut client, &mut peer).await },
            );
        }
    });
    let transport = GrpcTransport::default();
    wait::until("the link connects again", async || {
        // The server echoes the request.
        let _ = transport
            .call(&address, Refusal::NotJoined.to_response(), SOON)
            .await;
        second_connection.is_finished()
    })
    .await;
    server.runtime.shutdown_background();
}
