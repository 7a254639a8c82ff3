//! Callers that try to fill the ledger or to use up the rate of reports, beside an honest one.

use kvindex_proto::v1::RequestState;
use kvindex_scheduler::RequestId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::claims::ClaimOrigin::{Announced, Scheduled};
use super::claims::{Claim, ClaimOrigin, Claims, LedgerSpace};
use crate::access::Claimant;

/// A caller's part of the ledger of a model without engines.
const PART: u64 = 4096;
const START: Duration = Duration::ZERO;

/// The claims of a model, with the records that keep them.
#[derive(Default)]
struct Ledger {
    claims: Claims,
    held: BTreeMap<RequestId, (Arc<Claimant>, Claim)>,
}

impl Ledger {
    fn add(&mut self, id: RequestId, claimant: &Claimant, origin: ClaimOrigin) -> LedgerSpace {
        let space = self.claims.space(claimant, origin);
        match space {
            LedgerSpace::Free => {}
            LedgerSpace::InPlaceOf(weaker) => self.release(weaker),
            LedgerSpace::Full => return space,
        }
        let caller = self.claims.shared(claimant);
        let claim = self.claims.add(id, &caller, origin);
        self.held.insert(id, (caller, claim));
        space
    }

    fn release(&mut self, id: RequestId) {
        if let Some((caller, claim)) = self.held.remove(&id) {
            self.claims.release(&caller, &claim);
        }
    }

    /// Returns the caller of each claim that is newly discounted.
    fn review(&mut self, is_discounted: impl Fn(RequestId) -> bool) -> Vec<Arc<Claimant>> {
        let mut callers = Vec::new();
        for (id, (caller, claim)) in &mut self.held {
            if self
                .claims
                .set_discounted(*id, caller, claim, is_discounted(*id))
            {
                callers.push(Arc::clone(caller));
            }
        }
        callers
    }

    fn allow_report(
        &mut self,
        now: Duration,
        claimant: &Claimant,
        id: RequestId,
        state: RequestState,
    ) -> bool {
        let claim = self.held.get_mut(&id).map(|(_, claim)| claim);
        self.claims.allow_report(now, claimant, claim, state)
    }
}

fn caller(number: u32) -> Claimant {
    Claimant {
        token: None,
        address: Ipv4Addr::from(number).into(),
    }
}

/// Returns the number of claims that were not refused.
fn add_all(claims: &mut Ledger, claimant: &Claimant, origin: ClaimOrigin, ids: Range<u64>) -> u64 {
    let outcomes = ids.map(|id| claims.add(RequestId(id), claimant, origin));
    outcomes
        .filter(|outcome| *outcome != LedgerSpace::Full)
        .count() as u64
}

fn count_open(claims: &Ledger, ids: Range<u64>) -> u64 {
    ids.filter(|id| claims.held.contains_key(&RequestId(*id)))
        .count() as u64
}

/// Returns the number of reports that were allowed.
fn report_all(claims: &mut Ledger, now: Duration, state: RequestState, ids: Range<u64>) -> u64 {
    ids.filter(|id| claims.allow_report(now, &caller(0), RequestId(*id), state))
        .count() as u64
}

#[test]
fn attackers_at_any_addresses_take_no_scheduled_request_from_a_gateway() {
    let gateway = caller(0);
    let cases = [
        (0..1, Announced),
        (1..2, Announced),
        (0..1000, Announced),
        (1..2, Scheduled),
        (1..8, Scheduled),
    ];
    for (addresses, origin) in cases {
        let claims = &mut Ledger::default();
        assert_eq!(add_all(claims, &gateway, Scheduled, 0..100), 100);
        for (id, address) in (1000..4 * PART).zip(addresses.clone().cycle()) {
            claims.add(RequestId(id), &caller(address), origin);
        }
        assert_eq!(add_all(claims, &gateway, Scheduled, 100..1000), 900);
        assert_eq!(
            count_open(claims, 0..1000),
            1000,
            "{addresses:?} {origin:?}"
        );
        assert!(count_open(claims, 0..4 * PART) <= 2 * PART);
    }
}

