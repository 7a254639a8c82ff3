//! Detects the protocol of a connection (TLS, HTTP/2 or HTTP/1) by its first bytes, without
//! consuming them, and sends an error to clients with the wrong protocol.

use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::TcpStream;

use super::tls;

/// Protocol that a client starts with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientProtocol {
    /// A TLS handshake.
    Tls,
    /// HTTP/2 without TLS.
    Http2,
    /// Anything else, which is read as HTTP/1.
    Http1,
}

/// The version of HTTP that a connection uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HttpVersion {
    /// HTTP/1.0 or 1.1.
    Http1,
    /// HTTP/2.
    Http2,
}

/// Connection preface of HTTP/2.
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Pause before an incomplete preface is checked again. Clients normally send it in one packet.
const PEEK_INTERVAL: Duration = Duration::from_millis(10);

/// An empty SETTINGS frame, with which a server begins.
const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];

/// Type of the frame that begins a request.
const HEADERS: u8 = 1;

/// Maximum time for a rejected client to begin a request, and again to read the error.
const REJECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits for the first bytes and returns their protocol. The caller sets the timeout.
pub(crate) async fn detect_protocol(stream: &TcpStream) -> io::Result<ClientProtocol> {
    let mut head = [0; PREFACE.len()];
    loop {
        let count = stream.peek(&mut head).await?;
        match classify(head.get(..count).unwrap_or_default()) {
            Some(protocol) => return Ok(protocol),
            None if count == 0 || stream.ready(Interest::READABLE).await?.is_read_closed() => {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            None => tokio::time::sleep(PEEK_INTERVAL).await,
        }
    }
}

/// Returns the protocol; `None` if more bytes are needed to decide.
fn classify(head: &[u8]) -> Option<ClientProtocol> {
    match head.first()? {
        &tls::HANDSHAKE => Some(ClientProtocol::Tls),
        _ if head == PREFACE => Some(ClientProtocol::Http2),
        _ if PREFACE.starts_with(head) => None,
        _ => Some(ClientProtocol::Http1),
    }
}

/// Sends `reason` to a client in its protocol, and closes the connection.
pub(crate) async fn reject_connection(
    mut stream: TcpStream,
    protocol: ClientProtocol,
    reason: &str,
) {
    let response = match protocol {
        ClientProtocol::Http2 => {
            // Wait for the first request, because clients report the GOAWAY reason only for
            // requests that they already sent.
            let _ = tokio::time::timeout(REJECT_TIMEOUT, first_request(&mut stream)).await;
            goaway(reason)
        }
        // A TLS client cannot read this response, but reports that it is not TLS, which conveys the
        // same reason.
        ClientProtocol::Http1 | ClientProtocol::Tls => {
            let length = reason.len() + 1;
            let head =
                "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n";
            format!("{head}content-length: {length}\r\n\r\n{reason}\n").into_bytes()
        }
    };
    let send_and_close = async {
        stream.write_all(&response).await?;
        stream.shutdown().await?;
        // Read the rest: closing a socket with unread data resets the connection, and the client
        // would lose the message.
        let mut rest = [0; 1024];
        while stream.read(&mut rest).await? > 0 {}
        io::Result::Ok(())
    };
    // Best effort.
    let _ = tokio::time::timeout(REJECT_TIMEOUT, send_and_close).await;
}

/// Begins HTTP/2, and discards frames until a request begins.
async fn first_request(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(&SETTINGS).await?;
    let mut skipped = PREFACE.len() as u64;
    let mut head = [0; 9];
    while head[3] != HEADERS {
        tokio::io::copy(&mut (&mut *stream).take(skipped), &mut tokio::io::sink()).await?;
        stream.read_exact(&mut head).await?;
        skipped = u32::from_be_bytes([0, head[0], head[1], head[2]]).into();
    }
    Ok(())
}

/// Encodes GOAWAY with the error INADEQUATE_SECURITY (12).
fn goaway(reason: &str) -> Vec<u8> {
    let length = u32::try_from(8 + reason.len()).unwrap_or(8);
    let mut frame = length.to_be_bytes()[1..].to_vec();
    frame.extend([7, 0, 0, 0, 0, 0]);
    frame.extend([0, 0, 0, 0, 0, 0, 0, 12]);
    frame.extend(reason.as_bytes());
    frame
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocol_is_recognised_from_the_first_bytes() {
        let table: [(&[u8], Option<ClientProtocol>); 9] = [
            (b"", None),
            (b"P", None),
            (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r", None),
            (PREFACE, Some(ClientProtocol::Http2)),
            (b"PO", Some(ClientProtocol::Http1)),
            (b"PRI * HTTP/1.1", Some(ClientProtocol::Http1)),
            (b"GET / HTTP/1.1", Some(ClientProtocol::Http1)),
            (&[0x16, 3, 1], Some(ClientProtocol::Tls)),
            (&[0xff], Some(ClientProtocol::Http1)),
        ];
        for (head, protocol) in table {
            assert_eq!(classify(head), protocol, "{head:?}");
        }
    }
}
