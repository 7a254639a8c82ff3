//! The matches of all streams (engine ranks) in short form: streams with equal matches share one
//! entry.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use kvindex_core::internal::StreamRef;
use kvindex_core::query::StampedLength;
use kvindex_proto::v1;

use super::TrustState;
use super::trust::{StreamHealth, api_trust_state};

/// Groups streams with equal matches. Returns the groups, longest match first, and each stream's
/// trust state (how reliable its match is). O(streams × log groups).
pub(super) fn group_lengths<'a>(
    streams: impl Iterator<Item = StampedLength<'a>>,
    health: impl Fn(StreamRef<'_>) -> StreamHealth,
) -> (Vec<v1::MatchLength>, Vec<TrustState>) {
    let mut entries = BTreeMap::new();
    let mut states = Vec::new();
    for StampedLength {
        id,
        tokens,
        device_tokens,
        block_size,
        stamp,
        ..
    } in streams
    {
        let health = health(StreamRef {
            worker: &id.worker,
            dp_rank: id.dp_rank,
        });
        let state = health.trust(&stamp).state;
        let drained = health.drained;
        let key = (
            Reverse((tokens, device_tokens)),
            block_size,
            state as u8,
            drained,
        );
        let entry = entries.entry(key).or_insert_with(|| v1::MatchLength {
            matched_tokens: tokens as u64,
            device_tokens: device_tokens as u64,
            block_size,
            state: api_trust_state(state).into(),
            drained,
            ..v1::MatchLength::default()
        });
        entry.worker_ids.push(id.worker.as_str().to_owned());
        entry.dp_ranks.push(id.dp_rank.0);
        entry.generations.push(stamp.generation.0);
        states.push(state);
    }
    (entries.into_values().collect(), states)
}
