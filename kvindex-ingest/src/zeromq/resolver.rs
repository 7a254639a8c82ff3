//! Resolves the host names of engine endpoints. libzmq tries only one address of a name, an IPv6
//! one if there is any, and never reaches an engine that listens on the other family. Here the
//! addresses are tried in turn, and ZeroMQ gets the first one that accepts a connection. Parallel
//! attempts would multiply a stream's descriptors.
//!
//! Host names are never passed to libzmq, which would resolve them on an I/O thread that many
//! streams share.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use kvindex_net::{HostPort, NameOwner, resolve};

/// Time limit for resolving a name, and for trying all its addresses.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Shortest pause between two lookups for one engine, in milliseconds. Same as ZeroMQ's reconnect
/// intervals.
const MIN_BACKOFF_MS: u64 = 100;
/// Longest pause between two lookups for one engine, in milliseconds. Same as ZeroMQ's reconnect
/// intervals.
const MAX_BACKOFF_MS: u64 = 5_000;

/// Returns the first address that accepts a TCP connection. The connection is closed without
/// sending data.
pub(super) async fn find_reachable(host: HostPort, owner: NameOwner) -> Option<SocketAddr> {
    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    let targets = resolve(&host, &owner, deadline)
        .await
        .inspect_err(|error| tracing::debug!(%host, %error, "engine host lookup failed; retrying"))
        .ok()?;
    let time_per_target = LOOKUP_TIMEOUT.checked_div(u32::try_from(targets.len()).ok()?)?;
    for target in targets {
        if let Ok(Ok(_)) = timeout(time_per_target, TcpStream::connect(target)).await {
            return Some(target);
        }
    }
    tracing::debug!(%host, "no address of the engine accepts a connection; retrying");
    None
}

/// Retries [`find_reachable`] with exponential backoff until it succeeds.
pub(super) async fn until_reachable(host: HostPort, owner: NameOwner) -> SocketAddr {
    let mut backoff_ms = MIN_BACKOFF_MS;
    loop {
        if let Some(address) = find_reachable(host.clone(), owner.clone()).await {
            return address;
        }
        sleep(Duration::from_millis(backoff_ms)).await;
        backoff_ms = (backoff_ms * 2).min(MAX_BACKOFF_MS);
    }
}

/// The resolved address of one engine, and the schedule of its lookups.
#[derive(Debug)]
pub(super) struct ResolvedEndpoint {
    host: HostPort,
    /// The address that ZeroMQ connects to.
    address: Option<SocketAddr>,
    next_ms: u64,
    backoff_ms: u64,
}

impl ResolvedEndpoint {
    pub(super) fn new(host: HostPort) -> Self {
        Self {
            host,
            address: None,
            next_ms: 0,
            backoff_ms: MIN_BACKOFF_MS,
        }
    }

    /// Resets the backoff, so that the first lookup after a disconnect is immediate. Call this
    /// while the engine is connected.
    pub(super) fn reset_backoff(&mut self, now_ms: u64) {
        self.next_ms = now_ms;
        self.backoff_ms = MIN_BACKOFF_MS;
    }

    /// Returns the host to look up, if a lookup is due. Call it while the engine is not connected.
    pub(super) fn due_lookup(&mut self, now_ms: u64) -> Option<HostPort> {
        if now_ms < self.next_ms {
            return None;
        }
        self.next_ms = now_ms.saturating_add(self.backoff_ms);
        self.backoff_ms = (self.backoff_ms * 2).min(MAX_BACKOFF_MS);
        Some(self.host.clone())
    }

    /// Stores a lookup result. Returns the address if ZeroMQ must connect to a new one.
    pub(super) fn set_resolved(&mut self, address: Option<SocketAddr>) -> Option<SocketAddr> {
        let address = address.filter(|address| self.address != Some(*address))?;
        self.address = Some(address);
        Some(address)
    }

    /// Returns the host name, and the address that ZeroMQ connects to.
    pub(super) fn name_and_address(&self) -> Option<(String, SocketAddr)> {
        Some((self.host.host.lookup_name(), self.address?))
    }

    /// Forgets an address to which the name no longer leads.
    pub(super) fn forget_address(&mut self) {
        self.address = None;
    }

    /// Returns the resolved address with the port of `other` if both have the same host name. Used
    /// for the replay socket.
    pub(super) fn same_host_address(&self, other: &HostPort) -> Option<SocketAddr> {
        if other.host != self.host.host {
            return None;
        }
        Some(SocketAddr::new(self.address?.ip(), other.port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    fn resolved() -> ResolvedEndpoint {
        ResolvedEndpoint::new(HostPort::parse("engine:5557").unwrap())
    }

    #[test]
    fn failed_lookups_are_repeated_with_growing_delays() {
        let mut resolved = resolved();
        let mut asked = Vec::new();
        for now in (0..20_000).step_by(10) {
            if resolved.due_lookup(now).is_some() {
                asked.push(now);
                assert_eq!(resolved.set_resolved(None), None);
            }
        }
        assert_eq!(asked, [0, 100, 300, 700, 1500, 3100, 6300, 11_300, 16_300]);
        // After a disconnect the next lookup is immediate.
        resolved.reset_backoff(20_000);
        assert!(resolved.due_lookup(20_010).is_some());
    }

    #[test]
    fn new_address_replaces_the_old_one() {
        let mut resolved = resolved();
        let a = address("10.0.0.1:5557");
        let b = address("[fd00::1]:5557");
        assert_eq!(resolved.set_resolved(Some(a)), Some(a));
        assert_eq!(
            resolved.set_resolved(Some(a)),
            None,
            "ZeroMQ connects again by itself"
        );
        assert_eq!(resolved.set_resolved(None), None);
        assert_eq!(resolved.set_resolved(Some(b)), Some(b));
        let replay = |text: &str| resolved.same_host_address(&HostPort::parse(text).unwrap());
        assert_eq!(replay("engine:5558"), Some(address("[fd00::1]:5558")));
        assert_eq!(replay("other:5558"), None);
    }

    #[tokio::test]
    async fn search_returns_the_reachable_address() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        // `localhost` may also resolve to ::1, where no socket listens.
        let host = HostPort::parse(&format!("localhost:{port}")).unwrap();
        assert_eq!(
            find_reachable(host, NameOwner::Process).await,
            Some(listener.local_addr().unwrap())
        );
        let closed = kvindex_testkit::ReservedPort::new().unwrap();
        let host = HostPort::parse(&format!("localhost:{}", closed.port())).unwrap();
        assert_eq!(find_reachable(host, NameOwner::Process).await, None);
    }
}
