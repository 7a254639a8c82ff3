//! Limits the connections that HTTP clients open.
//!
//! Half of a budget is for connections that are reused. When these are all open, further calls get
//! a connection that is closed after its response. So idle connections to some servers never keep a
//! client from calling others.
//!
//! A connection attempt is cancelled once its call no longer waits for a response. Otherwise hyper
//! would finish the attempt in the background even if the call got a pooled connection first, and a
//! limit on calls would not limit connections.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hyper::Uri;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_rustls::{
    DefaultServerNameResolver, FixedServerNameResolver, HttpsConnector, MaybeHttpsStream,
    ResolveServerName,
};
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use std::error::Error;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;
use tower::Service;

use super::allowance::{Allowance, CountedSocket};
use crate::lookup::NameOwner;
use crate::renewable::Renewable;
use crate::tcp_connector::{TcpConnector, tcp_connector};

/// Time limit for opening a connection, including the wait for the budget and the TLS handshake.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

type ConnectError = Box<dyn Error + Send + Sync>;

tokio::task_local! {
    /// The call on whose behalf hyper requests a connection.
    static CALL: WaitingCall;
}

struct WaitingCall {
    owner: NameOwner,
    /// Cancels a pending connection attempt. Signalled at the call's next attempt, and dropped when
    /// the call ends.
    attempts: watch::Sender<()>,
}

/// Runs `call` with the task-local context that a [`BudgetedConnector`] requires.
pub(super) async fn run_call<F: Future>(owner: NameOwner, call: F) -> F::Output {
    let attempts = watch::Sender::new(());
    CALL.scope(WaitingCall { owner, attempts }, call).await
}

/// The number of connections that one or several clients may have open. Clones share it. The
/// default has no limit.
#[derive(Debug, Clone)]
pub struct ConnectionBudget {
    reused: Arc<Semaphore>,
    single_use: Arc<Semaphore>,
}

impl Default for ConnectionBudget {
    fn default() -> Self {
        Self::new(Semaphore::MAX_PERMITS)
    }
}

impl ConnectionBudget {
    /// Creates a budget. At least half of `connections`, rounded up, can serve calls at the same
    /// time.
    #[must_use]
    pub fn new(connections: usize) -> Self {
        Self {
            reused: Arc::new(Semaphore::new(connections / 2)),
            single_use: Arc::new(Semaphore::new(connections.div_ceil(2))),
        }
    }

    /// Returns true if a call that needs a new connection has to wait.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.reused.available_permits() == 0 && self.single_use.available_permits() == 0
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reuse {
    Allowed,
    Forbidden,
}

/// Opens connections within a budget.
#[derive(Debug, Clone)]
pub(super) struct BudgetedConnector {
    pub(super) tls: Renewable<Arc<ClientConfig>>,
    /// The name that every certificate must contain; `None` for the called host.
    pub(super) shared_name: Option<ServerName<'static>>,
    pub(super) connect_timeout: Option<Duration>,
    pub(super) budget: ConnectionBudget,
}

impl BudgetedConnector {
    async fn open(self, server: Uri, owner: NameOwner) -> Result<BudgetedStream, ConnectError> {
        let (permit, reuse) = match self.budget.reused.try_acquire_owned() {
            Ok(permit) => (permit, Reuse::Allowed),
            Err(_) => (
                self.budget.single_use.acquire_owned().await?,
                Reuse::Forbidden,
            ),
        };
        let tcp = tcp_connector(owner, self.connect_timeout);
        let names: Arc<dyn ResolveServerName + Send + Sync> = match self.shared_name {
            Some(name) => Arc::new(FixedServerNameResolver::new(name)),
            None => Arc::new(DefaultServerNameResolver::default()),
        };
        let tls = if server.scheme_str() == Some("https") {
            self.tls.current().await
        } else {
            self.tls.last()
        };
        let force_https = false;
        let mut connector = HttpsConnector::new(CountingConnector(tcp), tls, force_https, names);
        std::future::poll_fn(|cx| connector.poll_ready(cx)).await?;
        Ok(BudgetedStream {
            stream: connector.call(server).await?,
            reuse,
            _permit: permit,
        })
    }
}

impl Service<Uri> for BudgetedConnector {
    type Response = BudgetedStream;
    type Error = ConnectError;
    type Future = BoxFuture<'static, Result<BudgetedStream, ConnectError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let owner = CALL.with(|call| call.owner.clone());
        let mut superseded = CALL.with(|call| {
            call.attempts.send_replace(());
            call.attempts.subscribe()
        });
        let opened = self.clone().open(server, owner);
        let limited = async move {
            tokio::select! {
                result = tokio::time::timeout(OPEN_TIMEOUT, opened) => {
                    result.unwrap_or_else(|elapsed| Err(elapsed.into()))
                }
                _ = superseded.changed() => Err(ConnectError::from("the call needs no connection any more")),
            }
        };
        limited.boxed()
    }
}

/// Opens TCP connections with an `Allowance`, which limits the bytes that a server may send besides
/// its responses.
struct CountingConnector(TcpConnector);

impl Service<Uri> for CountingConnector {
    type Response = TokioIo<CountedSocket>;
    type Error = ConnectError;
    type Future = BoxFuture<'static, Result<Self::Response, ConnectError>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        self.0.poll_ready(cx).map_err(ConnectError::from)
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let connecting = self.0.call(server);
        let counted = async move {
            let socket = connecting.await?.into_inner();
            // A streamed response has no deadline that would end it if its server vanished.
            crate::remote::enable_keepalive(&(&socket).into())?;
            let allowance = Allowance::default();
            Ok::<_, ConnectError>(TokioIo::new(CountedSocket { socket, allowance }))
        };
        counted.boxed()
    }
}

/// A connection that counts against its budget until it is dropped.
pub(super) struct BudgetedStream {
    stream: MaybeHttpsStream<TokioIo<CountedSocket>>,
    reuse: Reuse,
    _permit: OwnedSemaphorePermit,
}

impl Connection for BudgetedStream {
    fn connected(&self) -> Connected {
        let connected = self.stream.connected();
        if self.reuse == Reuse::Forbidden {
            connected.poison();
        }
        connected
    }
}

impl Read for BudgetedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl Write for BudgetedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
