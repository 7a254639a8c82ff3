//! Loopback ports that stay reserved while their server is not running.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use socket2::{Domain, Socket, Type};

/// Number of first ports that [`ReservedPort::consecutive`] tries. An attempt fails if a following
/// port is in use.
const MAX_ATTEMPTS: usize = 1000;

/// A TCP port, or several consecutive ones, that the system assigns to no other socket until this
/// value and its clones are dropped.
///
/// The reservation covers all IPv4 addresses of the machine, and other processes cannot reserve the
/// same port. A server with `SO_REUSEADDR` can listen on the port, stop, and listen again. Without
/// a server, Linux refuses connections.
#[derive(Debug, Clone)]
pub struct ReservedPort {
    port: u16,
    sockets: Vec<Arc<Socket>>,
}

impl ReservedPort {
    /// Reserves a free port.
    ///
    /// # Errors
    /// Returns an error if no port or no file descriptor is free.
    pub fn new() -> io::Result<Self> {
        let socket = reserve(0)?;
        let address = socket
            .local_addr()?
            .as_socket()
            .ok_or(io::ErrorKind::AddrNotAvailable)?;
        Ok(Self {
            port: address.port(),
            sockets: vec![Arc::new(socket)],
        })
    }

    /// Reserves `count` consecutive ports, at least one. For example, data-parallel rank `r` uses
    /// `port() + r`.
    ///
    /// # Errors
    /// Returns an error if no such ports or no file descriptors are free.
    pub fn consecutive(count: u16) -> io::Result<Self> {
        for _ in 0..MAX_ATTEMPTS {
            let mut reserved = Self::new()?;
            match reserved.extend_to(count) {
                Ok(()) => return Ok(reserved),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                Err(error) => return Err(error),
            }
        }
        Err(io::ErrorKind::AddrInUse.into())
    }

    fn extend_to(&mut self, count: u16) -> io::Result<()> {
        for offset in 1..count {
            let port = self
                .port
                .checked_add(offset)
                .ok_or(io::ErrorKind::AddrInUse)?;
            self.sockets.push(Arc::new(reserve(port)?));
        }
        Ok(())
    }

    /// Returns the number of the first port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the first port's address on `127.0.0.1`.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.port).into()
    }
}

/// Binds a socket that never listens.
fn reserve(port: u16) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    // Bind the wildcard address, because BSD lets a server share the port only if it binds a
    // different address.
    socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)).into())?;
    // Set `SO_REUSEADDR` only after binding. Otherwise the bind would also succeed on a port that
    // is already reserved.
    socket.set_reuse_address(true)?;
    Ok(socket)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn port_is_kept_between_two_servers() {
        let port = ReservedPort::new().unwrap();
        for _ in 0..2 {
            let refused = TcpStream::connect(port.address()).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
            // Linux chooses among about 7,000 ports, so 30,000 binds would get this port several
            // times if it were not reserved.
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

    #[test]
    fn consecutive_ports_admit_servers_but_no_second_reservation() {
        let reserved = ReservedPort::consecutive(4).unwrap();
        for port in (0..4).map(|offset| reserved.port() + offset) {
            assert_eq!(reserve(port).unwrap_err().kind(), io::ErrorKind::AddrInUse);
            let _first = TcpListener::bind(("127.0.0.1", port)).unwrap();
            let _second = TcpListener::bind(("127.0.0.2", port)).unwrap();
        }
    }
}
