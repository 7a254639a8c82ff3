//! Addresses of the configured peers. One DNS name may stand for many nodes.

use std::collections::BTreeSet;

use kvindex_net::canonical;

/// Prefix that marks an entry of `cluster.peers` as a DNS name that resolves to many nodes.
const DNS_PREFIX: &str = "dns:";

/// Resolves the configured peers to the addresses to contact. Names that cannot be resolved are
/// skipped, and tried again on the next call.
pub(crate) async fn addresses(peers: &[String]) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for peer in peers {
        let Some(name) = peer.strip_prefix(DNS_PREFIX) else {
            found.insert(peer.clone());
            continue;
        };
        match kvindex_net::look_up_address(name).await {
            Ok(addresses) => found.extend(
                addresses
                    .into_iter()
                    .map(|address| canonical(address).to_string()),
            ),
            Err(error) => tracing::debug!(name, %error, "DNS lookup of peers failed"),
        }
    }
    found
}
