//! The HTTP/1 client for all calls that are not gRPC: to engines, to the master servers of Mooncake
//! pools, and to a node's probes and metrics.

use axum::body::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, Response};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::capture_connection;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::allowance::ReceivedBody;
use super::connector::{BudgetedConnector, ConnectionBudget, run_call};
use super::tls::{TlsError, TlsFile};
use crate::lookup::NameOwner;
use crate::renewable::Renewable;
use crate::tls_client::TlsClient;

/// The default idle timeout of hyper's connection pool.
const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// The servers that a client accepts for `https://` addresses.
#[derive(Debug, Clone)]
pub enum ServerTrust {
    /// Servers with a certificate for their name from one of these authorities.
    Authorities(RootCertStore),
    /// Servers with a certificate from one of the authorities in a file. See [`Self::from_file`].
    File {
        /// The settings for a new connection.
        tls: Renewable<Arc<ClientConfig>>,
        /// The name that every certificate must contain, regardless of the address that the client
        /// connects to. The handshake announces it (SNI). `None` stands for the called host.
        shared_name: Option<ServerName<'static>>,
    },
    /// All servers. This protects against eavesdropping, but not against impersonation.
    AnyCertificate,
}

impl ServerTrust {
    /// Trusts the authorities in a PEM file, which is read again for each new connection.
    ///
    /// # Errors
    /// If the file cannot be read, has no certificate, or has an invalid one.
    pub fn from_file(
        file: TlsFile,
        shared_name: Option<ServerName<'static>>,
    ) -> Result<Self, TlsError> {
        let load = move || file.read_authorities().map(Some).map(tls_config);
        Ok(Self::File {
            tls: Renewable::load(load)?,
            shared_name,
        })
    }
}

/// The settings of an [`HttpClient`].
#[derive(Debug, Clone)]
pub struct HttpClientOptions {
    /// Time limit for establishing a TCP connection. If `None`, only the overall limit of 30 s
    /// applies, which includes the TLS handshake.
    pub connect_timeout: Option<Duration>,
    /// Time for which an idle connection is reused; 90 s by default.
    pub idle_timeout: Duration,
    /// Maximum size of a connection's buffers, at least 8 KiB. By default hyper's, which is about
    /// 400 KiB.
    pub max_buffer_bytes: Option<usize>,
    /// The servers that are accepted for HTTPS; none by default.
    pub trust: ServerTrust,
    /// The connections that may be open; unlimited by default. A call waits until it gets one.
    pub budget: ConnectionBudget,
}

impl Default for HttpClientOptions {
    fn default() -> Self {
        Self {
            connect_timeout: None,
            idle_timeout: DEFAULT_IDLE_TIMEOUT,
            max_buffer_bytes: None,
            trust: ServerTrust::Authorities(RootCertStore::empty()),
            budget: ConnectionBudget::default(),
        }
    }
}

/// Why a call has no complete response. The text is the root cause, and does not name the server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HttpError {
    /// The request was not sent.
    #[error("{0}")]
    Unreachable(String),
    /// The request may have arrived, but the response is missing, incomplete or too large.
    #[error("{0}")]
    Broken(String),
    /// The response was not complete within this time.
    #[error("no response within {0:?}")]
    TimedOut(Duration),
}

/// A client that reuses its connections. Clones share them. It follows no redirects and uses no
/// proxy, and an error status is a response like any other.
///
/// ```no_run
/// # async fn example() -> Result<(), kvindex_net::HttpError> {
/// use kvindex_net::HttpClient;
/// use std::time::Duration;
///
/// let client = HttpClient::default();
/// let response = client.get("http://127.0.0.1:9590/readyz", 4096, Duration::from_secs(2)).await?;
/// println!("{}", response.status());
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct HttpClient(Client<BudgetedConnector, Full<Bytes>>);

impl Default for HttpClient {
    fn default() -> Self {
        Self::new(HttpClientOptions::default())
    }
}

impl HttpClient {
    /// Creates a client. Its calls need a tokio runtime.
    ///
    /// # Panics
    /// Panics if `max_buffer_bytes` is less than 8 KiB.
    #[must_use]
    pub fn new(options: HttpClientOptions) -> Self {
        let mut builder = Client::builder(TokioExecutor::new());
        builder
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(options.idle_timeout);
        if let Some(bytes) = options.max_buffer_bytes {
            builder.http1_max_buf_size(bytes);
        }
        let (tls, shared_name) = match options.trust {
            ServerTrust::File { tls, shared_name } => (tls, shared_name),
            ServerTrust::Authorities(roots) => (Renewable::fixed(tls_config(Some(roots))), None),
            ServerTrust::AnyCertificate => (Renewable::fixed(tls_config(None)), None),
        };
        Self(builder.build(BudgetedConnector {
            shared_name,
            tls,
            connect_timeout: options.connect_timeout,
            budget: options.budget,
        }))
    }

