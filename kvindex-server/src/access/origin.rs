//! Checks where a request comes from. Without an access file, these checks are a node's only
//! protection: it accepts changes only from its own machine, and must distinguish requests of local
//! programs from those that a local browser sends on behalf of a web page.

use axum::http::Request;

use super::caller::Denied;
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

/// Refuses a request from another machine.
pub(super) fn check_local<B>(
    request: &Request<B>,
    connection: ConnectionInfo,
) -> Result<(), Denied> {
    let is_forwarded = FORWARDING_HEADERS
        .iter()
        .any(|name| request.headers().contains_key(*name));
    if connection.is_loopback && !is_forwarded {
        Ok(())
    } else {
        Err(Denied::RemoteChange)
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
        assert_eq!(check_local(&router, remote), Err(Denied::RemoteChange));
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
        assert!(check_local(&request, connection("127.0.0.6:1", "192.0.2.2:9590")).is_err());
        assert!(
            check_local(
                &request,
                connection("[::ffff:127.0.0.1]:1", "[::ffff:127.0.0.1]:9590")
            )
            .is_ok()
        );
    }
}
