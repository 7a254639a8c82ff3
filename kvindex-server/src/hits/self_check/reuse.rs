//! Compares what queries match with what the engines reuse.
//!
//! For example, the engines have served 100,000 prompt tokens and reused 70,000, while routers have
//! queried 90,000. At most 10,000 of the reused tokens belong to requests without a query, so the
//! queries should have matched 60,000. Less than half of that is an alarm.
//!
//! The rule compares tokens instead of shares, because a router may query a prompt several times,
//! for example once for each candidate.

use kvindex_traffic::{QuerySums, STEP_MS, StepRing, TokenSums, Window, whole_percent as percent};

use crate::hits::HitFinding;
use crate::hits::advice::PROMPT_MISMATCH;

/// Shortest compared period: a minute. An engine counts a prompt some seconds after its query.
const MIN_STEPS: usize = (60_000 / STEP_MS) as usize;
/// The period grows until it has this many queries, so light traffic is checked too.
const MIN_QUERIES: u64 = 30;
/// Minimum share of the engines' prompt tokens that routers must have queried.
const MIN_COVERAGE: f64 = 0.5;
/// Minimum share of the queried traffic that the engines must have reused for an alarm.
const MIN_REUSED_SHARE: f64 = 0.2;
/// Minimum number of reused tokens for an alarm. A few short requests prove nothing.
const MIN_REUSED_TOKENS: u64 = 1_000;

/// Returns an alarm if the latest queries match far less than the engines reuse.
///
/// # Errors
/// Returns the reason, as a sentence, if the two cannot be compared.
pub(super) fn compare(
    queries: &StepRing<QuerySums>,
    engines: &StepRing<TokenSums>,
    window: Window,
) -> Result<Option<HitFinding>, &'static str> {
    let mut queried = QuerySums::default();
    let mut served = TokenSums::default();
    for (step, length) in window.steps().rev().zip(1..) {
        queried.merge(queries.get(step).copied().unwrap_or_default());
        served.merge(engines.get(step).copied().unwrap_or_default());
        if length >= MIN_STEPS && queried.queries >= MIN_QUERIES {
            return compare_sums(queried.tokens, served);
        }
    }
    Err("Routers have sent too few queries in the last 10 minutes.")
}

fn compare_sums(queried: TokenSums, served: TokenSums) -> Result<Option<HitFinding>, &'static str> {
    if served.prompt == 0 {
        return Err("The engines have counted no prompt tokens for the latest queries.");
    }
    let covered = queried.prompt.min(served.prompt);
    if (covered as f64) < MIN_COVERAGE * served.prompt as f64 {
        return Err("Queries cover less than half of the engines' prompt tokens.");
    }
    let expected = served.cached.saturating_sub(served.prompt - covered);
    let reuses_much =
        expected >= MIN_REUSED_TOKENS && expected as f64 >= MIN_REUSED_SHARE * covered as f64;
    if !reuses_much || queried.cached >= expected / 2 {
        return Ok(None);
    }
    Ok(Some(HitFinding {
        cause: PROMPT_MISMATCH,
        is_alarm: true,
        message: format!(
            "Queries match {} of their tokens, but the engines reuse {}.",
            percent(queried.hit_rate().unwrap_or(0.0)),
            percent(served.hit_rate().unwrap_or(0.0)),
        ),
        remedy: "Run `kvindex explain --request FILE` with a request that an engine has just served. If that \
                 matches, the router's query differs: compare its first token (BOS), chat template, salt, adapter, \
                 block size and candidates. Otherwise the index lacks events, and the command says why.",
    }))
}
