//! The rules of the policy one by one, and its invariants under random calls.
#![allow(clippy::unwrap_used)]

use kvindex_scheduler::{
    Assignment, Cached, Candidate, Ending, EngineId, Hint, MAX_HELD, NoEngine, Placement, Policy,
    Prefix, Reason, Request, RequestId, Role, Scheduler,
};
use std::collections::BTreeSet;
use strum::VariantArray;

#[derive(Default)]
struct Rig {
    scheduler: Scheduler,
    now: f64,
    last: u64,
}

impl Rig {
    /// Returns `None` if the request is held.
    fn submit(&mut self, request: Request, candidates: &[Candidate]) -> Option<Assignment> {
        self.last += 1;
        self.scheduler
            .submit(self.now, RequestId(self.last), request, candidates.to_vec())
            .unwrap();
        self.scheduler
            .dispatch(self.now)
            .pop()
            .map(|(_, assignment)| assignment)
    }

    fn send(&mut self, request: Request, candidates: &[Candidate]) -> u64 {
        self.submit(request, candidates).unwrap().prefill.engine.0
    }

    /// Sends a request and ends it.
    fn serve(&mut self, request: Request, candidates: &[Candidate]) -> u64 {
        let engine = self.send(request, candidates);
        self.finish(Ending::Served);
        engine
    }

    fn finish(&mut self, ending: Ending) {
        self.scheduler
            .finish(self.now, RequestId(self.last), ending);
    }

    /// Returns the requests that are released after this many seconds, with their engines.
    fn after(&mut self, seconds: f64) -> Vec<(u64, u64)> {
        self.now += seconds;
        self.scheduler.tick(self.now);
        self.scheduler
            .dispatch(self.now)
            .iter()
            .map(|(id, it)| (id.0, it.prefill.engine.0))
            .collect()
    }
}

fn engines(cached: &[u32]) -> Vec<Candidate> {
    let engine = |(id, tokens): (u64, &u32)| Candidate {
        cached: Cached::on_device(*tokens),
        ..Candidate::new(EngineId(id))
    };
    (0..).zip(cached).map(engine).collect()
}

fn in_groups(members: &[(Role, &str, u32)]) -> Vec<Candidate> {
    let all = engines(&Vec::from_iter(members.iter().map(|member| member.2)))
        .into_iter()
        .zip(members);
    all.map(|(engine, (role, group, _))| Candidate {
        role: *role,
        group: Some((*group).into()),
        ..engine
    })
    .collect()
}

/// Prompts with the same `text` begin alike.
fn prompt(text: u64, tokens: u32) -> Request {
    let prefix = Prefix::new(&Vec::from_iter(0..u64::from(tokens / 16)), 16, text << 32);
    Request {
        prefix,
        conversation: Some(text),
        max_hold: 30.0,
        ..Request::matched(tokens)
    }
}

#[test]
fn match_is_weighed_against_the_backlog() {
    for (backlog, expected) in [
        (500, (1, Reason::BestMatch)),
        (2000, (0, Reason::BestMatchBusy)),
    ] {
        let mut rig = Rig::default();
        rig.send(prompt(1, backlog), &engines(&[0, 0])[1..]);
        let assignment = rig.submit(prompt(2, 1000), &engines(&[0, 800])).unwrap();
        assert_eq!((assignment.prefill.engine.0, assignment.reason), expected);
    }
}

#[test]
fn hit_counts_by_its_tier() {
    let host = Cached {
        device: 0,
        host: 8000,
        all: 8000,
    };
    let disk = Cached {
        device: 0,
        host: 0,
        all: 8000,
    };
    let best_first = [Cached::on_device(7984), host, disk, Cached::on_device(4000)];
    let all = Vec::from_iter(
        engines(&[0; 4])
            .into_iter()
            .zip(best_first)
            .rev()
            .map(|(it, cached)| Candidate { cached, ..it }),
    );
    let assignment = Rig::default()
        .submit(
            Request {
                fallbacks: 9,
                ..prompt(1, 8000)
            },
            &all,
        )
        .unwrap();
    assert_eq!(
        (assignment.prefill.engine, assignment.fallbacks),
        (EngineId(0), [1, 2, 3].map(EngineId).into())
    );
}

#[test]
fn conversations_with_one_system_prompt_spread_and_stay() {
    let mut rig = Rig::default();
    let mut cached = [0; 4];
    let mut counts = [0; 4];
    for text in 0..16 {
        let engine = rig.serve(prompt(text, 14_000), &engines(&cached)) as usize;
        cached[engine] = 12_000;
        counts[engine] += 1;
        let mut next_turn = cached;
        next_turn[engine] = 14_000;
        assert_eq!(
            rig.serve(prompt(text, 14_100), &engines(&next_turn)) as usize,
            engine
        );
    }
    assert!(counts.iter().all(|count| *count <= 6), "{counts:?}");
}

