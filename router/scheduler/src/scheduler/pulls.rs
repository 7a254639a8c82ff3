//! The scheduler methods for *pulls*, in which an engine fetches a cached prefix from the host tier
//! (KV cache in CPU memory) of another engine, the *source*.

use std::time::Duration;

use super::Scheduler;
use crate::engine_set::{EngineId, EngineSet};
use crate::estimate::duration;
use crate::pulls::{Connection, ConnectionOutcome, PeerStatus, PeerTier, PullReport};
use crate::request::RequestId;

impl Scheduler {
    /// Sets the group of peers with which an engine may exchange prefixes. With `None`, it neither
    /// pulls nor is a source.
    ///
    /// An engine that changes its group loses its connections. If only its address has changed, set
    /// `None` and then the tier again, so that its connections are reopened. The call does nothing
    /// for an engine that was removed.
    ///
    /// O(log engines) if the group stays the same.
    ///
    /// ```
    /// # use kvindex_scheduler::*;
    /// # use std::{sync::Arc, time::Duration};
    /// # let now = Duration::ZERO;
    /// # let mut scheduler = Scheduler::default();
    /// let drained = scheduler.add_engine(now);
    /// let other = scheduler.add_engine(now);
    /// for engine in [drained, other] {
    ///     scheduler.set_peer_tier(now, engine, Some(PeerTier::new("equal weights")));
    /// }
    /// scheduler.set_sources(&[drained, other].into_iter().collect::<EngineSet>());
    /// for connection in scheduler.take_connections(now) {
    ///     // Send a request of one token to `connection.from`, which names `connection.to` as its source.
    ///     scheduler.record_connection(now, connection, ConnectionOutcome::Opened);
    /// }
    ///
    /// // The drained engine is no candidate, but its host tier has 8,000 tokens of the prompt.
    /// let offer = Offer {
    ///     host_prefixes: [(drained, 8000)].into_iter().collect(),
    ///     ..Offer::new(Arc::new([Candidate::new(other)].into_iter().collect()))
    /// };
    /// let _ = scheduler.submit(now, RequestId(1), Request::matched(8200), offer)?;
    /// let plan = Plan::serve(other).with_pull(Pull { source: drained, tokens: 8000 });
    /// assert_eq!(scheduler.placement(RequestId(1)), Some(Placement::new(plan)));
    /// # Ok::<(), NoEngine>(())
    /// ```
    pub fn set_peer_tier(&mut self, now: Duration, engine: EngineId, tier: Option<PeerTier>) {
        if self.ledger.is_present(engine) {
            self.pulls.peers.set_tier(now, engine, tier);
        }
    }

    /// Sets the engines whose host tiers may be read now. This also applies to the requests that
    /// wait already. By default there are none.
    ///
    /// Include engines that are drained or terminating, because they still hand over their
    /// prefixes. Leave out those that sleep, stall or may be down: a pull waits for seconds for
    /// such a source.
    pub fn set_sources(&mut self, engines: &EngineSet) {
        self.pulls.peers.set_sources(engines);
    }

    /// Returns the connections to open now. Call it about once a second, and report each with
    /// [`record_connection`](Self::record_connection). Pulls are planned only between connected
    /// engines.
    ///
    /// A connection is opened by sending a one-token request to one of its engines. Each engine
    /// gets at most one such request at a time and four each second, and at most 256 are in flight
    /// in total. Both engines are [sources](Self::set_sources) that are not in cooldown after a bad
    /// pull, and the engine that gets the request is available and not marked as unwanted. Do not
    /// announce these requests: the scheduler expects them in the engine's metrics.
    ///
    /// O(engines with a peer tier).
    #[must_use = "each connection is returned once, and then only after a minute without a report"]
    pub fn take_connections(&mut self, now: Duration) -> Vec<Connection> {
        self.pulls.take_connections(now, &self.ledger)
    }

    /// Records the outcome of a connection attempt. After a failure, the engine's attempts back off
    /// for 1 to 60 s.
    ///
    /// The call does nothing if one of the engines has restarted or left since the attempt began.
    pub fn record_connection(
        &mut self,
        now: Duration,
        connection: Connection,
        outcome: ConnectionOutcome,
    ) {
        self.pulls.peers.record_connection(now, connection, outcome);
    }

    /// Records the `cached_tokens` that the [first](crate::Plan::first) engine of a request
    /// reported. They show whether the pull arrived, and whether the request's context was evicted.
    /// Call it before [`finish`](Self::finish).
    ///
    /// [`EngineScrape::pulled_tokens`](crate::EngineScrape::pulled_tokens) takes precedence over
    /// this report.
    pub fn record_cached_tokens(&mut self, now: Duration, id: RequestId, tokens: u32) {
        if let Some(placement) = self.placement(id) {
            let puller = *placement.plan.first();
            self.pulls.record_claim(now, (puller, id), tokens);
            self.admission.record_cached_tokens(id, tokens);
        }
    }

    /// Returns the pulls that have ended since the last call, at most the last 4,096.
    ///
    /// Each pull that this scheduler has planned gets one report: when the puller's metrics have
    /// shown its tokens, or else when its request ends.
    #[must_use = "the reports are returned only once"]
    pub fn take_pull_reports(&mut self) -> Vec<PullReport> {
        self.pulls.take_reports()
    }

    /// Returns an engine's connections and its cooldown, or `None` if it has no peer tier.
    #[must_use]
    pub fn peer_status(&self, now: Duration, engine: EngineId) -> Option<PeerStatus> {
        let peers = &self.pulls.peers;
        let connected = peers.connected_to(engine)?;
        Some(PeerStatus {
            peers: peers.mesh_members(engine).len() - 1,
            connected: connected.len(),
            cooldown: self.pulls.cooldowns.source_cooldown(now, engine),
            host_fill: peers.host_fill(engine),
        })
    }

    /// Returns the time that a pull of this many tokens is expected to take, if no other pull is
    /// ahead of it.
    #[must_use]
    pub fn pull_time(&self, tokens: u32) -> Duration {
        duration(self.pulls.price.seconds(tokens))
    }
}