    /// Sends a request, and returns when the response's headers have arrived. Only connecting has a
    /// time limit. A [`NameOwner`] in the request's extensions selects whose limits apply to the
    /// DNS lookup.
    ///
    /// # Errors
    /// If no response begins.
    pub fn send(
        &self,
        request: Request<Bytes>,
    ) -> BoxFuture<'_, Result<Response<ReceivedBody>, HttpError>> {
        Box::pin(async move {
            let has_body = !request.body().is_empty();
            let mut request = request.map(Full::new);
            let connection = capture_connection(&mut request);
            let owner: NameOwner = request.extensions_mut().remove().unwrap_or_default();
            let response = run_call(owner, self.0.request(request))
                .await
                .map_err(|error| {
                    if error.is_connect() {
                        HttpError::Unreachable(root_cause(&error))
                    } else {
                        HttpError::Broken(root_cause(&error))
                    }
                })?;
            // Do not reuse the connection. A server that rejects a request before reading its body
            // may close the connection without notice.
            if has_body
                && !response.status().is_success()
                && let Some(connection) = &*connection.connection_metadata()
            {
                connection.poison();
            }
            Ok(ReceivedBody::wrap(response))
        })
    }

    /// Sends a request, and returns the response with its whole body.
    ///
    /// # Errors
    /// If the response is not complete within `timeout`, or its body exceeds `max_bytes`.
    pub async fn fetch(
        &self,
        request: Request<Bytes>,
        max_bytes: usize,
        timeout: Duration,
    ) -> Result<Response<Bytes>, HttpError> {
        let call = async { read_body(self.send(request).await?, max_bytes).await };
        tokio::time::timeout(timeout, call)
            .await
            .map_err(|_| HttpError::TimedOut(timeout))?
    }

    /// Calls [`Self::fetch`] with a GET request for `url`.
    ///
    /// # Errors
    /// If `url` is invalid, or `fetch` fails.
    pub async fn get(
        &self,
        url: &str,
        max_bytes: usize,
        timeout: Duration,
    ) -> Result<Response<Bytes>, HttpError> {
        let request = Request::get(url)
            .body(Bytes::new())
            .map_err(|error| HttpError::Unreachable(error.to_string()))?;
        self.fetch(request, max_bytes, timeout).await
    }
}

/// Reads the whole body of a response from [`HttpClient::send`], without a time limit.
///
/// # Errors
/// If the body is incomplete, or exceeds `max_bytes`.
pub async fn read_body(
    response: Response<ReceivedBody>,
    max_bytes: usize,
) -> Result<Response<Bytes>, HttpError> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, max_bytes)
        .collect()
        .await
        .map_err(|error| HttpError::Broken(root_cause(&*error)))?;
    Ok(Response::from_parts(head, body.to_bytes()))
}

/// Returns the next bytes of a response from [`HttpClient::send`], without a time limit; `None` at
/// its end.
///
/// # Errors
/// If the body is incomplete.
pub async fn next_chunk(body: &mut ReceivedBody) -> Result<Option<Bytes>, HttpError> {
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| HttpError::Broken(root_cause(&error)))?;
        if let Ok(chunk) = frame.into_data() {
            return Ok(Some(chunk));
        }
    }
    Ok(None)
}

fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

