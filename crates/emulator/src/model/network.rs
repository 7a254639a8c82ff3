//! The links and connections over which simulated engines pull KV blocks from each other's host
//! tiers (their caches in CPU memory).
//!
//! The limits and timeouts are those of vLLM 0.36, in `vllm/v1/kv_offload/tiering/p2p`. The times
//! of a handshake, a lookup and a transfer are assumptions: none was measured on real links.

use foldhash::HashMap;

use super::EngineModel;
use super::host::{PullEnd, PullOrder, PullResult};

/// Seconds from the first request to pull from an engine (the *source*) until the connection to it
/// can be used.
const HANDSHAKE_S: f64 = 0.1;
/// Seconds for a source to report which blocks it caches. The transfer also waits for the pulling
/// engine's next step.
const LOOKUP_S: f64 = 0.01;
/// Fixed latency of each transfer in seconds, which does not occupy the links.
const TRANSFER_START_S: f64 = 0.02;
/// Timeouts after which the engine gives up and computes the prompt. A lookup timeout also closes
/// the connection.
const LOOKUP_TIMEOUT_S: f64 = 8.0;
const TRANSFER_TIMEOUT_S: f64 = 10.0;
/// Maximum connections per engine, inbound and outbound combined.
const MAX_PEERS: usize = 128;
/// Number of connections at which an engine closes those that were idle for `IDLE_TIMEOUT_S`.
const CROWDED_PEERS: usize = MAX_PEERS - 8;
const IDLE_TIMEOUT_S: f64 = 300.0;

/// The network between the engines of a fleet, which are numbered from 0.
///
/// Each engine has one link in each direction, and a link carries one transfer at a time.
pub struct PeerNetwork {
    token_s: f64,
    ports: Vec<Port>,
    /// Open connections. Both engines can use a connection, regardless of which one opened it.
    connections: HashMap<Pair, Connection>,
}

/// The state of an engine's network interface. The `*_until` fields are simulated times.
#[derive(Clone, Copy, Default)]
struct Port {
    receives_until: f64,
    sends_until: f64,
    frozen_until: f64,
    has_left: bool,
    peers: usize,
}

/// Two engines, the lower number first.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Pair([usize; 2]);

impl Pair {
    fn new(one: usize, other: usize) -> Self {
        Self([one.min(other), one.max(other)])
    }
}

#[derive(Clone, Copy)]
struct Connection {
    ready_at: f64,
    used_at: f64,
    /// The time at which the oldest unanswered lookup times out; infinite if there is none.
    fails_at: f64,
}

impl PeerNetwork {
    /// Creates a network without connections. A link takes `token_s` seconds for the KV of one
    /// token.
    #[must_use]
    pub fn new(engines: usize, token_s: f64) -> Self {
        Self {
            token_s,
            ports: vec![Port::default(); engines],
            connections: HashMap::default(),
        }
    }

    /// Opens a connection if there is none. Call it when a request that names a source reaches an
    /// engine.
    pub fn connect(&mut self, now: f64, engine: usize, source: usize) {
        let pair = Pair::new(engine, source);
        self.close_expired(now, pair);
        let refuses = |end: &usize| {
            let port = self.ports[*end];
            port.has_left || port.peers >= MAX_PEERS
        };
        if self.connections.contains_key(&pair) || pair.0.iter().any(refuses) {
            return;
        }
        let connection = Connection {
            ready_at: now.max(self.ports[source].frozen_until) + HANDSHAKE_S,
            used_at: now,
            fails_at: f64::INFINITY,
        };
        self.connections.insert(pair, connection);
        for end in pair.0 {
            self.ports[end].peers += 1;
        }
    }

    /// Makes an engine unresponsive to its peers until the given time. Its connections stay open,
    /// and it still serves its own requests.
    pub fn freeze(&mut self, engine: usize, until: f64) {
        self.ports[engine].frozen_until = until;
    }

    /// Closes an engine's connections permanently. Pulls from it then miss immediately.
    pub fn remove(&mut self, engine: usize) {
        self.ports[engine].has_left = true;
        self.close_if(|pair, _| pair.0.contains(&engine));
    }

