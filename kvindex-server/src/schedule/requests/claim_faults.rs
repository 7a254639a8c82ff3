//! Counts the claims that a scheduler discounted or rejected, and logs the callers responsible. A
//! *claim* is one caller's request in the ledger, the scheduler's record of the requests on each
//! engine.

use std::time::Duration;
use strum::{EnumCount, VariantArray};

use crate::access::Claimant;
use crate::schedule::messages::ModelKey;

/// Minimum interval between warnings per model and kind of fault, because callers can cause any
/// number of faults.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// What was wrong with a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumCount, VariantArray, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum ClaimFault {
    /// The request is missing from the metrics of its assigned engine, so the scheduler no longer
    /// counts it as load.
    Discounted,
    /// The ledger was full, so it evicted or rejected the request.
    LedgerFull,
    /// A report exceeded the rate limit.
    OverRate,
}

#[derive(Debug, Default)]
pub(crate) struct ClaimFaults([FaultCount; ClaimFault::COUNT]);

#[derive(Debug, Default)]
struct FaultCount {
    total: u64,
    /// The faults since the last warning.
    unlogged: Option<FaultWarning>,
    next_warning_at: Duration,
}

/// A pending warning, to be logged after the model's lock is released.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FaultWarning {
    fault: ClaimFault,
    count: u64,
    /// The caller that caused most of the faults. Only reliable if one caller caused more than
    /// half.
    pub(crate) claimant: Claimant,
    /// Counter of the Boyer-Moore majority vote, which finds `claimant` without a table of all
    /// callers.
    lead: u64,
}

impl ClaimFaults {
    pub(crate) fn record(&mut self, fault: ClaimFault, claimant: &Claimant) {
        let count = &mut self.0[fault as usize];
        count.total += 1;
        let warning = count.unlogged.get_or_insert_with(|| FaultWarning {
            fault,
            count: 0,
            claimant: claimant.clone(),
            lead: 0,
        });
        warning.count += 1;
        if warning.lead == 0 {
            warning.claimant.clone_from(claimant);
        }
        if warning.claimant == *claimant {
            warning.lead += 1;
        } else {
            warning.lead -= 1;
        }
    }

    pub(crate) fn total(&self, fault: ClaimFault) -> u64 {
        self.0[fault as usize].total
    }

    pub(crate) fn take_due_warnings(&mut self, now: Duration) -> Vec<FaultWarning> {
        let mut due = Vec::new();
        for count in &mut self.0 {
            if now >= count.next_warning_at
                && let Some(warning) = count.unlogged.take()
            {
                count.next_warning_at = now + WARNING_INTERVAL;
                due.push(warning);
            }
        }
        due
    }
}

impl FaultWarning {
    pub(crate) fn log(&self, key: &ModelKey) {
        let text = match self.fault {
            ClaimFault::Discounted => {
                "reserved requests are not in their engines' metrics, so they no longer count; check that the caller \
                 sends its requests and reports their ends"
            }
            ClaimFault::LedgerFull => {
                "too many requests are reserved, so some no longer count; check that the caller reports their ends"
            }
            ClaimFault::OverRate => {
                "reports exceed the rate limit and are ignored; the caller should repeat each only once a second"
            }
        };
        tracing::warn!(
            tenant = ?key.tenant,
            model = ?key.model,
            caller = %self.claimant,
            count = self.count,
            "{text}"
        );
    }
}
