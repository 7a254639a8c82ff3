//! Loopback ports that stay reserved while their server is not running.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use socket2::{Domain, Socket, Type};

/// A TCP port that the system assigns to no other socket until this value is dropped.
///
/// A server with `SO_REUSEADDR` can listen on [`address`](Self::address), stop, and listen again. Without a server,
/// Linux refuses connections.
#[derive(Debug)]
pub struct ReservedPort {
    port: u16,
    _socket: Socket,
}

impl ReservedPort {
    /// Reserves a free port.
    ///
    /// # Errors
    /// Returns an error if no port or no file descriptor is free.
    pub fn new() -> io::Result<Self> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        // The socket never listens. BSD lets a second socket share its port only if their addresses differ.
        socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)).into())?;
        let address = socket
            .local_addr()?
            .as_socket()
            .ok_or(io::ErrorKind::AddrNotAvailable)?;
        Ok(Self {
            port: address.port(),
            _socket: socket,
        })
    }

    /// Returns the port's address on `127.0.0.1`.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.port).into()
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn port_is_kept_between_two_servers() {
        let port = ReservedPort::new().unwrap();
        for _ in 0..2 {
            let refused = TcpStream::connect(port.address()).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
            // Linux chooses among about 7,000 ports, so it would choose a free one several times.
            for _ in 0..30_000 {
                assert_ne!(
                    TcpListener::bind("127.0.0.1:0")
                        .unwrap()
                        .local_addr()
                        .unwrap(),
                    port.address()
                );
            }
            let _server = TcpListener::bind(port.address()).unwrap();
        }
    }
}
