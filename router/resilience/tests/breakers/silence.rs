//! When silence ejects an engine, and which requests leave it.

use crate::rig::{GROUP, Rig, USER, failed};
use kvindex_resilience::MetricsView::{HidesWork, Missing, ShowsWork};
use kvindex_resilience::ResponseForm::{Streamed, Whole};
use kvindex_resilience::Verdict::{EndWithError, Leave, Stay};
use kvindex_resilience::{
    Blame, Failure, GroupId, OpenAttempt, Outcome, Presence, Probe, RankWork,
};
use kvindex_scheduler::EngineRole;
use std::time::Duration;

fn first_engine_hangs(rig: &Rig) -> bool {
    !rig.engines[0].verdicts.is_empty()
}

/// Returns engines of which the first is paused with a stream.
fn rig_with_paused_stream(engines: usize) -> Rig {
    let mut rig = Rig::new(engines);
    rig.open(0, Streamed);
    rig.pause(0);
    rig
}

#[test]
fn requests_without_tokens_leave_first_and_begun_answers_much_later() {
    let mut rig = Rig::new(2);
    rig.open(0, Whole);
    rig.open(0, Streamed).has_output = true;
    rig.open(0, Streamed).waits_for_client = true;
    rig.open(0, Streamed);
    rig.resume(0);
    rig.pass(1);
    rig.pause(0);
    rig.pass(1);
    rig.open(0, Whole);

    assert_eq!(rig.seconds_until(first_engine_hangs), Some(6));
    assert_eq!(rig.condition(0), "stalled");
    assert_eq!(rig.engines[0].verdicts, [Stay, Stay, Stay, Leave, Leave]);
    let seconds = rig.seconds_until(|rig| rig.engines[0].verdicts[0] != Stay);
    assert_eq!(seconds, Some(296));
    assert_eq!(
        rig.engines[0].verdicts,
        [Leave, EndWithError, Stay, Leave, Leave]
    );

    rig.resume(0);
    rig.pass(1);
    assert_eq!(rig.condition(0), "ready");
}

#[test]
fn pause_of_all_engines_changes_nothing_even_if_it_is_a_little_staggered() {
    for engines in 1..5 {
        for busy in 1..=engines {
            for stagger in 0..=2 {
                let mut rig = Rig::new(engines);
                for engine in 0..busy {
                    rig.open(engine, Whole);
                    rig.resume(engine);
                }
                for _ in 0..3 {
                    rig.pass(5);
                    rig.pause(0);
                    rig.pass(stagger);
                    (1..engines).for_each(|engine| rig.pause(engine));
                    rig.pass(100);
                    (1..engines).for_each(|engine| rig.resume(engine));
                    rig.pass(stagger);
                    rig.resume(0);
                }
                assert_eq!(
                    rig.ejections(),
                    0,
                    "{busy} of {engines} are busy, {stagger} s"
                );
            }
        }
    }
}

#[test]
fn engine_of_another_model_or_role_is_no_witness() {
    let mut rig = rig_with_paused_stream(1);
    rig.add(GroupId(1), EngineRole::Aggregate);
    rig.add(GROUP, EngineRole::Prefill);
    rig.resume(1);
    rig.resume(2);
    assert_eq!(rig.seconds_until(first_engine_hangs), None);
}

#[test]
fn search_for_a_witness_passes_over_idle_engines_that_hang_and_sends_one_probe_a_second() {
    let mut rig = rig_with_paused_stream(6);
    (2..6).for_each(|engine| rig.pause(engine));
    let seconds = rig
        .seconds_until(|rig| rig.condition(0) == "stalled")
        .expect("engine 1 is a witness");
    let probes: u32 = rig.engines[1..].iter().map(|engine| engine.probes).sum();
    assert!(
        probes <= seconds && seconds <= 15,
        "{probes} probes in {seconds} s"
    );
}

