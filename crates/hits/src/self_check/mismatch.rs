//! Decides `prompt_mismatch` from the checks of all nodes: do engines store the queried prompts?
//!
//! A prompt is missing if the router asks about another prompt than the engine sees. But it is also
//! missing if its request was refused, cancelled, or served elsewhere, and only a route report tells
//! these apart. So the verdict depends on the evidence:
//!
//! ```text
//! missing prompts       further evidence                        verdict
//! 90 %                  engines store other blocks, or reports  alarm
//! 10 % in two periods   reports say that they were served       alarm
//! any                   none                                    the count, and the possible causes
//! ```
//!
//! A stream has *trouble* while the index may lack its blocks: its engine has no events or no
//! prefix cache, or the stream is disconnected, `suspect` or stalled. A `partial` stream has
//! trouble for `RECOVERY_MS`, and after that while most of its blocks are unplaced. Decode workers,
//! drained workers and unready pods do not count. After trouble at `LASTING_SHARE` of the streams,
//! missing prompts count again only once a whole period has passed. The alarm without reports waits
//! only after trouble at `WIDE_TROUBLE_SHARE`, and the alarms with reports do not wait.

use kvindex_traffic::{TimeStep, Window};

use super::{EngineEvidence, ModelVerdict, RouterEvidence};
use crate::HitFinding;
use crate::prompt_checks::{CheckSums, MAX_WAIT_MS, MIN_WAIT_MS};

/// A *period* is the shortest run of at least this many time steps that has this many results. In
/// less than a minute, nearly all queries may belong to a few conversations that run elsewhere.
const MIN_STEPS: usize = 6;
const MIN_SAMPLES: u32 = 30;
/// Share of missing prompts from which one period is enough for the alarm.
const ALARM_SHARE: f64 = 0.9;
/// Share from which two periods in a row count. Missing prompts are not counted while this share of
/// the streams has trouble, because that alone could cause them.
const LASTING_SHARE: f64 = 0.1;
/// Share of streams with trouble from which there is no alarm either. Fewer do not get nearly all
/// requests from a router that balances the load.
const WIDE_TROUBLE_SHARE: f64 = 0.5;

const OTHER_CAUSES: &str = "Either these requests were refused, cancelled or served elsewhere, or they went to an \
    engine that is not registered, or the queries have another model's name, or";
const REMEDY: &str = "Compare the router's query with the engine's prompt: tokenizer and first token (BOS), chat \
    template and tools, adapter (lora_name), cache salt and images. `kvindex explain --request FILE` shows what an \
    engine makes of a request. If a request that was just served does not match there, the command says why.";

const TOO_FEW: &str = "Fewer than 30 sampled queries have a result. A prompt that no engine stores has one after \
    75 s, if engines store other blocks meanwhile.";
const QUEUED: &str = "The queried requests may still wait in an engine's queue.";
const RECOVERING: &str = "The index is still recovering prefixes whose events it has missed, or was within the last \
    minutes.";
const UNRELIABLE: &str = "Some engines cache no prefixes, or their events do not arrive, or did not within the last \
    minutes. See `kvindex workers`.";

/// The results of the checks in consecutive time steps.
#[derive(Debug, Default)]
struct Period {
    checks: CheckSums,
    /// The missing prompts that count.
    missing: u32,
    steps_with_missing: usize,
    steps_with_stores: usize,
    /// Whether this period and the one before it both reach [`LASTING_SHARE`].
    is_lasting: bool,
}

