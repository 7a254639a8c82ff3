//! Selects the engine for a request. A pure function, so that it can be read, tested and simulated on its own.
//!
//! An engine computes prompts one after the other, so the time to first token depends on the prompt tokens to compute
//! before it: those already queued, and the uncached part of this prompt. That sum is the engine's cost; the lowest
//! cost wins.

use std::cmp::Reverse;

/// Cost of one request in its decode phase, in prompt tokens: it slows each step of all others a little. The cost of
/// transferring a prompt does not depend on its source.
pub const DECODE_COST: u64 = 256;

/// The part of a request that an engine handles.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum EngineRole {
    /// All of it.
    #[default]
    Aggregate,
    /// Computing the prompt.
    Prefill,
    /// Generating the response.
    Decode,
}

/// An engine that can serve the request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Candidate {
    /// The engine's role.
    pub role: EngineRole,
    /// The engine's prefill-decode group. Engines without one form a group, too.
    pub group: Option<String>,
    /// Length of the prompt's cached prefix in tokens, weighted by [`weighted_tokens`].
    pub cached: u64,
    /// Prompt tokens sent to the engine and not yet computed.
    pub queued: u64,
    /// Requests in progress.
    pub running: u64,
}

/// The requests at an engine that other routers have sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct OtherLoad {
    /// Estimate of their prompt tokens to compute.
    pub queued: u64,
    /// Their number.
    pub running: u64,
}

impl OtherLoad {
    /// Derives the load from an engine's numbers of `waiting` and `running` requests, of which this router sent `own`.
    /// Engines do not report lengths, so a waiting request counts as `mean_tokens`.
    #[must_use]
    pub fn new(waiting: u64, running: u64, own: u64, mean_tokens: u64) -> Self {
        let all = waiting + running;
        let others = all.saturating_sub(own);
        Self { queued: waiting * mean_tokens * others / all.max(1), running: others }
    }
}

/// Returns the moving average of the tokens that a request has to compute, after a request with `tokens`.
#[must_use]
pub fn next_mean_tokens(mean: u64, tokens: u64) -> u64 {
    if mean == 0 { tokens } else { (mean * 31 + tokens) / 32 }
}

/// The selected engines, as positions in the list of candidates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Choice {
    /// The engine that computes the prompt.
    pub prefill: usize,
    /// The engine of the same group that decodes, if it is another one.
    pub decode: Option<usize>,
}

/// Returns the weight of a match in tokens: all of it if the match can only be too short, half if it may be too long.
#[must_use]
pub fn weighted_tokens(matched_tokens: u64, is_suspect: bool) -> u64 {
    if is_suspect { matched_tokens / 2 } else { matched_tokens }
}

/// Returns the choice with the lowest cost for a prompt of `prompt_tokens` tokens, or `None` if no engine can decode.
/// A decode engine computes the prompt itself if its group has no prefill engine. Among equal costs the first candidate
/// wins: pass the least recently chosen engine first, or all cold prompts go to one engine. O(candidates × groups).
#[must_use]
pub fn choose(prompt_tokens: u64, candidates: &[Candidate]) -> Option<Choice> {
    let with_role = |role| (0..candidates.len()).filter(move |i| candidates[*i].role == role);
    let mut choices: Vec<Choice> =
        with_role(EngineRole::Aggregate).map(|prefill| Choice { prefill, decode: None }).collect();
    let mut groups = Vec::new();
    for candidate in candidates.iter().filter(|candidate| candidate.role != EngineRole::Aggregate) {
        if !groups.contains(&&candidate.group) {
            groups.push(&candidate.group);
        }
    }
    let prefill_cost = |i: usize| candidates[i].queued + prompt_tokens.saturating_sub(candidates[i].cached);
    for group in groups {
        let members = |role| with_role(role).filter(|i| candidates[*i].group == *group);
        let Some(prefill) = members(EngineRole::Prefill).min_by_key(|i| prefill_cost(*i)) else {
            choices.extend(members(EngineRole::Decode).map(|prefill| Choice { prefill, decode: None }));
            continue;
        };
        // A cached prefix need not be transferred; it decides between equally busy engines.
        let decode = members(EngineRole::Decode)
            .min_by_key(|i| (candidates[*i].running, Reverse(candidates[*i].cached)));
        choices.extend(decode.map(|_| Choice { prefill, decode }));
    }
    let cost = |choice: &Choice| {
        prefill_cost(choice.prefill)
            + candidates[choice.decode.unwrap_or(choice.prefill)].running * DECODE_COST
    };
    choices.into_iter().min_by_key(cost)
}

#[cfg(test)]
mod tests {
    use super::EngineRole::{Decode, Prefill};
    use super::*;

    fn engine(cached: u64, queued: u64) -> Candidate {
        Candidate { cached, queued, ..Candidate::default() }
    }

    fn part(role: EngineRole, group: &str, cached: u64) -> Candidate {
        Candidate { role, group: Some(group.into()), ..engine(cached, 0) }
    }

    fn whole(prefill: usize) -> Option<Choice> {
        Some(Choice { prefill, decode: None })
    }

    fn pair(prefill: usize, decode: usize) -> Option<Choice> {
        Some(Choice { prefill, decode: Some(decode) })
    }

    #[test]
    fn cached_tokens_are_weighed_against_queued_tokens() {
        assert_eq!(choose(1000, &[engine(0, 0), engine(800, 0)]), whole(1));
        assert_eq!(choose(1000, &[engine(0, 0), engine(800, 700)]), whole(1));
        assert_eq!(choose(1000, &[engine(0, 0), engine(800, 900)]), whole(0));
        assert_eq!(choose(1000, &[engine(0, 0), engine(0, 0)]), whole(0), "the first if equal");
        assert_eq!(choose(1000, &[]), None);
    }

    #[test]
    fn a_suspect_prefix_counts_half() {
        let suspect = engine(weighted_tokens(900, true), 0);
        assert_eq!(choose(1000, &[suspect.clone(), engine(weighted_tokens(500, false), 0)]), whole(1));
        assert_eq!(choose(1000, &[suspect, engine(weighted_tokens(400, false), 0)]), whole(0));
    }

    #[test]
    fn prefill_and_decode_engines_come_from_the_same_group() {
        let mut two = [
            part(Prefill, "one", 0),
            part(Decode, "one", 0),
            part(Prefill, "two", 640),
            part(Decode, "two", 0),
            part(Decode, "two", 640),
        ];
        assert_eq!(choose(1000, &two), pair(2, 4));
        assert_eq!(choose(1000, &two[..1]), None, "there is no decode engine");
        assert_eq!(choose(1000, &two[3..]), whole(1), "there is no prefill engine");
        let cold = [
            part(Prefill, "two", 0),
            part(Prefill, "one", 0),
            part(Decode, "one", 0),
            part(Decode, "two", 0),
        ];
        assert_eq!(choose(1000, &cold), pair(0, 3), "the first of equal pairs, not the lowest name");
        // Three requests in decode cost more than the cached prefix saves.
        (two[3].running, two[4].running) = (3, 3);
        assert_eq!(choose(1000, &two), pair(0, 1));
    }

    #[test]
    fn own_requests_are_not_counted_twice() {
        assert_eq!(OtherLoad::new(6, 2, 9, 100), OtherLoad::default());
        assert_eq!(OtherLoad::new(6, 2, 4, 100), OtherLoad { queued: 300, running: 4 });
    }
}
