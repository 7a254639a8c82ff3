//! Limits what callers can put into a model's ledger, and how often they can report.
//!
//! Each request that has an engine is a *claim* of one caller. A caller has at most one *part* of the ledger, and the
//! ledger has two parts. If either is full, the weakest claim gives way to the new one: a discounted one before an
//! announced one, and that before a scheduled one. Among equals, it is the oldest claim of the caller that has most.
//! The request itself goes on; the scheduler only sees it in the engine's metrics then.
//!
//! So `Schedule` is never refused, and no rule needs to tell a gateway from an attacker at the same address. For
//! example, the attacker announces requests until their common part is full. Each request that the gateway schedules
//! then replaces one of these.
//!
//! The rate limit follows the same idea. Each claim pays for its own reports: every new state, and a renewal twice a
//! second. Only other reports are charged to the caller, so an attacker cannot use up the gateway's renewals and ends.

use hashbrown::HashMap;
use kvindex_scheduler::RequestId;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use strum::{EnumCount, VariantArray};

use crate::access::Claimant;
use crate::schedule::messages::RequestState;

/// A caller's part of the ledger, in requests: a base, plus more for each engine than an engine usually runs at once.
const BASE_PART: usize = 4096;
const PART_PER_ENGINE: usize = 512;
/// Bounds a model's ledger to about 100 MiB.
const MAX_PART: usize = 131_072;
/// The ledger has this many parts, so that a caller with a full part takes nothing from the others.
const PARTS: usize = 2;
/// A claim may be renewed this often without charge. The client libraries do it once a second.
const FREE_RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
/// A caller earns as many charged reports in this time as its part has requests.
const TIME_TO_EARN_A_PART: Duration = Duration::from_secs(4);
/// A caller can save its reports for this long. After a fail-over, it can then announce its whole part at once, and
/// report as many ends of requests that the new node never knew.
const SAVING_TIME: Duration = Duration::from_secs(8);
/// Number of claims that one review looks at. That bounds the time for which it holds the model's lock.
const CLAIMS_PER_REVIEW: usize = 2048;

/// How a request has got into the ledger.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClaimOrigin {
    /// A report has named its engine.
    Announced,
    /// This scheduler has chosen its engine.
    Scheduled,
}

/// How much speaks for a claim, weakest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, EnumCount, VariantArray)]
pub(crate) enum Standing {
    /// The engine's metrics do not show the request.
    Discounted,
    Announced,
    Scheduled,
}

impl From<ClaimOrigin> for Standing {
    fn from(origin: ClaimOrigin) -> Self {
        match origin {
            ClaimOrigin::Announced => Self::Announced,
            ClaimOrigin::Scheduled => Self::Scheduled,
        }
    }
}

/// What became of a new claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ClaimOutcome {
    Added,
    /// It was added in place of this request, which the ledger must now forget.
    Replaced(RequestId, Arc<Claimant>),
    /// The ledger has no weaker claim. Only an announced request is refused.
    Refused,
}

/// The claims to one model's ledger. All calls take O(log claims), except `review`.
#[derive(Debug)]
pub(crate) struct Claims {
    part: usize,
    by_id: BTreeMap<RequestId, Claim>,
    /// A caller is here while it has claims, or has not saved all its reports.
    callers: HashMap<Arc<Claimant>, CallerClaims>,
    /// For each standing, the callers that have such claims, by their number.
    by_count: [BTreeSet<(usize, Arc<Claimant>)>; Standing::COUNT],
    next_serial: u64,
    /// The next review begins after this request.
    reviewed_up_to: Bound<RequestId>,
}

#[derive(Debug)]
struct Claim {
    claimant: Arc<Claimant>,
    origin: ClaimOrigin,
    standing: Standing,
    /// Orders claims by their age.
    serial: u64,
    /// The furthest state that was reported.
    state: Option<RequestState>,
    next_free_renewal: Duration,
}

#[derive(Debug, Default)]
struct CallerClaims {
    /// For each standing, the requests by their serial number.
    requests: [BTreeMap<u64, RequestId>; Standing::COUNT],
    /// The time at which the caller will have earned the reports that were charged to it.
    paid_at: Duration,
}

impl CallerClaims {
    fn count(&self) -> usize {
        self.requests.iter().map(BTreeMap::len).sum()
    }

    fn oldest(&self, standing: Standing) -> Option<RequestId> {
        self.requests[standing as usize].values().next().copied()
    }
}

impl Default for Claims {
    fn default() -> Self {
        Self {
            part: BASE_PART,
            by_id: BTreeMap::new(),
            callers: HashMap::new(),
            by_count: Default::default(),
            next_serial: 0,
            reviewed_up_to: Bound::Unbounded,
        }
    }
}

impl Claims {
    pub(crate) fn set_engine_count(&mut self, engines: usize) {
        self.part = MAX_PART.min(BASE_PART + PART_PER_ENGINE * engines);
    }

    /// Returns the standing of a request; `None` if it has no claim.
    pub(crate) fn standing(&self, id: RequestId) -> Option<Standing> {
        Some(self.by_id.get(&id)?.standing)
    }

    pub(crate) fn origin(&self, id: RequestId) -> Option<ClaimOrigin> {
        Some(self.by_id.get(&id)?.origin)
    }

    /// Adds the claim of a request that has none.
    pub(crate) fn add(
        &mut self,
        id: RequestId,
        claimant: &Claimant,
        origin: ClaimOrigin,
    ) -> ClaimOutcome {
        self.remove(id);
        let outcome = self.make_room(claimant, origin);
        if outcome != ClaimOutcome::Refused {
            self.next_serial += 1;
            let claim = Claim {
                claimant: self.shared(claimant),
                origin,
                standing: origin.into(),
                serial: self.next_serial,
                state: None,
                next_free_renewal: Duration::ZERO,
            };
            self.insert(id, claim);
        }
        outcome
    }

