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
use kvindex_proto::v1::RequestState;
use kvindex_scheduler::RequestId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use strum::{EnumCount, VariantArray};

use crate::access::Claimant;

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

/// How a request has got into the ledger.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClaimOrigin {
    /// A report has named its engine.
    Announced,
    /// This scheduler has chosen its engine.
    Scheduled,
}

/// How likely a claim stands for a real request, weakest first. A full ledger drops the weakest claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, EnumCount, VariantArray)]
pub(crate) enum ClaimStrength {
    /// The engine's metrics do not show the request.
    Discounted,
    Announced,
    Scheduled,
}

impl From<ClaimOrigin> for ClaimStrength {
    fn from(origin: ClaimOrigin) -> Self {
        match origin {
            ClaimOrigin::Announced => Self::Announced,
            ClaimOrigin::Scheduled => Self::Scheduled,
        }
    }
}

/// Whether the ledger can take a new claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LedgerSpace {
    Free,
    /// The new claim replaces that of this request.
    InPlaceOf(RequestId),
    /// The ledger has no weaker claim. Only an announced request gets this answer.
    Full,
}

/// Each caller's share of one model's ledger. All calls take O(log claims), except `forget_idle_callers`.
#[derive(Debug)]
pub(crate) struct Claims {
    part: usize,
    count: usize,
    /// A caller is here while it has claims, or has not saved all its reports.
    callers: HashMap<Arc<Claimant>, CallerClaims>,
    /// For each strength, the callers that have such claims, by their number.
    by_count: [BTreeSet<(usize, Arc<Claimant>)>; ClaimStrength::COUNT],
    next_serial: u64,
}

/// A request's part of its caller's share. The request's record keeps it.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) origin: ClaimOrigin,
    pub(crate) strength: ClaimStrength,
    /// Orders claims by their age.
    serial: u64,
    /// The furthest state that was reported.
    state: Option<RequestState>,
    next_free_renewal: Duration,
}

#[derive(Debug, Default)]
struct CallerClaims {
    /// For each strength, the requests by their serial number.
    requests: [BTreeMap<u64, RequestId>; ClaimStrength::COUNT],
    /// The time at which the caller will have earned the reports that were charged to it.
    paid_at: Duration,
}

impl CallerClaims {
    fn count(&self) -> usize {
        self.requests.iter().map(BTreeMap::len).sum()
    }

    fn oldest(&self, strength: ClaimStrength) -> Option<RequestId> {
        self.requests[strength as usize].values().next().copied()
    }
}

impl Default for Claims {
    fn default() -> Self {
        Self {
            part: BASE_PART,
            count: 0,
            callers: HashMap::new(),
            by_count: Default::default(),
            next_serial: 0,
        }
    }
}

impl Claims {
    pub(crate) fn set_engine_count(&mut self, engines: usize) {
        self.part = MAX_PART.min(BASE_PART + PART_PER_ENGINE * engines);
    }

    /// Adds a claim. Ask for [`space`](Self::space) first.
    pub(crate) fn add(
        &mut self,
        id: RequestId,
        caller: &Arc<Claimant>,
        origin: ClaimOrigin,
    ) -> Claim {
        self.next_serial += 1;
        let claim = Claim {
            origin,
            strength: origin.into(),
            serial: self.next_serial,
            state: None,
            next_free_renewal: Duration::ZERO,
        };
        self.insert(id, caller, &claim);
        claim
    }

    pub(crate) fn release(&mut self, caller: &Arc<Claimant>, claim: &Claim) {
        self.count -= 1;
        self.change_requests(caller, claim.strength, |requests| {
            requests.remove(&claim.serial);
        });
    }

    /// Records whether the engine's metrics lack a request. Returns true if they have just begun to.
    pub(crate) fn set_discounted(
        &mut self,
        id: RequestId,
        caller: &Arc<Claimant>,
        claim: &mut Claim,
        is_discounted: bool,
    ) -> bool {
        let strength = if is_discounted {
            ClaimStrength::Discounted
        } else {
            claim.origin.into()
        };
        if strength == claim.strength {
            return false;
        }
        self.release(caller, claim);
        claim.strength = strength;
        self.insert(id, caller, claim);
        is_discounted
    }

    /// Returns whether a report is within the rate limit, and counts it if so.
    pub(crate) fn allow_report(
        &mut self,
        now: Duration,
        claimant: &Claimant,
        claim: Option<&mut Claim>,
        state: RequestState,
    ) -> bool {
        if let Some(claim) = claim {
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

    /// O(callers).
    pub(crate) fn forget_idle_callers(&mut self, now: Duration) {
        self.callers
            .retain(|_, caller| caller.count() > 0 || caller.paid_at > now);
    }

    /// Returns the caller that has most claims of a strength.
    fn largest(&self, strength: ClaimStrength) -> Option<&CallerClaims> {
        let (_, claimant) = self.by_count[strength as usize].last()?;
        self.callers.get(claimant)
    }

    pub(crate) fn space(&self, claimant: &Claimant, origin: ClaimOrigin) -> LedgerSpace {
        let own = self.callers.get(claimant);
        let is_part_full = own.is_some_and(|own| own.count() >= self.part);
        if !is_part_full && self.count < PARTS * self.part {
            return LedgerSpace::Free;
        }
        let weakest = ClaimStrength::VARIANTS.iter().find_map(|strength| {
            let owner = if is_part_full {
                own?
            } else {
                self.largest(*strength)?
            };
            Some((owner, *strength, owner.oldest(*strength)?))
        });
        let Some((owner, strength, id)) = weakest else {
            return LedgerSpace::Full;
        };
        let announced =
            |caller: &CallerClaims| caller.requests[ClaimStrength::Announced as usize].len();
        let gives_way = match (origin, strength) {
            (ClaimOrigin::Scheduled, _) | (_, ClaimStrength::Discounted) => true,
            // An announcement replaces another only if its owner has at least two more. Callers repeat their
            // announcements, so two with equal numbers would replace each other's for ever.
            (_, ClaimStrength::Announced) => announced(owner) > own.map_or(0, announced) + 1,
            (_, ClaimStrength::Scheduled) => false,
        };
        if gives_way {
            LedgerSpace::InPlaceOf(id)
        } else {
            LedgerSpace::Full
        }
    }

    /// Returns the one copy of a claimant that all its claims share.
    pub(crate) fn shared(&self, claimant: &Claimant) -> Arc<Claimant> {
        match self.callers.get_key_value(claimant) {
            Some((known, _)) => Arc::clone(known),
            None => Arc::new(claimant.clone()),
        }
    }

    fn insert(&mut self, id: RequestId, caller: &Arc<Claimant>, claim: &Claim) {
        self.count += 1;
        self.change_requests(caller, claim.strength, |requests| {
            requests.insert(claim.serial, id);
        });
    }

    /// Changes a caller's requests of one strength, and keeps `by_count` current.
    fn change_requests(
        &mut self,
        caller: &Arc<Claimant>,
        strength: ClaimStrength,
        change: impl FnOnce(&mut BTreeMap<u64, RequestId>),
    ) {
        let own = self.callers.entry(Arc::clone(caller)).or_default();
        let requests = &mut own.requests[strength as usize];
        let by_count = &mut self.by_count[strength as usize];
        by_count.remove(&(requests.len(), Arc::clone(caller)));
        change(requests);
        if !requests.is_empty() {
            by_count.insert((requests.len(), Arc::clone(caller)));
        }
    }
}

fn is_further(state: RequestState, than: RequestState) -> bool {
    state.is_end() || (state, than) == (RequestState::Prefilled, RequestState::Sent)
}
