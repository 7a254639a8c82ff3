//! The HTTP server of picker and router. Each connection and each HTTP/2 stream is a task with a
//! [`Lease`]: its share of the memory budget. The task is dropped when the budget ends that lease.
//! A handler finds its lease in the request's extensions, as `Arc<Lease>`.

mod hosts;
mod idle;
mod response_body;
mod stream_table;

use axum::Router as Routes;
use axum::http::{HeaderMap, Request};
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use kvindex_net::{ByteStream, ConnectionGate, Remote, accept_connections, handshake, stopped};
use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, interval, sleep};

use crate::budget::{Budget, CLIENT_TIMEOUT, Lease, Wait};
use crate::refusal::Refusal;
use crate::tls::Acceptor;
pub(crate) use hosts::AllowedPage;
use idle::{HeadTimer, detect_vanished_client};
use response_body::LeasedBody;
use stream_table::{StreamTable, WatchedSocket};

/// Memory charged per connection: its buffers and TLS state, and those of the router's connection
/// to the engine.
pub(crate) const CONNECTION_BYTES: usize = 64 << 10;
/// Memory charged per HTTP/2 stream: its tasks and typical headers.
const STREAM_BYTES: usize = 16 << 10;
/// Memory overhead per header, across all copies of the map. HTTP/2 can encode a header in one
/// byte.
const HEADER_OVERHEAD: usize = 512;
/// Header memory that `CONNECTION_BYTES` and `STREAM_BYTES` already include.
const INCLUDED_HEADER_BYTES: usize = 8 << 10;
/// HTTP/1 buffer size, which also limits the size of a message's headers.
pub(crate) const BUFFER_BYTES: usize = 32 << 10;
/// Flow-control window of an HTTP/2 stream: the bytes that a peer may send before they are read. At
/// a 1 ms round trip, it allows about 128 MiB/s.
pub(crate) const STREAM_WINDOW_BYTES: usize = 128 << 10;
/// Maximum concurrent streams per connection. Their windows add up to half of the largest window
/// that HTTP/2 allows.
const MAX_STREAMS: usize = 8192;
/// Maximum pending stream resets per connection. A gateway resets a stream whenever a client
/// disconnects, and by default 20 simultaneous resets close the connection.
const MAX_PENDING_RESETS: usize = 65_536;
/// Idle time before an HTTP/2 ping, which detects dead peers. Also the timeout for the reply.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between checks for expired leases.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a new connection checks a full budget again. A refused request frees its
/// memory in about this time.
const FULL_BUDGET_INTERVAL: Duration = Duration::from_millis(1);

tokio::task_local! {
    /// The lease of the connection or stream that this task serves.
    static LEASE: Arc<Lease>;
}

/// Serves HTTP/1 and HTTP/2 within a budget.
#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) routes: Routes,
    pub(crate) tls: Option<Acceptor>,
    pub(crate) budget: Arc<Budget>,
}

impl Server {
    /// Serves until `shutdown` has resolved and the last response has ended.
    pub(crate) async fn serve(self, listener: TcpListener, shutdown: impl Future<Output = ()>) {
        let (stop, stopping) = watch::channel(false);
        let gate = LeasingGate {
            server: &self,
            stopping: stopping.clone(),
        };
        let stop_at_shutdown = async {
            shutdown.await;
            stop.send_replace(true);
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = accept_connections(listener, &gate, stopping) => {}
            () = stop_at_shutdown => {}
            () = self.expire_leases() => {}
        }
    }

    async fn expire_leases(&self) {
        let mut ticks = interval(EXPIRY_INTERVAL);
        loop {
            ticks.tick().await;
            self.budget.expire(Instant::now());
        }
    }

    /// Waits until the budget can hold a new connection. Further connections wait in the listen
    /// backlog, so a burst receives 429s instead of resets.
    async fn lease_connection(&self) -> Lease {
        loop {
            if let Some(lease) = self.budget.try_lease(CONNECTION_BYTES) {
                return lease;
            }
            sleep(FULL_BUDGET_INTERVAL).await;
        }
    }

    async fn serve_socket(
        self,
        socket: TcpStream,
        peer: SocketAddr,
        mut stopping: watch::Receiver<bool>,
    ) {
        if socket.set_nodelay(true).is_err() || detect_vanished_client(&socket).is_err() {
            return; // already closed
        }
        let tls = self.tls.as_ref();
        let start_tls = tls.map(|tls| |socket| tls.accept(socket));
        let opening = handshake(socket, Remote::Client, start_tls, |error| {
            tracing::debug!(%peer, %error, "refused connection");
            tls.inspect(|tls| tls.warn_of_failure(peer, &error));
        });
        let opened = tokio::select! {
            opened = opening => opened,
            () = stopped(&mut stopping) => return,
        };
        if let Some((socket, _)) = opened {
            self.serve_http(socket, stopping).await;
        }
    }

