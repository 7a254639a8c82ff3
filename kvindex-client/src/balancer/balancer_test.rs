//! Selection of endpoints by their state.

use super::endpoint::ProbeAnswer;
use super::*;
use crate::error::CallVerdict;

const MS: Duration = Duration::from_millis(1);

struct Running {
    balancer: Arc<Balancer>,
    _tasks: Tasks,
}

/// Returns a balancer whose endpoints are never connected to.
fn balancer(servers: usize) -> (Running, Vec<Arc<Endpoint>>) {
    fastrand::seed(kvindex_testkit::seed());
    let names = (1..=servers).map(|port| format!("http://127.0.0.1:{port}"));
    // Disable probes: nothing listens on these ports.
    let config = ClientConfig::from_servers(names).with_probe_interval(Duration::from_secs(3600));
    let mut tasks = Tasks::default();
    let balancer = Balancer::start(&config, None, &mut tasks).unwrap();
    let running = Running {
        balancer,
        _tasks: tasks,
    };
    let endpoints = running.balancer.endpoints().to_vec();
    (running, endpoints)
}

fn picked(balancer: &Balancer, worst: EndpointHealth, times: usize) -> Vec<String> {
    let mut servers: Vec<String> = (0..times)
        .filter_map(|_| balancer.pick(worst, &[]))
        .map(|endpoint| endpoint.server.clone())
        .collect();
    servers.sort();
    servers.dedup();
    servers
}

fn break_it(endpoint: &Endpoint) {
    for _ in 0..5 {
        endpoint.record_call(&CallVerdict::timed_out(), MS, Timing::Measured);
    }
}

#[tokio::test(start_paused = true)]
async fn all_endpoints_are_picked_before_any_answer() {
    let (running, endpoints) = balancer(3);
    assert_eq!(
        picked(&running.balancer, EndpointHealth::Good, 200).len(),
        3
    );
    let others = running
        .balancer
        .pick(EndpointHealth::Good, &endpoints[..2])
        .unwrap();
    assert!(
        Arc::ptr_eq(&others, &endpoints[2]),
        "endpoints already tried are not picked"
    );
    assert!(
        running
            .balancer
            .pick(EndpointHealth::Open, &endpoints)
            .is_none()
    );
}

#[tokio::test(start_paused = true)]
async fn fast_and_idle_endpoints_are_preferred() {
    let (running, endpoints) = balancer(2);
    for endpoint in &endpoints {
        endpoint.record_call(&CallVerdict::answered(), 2 * MS, Timing::Measured);
    }
    endpoints[0].record_call(&CallVerdict::answered(), 30 * MS, Timing::Measured);
    assert_eq!(
        picked(&running.balancer, EndpointHealth::Good, 100),
        ["http://127.0.0.1:2"]
    );
    let waiting: Vec<PendingCall> = (0..40)
        .map(|_| endpoints[1].begin(Timing::Measured))
        .collect();
    assert_eq!(
        picked(&running.balancer, EndpointHealth::Good, 100),
        ["http://127.0.0.1:1"],
        "the other has 40 open calls"
    );
    drop(waiting);
}

#[tokio::test(start_paused = true)]
async fn overloaded_endpoint_is_not_treated_as_fast() {
    let (running, endpoints) = balancer(2);
    endpoints[0].record_call(&CallVerdict::answered(), 5 * MS, Timing::Measured);
    let overloaded = CallVerdict {
        outcome: crate::stats::CallOutcome::Overloaded,
        text: String::new(),
        unsent: false,
        penalty: 20 * MS,
        tolerated_pause: Duration::ZERO,
    };
    endpoints[1].record_call(&overloaded, MS / 10, Timing::Measured);
    assert_eq!(
        picked(&running.balancer, EndpointHealth::Good, 100),
        ["http://127.0.0.1:1"]
    );
    assert_eq!(running.balancer.stats().endpoints[1].overloaded, 1);
    (0..50).for_each(|_| endpoints[1].record_call(&overloaded, MS / 10, Timing::Measured));
    assert_eq!(
        endpoints[1].health(Instant::now()),
        EndpointHealth::Good,
        "an overloaded endpoint is not broken"
    );
}