/// Returns the verdict on the queried prompts.
pub(super) fn judge(
    routers: &RouterEvidence,
    engines: &EngineEvidence,
    window: Window,
    now_ms: u64,
) -> ModelVerdict {
    // A stored prompt has its result before a missing one, so a step counts only once it is complete.
    let is_complete = |step: &TimeStep| {
        let sums = routers.checks.get(*step);
        sums.is_none_or(|sums| sums.waiting == 0)
    };
    let complete: Vec<_> = window.steps().take_while(is_complete).collect();

    // A report names a stream that was live, so it counts whatever the other streams do.
    if let Some(served) = Period::latest(&complete, routers, engines, |sums| sums.mismatched)
        && (served.is_lasting || served.share() >= ALARM_SHARE)
    {
        return served.alarm("Reports say that engines served them. So");
    }

    let last_trouble = |is_large: fn(f64) -> bool| {
        let steps = engines.work.within(window);
        steps
            .filter(|(_, work)| is_large(work.troubled_streams))
            .last()
    };
    let period_after = |trouble: Option<TimeStep>| {
        let steps = &complete[complete.partition_point(|step| Some(*step) <= trouble)..];
        Period::latest(steps, routers, engines, |sums| {
            sums.mismatched + sums.missing
        })
    };
    let wide_trouble = last_trouble(|share| share >= WIDE_TROUBLE_SHARE);
    if let Some(period) = period_after(wide_trouble.map(|(step, _)| step))
        && period.share() >= ALARM_SHARE
        && period.has_other_stores()
    {
        return period.alarm(OTHER_CAUSES);
    }

    let trouble = last_trouble(|share| share >= LASTING_SHARE);
    let queued_ms = engines
        .queued_since_ms
        .map_or(0, |since_ms| now_ms.saturating_sub(since_ms));
    match (period_after(trouble.map(|(step, _)| step)), trouble) {
        // Behind such a queue, only the stored prompts get a result.
        _ if queued_ms > MAX_WAIT_MS => ModelVerdict::not_checked(QUEUED),
        (Some(period), _) => period.count(),
        (None, Some((_, work))) if work.is_recovering => ModelVerdict::not_checked(RECOVERING),
        (None, Some(_)) => ModelVerdict::not_checked(UNRELIABLE),
        (None, None) if queued_ms > MIN_WAIT_MS => ModelVerdict::not_checked(QUEUED),
        (None, None) => ModelVerdict::not_checked(TOO_FEW),
    }
}

impl Period {
    /// Returns the period at the end of `steps`; `None` if they have too few results. `missing`
    /// selects the missing prompts that count.
    fn latest(
        steps: &[TimeStep],
        routers: &RouterEvidence,
        engines: &EngineEvidence,
        missing: fn(&CheckSums) -> u32,
    ) -> Option<Self> {
        let mut newest_first = steps.iter().copied().rev();
        let mut latest = Self::next(&mut newest_first, routers, engines, missing)?;
        let earlier = Self::next(&mut newest_first, routers, engines, missing);
        let is_large = |period: &Self| period.share() >= LASTING_SHARE;
        latest.is_lasting = is_large(&latest) && earlier.as_ref().is_some_and(is_large);
        Some(latest)
    }

    /// Takes the steps of one period; `None` if all of them have too few results.
    fn next(
        steps: &mut impl Iterator<Item = TimeStep>,
        routers: &RouterEvidence,
        engines: &EngineEvidence,
        missing: fn(&CheckSums) -> u32,
    ) -> Option<Self> {
        let mut period = Self::default();
        for (step, length) in steps.zip(1..) {
            if let Some(checks) = routers.checks.get(step) {
                period.checks.merge(checks);
                period.steps_with_missing += usize::from(missing(checks) > 0);
            }
            let work = engines.work.get(step);
            period.steps_with_stores +=
                usize::from(work.is_some_and(|work| work.stored_blocks > 0));
            period.missing = missing(&period.checks);
            if length >= MIN_STEPS && period.samples() >= MIN_SAMPLES {
                return Some(period);
            }
        }
        None
    }

    fn samples(&self) -> u32 {
        self.checks.stored + self.missing
    }

    fn share(&self) -> f64 {
        f64::from(self.missing) / f64::from(self.samples())
    }

    /// Returns true if engines have stored blocks while the prompts went missing, and not just at
    /// the end of an outage.
    fn has_other_stores(&self) -> bool {
        2 * self.steps_with_stores >= self.steps_with_missing
    }

    /// Returns the count and its possible causes. `lead` begins the sentence about a wrong query.
    fn message(&self, lead: &str) -> String {
        let commonest = self.checks.positions.sorted().first();
        let token = commonest.map_or(0, |(token, _)| *token);
        format!(
            "No engine stored the prompts of {} of {} sampled queries. {lead} the router asks about another prompt \
             than the engine sees, from token {token} on.",
            self.missing,
            self.samples()
        )
    }

    fn alarm(&self, lead: &str) -> ModelVerdict {
        let finding = HitFinding {
            cause: "prompt_mismatch",
            is_alarm: true,
            message: self.message(lead),
            remedy: REMEDY,
        };
        ModelVerdict {
            findings: vec![finding],
            ..ModelVerdict::default()
        }
    }

    fn count(&self) -> ModelVerdict {
        let mut message = self.message(OTHER_CAUSES);
        if self.checks.mismatched > 0 {
            message += " Reports say that engines served some of them.";
        }
        ModelVerdict {
            missing_prompts: (self.missing > 0).then(|| format!("{message} {REMEDY}")),
            ..ModelVerdict::default()
        }
    }
}
