//! Limits how many requests callers can put into a model's ledger (the scheduler's record of the
//! requests on each engine), and how often they can report.
//!
//! Each request that has an engine is a *claim* of one caller. A caller's quota of claims is called
//! a *part*, and the ledger's capacity is two parts. If the caller's quota or the ledger is full, a
//! new claim evicts the weakest one: first discounted claims (missing from the engine's metrics),
//! then announced ones (placed elsewhere and reported by the caller), then those scheduled here.
//! Among equally weak claims, it evicts the oldest claim of the caller that has the most. The
//! evicted request keeps running, but the scheduler then sees it only in the engine's metrics.
//!
//! As a result, `Schedule` is never refused, and no rule has to distinguish a gateway from an
//! attacker at the same address. For example, if the attacker announces requests until their shared
//! quota is full, each request that the gateway schedules evicts one of them.
//!
//! The rate limit follows the same idea. Each claim comes with free reports: one per new state, and
//! two renewals per second. Only other reports are charged to the caller, so an attacker cannot
//! block the gateway's renewals and final reports.
//!
//! A node tells callers apart only by token and address, which many gateways may share. So a quota
//! that refuses would let one caller lock the others out, whereas forgetting a claim costs only
//! accuracy. A fixed rate of reports would not work either: renewals depend on how long requests
//! last, and a limit that allows for the longest stops no flood. Any caller may report a request,
//! because a router may call through a proxy with several addresses, and its token may be replaced
//! while the request runs.
//!
//! False claims could make an idle engine look busy. For example, a router reserves an engine and
//! crashes before it sends the request. The engine's metrics still show no request a few seconds
//! later, so the claim is discounted. Replacing such claims gains little, because the scheduler
//! ignores further announcements for an engine whose metrics keep lacking them. But a new
//! `Schedule` call always counts at first, and can mislead the learnt speeds. Only the right
//! `schedule`, a limit on the rate of queries, or the network keeps such a caller out.
//! `plausible.rs` bounds the numbers in reports, and `../statistics.rs` the autoscaling signal.

use hashbrown::HashMap;
use kvindex_proto::v1::RequestState;
use kvindex_scheduler::RequestId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use strum::{EnumCount, VariantArray};

use crate::access::Claimant;

/// Base of a caller's ledger quota, in requests. Each engine adds `PART_PER_ENGINE`, which is more
/// than it usually runs at once.
const BASE_PART: usize = 4096;
const PART_PER_ENGINE: usize = 512;
/// Maximum quota per caller, which bounds a model's ledger to about 100 MiB.
const MAX_PART: usize = 131_072;
/// Ledger capacity as a multiple of the caller quota, so that a caller with a full quota does not
/// displace the others.
const PARTS: usize = 2;
/// Minimum interval between free renewals of a claim. The client libraries renew once a second.
const FREE_RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
/// Refill period of the report rate limit: in this time, a caller earns one report per request of
/// its quota.
const TIME_TO_EARN_A_PART: Duration = Duration::from_secs(4);
/// Burst allowance of the report rate limit, as refill time. It covers two quotas, so that after a
/// failover a caller can announce a full quota of requests at once, and also report the end of
/// another full quota that the new node never saw.
const SAVING_TIME: Duration = Duration::from_secs(8);

/// How a request entered the ledger.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClaimOrigin {
    /// The caller reported the request's engine.
    Announced,
    /// This scheduler chose the request's engine.
    Scheduled,
}

/// How likely a claim is to represent a real request, weakest first. A full ledger evicts the
/// weakest claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, EnumCount, VariantArray)]
pub(crate) enum ClaimStrength {
    /// The request is missing from the metrics of its assigned engine, so it is probably not
    /// running.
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
    /// The new claim evicts this request's claim.
    InPlaceOf(RequestId),
    /// The ledger is full, and has no weaker claim to evict. Returned only for announced requests.
    Full,
}

/// Each caller's share of one model's ledger. All calls take O(log claims), except
/// `forget_idle_callers`.
#[derive(Debug)]
pub(crate) struct Claims {
    part: usize,
    count: usize,
    /// Per-caller state, kept while a caller has claims or its report allowance is still refilling.
    callers: HashMap<Arc<Claimant>, CallerClaims>,
    /// For each strength, the callers with such claims, ordered by claim count.
    by_count: [BTreeSet<(usize, Arc<Claimant>)>; ClaimStrength::COUNT],
    next_serial: u64,
}

/// A request's slot in its caller's ledger quota. Stored in the request's record.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) origin: ClaimOrigin,
    pub(crate) strength: ClaimStrength,
    /// Serial number, which orders claims by age.
    serial: u64,
    /// The most advanced request state (sent, prefilled, ended) that the caller has reported.
    state: Option<RequestState>,
    next_free_renewal: Duration,
}

#[derive(Debug, Default)]
struct CallerClaims {
    /// For each strength, the caller's requests, keyed by the claim's serial number.
    requests: [BTreeMap<u64, RequestId>; ClaimStrength::COUNT],
    /// The time at which the caller's report allowance is fully refilled.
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

    /// Adds a claim. Check [`space`](Self::space) first.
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

    /// Records whether a request is missing from its engine's metrics. Returns true if the claim is
    /// newly discounted.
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

    /// Removes the callers that have no claims and a full report allowance. O(callers).
    pub(crate) fn forget_idle_callers(&mut self, now: Duration) {
        self.callers
            .retain(|_, caller| caller.count() > 0 || caller.paid_at > now);
    }

    /// Returns the caller with the most claims of the given strength.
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
            // One announced claim evicts another only if the existing claim's caller has at least
            // two more announced claims than the new caller. Callers repeat their announcements, so
            // two with equal counts would otherwise evict each other's claims forever.
            (_, ClaimStrength::Announced) => announced(owner) > own.map_or(0, announced) + 1,
            (_, ClaimStrength::Scheduled) => false,
        };
        if gives_way {
            LedgerSpace::InPlaceOf(id)
        } else {
            LedgerSpace::Full
        }
    }

    /// Returns the interned `Arc` of a claimant, which all its claims share.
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
