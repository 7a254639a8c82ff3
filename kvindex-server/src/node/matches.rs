//! The matches that the scheduler needs: one for each stream, by tier.

use hashbrown::HashMap;
use kvindex_core::ids::StreamRef;
use kvindex_core::query::{NoMatch, StampedLength};
use kvindex_core::sharded::PreparedQuery;
use kvindex_core::{Query, QueryError, StreamId, Tier, WorkerMatch};
use kvindex_scheduler::{Cached, EngineId};

use super::Node;
use super::trust::{Trust, TrustState};
use crate::hits::QueryContext;

/// The match of one stream. Lengths are in tokens.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EngineMatch {
    pub(crate) cached: Cached,
    /// Without the tier `external`.
    pub(crate) local: u32,
    pub(crate) block_size: u32,
    pub(crate) state: TrustState,
}

/// Result of [`Node::match_engines`].
#[derive(Debug, Default)]
pub(crate) struct EngineMatches {
    pub(crate) prompt_tokens: usize,
    pub(crate) engines: HashMap<EngineId, EngineMatch>,
    /// The query's `top_k` rows.
    pub(crate) best: Vec<WorkerMatch>,
    /// The prompt's sequence hashes, and their tokens per block.
    pub(crate) hashes: Vec<u64>,
    pub(crate) block_size: u32,
    pub(crate) no_match: Option<NoMatch>,
    pub(crate) sample: Option<u32>,
}

pub(crate) fn engine_id(stream: &StreamId) -> EngineId {
    EngineId::new(stream.worker.as_str(), stream.dp_rank.0)
}

impl Node {
    /// Matches a query that has [`Query::stamp_lengths`]. Before any event, its blocks have `block_size` tokens.
    pub(crate) fn match_engines(
        &self,
        query: &Query<'_>,
        block_size: u32,
        counted: Option<QueryContext>,
    ) -> Result<EngineMatches, QueryError> {
        let index = self.index.load();
        let mut prepared = PreparedQuery::new(&index, query)?;
        let found = prepared.find(&index);
        let mut engines = HashMap::with_capacity(found.lengths.iter().count());
        let health = self.health_lookup();
        for StampedLength {
            id,
            tokens,
            device_tokens,
            block_size,
            stamp,
            ..
        } in found.lengths.stamped().into_iter().flatten()
        {
            let Trust { state, .. } = Trust::evaluate(
                &stamp,
                health(StreamRef {
                    worker: &id.worker,
                    dp_rank: id.dp_rank,
                }),
            );
            let cached = Cached {
                all: tokens as u32,
                ..Cached::on_device(device_tokens as u32)
            };
            engines.insert(
                engine_id(id),
                EngineMatch {
                    cached,
                    local: cached.device,
                    block_size,
                    state,
                },
            );
        }
        drop(health);
        // Only longer matches than this can have blocks on a slower tier.
        let tiered = engines
            .values()
            .filter(|it| it.cached.all > it.cached.device);
        if let Some(shortest) = tiered.map(|it| it.cached.device as usize).min() {
            let longer = |tier| {
                found
                    .lengths
                    .up_to(tier)
                    .filter(move |(_, tokens)| *tokens > shortest)
            };
            for (id, tokens) in longer(&Tier::Host) {
                engines
                    .entry(engine_id(id))
                    .and_modify(|it| it.cached.host = tokens as u32);
            }
            for (id, tokens) in longer(&Tier::Disk) {
                engines
                    .entry(engine_id(id))
                    .and_modify(|it| it.local = tokens as u32);
            }
        }
        let longest = engines.values().map(|it| it.cached.all).max().unwrap_or(0);
        let no_match = if longest == 0 {
            prepared.no_match(&index)
        } else {
            None
        };
        let sample = counted.and_then(|context| {
            self.metrics.record_answer(
                found.prompt_tokens as u64,
                longest.into(),
                engines.values().map(|it| it.state),
            );
            no_match
                .iter()
                .for_each(|reason| self.metrics.record_no_match(reason));
            self.hits().count_query(query, &mut prepared, context)
        });
        let (block_size, hashes) = prepared.into_hashes(block_size);
        let hashes = hashes.into_iter().map(|hash| hash.0).collect();
        Ok(EngineMatches {
            prompt_tokens: found.prompt_tokens,
            engines,
            best: found.workers,
            hashes,
            block_size,
            no_match,
            sample,
        })
    }
}
