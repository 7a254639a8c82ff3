//! Checks where a request comes from. Without an access file, these checks are a node's only
//! protection:
//!
//! | client | may, unless a setting opens more |
//! |---|---|
//! | on loopback, of the node's user or root | make every call |
//! | on loopback, of another or an unknown user | query |
//! | on another machine, or behind a proxy that shows itself | read probes and metrics |
//!
//! A proxy on this machine connects from loopback for anybody. It shows itself by a forwarding
//! header, or by HTTP/1.0, which is the default of nginx before 1.29.7. Other proxies and TCP
//! relays look like local programs, so only their user keeps their visitors from making changes.
//!
//! A local browser sends requests on behalf of web pages. `Origin` and `Sec-Fetch-Site` show a page
//! of another origin, and `Host` a page whose own name now resolves to the node (DNS rebinding).

use axum::http::{Method, Request, Version};

use super::caller::Denied;
use crate::config::RemoteAccess;
use kvindex_net::{ConnectionInfo, HostCheck, SocketUser, has_foreign_origin};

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
    exposure: Exposure,
    request: &Request<B>,
    connection: ConnectionInfo,
    known_hosts: &[String],
) -> Result<(), Denied> {
    let check = HostCheck {
        is_loopback: connection.is_loopback,
        is_tls: connection.is_tls,
        known_hosts,
    };
    // A page's GET has no `Origin`, and reaches a node in a container from outside its loopback. So
    // only the host shows the page. Other listings stay open to clients that use any name, and so
    // does gRPC, whose calls are POSTs.
    let gets_hashes = exposure == Exposure::BlockHashes && request.method() != Method::POST;
    let refused = if gets_hashes && !connection.is_tls {
        check.foreign_host(request)
    } else {
        check.unknown_host(request)
    };
    match refused {
        Some(host) => Err(Denied::UnknownHost {
            host: host.to_owned(),
        }),
        None => Ok(()),
    }
}

/// Checks that the client of a request may make such a call without a token.
pub(super) fn check_client<B>(
    exposure: Exposure,
    request: &Request<B>,
    connection: ConnectionInfo,
    allowed: RemoteAccess,
) -> Result<(), Denied> {
    let as_remote = exposure.check_remote(allowed);
    if as_remote.is_ok() || !is_local(request, connection) {
        return as_remote;
    }
    if exposure == Exposure::Queries {
        return Ok(());
    }
    match connection.user(request.extensions()) {
        SocketUser::Trusted => Ok(()),
        SocketUser::Other => Err(Denied::OtherUser),
        SocketUser::Unknown => Err(Denied::UnknownUser),
    }
}

/// Returns true if a request comes from this machine.
fn is_local<B>(request: &Request<B>, connection: ConnectionInfo) -> bool {
    let mut names = FORWARDING_HEADERS.iter();
    let is_forwarded = request.version() == Version::HTTP_10
        || names.any(|name| request.headers().contains_key(*name));
    connection.is_loopback && !is_forwarded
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
    fn check_remote(self, allowed: RemoteAccess) -> Result<(), Denied> {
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
        let remote = plaintext("192.0.2.1:1", "192.0.2.2:9590");
        let to = |host| Request::post("/v1/match").header("host", host);
        let router = to("index.example").body(()).unwrap();
        assert_eq!(check_host(Exposure::Queries, &router, remote, &[]), Ok(()));
        assert!(!is_local(&router, remote));
        let page = |host| {
            to(host)
                .header("origin", format!("http://{host}"))
                .body(())
                .unwrap()
        };
        assert!(check_host(Exposure::Queries, &page("evil.example"), remote, &[]).is_err());
        for host in [
            "192.0.2.2:9590",
            "kvindex",
            "kvindex.ns.svc",
            "kvindex.ns.svc.cluster.local.",
        ] {
            assert_eq!(
                check_host(Exposure::Queries, &page(host), remote, &[]),
                Ok(()),
                "{host}"
            );
        }
    }

    fn plaintext(from: &str, to: &str) -> ConnectionInfo {
        ConnectionInfo::new(
            from.parse().unwrap(),
            to.parse().unwrap(),
            &kvindex_net::TlsMode::Plaintext,
        )
    }

    #[test]
    fn remote_get_reads_hashes_only_by_a_name_that_no_page_controls() {
        let remote = plaintext("192.0.2.1:1", "192.0.2.2:9590");
        let listed = ["index.example".to_owned()];
        let is_accepted = |exposure: Exposure, method: &str, host: &str| {
            let request = Request::builder().method(method).header("host", host);
            check_host(exposure, &request.body(()).unwrap(), remote, &listed).is_ok()
        };
        for method in ["GET", "HEAD"] {
            assert!(!is_accepted(Exposure::BlockHashes, method, "page.example"));
            assert!(is_accepted(Exposure::Queries, method, "page.example"));
        }
        assert!(is_accepted(Exposure::BlockHashes, "POST", "kvindex.ns"));
        for host in [
            "127.0.0.1:9590",
            "node-1:9590",
            "kvindex.ns.svc",
            "index.example",
        ] {
            assert!(is_accepted(Exposure::BlockHashes, "GET", host), "{host}");
        }
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn local_client_without_a_known_user_may_only_query() {
        // No socket has these addresses.
        let closed = plaintext("127.0.0.1:1", "127.0.0.1:2");
        let in_process = ConnectionInfo {
            sockets: None,
            ..closed
        };
        let request = Request::new(());
        let check =
            |exposure, connection, allowed| check_client(exposure, &request, connection, allowed);
        assert_eq!(
            check(Exposure::Queries, closed, RemoteAccess::Closed),
            Ok(())
        );
        for exposure in [Exposure::BlockHashes, Exposure::Changes] {
            for allowed in [RemoteAccess::Closed, RemoteAccess::Queries] {
                assert_eq!(check(exposure, closed, allowed), Err(Denied::UnknownUser));
                assert_eq!(check(exposure, in_process, allowed), Ok(()));
            }
            assert_eq!(check(exposure, closed, RemoteAccess::All), Ok(()));
        }
    }

    #[test]
    fn sidecar_that_connects_from_loopback_to_the_pod_address_is_remote() {
        let request = Request::post("/v1/workers").body(()).unwrap();
        assert!(!is_local(
            &request,
            plaintext("127.0.0.6:1", "192.0.2.2:9590")
        ));
        assert!(is_local(
            &request,
            plaintext("[::ffff:127.0.0.1]:1", "[::ffff:127.0.0.1]:9590")
        ));
    }
}
