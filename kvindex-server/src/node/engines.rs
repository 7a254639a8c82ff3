//! Derives the subscriptions of registered workers, and decides when a node is cut off from a
//! shard.

use kvindex_core::replication::ShardLag;
use kvindex_ingest::Subscription;
use kvindex_ingest::internal::{with_hash_profile, with_registration};
use std::time::Duration;

use kvindex_state::RegisteredWorker;

/// A node counts as cut off from a shard if its replica was last confirmed to be current longer ago
/// than this. Long enough for several Raft elections.
pub(crate) const CUT_OFF_AFTER: Duration = Duration::from_secs(3);

/// Returns true if the node does not receive the shard's log.
pub(crate) fn is_cut_off(lag: ShardLag) -> bool {
    lag.age.is_none_or(|age| age > CUT_OFF_AFTER)
}

pub(super) fn subscriptions(known: &RegisteredWorker) -> impl Iterator<Item = Subscription> + '_ {
    let definition = &known.definition;
    definition.streams.iter().map(|source| {
        let mut subscription = Subscription::new(&definition.spec, &source.endpoint)
            .with_rank(source.dp_rank)
            .with_topic(&source.topic)
            .with_gap_policy(definition.gap_policy);
        subscription.replay_endpoint = source.replay_endpoint.clone();
        subscription.snapshot_endpoint = source.snapshot_endpoint.clone();
        subscription.block_size = definition.labelled_block_size();
        // Resolving cannot fail: the hash profile was validated when the worker was defined.
        let hash_profile = definition
            .hash_profile
            .as_ref()
            .and_then(|profile| profile.resolve(&definition.spec).ok());
        let subscription = with_hash_profile(subscription, hash_profile);
        with_registration(subscription, known.registration)
    })
}
