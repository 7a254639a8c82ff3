//! Detects an engine address that points to the router itself, which would forward requests in an
//! endless loop.

use kvindex_engines::EngineAddress;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;
use tokio::task::JoinSet;

/// Time limit for DNS lookups at startup. A name that takes longer is assumed to belong to another
/// machine.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns one of `engines` whose calls would arrive at `router`.
pub(super) async fn find(engines: Vec<EngineAddress>, router: SocketAddr) -> Option<EngineAddress> {
    let port = format!(":{}", router.port());
    let mut lookups = JoinSet::new();
    for engine in engines {
        if engine.authority.ends_with(&port) {
            lookups.spawn(async move {
                let found = kvindex_net::look_up_address(&engine.authority).await.ok()?;
                let is_router = found.into_iter().any(|target| reaches(target, router.ip()));
                is_router.then_some(engine)
            });
        }
    }
    let first = async {
        while let Some(lookup) = lookups.join_next().await {
            if let Ok(Some(engine)) = lookup {
                return Some(engine);
            }
        }
        None
    };
    tokio::time::timeout(LOOKUP_TIMEOUT, first).await.ok()?
}

/// Returns true if a connection to `target` arrives at a socket that listens on `listening`, with
/// the same port.
fn reaches(target: SocketAddr, listening: IpAddr) -> bool {
    if !listening.is_unspecified() {
        return target.ip() == listening
            || (target.ip().is_unspecified() && listening.is_loopback());
    }
    // A socket on `[::]` accepts IPv4 too.
    (listening.is_ipv6() || target.is_ipv4()) && is_of_this_machine(target)
}

fn is_of_this_machine(target: SocketAddr) -> bool {
    let any: IpAddr = match target {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    // Connecting a UDP socket sends nothing, but makes the OS choose a source address. For a local
    // target, the source equals the target.
    let source = UdpSocket::bind((any, 0)).and_then(|socket| {
        socket.connect(target)?;
        socket.local_addr()
    });
    let ip = target.ip();
    ip.is_loopback() || ip == any || source.is_ok_and(|source| source.ip() == ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_address_that_reaches_the_router_is_found() {
        for (engine, router, is_own) in [
            ("127.0.0.1:8080", "127.0.0.1:8080", true),
            ("0.0.0.0:8080", "127.0.0.1:8080", true),
            ("127.0.0.1:8080", "0.0.0.0:8080", true),
            ("127.0.0.1:8080", "[::]:8080", true),
            ("127.0.0.1:18080", "127.0.0.1:8080", false),
            ("127.0.0.2:8080", "127.0.0.1:8080", false),
            ("[::1]:8080", "0.0.0.0:8080", false),
            ("203.0.113.7:8080", "0.0.0.0:8080", false),
        ] {
            let engines = vec![EngineAddress::parse(engine).unwrap()];
            let found = find(engines, router.parse().unwrap()).await;
            assert_eq!(found.is_some(), is_own, "{engine} at {router}");
        }
    }
}