    /// Removes a request's claim, if it has one.
    pub(crate) fn release(&mut self, id: RequestId) {
        self.remove(id);
    }

    /// Returns whether a report is within the rate limit, and counts it if so.
    pub(crate) fn allow_report(
        &mut self,
        now: Duration,
        claimant: &Claimant,
        id: RequestId,
        state: RequestState,
    ) -> bool {
        if let Some(claim) = self.by_id.get_mut(&id) {
            if claim.state.is_none_or(|known| is_further(state, known)) {
                claim.state = Some(state);
                return true;
            }
            if now >= claim.next_free_renewal {
                claim.next_free_renewal = now + FREE_RENEWAL_INTERVAL;
                return true;
            }
        }
        let price = TIME_TO_EARN_A_PART / self.part as u32;
        let caller = self.callers.entry(self.shared(claimant)).or_default();
        let paid_at = caller.paid_at.max(now) + price;
        if paid_at > now + SAVING_TIME {
            return false;
        }
        caller.paid_at = paid_at;
        true
    }

    /// Updates the standing of the next claims, in turn. Returns the caller of each that is newly discounted.
    /// O(callers).
    pub(crate) fn review(
        &mut self,
        now: Duration,
        is_discounted: impl Fn(RequestId) -> bool,
    ) -> Vec<Arc<Claimant>> {
        let next = self.by_id.range((self.reviewed_up_to, Bound::Unbounded));
        let mut changes = Vec::new();
        self.reviewed_up_to = Bound::Unbounded;
        for (reviewed, (id, claim)) in (1..=CLAIMS_PER_REVIEW).zip(next) {
            let standing = if is_discounted(*id) {
                Standing::Discounted
            } else {
                claim.origin.into()
            };
            if standing != claim.standing {
                changes.push((*id, standing));
            }
            if reviewed == CLAIMS_PER_REVIEW {
                self.reviewed_up_to = Bound::Excluded(*id);
            }
        }
        let mut newly_discounted = Vec::new();
        for (id, standing) in changes {
            if let Some(claim) = self.remove(id) {
                if standing == Standing::Discounted {
                    newly_discounted.push(Arc::clone(&claim.claimant));
                }
                self.insert(id, Claim { standing, ..claim });
            }
        }
        self.callers
            .retain(|_, caller| caller.count() > 0 || caller.paid_at > now);
        newly_discounted
    }

    /// Returns the caller that has most claims of a standing.
    fn largest(&self, standing: Standing) -> Option<&CallerClaims> {
        let (_, claimant) = self.by_count[standing as usize].last()?;
        self.callers.get(claimant)
    }

    fn make_room(&mut self, claimant: &Claimant, origin: ClaimOrigin) -> ClaimOutcome {
        let own = self.callers.get(claimant);
        let is_part_full = own.is_some_and(|own| own.count() >= self.part);
        if !is_part_full && self.by_id.len() < PARTS * self.part {
            return ClaimOutcome::Added;
        }
        let weakest = Standing::VARIANTS.iter().find_map(|standing| {
            let owner = if is_part_full {
                own?
            } else {
                self.largest(*standing)?
            };
            Some((owner, *standing, owner.oldest(*standing)?))
        });
        let Some((owner, standing, id)) = weakest else {
            return ClaimOutcome::Refused;
        };
        let announced = |caller: &CallerClaims| caller.requests[Standing::Announced as usize].len();
        let gives_way = match (origin, standing) {
            (ClaimOrigin::Scheduled, _) | (_, Standing::Discounted) => true,
            // Callers repeat their announcements, so two with equal numbers would replace each other's for ever.
            (_, Standing::Announced) => announced(owner) > own.map_or(0, announced) + 1,
            (_, Standing::Scheduled) => false,
        };
        if !gives_way {
            return ClaimOutcome::Refused;
        }
        match self.remove(id) {
            Some(claim) => ClaimOutcome::Replaced(id, claim.claimant),
            None => ClaimOutcome::Added,
        }
    }

    /// Returns the one copy of a claimant that all its claims share.
    fn shared(&self, claimant: &Claimant) -> Arc<Claimant> {
        match self.callers.get_key_value(claimant) {
            Some((known, _)) => Arc::clone(known),
            None => Arc::new(claimant.clone()),
        }
    }

    fn insert(&mut self, id: RequestId, claim: Claim) {
        self.change_requests(&claim, |requests| {
            requests.insert(claim.serial, id);
        });
        self.by_id.insert(id, claim);
    }

    fn remove(&mut self, id: RequestId) -> Option<Claim> {
        let claim = self.by_id.remove(&id)?;
        self.change_requests(&claim, |requests| {
            requests.remove(&claim.serial);
        });
        Some(claim)
    }

    /// Changes the requests that have the caller and the standing of `claim`, and keeps `by_count` current.
    fn change_requests(
        &mut self,
        claim: &Claim,
        change: impl FnOnce(&mut BTreeMap<u64, RequestId>),
    ) {
        let caller = self.callers.entry(Arc::clone(&claim.claimant)).or_default();
        let requests = &mut caller.requests[claim.standing as usize];
        let by_count = &mut self.by_count[claim.standing as usize];
        by_count.remove(&(requests.len(), Arc::clone(&claim.claimant)));
        change(requests);
        if !requests.is_empty() {
            by_count.insert((requests.len(), Arc::clone(&claim.claimant)));
        }
    }
}

fn is_further(state: RequestState, than: RequestState) -> bool {
    match state {
        RequestState::Sent => false,
        RequestState::Prefilled => than == RequestState::Sent,
        RequestState::Ended(_) => true,
    }
}
