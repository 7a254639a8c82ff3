//! The order of the queue: priorities, fair shares, size and age. Also shedding.

use kvindex_scheduler::{Decision, Ending, FlowId, Precedence, QueueLoad, Request, RequestId};
use std::time::Duration;

use crate::fleet::{Fleet, Hardware, Job, USUAL};
use crate::rig::{Rig, SECOND, TICK, cached, only, request};

fn in_flow(flow: u64) -> Precedence {
    Precedence {
        flow: FlowId(flow),
        ..Precedence::default()
    }
}

fn with_priority(priority: i32) -> Precedence {
    Precedence {
        priority,
        ..Precedence::default()
    }
}

fn sheddable() -> Precedence {
    Precedence {
        is_sheddable: true,
        ..with_priority(-1)
    }
}

fn request_with(precedence: Precedence, text: u64, tokens: u32) -> Request {
    Request {
        precedence,
        ..request(text, tokens)
    }
}

/// Lets prompts of these lengths wait for one engine. Returns their positions in the order in which
/// they leave.
fn dispatch_order(waiting: &[(Precedence, u32)]) -> Vec<u64> {
    let requests = (2..).zip(waiting);
    let requests =
        requests.map(|(text, (precedence, tokens))| request_with(*precedence, text, *tokens));
    leaving_order(&requests.collect::<Vec<_>>())
}

fn leaving_order(waiting: &[Request]) -> Vec<u64> {
    let mut rig = Rig::new(1);
    rig.send(request_with(in_flow(99), 1, 20_000), &only(0));
    for request in waiting {
        rig.enqueue(request.clone(), &only(0));
    }
    let mut computing = RequestId(1);
    let mut order = Vec::new();
    for _ in waiting {
        rig.compute(computing);
        let [(next, _)] = rig.dispatch()[..] else {
            panic!("one request must leave after {order:?}");
        };
        computing = RequestId(next);
        order.push(next - 2);
    }
    order
}

/// Returns one engine with four batch slots. It is full, and its answers end one after another.
fn full_engine() -> Fleet {
    let mut fleet = Fleet::new(&[Hardware {
        batch_slots: 4,
        ..USUAL
    }]);
    fleet.submit_every(SECOND / 2, 16, |fleet| Job::new(fleet.prompt(100), 200));
    assert_eq!(fleet.rig.load(0).batch_slots, Some(4));
    fleet
}

fn mean_wait<'a>(jobs: impl Iterator<Item = &'a Job>) -> Duration {
    let times: Vec<_> = jobs.map(Job::time_to_first_token).collect();
    times.iter().sum::<Duration>() / times.len() as u32
}

#[test]
fn priority_outranks_size_and_age() {
    let waiting = [
        (with_priority(-1), 9000),
        (with_priority(0), 12_000),
        (with_priority(5), 40_000),
    ];
    assert_eq!(dispatch_order(&waiting), [2, 1, 0]);
}

#[test]
fn request_priority_orders_one_flow_but_not_the_priorities() {
    let asking = |request_priority, priority| Precedence {
        request_priority,
        ..with_priority(priority)
    };
    let waiting = [
        (asking(i64::MIN, 0), 9000),
        (asking(0, 0), 9000),
        (asking(i64::MAX, 0), 30_000),
        (asking(-5, 1), 30_000),
    ];
    assert_eq!(dispatch_order(&waiting), [3, 2, 1, 0]);
}

#[test]
fn request_priority_orders_different_flows_only_if_it_may() {
    for (crosses_flows, expected) in [(false, 0..=1), (true, 3..=3)] {
        let asking = |flow, request_priority| Precedence {
            request_priority,
            crosses_flows,
            ..in_flow(flow)
        };
        let modest = (asking(1, 0), 9000);
        let pushy = (asking(2, 100), 9000);
        let order = dispatch_order(&[modest, pushy, pushy, pushy]);
        let position = order.iter().position(|request| *request == 0).unwrap();
        assert!(expected.contains(&position), "{order:?}");
    }
}