    async fn serve_http(&self, socket: Box<dyn ByteStream>, mut stopping: watch::Receiver<bool>) {
        // Limit the fixed memory of one connection's streams to a quarter of the budget. A gateway
        // opens more connections as needed.
        let table = StreamTable::new(
            LEASE.with(Arc::clone),
            MAX_STREAMS.min(self.budget.max_bytes() / 4 / STREAM_BYTES),
        );
        let head_timer = HeadTimer::default();
        let socket = head_timer.watch(socket);
        let http = http_settings(&table, head_timer);
        let routes = self.routes.clone();
        let socket = WatchedSocket {
            socket,
            table: Arc::clone(&table),
        };
        let service = service_fn(move |request| respond(routes.clone(), request));
        let mut connection = pin!(http.serve_connection(TokioIo::new(socket), service));
        let mut stop = pin!(stopped(&mut stopping));
        let mut is_stopping = false;
        let served = poll_fn(|context| {
            if !is_stopping && stop.as_mut().poll(context).is_ready() {
                is_stopping = true;
                connection.as_mut().graceful_shutdown();
            }
            let served = connection.as_mut().poll(context);
            table.release_written();
            served
        })
        .await;
        if let Err(error) = served {
            tracing::debug!(%error, "client connection failed");
        }
    }
}

/// Serves each connection once the budget can hold it.
struct LeasingGate<'a> {
    server: &'a Server,
    stopping: watch::Receiver<bool>,
}

impl ConnectionGate for LeasingGate<'_> {
    fn admit(
        &self,
        socket: std::net::TcpStream,
        peer: SocketAddr,
    ) -> BoxFuture<'_, Option<BoxFuture<'static, ()>>> {
        Box::pin(async move {
            let lease = self.server.lease_connection().await;
            let socket = kvindex_net::registered(socket)?;
            let connection = self
                .server
                .clone()
                .serve_socket(socket, peer, self.stopping.clone());
            Some(leased(lease, connection).boxed())
        })
    }
}

fn http_settings(table: &Arc<StreamTable>, head_timer: HeadTimer) -> auto::Builder<StreamSpawner> {
    let max_streams = u32::try_from(table.max_streams).unwrap_or(u32::MAX);
    let stream_window = STREAM_WINDOW_BYTES as u32;
    let mut http = auto::Builder::new(StreamSpawner {
        table: Arc::clone(table),
    });
    http.http1()
        .timer(head_timer)
        .header_read_timeout(CLIENT_TIMEOUT)
        .max_buf_size(BUFFER_BYTES);
    http.http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_INTERVAL)
        .initial_stream_window_size(stream_window)
        // Size the connection window so that unread streams cannot starve the others.
        .initial_connection_window_size(max_streams * stream_window)
        .max_concurrent_streams(max_streams)
        .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
        // Disable this limit: late data for refused requests counts as errors, so one client could
        // close a gateway's shared connection.
        .max_local_error_reset_streams(None);
    http
}

/// Starts the tasks of a connection's HTTP/2 streams. Dropping such a task resets its stream.
#[derive(Clone)]
struct StreamSpawner {
    table: Arc<StreamTable>,
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamSpawner {
    fn execute(&self, stream: F) {
        let lease = self.table.connection.stream(STREAM_BYTES);
        let slot = self.table.open();
        tokio::spawn(leased(lease, stream.map(move |()| drop(slot))));
    }
}

/// Returns a task that runs `work` until its lease ends.
fn leased(lease: Lease, work: impl Future<Output = ()>) -> impl Future<Output = ()> {
    // Boxed, because each enclosing future would reserve its size again.
    let lease = Arc::new(lease);
    let work = Box::pin(work);
    LEASE.scope(Arc::clone(&lease), async move {
        let _ = lease.run(work).await;
        if let Some(end) = lease.end() {
            tracing::info!(
                reason = end.reason().name(),
                "closed a connection or stream"
            );
        }
    })
}

/// Calls the handler. If the lease ends first, responds with a refusal that gives the reason.
async fn respond(
    routes: Routes,
    mut request: Request<Incoming>,
) -> Result<Response<LeasedBody>, Infallible> {
    let lease = LEASE.with(Arc::clone);
    lease.wait_for(Wait::Client);
    lease.set_overhead(header_bytes(request.headers()).saturating_sub(INCLUDED_HEADER_BYTES));
    request.extensions_mut().insert(Arc::clone(&lease));
    let mut handler = pin!(TowerToHyperService::new(routes).call(request));
    let response = poll_fn(|context| match lease.end() {
        Some(end) => Poll::Ready(Ok(Refusal::from(end).into_response())),
        None => handler.as_mut().poll(context),
    });
    let response = response.await?;
    Ok(response.map(|body| LeasedBody::new(body, lease)))
}

fn header_bytes(headers: &HeaderMap) -> usize {
    headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len() + HEADER_OVERHEAD)
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::DEFAULT_MEMORY_BUDGET_BYTES;
    use axum::body::Body;
    use axum::http::StatusCode;
    use axum::routing::post;
    use futures_util::{StreamExt, stream};
    use hyper::client::conn::{http1, http2};
    use hyper_util::rt::TokioExecutor;
    use std::io;
    use tokio::io::{AsyncWrite, AsyncWriteExt, DuplexStream, duplex};