#[test]
fn conversation_stays_in_a_large_idle_fleet() {
    let mut rig = Rig::default();
    let mut cached = [0; 1000];
    let engine = rig.serve(prompt(1, 50_000), &engines(&cached));
    cached[engine as usize] = 50_000;
    assert_eq!(rig.serve(prompt(1, 90_000), &engines(&cached)), engine);
}

#[test]
fn prompt_in_flight_counts_as_cached_unless_it_is_refused_or_never_appears() {
    for (ending, seconds, expected) in [
        (None, 1.0, 1600),
        (Some(Ending::Served), 1.0, 1600),
        (Some(Ending::Served), 3.0, 0),
        (Some(Ending::Cancelled), 0.0, 0),
    ] {
        let mut rig = Rig::default();
        rig.send(prompt(1, 1600), &engines(&[0, 0]));
        ending.into_iter().for_each(|ending| rig.finish(ending));
        rig.after(seconds);
        assert_eq!(
            rig.submit(prompt(1, 1700), &engines(&[0, 0]))
                .unwrap()
                .prefill
                .cached
                .all,
            expected,
            "{ending:?}"
        );
    }
}

#[test]
fn long_prompts_wait_for_any_free_engine_shortest_first() {
    let mut rig = Rig::default();
    let all = engines(&[0, 0]);
    assert_eq!(
        [1, 2].map(|text| rig.send(prompt(text, 50_000), &all)),
        [0, 1]
    );
    assert_eq!(
        [(3, 20_000), (4, 10_000)].map(|(text, tokens)| rig.submit(prompt(text, tokens), &all)),
        [None, None]
    );
    rig.serve(prompt(5, 2000), &all);
    rig.scheduler.end_prefill(0.0, RequestId(2));
    assert_eq!(rig.after(0.0), [(4, 1)]);
    // Without a first token, the index shows the end.
    assert!(
        rig.scheduler
            .record_cached(0.0, RequestId(4), EngineId(1), 4000)
    );
    assert_eq!(
        (
            rig.after(0.0),
            rig.scheduler.load(EngineId(1)).backlog_tokens
        ),
        (vec![], 6000)
    );
    assert!(
        !rig.scheduler
            .record_cached(0.0, RequestId(4), EngineId(1), 10_000)
    );
    assert_eq!(rig.after(0.0), [(3, 1)]);
}

#[test]
fn holding_has_limits() {
    let one = engines(&[0]);
    let busy = |tokens| {
        let mut rig = Rig::default();
        rig.send(prompt(1, tokens), &one);
        assert_eq!(rig.submit(prompt(2, 9000), &one), None);
        rig
    };
    let mut rig = busy(200_000);
    let released = vec![(2, 0)];
    assert_eq!(
        [rig.after(29.0), rig.after(1.0)],
        [vec![], released.clone()],
        "the time limit"
    );
    rig = busy(5000);
    assert_eq!(
        [rig.after(2.0), rig.after(4.0)],
        [vec![], released.clone()],
        "a prefill without progress"
    );
    rig = busy(9000);
    for (running, expected) in [(1, vec![]), (2, released)] {
        rig.scheduler
            .record_metrics(0.0, &[EngineId(0)], 0, running);
        assert_eq!(rig.after(0.0), expected, "other clients");
    }
    rig = busy(9000);
    assert!(
        rig.submit(
            Request {
                known_tokens: 0,
                ..prompt(3, 9000)
            },
            &one
        )
        .is_some(),
        "a blind request"
    );
    let held = (10..1000)
        .take_while(|text| rig.submit(prompt(*text, 9000), &one).is_none())
        .count();
    assert_eq!(held + 1, MAX_HELD);
}

#[test]
fn only_a_clear_difference_in_speed_is_learnt() {
    for (slow_seconds, expected) in [(1.3, 1.0), (4.0, 2.0)] {
        let mut rig = Rig::default();
        for text in 0..40 {
            let engine = text as usize % 2;
            rig.send(prompt(text, 20_000), &engines(&[0, 0])[engine..=engine]);
            rig.after([slow_seconds, 1.0][engine]);
            rig.scheduler.end_prefill(rig.now, RequestId(rig.last));
            rig.finish(Ending::Served);
        }
        assert!((rig.scheduler.load(EngineId(0)).slowness - expected).abs() < 0.01);
        assert_eq!(
            rig.send(prompt(99, 9000), &engines(&[3000, 0])),
            u64::from(expected > 1.0)
        );
    }
}

