//! The policies other than the cost.

use kvindex_scheduler::EngineRole::{Decode, Prefill};
use kvindex_scheduler::{Offer, Policy, Prefix, Reason, Request};
use std::collections::BTreeSet;

use crate::rig::{Rig, cached, excluding, in_groups, request};

fn under(policy: Policy, text: u64, tokens: u32) -> Request {
    Request {
        policy,
        ..request(text, tokens)
    }
}

#[test]
fn random_ignores_the_best_match() {
    let mut rig = Rig::new(2);
    let offer = cached(&[0, 9000]);
    let engines = (0..200).map(|text| rig.serve(under(Policy::Random, text, 9000), &offer));
    let at_match = engines.filter(|engine| *engine == 1).count();
    assert!((70..130).contains(&at_match), "{at_match}");
}

#[test]
fn round_robin_takes_each_usable_engine_in_turn() {
    for count in [4, 100] {
        let mut rig = Rig::new(count);
        let mut lengths = vec![0; count];
        lengths[2] = 9000;
        let offer = excluding(&cached(&lengths), &[1]);
        let mut round = || {
            (1..count)
                .map(|_| {
                    let assignment = rig.assign(under(Policy::RoundRobin, 1, 9000), &offer);
                    assert_eq!(assignment.reason, Reason::RoundRobin);
                    assignment.plan.first().engine.0
                })
                .collect::<Vec<_>>()
        };
        let first = round();
        assert_eq!(
            first.iter().collect::<BTreeSet<_>>().len(),
            count - 1,
            "{first:?}"
        );
        assert_eq!(round(), first);
    }
}

#[test]
fn round_robin_uses_all_engines_of_all_groups() {
    let groups =
        ["a", "b"].map(|group| [Prefill, Prefill, Decode, Decode].map(|role| (role, group, 0)));
    let offer = in_groups(groups.as_flattened());
    let mut rig = Rig::new(8);
    for text in 0..40 {
        rig.send(under(Policy::RoundRobin, text, 9000), &offer);
    }
    let requests: Vec<_> = (0..8).map(|engine| rig.load(engine).requests).collect();
    assert_eq!(requests, [10; 8]);
}

fn two_buckets() -> Offer {
    in_groups(&[(Decode, "b-long", 0), (Decode, "a-short", 9000)])
}

#[test]
fn length_buckets_ignore_the_best_match_and_skip_an_overloaded_group() {
    let mut rig = Rig::new(2);
    let by_length = |tokens| Request {
        prefix: Prefix::default(),
        ..under(Policy::LengthBuckets, 1, tokens)
    };
    let chosen = [9000, 100, 9000, 200].map(|tokens| rig.serve(by_length(tokens), &two_buckets()));
    assert_eq!(chosen, [0, 1, 0, 1]);
    let burst = [9000; 4].map(|tokens| rig.send(by_length(tokens), &two_buckets()));
    assert_eq!(burst, [0, 0, 0, 1]);
}
