//! The rules by which counts become figures.

use super::*;

const NOW: TimeStep = TimeStep(1000);
const BEFORE: TimeStep = TimeStep(999);

fn window() -> Window {
    Window::ending_with(NOW, 1)
}

fn ended(result: RequestResult) -> v1::RequestReport {
    v1::RequestReport {
        result: result.into(),
        ..v1::RequestReport::default()
    }
}

fn with_usage(prompt: u64, cached: u64) -> v1::RequestReport {
    v1::RequestReport {
        prompt_tokens: Some(prompt),
        cached_tokens: Some(cached),
        ..ended(RequestResult::Served)
    }
}

fn tokens(prompt: u64, cached: u64) -> TokenSums {
    TokenSums { prompt, cached }
}

fn summary(log: &TrafficLog) -> v1::TrafficFigures {
    log.series(window()).summary.unwrap()
}

#[test]
fn figure_without_a_measurement_is_absent() {
    let mut log = TrafficLog::default();
    let series = log.series(window());
    assert_eq!(series.steps, vec![v1::TrafficFigures::default(); 6]);
    assert_eq!(series.hit_rate_origin(), HitRateOrigin::Unspecified);
    assert_eq!(series.waiting_now, None);

    let without_cached_tokens = v1::RequestReport {
        prompt_tokens: Some(100),
        ..ended(RequestResult::Unknown)
    };
    log.add_request(NOW, &without_cached_tokens);
    log.add_engine_tokens(NOW, tokens(0, 0));
    log.set_waiting(NOW, None);
    let expected = v1::TrafficFigures {
        requests: 1,
        ..v1::TrafficFigures::default()
    };
    assert_eq!(summary(&log), expected);
}

#[test]
fn errors_are_those_that_clients_got() {
    let mut log = TrafficLog::default();
    for result in [
        RequestResult::Served,
        RequestResult::Cancelled,
        RequestResult::Invalid,
        RequestResult::Failed,
        RequestResult::Unknown,
    ] {
        log.add_request(NOW, &ended(result));
    }
    let figures = summary(&log);
    assert_eq!((figures.requests, figures.errors), (5, 2));
    assert_eq!(figures.cancelled_requests, 1);
    assert_eq!(
        (figures.invalid_requests, figures.error_rate),
        (1, Some(0.5))
    );
}

#[test]
fn impossible_numbers_are_ignored() {
    let mut log = TrafficLog::default();
    log.add_request(NOW, &with_usage(100, 101));
    log.add_request(NOW, &with_usage(u64::MAX, 0));
    for time_ms in [-1.0, f64::NAN, f64::INFINITY, f64::MAX] {
        let request = v1::RequestReport {
            ttft_ms: Some(time_ms),
            ..ended(RequestResult::Served)
        };
        log.add_request(NOW, &request);
    }
    let figures = summary(&log);
    assert_eq!((figures.hit_rate, figures.ttft_requests), (None, 0));

    log.add_engine_tokens(NOW, tokens(10, u64::MAX));
    log.add_engine_tokens(NOW, tokens(10, u64::MAX));
    assert_eq!(summary(&log).hit_rate, Some(1.0));
}

#[test]
fn engines_counters_outrank_responses_in_the_whole_window() {
    let mut log = TrafficLog::default();
    log.add_request(BEFORE, &with_usage(100, 25));
    assert_eq!(
        log.series(window()).hit_rate_origin(),
        HitRateOrigin::Responses
    );
    assert_eq!(summary(&log).hit_rate, Some(0.25));

    let by_responses = log.clone();
    log.add_engine_tokens(NOW, tokens(100, 75));
    let series = log.series(window());
    assert_eq!(series.hit_rate_origin(), HitRateOrigin::Engines);
    assert_eq!(
        (series.steps[4].hit_rate, series.steps[5].hit_rate),
        (None, Some(0.75))
    );

    let mut sum = TrafficSum::new(window());
    for model in [&log, &TrafficLog::default(), &by_responses] {
        sum.add(model);
    }
    assert_eq!(sum.series().hit_rate_origin(), HitRateOrigin::Mixed);
    assert_eq!(sum.series().summary.unwrap().hit_rate, Some(0.5));
}

#[test]
fn counters_of_a_few_engines_do_not_stand_for_all() {
    for (cached_tokens, counted, expected) in [
        (Some(800), tokens(250, 100), HitRateOrigin::Responses),
        (Some(800), tokens(980, 790), HitRateOrigin::Engines),
        // The missing tenth cannot explain 70 points.
        (Some(800), tokens(900, 90), HitRateOrigin::Engines),
        (None, tokens(250, 100), HitRateOrigin::Unspecified),
        (None, tokens(750, 100), HitRateOrigin::Engines),
    ] {
        let mut log = TrafficLog::default();
        let request = v1::RequestReport {
            cached_tokens,
            ..with_usage(1000, 0)
        };
        log.add_request(NOW, &request);
        log.add_engine_tokens(NOW, counted);
        let origin = log.series(window()).hit_rate_origin();
        assert_eq!(origin, expected, "{cached_tokens:?} {counted:?}");
    }
}

#[test]
fn nodes_add_their_requests_but_not_what_they_all_see() {
    let node = |waiting| {
        let mut log = TrafficLog::default();
        log.add_request(NOW, &ended(RequestResult::Served));
        log.add_engine_tokens(NOW, tokens(100, 50));
        log.set_waiting(NOW, Some(waiting));
        log
    };
    let mut cluster = node(2);
    cluster.add_node(&node(7), window());
    let figures = summary(&cluster);
    assert_eq!((figures.requests, figures.prompt_tokens), (2, 100));
    assert_eq!(figures.waiting, Some(7));
}

#[test]
fn step_keeps_its_peak_of_waiting_requests_and_old_steps_leave() {
    let mut log = TrafficLog::default();
    log.add_request(TimeStep(994), &ended(RequestResult::Failed));
    for waiting in [3, 9, 1] {
        log.set_waiting(NOW, Some(waiting));
    }
    let series = log.series(window());
    assert_eq!(
        (series.waiting_now, series.steps[5].waiting),
        (Some(1), Some(9))
    );
    assert!(!log.has_requests(window()));
    assert!(log.has_requests(Window::ending_with(NOW, 2)));
}

#[test]
fn few_responses_with_usage_give_no_hit_rate_for_the_streams_without() {
    let mut log = TrafficLog::default();
    log.add_request(NOW, &with_usage(100, 0));
    for _ in 0..10 {
        log.add_request(NOW, &ended(RequestResult::Failed));
    }
    assert_eq!(summary(&log).hit_rate, Some(0.0));
    for _ in 0..2 {
        log.add_request(NOW, &ended(RequestResult::Served));
    }
    assert_eq!(summary(&log).hit_rate, None);
}
