//! Minimal HTTP client for a node's metrics and readiness.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, ClientConnection, StreamOwned};

/// Timeout of a request.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Credentials for a node with TLS and authentication.
pub(crate) struct Credentials {
    pub(crate) tls: Arc<ClientConfig>,
    /// Value of the `authorization` header.
    pub(crate) authorization: String,
}

/// Sends a GET request. Returns status and body, or `None` without an answer.
pub(crate) fn get(address: &str, path: &str, key: Option<&Credentials>) -> Option<(u16, String)> {
    let stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(CALL_TIMEOUT)).ok()?;
    let authorization = key
        .map(|key| format!("authorization: {}\r\n", key.authorization))
        .unwrap_or_default();
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: {address}\r\n{authorization}Connection: close\r\n\r\n"
    );
    let text = match key {
        None => exchange(stream, &request)?,
        Some(key) => {
            let (host, _) = address.rsplit_once(':')?;
            let name = ServerName::try_from(host.to_owned()).ok()?;
            let session = ClientConnection::new(Arc::clone(&key.tls), name).ok()?;
            exchange(StreamOwned::new(session, stream), &request)?
        }
    };
    let status = text.split_ascii_whitespace().nth(1)?.parse().ok()?;
    let (_, body) = text.split_once("\r\n\r\n")?;
    Some((status, body.to_owned()))
}

fn exchange(mut stream: impl Read + Write, request: &str) -> Option<String> {
    stream.write_all(request.as_bytes()).ok()?;
    let mut text = String::new();
    stream.read_to_string(&mut text).ok()?;
    Some(text)
}

/// Returns the value of a metric from a metrics page. `name` includes the labels.
pub(crate) fn metric(page: &str, name: &str) -> Option<u64> {
    page.lines().find_map(|line| {
        line.strip_prefix(name)?
            .strip_prefix(' ')?
            .trim()
            .parse()
            .ok()
    })
}
