//! Index queries for the scheduler: hashing a prompt, and reading the condition of a model's
//! streams.

use kvindex_core::ids::Generation;
use kvindex_core::internal::{PreparedQuery, PromptKeys, StreamRef};
use kvindex_core::query::NoMatch;
use kvindex_core::state::StreamStamp;
use kvindex_core::{Query, QueryError, StreamId, WorkerMatch};
use kvindex_proto::v1;

use super::{Node, TrustState};
use kvindex_hits::QueryContext;

/// Result of [`Node::hash_prompt`].
#[derive(Debug)]
pub(crate) struct HashedPrompt {
    pub(crate) keys: PromptKeys,
    /// False if the index has no block that a prompt with the query's LoRA adapter and block size
    /// could match.
    pub(crate) is_indexed: bool,
    /// The query's `top_k` best matches.
    pub(crate) best: Vec<WorkerMatch>,
    pub(crate) sample: Option<u32>,
}

/// The state of one stream, independent of any prompt.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamCondition {
    pub(crate) state: TrustState,
    pub(crate) is_connected: bool,
    pub(crate) has_missed_events: bool,
    /// See [`Trust::shows_evictions`](kvindex_ingest::Trust::shows_evictions).
    pub(crate) shows_evictions: bool,
    /// A counter that grows with each clear of the cache; 0 without missed events.
    pub(crate) clears: u64,
    pub(crate) generation: Generation,
    /// Tokens per block; 0 if the stream has announced none.
    pub(crate) block_size: u32,
}

impl Node {
    /// Hashes a prompt, and runs the other parts of a query that need its tokens.
    /// `usual_block_size` supplies the block size until the index learns it from a KV event.
    pub(crate) fn hash_prompt(
        &self,
        query: &Query<'_>,
        usual_block_size: impl FnOnce() -> u32,
        counted: Option<QueryContext>,
    ) -> Result<HashedPrompt, QueryError> {
        let index = self.state.index();
        let mut prepared = PreparedQuery::new(&index, query)?;
        self.prefix_recovery
            .offer(&index, query, || prepared.find(&index).lengths);
        let best = if query.top_k == Some(0) {
            Vec::new()
        } else {
            prepared.find(&index).workers
        };
        let no_match = prepared.no_match(&index);
        let mut sample = None;
        if let Some(context) = counted {
            if let Some(reason) = &no_match {
                self.metrics.record_no_match(reason);
            }
            sample = self.hits().count_query(query, &mut prepared, context);
        }
        Ok(HashedPrompt {
            keys: prepared.into_keys(usual_block_size),
            is_indexed: matches!(no_match, None | Some(NoMatch::ShortPrompt { .. })),
            best,
            sample,
        })
    }

    /// Returns the condition of each of a model's `streams`, in the same order. `position_of` maps
    /// a stream to its position in `streams`. O(streams).
    pub(crate) fn stream_conditions<'a>(
        &self,
        tenant: &str,
        model: &str,
        streams: impl ExactSizeIterator<Item = &'a StreamId>,
        position_of: impl Fn(&StreamId) -> Option<usize>,
    ) -> Vec<StreamCondition> {
        let mut stamps = vec![(StreamStamp::default(), 0); streams.len()];
        let no_prompt = Query::tokens(model, &[])
            .with_tenant(tenant)
            .with_top_k(0)
            .with_stamp_lengths(true);
        // An empty prompt is always valid.
        if let Ok(found) = self.state.index().find(&no_prompt) {
            for length in found.lengths.stamped().into_iter().flatten() {
                if let Some(position) = position_of(length.id) {
                    stamps[position] = (length.stamp, length.block_size);
                }
            }
        }
        let health_of = self.health_lookup();
        let condition = |(stream, (stamp, block_size)): (&StreamId, (StreamStamp, u32))| {
            let health = health_of.get(StreamRef {
                worker: &stream.worker,
                dp_rank: stream.dp_rank,
            });
            let trust = health.trust(&stamp);
            StreamCondition {
                state: trust.state,
                is_connected: health.is_connected(),
                has_missed_events: false,
                shows_evictions: trust.shows_evictions,
                clears: 0,
                generation: stamp.generation,
                block_size,
            }
        };
        let mut conditions: Vec<_> = streams.zip(stamps).map(condition).collect();
        drop(health_of);
        for missed in self
            .state
            .index()
            .internal()
            .streams_with_missed_events(tenant, model)
        {
            let stream = StreamId::new(missed.worker.id.clone(), missed.dp_rank);
            if let Some(position) = position_of(&stream) {
                conditions[position].has_missed_events = true;
                conditions[position].clears = missed.clears;
            }
        }
        conditions
    }

    /// Returns how current the index is, over all shards. Must be called before the index is
    /// queried.
    pub(crate) fn index_freshness(&self) -> v1::Freshness {
        let lags = self.lags.load();
        let mut entries_behind = 0;
        let ages = lags.iter().map(|lag| {
            entries_behind += lag.entries;
            lag.age
        });
        let oldest = ages.reduce(|one, other| Some(one?.max(other?))).flatten();
        v1::Freshness {
            age_ms: oldest.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
            entries_behind,
            ..v1::Freshness::default()
        }
    }
}
