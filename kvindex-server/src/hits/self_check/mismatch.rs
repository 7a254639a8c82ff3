//! Decides `prompt_mismatch` from the checks of all nodes: do engines store the queried prompts?
//!
//! A prompt is also missing if the router refused its request, answered it from a cache, or sent it
//! to an engine whose events do not arrive. So missing prompts count only if engines stored other
//! blocks instead. For example, routers have queried 100,000 tokens, of which 40,000 are in missing
//! prompts:
//!
//! ```text
//! engines with events have served   60,000   The stored prompts explain that. The others were not
//!                                            served there, and do not count.
//!                                  100,000   40,000 tokens belong to no stored prompt. So engines
//!                                            got the missing ones in another form.
//! ```
//!
//! Without the engines' token counters, the two cases look alike, unless nearly all are missing.

use kvindex_traffic::{TimeStep, Window};

use super::prompt_checks::CheckSums;
use super::{EngineEvidence, EngineWork, RouterEvidence};
use crate::hits::HitFinding;
use crate::hits::advice::PROMPT_MISMATCH;

/// A *period* is the shortest run of at least this many time steps that has this many results.
const MIN_STEPS: usize = 4;
const MIN_SAMPLES: u32 = 30;
/// Share of missing prompts above which one period raises the alarm.
const ALARM_SHARE: f64 = 0.5;
/// Share from which two periods in a row raise the warning.
const WARNING_SHARE: f64 = 0.1;
/// Share that raises the alarm if the engines have no token counters, or some queries are unknown.
const CLEAR_SHARE: f64 = 0.9;
/// A router may query a prompt this often for one request, for example once for each candidate.
const MAX_QUERIES_PER_REQUEST: f64 = 8.0;

const TOO_FEW: &str = "Fewer than 30 sampled queries have a result. A prompt that no engine stores has one after 75 s.";
const NOT_SERVED: &str =
    "Engines with current events have not served the queried prompts. See `kvindex workers`.";

/// The checks and the engines' work in consecutive time steps.
#[derive(Debug, Default)]
struct Period {
    checks: CheckSums,
    work: EngineWork,
}

/// The results of a period that count.
#[derive(Debug, Clone, Copy)]
struct Tally {
    stored: u32,
    missing: u32,
    /// Whether the missing prompts are known to have reached an engine.
    is_certain: bool,
}

impl Tally {
    fn samples(self) -> u32 {
        self.stored + self.missing
    }

    fn share(self) -> f64 {
        f64::from(self.missing) / f64::from(self.samples().max(1))
    }
}

/// Returns a finding if engines store other blocks than routers query.
///
/// # Errors
/// Returns the reason, as a sentence, if the prompts could not be checked.
pub(super) fn judge(
    routers: &RouterEvidence,
    engines: &EngineEvidence,
    window: Window,
) -> Result<Option<HitFinding>, &'static str> {
    // A stored prompt has its result before a missing one, so a step counts only once it is complete.
    let is_complete = |step: &TimeStep| {
        routers
            .checks
            .get(*step)
            .is_none_or(|sums| sums.waiting == 0)
    };
    let complete: Vec<_> = window.steps().take_while(is_complete).collect();
    let mut newest_first = complete.into_iter().rev();
    let latest = Period::next(&mut newest_first, routers, engines).ok_or(TOO_FEW)?;
    let tally = latest.tally(routers, engines);
    if tally.samples() < MIN_SAMPLES {
        return Err(NOT_SERVED);
    }
    let is_alarm = tally.is_certain && tally.share() > ALARM_SHARE;
    let lasts = Period::next(&mut newest_first, routers, engines)
        .is_some_and(|earlier| earlier.tally(routers, engines).share() >= WARNING_SHARE);
    if !is_alarm && (tally.share() < WARNING_SHARE || !lasts) {
        return Ok(None);
    }
    let token = latest
        .checks
        .positions
        .sorted()
        .first()
        .map_or(0, |(token, _)| *token);
    Ok(Some(finding(tally, token, is_alarm)))
}

impl Period {
    /// Takes the steps of one period; `None` if all of them have too few results.
    fn next(
        steps: &mut impl Iterator<Item = TimeStep>,
        routers: &RouterEvidence,
        engines: &EngineEvidence,
    ) -> Option<Self> {
        let mut period = Self::default();
        for (step, length) in steps.zip(1..) {
            if let Some(checks) = routers.checks.get(step) {
                period.checks.merge(checks);
            }
            period
                .work
                .merge(engines.work.get(step).copied().unwrap_or_default());
            let checks = &period.checks;
            if length >= MIN_STEPS
                && checks.stored + checks.mismatched + checks.missing >= MIN_SAMPLES
            {
                return Some(period);
            }
        }
        None
    }

    fn tally(&self, routers: &RouterEvidence, engines: &EngineEvidence) -> Tally {
        let checks = &self.checks;
        let reported = Tally {
            stored: checks.stored,
            missing: checks.mismatched,
            is_certain: true,
        };
        let all = Tally {
            missing: checks.mismatched + checks.missing,
            ..reported
        };
        if engines.has_counters {
            // Uncounted queries look like unexplained work too.
            let is_clear = !routers.is_incomplete || all.share() >= CLEAR_SHARE;
            return if is_clear && self.has_unexplained_work() {
                all
            } else {
                reported
            };
        }
        let unreliable = self.work.unreliable_streams;
        if all.share() >= CLEAR_SHARE && unreliable <= 0.5 {
            all
        } else if unreliable > 0.0 || checks.missing < checks.mismatched {
            reported
        } else {
            Tally {
                is_certain: false,
                ..all
            }
        }
    }

    /// Returns true if the engines have served enough other tokens to be the missing prompts.
    fn has_unexplained_work(&self) -> bool {
        let missing = self.checks.missing_tokens;
        let served = self.work.indexed_tokens as f64;
        let unexplained = served - (self.checks.queried_tokens - missing);
        let expected = missing.min(served.max(missing / MAX_QUERIES_PER_REQUEST));
        2.0 * unexplained >= expected
    }
}

fn finding(tally: Tally, token: u32, is_alarm: bool) -> HitFinding {
    let evidence = format!("{} of {} sampled queries", tally.missing, tally.samples());
    let (message, remedy) = if !tally.is_certain {
        (
            format!("No engine stored the prompts of {evidence}. Most match up to token {token}."),
            "Either these requests did not reach an engine with events, or the router's tokenizer or chat template \
             differs from the engine's. To tell these apart, give each worker an address whose /metrics the nodes \
             can read.",
        )
    } else if is_alarm {
        (
            format!(
                "The prompt that the router asks about differs from the one that the engine sees, from token {token} \
                 on ({evidence})."
            ),
            "Run `kvindex explain --request FILE` with a request that an engine has just served. If that matches, \
             compare the router's tokenizer, first token (BOS), chat template, cache salt and adapter with the \
             engine's. Otherwise the index lacks events, and the command says why.",
        )
    } else {
        (
            format!(
                "Some prompts that routers ask about differ from those that the engines see, mostly from token \
                 {token} on ({evidence})."
            ),
            "Look for one router with another tokenizer, or for one kind of request whose chat template differs, such \
             as those with tools. `kvindex explain --request FILE` shows what the engine makes of a request.",
        )
    };
    HitFinding {
        cause: PROMPT_MISMATCH,
        is_alarm,
        message,
        remedy,
    }
}
