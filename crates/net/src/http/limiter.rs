//! Limits the number of connections of a listener.
//!
//! No client address can use the whole limit. The more connections an address has, the more slots
//! must be free before it may open another. This leaves slots for new clients, while a proxy whose
//! clients all share one address is still served.
//!
//! A connection above the limit evicts the longest-idle connection of its own address, or of an
//! address with more connections. So idle and slow connections cannot lock clients out. A
//! connection that is serving an authorized call is evicted only by the first connection of another
//! address, and never if it is the last connection of its own address.
//!
//! A new connection counts as idle until its first call arrives, so on a full listener new
//! connections would evict each other. To prevent this, they instead evict from the address with
//! the most connections, until new connections occupy a tenth of the limit.
//!
//! If no connection can be evicted, the new one is closed immediately: a client that is refused at
//! once tries another node, whereas a queued client does not.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::activity::{Activity, ConnectionUse};
use super::metrics::NetMetrics;
use crate::log_throttle::LogThrottle;

/// An address may open another connection while its connection count is below this factor times the
/// number of free slots. An address without competition thus gets nine tenths of the limit.
const MAX_HELD_PER_FREE: usize = 9;

/// The limit divided by this value is the number of slots guaranteed to new, still idle
/// connections.
const NEWCOMER_PARTS: usize = 10;

/// An idle connection counts as new for this long: the time that a handshake may take.
const NEW_FOR: Duration = Duration::from_secs(10);

/// Length of the IPv6 prefix by which clients are counted: a host can choose the remaining bits
/// freely. Unique local addresses are counted whole.
const IPV6_PREFIX: u32 = 64;

/// File descriptors allowed above the limit, for evicted connections that are still closing. The
/// connection that is being checked takes one more.
const SPARE_DESCRIPTORS: usize = 3;

/// Counts and limits the connections of a listener.
#[derive(Debug)]
pub struct ConnectionLimiter {
    listener: &'static str,
    limit: usize,
    open: Arc<Mutex<OpenConnections>>,
    /// One permit for each socket that may be open.
    descriptors: Arc<Semaphore>,
    metrics: NetMetrics,
    evictions: LogThrottle,
    refusals: LogThrottle,
}

/// Open connections. `by_address` only contains addresses with a connection.
#[derive(Debug, Default)]
struct OpenConnections {
    total: usize,
    last_id: u64,
    by_address: HashMap<IpAddr, HashMap<u64, Arc<Activity>>>,
}

/// Identifies an open connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ConnectionKey {
    id: u64,
    address: IpAddr,
}

impl OpenConnections {
    fn count_for(&self, address: IpAddr) -> usize {
        self.by_address.get(&address).map_or(0, HashMap::len)
    }

    fn insert(&mut self, address: IpAddr, activity: Arc<Activity>) -> ConnectionKey {
        self.total += 1;
        self.last_id += 1;
        let id = self.last_id;
        self.by_address
            .entry(address)
            .or_default()
            .insert(id, activity);
        ConnectionKey { id, address }
    }

    /// Removes a connection and returns its activity; `None` if it was already removed.
    fn remove(&mut self, key: ConnectionKey) -> Option<Arc<Activity>> {
        let connections = self.by_address.get_mut(&key.address)?;
        let activity = connections.remove(&key.id)?;
        if connections.is_empty() {
            self.by_address.remove(&key.address);
        }
        self.total -= 1;
        Some(activity)
    }

    /// Returns true if all idle connections are new, and they occupy less than their guaranteed
    /// share of `limit`.
    fn lacks_newcomer_slots(&self, limit: usize) -> bool {
        let now = Instant::now();
        let mut new = 0;
        for activity in self.by_address.values().flat_map(HashMap::values) {
            match activity.current_use() {
                ConnectionUse::IdleSince(since) if since + NEW_FOR <= now => return false,
                ConnectionUse::IdleSince(since) if since <= now => new += 1,
                ConnectionUse::IdleSince(_) | ConnectionUse::Busy => {}
            }
        }
        new < limit / NEWCOMER_PARTS
    }

    /// Returns the least used connection of the address with the most connections; `None` if no
    /// address has more than one.
    fn least_used_of_largest(&self) -> Option<ConnectionKey> {
        let (&address, connections) = self
            .by_address
            .iter()
            .filter(|(_, connections)| connections.len() > 1)
            .max_by_key(|(_, connections)| connections.len())?;
        let (&id, _) = connections
            .iter()
            .min_by_key(|(_, activity)| activity.current_use())?;
        Some(ConnectionKey { id, address })
    }