#[test]
fn new_flow_does_not_wait_for_the_flood_of_another() {
    let mut waiting = vec![(in_flow(1), 9000); 30];
    waiting.push((in_flow(2), 9000));
    let order = dispatch_order(&waiting);
    assert!(order[..2].contains(&30), "{order:?}");
}

/// Runs two batch jobs for two minutes. Returns the share of flow 1 in the tokens that are computed
/// meanwhile.
fn share_of_first_flow(fleet: &mut Fleet, open: [usize; 2], tokens: [u32; 2]) -> f64 {
    let start = fleet.rig.now;
    while fleet.rig.now < start + 120 * SECOND {
        fleet.keep_open(open[0], in_flow(1), tokens[0]);
        fleet.keep_open(open[1], in_flow(2), tokens[1]);
        fleet.run(TICK);
    }
    let [first, second] = [1, 2].map(|flow| {
        let computed = fleet
            .jobs
            .iter()
            .filter(|job| job.first_token > Some(start))
            .filter(|job| job.request.precedence == in_flow(flow));
        computed
            .map(|job| f64::from(job.request.tokens))
            .sum::<f64>()
    });
    first / (first + second)
}

#[test]
fn flows_get_equal_shares_whatever_their_number_and_size_of_requests() {
    for (open, tokens) in [
        ([30, 6], [5000, 5000]),
        ([6, 6], [4000, 20_000]),
        ([20, 20], [3000, 12_000]),
        // Short prompts, against short and against long ones.
        ([60, 20], [1000, 1000]),
        ([40, 6], [1000, 12_000]),
    ] {
        let share = share_of_first_flow(&mut Fleet::new(&[USUAL; 2]), open, tokens);
        let is_fair = (0.45..=0.55).contains(&share);
        assert!(is_fair, "{open:?} of {tokens:?}: {share}");
    }
}

#[test]
fn flow_neither_saves_up_a_share_nor_pays_for_having_been_alone() {
    let mut fleet = Fleet::new(&[USUAL; 2]);
    fleet.keep_open(1, in_flow(2), 5000);
    while fleet.rig.now < 120 * SECOND {
        fleet.keep_open(10, in_flow(1), 5000);
        fleet.run(TICK);
    }
    let share = share_of_first_flow(&mut fleet, [10, 10], [5000, 5000]);
    assert!((0.45..=0.55).contains(&share), "{share}");
}

#[test]
fn later_requests_delay_a_long_prompt_by_a_few_times_its_prefill() {
    for flow in [1, 2] {
        for tokens in [10_000, 40_000] {
            let mut fleet = Fleet::new(&[USUAL; 2]);
            let run_batch_job = |fleet: &mut Fleet, seconds: u32| {
                for _ in 0..seconds * 20 {
                    fleet.keep_open(6, in_flow(1), 3000);
                    fleet.run(TICK);
                }
            };
            run_batch_job(&mut fleet, 10);
            let prompt = fleet.prompt(tokens);
            let long = fleet.submit(Job::new(prompt, 1).with(in_flow(flow)));
            run_batch_job(&mut fleet, 40);
            // The six earlier requests take a second.
            let in_order_of_arrival = SECOND + USUAL.prompt_token_time * tokens;
            let time = fleet.jobs[long].time_to_first_token();
            let is_bounded = time < 2 * in_order_of_arrival;
            assert!(is_bounded, "flow {flow}, {tokens} tokens: {time:?}");
        }
    }
}