#[tokio::test(start_paused = true)]
async fn excluded_endpoints_are_picked_if_there_is_no_other() {
    let (running, endpoints) = balancer(3);
    endpoints[0].record_probe(ProbeAnswer::NotReady);
    endpoints[1].record_call(&CallVerdict::stale(), MS, Timing::Measured);
    assert_eq!(
        picked(&running.balancer, EndpointHealth::NotReady, 100),
        ["http://127.0.0.1:3"]
    );
    break_it(&endpoints[2]);
    assert_eq!(
        picked(&running.balancer, EndpointHealth::NotReady, 100),
        ["http://127.0.0.1:2"],
        "a stale endpoint is preferred to one that is not ready"
    );
    break_it(&endpoints[1]);
    assert_eq!(
        picked(&running.balancer, EndpointHealth::NotReady, 100),
        ["http://127.0.0.1:1"]
    );
    assert!(
        running.balancer.should_fail_over(&endpoints[2])
            && !running.balancer.should_fail_over(&endpoints[0])
    );
    break_it(&endpoints[0]);
    assert!(
        running
            .balancer
            .pick(EndpointHealth::NotReady, &[])
            .is_none(),
        "routing calls do not use a broken endpoint"
    );
    let text = running.balancer.no_usable_endpoint().to_string();
    assert!(
        text.contains("http://127.0.0.1:2: calls to it fail (no answer in time)"),
        "{text}"
    );
    assert!(
        running.balancer.pick(EndpointHealth::Open, &[]).is_some(),
        "admin calls may use a broken endpoint"
    );
}

#[tokio::test(start_paused = true)]
async fn one_lost_probe_does_not_exclude_an_endpoint() {
    let (_running, endpoints) = balancer(2);
    let now = Instant::now();
    endpoints[0].record_probe_failure("connection refused".into());
    assert_eq!(endpoints[0].health(now), EndpointHealth::Good);
    endpoints[0].record_probe_failure("connection refused".into());
    assert_eq!(
        endpoints[0].exclusion_reason(now).unwrap(),
        "connection refused"
    );
    break_it(&endpoints[0]);
    endpoints[0].record_probe(ProbeAnswer::Ready);
    assert_eq!(
        endpoints[0].health(Instant::now()),
        EndpointHealth::HalfOpen,
        "a successful probe allows a trial"
    );
    endpoints[0].record_call(&CallVerdict::answered(), MS, Timing::Measured);
    assert_eq!(endpoints[0].health(Instant::now()), EndpointHealth::Good);
}

/// Regression test: after its pause, a broken endpoint counted as a good one, so that hedges,
/// retries and streams went there first.
#[tokio::test(start_paused = true)]
async fn only_one_first_call_tries_a_broken_endpoint() {
    let (running, endpoints) = balancer(3);
    let balancer = &running.balancer;
    endpoints[0].record_probe_failure("no answer".into());
    break_it(&endpoints[0]);
    // A successful probe ends the pause.
    endpoints[0].record_probe(ProbeAnswer::Ready);
    assert_eq!(
        picked(balancer, EndpointHealth::Good, 200),
        ["http://127.0.0.1:2", "http://127.0.0.1:3"]
    );
    assert_eq!(
        balancer.stats().endpoints[0].state,
        crate::stats::EndpointState::Broken
    );
    for endpoint in &endpoints[1..] {
        endpoint.record_probe(ProbeAnswer::NotReady);
    }
    assert!(
        !balancer.should_fail_over(&endpoints[1]),
        "it is no better than one that is not ready"
    );
    let first = balancer.first().unwrap();
    assert!(Arc::ptr_eq(&first, &endpoints[0]));
    let trial = first.begin(Timing::Measured);
    for _ in 0..100 {
        assert!(
            !Arc::ptr_eq(&balancer.first().unwrap(), &endpoints[0]),
            "only one call is a trial"
        );
    }
    trial.end(&CallVerdict::answered());
    assert_eq!(endpoints[0].health(Instant::now()), EndpointHealth::Good);
}

/// Regression test: a client that only made admin calls never used a node again after its breaker
/// had opened.
#[tokio::test(start_paused = true)]
async fn successful_probes_restore_an_untried_broken_endpoint() {
    let (_running, endpoints) = balancer(2);
    let endpoint = &endpoints[0];
    endpoint.record_probe_failure("no answer".into());
    break_it(endpoint);
    for _ in 0..3 {
        endpoint.record_probe(ProbeAnswer::Ready);
        assert_eq!(endpoint.health(Instant::now()), EndpointHealth::HalfOpen);
    }
    endpoint.record_probe_failure("no answer".into());
    for _ in 0..4 {
        assert_eq!(
            endpoint.health(Instant::now()),
            EndpointHealth::HalfOpen,
            "only consecutive probes count"
        );
        endpoint.record_probe(ProbeAnswer::Ready);
    }
    assert_eq!(endpoint.health(Instant::now()), EndpointHealth::Good);
}