    /// Returns the connection that a new one from `newcomer` may replace. O(connections).
    fn replaceable_by(&self, newcomer: IpAddr, limit: usize) -> Option<ConnectionKey> {
        let held = self.count_for(newcomer);
        if held == 0
            && self.lacks_newcomer_slots(limit)
            && let Some(key) = self.least_used_of_largest()
        {
            return Some(key);
        }
        let mut least_used = None;
        for (&address, connections) in &self.by_address {
            if address != newcomer && connections.len() <= held {
                continue;
            }
            let may_be_busy = held == 0 && connections.len() > 1;
            let candidates = connections
                .iter()
                .map(|(&id, activity)| (activity.current_use(), ConnectionKey { id, address }))
                .filter(|(usage, _)| may_be_busy || *usage != ConnectionUse::Busy);
            least_used = candidates.chain(least_used).min();
        }
        least_used.map(|(_, key)| key)
    }
}

/// Permit for a connection. Released when dropped.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    listener: &'static str,
    metrics: NetMetrics,
    key: ConnectionKey,
    pub(super) activity: Arc<Activity>,
    open: Arc<Mutex<OpenConnections>>,
}

impl ConnectionLimiter {
    /// Creates a limiter for the listener named `listener`.
    pub fn new(listener: &'static str, limit: usize, metrics: NetMetrics) -> Self {
        let refusals = LogThrottle::default();
        Self {
            listener,
            limit,
            open: Arc::default(),
            descriptors: Arc::new(Semaphore::new(limit + SPARE_DESCRIPTORS)),
            metrics,
            evictions: LogThrottle::default(),
            refusals,
        }
    }

    /// Returns the permit of a connection within the limit, and that of its file descriptor, which
    /// must be held until the socket is closed.
    pub(crate) async fn admit(
        &self,
        from: IpAddr,
    ) -> Option<(ConnectionPermit, OwnedSemaphorePermit)> {
        let descriptor = Arc::clone(&self.descriptors).acquire_owned().await.ok()?;
        Some((self.try_accept(from)?, descriptor))
    }

    pub(crate) fn record_failed_accept(&self) {
        self.metrics.accept_failed(self.listener);
    }

    /// Registers a connection, evicting another one if the limit requires it. Returns `None` if the
    /// connection is refused.
    fn try_accept(&self, from: IpAddr) -> Option<ConnectionPermit> {
        let listener = self.listener;
        let limit = self.limit;
        let address = counted_address(from);
        let mut open = self.open.lock();
        let free = limit.saturating_sub(open.total);
        let has = open.count_for(address);
        let mut replaced = None;
        if !is_within_fair_share(has, free) {
            replaced = open
                .replaceable_by(address, limit)
                .and_then(|key| open.remove(key));
            if replaced.is_none() {
                drop(open);
                self.metrics.refused(listener);
                if self.refusals.is_due() {
                    tracing::warn!(listener, limit, free, %address, has, "connection refused: too many open connections");
                }
                return None;
            }
        }
        let activity = Arc::new(Activity::new());
        let key = open.insert(address, Arc::clone(&activity));
        drop(open);
        if let Some(replaced) = replaced {
            replaced.evict();
            self.metrics.evicted(listener);
            if self.evictions.is_due() {
                tracing::warn!(listener, limit, free, %address, has, "too many open connections; closed the least used one");
            }
        }
        self.metrics.opened(listener);
        Some(ConnectionPermit {
            listener,
            metrics: self.metrics.clone(),
            key,
            activity,
            open: Arc::clone(&self.open),
        })
    }
}

