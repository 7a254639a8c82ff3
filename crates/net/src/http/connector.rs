//! Limits the connections that HTTP clients open.
//!
//! Half of a budget is for connections that are reused. When these are all open, further calls get a connection that is
//! closed after its response. So idle connections to some servers never keep a client from calling others.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hyper::Uri;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use std::error::Error;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tower::Service;

/// Time limit for opening a connection, with the wait for the budget and the TLS handshake. hyper continues to open a
/// connection after its call has got another one, so the call's own limit is not enough.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

type ConnectError = Box<dyn Error + Send + Sync>;

/// The number of connections that one or several clients may have open. Clones share it. The default has no limit.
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
    /// Creates a budget. At least half of `connections`, rounded up, can serve calls at the same time.
    #[must_use]
    pub fn new(connections: usize) -> Self {
        Self {
            reused: Arc::new(Semaphore::new(connections / 2)),
            single_use: Arc::new(Semaphore::new(connections.div_ceil(2))),
        }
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
    pub(super) connector: HttpsConnector<HttpConnector>,
    pub(super) budget: ConnectionBudget,
}

impl BudgetedConnector {
    async fn open(mut self, server: Uri) -> Result<BudgetedStream, ConnectError> {
        let (permit, reuse) = match self.budget.reused.try_acquire_owned() {
            Ok(permit) => (permit, Reuse::Allowed),
            Err(_) => (
                self.budget.single_use.acquire_owned().await?,
                Reuse::Forbidden,
            ),
        };
        std::future::poll_fn(|cx| self.connector.poll_ready(cx)).await?;
        Ok(BudgetedStream {
            stream: self.connector.call(server).await?,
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
        let opened = self.clone().open(server);
        let limited = async move {
            let result = tokio::time::timeout(OPEN_TIMEOUT, opened).await;
            result.unwrap_or_else(|elapsed| Err(elapsed.into()))
        };
        limited.boxed()
    }
}

/// A connection that counts in its budget until it is dropped.
pub(super) struct BudgetedStream {
    stream: MaybeHttpsStream<TokioIo<TcpStream>>,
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