#[test]
fn engine_is_probed_only_if_nothing_explains_its_silence() {
    let seconds_until_probe = |metrics, change: fn(&mut OpenAttempt)| {
        let mut rig = rig_with_paused_stream(1);
        rig.engines[0].metrics = metrics;
        change(&mut rig.engines[0].open[0]);
        rig.seconds_until(|rig| rig.engines[0].probes > 0)
    };
    assert_eq!(seconds_until_probe(HidesWork, |_| {}), Some(3));
    assert_eq!(
        seconds_until_probe(ShowsWork, |open| open.work.form = Whole),
        Some(3)
    );
    assert_eq!(
        seconds_until_probe(HidesWork, |open| open.work.form = Whole),
        None
    );
    assert_eq!(
        seconds_until_probe(ShowsWork, |open| open.waits_for_client = true),
        None
    );
    assert_eq!(
        seconds_until_probe(ShowsWork, |open| open.work.uncached_tokens = 150_000),
        Some(113),
        "75 s for the tokens, and 35 s for attention in the last step"
    );
    assert_eq!(
        seconds_until_probe(HidesWork, |open| open.work.uncached_tokens = 150_000),
        Some(249),
        "attention in all steps"
    );
    assert_eq!(
        seconds_until_probe(ShowsWork, |open| open.work.cached_tokens = 150_000),
        Some(10)
    );
    assert_eq!(
        seconds_until_probe(HidesWork, |open| open.work.cached_tokens = 150_000),
        Some(249),
        "the match may be wrong"
    );
}

#[test]
fn long_prompt_that_is_not_streamed_explains_the_silence_of_a_stream() {
    let mut rig = rig_with_paused_stream(2);
    rig.engines[0].metrics = HidesWork;
    rig.open(0, Whole).work.uncached_tokens = 20_000;
    assert_eq!(rig.seconds_until(|rig| rig.engines[0].probes > 0), Some(16));
}

#[test]
fn clients_that_give_up_early_do_not_hide_a_hang() {
    let mut rig = Rig::new(2);
    rig.pause(0);
    for _ in 0..6 {
        rig.open(0, Streamed);
        rig.pass(1);
        rig.engines[0].open.clear();
        rig.pass(1);
    }
    assert_eq!(rig.condition(0), "stalled");
}

#[test]
fn sleeping_engine_does_not_hang() {
    let mut rig = rig_with_paused_stream(2);
    rig.breakers
        .set_presence(rig.now, rig.engines[0].key, Presence::Asleep);
    assert_eq!(rig.seconds_until(first_engine_hangs), None);
    assert_eq!(rig.engines[0].probes, 0);
}

#[test]
fn time_in_which_the_gateway_was_frozen_proves_nothing() {
    let mut rig = rig_with_paused_stream(2);
    rig.resume(1);
    rig.pass(3);
    rig.now += Duration::from_secs(600);
    rig.pass(1);
    assert_eq!(rig.condition(0), "ready");
}

#[test]
fn real_requests_are_witness_and_trial_if_probes_need_a_key() {
    let mut rig = rig_with_paused_stream(2);
    for engine in &mut rig.engines {
        engine.probe = Probe::Rejected;
    }
    assert_eq!(rig.seconds_until(first_engine_hangs), None);
    assert_eq!(rig.condition(0), "avoided");
    assert_eq!(rig.excluded(), [0]);
    assert_eq!(rig.engines[1].probes, 1);

    rig.engines[1].works = true;
    assert_eq!(rig.seconds_until(first_engine_hangs), Some(4));
    rig.pass(10);
    assert_eq!(
        rig.condition(0),
        "stalled",
        "the waiting request tests the engine"
    );
    rig.engines[0].open.clear();
    rig.pass(1);
    assert_eq!(rig.condition(0), "half_open");
    rig.serve(USER, 0);
    assert_eq!(rig.condition(0), "ready");
}

#[test]
fn silence_of_a_pair_counts_only_against_the_engine_whose_probe_times_out() {
    for (probe, expected) in [
        (Probe::Served, "ready"),
        (Probe::Rejected, "ready"),
        (Probe::TimedOut, "stalled"),
    ] {
        let mut rig = Rig::new(2);
        rig.open(0, Streamed).work.blame = Blame::Shared;
        rig.engines[0].probe = probe;
        rig.resume(1);
        rig.pass(60);
        assert_eq!(rig.condition(0), expected, "{probe:?}");
    }
}

/// Regression test: a prefill that took a little longer than estimated was aborted.
#[test]
fn slow_prefill_keeps_new_requests_away_long_before_any_request_leaves() {
    for metrics in [ShowsWork, HidesWork] {
        for probe in [Probe::TimedOut, Probe::Rejected] {
            let case = format!("{metrics:?}, {probe:?}");
            let mut rig = rig_with_paused_stream(2);
            rig.resume(1);
            rig.engines[0].metrics = metrics;
            rig.engines[0].probe = probe;
            // The estimate is about 40 s.
            rig.open(0, Streamed).work.uncached_tokens = 50_000;
            let ejected = rig.seconds_until(|rig| rig.condition(0) == "stalled");
            let ejected = ejected.expect(&case);
            assert!(!first_engine_hangs(&rig), "{case}");
            let later = rig.seconds_until(first_engine_hangs).expect(&case);
            assert!(later > 2 * ejected, "{case}: {ejected} s and {later} s");
            assert_eq!(rig.engines[0].verdicts, [Leave, Leave], "{case}");
        }
    }
}

