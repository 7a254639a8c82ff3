//! Rules that narrow the candidates, among them the other policies. The cost chooses among the rest.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::fleet::Fleet;
use crate::request::{Candidate, RequestId, Role};

/// Number of prompts from which the borders of the buckets are computed.
const RECENT_PROMPTS: usize = 256;
/// A group is skipped if it has this many times the tokens in flight that the least loaded one would have.
const MAX_IMBALANCE: u64 = 2;

/// Removes the decode engines whose group has no prefill engine, unless no other engine can decode.
pub(crate) fn keep_complete_groups(candidates: &mut Vec<Candidate>) {
    let prefills = candidates.iter().filter(|it| it.role == Role::Prefill);
    let groups = BTreeSet::from_iter(prefills.map(|it| it.group.clone()));
    let is_usable = |it: &Candidate| it.role != Role::Decode || groups.contains(&it.group);
    if candidates
        .iter()
        .any(|it| it.role != Role::Prefill && is_usable(it))
    {
        candidates.retain(is_usable);
    }
}

/// Keeps one engine that can decode, and one prefill engine of its group. The request's id is the random number.
pub(crate) fn keep_random(id: RequestId, candidates: &mut Vec<Candidate>) {
    let draw = |candidate: &&Candidate| xxh3_64_with_seed(&id.0.to_le_bytes(), candidate.engine.0);
    let Some(decode) = candidates
        .iter()
        .filter(|it| it.role != Role::Prefill)
        .max_by_key(draw)
    else {
        return;
    };
    let prefill = candidates
        .iter()
        .filter(|it| it.role == Role::Prefill && it.group == decode.group)
        .max_by_key(draw);
    *candidates = prefill.into_iter().chain([decode]).cloned().collect();
}

/// The lengths of the last prompts. The buckets' borders divide their tokens equally among the groups.
#[derive(Debug, Default)]
pub(crate) struct LengthBuckets(VecDeque<u32>);

impl LengthBuckets {
    /// Keeps the group for a prompt of this length.
    pub(crate) fn keep_group(
        &mut self,
        fleet: &Fleet,
        tokens: u32,
        candidates: &mut Vec<Candidate>,
    ) {
        self.0.push_front(tokens);
        self.0.truncate(RECENT_PROMPTS);
        let usable = BTreeSet::from_iter(
            candidates
                .iter()
                .filter(|it| it.role != Role::Prefill)
                .map(|it| &it.group),
        );
        let mut loads = BTreeMap::<_, u64>::new();
        for candidate in candidates
            .iter()
            .filter(|candidate| usable.contains(&candidate.group))
        {
            *loads.entry(candidate.group.clone()).or_default() +=
                fleet.engine(candidate.engine).running_tokens;
        }
        let own = loads.iter().nth(self.bucket(tokens, loads.len()));
        let Some((own, least)) = own.zip(loads.iter().min_by_key(|(_, load)| **load)) else {
            return;
        };
        let (group, _) = if *own.1 > MAX_IMBALANCE * (least.1 + u64::from(tokens)) {
            least
        } else {
            own
        };
        candidates.retain(|candidate| candidate.group == *group);
    }

    fn bucket(&self, tokens: u32, buckets: usize) -> usize {
        let sum_below = |limit: u64| {
            self.0
                .iter()
                .map(|it| u64::from(*it))
                .filter(|it| *it < limit)
                .sum::<u64>()
        };
        let middle = sum_below(tokens.into()).midpoint(sum_below(u64::from(tokens) + 1));
        (middle * buckets as u64 / sum_below(u64::MAX).max(1)) as usize
    }
}