    /// Starts the pulls that an engine has asked for. Call it after each call that changes that
    /// engine.
    pub fn start_pulls(&mut self, now: f64, engines: &mut [EngineModel], engine: usize) {
        for order in engines[engine].take_pull_orders() {
            let end = self.pull(now, engines, engine, &order);
            engines[engine].begin_pull(order, end);
        }
    }

    /// Queues a transfer of `tokens` tokens on the links of two engines. Returns its end time.
    pub fn transfer(&mut self, now: f64, source: usize, engine: usize, tokens: u64) -> f64 {
        self.transfer_until(now, [source, engine], tokens, f64::INFINITY)
    }

    /// Like `transfer`, but frees the links at `deadline`, even if the transfer would end later.
    fn transfer_until(
        &mut self,
        now: f64,
        [source, engine]: [usize; 2],
        tokens: u64,
        deadline: f64,
    ) -> f64 {
        let free_at = self.ports[source]
            .sends_until
            .max(self.ports[engine].receives_until);
        let starts_at = free_at.max(now);
        let sent_at = starts_at + tokens as f64 * self.token_s;
        if starts_at < deadline {
            self.ports[source].sends_until = sent_at.min(deadline);
            self.ports[engine].receives_until = sent_at.min(deadline);
        }
        sent_at + TRANSFER_START_S
    }

    fn pull(
        &mut self,
        now: f64,
        engines: &[EngineModel],
        engine: usize,
        order: &PullOrder,
    ) -> PullEnd {
        let missed_at = |at| PullEnd {
            at,
            result: PullResult::Missed,
        };
        let connection = self.connections.get_mut(&Pair::new(engine, order.source));
        let is_usable = |connection: &&mut Connection| {
            (connection.ready_at..connection.fails_at).contains(&now)
        };
        let Some(connection) = connection.filter(is_usable) else {
            return missed_at(now);
        };
        connection.used_at = now;
        let answered_at = now.max(self.ports[order.source].frozen_until) + LOOKUP_S;
        let deadline = connection.fails_at.min(now + LOOKUP_TIMEOUT_S);
        if answered_at > deadline {
            connection.fails_at = deadline;
            return missed_at(deadline);
        }
        let blocks = engines[order.source].host_prefix(&order.blocks);
        if blocks <= order.own_blocks {
            return missed_at(answered_at);
        }
        let starts_at = answered_at.max(engines[engine].step_ends_at(now));
        let deadline = starts_at + TRANSFER_TIMEOUT_S;
        let tokens = (blocks - order.own_blocks) as u64 * engines[engine].spec.block_tokens;
        let ends_at = self.transfer_until(starts_at, [order.source, engine], tokens, deadline);
        if ends_at > deadline {
            return PullEnd {
                at: deadline,
                result: PullResult::TimedOut,
            };
        }
        let transfer_s = ends_at - starts_at;
        PullEnd {
            at: ends_at,
            result: PullResult::Arrived { blocks, transfer_s },
        }
    }

    /// Closes those connections of the two engines that have failed, or reached their idle timeout,
    /// by `now`.
    fn close_expired(&mut self, now: f64, pair: Pair) {
        let connection = self.connections.get(&pair);
        if connection.is_some_and(|connection| connection.fails_at <= now) {
            self.close_if(|other, _| other == pair);
        }
        for end in pair.0 {
            if self.ports[end].peers >= CROWDED_PEERS {
                self.close_if(|other, connection| {
                    other.0.contains(&end) && now - connection.used_at >= IDLE_TIMEOUT_S
                });
            }
        }
    }

    fn close_if(&mut self, should_close: impl Fn(Pair, Connection) -> bool) {
        let closed = self
            .connections
            .extract_if(|pair, connection| should_close(*pair, *connection));
        for end in closed.flat_map(|(pair, _)| pair.0) {
            self.ports[end].peers -= 1;
        }
    }
}

#[cfg(test)]
#[path = "network_test.rs"]
mod tests;
