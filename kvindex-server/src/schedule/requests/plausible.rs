//! Clamps the numbers that callers report to what the engines can do and what this node observed.

use kvindex_proto::v1::RequestState;
use std::time::Duration;

use super::claims::{ClaimOrigin, ClaimStrength};
use crate::schedule::messages::Report;

/// Longest time that a router may spend reading and tokenizing a request before the scheduler sees
/// it.
const MAX_TIME_BEFORE_SCHEDULING: Duration = Duration::from_secs(10);
/// Upper bound on the decode speed of one sequence: several times that of the fastest engines.
const MAX_OUTPUT_TOKENS_PER_S: u64 = 10_000;

/// The maximum sequence length (prompt plus output) among a model's engines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LengthLimit(
    /// The limit in tokens; `None` unless every engine has reported its own.
    pub(crate) Option<u32>,
);

impl LengthLimit {
    /// Clamps a request's prompt or output token count to the limit times its number of
    /// `sequences`.
    pub(crate) fn bound(self, tokens: u32, sequences: u32) -> u32 {
        match self.0 {
            Some(longest) => tokens.min(longest.saturating_mul(sequences)),
            None => tokens,
        }
    }
}

/// The node's own observations of a request in its ledger (the scheduler's record of requests in
/// flight), used to check the caller's reports.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClaimEvidence {
    pub(crate) origin: ClaimOrigin,
    pub(crate) strength: ClaimStrength,
    /// Time since the node first saw the request.
    pub(crate) age: Duration,
}

/// The report fields that feed the scheduler and autoscalers, with implausible values clamped or
/// dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PlausibleReport {
    pub(crate) state: RequestState,
    pub(crate) tokens: u32,
    pub(crate) output_tokens: u32,
    pub(crate) ttft: Option<Duration>,
    pub(crate) per_token: Option<Duration>,
    pub(crate) cached_tokens: Option<u32>,
}

impl PlausibleReport {
    /// Sanitizes a report. `evidence` is `None` if the request is not in the ledger.
    pub(crate) fn new(
        report: &Report,
        limit: LengthLimit,
        evidence: Option<ClaimEvidence>,
    ) -> Self {
        let mut plausible = Self {
            state: report.state,
            tokens: limit.bound(report.tokens, report.sequences),
            output_tokens: limit.bound(report.output_tokens, report.sequences),
            ttft: None,
            per_token: None,
            cached_tokens: None,
        };
        match evidence {
            // A scheduled request generated all its output after this scheduler placed it, so its
            // age bounds the output.
            Some(evidence) if evidence.origin == ClaimOrigin::Scheduled => {
                let answer_limit = (evidence.age.as_secs() + 1) * MAX_OUTPUT_TOKENS_PER_S;
                let most = answer_limit.saturating_mul(report.sequences.into());
                plausible.output_tokens = most.min(plausible.output_tokens.into()) as u32;
            }
            // Only a request that this scheduler placed may count as failed. Reporting a request
            // that the caller placed itself is not charged as a query, so a caller could otherwise
            // report made-up failures to make the scheduler avoid an engine.
            _ if report.state == RequestState::Failed => {
                plausible.state = RequestState::Cancelled;
            }
            _ => {}
        }
        if let Some(ClaimEvidence { strength, age, .. }) = evidence
            && strength != ClaimStrength::Discounted
        {
            let longest = age + MAX_TIME_BEFORE_SCHEDULING;
            plausible.ttft = report.ttft.filter(|time| *time <= longest);
            plausible.per_token = report.per_token.filter(|time| *time <= age);
        }
        // Trust `cached_tokens` only for a request that this scheduler placed. A low count suggests
        // that a pull of KV blocks from another engine failed, and can exclude that engine as a
        // pull source for a while.
        if evidence.is_some_and(|evidence| evidence.strength == ClaimStrength::Scheduled) {
            plausible.cached_tokens = report.cached_tokens;
        }
        plausible
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvindex_scheduler::RequestId;

    const AGE: Duration = Duration::from_secs(2);
    const FAILED: RequestState = RequestState::Failed;
    const SCHEDULED: ClaimEvidence = ClaimEvidence {
        origin: ClaimOrigin::Scheduled,
        strength: ClaimStrength::Scheduled,
        age: AGE,
    };

    fn report(tokens: u32, time: Duration) -> Report {
        Report {
            id: RequestId(1),
            state: FAILED,
            placement: None,
            tokens,
            sequences: 2,
            output_tokens: tokens,
            conversation: None,
            lease: AGE,
            ttft: Some(time),
            per_token: Some(time),
            cached_tokens: Some(0),
        }
    }

    #[test]
    fn true_numbers_stay() {
        let expected = PlausibleReport {
            state: FAILED,
            tokens: 8192,
            output_tokens: 8192,
            ttft: Some(AGE),
            per_token: Some(AGE),
            cached_tokens: Some(0),
        };
        for limit in [None, Some(4096), Some(u32::MAX)].map(LengthLimit) {
            let plausible = PlausibleReport::new(&report(8192, AGE), limit, Some(SCHEDULED));
            assert_eq!(plausible, expected);
        }
    }

    #[test]
    fn impossible_lengths_are_cut_and_impossible_times_dropped() {
        let invented = report(u32::MAX, Duration::MAX);
        let plausible = PlausibleReport::new(&invented, LengthLimit(Some(4096)), Some(SCHEDULED));
        assert_eq!((plausible.tokens, plausible.output_tokens), (8192, 8192));
        assert_eq!((plausible.ttft, plausible.per_token), (None, None));
        let plausible = PlausibleReport::new(&invented, LengthLimit(None), Some(SCHEDULED));
        assert_eq!(plausible.output_tokens, 60_000);
    }

    #[test]
    fn request_without_evidence_has_no_times_and_blames_no_engine() {
        let discounted = ClaimEvidence {
            origin: ClaimOrigin::Announced,
            strength: ClaimStrength::Discounted,
            age: AGE,
        };
        for evidence in [None, Some(discounted)] {
            let plausible = PlausibleReport::new(&report(1, AGE), LengthLimit(None), evidence);
            assert_eq!((plausible.ttft, plausible.per_token), (None, None));
            assert_eq!(plausible.state, RequestState::Cancelled);
            assert_eq!(plausible.cached_tokens, None);
        }
    }
}
