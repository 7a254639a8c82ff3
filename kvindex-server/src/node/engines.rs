//! The subscriptions that registered workers need, and the state of each stream for its trust stamp.

use kvindex_core::replication::ShardLag;
use kvindex_ingest::internal::{hash_check_of, with_hash_profile, with_registration};
use kvindex_ingest::{StreamStatus, Subscription, SyncPhase};
use std::time::Duration;

use super::delays::{Delay, MAX_DELAY};
use super::registry::RegisteredWorker;
use super::trust::StreamHealth;

/// A node counts as cut off from a shard if its last confirmed state is older than this. Several elections fit in.
pub(crate) const CUT_OFF_AFTER: Duration = Duration::from_secs(3);

/// Returns true if the node does not receive the shard's log.
pub(crate) fn is_cut_off(lag: ShardLag) -> bool {
    lag.age.is_none_or(|age| age > CUT_OFF_AFTER)
}

pub(super) fn health_of(status: StreamStatus) -> StreamHealth {
    let lag = status.behind.unwrap_or_default();
    StreamHealth {
        connected: status.connected,
        generation_confirmed: status.phase != SyncPhase::Unverified,
        behind: status.phase == SyncPhase::CatchingUp || status.behind.is_some(),
        lag_ms: lag.as_millis() as u64,
        delay: (lag > MAX_DELAY).then_some(Delay::Ingest),
        push_gap: None,
        binds: status.binds,
        multiple_publishers: status.publishers > 1,
        warnings: status.warnings,
        hash_check: hash_check_of(&status),
        halted: status.halted,
        cut_off: false,
        diverged: false,
        lacks_descriptors: false,
        unsupported_engine: false,
        drained: false,
    }
}

pub(super) fn subscriptions(known: &RegisteredWorker) -> impl Iterator<Item = Subscription> + '_ {
    let definition = &known.definition;
    definition.streams.iter().map(|source| {
        let mut subscription = Subscription::new(&definition.spec, &source.endpoint)
            .with_rank(source.dp_rank)
            .with_topic(&source.topic)
            .with_gap_policy(definition.gap_policy);
        subscription.replay_endpoint = source.replay_endpoint.clone();
        subscription.block_size = definition.labelled_block_size();
        // Always valid here: checked when the worker was defined.
        let hash_profile = definition
            .hash_profile
            .as_ref()
            .and_then(|profile| profile.resolve(&definition.spec).ok());
        let subscription = with_hash_profile(subscription, hash_profile);
        with_registration(subscription, known.registration)
    })
}
