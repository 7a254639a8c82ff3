//! Load shedding: accepts a request only if the requests in flight leave enough memory for it.
//! Memory is counted per *flow*, a group of requests with one fair share.
//!
//! | part of the budget | who may use it | by default |
//! |---|---|---|
//! | the first 30/32 | all accepted requests | 240 MiB |
//! | the next 1/32, the *reserve* | the requests of a *light* flow, which has less than 1/64 of the budget | 8 MiB |
//! | the last 1/32 | no new accepted request, so that requests can still arrive and get their refusal | 8 MiB |
//!
//! For example, a batch job sends requests until it holds 240 MiB, and its further requests are
//! refused. A user with another key has nothing in flight, so that user's request is accepted.
//!
//! A request is accepted or refused when its body is complete, before it is parsed. An accepted
//! request is never ended to free memory, even if it grows. If each new request displaced an older
//! one, a gateway at twice its capacity would complete none, although the engines had begun all.
//!
//! Three alternatives do worse:
//!
//! - Reserving a response buffer at acceptance would leave a fraction of the capacity, for memory
//!   that few requests use.
//! - With an equal share for each flow, a lone flow's share is everything, so nothing is left when
//!   the second one comes.
//! - Ending unread responses destroys work, and behind Envoy the picker cannot tell which client is
//!   slow.
//!
//! Clients without a key are one flow, and keys can be invented. Such a client can take all
//! capacity, as at a plain load balancer.

use kvindex_scheduler::FlowId;
use std::collections::BTreeMap;

/// Number of equal parts of the budget. The reserve and the memory for arriving requests take one
/// part each, together 6 % of the capacity.
const PARTS: usize = 32;
/// Number of light flows that fill the reserve if each uses its full allowance.
const LIGHT_FLOWS_PER_RESERVE: usize = 2;

/// Tracks the memory of accepted requests for load shedding. All calls take O(log flows).
#[derive(Debug)]
pub struct LoadShedder {
    max_bytes: usize,
    accepted_bytes: usize,
    /// Total bytes by which single flows exceed `common_limit` on their own, which happens when
    /// their charges grow. These bytes are not counted against the reserve, which must stay
    /// available to other flows.
    excess_bytes: usize,
    /// Bytes charged to each flow. Flows without bytes have no entry.
    bytes_by_flow: BTreeMap<FlowId, usize>,
}

/// The bytes charged to one request in a [`LoadShedder`].
#[derive(Debug)]
#[must_use = "the bytes count until the charge is released"]
pub struct Charge {
    flow: FlowId,
    bytes: usize,
}

/// There is no memory for a request until others end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Overloaded;

impl LoadShedder {
    /// Creates a load shedder with a budget of `max_bytes`.
    #[must_use]
    pub fn new(max_bytes: usize) -> Self {
        Self {
            max_bytes,
            accepted_bytes: 0,
            excess_bytes: 0,
            bytes_by_flow: BTreeMap::new(),
        }
    }

    /// Returns the sum of all charges. It can exceed the budget, because a charge may grow.
    #[must_use]
    pub fn accepted_bytes(&self) -> usize {
        self.accepted_bytes
    }

    /// Returns the bytes that are left for requests that are still arriving: at least a 32nd of the
    /// budget.
    #[must_use]
    pub fn bytes_for_arrivals(&self) -> usize {
        let left = self.max_bytes.saturating_sub(self.accepted_bytes);
        left.max(self.part_bytes())
    }

    /// Decides whether a new request of `bytes` is accepted. Reserves nothing.
    ///
    /// # Errors
    /// If the request must be refused.
    pub fn check(&self, flow: FlowId, bytes: usize) -> Result<(), Overloaded> {
        let flow_bytes = self.bytes_by_flow.get(&flow).copied().unwrap_or(0);
        let is_light = flow_bytes < self.part_bytes() / LIGHT_FLOWS_PER_RESERVE;
        let free_bytes = if is_light {
            let limit = self.common_limit() + self.part_bytes();
            limit.saturating_sub(self.accepted_bytes - self.excess_bytes)
        } else {
            self.common_limit().saturating_sub(self.accepted_bytes)
        };
        if bytes > free_bytes {
            return Err(Overloaded);
        }
        Ok(())
    }

