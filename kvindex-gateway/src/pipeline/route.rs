//! Chooses the engines and their ranks for a prompt, by its matches and their load.

use kvindex_client::v1::{self, TrustState};
use std::cmp::Reverse;
use std::sync::Arc;

use super::matching::MatchedPrompt;
use crate::choose::{Choice, choose, weighted_tokens};
use crate::fleet::{Backend, EngineRank};
use crate::refusal::Refusal;

/// The engines for one request.
#[derive(Debug)]
pub(crate) struct Route {
    /// The engine that computes the prompt.
    pub(crate) prefill: RouteTarget,
    /// The engine that decodes, if it is another one.
    pub(crate) decode: Option<RouteTarget>,
    /// The longest match of any engine, in tokens.
    pub(crate) best_match: u64,
    /// Why the prompt goes to its engine, as one word (docs/routing.md).
    pub(crate) reason: &'static str,
}

/// A chosen engine.
#[derive(Debug)]
pub(crate) struct RouteTarget {
    pub(crate) engine: Arc<Backend>,
    /// The value of the rank header; `None` if the engine has one rank, or may choose.
    pub(crate) rank: Option<u32>,
    /// Tokens of the prompt that it has cached, matched or estimated.
    pub(crate) cached: u64,
    /// Prompt tokens in its queue at the time of the choice.
    pub(crate) queued: u64,
    pub(super) row: Option<v1::WorkerMatch>,
}

/// What speaks for one rank of an engine, in tokens.
#[derive(Debug, Clone, Copy)]
pub(super) struct RankMatch<'a> {
    pub(super) engine: &'a Arc<Backend>,
    /// `None` if the engine has one rank.
    pub(super) header: Option<u32>,
    pub(super) row: Option<v1::StreamLength<'a>>,
    /// By the index, and beyond that by affinity.
    pub(super) matched: u64,
    pub(super) estimated: u64,
    /// Counts in the choice, but is not cached.
    pub(super) preference: u64,
}

impl RankMatch<'_> {
    /// Returns true for this address and rank. A request without the header may have gone to any rank.
    pub(super) fn is_at(&self, address: &str, header: Option<u32>) -> bool {
        self.engine.address.authority == address && (header.is_none() || header == self.header)
    }

    fn cached(&self) -> u64 {
        self.matched + self.estimated
    }

    fn benefit(&self) -> u64 {
        self.cached() + self.preference
    }
}

impl Route {
    pub(super) fn targets(&self) -> impl Iterator<Item = &RouteTarget> {
        [&self.prefill].into_iter().chain(&self.decode)
    }

    /// Returns the engine that sends the response.
    pub(crate) fn responder(&self) -> &RouteTarget {
        self.decode.as_ref().unwrap_or(&self.prefill)
    }
}

impl MatchedPrompt {
    /// Returns each rank of an engine with its match. An engine without known ranks counts as one.
    pub(super) fn rows<'a>(
        &'a self,
        engine: &'a Backend,
    ) -> impl Iterator<Item = (Option<&'a EngineRank>, Option<v1::StreamLength<'a>>)> {
        let ranks = engine.ranks.iter().map(Some).chain(engine.ranks.is_empty().then_some(None));
        ranks.map(|rank| {
            let worker = rank.map_or(&engine.worker, |rank| &rank.worker);
            (rank, self.lengths.get(worker, rank.map(|rank| rank.dp_rank)))
        })
    }

    /// Returns the engines with the lowest cost. O(ranks).
    pub(crate) fn choose(&self, engines: &[Arc<Backend>]) -> Result<Route, Refusal> {
        let ranks = self.best_ranks(engines);
        let candidates = Vec::from_iter(ranks.iter().map(|rank| rank.engine.candidate(rank.benefit())));
        let Choice { prefill, decode } = choose(self.tokens, &candidates)
            .ok_or_else(|| Refusal::no_endpoints("none of the engines for this request can decode"))?;
        let target = |i: usize| RouteTarget {
            engine: Arc::clone(ranks[i].engine),
            rank: ranks[i].header.filter(|_| ranks[i].benefit() > 0),
            cached: ranks[i].cached(),
            queued: candidates[i].queued,
            row: ranks[i].row.map(|row| row.to_match()),
        };
        let best_match = ranks.iter().map(RankMatch::cached).max().unwrap_or(0);
        let reason = match ranks[prefill] {
            chosen if chosen.cached() < best_match => "best_match_busy",
            RankMatch { estimated: 1.., .. } => "same_conversation",
            RankMatch { matched: 1.., .. } => "best_match",
            RankMatch { preference: 1.., .. } => "conversation_hash",
            _ => "least_loaded",
        };
        Ok(Route { prefill: target(prefill), decode: decode.map(target), best_match, reason })
    }

    /// Returns the rank with the lowest cost of each engine.
    fn best_ranks<'a>(&'a self, engines: &'a [Arc<Backend>]) -> Vec<RankMatch<'a>> {
        let mut ranks = Vec::with_capacity(engines.len());
        for engine in engines {
            ranks.extend(self.rows(engine).map(|(rank, row)| RankMatch {
                engine,
                header: rank.filter(|_| engine.has_ranks()).map(|rank| rank.header),
                row,
                matched: row.map_or(0, |row| {
                    weighted_tokens(
                        row.length.matched_tokens,
                        row.length.trust_state() == TrustState::Suspect,
                    )
                }),
                estimated: 0,
                preference: 0,
            }));
        }
        if let Some(affinity) = &self.affinity {
            affinity.apply(&mut ranks, self.tokens);
        }
        let cost = |rank: &&RankMatch<'_>| {
            let load = rank.header.map_or(0, |header| rank.engine.state.rank_cost(header));
            (load + self.tokens.saturating_sub(rank.benefit()), Reverse(rank.benefit()))
        };
        let by_engine = ranks.chunk_by(|one, other| Arc::ptr_eq(one.engine, other.engine));
        by_engine.filter_map(|ranks| ranks.iter().min_by_key(cost).copied()).collect()
    }
}