#[test]
fn short_prompts_do_not_starve_a_longer_one_of_their_flow() {
    for tokens in [2000, 5000, 40_000] {
        let mut fleet = Fleet::new(&[USUAL; 2]);
        let run_batch_job = |fleet: &mut Fleet, seconds: u32| {
            for _ in 0..seconds * 20 {
                fleet.keep_open(32, in_flow(1), 1000);
                fleet.run(TICK);
            }
        };
        run_batch_job(&mut fleet, 10);
        let prompt = fleet.prompt(tokens);
        let longer = fleet.submit(Job::new(prompt, 1).with(in_flow(1)));
        run_batch_job(&mut fleet, 40);
        // The 32 earlier requests take 1.6 s.
        let in_order_of_arrival = 2 * SECOND + USUAL.prompt_token_time * tokens;
        let time = fleet.jobs[longer].time_to_first_token();
        assert!(time < 2 * in_order_of_arrival, "{tokens} tokens: {time:?}");
    }
}

#[test]
fn high_priority_waits_half_as_long_at_most_when_the_engines_are_saturated() {
    let few_slots = Hardware {
        batch_slots: 8,
        ..USUAL
    };
    // Both loads ask for about 1.2 times the capacity: of prefill, and of batch slots.
    for (hardware, tokens, output_tokens) in [(USUAL, 5000, 1), (few_slots, 100, 200)] {
        let mut fleet = Fleet::new(&[hardware; 2]);
        fleet.submit_every(Duration::from_millis(210), 400, |fleet| {
            let priority = i32::from(fleet.jobs.len().is_multiple_of(4));
            Job::new(fleet.prompt(tokens), output_tokens).with(with_priority(priority))
        });
        fleet.drain();
        let [usual, high] = [0, 1].map(|priority| {
            let has_priority = |job: &&Job| job.request.precedence.priority == priority;
            mean_wait(fleet.jobs.iter().filter(has_priority))
        });
        assert!(high < usual / 2, "{tokens} tokens: {high:?}, {usual:?}");
    }
}

#[test]
fn short_prompts_of_one_flow_do_not_wait_even_at_a_full_engine() {
    let mut fleet = full_engine();
    fleet.submit_every(TICK, 20, |fleet| Job::new(fleet.prompt(100), 200));
    fleet.drain();
    assert!(fleet.jobs.iter().all(|job| job.waited.is_zero()));
}

#[test]
fn short_prompts_of_rivals_do_not_wait_while_the_engine_has_slots() {
    let mut fleet = Fleet::new(&[USUAL]);
    fleet.submit_every(TICK, 100, |fleet| {
        let number = fleet.jobs.len();
        let precedence = Precedence {
            priority: number as i32 % 2,
            ..in_flow(number as u64 % 3)
        };
        Job::new(fleet.prompt(100), 200).with(precedence)
    });
    fleet.drain();
    assert!(fleet.jobs.iter().all(|job| job.waited.is_zero()));
}

#[test]
fn short_prompt_of_a_rival_passes_a_flood_at_a_full_engine() {
    for rival in [in_flow(2), with_priority(1)] {
        let mut fleet = full_engine();
        let submit_rival = |fleet: &mut Fleet| {
            let prompt = fleet.prompt(100);
            fleet.submit(Job::new(prompt, 200).with(rival))
        };
        // The scheduler cannot take back requests, so it must know of the rival before the flood.
        submit_rival(&mut fleet);
        fleet.submit_every(TICK, 20, |fleet| Job::new(fleet.prompt(100), 200));
        let flood = fleet.jobs.len() - 20..fleet.jobs.len();
        let late = submit_rival(&mut fleet);
        fleet.drain();
        let is_earlier = |job: &&Job| job.first_token < fleet.jobs[late].first_token;
        let earlier = fleet.jobs[flood].iter().filter(is_earlier).count();
        assert!(earlier <= 6, "{rival:?}: {earlier}");
    }
}

