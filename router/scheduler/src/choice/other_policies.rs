//! The policies other than `Policy::Cost`. Each excludes engines from a request's candidates (its
//! `Offer`), and the cheapest remaining engine is chosen.

use std::collections::VecDeque;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::usable::Usable;
use crate::candidates::Candidates;
use crate::engine_set::{EngineId, EngineSet};
use crate::error::NoEngine;
use crate::ledger::Ledger;
use crate::policy::Policy;
use crate::queue::Pending;

/// Number of recent prompts used to compute the boundaries of the length buckets.
const RECENT_PROMPTS: usize = 256;
/// Maximum ratio of tokens in flight between the P/D group of a prompt's length bucket and the
/// least loaded group, with the prompt added to the latter. Above this ratio, the prompt goes to
/// the least loaded group.
const MAX_IMBALANCE: f64 = 2.0;

#[derive(Debug, Default)]
pub(crate) struct OtherPolicies {
    /// Lengths of recent prompts. The bucket boundaries divide their tokens equally among the
    /// groups.
    lengths: VecDeque<u32>,
}

impl OtherPolicies {
    /// Excludes the engines that the request's policy does not choose. O(candidates).
    pub(crate) fn narrow(
        &mut self,
        ledger: &Ledger,
        pending: &mut Pending,
    ) -> Result<(), NoEngine> {
        let Pending {
            id, request, offer, ..
        } = pending;
        let usable = || Usable::new(offer, ledger.available(), request.always_split);
        let candidates = &offer.candidates;
        let kept = match request.policy {
            Policy::Cost => return Ok(()),
            // The request id is the source of randomness.
            Policy::Random => lowest_route(candidates, &usable()?, |engine| {
                xxh3_64_with_seed(&id.0.to_le_bytes(), engine.0.into())
            }),
            Policy::RoundRobin => lowest_route(candidates, &usable()?, |engine| {
                ledger.engine(engine).last_chosen
            }),
            Policy::LengthBuckets => self.group_for(ledger, request.tokens, candidates, &usable()?),
        };
        offer.excluded = offer
            .excluded
            .union(&candidates.engines().difference(&kept));
        Ok(())
    }

    /// Returns the group for a prompt of this length.
    fn group_for(
        &mut self,
        ledger: &Ledger,
        tokens: u32,
        candidates: &Candidates,
        usable: &Usable,
    ) -> EngineSet {
        self.lengths.push_front(tokens);
        self.lengths.truncate(RECENT_PROMPTS);
        let responding = usable.responding();
        let can_respond =
            |group: &&Vec<EngineId>| group.iter().any(|engine| responding.contains(*engine));
        let groups: Vec<_> = candidates.groups.iter().filter(can_respond).collect();
        let load_of = |group: &[EngineId]| -> f64 {
            let present = group.iter().filter(|engine| ledger.exists(**engine));
            present
                .map(|engine| ledger.engine(*engine).attended_tokens())
                .sum()
        };
        let own = groups[self.bucket(tokens, groups.len())];
        let least_loaded = groups
            .iter()
            .min_by(|one, other| load_of(one).total_cmp(&load_of(other)));
        let group = match least_loaded {
            Some(least) if load_of(own) > MAX_IMBALANCE * (load_of(least) + f64::from(tokens)) => {
                least
            }
            _ => own,
        };
        group.iter().copied().collect()
    }

    fn bucket(&self, tokens: u32, buckets: usize) -> usize {
        let sum_below = |limit: u64| -> u64 {
            let lengths = self.lengths.iter().copied().map(u64::from);
            lengths.filter(|length| *length < limit).sum()
        };
        let middle = sum_below(tokens.into()).midpoint(sum_below(u64::from(tokens) + 1));
        let bucket = middle * buckets as u64 / sum_below(u64::MAX).max(1);
        (bucket as usize).min(buckets - 1)
    }
}

/// Returns the engine with the lowest `key` among those that can generate a response, and the
/// prefill engine with the lowest `key` that may pair with it, if there is one.
fn lowest_route(
    candidates: &Candidates,
    usable: &Usable,
    key: impl Fn(EngineId) -> u64,
) -> EngineSet {
    let Some(responder) = usable.responding().iter().min_by_key(|engine| key(*engine)) else {
        return EngineSet::default();
    };
    let prefill = candidates
        .partners(responder)
        .filter(|engine| usable.prefill.contains(*engine))
        .min_by_key(|engine| key(*engine));
    prefill.into_iter().chain([responder]).collect()
}
