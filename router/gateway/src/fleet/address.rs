//! Turns the registered addresses of workers into addresses that requests can be sent to.

use futures_util::{StreamExt, stream};
use kvindex_net::{Host, HostPort, NameOwner, look_up};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Time after which a host name is resolved again. Kubernetes DNS answers are valid for 5 to 30 s.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(10);
/// Time limit for a DNS lookup, and for a connection to one of its results.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Number of concurrent lookups. Each uses a thread.
const MAX_LOOKUPS: usize = 16;

/// The form of address that a sender needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AddressForm {
    HostPort,
    /// An IP address and port, because Envoy does not resolve a host name that the endpoint picker
    /// returns.
    IpPort,
}

/// The usable form of each registered address.
#[derive(Debug, Clone, Default)]
pub(super) struct AddressTable {
    entries: HashMap<String, CheckedAddress>,
}

#[derive(Debug, Clone)]
struct CheckedAddress {
    usable: Option<HostPort>,
    at: Instant,
}

impl AddressTable {
    /// Returns the usable form of an address, or `None` if it is invalid or its name never
    /// resolved.
    pub(crate) fn get(&self, registered: &str) -> Option<&HostPort> {
        self.entries.get(registered)?.usable.as_ref()
    }

    /// Builds a table for `addresses`, reusing recent results. Logs each unusable address once.
    pub(crate) async fn updated(&self, addresses: Vec<String>, form: AddressForm) -> Self {
        let entry = |address: String| async move {
            let checked = self.check(&address, form).await;
            (address, checked)
        };
        Self {
            entries: stream::iter(addresses)
                .map(entry)
                .buffer_unordered(MAX_LOOKUPS)
                .collect()
                .await,
        }
    }

    async fn check(&self, address: &str, form: AddressForm) -> CheckedAddress {
        let known = self.entries.get(address);
        if let Some(recent) = known.filter(|known| known.at.elapsed() < RESOLVE_INTERVAL) {
            return recent.clone();
        }
        let usable = usable_address(address, form).await;
        if let (Err(error), None) = (&usable, known) {
            tracing::warn!(
                address,
                %error,
                "a worker's address is not usable; it gets no requests"
            );
        }
        // The last result stays in use while DNS fails.
        CheckedAddress {
            usable: usable.ok().or_else(|| known?.usable.clone()),
            at: Instant::now(),
        }
    }
}

/// Why a worker's address cannot be called.
#[derive(Debug, thiserror::Error)]
enum UnusableAddress {
    #[error("the address {0}")]
    Invalid(kvindex_net::AddressError),
    #[error("an address with an interface cannot be used in a URL")]
    HasInterface,
    #[error("DNS lookup timed out")]
    LookupTimedOut,
    #[error("DNS lookup failed: {0}")]
    LookupFailed(std::io::Error),
    #[error("DNS lookup returned no address")]
    NotFound,
}

async fn usable_address(text: &str, form: AddressForm) -> Result<HostPort, UnusableAddress> {
    let address = HostPort::parse(text).map_err(UnusableAddress::Invalid)?;
    match (&address.host, form) {
        (Host::Zoned(..), _) => Err(UnusableAddress::HasInterface),
        (Host::Name(name), AddressForm::IpPort) => {
            resolve(name, address.port).await.map(HostPort::from)
        }
        _ => Ok(address),
    }
}

/// Resolves a host name. If it has several addresses, prefers the first that accepts a connection,
/// because engines often listen on only one address family.
async fn resolve(name: &str, port: u16) -> Result<SocketAddr, UnusableAddress> {
    let found = timeout(TIMEOUT, look_up(name, &NameOwner::Engines))
        .await
        .map_err(|_| UnusableAddress::LookupTimedOut)?;
    let mut found = found.map_err(UnusableAddress::LookupFailed)?;
    for address in &mut found {
        address.set_port(port);
    }
    found.sort();
    if found.len() > 1 {
        for address in &found {
            if let Ok(Ok(_)) = timeout(TIMEOUT, TcpStream::connect(address)).await {
                return Ok(*address);
            }
        }
    }
    found.first().copied().ok_or(UnusableAddress::NotFound)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_host_and_port_are_used_and_a_picker_gets_ip_addresses() {
        let engine = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let ip = engine.local_addr().unwrap().to_string();
        let name = ip.replace("127.0.0.1", "localhost");
        let invalid = [
            "a:1/admin?x=",
            "a:1#",
            "user@a:1",
            "a:1,b:2",
            "http://a:1",
            "a",
            "a :1",
            "[fe80::1%a?]:1",
        ];
        let all: Vec<_> = invalid
            .into_iter()
            .chain([&*ip, &*name])
            .map(str::to_owned)
            .collect();
        for (form, resolved_name) in [(AddressForm::HostPort, &name), (AddressForm::IpPort, &ip)] {
            let table = AddressTable::default().updated(all.clone(), form).await;
            assert_eq!(invalid.map(|address| table.get(address)), [None; 8]);
            assert_eq!(
                [&ip, &name].map(|address| table.get(address).unwrap().to_string()),
                [ip.clone(), resolved_name.clone()]
            );
        }
    }
}
