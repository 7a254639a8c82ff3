//! Pulls: an engine fetches a prefix from a peer's host tier, instead of computing it.
//!
//! A pull never changes a completion, and never fails a request. An engine pulls only from one with
//! the same *pull key*, which covers tenant, model, weights and KV format. An engine has no key
//! unless a label or a commit identifies its weights, and its key is invalid after a restart until
//! the node has queried the engine again. Requests with an adapter never pull, and no client or
//! caller can name a source.
//!
//! This guarantee has two limits. The operator must change the label or the commit with the
//! weights. Behind a picker, an engine's error during a pull is retried only if the picker's proxy
//! retries.
//!
//! - `peers.rs` knows which engines may pull from each other, and which of them are connected.
//! - `price.rs` learns how long a pull takes, and `links.rs` how long it waits for other pulls.
//! - `outcomes.rs` follows each pull to its end, and `cooldowns.rs` keeps failing engines out of
//!   further pulls.
//!
//! `choice/pulls.rs` puts a pull into the cost of a request.
//!
//! A pull is priced before the choice. Its gain is that a request need not wait behind a long
//! prefill at the engine that has its prefix. A pull that is added after the choice never moves a
//! request, so it would miss that gain. Hot prefixes are not copied ahead, and new engines are not
//! warmed: a pull at the time of need leaves little to gain, and copies take space in the host
//! tiers.
//!
//! The time of a pull is learnt. A configured link speed would not cover the lookup, the source's
//! steps or the misses, and would go out of date. A model has one price, so a source behind a
//! slower link raises it a little, and gets a cooldown only if its pulls lose seconds.

mod cooldowns;
mod host_prefixes;
mod links;
mod outcomes;
mod peers;
mod price;

use std::time::Duration;

use crate::engine_set::{EngineId, EngineSet};
use crate::ledger::Ledger;
use cooldowns::Cooldowns;
pub use host_prefixes::HostPrefixes;
use links::Links;
pub(crate) use outcomes::Observer;
use outcomes::OpenPulls;
pub use outcomes::{PullOutcome, PullReport};
use peers::Peers;
pub use peers::{Connection, ConnectionOutcome, PeerStatus, PeerTier};
use price::Price;

#[derive(Debug, Default)]
pub(crate) struct Pulls {
    pub(crate) peers: Peers,
    pub(crate) price: Price,
    pub(crate) links: Links,
    pub(crate) cooldowns: Cooldowns,
    open: OpenPulls,
}

impl Pulls {
    /// Returns the largest expected loss, in seconds, that is acceptable for a trial pull of
    /// `tokens`. A *trial* is planned although it seems slower than computing, in order to measure
    /// how long pulls take.
    pub(crate) fn trial_budget(&self, tokens: u32) -> f64 {
        if self.open.is_empty() {
            self.price.trial_budget() + self.price.benefit_of_doubt(tokens)
        } else {
            self.price.trial_budget()
        }
    }

    /// Returns those `holders` (engines that cache a prefix of the prompt) that a request may pull
    /// from. `matched_at` is when their prefixes were looked up in the index.
    pub(crate) fn readable(
        &self,
        now: Duration,
        holders: &EngineSet,
        matched_at: Duration,
    ) -> EngineSet {
        if now > matched_at + peers::RESTART_RETENTION {
            return EngineSet::default();
        }
        let unreadable = self
            .cooldowns
            .sources_in_cooldown(now)
            .chain(self.peers.emptied_after(matched_at));
        let mut readable = holders.intersection(self.peers.sources());
        unreadable.for_each(|engine| readable.remove(engine));
        readable
    }

    /// Returns the engines from which `puller` may pull, or `None` if it may not pull.
    pub(crate) fn reachable_sources(&self, now: Duration, puller: EngineId) -> Option<&EngineSet> {
        if self.cooldowns.is_puller_in_cooldown(now, puller) {
            return None;
        }
        self.peers.connected_to(puller)
    }

    /// Returns the connections between engines that the caller should open now, to enable later
    /// pulls.
    ///
    /// Sources in cooldown are skipped. They may be frozen, and the request that opens a connection
    /// would report success even then.
    pub(crate) fn take_connections(&mut self, now: Duration, ledger: &Ledger) -> Vec<Connection> {
        let in_cooldown: EngineSet = self.cooldowns.sources_in_cooldown(now).collect();
        let healthy = self.peers.sources().difference(&in_cooldown);
        self.peers.begin_round(now, ledger, &healthy)
    }

    /// Clears the state that an engine loses when it restarts or leaves.
    pub(crate) fn restart_engine(&mut self, now: Duration, engine: EngineId) {
        self.peers.restart(now, engine);
        self.cooldowns.forget(engine);
        self.open.forget_counter(engine);
    }
}