#[test]
fn without_metrics_only_a_failed_probe_ends_an_answer_that_is_not_streamed() {
    for (probe, leaves) in [
        (Probe::Served, false),
        (Probe::Rejected, false),
        (Probe::Refused, false),
        (Probe::NotListening, false),
        (Probe::Failed, true),
        (Probe::TimedOut, true),
    ] {
        for other_form in [Whole, Streamed] {
            let mut rig = Rig::new(2);
            rig.resume(1);
            rig.engines[0].metrics = Missing;
            rig.engines[0].probe = probe;
            rig.open(0, Whole);
            rig.open(0, other_form);
            let seconds = rig.seconds_until(|rig| rig.engines[0].verdicts.first() == Some(&Leave));
            assert_eq!(seconds.is_some(), leaves, "{probe:?}, {other_form:?}");
        }
    }
}

/// Regression test: an engine that had closed its port to shut down lost the answers that it was
/// finishing.
#[test]
fn closed_port_is_no_evidence_against_open_requests_but_a_vanished_host_is() {
    for (probe, hangs) in [(Probe::NotListening, false), (Probe::Failed, true)] {
        for (form, blame) in [(Whole, Blame::Own), (Streamed, Blame::Shared)] {
            let mut rig = Rig::new(2);
            rig.resume(1);
            rig.open(0, form).work.blame = blame;
            rig.engines[0].metrics = Missing;
            rig.engines[0].probe = probe;
            rig.breakers
                .set_presence(rig.now, rig.engines[0].key, Presence::Unreachable);
            let seconds = rig.seconds_until(first_engine_hangs);
            assert_eq!(seconds.is_some(), hangs, "{probe:?}, {form:?}");
        }
    }
}

#[test]
fn pause_of_most_engines_ends_no_begun_answer() {
    for (engines, paused, expected) in [(4, 3, Stay), (3, 2, Stay), (4, 2, EndWithError)] {
        let mut rig = Rig::new(engines);
        for engine in 0..paused {
            rig.open(engine, Streamed).has_output = true;
            rig.open(engine, Streamed);
            rig.pause(engine);
        }
        rig.resume(paused);
        rig.pass(400);
        // They do not resume at once.
        rig.resume(1);
        rig.pass(20);
        let case = format!("{paused} of {engines}");
        assert_eq!(rig.engines[0].verdicts, [expected, Leave], "{case}");
    }
}

#[test]
fn decode_engine_is_a_witness_for_the_only_prefill_engine() {
    for (decode_probe, leaves) in [(Probe::Served, true), (Probe::TimedOut, false)] {
        let mut rig = Rig::new(0);
        rig.add(GROUP, EngineRole::Prefill);
        rig.add(GROUP, EngineRole::Decode);
        rig.open(0, Streamed);
        rig.pause(0);
        rig.engines[1].probe = decode_probe;
        let seconds = rig.seconds_until(first_engine_hangs);
        assert_eq!(seconds.is_some(), leaves, "{decode_probe:?}");
    }
}

#[test]
fn waiting_requests_stay_while_paused_engines_resume_one_by_one() {
    for engines in 2..=5 {
        let mut rig = Rig::new(engines);
        for engine in 0..engines {
            rig.open(engine, Streamed);
            rig.pause(engine);
        }
        rig.pass(400);
        let mut waited = 0;
        for engine in 1..engines {
            rig.resume(engine);
            for _ in 0..20 {
                rig.pass(1);
                waited += 1;
                let hangs = rig.engines.iter().any(|engine| !engine.verdicts.is_empty());
                assert!(!hangs, "{engine} of {engines} have resumed");
            }
        }
        // The first engine never resumes.
        let seconds = rig.seconds_until(first_engine_hangs);
        assert_eq!(seconds, Some(300 - waited), "{engines} engines");
        assert_eq!(rig.engines[0].verdicts, [Leave]);
    }
}

/// Pauses all engines from `first_paused` on. The others keep responding.
fn pause_from(first_paused: usize, engines: usize) -> Rig {
    let mut rig = Rig::new(engines);
    for engine in first_paused..engines {
        rig.open(engine, Streamed);
        rig.pause(engine);
    }
    rig
}

