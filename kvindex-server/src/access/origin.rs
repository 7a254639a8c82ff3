//! Checks where a request comes from. Without an access file, these checks are a node's only
//! protection: it answers only its own machine, and must distinguish requests of local programs
//! from those that a local browser sends on behalf of a web page.

use axum::http::Request;

use super::caller::Denied;
use crate::config::RemoteAccess;
use kvindex_net::{ConnectionInfo, HostCheck, has_foreign_origin};

/// Headers that a proxy sets when it forwards another machine's request.
const FORWARDING_HEADERS: [&str; 3] = ["forwarded", "x-forwarded-for", "x-real-ip"];

/// Refuses cross-origin requests from a browser.
pub(super) fn check_origin<B>(request: &Request<B>) -> Result<(), Denied> {
    if has_foreign_origin(request) {
        Err(Denied::ForeignOrigin)
    } else {
        Ok(())
    }
}

/// Refuses a request that may come from a web page whose host name now resolves to this node (DNS
/// rebinding).
pub(super) fn check_host<B>(
    request: &Request<B>,
    connection: ConnectionInfo,
    known_hosts: &[String],
) -> Result<(), Denied> {
    let check = HostCheck {
        is_loopback: connection.is_loopback,
        is_tls: connection.is_tls,
        known_hosts,
    };
    match check.unknown_host(request) {
        Some(host) => Err(Denied::UnknownHost {
            host: host.to_owned(),
        }),
        None => Ok(()),
    }
}

/// Returns true if a request comes from this machine.
pub(super) fn is_local<B>(request: &Request<B>, connection: ConnectionInfo) -> bool {
    let mut names = FORWARDING_HEADERS.iter();
    connection.is_loopback && !names.any(|name| request.headers().contains_key(*name))
}

/// What a call gives to its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exposure {
    /// The node's health, or its metrics.
    Health,
    /// Answers about the caller's own prompts, and about workers and the cluster.
    Queries,
    /// The block hashes of other clients' prompts. The hash of a single token reveals that token.
    BlockHashes,
    /// A change of workers, blocks or the cluster.
    Changes,
}

impl Exposure {
    /// Checks that another machine may make such a call without a token.
    pub(super) fn check_remote(self, allowed: RemoteAccess) -> Result<(), Denied> {
        let (needed, denied) = match self {
            Self::Health => return Ok(()),
            Self::Queries => (RemoteAccess::Queries, Denied::RemoteQuery),
            Self::BlockHashes => (RemoteAccess::All, Denied::RemoteHashes),
            Self::Changes => (RemoteAccess::All, Denied::RemoteChange),
        };
        if allowed >= needed {
            Ok(())
        } else {
            Err(denied)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Covers remote clients, because tests over real sockets can only use loopback connections.
    #[test]
    fn remote_clients_may_use_any_name_but_remote_pages_may_not() {
        let remote = ConnectionInfo::new(
            "192.0.2.1:1".parse().unwrap(),
            "192.0.2.2:9590".parse().unwrap(),
            &kvindex_net::TlsMode::Plaintext,
        );
        let to = |host| Request::post("/v1/match").header("host", host);
        let router = to("index.example").body(()).unwrap();
        assert_eq!(check_host(&router, remote, &[]), Ok(()));
        assert!(!is_local(&router, remote));
        let page = |host| {
            to(host)
                .header("origin", format!("http://{host}"))
                .body(())
                .unwrap()
        };
        assert!(check_host(&page("evil.example"), remote, &[]).is_err());
        for host in [
            "192.0.2.2:9590",
            "kvindex",
            "kvindex.ns.svc",
            "kvindex.ns.svc.cluster.local.",
        ] {
            assert_eq!(check_host(&page(host), remote, &[]), Ok(()), "{host}");
        }
    }

    #[test]
    fn sidecar_that_connects_from_loopback_to_the_pod_address_is_remote() {
        let request = Request::post("/v1/workers").body(()).unwrap();
        let connection = |from: &str, to: &str| {
            ConnectionInfo::new(
                from.parse().unwrap(),
                to.parse().unwrap(),
                &kvindex_net::TlsMode::Plaintext,
            )
        };
        assert!(!is_local(
            &request,
            connection("127.0.0.6:1", "192.0.2.2:9590")
        ));
        assert!(is_local(
            &request,
            connection("[::ffff:127.0.0.1]:1", "[::ffff:127.0.0.1]:9590")
        ));
    }
}
