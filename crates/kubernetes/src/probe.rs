//! Detects whether a ZeroMQ publisher listens on a port, with one connection that ends during the
//! handshake. A publisher does not count it as a subscriber.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use kvindex_net::dial;

/// Timeout of the connection attempt, and again of the handshake.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Length of the greeting that both peers send first (ZMTP 3.1).
const GREETING_BYTES: usize = 64;

/// State of an engine's port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortState {
    /// A ZeroMQ publisher listens.
    Publishes,
    /// Nothing listens, or the listener is not a publisher.
    Closed,
    /// The connection attempt timed out.
    Unreachable,
}

/// Connects to `host:port` and returns the state of the port.
pub(crate) async fn probe(address: &str) -> PortState {
    match dial(address, TIMEOUT).await {
        Err(error) if error.timed_out => PortState::Unreachable,
        Err(_) => PortState::Closed,
        Ok(stream) => match tokio::time::timeout(TIMEOUT, is_publisher(stream)).await {
            Ok(Ok(true)) => PortState::Publishes,
            _ => PortState::Closed,
        },
    }
}

/// Exchanges greetings and reads the first command, in which a ZeroMQ socket names its type.
async fn is_publisher(mut stream: TcpStream) -> io::Result<bool> {
    let mut greeting = [0; GREETING_BYTES];
    // Signature, version 3.1, mechanism.
    greeting[0] = 0xff;
    greeting[9] = 0x7f;
    greeting[10] = 3;
    greeting[11] = 1;
    greeting[12..16].copy_from_slice(b"NULL");
    stream.write_all(&greeting).await?;
    stream.read_exact(&mut greeting).await?;
    if (greeting[0], greeting[9]) != (0xff, 0x7f) {
        return Ok(false);
    }
    let mut head = [0; 2];
    stream.read_exact(&mut head).await?;
    let mut command = vec![0; usize::from(head[1])];
    stream.read_exact(&mut command).await?;
    let has = |property: &[u8]| command.windows(property.len()).any(|part| part == property);
    Ok(has(b"\x0bSocket-Type\0\0\0\x03PUB") || has(b"\x0bSocket-Type\0\0\0\x04XPUB"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::{TcpListener, TcpSocket};

    #[tokio::test]
    async fn only_publisher_sockets_count_as_publishers() {
        kvindex_testkit::test_clock::ignore_stalls();
        let context = zmq::Context::new();
        for (kind, expected) in [
            (zmq::PUB, PortState::Publishes),
            (zmq::XPUB, PortState::Publishes),
            (zmq::ROUTER, PortState::Closed),
            (zmq::REP, PortState::Closed),
        ] {
            let socket = context.socket(kind).unwrap();
            socket.bind("tcp://127.0.0.1:*").unwrap();
            let endpoint = socket.get_last_endpoint().unwrap().unwrap();
            assert_eq!(
                probe(endpoint.trim_start_matches("tcp://")).await,
                expected,
                "{kind:?}"
            );
        }
        // This listener sends nothing first, like an HTTP server.
        let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert_eq!(
            probe(&other.local_addr().unwrap().to_string()).await,
            PortState::Closed
        );
        let closed = kvindex_testkit::ReservedPort::new().unwrap();
        assert_eq!(
            probe(&closed.address().to_string()).await,
            PortState::Closed
        );
        // With a full queue the kernel drops attempts to connect, as a firewall does.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let full = socket.listen(0).unwrap();
        let address = full.local_addr().unwrap();
        let _first = TcpStream::connect(address).await.unwrap();
        assert_eq!(probe(&address.to_string()).await, PortState::Unreachable);
    }
}
