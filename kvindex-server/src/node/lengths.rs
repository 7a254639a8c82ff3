//! The matches of all streams in short form: streams with equal matches share one entry.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use hashbrown::HashMap;
use kvindex_core::StreamId;
use kvindex_core::internal::StreamRef;
use kvindex_core::query::{Doubts, Lengths, StampedLength};
use kvindex_core::state::StreamStamp;
use kvindex_proto::v1;

use super::TrustState;
use super::trust::{StreamHealth, api_doubts, api_trust_state};
use kvindex_state::Registry;

/// A stream's match. The default is that of a rank that has published nothing.
#[derive(Default)]
struct Length {
    tokens: usize,
    device_tokens: usize,
    block_size: u32,
    stamp: StreamStamp,
    doubts: Doubts,
}

/// What the streams of one entry have in common. The longest match sorts first.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct EntryKey {
    tokens: Reverse<usize>,
    device_tokens: Reverse<usize>,
    block_size: u32,
    state: u8,
    drained: bool,
    shows_evictions: bool,
    doubts: Doubts,
}

/// The entries of an answer, in the order of their first streams.
#[derive(Default)]
struct LengthEntries {
    all: Vec<(EntryKey, v1::MatchLength)>,
    positions: HashMap<EntryKey, usize>,
    /// The position of the previous stream's entry. The index lists equal matches together.
    previous: usize,
}

impl LengthEntries {
    fn get_or_add(&mut self, key: EntryKey, state: TrustState) -> &mut v1::MatchLength {
        if self
            .all
            .get(self.previous)
            .is_none_or(|entry| entry.0 != key)
        {
            self.previous = *self.positions.entry(key).or_insert(self.all.len());
        }
        if self.previous == self.all.len() {
            let entry = v1::MatchLength {
                matched_tokens: key.tokens.0 as u64,
                device_tokens: key.device_tokens.0 as u64,
                block_size: key.block_size,
                state: api_trust_state(state).into(),
                drained: key.drained,
                shows_evictions: key.shows_evictions,
                doubts: api_doubts(key.doubts),
                ..v1::MatchLength::default()
            };
            self.all.push((key, entry));
        }
        &mut self.all[self.previous].1
    }

    fn into_sorted(mut self) -> Vec<v1::MatchLength> {
        self.all.sort_by_cached_key(|(key, _)| *key);
        self.all.into_iter().map(|(_, entry)| entry).collect()
    }
}

/// Groups streams with equal matches. Returns the groups, longest match first, and each stream's
/// trust state; `None` if the lengths have no stamps. O(streams + groups × log groups).
///
/// The index learns of a rank with its first event, so the other ranks are added from the registry.
/// Otherwise a router would never send them a first request.
pub(super) fn group_lengths(
    lengths: &Lengths,
    min_blocks: usize,
    registry: &Registry,
    health: impl Fn(StreamRef<'_>) -> StreamHealth,
) -> Option<(Vec<v1::MatchLength>, Vec<TrustState>)> {
    let streams = lengths.stamped()?;
    // In a loop of their own, the cache misses of these lookups overlap.
    let addresses_of = |(id, _): (&StreamId, usize)| registry.addresses(&id.worker);
    let all_addresses: Vec<_> = lengths.iter().map(addresses_of).collect();

    let mut entries = LengthEntries::default();
    let mut states = Vec::with_capacity(all_addresses.len());
    let mut add = |stream: StreamRef<'_>, address: Option<&str>, length: Length| {
        let health = health(stream);
        let trust = health.trust(&length.stamp);
        let key = EntryKey {
            tokens: Reverse(length.tokens),
            device_tokens: Reverse(length.device_tokens),
            block_size: length.block_size,
            state: trust.state as u8,
            drained: health.drained,
            shows_evictions: trust.shows_evictions,
            doubts: length.doubts,
        };
        let entry = entries.get_or_add(key, trust.state);
        entry.worker_ids.push(stream.worker.as_str().to_owned());
        entry.addresses.push(address.unwrap_or_default().to_owned());
        entry.dp_ranks.push(stream.dp_rank.0);
        entry.generations.push(length.stamp.generation.0);
        states.push(trust.state);
    };

    let mut silent_ranks = BTreeMap::new();
    for (stream, addresses) in streams.zip(all_addresses) {
        let StampedLength {
            id,
            tokens,
            device_tokens,
            block_size,
            stamp,
            doubts,
            ..
        } = stream;
        let worker = &id.worker;
        let dp_rank = id.dp_rank;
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
    Some((entries.into_sorted(), states))
}