    /// Counts `bytes` for a request that has passed [`LoadShedder::check`].
    pub fn charge(&mut self, flow: FlowId, bytes: usize) -> Charge {
        let mut charge = Charge { flow, bytes: 0 };
        self.resize(&mut charge, bytes);
        charge
    }

    /// Changes the bytes of a charge. This cannot fail, because an accepted request is never ended
    /// to free memory.
    pub fn resize(&mut self, charge: &mut Charge, bytes: usize) {
        if bytes == charge.bytes {
            return;
        }
        let flow_before = self.bytes_by_flow.get(&charge.flow).copied().unwrap_or(0);
        let flow_after = flow_before - charge.bytes + bytes;
        if flow_after == 0 {
            self.bytes_by_flow.remove(&charge.flow);
        } else {
            self.bytes_by_flow.insert(charge.flow, flow_after);
        }
        self.excess_bytes -= flow_before.saturating_sub(self.common_limit());
        self.excess_bytes += flow_after.saturating_sub(self.common_limit());
        self.accepted_bytes = self.accepted_bytes - charge.bytes + bytes;
        charge.bytes = bytes;
    }

    /// Releases the bytes of a charge.
    pub fn release(&mut self, mut charge: Charge) {
        self.resize(&mut charge, 0);
    }

    fn part_bytes(&self) -> usize {
        self.max_bytes / PARTS
    }

    /// Returns the part of the budget that all flows may use, in bytes.
    fn common_limit(&self) -> usize {
        self.max_bytes - 2 * self.part_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: usize = 6400;

    /// Accepts requests of 10 bytes until one is refused.
    fn fill(shedder: &mut LoadShedder, flow: u64) -> Vec<Charge> {
        let mut charges = Vec::new();
        while shedder.check(FlowId(flow), 10).is_ok() {
            charges.push(shedder.charge(FlowId(flow), 10));
        }
        charges
    }

    #[test]
    fn heavy_flow_leaves_the_reserve_and_light_flows_leave_memory_for_arrivals() {
        let mut shedder = LoadShedder::new(BUDGET);
        let counts = [0, 1, 2, 3].map(|flow| fill(&mut shedder, flow).len());
        assert_eq!(counts, [600, 10, 10, 0]);
        assert_eq!(shedder.bytes_for_arrivals(), 200);
    }

    #[test]
    fn flow_that_grows_beyond_the_budget_leaves_the_reserve() {
        let mut shedder = LoadShedder::new(BUDGET);
        let mut charge = shedder.charge(FlowId(0), 10);
        shedder.resize(&mut charge, 2 * BUDGET);
        let counts = [0, 1, 2, 3].map(|flow| fill(&mut shedder, flow).len());
        assert_eq!(counts, [0, 10, 10, 0]);
        assert_eq!(shedder.bytes_for_arrivals(), 200);
    }

    #[test]
    fn request_of_any_size_is_refused_if_it_does_not_fit() {
        let shedder = LoadShedder::new(BUDGET);
        assert_eq!(shedder.check(FlowId(0), 6200), Ok(()));
        for bytes in [6201, usize::MAX] {
            assert_eq!(shedder.check(FlowId(0), bytes), Err(Overloaded));
        }
    }

    #[test]
    fn released_charges_leave_nothing_behind() {
        let mut shedder = LoadShedder::new(BUDGET);
        let mut charges: Vec<_> = (0..3).flat_map(|flow| fill(&mut shedder, flow)).collect();
        for (index, charge) in charges.iter_mut().enumerate() {
            shedder.resize(charge, index % 50);
        }
        for charge in charges {
            shedder.release(charge);
        }
        assert_eq!((shedder.accepted_bytes(), shedder.excess_bytes), (0, 0));
        assert!(shedder.bytes_by_flow.is_empty());
    }
}