#[test]
fn time_of_a_cancelled_or_stalled_prefill_does_not_count_for_the_next() {
    for is_cancelled in [true, false] {
        let mut rig = Rig::default();
        rig.send(prompt(1, 20_000), &engines(&[0]));
        rig.send(prompt(2, 500), &engines(&[0]));
        rig.after(if is_cancelled { 10.0 } else { 30.0 });
        rig.scheduler
            .finish(rig.now, RequestId(1), Ending::Cancelled);
        rig.after(1.0);
        assert_eq!(
            (
                rig.scheduler.load(EngineId(0)).backlog_tokens,
                rig.scheduler.stalled_prefills()
            ),
            (500, u64::from(!is_cancelled))
        );
    }
}

#[test]
fn engine_with_the_adapter_is_preferred_and_a_failing_one_avoided() {
    let mut rig = Rig::default();
    let all = engines(&[0, 0]);
    let chosen = [(1, 7), (2, 7), (3, 8), (4, 7), (5, 8)].map(|(text, adapter)| {
        rig.serve(
            Request {
                adapter: Some(adapter),
                ..prompt(text, 100)
            },
            &all,
        )
    });
    assert_eq!(chosen, [0, 0, 1, 0, 1]);
    rig.send(prompt(6, 100), &all[1..]);
    rig.finish(Ending::Failed);
    assert_eq!(
        [7, 8].map(|text| rig.serve(prompt(text, 100), &all)),
        [0, 0]
    );
    rig.after(10.0);
    assert_eq!(rig.serve(prompt(9, 100), &all), 1);
}

#[test]
fn request_is_split_within_a_group_when_that_pays() {
    use Role::{Decode, Prefill};
    let all = in_groups(&[
        (Prefill, "a", 0),
        (Decode, "a", 0),
        (Prefill, "b", 640),
        (Decode, "b", 0),
        (Decode, "b", 640),
    ]);
    let route = |request, candidates: &[Candidate]| {
        let Placement {
            prefill, decode, ..
        } = Rig::default()
            .submit(request, candidates)
            .unwrap()
            .placement();
        (prefill.0, decode.map(|decode| decode.0))
    };
    assert_eq!(route(prompt(1, 1000), &all), (2, Some(4)));
    assert_eq!(route(prompt(1, 700), &all), (4, None));
    assert_eq!(
        route(
            Request {
                always_split: true,
                ..prompt(1, 700)
            },
            &all
        ),
        (2, Some(4))
    );
    assert_eq!(
        route(prompt(1, 1000), &all[..3]),
        (0, Some(1)),
        "b has no decode engine"
    );
    assert_eq!(
        route(prompt(1, 1000), &all[3..]),
        (4, None),
        "there is no prefill engine"
    );
    assert_eq!(
        Scheduler::default().submit(0.0, RequestId(1), prompt(1, 9), all[..1].to_vec()),
        Err(NoEngine)
    );
}

#[test]
fn request_that_must_be_split_avoids_a_group_without_a_prefill_engine() {
    let all = in_groups(&[
        (Role::Decode, "a", 0),
        (Role::Prefill, "b", 0),
        (Role::Decode, "b", 0),
    ]);
    let request = |text, policy| Request {
        always_split: true,
        policy,
        ..prompt(text, 9000)
    };
    let mut rig = Rig::default();
    for (text, policy) in (0..30).zip(Policy::VARIANTS.iter().copied().cycle()) {
        assert_eq!(rig.serve(request(text, policy), &all), 1, "{policy:?}");
    }
    assert_eq!(
        rig.serve(request(30, Policy::Cost), &all[..2]),
        0,
        "there is no pair"
    );
    rig.send(request(31, Policy::Cost), &all);
    assert_eq!(rig.submit(request(32, Policy::Cost), &all), None);
    rig.scheduler.refresh(RequestId(rig.last), all);
    assert_eq!(rig.after(0.0), []);
}

#[test]
fn index_ends_all_prefills_of_a_long_queue_and_frees_the_prefill_engine() {
    let mut rig = Rig::default();
    let pair = in_groups(&[(Role::Prefill, "a", 0), (Role::Decode, "a", 0)]);
    for text in 1..=200 {
        rig.send(
            Request {
                is_streamed: false,
                ..prompt(text, 1000)
            },
            &pair,
        );
    }
    for id in (1..=200).map(RequestId) {
        let wants_more =
            [0, 496, 992].map(|tokens| rig.scheduler.record_cached(0.0, id, EngineId(0), tokens));
        assert_eq!(wants_more, [true, true, false], "{id:?}");
    }
    assert_eq!(
        [0, 1].map(|engine| rig.scheduler.load(EngineId(engine)).requests),
        [0, 200]
    );
}