/// The example of docs/router/queue.md.
#[test]
fn chat_that_was_idle_waits_for_at_most_one_answer_of_a_job_whose_prompts_are_all_served() {
    const PROMPTS: usize = 1000;
    let mut fleet = full_engine();
    fleet.drain();
    let job_precedence = Precedence {
        is_outranked: true,
        ..Precedence::default()
    };
    let submit = |fleet: &mut Fleet, precedence| {
        let prompt = fleet.prompt(100);
        let mut job = Job::new(prompt, 200).with(precedence);
        job.request.queue_timeout = Duration::MAX;
        fleet.submit(job)
    };
    let alone = submit(&mut fleet, job_precedence);
    let began = fleet.rig.now;
    fleet.drain();
    let answer_time = fleet.rig.now - began;

    let mut questions = Vec::new();
    let count = |fleet: &Fleet, holds: fn(&Job) -> bool| {
        let jobs = fleet.jobs[alone + 1..].iter();
        jobs.filter(|job| job.request.precedence == job_precedence && holds(job))
            .count()
    };
    for _ in 0..PROMPTS {
        submit(&mut fleet, job_precedence);
    }
    for second in 1.. {
        if count(&fleet, |job| job.engine.is_some()) == PROMPTS {
            break;
        }
        fleet.run(SECOND);
        if second % 45 == 0 {
            questions.push(submit(&mut fleet, with_priority(10)));
        }
    }
    fleet.drain();
    assert_eq!(count(&fleet, |job| job.first_token.is_some()), PROMPTS);
    assert!(questions.len() > 3);
    for question in questions {
        let ttft = fleet.jobs[question].time_to_first_token();
        assert!(
            ttft <= answer_time.mul_f64(1.2),
            "{ttft:?} of {answer_time:?}"
        );
    }
}

#[test]
fn sheddable_request_is_served_if_its_wait_is_short() {
    let mut rig = Rig::new(1);
    rig.assign(request_with(sheddable(), 1, 5000), &only(0));
    let second = rig.submit(request_with(sheddable(), 2, 5000), &only(0));
    assert!(!matches!(second, Some(Decision::Refused { .. })));
}

#[test]
fn sheddable_request_is_refused_behind_a_long_queue_and_leaves_nothing() {
    for queue_timeout in [30 * SECOND, Duration::ZERO] {
        let mut rig = Rig::new(1);
        let submit = |rig: &mut Rig, precedence, text| {
            let request = Request {
                queue_timeout,
                ..request_with(precedence, text, 20_000)
            };
            rig.submit(request, &only(0))
        };
        for text in 1..=20 {
            submit(&mut rig, Precedence::default(), text);
        }
        let before = (rig.scheduler.queue_load(), rig.load(0));
        let Some(Decision::Refused { retry_after, .. }) = submit(&mut rig, sheddable(), 21) else {
            panic!("not refused with a timeout of {queue_timeout:?}");
        };
        assert!((SECOND..=60 * SECOND).contains(&retry_after));
        assert_eq!((rig.scheduler.queue_load(), rig.load(0)), before);
        assert_eq!(rig.scheduler.placement(rig.last()), None);

        for id in (1..=20).map(RequestId) {
            rig.finish(id, Ending::Cancelled);
        }
        assert_eq!(rig.scheduler.queue_load(), QueueLoad::default());
        rig.assign(request_with(sheddable(), 22, 20_000), &only(0));
    }
}

#[test]
fn sheddable_request_is_refused_by_engines_without_slots() {
    let mut fleet = full_engine();
    fleet.submit_every(TICK, 20, |fleet| Job::new(fleet.prompt(100), 200));
    let prompt = fleet.prompt(100);
    let job = fleet.submit(Job::new(prompt, 200).with(sheddable()));
    assert!(fleet.jobs[job].retry_after.is_some());
}

#[test]
fn sheddable_request_that_others_keep_passing_is_refused_and_not_forced_on_an_engine() {
    let mut fleet = Fleet::new(&[USUAL]);
    fleet.keep_open(1, Precedence::default(), 5000);
    let prompt = fleet.prompt(5000);
    let job = fleet.submit(Job::new(prompt, 1).with(sheddable()));
    while !fleet.jobs[job].has_ended {
        fleet.keep_open(4, Precedence::default(), 5000);
        fleet.run(TICK);
    }
    assert!(fleet.jobs[job].retry_after.is_some());
}