    /// HPACK for `POST` to `http` and `/`.
    const POST: [u8; 3] = [0x83, 0x86, 0x84];

    /// Starts a connection whose socket holds 1 KiB.
    fn open(routes: Routes) -> (Arc<Budget>, DuplexStream) {
        let budget = Budget::new(DEFAULT_MEMORY_BUDGET_BYTES);
        let (client, socket) = duplex(1024);
        let server = Server {
            routes,
            tls: None,
            budget: Arc::clone(&budget),
        };
        tokio::spawn(leased(budget.lease(0), async move {
            let stopping = watch::Sender::new(false);
            server
                .serve_http(Box::new(socket), stopping.subscribe())
                .await;
        }));
        (budget, client)
    }

    /// Starts an HTTP/2 connection.
    async fn connect(routes: Routes) -> (Arc<Budget>, DuplexStream) {
        let (budget, mut client) = open(routes);
        client
            .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
            .await
            .unwrap();
        (budget, client)
    }

    /// Sends a request without a body, and waits until the server is idle. The clock must be
    /// paused.
    async fn send_request(client: &mut (impl AsyncWrite + Unpin), number: u32, headers: &[u8]) {
        let length = (headers.len() as u32).to_be_bytes();
        let id = (2 * number + 1).to_be_bytes();
        client
            .write_all(&[&length[1..], &[1, 5], &id, headers].concat())
            .await
            .unwrap();
        sleep(Duration::from_millis(1)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn responses_without_a_body_count_only_if_unread() {
        for is_read in [false, true] {
            let (budget, client) = connect(Routes::new()).await;
            let (mut input, mut output) = tokio::io::split(client);
            if is_read {
                tokio::spawn(
                    async move { tokio::io::copy(&mut input, &mut tokio::io::sink()).await },
                );
            }
            for number in 0..3000 {
                send_request(&mut output, number, &POST).await;
            }
            let slots = budget.used_bytes() / stream_table::SLOT_BYTES;
            assert!(
                if is_read { slots == 0 } else { slots > 2800 },
                "{is_read}: {slots}"
            );
        }
    }

    /// Returns the response to a `POST` to `/`, as a client sees it.
    async fn call(routes: Routes, is_http2: bool) -> hyper::Result<Response<Incoming>> {
        let socket = TokioIo::new(open(routes).1);
        let request = Request::post("http://a/").body(Body::empty()).unwrap();
        if is_http2 {
            let (mut sender, connection) = http2::handshake(TokioExecutor::new(), socket).await?;
            tokio::spawn(connection);
            sender.send_request(request).await
        } else {
            let (mut sender, connection) = http1::handshake(socket).await?;
            tokio::spawn(connection);
            sender.send_request(request).await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn client_gets_the_status_and_all_bytes_of_a_body_that_breaks() {
        let bodies: [&[&str]; 4] = [&[], &[""], &["a"], &["", "a", "b"]];
        for is_http2 in [false, true] {
            for chunks in bodies {
                let case = format!("HTTP/2: {is_http2}, {chunks:?}");
                let handler = async move || {
                    let items = chunks.iter().map(|chunk| Ok(*chunk));
                    let items = items.chain([Err(io::Error::other("broken"))]);
                    let body = Body::from_stream(stream::iter(items));
                    (StatusCode::INTERNAL_SERVER_ERROR, body)
                };
                let routes = Routes::new().route("/", post(handler));
                let response = call(routes, is_http2).await.expect(&case);
                assert_eq!(response.status(), 500, "{case}");
                let mut body = Body::new(response.into_body()).into_data_stream();
                let mut received = Vec::new();
                while let Ok(chunk) = body.next().await.expect("the body is aborted") {
                    received.extend(chunk);
                }
                assert_eq!(received, chunks.concat().as_bytes(), "{case}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn headers_count_by_number() {
        let (budget, mut client) =
            connect(Routes::new().route("/", post(std::future::pending::<()>))).await;
        // An empty header `a`, and 400 references to it.
        send_request(
            &mut client,
            0,
            &[&POST[..], b"\x40\x01a\0", &[0xbe; 400]].concat(),
        )
        .await;
        assert!(
            budget.used_bytes() > 400 * HEADER_OVERHEAD,
            "{}",
            budget.used_bytes()
        );
    }
}
