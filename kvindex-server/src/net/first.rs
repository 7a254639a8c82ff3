//! Detects the protocol of a connection (TLS, HTTP/2 or HTTP/1) by its first bytes, without consuming them, and sends
//! an error to clients with the wrong protocol.

use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::tls;

/// Protocol that a client starts with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum First {
    Tls,
    Http2,
    Http1,
}

/// Connection preface of HTTP/2.
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Pause before an incomplete preface is checked again. Clients normally send it in one packet.
const AGAIN: Duration = Duration::from_millis(10);

/// Maximum time for a rejected client to read the error.
const FAREWELL: Duration = Duration::from_secs(1);

/// Waits for the first bytes and returns their protocol. The caller sets the timeout.
pub(crate) async fn look(stream: &TcpStream) -> io::Result<First> {
    let mut head = [0; PREFACE.len()];
    loop {
        let count = stream.peek(&mut head).await?;
        match recognised(head.get(..count).unwrap_or_default()) {
            Some(first) => return Ok(first),
            None if count == 0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            None => tokio::time::sleep(AGAIN).await,
        }
    }
}

/// Returns the protocol; `None` if more bytes are needed to decide.
fn recognised(head: &[u8]) -> Option<First> {
    match head.first()? {
        &tls::HANDSHAKE => Some(First::Tls),
        _ if head == PREFACE => Some(First::Http2),
        _ if PREFACE.starts_with(head) => None,
        _ => Some(First::Http1),
    }
}

/// Sends `reason` to a client in its protocol, and closes the connection.
pub(crate) async fn send_away(mut stream: TcpStream, speaks: First, why: &str) {
    let words = match speaks {
        First::Http2 => goaway(why),
        // A TLS client reports that the response is not TLS, which is the reason.
        First::Http1 | First::Tls => {
            let length = why.len() + 1;
            let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n";
            format!("{head}content-length: {length}\r\n\r\n{why}\n").into_bytes()
        }
    };
    let farewell = async {
        stream.write_all(&words).await?;
        stream.shutdown().await?;
        // Read the rest: closing a socket with unread data resets the connection, and the client would lose the
        // message.
        let mut rest = [0; 1024];
        while stream.read(&mut rest).await? > 0 {}
        io::Result::Ok(())
    };
    // Best effort.
    let _ = tokio::time::timeout(FAREWELL, farewell).await;
}

/// Encodes an empty SETTINGS frame, which must come first, and GOAWAY with the error INADEQUATE_SECURITY (12).
fn goaway(why: &str) -> Vec<u8> {
    let mut frames = vec![0, 0, 0, 4, 0, 0, 0, 0, 0];
    let length = u32::try_from(8 + why.len()).unwrap_or(8);
    frames.extend(&length.to_be_bytes()[1..]);
    frames.extend([7, 0, 0, 0, 0, 0]);
    frames.extend([0, 0, 0, 0, 0, 0, 0, 12]);
    frames.extend(why.as_bytes());
    frames
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocol_is_recognised_from_the_first_bytes() {
        let table: [(&[u8], Option<First>); 9] = [
            (b"", None),
            (b"P", None),
            (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r", None),
            (PREFACE, Some(First::Http2)),
            (b"PO", Some(First::Http1)),
            (b"PRI * HTTP/1.1", Some(First::Http1)),
            (b"GET / HTTP/1.1", Some(First::Http1)),
            (&[0x16, 3, 1], Some(First::Tls)),
            (&[0xff], Some(First::Http1)),
        ];
        for (head, first) in table {
            assert_eq!(recognised(head), first, "{head:?}");
        }
    }
}
