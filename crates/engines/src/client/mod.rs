//! Calls to engines: their addresses, and the settings of the HTTP client for them.
//!
//! An engine or a name server that hangs must not use up what other tenants need. So a node limits
//! the open calls to each tenant's engines (`engines/turns.rs` in `kvindex-server`) to a quarter of
//! its connections for engines. Four tenants whose engines all hang can still use them up, if the
//! limit of open files is low. A connection that is still being opened is closed when its call
//! ends.
//!
//! The lookup of a host name counts against the limit of its owner (`lookup.rs` in `kvindex-net`)
//! until the name server answers or the system gives up. All streams and calls with that name share
//! the lookup, and IP addresses need none.
//!
//! By default, an engine's certificate is not verified. Most engines are known by an IP address and
//! have a self-signed certificate, so no CA would fit.

pub(crate) mod answers;
pub(crate) mod api_key;
pub(crate) mod meter;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use kvindex_net::{
    ConnectionBudget, HttpClient, HttpClientOptions, HttpError, LogThrottle, NameOwner,
    ReceivedBody, ServerTrust, next_chunk,
};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// Connection timeout. Short, so that another engine is tried soon.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for which an idle connection is reused. vLLM and SGLang close it after five seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Size of a connection's buffers.
const BUFFER_BYTES: usize = 32 << 10;

/// The error returned when a string is not a valid [`EngineAddress`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("must be HOST:PORT or https://HOST:PORT, such as 10.0.0.7:8000")]
pub struct InvalidEngineAddress;
/// Prefixes of the rustls errors for a rejected server certificate, and for a server that does not
/// speak TLS.
const VERIFICATION_ERRORS: [&str; 2] = ["invalid peer certificate", "received corrupt message"];

/// Where an engine serves HTTP.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct EngineAddress {
    /// `host:port`; an IPv6 address has brackets.
    pub authority: String,
    /// Whether the engine serves HTTPS.
    pub is_https: bool,
}

impl EngineAddress {
    /// Parses `host:port`, `http://host:port` or `https://host:port`.
    ///
    /// # Errors
    /// If the text has no port, or has a user or a path.
    pub fn parse(text: &str) -> Result<Self, InvalidEngineAddress> {
        let secure = text.strip_prefix("https://");
        let authority = secure
            .or(text.strip_prefix("http://"))
            .unwrap_or(text)
            .trim_end_matches('/');
        match authority.parse::<http::uri::Authority>() {
            Ok(parsed) if parsed.port_u16().is_some() && !authority.contains('@') => Ok(Self {
                authority: authority.into(),
                is_https: secure.is_some(),
            }),
            _ => Err(InvalidEngineAddress),
        }
    }

    /// Like [`Self::parse`], but also accepts an API base URL such as `https://llm.example.com/v1`.
    ///
    /// # Errors
    /// If the text has a user or another path, or neither a scheme nor a port. A bare host gets no
    /// default, because an engine is more likely to listen on port 8000 than on 80.
    pub fn parse_base_url(text: &str) -> Result<Self, InvalidEngineAddress> {
        let url = text.trim_end_matches('/');
        let url = url.strip_suffix("/v1").unwrap_or(url);
        Self::parse(url).or_else(|error| match url.split_once("://") {
            Some(("https", _)) => Self::parse(&format!("{url}:443")),
            Some(("http", _)) => Self::parse(&format!("{url}:80")),
            _ => Err(error),
        })
    }

    /// Returns the host; an IPv6 address has brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        self.authority
            .rsplit_once(':')
            .map_or(&self.authority, |(host, _)| host)
    }

    fn scheme(&self) -> &'static str {
        if self.is_https { "https" } else { "http" }
    }
}

impl fmt::Display for EngineAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.scheme(), self.authority)
    }
}

/// An HTTP request for an engine.
#[derive(Debug, Clone, Default)]
pub struct EngineCall {
    /// The method.
    pub method: Method,
    /// The path, with its query.
    pub path: String,
    /// Headers, such as a credential.
    pub headers: HeaderMap,
    /// The body. If it is not empty, it is sent as JSON, unless `headers` has a `content-type`.
    pub body: Bytes,
}

