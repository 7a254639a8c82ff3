//! The matches of a sampled query at all streams of its model.

use foldhash::HashSet;
use kvindex_core::internal::{EngineRole, StreamRef};
use kvindex_core::{Filter, KvIndex, Query, QueryError, StreamId};

use super::history::{StreamKey, stream_key};

/// The match of every stream, including those that the query's filter excludes, because the hit
/// statistics compare the worker that the router chose with all others.
#[derive(Debug, Default)]
pub struct FleetMatches {
    pub(super) streams: Vec<FleetMatch>,
    /// The largest block size of the streams, in tokens.
    pub(super) block_size: u32,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct FleetMatch {
    pub(super) key: StreamKey,
    pub(super) tokens: usize,
    pub(super) is_decoder: bool,
}

impl FleetMatches {
    /// Measures the match lengths. Computes no further details, because the sampled request is
    /// waiting. O(tokens + streams).
    ///
    /// # Errors
    /// Returns an error if the query is invalid.
    pub fn find(index: &KvIndex, query: &Query<'_>) -> Result<Self, QueryError> {
        let key = |id: &StreamId| {
            stream_key(StreamRef {
                worker: &id.worker,
                dp_rank: id.dp_rank,
            })
        };
        let only_decoders = Filter::default().with_role(Some(EngineRole::Decode.name()));
        let no_prompt = Query::tokens(query.model, &[])
            .with_tenant(query.tenant)
            .with_top_k(0);
        let decoders = index.find(&no_prompt.with_filter(only_decoders))?.lengths;
        let decoders: HashSet<StreamKey> = decoders.iter().map(|(id, _)| key(id)).collect();

        let unfiltered = query
            .clone()
            .with_filter(Filter::default())
            .with_min_blocks(0);
        let lengths = index
            .find(&unfiltered.with_top_k(0).with_stamp_lengths(true))?
            .lengths;
        let mut matches = Self::default();
        for length in lengths.stamped().into_iter().flatten() {
            let key = key(length.id);
            matches.streams.push(FleetMatch {
                key,
                tokens: length.tokens,
                is_decoder: decoders.contains(&key),
            });
            matches.block_size = matches.block_size.max(length.block_size);
        }
        Ok(matches)
    }
}
