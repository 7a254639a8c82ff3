//! Pulls: an engine fetches a prefix from a peer's host tier, instead of computing it.
//!
//! - `peers.rs` knows which engines may pull from each other, and which of them are connected.
//! - `price.rs` learns how long a pull takes, and `links.rs` how long it waits for other pulls.
//! - `outcomes.rs` follows each pull to its end, and `rests.rs` keeps failing engines out of further pulls.
//!
//! `choice/pulls.rs` puts a pull into the cost of a request. Decision 0074 has the reasons.

mod host_prefixes;
mod links;
mod outcomes;
mod peers;
mod price;
mod rests;

use std::time::Duration;

use crate::engine_set::{EngineId, EngineSet};
use crate::ledger::Ledger;
pub use host_prefixes::HostPrefixes;
use links::Links;
pub(crate) use outcomes::Observer;
use outcomes::OpenPulls;
pub use outcomes::{PullOutcome, PullReport};
use peers::Peers;
pub use peers::{Connection, ConnectionOutcome, PeerStatus, PeerTier};
use price::Price;
use rests::Rests;

#[derive(Debug, Default)]
pub(crate) struct Pulls {
    pub(crate) peers: Peers,
    pub(crate) price: Price,
    pub(crate) links: Links,
    pub(crate) rests: Rests,
    open: OpenPulls,
}

impl Pulls {
    /// Returns those of `holders` that a request may name as sources. Its prefixes were looked up at `matched_at`.
    pub(crate) fn readable(
        &self,
        now: Duration,
        holders: &EngineSet,
        matched_at: Duration,
    ) -> EngineSet {
        let unreadable = self
            .rests
            .resting_sources(now)
            .chain(self.peers.emptied_after(matched_at));
        let mut readable = holders.intersection(self.peers.sources());
        unreadable.for_each(|engine| readable.remove(engine));
        readable
    }

    /// Returns the engines from which `puller` may pull, or `None` if it may not pull.
    pub(crate) fn reach_of(&self, now: Duration, puller: EngineId) -> Option<&EngineSet> {
        if self.rests.is_puller_resting(now, puller) {
            return None;
        }
        self.peers.connected_to(puller)
    }

    /// Returns the connections to open now.
    ///
    /// A resting source gets none. It may be frozen, and the request that names it would succeed all the same.
    pub(crate) fn take_connections(&mut self, now: Duration, ledger: &Ledger) -> Vec<Connection> {
        let resting = EngineSet::from_iter(self.rests.resting_sources(now));
        let healthy = self.peers.sources().difference(&resting);
        self.peers.begin_round(now, ledger, &healthy)
    }

    /// Forgets all that an engine loses when it restarts or leaves.
    pub(crate) fn restart_engine(&mut self, now: Duration, engine: EngineId) {
        self.peers.restart(now, engine);
        self.rests.forget(engine);
        self.open.forget_counter(engine);
    }
}
