//! A rank that hangs while its address looks healthy.

use kvindex_scheduler::{Ending, EngineId, EngineScrape, Request, RequestId};

use crate::rig::{Prompt, Rig, SECOND, cached, empty, only, request};

const HUNG: u32 = 0;

/// Sends a request that gets no token, and scrapes until its engine counts as stalled.
fn stall(rig: &mut Rig, engine: u32, request: Request) -> RequestId {
    rig.send(request, &only(engine));
    rig.report_sent(rig.last());
    for _ in 0..20 {
        rig.read(engine, 0);
        rig.pass(SECOND);
        if rig.load(engine).stalled_since.is_some() {
            return rig.last();
        }
    }
    panic!("engine {engine} is not stalled");
}

#[test]
fn retry_leaves_a_hung_rank_whatever_ties_it_there() {
    let turn = Prompt::new(1, 3000);
    let unmatched = Request {
        conversation: Some(1),
        ..Request::unmatched(3000)
    };
    for (request, offer) in [(turn.request(), cached(&[2900, 0])), (unmatched, empty(2))] {
        for is_streamed in [true, false] {
            let request = Request {
                is_streamed,
                ..request.clone()
            };
            let mut rig = Rig::new(2);
            let hanging = stall(&mut rig, HUNG, request.clone());
            // The engine has sent a stream's status before its client leaves.
            let ending = if is_streamed {
                Ending::Served
            } else {
                Ending::Cancelled
            };
            rig.finish(hanging, ending);
            rig.pass(8 * SECOND);
            assert_eq!(rig.send(request.clone(), &offer), 1, "{request:?}");
        }
    }
}

#[test]
fn stalled_rank_has_no_credit_for_its_cache_until_it_shows_progress() {
    let signs: [fn(&mut Rig, RequestId); 4] = [
        |rig, id| rig.end_prefill(id),
        |rig, id| rig.scheduler.record_output(rig.now, id, 1),
        |rig, _| rig.scheduler.record_restart(rig.now, EngineId(HUNG)),
        |rig, _| {
            for usage in [0.1, 0.2] {
                let scrape = EngineScrape::default().with_running(1).with_kv_usage(usage);
                rig.scheduler
                    .record_scrape(rig.now, &[EngineId(HUNG)], scrape);
            }
        },
    ];
    for show_progress in signs {
        let mut rig = Rig::new(2);
        let hanging = stall(&mut rig, HUNG, request(1, 1000));
        rig.pass(60 * SECOND);
        let offer = cached(&[20_000, 10_000]);
        assert_eq!(rig.serve(request(2, 20_100), &offer), 1);
        show_progress(&mut rig, hanging);
        assert_eq!(rig.serve(request(3, 20_100), &offer), HUNG);
    }
}

#[test]
fn hung_rank_looks_idle_but_gets_only_trial_requests() {
    let mut rig = Rig::new(2);
    stall(&mut rig, HUNG, request(1, 1000));
    let mut trials = 0;
    for text in 2..122 {
        if rig.send(request(text, 1000), &empty(2)) == HUNG {
            trials += 1;
        } else {
            rig.compute(rig.last());
        }
        rig.read(HUNG, 0);
        rig.pass(SECOND);
    }
    assert!((3..=6).contains(&trials), "{trials}");
}

#[test]
fn conversations_stay_while_all_engines_pause() {
    let mut rig = Rig::new(2);
    for engine in [0, 1] {
        stall(&mut rig, engine, request(engine.into(), 1000));
    }
    for text in 2..6 {
        assert_eq!(rig.send(request(text, 20_100), &cached(&[20_000, 0])), 0);
    }
}

#[test]
fn reservation_that_was_never_sent_stalls_no_engine() {
    let mut rig = Rig::new(2);
    rig.send(request(1, 1000), &only(0));
    rig.pass(30 * SECOND);
    assert_eq!(rig.load(0).stalled_since, None);
}

#[test]
fn full_rank_is_stalled_only_if_its_gauges_are_frozen() {
    for growth in [0.0, 0.001] {
        let mut rig = Rig::new(2);
        rig.send(request(1, 1000), &only(HUNG));
        rig.report_sent(rig.last());
        for second in 0..20 {
            let scrape = EngineScrape::default()
                .with_running(8)
                .with_waiting(2)
                .with_kv_usage(0.5 + growth * f64::from(second));
            rig.scheduler
                .record_scrape(rig.now, &[EngineId(HUNG)], scrape);
            rig.pass(SECOND);
        }
        assert_eq!(rig.load(HUNG).stalled_since.is_some(), growth == 0.0);
    }
}

#[test]
fn rank_that_gives_tokens_keeps_its_credit_beside_an_overdue_prefill() {
    let mut rig = Rig::new(2);
    rig.send(request(1, 100), &only(0));
    let decoding = rig.last();
    rig.compute(decoding);
    rig.send(request(2, 100), &only(0));
    rig.report_sent(rig.last());
    for second in 1..10 {
        rig.scheduler.record_output(rig.now, decoding, 50 * second);
        rig.pass(SECOND);
        assert_eq!(rig.serve(request(3, 20_100), &cached(&[20_000, 0])), 0);
    }
    assert_eq!(rig.scheduler.stalled_prefills(), 1);
}
