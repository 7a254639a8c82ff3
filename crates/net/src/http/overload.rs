//! Refuses new connections cheaply while a server is overloaded.
//!
//! An HTTP/1 caller opens a new connection for each retry. Reading its request only to refuse it
//! costs a third of an answer, so callers that retry can leave no time for answers at all. While
//! the server is overloaded, only a few new connections may therefore await their first response.
//! Each holds a *place* until then. The others are refused as they are accepted.
//!
//! - The gate stays open while few connections arrive, because they are then not the cause. So a
//!   flood over gRPC does not keep another tenant's connections out.
//! - An address that connects much less often than the others has places of its own.
//! - An address with a large share of the connections may be a proxy, which would take a reset for
//!   a failure of the server. So it gets a fixed response, unless the port has TLS. Other
//!   connections are only closed, which is cheaper.
//! - Such an address may also carry probes and scrapes, so its `GET`, `HEAD` and `OPTIONS` requests
//!   pass. So does HTTP/2, whose callers keep their connections.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::activity::{Activity, FirstCall};
use super::tls;

/// How long a connection holds its place without sending a request.
const MAX_SILENCE: Duration = Duration::from_millis(100);

/// Time limit for holding a place. Without it, a few slow uploads would block all new connections.
const MAX_PLACE_TIME: Duration = Duration::from_secs(1);

/// The gate stays open below this many recent connections for each place. Refusing them one by one
/// takes about a hundredth of the server's time.
const MIN_CONNECTIONS_PER_PLACE: u64 = 32;

/// An address may be a proxy if it has at least 1/`MAX_PROXIES` of the recent connections.
const MAX_PROXIES: u64 = 10;

/// The time after which the counts of connections are halved.
const HALF_LIFE: Duration = Duration::from_secs(1);

/// The part of a server that knows whether it is overloaded.
pub trait ServerLoad: Debug + Send + Sync {
    /// Returns true while the server refuses queries because it is overloaded.
    fn is_overloaded(&self) -> bool;

    /// Records that the gate has refused a connection.
    fn record_refusal(&self);
}

/// What the gate decides about a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    /// Serve it without a place.
    Pass,
    /// Serve it, and call [`OverloadGate::give_place`].
    FreePlace,
    /// Serve it only if [`OverloadGate::refuse_query`] does not refuse it.
    Respond,
    /// Close it without a response.
    Close,
}

/// Limits the connections that await their first response while a server is overloaded.
#[derive(Debug)]
pub struct OverloadGate {
    load: Arc<dyn ServerLoad>,
    response: String,
    places: Mutex<Places>,
}

impl OverloadGate {
    /// Creates a gate with `places` for all addresses, and as many again for quiet ones. The
    /// fixed response has status 429 and the JSON body `error`.
    pub fn new(load: Arc<dyn ServerLoad>, places: usize, error: &str) -> Self {
        let length = error.len();
        let response = format!(
            "HTTP/1.1 429 Too Many Requests\r\ncontent-type: application/json\r\nretry-after: 1\r\n\
             connection: close\r\ncontent-length: {length}\r\n\r\n{error}"
        );
        Self {
            load,
            response,
            places: Mutex::new(Places::new(places, Instant::now())),
        }
    }

    /// Counts a connection that was just accepted, and decides about it.
    pub(super) fn admit(&self, client: IpAddr) -> Admission {
        let now = Instant::now();
        let mut places = self.places.lock();
        places.count(client, now);
        if !places.has_many_connections() || !self.load.is_overloaded() {
            return Admission::Pass;
        }
        let admission = places.admit(client, now);
        if admission == Admission::Close {
            self.load.record_refusal();
        }
        admission
    }

    pub(super) fn give_place(&self, connection: &Arc<Activity>) {
        self.places.lock().give(connection, Instant::now());
    }

    /// Waits briefly for a connection's first bytes. Returns false if they show that it needs no
    /// place. Otherwise sends the fixed response, unless the client would not understand it.
    pub(super) async fn refuse_query(&self, stream: &TcpStream) -> bool {
        let mut start = [0; 4];
        // A connection without bytes is refused like a query.
        let _ = timeout(MAX_SILENCE, stream.peek(&mut start)).await;
        if matches!(&start, b"GET " | b"HEAD" | b"OPTI" | b"PRI ") {
            return false;
        }
        self.load.record_refusal();
        if start[0] != tls::HANDSHAKE {
            // The socket's buffer is empty, so this fails only if the client has left.
            let _ = stream.try_write(self.response.as_bytes());
        }
        true
    }
}

/// The state of the gate. It reads no clock; the caller passes the current time.
#[derive(Debug)]
struct Places {
    limit: usize,
    /// The connections that hold a place, each with the time at which it got it.
    holders: Vec<(Weak<Activity>, Instant)>,
    /// Maps each address to the number of its recent connections.
    recent: HashMap<IpAddr, u64>,
    /// Sum of `recent`.
    total: u64,
    halves_at: Instant,
}

impl Places {
    fn new(limit: usize, now: Instant) -> Self {
        Self {
            limit,
            holders: Vec::new(),
            recent: HashMap::new(),
            total: 0,
            halves_at: now + HALF_LIFE,
        }
    }

    /// Counts a new connection. Amortized O(1).
    fn count(&mut self, client: IpAddr, now: Instant) {
        if now >= self.halves_at {
            let halvings = 1.0 + (now - self.halves_at).div_duration_f64(HALF_LIFE);
            self.recent.retain(|_, count| {
                *count = count.unbounded_shr(halvings as u32);
                *count > 0
            });
            self.total = self.recent.values().sum();
            self.halves_at = now + HALF_LIFE;
        }
        *self.recent.entry(client).or_default() += 1;
        self.total += 1;
    }

    fn has_many_connections(&self) -> bool {
        self.total >= MIN_CONNECTIONS_PER_PLACE * self.limit as u64
    }

    /// Frees the places that are no longer held, and decides about a connection that needs one.
    fn admit(&mut self, client: IpAddr, now: Instant) -> Admission {
        self.holders.retain(|(holder, since)| {
            match holder.upgrade().map(|open| open.first_call()) {
                Some(FirstCall::Awaited) => now < *since + MAX_SILENCE,
                Some(FirstCall::Open) => now < *since + MAX_PLACE_TIME,
                Some(FirstCall::Ended) | None => false,
            }
        });
        let own = self.recent.get(&client).copied().unwrap_or(0);
        // A quiet address connects at most half as often as the average one.
        let is_quiet = 2 * own * self.recent.len() as u64 <= self.total;
        let limit = if is_quiet { 2 * self.limit } else { self.limit };
        if self.holders.len() < limit {
            Admission::FreePlace
        } else if own * MAX_PROXIES >= self.total {
            Admission::Respond
        } else {
            Admission::Close
        }
    }

    fn give(&mut self, connection: &Arc<Activity>, now: Instant) {
        self.holders.push((Arc::downgrade(connection), now));
    }
}

#[cfg(test)]
#[path = "overload_test.rs"]
mod tests;
