//! Fleets in which the scheduler does not price every engine. It must still find the one that
//! matters.

use kvindex_scheduler::{Ending, EngineId, EngineRole, Hint, Request, RequestId};

use crate::rig::{Rig, SECOND, cached, empty, in_groups, only, request};

/// A fleet whose engines each generate one answer, and one engine of it.
struct Case {
    rig: Rig,
    size: usize,
    special: u32,
}

fn for_random_fleets(check: impl Fn(Case)) {
    for seed in kvindex_testkit::seeds(12, 200) {
        let mut random = fastrand::Rng::with_seed(seed);
        let size = [33, 70, 300, 1500][seed as usize % 4];
        let mut rig = Rig::new(size);
        for engine in 0..size as u32 {
            rig.send(request(1000 + u64::from(engine), 100), &only(engine));
        }
        rig.pass(rig.scheduler.prefill_time(100));
        for id in (1..=size as u64).map(RequestId) {
            rig.end_prefill(id);
        }
        let special = random.u32(..size as u32);
        println!("seed {seed}: engine {special} of {size}");
        check(Case { rig, size, special });
    }
}

#[test]
fn longest_match_is_found_among_many_shorter_ones() {
    for_random_fleets(|mut case| {
        let shorter = (0..case.size as u32).map(|engine| 1000 + engine % 50 * 16);
        let mut lengths: Vec<_> = shorter.into_iter().collect();
        lengths[case.special as usize] = 30_000;
        let engine = case.rig.send(request(1, 31_000), &cached(&lengths));
        assert_eq!(engine, case.special);
    });
}

#[test]
fn prompt_in_flight_is_found() {
    for_random_fleets(|mut case| {
        case.rig.send(request(1, 30_000), &only(case.special));
        case.rig.pass(SECOND);
        case.rig.end_prefill(case.rig.last());
        let other_conversation = Request {
            conversation: Some(2),
            ..request(1, 31_000)
        };
        let engine = case.rig.send(other_conversation, &empty(case.size));
        assert_eq!(engine, case.special);
    });
}

#[test]
fn hinted_engine_is_found() {
    for_random_fleets(|mut case| {
        let blind = Request {
            hint: Some(Hint::Sent(EngineId(case.special), 30_000)),
            ..Request::unmatched(31_000)
        };
        assert_eq!(case.rig.send(blind, &empty(case.size)), case.special);
    });
}

#[test]
fn engine_with_the_adapter_is_found() {
    for_random_fleets(|mut case| {
        let with_adapter = |text| Request {
            adapter: Some(7),
            ..request(text, 100)
        };
        case.rig.serve(with_adapter(1), &only(case.special));
        let engine = case.rig.send(with_adapter(2), &empty(case.size));
        assert_eq!(engine, case.special);
    });
}

#[test]
fn only_idle_engine_is_found() {
    for_random_fleets(|mut case| {
        let its_request = RequestId(u64::from(case.special) + 1);
        case.rig.finish(its_request, Ending::Cancelled);
        let engine = case.rig.send(request(1, 100), &empty(case.size));
        assert_eq!(engine, case.special);
    });
}

#[test]
fn only_engine_that_becomes_free_takes_the_waiting_request() {
    for_random_fleets(|mut case| {
        let all = empty(case.size);
        let mut prefills = vec![RequestId(0); case.size];
        for text in 0..case.size as u64 {
            let engine = case.rig.send(request(10_000 + text, 20_000), &all);
            prefills[engine as usize] = case.rig.last();
        }
        let waiting = case.rig.enqueue(request(1, 20_000), &all);
        case.rig.compute(prefills[case.special as usize]);
        assert_eq!(case.rig.dispatch(), [(waiting.0, case.special)]);
    });
}

#[test]
fn prefill_engine_with_the_match_gets_a_decode_engine_of_its_group() {
    for_random_fleets(|mut case| {
        let names: Vec<_> = (0..case.size / 2).map(|group| group.to_string()).collect();
        let pairs = names.iter().map(|name| {
            [EngineRole::Prefill, EngineRole::Decode].map(|role| (role, name.as_str(), 0))
        });
        let mut members: Vec<_> = pairs.flatten().collect();
        let prefill = case.special as usize % members.len() / 2 * 2;
        members[prefill].2 = 30_000;
        let assignment = case.rig.assign(request(1, 32_000), &in_groups(&members));
        let placement = assignment.placement();
        assert_eq!(placement.plan.first().index(), prefill);
        assert_eq!(
            placement.plan.decoder().map(|engine| engine.index()),
            Some(prefill + 1)
        );
    });
}