impl ConnectionPermit {
    /// Runs `served`, which owns the connection, until it ends or another connection replaces this
    /// one.
    pub(super) async fn until_evicted(self, served: impl Future<Output = ()>) {
        tokio::select! {
            () = served => {}
            () = self.activity.evicted() => {}
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.open.lock().remove(self.key);
        self.metrics.closed(self.listener);
    }
}

/// Returns true if a user of a limited resource, who already holds `held` items, may take another
/// one while `free` are left. The last free items are reserved for users who hold fewer.
pub fn is_within_fair_share(held: usize, free: usize) -> bool {
    held < free.saturating_mul(MAX_HELD_PER_FREE)
}

/// Returns the address by which a client's connections are counted.
pub(super) fn counted_address(from: IpAddr) -> IpAddr {
    match from {
        // Unique local addresses are assigned by the operator, one per host.
        IpAddr::V6(address) if !address.is_unique_local() => {
            let prefix = address.to_bits() & (u128::MAX << (Ipv6Addr::BITS - IPV6_PREFIX));
            Ipv6Addr::from_bits(prefix).into()
        }
        _ => from,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::activity::OpenCall;
    use futures_util::FutureExt;

    /// Tries to open `tries` connections, and returns the accepted ones, each busy with an
    /// authorized call.
    fn accepted(
        limiter: &ConnectionLimiter,
        from: &str,
        tries: usize,
    ) -> Vec<(ConnectionPermit, Arc<OpenCall>)> {
        let with_call = |permit: ConnectionPermit| {
            permit.activity.authorize();
            let call = OpenCall::begin(Arc::clone(&permit.activity));
            call.mark_received();
            (permit, call)
        };
        (0..tries)
            .filter_map(|_| limiter.try_accept(from.parse().unwrap()))
            .map(with_call)
            .collect()
    }

    fn is_evicted(permit: &ConnectionPermit) -> bool {
        permit.activity.evicted().now_or_never().is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn flood_replaces_only_anonymous_connections() {
        let limiter = ConnectionLimiter::new("public", 8, NetMetrics::default());
        let busy = accepted(&limiter, "192.0.2.1", 2);
        let (between_calls, call) = accepted(&limiter, "192.0.2.1", 1).remove(0);
        drop(call);
        let flood: Vec<_> = (0..200)
            .map(|n| limiter.try_accept([203, 0, 113, n % 50].into()))
            .collect();
        assert!(!is_evicted(&between_calls));
        assert!(!busy.iter().any(|(permit, _)| is_evicted(permit)));
        let kept = flood.iter().flatten().filter(|permit| !is_evicted(permit));
        assert_eq!(kept.count(), 5);
        assert!(limiter.try_accept([198, 51, 100, 1].into()).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn newcomers_get_a_tenth_of_a_port_that_is_full_of_calls() {
        let limiter = ConnectionLimiter::new("public", 100, NetMetrics::default());
        let busy: Vec<_> = (1..=4)
            .flat_map(|host| accepted(&limiter, &format!("192.0.2.{host}"), 25))
            .collect();
        let connect = |host: u8| limiter.try_accept([203, 0, 113, host].into()).unwrap();
        let newcomers: Vec<_> = (0..10).map(connect).collect();
        assert!(!newcomers.iter().any(is_evicted));
        let _flood: Vec<_> = (10..200).map(connect).collect();
        let kept = busy.iter().filter(|(permit, _)| !is_evicted(permit));
        assert_eq!(kept.count(), 90);
    }

    #[test]
    fn one_address_cannot_use_all_connections() {
        for (limit, one, other) in [(1, 1, 0), (2, 2, 1), (20, 18, 2), (4096, 3687, 369)] {
            let limiter = ConnectionLimiter::new("public", limit, NetMetrics::default());
            let first = accepted(&limiter, "192.0.2.1", limit);
            assert_eq!(first.len(), one, "of {limit}");
            let second = accepted(&limiter, "192.0.2.2", limit);
            assert_eq!(second.len(), other, "of {limit}");
            drop(second);
            drop(first);
            assert_eq!(
                accepted(&limiter, "192.0.2.2", limit).len(),
                one,
                "closed connections are free"
            );
            let open = limiter.open.lock();
            assert!(open.total == 0 && open.by_address.is_empty(), "{open:?}");
        }
    }

    #[test]
    fn many_addresses_can_connect_beside_a_greedy_one() {
        let limiter = ConnectionLimiter::new("public", 4096, NetMetrics::default());
        let _greedy = accepted(&limiter, "192.0.2.1", 4096);
        let others: Vec<_> = (0..200)
            .flat_map(|n| accepted(&limiter, &format!("198.51.100.{n}"), 2))
            .collect();
        assert_eq!(others.len(), 400);
    }

    #[test]
    fn an_ipv6_network_counts_as_one_address() {
        let of = |text: &str| counted_address(text.parse().unwrap());
        assert_eq!(of("2001:db8:0:1::1"), of("2001:db8:0:1:ffff::9"));
        assert_ne!(of("2001:db8:0:1::1"), of("2001:db8:0:2::1"));
        assert_ne!(of("fd00::1"), of("fd00::2"));
        assert_ne!(of("192.0.2.1"), of("192.0.2.2"));
    }
}
