//! The HTTP client for engines.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{HttpConnector, capture_connection};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{self, ClientConfig, DigitallySignedStruct, SignatureScheme};

/// Connection timeout. Short, so that another engine is tried soon.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for which an idle connection is reused. vLLM closes it after five seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Size of a connection's buffers.
const BUFFER_BYTES: usize = 32 << 10;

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
    pub fn parse(text: &str) -> Result<Self, String> {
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
            _ => Err("must be HOST:PORT or https://HOST:PORT, such as 10.0.0.7:8000".into()),
        }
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
    /// The body. If it is not empty, it is sent as JSON.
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

/// Why a call has no response. The text names neither the engine nor anything that it has sent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    /// The request was not sent.
    #[error("cannot connect to the engine: {0}")]
    Unreachable(String),
    /// The request may have arrived.
    #[error("the engine's response is missing or incomplete: {0}")]
    Broken(String),
}

/// A client for all engines. Clones share the connections. It follows no redirects, and has a time limit only for
/// connecting.
///
/// With HTTPS, it accepts any certificate: engines are addressed by IP, which their certificates do not name. So HTTPS
/// protects against eavesdropping, but not against impersonation.
#[derive(Debug, Clone)]
pub struct EngineClient(Client<HttpsConnector<HttpConnector>, Full<Bytes>>);

impl Default for EngineClient {
    fn default() -> Self {
        let mut tcp = HttpConnector::new();
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        tcp.set_nodelay(true);
        tcp.enforce_http(false);
        let tls = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("ring supports the default versions of TLS")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AnyCertificate))
            .with_no_client_auth();
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .http1_max_buf_size(BUFFER_BYTES)
            .build(HttpsConnector::from((tcp, tls)));
        Self(client)
    }
}

impl EngineClient {
    /// Sends a request, and returns when the response's headers have arrived.
    ///
    /// # Errors
    /// If no response begins. An error status is no error.
    pub async fn send(
        &self,
        engine: &EngineAddress,
        call: EngineCall,
    ) -> Result<Response<Incoming>, EngineError> {
        let EngineCall {
            method,
            path,
            mut headers,
            body,
        } = call;
        let uri = Uri::builder()
            .scheme(engine.scheme())
            .authority(&*engine.authority)
            .path_and_query(path);
        let uri = uri
            .build()
            .map_err(|error| EngineError::Unreachable(error.to_string()))?;
        let has_body = !body.is_empty();
        if has_body {
            headers.insert(
                header::CONTENT_TYPE,
                HeaderValue::from_static("application/json"),
            );
        }
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = method;
        *request.uri_mut() = uri;
        *request.headers_mut() = headers;
        let connection = capture_connection(&mut request);
        let response = self.0.request(request).await.map_err(|error| {
            let kind = if error.is_connect() {
                EngineError::Unreachable
            } else {
                EngineError::Broken
            };
            kind(root_cause(&error))
        })?;
        // A server that rejects a request before it has read the body may close the connection without notice.
        if has_body
            && !response.status().is_success()
            && let Some(connection) = &*connection.connection_metadata()
        {
            connection.poison();
        }
        Ok(response)
    }

    /// Sends a request, and returns the status and the whole body.
    ///
    /// # Errors
    /// If the response is incomplete, or its body exceeds `max_bytes`. An error status is no error.
    pub async fn fetch(
        &self,
        engine: &EngineAddress,
        call: EngineCall,
        max_bytes: usize,
    ) -> Result<(StatusCode, Bytes), EngineError> {
        let (head, body) = self.send(engine, call).await?.into_parts();
        let body = Limited::new(body, max_bytes).collect().await;
        Ok((
            head.status,
            body.map_err(|error| EngineError::Broken(root_cause(&*error)))?
                .to_bytes(),
        ))
    }
}

fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ring::default_provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use axum::extract::{ConnectInfo, Path};
    use std::net::SocketAddr;

    /// Regression test: the next call failed on a connection that the server was closing.
    #[tokio::test]
    async fn connection_is_reused_unless_a_body_was_rejected() {
        let answer = async |Path(status), ConnectInfo::<SocketAddr>(from), _: Bytes| {
            (StatusCode::from_u16(status).unwrap(), from.to_string())
        };
        let routes = axum::Router::new().route("/{status}", axum::routing::post(answer));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let engine = EngineAddress::parse(&listener.local_addr().unwrap().to_string()).unwrap();
        let service = routes.into_make_service_with_connect_info::<SocketAddr>();
        tokio::spawn(axum::serve(listener, service).into_future());
        for (status, body, is_reused) in [
            (200, "{}", true),
            (404, "", true),
            (401, "{}", false),
            (404, "{}", false),
            (503, "{}", false),
        ] {
            let client = EngineClient::default();
            let call = EngineCall::post(format!("/{status}"), body);
            let (_, first) = client.fetch(&engine, call.clone(), 100).await.unwrap();
            let (_, second) = client.fetch(&engine, call, 100).await.unwrap();
            assert_eq!(first == second, is_reused, "status {status}, body {body:?}");
        }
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
