//! Resolves host names with several addresses, such as headless services. Each address is an
//! endpoint. Names are resolved repeatedly, because nodes move.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tonic::transport::Uri;

use super::{Balancer, Endpoint, is_same_endpoint};
use crate::config::ClientConfig;
use crate::tls::Certificates;
use crate::token::Bearer;

/// DNS refresh interval while all endpoints are healthy. Kubernetes DNS answers are valid for 5 to
/// 30 s.
const INTERVAL: Duration = Duration::from_secs(10);

/// DNS refresh interval while a name has no address or an endpoint is excluded, because the node
/// may have moved.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Resolves the configured host names periodically, until aborted.
pub(super) async fn run(
    balancer: Arc<Balancer>,
    config: ClientConfig,
    bearer: Bearer,
    certificates: Option<Certificates>,
) {
    loop {
        let mut all = Vec::new();
        let mut all_resolved = true;
        for server in config.servers() {
            let found = lookup(server).await;
            all_resolved &= !found.is_empty();
            all.extend(endpoints(
                &balancer,
                &config,
                &bearer,
                certificates.as_ref(),
                server,
                &found,
            ));
        }
        let is_healthy = all_resolved
            && !all
                .iter()
                .any(|endpoint: &Arc<Endpoint>| endpoint.is_failing());
        balancer.replace(all);
        tokio::time::sleep(if is_healthy { INTERVAL } else { RETRY_INTERVAL }).await;
    }
}

/// Returns the endpoints of one name. Known endpoints are kept, also if the name cannot be resolved
/// now.
fn endpoints(
    balancer: &Balancer,
    config: &ClientConfig,
    bearer: &Bearer,
    certificates: Option<&Certificates>,
    server: &str,
    found: &[SocketAddr],
) -> Vec<Arc<Endpoint>> {
    let known = balancer.endpoints();
    if found.is_empty() {
        return known
            .iter()
            .filter(|endpoint| endpoint.server == server)
            .map(Arc::clone)
            .collect();
    }
    let endpoint = |address: &SocketAddr| {
        if let Some(one) = known
            .iter()
            .find(|endpoint| is_same_endpoint(endpoint, server, *address))
        {
            return Some(Arc::clone(one));
        }
        // Cannot fail: the configuration was already validated when the client was created.
        let channel = config.channel(server, Some(*address), certificates).ok()?;
        tracing::info!(server, %address, "found a new node address");
        Some(Arc::new(Endpoint::new(
            server,
            Some(*address),
            channel,
            bearer.clone(),
        )))
    };
    found.iter().filter_map(endpoint).collect()
}

async fn lookup(server: &str) -> Vec<SocketAddr> {
    let Some((host, port)) = host_and_port(server) else {
        return Vec::new();
    };
    match kvindex_net::look_up(&host, &kvindex_net::NameOwner::Process).await {
        Ok(mut addresses) => {
            for address in &mut addresses {
                address.set_port(port);
            }
            addresses.sort();
            addresses.dedup();
            addresses
        }
        Err(error) => {
            tracing::debug!(server, %error, "DNS lookup failed; keeping the known addresses");
            Vec::new()
        }
    }
}

fn host_and_port(server: &str) -> Option<(String, u16)> {
    let uri: Uri = server.parse().ok()?;
    let standard = if uri.scheme_str() == Some("https") {
        443
    } else {
        80
    };
    let host = uri
        .host()?
        .trim_start_matches('[')
        .trim_end_matches(']')
        .to_owned();
    Some((host, uri.port_u16().unwrap_or(standard)))
}
