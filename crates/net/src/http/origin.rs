//! Detects requests that a browser sends on behalf of a web page from another origin.
//!
//! Sources: <https://fetch.spec.whatwg.org/#origin-header>,
//! <https://www.w3.org/TR/fetch-metadata/>.

use axum::http::{HeaderMap, Request, Version, header};

use crate::{Host, HostPort};

/// Domain suffixes that public DNS does not resolve. Excludes `.local`, because any machine on the
/// link can answer for it.
const PRIVATE_SUFFIXES: [&str; 4] = [".localhost", ".cluster.local", ".internal", ".svc"];

/// Returns true if a browser sends the request for a page of another origin.
pub fn has_foreign_origin<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    // Prefer `sec-fetch-site`, which also works behind a proxy that rewrites the host. Browsers
    // omit it on plain HTTP, so fall back to `origin`.
    let is_own = match (text(headers, "sec-fetch-site"), text(headers, "origin")) {
        (Some(site), _) => matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => {
            let authorities = origin.split_once("://").zip(authority(request));
            authorities.is_some_and(|((_, page), server)| page.eq_ignore_ascii_case(server))
        }
        (None, None) => true,
    };
    !is_own
}

/// Finds requests that may come from a web page whose own name now resolves to this server (DNS
/// rebinding). The browser then treats the server as the page's origin, and only the host name
/// shows the difference.
#[derive(Debug, Clone, Copy)]
pub struct HostCheck<'a> {
    /// Whether the client is on this machine.
    pub is_loopback: bool,
    /// Whether the connection is encrypted.
    pub is_tls: bool,
    /// The public names of the server, in lower case.
    pub known_hosts: &'a [String],
}

impl HostCheck<'_> {
    /// Returns the request's host if it must be refused.
    pub fn unknown_host<B>(self, request: &Request<B>) -> Option<&str> {
        // TLS prevents DNS rebinding, because the server's certificate does not contain the page's
        // name. Browsers use HTTP/2 only with TLS.
        if self.is_tls || request.version() == Version::HTTP_2 {
            return None;
        }
        // Check a remote client only if its request comes from a non-HTTPS web page. Other remote
        // clients may legitimately address the server by host names that it does not know.
        let origin = text(request.headers(), "origin");
        let is_from_page = origin.is_some_and(|origin| !origin.starts_with("https://"));
        if !self.is_loopback && !is_from_page {
            return None;
        }
        self.foreign_host(request)
    }

    /// Returns the request's host if a web page could control that name. Ignores the client.
    pub fn foreign_host<B>(self, request: &Request<B>) -> Option<&str> {
        authority(request).filter(|host| !self.is_known(host))
    }

    /// Returns whether a host is listed, or is one that the author of a web page cannot control.
    fn is_known(self, authority: &str) -> bool {
        match HostPort::parse_or(authority, 0).map(|address| address.host) {
            Ok(Host::Ip(_) | Host::Zoned(..)) => true,
            Ok(Host::Name(name)) => {
                let name = name.trim_end_matches('.').to_ascii_lowercase();
                let is_private = !name.contains('.')
                    || PRIVATE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
                is_private || self.known_hosts.contains(&name)
            }
            Err(_) => false,
        }
    }
}

/// Returns the host and port to which the request is addressed.
fn authority<B>(request: &Request<B>) -> Option<&str> {
    let uri_authority = request
        .uri()
        .authority()
        .map(|authority| authority.as_str());
    uri_authority.or_else(|| text(request.headers(), header::HOST.as_str()))
}

/// Returns a header's value; empty if it is not text.
fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers
        .get(name)
        .map(|value| value.to_str().unwrap_or_default())
}
