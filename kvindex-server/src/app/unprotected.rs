//! Finds listeners that other machines can use without authentication or encryption. They are
//! logged at start and shown by `kvindex doctor`, so that an open port is a deliberate choice.

use std::net::SocketAddr;

use crate::config::{Config, RemoteAccess};

/// A listener that other machines can use without authentication or encryption.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnprotectedListener {
    /// Name of the listener: `public`, `metrics` or `peer`.
    pub listener: &'static str,
    /// Address of the listener.
    pub address: SocketAddr,
    /// True if encryption is missing, false if authentication is missing.
    pub unencrypted: bool,
    /// What other machines can do with the listener.
    pub risk: &'static str,
    /// How to protect it.
    pub remedy: &'static str,
}

/// Returns the unprotected listeners of a configuration. `public` and `metrics` are the addresses
/// of the bound listeners.
#[must_use]
pub fn unprotected(
    config: &Config,
    public: SocketAddr,
    metrics: Option<SocketAddr>,
) -> Vec<UnprotectedListener> {
    let is_loopback = |address: SocketAddr| address.ip().to_canonical().is_loopback();
    let no_auth = config.access.file.is_none();
    let mut open = Vec::new();
    let mut report = |listener, address, unencrypted, risk, remedy| {
        if !is_loopback(address) {
            open.push(UnprotectedListener {
                listener,
                address,
                unencrypted,
                risk,
                remedy,
            });
        }
    };
    let remote_access = config.access.remote_access();
    if remote_access != RemoteAccess::Closed {
        let risk = if remote_access == RemoteAccess::All {
            "every client that can connect can query, read block hashes, publish events and change workers"
        } else {
            "every client that can connect can list workers and find out which prompts are cached"
        };
        report(
            "public",
            public,
            false,
            risk,
            "create tokens with `kvindex token new` and set access.file",
        );
    }
    let serves_queries = !no_auth || remote_access != RemoteAccess::Closed;
    if serves_queries && config.tls.public.is_none() {
        let risk = "tokens, queries and answers are sent unencrypted";
        report("public", public, true, risk, "set tls.cert and tls.key");
    }
    if let Some(metrics) = metrics.filter(|_| no_auth) {
        let risk = "every client that can connect can read the names of workers and tenants";
        report(
            "metrics",
            metrics,
            false,
            risk,
            "let only the scraper connect, or require a token",
        );
    }
    let is_plaintext = config.tls.peer.is_none() && config.cluster.allow_plaintext;
    if let Some(listen) = config.cluster.listen.filter(|_| is_plaintext) {
        let risk = "every client that can connect can act as a node and write the log";
        let remedy = "set tls.peer_cert, tls.peer_key and tls.peer_ca";
        report("peer", listen, true, risk, remedy);
    }
    open
}

/// Logs a warning for every unprotected listener.
pub(crate) fn warn(config: &Config, public: SocketAddr, metrics: Option<SocketAddr>) {
    for UnprotectedListener {
        listener,
        address,
        risk,
        remedy,
        ..
    } in unprotected(config, public, metrics)
    {
        tracing::warn!(listener, %address, "{risk}; {remedy}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEAR: &str = "127.0.0.1:1";
    const FAR: &str = "[::]:1";

    fn listeners(lines: &[&str], public: &str, metrics: Option<&str>) -> Vec<(&'static str, bool)> {
        let config = Config::from_toml(&lines.join("\n")).unwrap();
        let metrics = metrics.map(|address| address.parse().unwrap());
        let open = unprotected(&config, public.parse().unwrap(), metrics);
        open.into_iter()
            .map(|open| (open.listener, open.unencrypted))
            .collect()
    }

    const TOKENS: &str = "access.file = \"a\"";
    const QUERIES: &str = "access.remote_queries = true";
    const PLAINTEXT: &str = "cluster.allow_plaintext = true";
    const TLS: &str = "tls.cert = \"c\"\ntls.key = \"k\"";
    const CLUSTER: &str =
        "cluster.listen = \"[::]:2\"\ncluster.peers = \"10.0.0.1:9\"\nserver.data_dir = \"d\"";
    const PEER_TLS: &str = "tls.peer_cert = \"c\"\ntls.peer_key = \"k\"\ntls.peer_ca = \"a\"";

    #[test]
    fn each_unprotected_listener_is_reported() {
        let open = [("public", false), ("public", true)];
        assert_eq!(listeners(&[], NEAR, None), []);
        assert_eq!(listeners(&[], "[::ffff:127.0.0.1]:1", None), []);
        assert_eq!(listeners(&[], FAR, None), []);
        assert_eq!(listeners(&[QUERIES], NEAR, None), []);
        assert_eq!(listeners(&[QUERIES], FAR, None), open);
        assert_eq!(listeners(&[TOKENS, QUERIES], FAR, None), open[1..]);
        assert_eq!(listeners(&[TOKENS], FAR, None), open[1..]);
        assert_eq!(listeners(&[QUERIES, TLS], FAR, None), open[..1]);
        assert_eq!(listeners(&[TOKENS, TLS], FAR, None), []);
        assert_eq!(listeners(&[], NEAR, Some(FAR)), [("metrics", false)]);
        assert_eq!(listeners(&[TOKENS, TLS], FAR, Some(FAR)), []);
        assert_eq!(
            listeners(&[TOKENS, TLS, CLUSTER, PLAINTEXT], FAR, None),
            [("peer", true)]
        );
        assert_eq!(
            listeners(&[TOKENS, CLUSTER, PEER_TLS], FAR, None),
            open[1..]
        );
    }
}