impl EngineCall {
    /// Creates a GET request.
    #[must_use]
    pub fn get(path: impl Into<String>) -> Self {
        Self {
            path: path.into(),
            ..Self::default()
        }
    }

    /// Creates a POST request with a JSON body.
    #[must_use]
    pub fn post(path: impl Into<String>, body: impl Into<Bytes>) -> Self {
        Self {
            method: Method::POST,
            body: body.into(),
            ..Self::get(path)
        }
    }

    /// Sets the headers.
    #[must_use]
    pub fn with_headers(self, headers: HeaderMap) -> Self {
        Self { headers, ..self }
    }
}

/// The error of a call that received no complete response. Its text contains neither the engine's
/// address nor data from the engine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    /// The request was not sent.
    #[error("cannot connect to the engine: {0}")]
    Unreachable(String),
    /// The request may have arrived.
    #[error("the engine's response is missing or incomplete: {0}")]
    Broken(String),
    /// The response's body exceeds this many bytes. The rest was not read.
    #[error("the engine's response exceeds {0} bytes")]
    TooLarge(usize),
}

impl From<HttpError> for EngineError {
    fn from(error: HttpError) -> Self {
        match error {
            HttpError::Unreachable(cause) => Self::Unreachable(cause),
            HttpError::Broken(cause) => Self::Broken(cause),
            HttpError::TimedOut(_) => Self::Broken(error.to_string()),
        }
    }
}

/// A client for all engines. Clones share the connections. It follows no redirects, and has a time
/// limit only for connecting.
///
/// By default it accepts any certificate, so HTTPS protects against eavesdropping, but not against
/// impersonation. See [`Self::with_trust`].
#[derive(Debug, Clone)]
pub struct EngineClient {
    http: HttpClient,
    verification: Verification,
}

/// Whether a client verifies engines.
#[derive(Debug, Clone)]
enum Verification {
    Off,
    /// Every call uses TLS. The throttle limits the log lines about rejected engines.
    Required(Arc<LogThrottle>),
}

impl Default for EngineClient {
    fn default() -> Self {
        Self::new(ConnectionBudget::default())
    }
}

impl EngineClient {
    /// Creates a client whose connections count in `budget`.
    #[must_use]
    pub fn new(budget: ConnectionBudget) -> Self {
        Self::with_budget_and_trust(budget, ServerTrust::AnyCertificate)
    }

    /// Creates a client that checks engine certificates against `trust`, and has no limit on
    /// connections.
    ///
    /// If `trust` contains CAs, an engine's certificate must contain the host of its address, or
    /// the name that `trust` sets for all engines. Every call then uses TLS, even to an address
    /// without `https://`, so that a registration cannot disable verification.
    #[must_use]
    pub fn with_trust(trust: ServerTrust) -> Self {
        Self::with_budget_and_trust(ConnectionBudget::default(), trust)
    }

    /// Like [`Self::with_trust`], but the connections count in `budget`.
    #[must_use]
    pub fn with_budget_and_trust(budget: ConnectionBudget, trust: ServerTrust) -> Self {
        let verification = match trust {
            ServerTrust::AnyCertificate => Verification::Off,
            ServerTrust::Authorities(_) | ServerTrust::File { .. } => {
                Verification::Required(Arc::default())
            }
        };
        let http = HttpClient::new(HttpClientOptions {
            connect_timeout: Some(CONNECT_TIMEOUT),
            idle_timeout: IDLE_TIMEOUT,
            max_buffer_bytes: Some(BUFFER_BYTES),
            trust,
            budget,
        });
        Self { http, verification }
    }

    /// Sends a request, and returns when the response's headers have arrived.
    ///
    /// # Errors
    /// If no response headers arrive. An HTTP error status is returned as `Ok`.
    pub async fn send(
        &self,
        engine: &EngineAddress,
        call: EngineCall,
    ) -> Result<Response<ReceivedBody>, EngineError> {
        self.send_for(NameOwner::Process, engine, call).await
    }

