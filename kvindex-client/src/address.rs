//! Addresses of nodes. The Python client accepts the same ones; both test `testing/addresses.txt`.

use crate::error::ConnectError;

/// Port of an address that has neither a scheme nor a port.
const DEFAULT_PORT: u16 = 9590;

/// The scheme of a node's URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    /// Without TLS.
    Http,
    /// With TLS.
    Https,
}

/// Returns the complete URL of a node. `address` is `host`, `host:port`, or a URL without a path.
/// Without a scheme, the port is 9590 by default, and the scheme is `default_scheme`.
///
/// ```
/// use kvindex_client::internal::{Scheme, server_url};
///
/// assert_eq!(server_url("index", Scheme::Http).unwrap(), "http://index:9590");
/// ```
///
/// # Errors
/// If the address has another form.
pub fn server_url(address: &str, default_scheme: Scheme) -> Result<String, ConnectError> {
    let invalid = |reason: &str| ConnectError::Address {
        server: address.into(),
        reason: reason.into(),
    };
    let (scheme, default_port, rest) = match address.split_once("://") {
        None => match default_scheme {
            Scheme::Http => ("http", DEFAULT_PORT, address),
            Scheme::Https => ("https", DEFAULT_PORT, address),
        },
        Some(("http", rest)) => ("http", 80, rest),
        Some(("https", rest)) => ("https", 443, rest),
        Some(_) => return Err(invalid("only http and https are supported")),
    };
    let rest = rest.strip_suffix('/').unwrap_or(rest);
    let (host, port) = match rest.rsplit_once(':').filter(|_| !rest.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok().filter(|port| *port > 0)),
        None => (rest, Some(default_port)),
    };
    let port = port.ok_or_else(|| invalid("must end with a port from 1 to 65535"))?;
    let ipv6 = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    let (name, signs) = ipv6.map_or((host, "_.-"), |address| (address, "_.:%"));
    if name.is_empty()
        || !name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || signs.contains(c))
    {
        return Err(invalid("has no valid host"));
    }
    Ok(format!("{scheme}://{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use crate::{Client, ClientConfig};

    #[tokio::test]
    async fn accepts_the_same_addresses_as_the_python_client() {
        let table = include_str!("../../testing/addresses.txt");
        for (address, expected) in table.lines().filter_map(|line| line.split_once(" | ")) {
            let url = Client::connect(ClientConfig::new(address))
                .ok()
                .map(|client| client.config.server().to_owned());
            assert_eq!(
                url,
                (expected != "-").then(|| format!("http://{expected}")),
                "{address:?}"
            );
        }
    }
}
