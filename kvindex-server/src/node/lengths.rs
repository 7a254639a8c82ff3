//! The matches of all streams in short form: streams with equal matches share one entry.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use kvindex_core::internal::StreamRef;
use kvindex_core::query::{Doubts, StampedLength};
use kvindex_core::state::StreamStamp;
use kvindex_proto::v1;

use super::TrustState;
use super::registry::Registry;
use super::trust::{StreamHealth, api_doubts, api_trust_state};

/// A stream's match. The default is that of a rank that has published nothing.
#[derive(Default)]
struct Length {
    tokens: usize,
    device_tokens: usize,
    block_size: u32,
    stamp: StreamStamp,
    doubts: Doubts,
}

/// Groups streams with equal matches. Returns the groups, longest match first, and each stream's
/// trust state. O(streams × log groups).
///
/// The index learns of a rank with its first event, so the other ranks are added from the registry.
/// Otherwise a router would never send them a first request.
pub(super) fn group_lengths<'a>(
    streams: impl Iterator<Item = StampedLength<'a>>,
    min_blocks: usize,
    registry: &Registry,
    health: impl Fn(StreamRef<'_>) -> StreamHealth,
) -> (Vec<v1::MatchLength>, Vec<TrustState>) {
    let mut entries = BTreeMap::new();
    let mut states = Vec::new();
    let mut add = |stream: StreamRef<'_>, address: Option<&str>, length: Length| {
        let health = health(stream);
        let trust = health.trust(&length.stamp);
        let state = trust.state;
        let key = (
            Reverse((length.tokens, length.device_tokens)),
            length.block_size,
            state as u8,
            health.drained,
            trust.shows_evictions,
            length.doubts,
        );
        let entry = entries.entry(key).or_insert_with(|| v1::MatchLength {
            matched_tokens: length.tokens as u64,
            device_tokens: length.device_tokens as u64,
            block_size: length.block_size,
            state: api_trust_state(state).into(),
            drained: health.drained,
            shows_evictions: trust.shows_evictions,
            doubts: api_doubts(length.doubts),
            ..v1::MatchLength::default()
        });
        entry.worker_ids.push(stream.worker.as_str().to_owned());
        entry.addresses.push(address.unwrap_or_default().to_owned());
        entry.dp_ranks.push(stream.dp_rank.0);
        entry.generations.push(length.stamp.generation.0);
        states.push(state);
    };

    let mut silent_ranks = BTreeMap::new();
    for StampedLength {
        id,
        tokens,
        device_tokens,
        block_size,
        stamp,
        doubts,
        ..
    } in streams
    {
        let worker = &id.worker;
        let dp_rank = id.dp_rank;
        let addresses = registry.addresses(worker);
        if let Some(addresses) = addresses
            && !addresses.ranks.is_empty()
            && min_blocks == 0
        {
            let all_ranks = || addresses.ranks.keys().copied().collect::<BTreeSet<_>>();
            let is_defined = silent_ranks
                .entry(worker)
                .or_insert_with(all_ranks)
                .remove(&dp_rank);
            // The index lists a worker without events as rank 0, which this worker may not have.
            if !is_defined && stamp.applied.is_none() {
                continue;
            }
        }
        let address = addresses.and_then(|addresses| addresses.get(dp_rank));
        let length = Length {
            tokens,
            device_tokens,
            block_size,
            stamp,
            doubts,
        };
        add(StreamRef { worker, dp_rank }, address, length);
    }
    for (worker, ranks) in silent_ranks {
        for dp_rank in ranks {
            let address = registry
                .addresses(worker)
                .and_then(|addresses| addresses.get(dp_rank));
            add(StreamRef { worker, dp_rank }, address, Length::default());
        }
    }
    (entries.into_values().collect(), states)
}
