//! Selects the engine for a request. A pure function, so that it can be read and tested on its own.
//!
//! An engine computes prompts one after the other, so the time to first token depends on the prompt tokens to compute
//! before it: those already queued, and the uncached part of this prompt. That sum is the engine's cost; the lowest
//! cost wins. Only requests sent by this router are counted as queued.

/// Cost of one request in its decode phase, in prompt tokens: it slows each step of all others a little. The cost of
/// transferring a prompt does not depend on its source.
pub const DECODE_COST: u64 = 256;

/// An engine that can serve the request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Candidate {
    /// The engine's worker id.
    pub worker: String,
    /// `prefill`, `decode` or `aggregate`; empty means `aggregate`.
    pub role: String,
    /// The engine's prefill-decode group.
    pub group: Option<String>,
    /// Length of the prompt's cached prefix in tokens, weighted by [`weighted_tokens`].
    pub cached: u64,
    /// Prompt tokens sent to the engine and not yet computed.
    pub queued: u64,
    /// Requests in progress.
    pub running: u64,
}

/// The selected engine or pair of engines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Choice {
    /// One engine handles the whole request.
    Single(String),
    /// One engine computes the prompt and another one of the same group decodes.
    Pair {
        /// Worker id of the prefill engine.
        prefill: String,
        /// Worker id of the decode engine.
        decode: String,
    },
}

/// Returns the weight of a match in tokens: all of it if the match can only be too short, half if it may be too long.
#[must_use]
pub fn weighted_tokens(matched_tokens: u64, is_suspect: bool) -> u64 {
    if is_suspect { matched_tokens / 2 } else { matched_tokens }
}

/// Returns the choice with the lowest cost for a prompt of `prompt_tokens` tokens, or `None` if no engine can serve it.
/// Among equal costs the first candidate wins: pass the least recently chosen engine first, or all cold prompts go to
/// one engine.
#[must_use]
pub fn choose(prompt_tokens: u64, candidates: &[Candidate]) -> Option<Choice> {
    let cost = |candidate: &Candidate| candidate.queued + prompt_tokens.saturating_sub(candidate.cached);
    let single =
        candidates.iter().filter(|candidate| candidate.role == "aggregate" || candidate.role.is_empty());
    // Decoding requests slow down prefill on the same engine.
    let single = single.map(|candidate| {
        let cost = cost(candidate) + candidate.running * DECODE_COST;
        (cost, Choice::Single(candidate.worker.clone()))
    });
    // Groups, in the order of their first engines.
    let mut groups: Vec<(&str, Vec<&Candidate>)> = Vec::new();
    for candidate in candidates {
        let Some(group) = candidate.group.as_deref() else { continue };
        match groups.iter_mut().find(|(name, _)| *name == group) {
            Some((_, members)) => members.push(candidate),
            None => groups.push((group, vec![candidate])),
        }
    }
    let pairs = groups.into_iter().filter_map(|(_, group)| {
        let prefill = group.iter().filter(|c| c.role == "prefill").min_by_key(|c| cost(c))?;
        // A cached prefix need not be transferred; it decides between equally busy engines.
        let decode = group.iter().filter(|c| c.role == "decode");
        let decode = decode.min_by_key(|c| (c.running, std::cmp::Reverse(c.cached)))?;
        let pair = Choice::Pair { prefill: prefill.worker.clone(), decode: decode.worker.clone() };
        Some((cost(prefill) + decode.running * DECODE_COST, pair))
    });
    single.chain(pairs).min_by_key(|(cost, _)| *cost).map(|(_, choice)| choice)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn engine(worker: &str, cached: u64, queued: u64) -> Candidate {
        Candidate { worker: worker.into(), cached, queued, ..Candidate::default() }
    }

    fn part(worker: &str, role: &str, group: &str, cached: u64) -> Candidate {
        Candidate { role: role.into(), group: Some(group.into()), ..engine(worker, cached, 0) }
    }

    fn whole(worker: &str) -> Option<Choice> {
        Some(Choice::Single(worker.into()))
    }

    #[test]
    fn cached_tokens_are_weighed_against_queued_tokens() {
        assert_eq!(choose(1000, &[engine("a", 0, 0), engine("b", 800, 0)]), whole("b"));
        assert_eq!(choose(1000, &[engine("a", 0, 0), engine("b", 800, 700)]), whole("b"));
        assert_eq!(choose(1000, &[engine("a", 0, 0), engine("b", 800, 900)]), whole("a"));
        assert_eq!(choose(1000, &[engine("a", 0, 0), engine("b", 0, 0)]), whole("a"), "the first if equal");
        assert_eq!(choose(1000, &[]), None);
    }

    #[test]
    fn a_suspect_prefix_counts_half() {
        let suspect = engine("a", weighted_tokens(900, true), 0);
        assert_eq!(choose(1000, &[suspect.clone(), engine("b", weighted_tokens(500, false), 0)]), whole("b"));
        assert_eq!(choose(1000, &[suspect, engine("b", weighted_tokens(400, false), 0)]), whole("a"));
    }

    #[test]
    fn prefill_and_decode_engines_come_from_the_same_group() {
        let two = [
            part("p1", "prefill", "one", 0),
            part("d1", "decode", "one", 0),
            part("p2", "prefill", "two", 640),
            part("d2", "decode", "two", 0),
            part("d3", "decode", "two", 640),
        ];
        let pair = Choice::Pair { prefill: "p2".into(), decode: "d3".into() };
        assert_eq!(choose(1000, &two), Some(pair));
        assert_eq!(choose(1000, &two[..1]), None, "there is no decode engine");
        let cold = [part("p2", "prefill", "two", 0), part("p1", "prefill", "one", 0)];
        let decode = [part("d1", "decode", "one", 0), part("d2", "decode", "two", 0)];
        let pair = Choice::Pair { prefill: "p2".into(), decode: "d2".into() };
        assert_eq!(
            choose(1000, &[cold, decode].concat()),
            Some(pair),
            "the first of equal pairs, not the lowest name"
        );
        // Three requests in decode cost more than the cached prefix saves.
        let mut busy = two;
        for engine in busy.iter_mut().skip(3) {
            engine.running = 3;
        }
        let pair = Choice::Pair { prefill: "p1".into(), decode: "d1".into() };
        assert_eq!(choose(1000, &busy), Some(pair));
    }
}
