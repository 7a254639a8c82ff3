//! Limits retries and hedged calls to a share of the ordinary calls. Without a limit they would
//! multiply the load of overloaded nodes.

use std::sync::atomic::{AtomicU64, Ordering};

/// Cost of an extra call (a retry or a hedged call), in budget units. Each ordinary call adds a
/// fraction of this to the budget.
const CALL_COST: u64 = 1_000;

/// The budget's capacity and initial balance, in extra calls. It starts full, so that a client with
/// few calls can retry too.
const RESERVE: u64 = 10;

/// A token bucket: ordinary calls fill it, extra calls empty it.
#[derive(Debug)]
pub(crate) struct CallBudget {
    /// Amount added by an ordinary call.
    share: u64,
    left: AtomicU64,
    spent: AtomicU64,
    refused: AtomicU64,
}

impl CallBudget {
    /// Creates a budget of `percent` extra calls per hundred ordinary calls.
    pub(crate) fn percent(percent: u64) -> Self {
        Self {
            share: CALL_COST / 100 * percent,
            left: AtomicU64::new(RESERVE * CALL_COST),
            spent: AtomicU64::new(0),
            refused: AtomicU64::new(0),
        }
    }

    /// Records an ordinary call.
    pub(crate) fn earn(&self) {
        let more = |left: u64| Some((left + self.share).min(RESERVE * CALL_COST));
        // Cannot fail: the closure always returns `Some`.
        let _ = self
            .left
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, more);
    }

    /// Takes the cost of an extra call. Returns false if the budget does not allow one.
    pub(crate) fn spend(&self) -> bool {
        let less = |left: u64| left.checked_sub(CALL_COST);
        let allowed = self
            .left
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, less)
            .is_ok();
        let count = if allowed { &self.spent } else { &self.refused };
        count.fetch_add(1, Ordering::Relaxed);
        allowed
    }

    /// Returns the number of extra calls made.
    pub(crate) fn spent(&self) -> u64 {
        self.spent.load(Ordering::Relaxed)
    }

    /// Returns the number of extra calls refused by the budget.
    pub(crate) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extra_calls_are_limited_to_a_percentage_plus_reserve() {
        let budget = CallBudget::percent(10);
        let mut extra = 0;
        for _ in 0..1_000 {
            budget.earn();
            extra += u64::from(budget.spend());
        }
        assert_eq!(extra, 100 + RESERVE - 1, "the reserve is full at the start");
        assert_eq!((budget.spent(), budget.refused()), (extra, 1_000 - extra));
    }

    #[test]
    fn saved_budget_is_bounded() {
        let budget = CallBudget::percent(5);
        (0..100_000).for_each(|_| budget.earn());
        assert_eq!((0..100).filter(|_| budget.spend()).count() as u64, RESERVE);
    }
}