    /// Like [`Self::send`], but attributes the DNS lookup of the engine's host name to `owner`, so
    /// that a slow name delays only that owner's lookups.
    pub(crate) async fn send_for(
        &self,
        owner: NameOwner,
        engine: &EngineAddress,
        call: EngineCall,
    ) -> Result<Response<ReceivedBody>, EngineError> {
        let EngineCall {
            method,
            path,
            mut headers,
            body,
        } = call;
        let scheme = match self.verification {
            Verification::Off => engine.scheme(),
            Verification::Required(_) => "https",
        };
        let uri = Uri::builder()
            .scheme(scheme)
            .authority(&*engine.authority)
            .path_and_query(path);
        let uri = uri
            .build()
            .map_err(|error| EngineError::Unreachable(error.to_string()))?;
        if !body.is_empty() {
            let json = HeaderValue::from_static("application/json");
            headers.entry(header::CONTENT_TYPE).or_insert(json);
        }
        let mut request = Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = uri;
        *request.headers_mut() = headers;
        request.extensions_mut().insert(owner);
        let sent = self.http.send(request).await;
        sent.map_err(|error| self.engine_error(engine, error))
    }

    /// Converts the error of a call. The cause of a failed verification goes only to the log,
    /// because it can name the engine and the contents of its certificate.
    fn engine_error(&self, engine: &EngineAddress, error: HttpError) -> EngineError {
        let (Verification::Required(throttle), HttpError::Unreachable(cause)) =
            (&self.verification, &error)
        else {
            return error.into();
        };
        if !VERIFICATION_ERRORS
            .iter()
            .any(|text| cause.starts_with(text))
        {
            return error.into();
        }
        if throttle.is_due() {
            tracing::warn!(
                engine = engine.authority,
                error = cause,
                "engine not verified; it must serve TLS with a certificate from --engine-ca for this host, or for --engine-server-name if that is set"
            );
        }
        EngineError::Unreachable(
            "it has no certificate that --engine-ca accepts; the log has the cause".to_owned(),
        )
    }

    /// Sends a request, and returns the status and the whole body.
    ///
    /// # Errors
    /// If the response is incomplete, or its body exceeds `max_bytes`. An HTTP error status is
    /// returned as `Ok`.
    pub async fn fetch(
        &self,
        engine: &EngineAddress,
        call: EngineCall,
        max_bytes: usize,
    ) -> Result<(StatusCode, Bytes), EngineError> {
        let (head, mut received) = self.send(engine, call).await?.into_parts();
        let mut body = Vec::new();
        while let Some(chunk) = next_chunk(&mut received).await? {
            if body.len() + chunk.len() > max_bytes {
                return Err(EngineError::TooLarge(max_bytes));
            }
            body.extend_from_slice(&chunk);
        }
        Ok((head.status, body.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shipped_envoy_closes_idle_connections_as_early_as_this_client() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/envoy/envoy.yaml");
        let config = std::fs::read_to_string(path).expect("the file is in the repository");
        let engines = config
            .split("\n    - name: ")
            .find(|cluster| cluster.starts_with("engines\n"));
        let setting = format!("{{idle_timeout: {}s}}", IDLE_TIMEOUT.as_secs());
        assert!(engines.is_some_and(|cluster| cluster.contains(&setting)));
    }

    #[test]
    fn address_is_a_host_and_a_port_with_an_optional_scheme() {
        let shown = |text| {
            EngineAddress::parse(text)
                .map(|address| address.to_string())
                .ok()
        };
        assert_eq!(shown("a:1").as_deref(), Some("http://a:1"));
        assert_eq!(
            shown("https://[::1]:1/").as_deref(),
            Some("https://[::1]:1")
        );
        assert_eq!(
            ["a", "a:1/v1", "user@a:1", "tcp://a:1", "a:1?x", ""].map(shown),
            [const { None }; 6]
        );
    }
}