#[test]
fn full_part_gives_up_discounted_then_announced_then_the_oldest_requests() {
    let claims = &mut Ledger::default();
    let shared = caller(0);
    add_all(claims, &shared, Scheduled, 0..PART - 1);
    assert_eq!(add_all(claims, &shared, Announced, PART..PART + 2), 1);
    let discounted = (0..3).flat_map(|_| claims.review(|id| id.0 == PART - 2));
    assert_eq!(
        discounted.into_iter().collect::<Vec<_>>(),
        [Arc::new(shared.clone())]
    );

    for (new, replaced) in (2 * PART..).zip([PART - 2, PART, 0, 1]) {
        assert_eq!(
            claims.add(RequestId(new), &shared, Scheduled),
            LedgerSpace::InPlaceOf(RequestId(replaced))
        );
    }
}

#[test]
fn gateway_can_announce_its_requests_to_a_ledger_that_others_have_filled() {
    let claims = &mut Ledger::default();
    add_all(claims, &caller(1), Announced, PART..2 * PART);
    add_all(claims, &caller(2), Announced, 2 * PART..3 * PART);
    assert_eq!(add_all(claims, &caller(0), Announced, 0..2000), 2000);
    assert_eq!(
        add_all(claims, &caller(1), Announced, 3 * PART..4 * PART),
        0
    );
}

#[test]
fn random_calls_keep_the_bounds_and_refuse_no_scheduled_request() {
    let mut random = fastrand::Rng::with_seed(kvindex_testkit::seed());
    let claims = &mut Ledger::default();
    let mut owners = BTreeMap::new();
    let mut discounted = BTreeSet::new();
    for id in (0..10 * PART).map(RequestId) {
        // The first caller makes most of the calls, so its part is full before the ledger is.
        let address = random.u32(0..10).saturating_sub(6);
        let origin = if random.bool() { Announced } else { Scheduled };
        match claims.add(id, &caller(address), origin) {
            LedgerSpace::Full => {
                assert_eq!(origin, Announced);
                continue;
            }
            LedgerSpace::InPlaceOf(replaced) => assert!(owners.remove(&replaced).is_some()),
            LedgerSpace::Free => {}
        }
        owners.insert(id, address);
        let earlier = RequestId(random.u64(0..=id.0));
        match random.u32(0..1000) {
            0 => {
                claims.review(|id| discounted.contains(&id));
            }
            1..50 => {
                discounted.insert(earlier);
            }
            50..100 => {
                claims.release(earlier);
                owners.remove(&earlier);
            }
            _ => {}
        }
        assert!(owners.len() as u64 <= 2 * PART);
    }
    assert_eq!(count_open(claims, 0..10 * PART), owners.len() as u64);
    assert!(owners.values().filter(|address| **address == 0).count() as u64 <= PART);
}

#[test]
fn flood_from_the_same_address_costs_a_gateway_no_renewal_and_no_end() {
    let claims = &mut Ledger::default();
    let own = 0..PART;
    add_all(claims, &caller(0), Scheduled, own.clone());
    let mut states = [RequestState::Sent; 8];
    states[3..].fill(RequestState::Prefilled);
    states[7] = RequestState::Ended;
    for (second, state) in (0..).zip(states) {
        let now = Duration::from_secs(second);
        let flood = report_all(claims, now, RequestState::Sent, PART..5 * PART);
        let expected = if second == 0 { 2 * PART } else { PART / 4 };
        assert!(flood.abs_diff(expected) <= 1, "{flood} in second {second}");
        assert_eq!(report_all(claims, now, state, own.clone()), PART);
    }
}

#[test]
fn repeated_reports_about_open_requests_are_limited() {
    let claims = &mut Ledger::default();
    add_all(claims, &caller(0), Announced, 0..1024);
    let allowed = (0..100).map(|_| report_all(claims, START, RequestState::Sent, 0..1024));
    // The first report and one renewal are free.
    assert_eq!(allowed.sum::<u64>(), 2 * 1024 + 2 * PART);
    assert!(claims.allow_report(START, &caller(1), RequestId(0), RequestState::Sent));
}