#[test]
fn sheddable_request_is_not_refused_while_an_engine_is_idle() {
    let mut rig = Rig::new(2);
    rig.send(request(1, 50_000), &only(0));
    let long_match = cached(&[100_000, 0]);
    let decision = rig.submit(request_with(sheddable(), 2, 100_100), &long_match);
    assert!(!matches!(decision, Some(Decision::Refused { .. })));
}

#[test]
fn sheddable_request_is_not_refused_for_its_own_number_of_sequences() {
    for sequences in [2, 16, 1000] {
        let mut fleet = full_engine();
        fleet.drain();
        let request = Request {
            sequences,
            ..request_with(sheddable(), 1000, 100)
        };
        fleet.rig.assign(request, &only(0));
    }
}

/// Computes prompts, from `computing` on, until `awaited` leaves the queue. Returns how many have
/// left before it.
fn departures_before(rig: &mut Rig, mut computing: RequestId, awaited: RequestId) -> usize {
    let mut count = 0;
    loop {
        rig.finish(computing, Ending::Served);
        computing = RequestId(rig.dispatch()[0].0);
        if computing == awaited {
            return count;
        }
        count += 1;
    }
}

/// Lets 20 prompts of flow 1 wait behind another request, which is returned.
fn flood_behind(rig: &mut Rig, first: Request) -> RequestId {
    rig.send(first, &only(0));
    let first = rig.last();
    for text in 100..120 {
        rig.enqueue(request_with(in_flow(1), text, 30_000), &only(0));
    }
    first
}

#[test]
fn huge_request_of_one_flow_does_not_put_later_flows_behind_a_flood() {
    for (tokens, sequences) in [(500_000, 1), (30_000, 1000)] {
        let mut rig = Rig::new(1);
        let first = flood_behind(&mut rig, request_with(in_flow(1), 1, 30_000));
        let huge = Request {
            sequences,
            ..request_with(in_flow(2), 2, tokens)
        };
        let huge = rig.enqueue(huge, &only(0));
        departures_before(&mut rig, first, huge);
        let late = rig.enqueue(request_with(in_flow(3), 3, 30_000), &only(0));
        assert!(departures_before(&mut rig, huge, late) <= 1);
    }
}

#[test]
fn flow_gains_nothing_by_requests_that_do_not_end_as_expected() {
    for ending in [Ending::Cancelled, Ending::Failed, Ending::Served] {
        let mut rig = Rig::new(1);
        let huge = Request {
            sequences: 1000,
            ..request_with(in_flow(1), 1, 30_000)
        };
        let huge = flood_behind(&mut rig, huge);
        let other = rig.enqueue(request_with(in_flow(2), 2, 30_000), &only(0));
        rig.scheduler.record_output(rig.now, huge, 1);
        rig.finish(huge, ending);
        let next = RequestId(rig.dispatch()[0].0);
        assert!(next == other || departures_before(&mut rig, next, other) == 0);
    }
}

#[test]
fn flow_whose_clients_leave_before_the_first_token_pays_for_their_prompts() {
    let mut rig = Rig::new(1);
    let mut computing = flood_behind(&mut rig, request_with(in_flow(1), 1, 30_000));
    let last_of_flood = rig.last();
    for text in 200..220 {
        rig.enqueue(request_with(in_flow(2), text, 30_000), &only(0));
    }
    let mut flood_count = 0;
    for _ in 0..20 {
        if computing <= last_of_flood {
            rig.finish(computing, Ending::Cancelled);
            flood_count += 1;
        } else {
            rig.finish(computing, Ending::Served);
        }
        computing = RequestId(rig.dispatch()[0].0);
    }
    assert!((9..=11).contains(&flood_count), "{flood_count}");
}