#[test]
fn request_that_fails_during_a_pause_is_retried_at_a_paused_engine() {
    let failures = [
        Failure::NotSent,
        Failure::Refused,
        Failure::Error,
        Failure::Broken,
    ];
    // The paused engines are silent after 4 s, and ejected after 60 s.
    for (seconds, condition) in [(4, "ready"), (60, "stalled")] {
        for (failing, engines) in [(1, 3), (2, 5)] {
            for failure in failures {
                let mut rig = pause_from(failing, engines);
                rig.pass(seconds);
                assert_eq!(rig.condition(failing), condition);
                let outcome_at = |engine| {
                    if engine < failing {
                        failed(failure)
                    } else {
                        Outcome::Served
                    }
                };
                // Each failing engine gets one request, after which it is no longer clean.
                for engine in 0..failing {
                    rig.send(USER, engine, |_| Outcome::Failed {
                        failure,
                        may_retry: false,
                    });
                }
                let called = rig.send(USER, 0, outcome_at);
                assert_eq!(
                    called.last(),
                    Some(&failing),
                    "{failure:?} after {seconds} s: {called:?}"
                );
            }
        }
    }
}

#[test]
fn hung_engine_gets_no_retry_and_a_paused_one_no_rejected_request() {
    let calls = |first_paused, seconds, failure| {
        let mut rig = pause_from(first_paused, 3);
        rig.pass(seconds);
        rig.send(USER, 0, |_| failed(failure))
    };
    assert_eq!(calls(2, 60, Failure::Refused), [0, 1], "a minority hangs");
    assert_eq!(
        calls(1, 400, Failure::Refused),
        [0],
        "the pause is too long"
    );
    assert_eq!(calls(1, 60, Failure::Rejected), [0]);
}

#[test]
fn retry_prefers_a_working_engine_to_a_paused_one() {
    let mut rig = pause_from(2, 5);
    rig.pass(60);
    let mut history = rig.breakers.arrive(GROUP, USER);
    let attempt = rig.begin(&mut history, 0);
    rig.breakers
        .end(rig.now, &mut history, attempt, failed(Failure::Broken));
    let targets = rig
        .breakers
        .retry_targets(&history, Failure::Broken, &rig.keys());
    assert_eq!(targets.expect("one retry").engines, [rig.engines[1].key]);
}

/// Returns an engine whose two ranks have just worked, each with a begun and a waiting stream.
fn rig_with_ranks() -> Rig {
    let mut rig = Rig::new(2);
    for rank in [0, 1] {
        let worked_at = None;
        let work = RankWork { rank, worked_at };
        rig.engines[0].ranks.push((work, true));
        for has_output in [true, false] {
            let attempt = rig.open(0, Streamed);
            attempt.rank = Some(rank);
            attempt.has_output = has_output;
        }
    }
    rig.resume(0);
    rig.pass(1);
    rig
}

#[test]
fn streams_at_a_hung_rank_end_as_at_a_hung_engine() {
    let mut rig = rig_with_ranks();
    rig.engines[0].ranks[0].1 = false;
    assert_eq!(rig.seconds_until(first_engine_hangs), Some(6));
    assert_eq!(rig.engines[0].verdicts, [Stay, Leave, Stay, Stay]);
    let seconds = rig.seconds_until(|rig| rig.engines[0].verdicts[0] != Stay);
    assert_eq!(seconds, Some(296));
    assert_eq!(rig.engines[0].verdicts, [EndWithError, Leave, Stay, Stay]);
    assert_eq!(rig.condition(0), "ready");

    rig.engines[0].ranks[0].1 = true;
    rig.pass(1);
    assert!(!first_engine_hangs(&rig));
}

#[test]
fn late_scrapes_do_not_restart_the_deadline_of_a_hung_rank() {
    let mut rig = rig_with_ranks();
    rig.engines[0].ranks[0].1 = false;
    for metrics in [Missing, ShowsWork].repeat(160) {
        rig.engines[0].metrics = metrics;
        rig.pass(2);
    }
    assert_eq!(rig.engines[0].verdicts[0], EndWithError);
}

#[test]
fn rank_hangs_only_by_current_counters_and_beside_a_working_rank() {
    for (second_works, metrics) in [(false, ShowsWork), (true, HidesWork), (true, Missing)] {
        let mut rig = rig_with_ranks();
        rig.engines[0].ranks[0].1 = false;
        rig.engines[0].ranks[1].1 = second_works;
        rig.engines[0].metrics = metrics;
        assert_eq!(rig.seconds_until(first_engine_hangs), None, "{metrics:?}");
    }
}
