//! Prefill and decode engines.

use kvindex_scheduler::EngineRole::{Aggregate, Decode, Encode, Prefill};
use kvindex_scheduler::{
    Candidate, Candidates, Ending, EngineId, NoEngine, Offer, Policy, Request, RequestId,
};
use std::collections::BTreeSet;
use std::sync::Arc;

use crate::rig::{Rig, SECOND, empty, excluding, in_groups, request};

fn always_split(request: Request) -> Request {
    Request {
        always_split: true,
        ..request
    }
}

#[test]
fn request_is_split_within_a_group_when_that_pays() {
    let all = in_groups(&[
        (Prefill, "a", 0),
        (Decode, "a", 0),
        (Prefill, "b", 6400),
        (Decode, "b", 0),
        (Decode, "b", 6400),
    ]);
    let route = |request, offer: &Offer| {
        let placement = Rig::new(5).assign(request, offer).placement();
        (
            placement.plan.first().0,
            placement.plan.decoder().map(|engine| engine.0),
        )
    };
    let long = || request(1, 10_000);
    let short = || request(1, 6460);
    assert_eq!(route(long(), &all), (2, Some(4)));
    assert_eq!(route(short(), &all), (4, None));
    assert_eq!(route(always_split(short()), &all), (2, Some(4)));
    let b_cannot_decode = excluding(&all, &[3, 4]);
    assert_eq!(route(long(), &b_cannot_decode), (0, Some(1)));
    let without_prefill = excluding(&all, &[0, 1, 2]);
    assert_eq!(route(long(), &without_prefill), (4, None));
}

/// Offers prefill engines with even ids, and decode engines with odd ids. An engine's class is its
/// id modulo 6, and only the `allowed` classes may pair.
fn in_classes(size: usize, allowed: &[(usize, usize)]) -> Offer {
    let listed = (0..size).map(|number| Candidate {
        role: [Prefill, Decode][number % 2],
        class: number % 6,
        ..Candidate::new(EngineId(number as u32))
    });
    let may_pair = |prefill, decode| allowed.contains(&(prefill, decode));
    Offer::new(Arc::new(Candidates::new(listed, may_pair)))
}

#[test]
fn every_policy_forms_only_allowed_pairs_also_if_that_is_not_transitive() {
    let allowed = [(0, 1), (2, 1), (2, 3)];
    // The larger fleet needs a shortlist.
    for size in [6, 120] {
        let offer = in_classes(size, &allowed);
        let mut formed = BTreeSet::new();
        let mut rig = Rig::new(size);
        for (text, policy) in (0..200).zip(Policy::ALL.iter().copied().cycle()) {
            let request = Request {
                policy,
                ..always_split(request(text, 9000))
            };
            let plan = rig.assign(request, &offer).placement().plan;
            rig.finish(rig.last(), Ending::Served);
            formed.insert((
                plan.first().index() % 6,
                plan.decoder().unwrap().index() % 6,
            ));
        }
        assert_eq!(formed, BTreeSet::from(allowed), "{size} engines");
    }
}

#[test]
fn decode_engine_that_may_pair_with_no_engine_serves_alone() {
    let offer = in_classes(4, &[(0, 1)]);
    let plan = |excluded: &[u32]| {
        let offer = excluding(&offer, excluded);
        let plan = Rig::new(4)
            .assign(request(1, 9000), &offer)
            .placement()
            .plan;
        (plan.first().0, plan.decoder().map(|engine| engine.0))
    };
    assert_eq!(plan(&[3]), (0, Some(1)));
    assert_eq!(plan(&[1]), (3, None));
    assert_eq!(plan(&[0, 3]), (1, None));
}

#[test]
fn prefill_engines_alone_serve_nothing() {
    let mut rig = Rig::new(2);
    let pair = in_groups(&[(Prefill, "a", 0), (Decode, "a", 0)]);
    let offer = excluding(&pair, &[1]);
    let result = rig
        .scheduler
        .submit(rig.now, RequestId(1), request(1, 9), offer);
    assert!(matches!(result, Err(NoEngine { .. })), "{result:?}");
}

#[test]
fn encoder_is_never_chosen() {
    let all = in_groups(&[(Encode, "a", 6400), (Aggregate, "a", 0)]);
    let mut rig = Rig::new(2);
    for (text, policy) in (0..8).zip(Policy::ALL.iter().copied().cycle()) {
        let request = Request {
            policy,
            ..request(text, 9000)
        };
        assert_eq!(rig.serve(request, &all), 1, "{policy:?}");
    }
}

#[test]
fn request_that_must_be_split_avoids_a_group_without_a_prefill_engine() {
    let all = in_groups(&[(Decode, "a", 0), (Prefill, "b", 0), (Decode, "b", 0)]);
    let split = |text, policy| Request {
        policy,
        ..always_split(request(text, 9000))
    };
    let mut rig = Rig::new(3);
    for (text, policy) in (0..30).zip(Policy::ALL.iter().copied().cycle()) {
        assert_eq!(rig.serve(split(text, policy), &all), 1, "{policy:?}");
    }
    let no_pair = excluding(&all, &[2]);
    assert_eq!(rig.serve(split(30, Policy::Cost), &no_pair), 0);

    rig.send(split(31, Policy::Cost), &all);
    rig.enqueue(split(32, Policy::Cost), &all);
    assert_eq!(rig.pass(SECOND), []);
}

#[test]
fn index_ends_all_prefills_of_a_long_queue_and_frees_the_prefill_engine() {
    let mut rig = Rig::new(2);
    let pair = in_groups(&[(Prefill, "a", 0), (Decode, "a", 0)]);
    for text in 1..=200 {
        let not_streamed = Request {
            is_streamed: false,
            ..request(text, 1000)
        };
        rig.send(not_streamed, &pair);
    }
    for id in (1..=200).map(RequestId) {
        let wants_more = [0, 496, 992].map(|tokens| {
            rig.scheduler
                .record_cached(rig.now, id, EngineId(0), tokens)
        });
        assert_eq!(wants_more, [true, true, false], "{id:?}");
    }
    assert_eq!([0, 1].map(|engine| rig.load(engine).requests), [0, 200]);
}

#[test]
fn answers_spread_over_the_decode_engines_of_a_group() {
    let mut rig = Rig::new(3);
    let group = in_groups(&[(Prefill, "a", 0), (Decode, "a", 0), (Decode, "a", 0)]);
    for text in 0..20 {
        rig.send(request(text, 5000), &group);
        rig.compute(rig.last());
    }
    let requests = [0, 1, 2].map(|engine| rig.load(engine).requests);
    assert_eq!(requests, [0, 10, 10]);
}

#[test]
fn request_at_its_prefill_engine_is_not_missed_at_its_decode_engine() {
    let mut rig = Rig::new(2);
    let pair = in_groups(&[(Prefill, "a", 0), (Decode, "a", 0)]);
    rig.send(request(1, 400_000), &pair);
    for _ in 0..5 {
        rig.pass(SECOND);
        rig.read(0, 1);
        rig.read(1, 0);
    }
    assert!(!rig.scheduler.is_discounted(rig.last()));
}

#[test]
fn decode_engines_without_prefill_engines_act_as_aggregate_ones() {
    let choices = |offer: Offer| {
        let mut rig = Rig::new(3);
        rig.serve(request(99, 100_000), &excluding(&offer, &[1, 2]));
        let tokens = |text| 1000 + 700 * (text as u32 % 7);
        (0..30)
            .map(|text| rig.serve(request(text, tokens(text)), &offer))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        choices(in_groups(&[(Decode, "a", 0); 3])),
        choices(empty(3))
    );
}