/// Returns settings that verify servers with `authorities`, or that accept any certificate.
fn tls_config(authorities: Option<RootCertStore>) -> Arc<ClientConfig> {
    let client = TlsClient {
        authorities,
        identity: None,
        protocols: &[],
    };
    client
        .build()
        .expect("only a client certificate can be refused")
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::Router;
    use axum::body::Body;
    use axum::extract::{ConnectInfo, Path};
    use hyper::StatusCode;
    use kvindex_testkit::wait;
    use std::io::{BufRead, BufReader, Write};
    use std::net::SocketAddr;
    use tokio::net::TcpListener;

    /// A time limit that no test reaches.
    const NEVER: Duration = Duration::from_secs(600);

    /// Serves `routes`, and returns their URL.
    async fn serve(routes: Router) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let service = routes.into_make_service_with_connect_info::<SocketAddr>();
        tokio::spawn(axum::serve(listener, service).into_future());
        url
    }

    /// Regression test: the next call failed on a connection that the server was closing.
    #[tokio::test]
    async fn connection_is_reused_unless_a_body_was_rejected() {
        let answer = async |Path(status), ConnectInfo::<SocketAddr>(from), _: Bytes| {
            (StatusCode::from_u16(status).unwrap(), from.to_string())
        };
        let url = serve(Router::new().route("/{status}", axum::routing::post(answer))).await;
        for (status, body, is_reused) in [
            (200, "{}", true),
            (404, "", true),
            (401, "{}", false),
            (404, "{}", false),
            (503, "{}", false),
        ] {
            let client = HttpClient::default();
            let request = Request::post(format!("{url}/{status}"))
                .body(Bytes::from(body))
                .unwrap();
            let first = client.fetch(request.clone(), 100, NEVER).await.unwrap();
            let second = client.fetch(request, 100, NEVER).await.unwrap();
            assert_eq!(
                first.body() == second.body(),
                is_reused,
                "status {status}, body {body:?}"
            );
        }
    }

    #[tokio::test]
    async fn connections_beyond_half_of_the_budget_are_not_kept() {
        let client = HttpClient::new(HttpClientOptions {
            budget: ConnectionBudget::new(4),
            ..HttpClientOptions::default()
        });
        let answer = async |ConnectInfo::<SocketAddr>(from)| from.to_string();
        for server in 0..8 {
            let url = serve(Router::new().fallback(answer)).await;
            let first = client.get(&url, 100, NEVER).await.unwrap();
            if server >= 2 {
                let second = client.get(&url, 100, NEVER).await.unwrap();
                assert_ne!(first.body(), second.body(), "server {server}");
            }
        }
    }

    fn read_request(connection: &std::net::TcpStream) {
        let mut lines = BufReader::new(connection).lines();
        assert!(lines.any(|line| line.unwrap().is_empty()));
    }

    #[tokio::test]
    async fn opening_of_a_connection_ends_with_its_call() {
        let url = serve(Router::new().fallback(async || "")).await;
        let budget = ConnectionBudget::new(2);
        let client = HttpClient::new(HttpClientOptions {
            budget: budget.clone(),
            ..HttpClientOptions::default()
        });
        let mut connector = BudgetedConnector {
            tls: Renewable::fixed(tls_config(None)),
            shared_name: None,
            connect_timeout: None,
            budget: budget.clone(),
        };
        // The kernel accepts connections, but this listener never replies to a TLS handshake.
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server: hyper::Uri = format!("https://{}", silent.local_addr().unwrap())
            .parse()
            .unwrap();
        let mut openings = Vec::new();
        for _ in 0..2 {
            // Keep connecting in the background, as hyper does when the pool supplies a connection
            // first.
            let call = async {
                openings.push(tokio::spawn(tower::Service::call(
                    &mut connector,
                    server.clone(),
                )));
                tokio::task::yield_now().await;
            };
            run_call(NameOwner::Process, call).await;
        }
        for opening in openings {
            let error = opening.await.unwrap().err().unwrap();
            assert_eq!(error.to_string(), "the call needs no connection any more");
        }
        assert!(!budget.is_exhausted());
        client.get(&url, 100, NEVER).await.unwrap();
    }

    #[tokio::test]
    async fn endless_bytes_that_are_no_response_end_the_call() {
        let chunked = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1";
        for (beginning, repeated) in [("", "HTTP/1.1 102 Processing\r\n\r\n"), (chunked, " ")] {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let url = format!("http://{}", listener.local_addr().unwrap());
            std::thread::spawn(move || {
                let (mut connection, _) = listener.accept().unwrap();
                read_request(&connection);
                connection.write_all(beginning.as_bytes()).unwrap();
                let filler = repeated.repeat(1000);
                while connection.write_all(filler.as_bytes()).is_ok() {}
            });
            let client = HttpClient::default();
            let result = wait::within_timeout("the call ends", client.get(&url, 100, NEVER)).await;
            assert!(matches!(result, Err(HttpError::Broken(_))), "{result:?}");
        }
    }

    #[tokio::test]
    async fn body_may_exceed_the_limit_on_overhead() {
        const LENGTH: usize = 16 * crate::MAX_OVERHEAD_BYTES;
        let url = serve(Router::new().fallback(async || "a".repeat(LENGTH))).await;
        let client = HttpClient::default();
        let response = client.get(&url, LENGTH, NEVER).await.unwrap();
        assert_eq!(response.body().len(), LENGTH);
    }

    #[tokio::test]
    async fn body_is_limited_in_size() {
        let url = serve(Router::new().fallback(async || "12345")).await;
        let client = HttpClient::default();
        assert_eq!(client.get(&url, 5, NEVER).await.unwrap().body(), "12345");
        assert_eq!(
            client.get(&url, 4, NEVER).await.unwrap_err(),
            HttpError::Broken("length limit exceeded".into())
        );
    }

    #[tokio::test]
    async fn time_limit_includes_the_body() {
        let endless =
            async || Body::from_stream(futures_util::stream::pending::<std::io::Result<Bytes>>());
        let url = serve(Router::new().fallback(endless)).await;
        let timeout = Duration::from_millis(100);
        let result = HttpClient::default().get(&url, 100, timeout).await;
        assert_eq!(result.unwrap_err(), HttpError::TimedOut(timeout));
    }
}
