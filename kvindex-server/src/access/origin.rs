//! Checks where a request comes from. Without an access file, this is all that protects a node: it accepts changes only
//! from its own machine, and must tell them from the requests that a browser on that machine sends for a web page.

use axum::http::{HeaderMap, Request, Version, header};

use super::caller::Denied;
use kvindex_net::{ConnectionInfo, Host, HostPort};

/// Headers by which a proxy says that it passes on another machine's request.
const FORWARDING_HEADERS: [&str; 3] = ["forwarded", "x-forwarded-for", "x-real-ip"];

/// Ends of names that public DNS does not resolve. Not `.local`, because any machine on the link can answer for it.
const PRIVATE_SUFFIXES: [&str; 4] = [".localhost", ".cluster.local", ".internal", ".svc"];

/// Refuses a request that a browser sends for a page of another origin.
/// Source: <https://fetch.spec.whatwg.org/#origin-header>, <https://www.w3.org/TR/fetch-metadata/>.
pub(super) fn check_origin<B>(request: &Request<B>) -> Result<(), Denied> {
    let headers = request.headers();
    // The first header also holds behind a proxy that replaces the host, but browsers omit it on plain HTTP.
    let is_own = match (text(headers, "sec-fetch-site"), text(headers, "origin")) {
        (Some(site), _) => matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => {
            let authorities = origin.split_once("://").zip(authority(request));
            authorities.is_some_and(|((_, page), node)| page.eq_ignore_ascii_case(node))
        }
        (None, None) => true,
    };
    if is_own {
        Ok(())
    } else {
        Err(Denied::ForeignOrigin)
    }
}

/// Refuses a request that may come from a web page whose own name now resolves to this node (DNS rebinding). The
/// browser then treats the node as the page's origin, and only the host name shows the difference.
pub(super) fn check_host<B>(
    request: &Request<B>,
    connection: ConnectionInfo,
    known_hosts: &[String],
) -> Result<(), Denied> {
    // Browsers use HTTP/2 only with TLS, and no certificate of the node has the page's name.
    let may_be_rebound = !connection.is_tls && request.version() != Version::HTTP_2;
    // Other clients on other machines use names that the node cannot know.
    let is_from_page =
        text(request.headers(), "origin").is_some_and(|origin| !origin.starts_with("https://"));
    match authority(request).filter(|_| may_be_rebound && (connection.is_loopback || is_from_page))
    {
        Some(host) if !is_known(host, known_hosts) => Err(Denied::UnknownHost {
            host: host.to_owned(),
        }),
        _ => Ok(()),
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

/// Returns whether a host is listed, or is one that the author of a web page cannot control.
fn is_known(authority: &str, known_hosts: &[String]) -> bool {
    match HostPort::parse_or(authority, 0).map(|address| address.host) {
        Ok(Host::Ip(_) | Host::Zoned(..)) => true,
        Ok(Host::Name(name)) => {
            let name = name.trim_end_matches('.').to_ascii_lowercase();
            let is_private =
                !name.contains('.') || PRIVATE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
            is_private || known_hosts.contains(&name)
        }
        Err(_) => false,
    }
}

/// Returns the host and port to which the request is addressed.
fn authority<B>(request: &Request<B>) -> Option<&str> {
    let of_uri = request
        .uri()
        .authority()
        .map(|authority| authority.as_str());
    of_uri.or_else(|| text(request.headers(), header::HOST.as_str()))
}

/// Returns a header's value; empty if it is not text.
fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers
        .get(name)
        .map(|value| value.to_str().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Tests over sockets have only loopback connections.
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