#[test]
fn blind_request_follows_its_conversation_or_its_hint() {
    let mut rig = Rig::default();
    let all = engines(&[0; 3]);
    rig.serve(prompt(1, 8000), &all[1..]);
    for (hint, expected) in [
        (None, (1, 7000, Reason::SameConversation)),
        (
            Some(Hint::Agreed(EngineId(2))),
            (2, 0, Reason::ConversationHash),
        ),
    ] {
        let it = rig
            .submit(
                Request {
                    tokens: 9000,
                    conversation: Some(1),
                    hint,
                    ..Request::default()
                },
                &all,
            )
            .unwrap();
        assert_eq!(
            (it.prefill.engine.0, it.prefill.cached.all, it.reason),
            expected
        );
    }
}

#[test]
fn other_policies_ignore_the_best_match() {
    let mut rig = Rig::default();
    let all = in_groups(&[(Role::Decode, "b-long", 0), (Role::Decode, "a-short", 9000)]);
    let second: u64 = (0..200)
        .map(|text| {
            rig.serve(
                Request {
                    policy: Policy::Random,
                    ..prompt(text, 9000)
                },
                &all,
            )
        })
        .sum();
    assert!((70..130).contains(&second), "{second}");
    let by_length = |tokens| Request {
        policy: Policy::LengthBuckets,
        ..prompt(1, tokens)
    };
    assert_eq!(
        [9000, 100, 9000, 200].map(|tokens| rig.serve(by_length(tokens), &all)),
        [0, 1, 0, 1]
    );
    let burst = [9000; 4].map(|tokens| {
        rig.send(
            Request {
                prefix: Prefix::default(),
                ..by_length(tokens)
            },
            &all,
        )
    });
    assert_eq!(burst, [0, 0, 0, 1], "an overloaded group is skipped");
}

#[test]
fn random_calls_assign_each_request_once_and_in_time_and_leave_no_load() {
    for seed in kvindex_testkit::seeds(60, 600) {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut rig = Rig::default();
        let mut waiting = BTreeSet::new();
        let count = [1, 5, 90][seed as usize % 3];
        for id in 0..150 {
            let mut all = engines(&Vec::from_iter((0..count).map(|_| random.u32(..9000))));
            for it in &mut all[1..] {
                it.role = random
                    .choice([Role::Aggregate, Role::Prefill, Role::Decode])
                    .unwrap();
                it.group = random.bool().then(|| "a".into());
            }
            let request = Request {
                policy: Policy::VARIANTS[random.usize(..8).saturating_sub(5)],
                is_streamed: random.bool(),
                ..prompt(random.u64(..50), random.u32(..40_000))
            };
            let scheduler = &mut rig.scheduler;
            let other = RequestId(random.u64(..=id));
            let engine = EngineId(random.u64(..count));
            scheduler
                .submit(rig.now, RequestId(id), request.clone(), all.clone())
                .unwrap();
            waiting.insert(id);
            let call = random.u8(..6);
            match call {
                0 => {
                    scheduler.finish(
                        rig.now,
                        other,
                        random.choice([Ending::Served, Ending::Failed]).unwrap(),
                    );
                }
                1 => scheduler.announce(
                    rig.now,
                    other,
                    request,
                    Placement {
                        prefill: engine,
                        decode: None,
                        cached: Cached::default(),
                    },
                ),
                2 => scheduler.refresh(other, all),
                3 => drop(scheduler.record_cached(rig.now, other, engine, random.u32(..))),
                _ => scheduler.end_prefill(rig.now, other),
            }
            waiting.retain(|id| call > 1 || *id != other.0);
            for (id, _) in rig.after(if id == 149 { 31.0 } else { random.f64() / 10.0 }) {
                assert!(waiting.remove(&id), "seed {seed}: {id} was not waiting");
            }
        }
        assert!(waiting.is_empty(), "seed {seed}: {waiting:?}");
        (0..150).for_each(|id| rig.scheduler.finish(rig.now, RequestId(id), Ending::Served));
        let mut loads = (0..count).map(|engine| rig.scheduler.load(EngineId(engine)));
        assert!(
            loads.all(|load| load.requests == 0 && load.backlog_tokens == 0),
            "seed {seed}"
        );
        rig.after(3600.0);
        rig.after(3600.0);
        assert_eq!(rig.scheduler.engine_count(), 0, "seed {seed}");
    }
}
