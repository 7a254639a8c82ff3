//! Looks up what only this node knows about a stream: its connection, and the node's own faults.

use parking_lot::RwLockReadGuard;

use kvindex_core::WorkerMatch;
use kvindex_core::internal::StreamRef;
use kvindex_ingest::TrustReason;
use kvindex_ingest::internal::{EventSource, NodeConditions};

use super::engines::is_cut_off;
use super::trust::StreamHealth;
use super::{Node, Trust};
use kvindex_state::Registry;

/// The function inside a [`HealthLookup`].
pub(super) trait HealthFn: Fn(StreamRef<'_>, &Registry) -> StreamHealth {}

impl<F: Fn(StreamRef<'_>, &Registry) -> StreamHealth> HealthFn for F {}

/// The health of all streams at one moment. Holds the registry's read lock, so its user must not
/// take that again.
pub(super) struct HealthLookup<'a, F> {
    health: F,
    pub(super) registry: RwLockReadGuard<'a, Registry>,
}

/// What a node adds to a match of the index.
pub(super) struct MatchTrust {
    pub(super) trust: Trust,
    pub(super) drained: bool,
    /// The rank's address, if it differs from the worker's.
    pub(super) rank_address: Option<String>,
}

impl<F: HealthFn> HealthLookup<'_, F> {
    pub(super) fn get(&self, stream: StreamRef<'_>) -> StreamHealth {
        (self.health)(stream, &self.registry)
    }

    /// Returns the trust of a match, for `Match` and `Explain` alike. Also corrects its rank: the
    /// index lists a worker without events as rank 0, which the worker may not have.
    pub(super) fn add_trust(&self, matched: &mut WorkerMatch) -> MatchTrust {
        if matched.stream.applied.is_none() {
            matched.dp_rank = self.registry.defined_rank(StreamRef::from(&*matched));
        }
        let stream = StreamRef::from(&*matched);
        let health = self.get(stream);
        let mut trust = health.trust(&matched.stream);
        if trust.reason == Some(TrustReason::NothingAnnounced) && !self.registry.has_source(stream)
        {
            trust.reason = Some(TrustReason::NoEventStream);
        }
        MatchTrust {
            trust,
            drained: health.drained,
            rank_address: self.registry.rank_address(stream),
        }
    }
}

impl Node {
    /// Returns a lookup of the streams' health. A stream without a source (an endpoint to subscribe
    /// to) receives pushed events. A stream that has a source but no subscription counts as
    /// disconnected.
    pub(super) fn health_lookup(&self) -> HealthLookup<'_, impl HealthFn> {
        let was_frozen = self.freezes.is_recovering();
        let late = Some(self.lags.load()).filter(|lags| lags.iter().any(is_cut_off));
        let differing = Some(self.lags.load()).filter(|lags| !lags.all_agree());
        let delays = self.delays.lookup(self.state.index().shard_count());
        let unsupported = self.reports().unsupported();
        let unreachable = self.reports().unreachable();
        let has_unseen_tier = self.unseen_tiers.lookup();
        let statuses = self.streams.lookup();
        let registry = self.state.registry();
        let over_budget = self.stream_budget.over_budget(&registry);
        let health = move |stream: StreamRef<'_>, registry: &Registry| {
            let lacks_descriptors = over_budget
                .as_ref()
                .is_some_and(|streams| streams.contains(&stream));
            let source = match statuses(stream) {
                Some(status) => EventSource::Followed(status),
                None if registry.has_source(stream) => EventSource::NotFollowed,
                None => EventSource::Pushed,
            };
            let push_gap = match source {
                EventSource::Pushed => self.delays.push_gap(stream),
                EventSource::Followed(_) | EventSource::NotFollowed => None,
            };
            let cut_off = was_frozen
                || late
                    .as_ref()
                    .and_then(|lags| lags.for_worker(stream.worker))
                    .is_some_and(is_cut_off);
            let diverged = differing
                .as_ref()
                .is_some_and(|lags| !lags.agrees_on(stream.worker));
            let unsupported_engine = unsupported
                .as_ref()
                .is_some_and(|workers| workers.contains(stream.worker));
            let conditions = NodeConditions {
                delay: delays(stream),
                cut_off,
                diverged,
                lacks_descriptors,
                unsupported_engine,
                has_unseen_tier: has_unseen_tier(stream.worker),
                unreachable_for: unreachable
                    .as_ref()
                    .and_then(|workers| Some(workers.get(stream.worker)?.elapsed())),
                ..NodeConditions::default()
            };
            StreamHealth {
                source,
                conditions,
                push_gap,
                drained: registry.is_drained(stream.worker),
            }
        };
        HealthLookup { health, registry }
    }
}