#[test]
fn urgent_prompt_does_not_wait_for_less_urgent_ones_in_the_backlog_of_an_engine() {
    let within_flow = Precedence {
        request_priority: 1,
        ..Precedence::default()
    };
    for urgent in [with_priority(1), within_flow] {
        let mut rig = Rig::new(1);
        for text in 1..=5 {
            let overdue = Request {
                queue_timeout: Duration::ZERO,
                ..request(text, 20_000)
            };
            rig.send(overdue, &only(0));
        }
        rig.enqueue(request(6, 20_000), &only(0));
        rig.send(request_with(urgent, 7, 20_000), &only(0));
        rig.enqueue(request_with(urgent, 8, 20_000), &only(0));
    }
}

#[test]
fn first_flood_at_slow_engines_does_not_delay_another_flow() {
    let slow = Hardware {
        prompt_token_time: Duration::from_micros(250),
        ..USUAL
    };
    for tokens in [1500, 3000, 5000] {
        let mut fleet = Fleet::new(&[slow; 2]);
        fleet.keep_open(30, in_flow(1), tokens);
        fleet.run(SECOND);
        let prompt = fleet.prompt(tokens);
        let other = fleet.submit(Job::new(prompt, 1).with(in_flow(2)));
        let submitted = Some(fleet.rig.now);
        fleet.drain();
        let meanwhile = submitted..fleet.jobs[other].first_token;
        let is_earlier = |job: &&Job| meanwhile.contains(&job.first_token);
        let earlier = fleet.jobs.iter().filter(is_earlier).count();
        assert!(earlier <= 6, "{tokens} tokens: {earlier}");
    }
}

#[test]
fn flood_without_match_or_streaming_waits_for_a_rival_unless_the_engine_keeps_up() {
    let mut rig = Rig::new(1);
    rig.read(0, 0);
    rig.serve(request_with(in_flow(2), 1, 100), &only(0));
    let unseen = Request {
        queue_timeout: 30 * SECOND,
        precedence: in_flow(1),
        ..Request::unmatched(20_000)
    };
    for _ in 0..10 {
        rig.submit(unseen.clone(), &only(0));
    }
    assert_eq!(rig.scheduler.queue_load().requests, 7);
    rig.read(0, 3);
    assert_eq!(rig.dispatch().len(), 7);
}

#[test]
fn claimed_age_orders_its_flow_and_gains_nothing_over_other_flows() {
    let order = |flows: [u64; 3]| {
        let ages = [0, 100, 1_000_000];
        leaving_order(&[0, 1, 2].map(|number| Request {
            age: ages[number] * SECOND,
            queue_timeout: Duration::MAX,
            ..request_with(in_flow(flows[number]), 2 + number as u64, 20_000)
        }))
    };
    assert_eq!(order([1, 1, 1]), [2, 1, 0]);
    assert_eq!(order([1, 2, 3]), [0, 1, 2]);
}

#[test]
fn long_prompt_without_a_deadline_does_not_starve_behind_a_minute_of_short_ones() {
    let mut fleet = Fleet::new(&[USUAL]);
    let submit = |fleet: &mut Fleet, tokens| {
        let outranked = Precedence {
            is_outranked: true,
            ..Precedence::default()
        };
        let mut job = Job::new(fleet.prompt(tokens), 1).with(outranked);
        job.request.queue_timeout = Duration::MAX;
        fleet.submit(job)
    };
    let mut long = None;
    for _ in 0..70 {
        for _ in fleet.jobs.iter().filter(|job| !job.has_ended).count()..200 {
            submit(&mut fleet, 2000);
        }
        long.get_or_insert_with(|| submit(&mut fleet, 50_000));
        fleet.run(SECOND);
    }
    assert!(fleet.jobs[long.unwrap()].has_ended);
}
