//! Creates listeners: dual-stack if the machine has IPv4 and IPv6.

use socket2::{Domain, Protocol, Socket, Type};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use tokio::net::TcpListener;

/// Maximum number of connections that wait to be accepted. A batch job opens thousands at once, and
/// a connection that does not fit repeats its SYN only after 1 s. The value equals Linux's default
/// limit, `net.core.somaxconn`.
const BACKLOG: i32 = 4096;

/// Listens on `address`. `[::]` also accepts IPv4, regardless of the system's default. Without IPv6
/// it is replaced by `0.0.0.0`, with a warning in the log.
///
/// # Errors
/// Returns an error if the address is in use, does not belong to this machine, or is not permitted.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let address = super::address::canonical(address);
    match bind_listener(address) {
        Err(error) if address.ip() == IpAddr::from([0u16; 8]) && is_ipv6_unavailable(&error) => {
            let v4 = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), address.port());
            let listener = bind_listener(v4)?;
            tracing::warn!(%address, instead = %v4, %error, "IPv6 is not available; listening on IPv4 only");
            Ok(listener)
        }
        done => done,
    }
}

fn bind_listener(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;
    if address.is_ipv6() {
        // The default differs between systems and is a setting on Linux (net.ipv6.bindv6only).
        socket.set_only_v6(false)?;
    }
    // A restarted node must not wait for its previous connections to time out.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Returns true if the error means that IPv6 is missing in the kernel, or disabled.
fn is_ipv6_unavailable(error: &io::Error) -> bool {
    matches!(
        error
            .raw_os_error()
            .map(rustix::io::Errno::from_raw_os_error),
        Some(rustix::io::Errno::AFNOSUPPORT | rustix::io::Errno::ADDRNOTAVAIL)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpStream;

    fn has_v6() -> bool {
        std::net::TcpListener::bind("[::1]:0").is_ok()
    }

    #[tokio::test]
    async fn one_listener_accepts_ipv4_and_ipv6() {
        let listener = listen("[::]:0".parse().unwrap()).unwrap();
        let port = listener.local_addr().unwrap().port();
        let client = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        let (_, from) = listener.accept().await.unwrap();
        let from = super::super::address::canonical(from);
        assert_eq!(
            from,
            client.local_addr().unwrap(),
            "an IPv4 client has its IPv4 address"
        );
        if !has_v6() {
            eprintln!("SKIPPED: no IPv6 on loopback");
            return;
        }
        assert!(listener.local_addr().unwrap().is_ipv6());
        let client = TcpStream::connect(("::1", port)).await.unwrap();
        let (_, from) = listener.accept().await.unwrap();
        assert_eq!(from, client.local_addr().unwrap());
    }

    #[tokio::test]
    async fn ipv4_mapped_listen_address_binds_ipv4() {
        let listener = listen("[::ffff:127.0.0.1]:0".parse().unwrap()).unwrap();
        assert_eq!(listener.local_addr().unwrap().ip().to_string(), "127.0.0.1");
    }

    #[tokio::test]
    async fn an_address_in_use_is_an_error() {
        let first = listen("127.0.0.1:0".parse().unwrap()).unwrap();
        let error = listen(first.local_addr().unwrap()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }

    #[test]
    fn only_missing_ipv6_support_causes_a_fallback() {
        use rustix::io::Errno;
        let of =
            |errno: Errno| is_ipv6_unavailable(&io::Error::from_raw_os_error(errno.raw_os_error()));
        assert!(of(Errno::AFNOSUPPORT) && of(Errno::ADDRNOTAVAIL));
        assert!(!of(Errno::ADDRINUSE) && !of(Errno::ACCESS));
    }
}
