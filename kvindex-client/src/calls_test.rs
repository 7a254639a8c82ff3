//! Hedged and retried calls. Each test decides when its calls end.

use std::sync::atomic::{AtomicBool, AtomicUsize};

use super::*;
use crate::limits::LARGE_QUERY;
use crate::{ClientConfig, EndpointState, PromptTokens};

const MS: Duration = Duration::from_millis(1);
const SHORT_PROMPT: CallLimits = CallLimits {
    size: QuerySize::Ordinary,
    timeout: Duration::ZERO,
};

/// Returns a client whose endpoints are never connected to.
fn client(endpoints: usize, hedge: Hedge) -> Client {
    fastrand::seed(kvindex_testkit::seed());
    let names = (1..=endpoints).map(|port| format!("http://127.0.0.1:{port}"));
    // Disable probes: nothing listens on these ports.
    let config = ClientConfig::from_servers(names)
        .with_probe_interval(Duration::from_secs(3600))
        .with_hedge(hedge);
    Client::connect(config.with_routing_timeout(Duration::from_secs(2))).unwrap()
}

fn default_client() -> Client {
    let config = ClientConfig::new("127.0.0.1:1").with_probe_interval(Duration::from_secs(3600));
    Client::connect(config).unwrap()
}

fn limits(tokens: usize) -> CallLimits {
    CallLimits::for_queries(&[PromptTokens::new("llama", &vec![1; tokens]).into()])
}

fn fresh((): &()) -> Option<Duration> {
    Some(Duration::ZERO)
}

/// Regression test: cancelled calls were missing from the latency samples, so that hedges were sent
/// earlier and earlier.
#[tokio::test(start_paused = true)]
async fn hedged_calls_do_not_shorten_the_hedge_delay() {
    let client = client(2, Hedge::Adaptive);
    let usual = 20 * MS;
    (0..256).for_each(|_| client.balancer().record_latency(usual));
    for number in 0..320 {
        // One call in sixteen never ends at the first endpoint; the others end immediately.
        let stalls = AtomicBool::new(number % 16 == 0);
        let call = |_| {
            let stalls = stalls.swap(false, Ordering::Relaxed);
            async move {
                if stalls {
                    std::future::pending().await
                } else {
                    Ok(Response::new(()))
                }
            }
        };
        client
            .routing_call(SHORT_PROMPT, call, fresh)
            .await
            .unwrap();
    }
    assert!(client.stats().hedges >= 20, "{:#?}", client.stats());
    let now = client.balancer().hedge_delay(MS);
    assert!(now >= usual, "after {now:?} instead of {usual:?}");
}

/// Regression test: a hedged call was not counted as an attempt.
#[tokio::test(start_paused = true)]
async fn hedged_call_counts_as_an_attempt() {
    let client = client(5, Hedge::After(300 * MS));
    let calls = AtomicUsize::new(0);
    let call = |_| {
        let number = calls.fetch_add(1, Ordering::Relaxed) + 1;
        async move {
            if number < MAX_ATTEMPTS {
                Err(Status::unavailable("stops"))
            } else {
                std::future::pending().await
            }
        }
    };
    let failed: Result<(), CallError> = client.routing_call(SHORT_PROMPT, call, fresh).await;
    assert!(
        matches!(failed, Err(CallError::TimedOut { .. })),
        "{failed:?}"
    );
    assert_eq!(
        (calls.into_inner(), client.stats().hedges),
        (MAX_ATTEMPTS, 0)
    );
}

/// Regression test: a stale answer was dropped when the next endpoint refused the call.
#[tokio::test(start_paused = true)]
async fn stale_answer_is_returned_if_the_next_endpoint_refuses() {
    let names = ["http://127.0.0.1:1", "http://127.0.0.1:2"];
    let config = ClientConfig::from_servers(names)
        .with_probe_interval(Duration::from_secs(3600))
        .with_hedge(Hedge::Off);
    let client = Client::connect(config.with_max_age(MS)).unwrap();
    let first = AtomicBool::new(true);
    let call = |_| {
        let is_first = first.swap(false, Ordering::Relaxed);
        async move {
            if is_first {
                Ok(Response::new(()))
            } else {
                Err(Status::unauthenticated("who?"))
            }
        }
    };
    let answered = client
        .routing_call(SHORT_PROMPT, call, |(): &()| Some(2 * MS))
        .await;
    assert!(answered.is_ok(), "{answered:?}");
    assert_eq!(
        (
            client
                .stats()
                .endpoints
                .iter()
                .map(|e| e.refused)
                .sum::<u64>(),
            client.stats().unknown
        ),
        (1, 0)
    );
}

/// Regression test: one user's long prompts opened the circuit breaker for all queries.
#[tokio::test(start_paused = true)]
async fn only_timeouts_of_ordinary_queries_exclude_a_node() {
    for (tokens, expected) in [
        (LARGE_QUERY + 1, EndpointState::Active),
        (LARGE_QUERY, EndpointState::Broken),
    ] {
        let client = client(1, Hedge::Off);
        let limits = limits(tokens);
        for _ in 0..30 {
            client
                .routing_call(limits, |_| std::future::pending(), fresh)
                .await
                .unwrap_err();
        }
        assert_eq!(
            client.stats().endpoints[0].state,
            expected,
            "{tokens} tokens"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_long_pause_excludes_a_node() {
    let client = default_client();
    let time_out = async |calls: usize| {
        for _ in 0..calls {
            let call = client.routing_call(SHORT_PROMPT, |_| std::future::pending(), fresh);
            call.await.unwrap_err();
        }
        client.stats().endpoints[0].state
    };
    for _ in 0..10 {
        assert_eq!(time_out(10).await, EndpointState::Active);
        let answer = |_| std::future::ready(Ok(Response::new(())));
        let call = client.routing_call(SHORT_PROMPT, answer, fresh);
        call.await.unwrap();
    }
    assert_eq!(time_out(20).await, EndpointState::Broken);
}

#[tokio::test(start_paused = true)]
async fn timeout_of_a_match_grows_with_its_prompt() {
    for (tokens, timeout_ms) in [(100, 20), (20_000, 250), (100_000, 500)] {
        let client = default_client();
        let began = Instant::now();
        let call = client.routing_call(limits(tokens), |_| std::future::pending(), fresh);
        call.await.unwrap_err();
        assert_eq!(began.elapsed(), timeout_ms * MS, "{tokens} tokens");
    }
}

#[tokio::test(start_paused = true)]
async fn tokenize_sends_nothing_while_all_nodes_are_down() {
    let client = default_client();
    while !client.balancer().are_all_down() {
        let call = client.routing_call(SHORT_PROMPT, |_| std::future::pending(), fresh);
        call.await.unwrap_err();
    }
    let result = futures_util::FutureExt::now_or_never(client.tokenize("{}"));
    let error = result.expect("the call does not wait").unwrap_err();
    assert!(error.to_string().contains("no usable node"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn slow_engines_exclude_no_node() {
    let client = default_client();
    for _ in 0..30 {
        let call = client.engine_call::<(), _>(|_| std::future::pending());
        call.await.unwrap_err();
        assert_ne!(client.stats().endpoints[0].state, EndpointState::Broken);
    }
}
