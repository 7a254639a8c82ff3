//! Several nodes, of which some fail: routing calls succeed, and failing nodes are excluded.

use std::time::Duration;

use kvindex_client::{
    Answer, Client, ClientConfig, ClientStats, EndpointState, Hedge, PromptTokens,
};
use kvindex_testkit::wait;
use kvindex_testkit_node::TestNode;
use kvindex_testkit_node::messages::tokens;

use crate::link::{Link, Way};
use crate::node::{self, patient, store};

/// Time until a node gets calls again after a stall: the latency of one answer that took 2 s decays
/// for about 90 s.
const LATENCY_DECAY: Duration = Duration::from_secs(120);

/// Queries between two checks of a wait, which pauses after each check.
const QUERIES_PER_CHECK: usize = 10;

/// Starts independent real nodes with the same content, each behind a [`Link`].
pub(crate) async fn nodes(count: usize) -> (Vec<TestNode>, Vec<Link>) {
    let mut nodes = Vec::new();
    let mut links = Vec::new();
    for _ in 0..count {
        let (running, direct) = node::start().await;
        store(&direct, "a", 2).await;
        links.push(Link::to(running.address()));
        nodes.push(running);
    }
    (nodes, links)
}

/// Returns a configuration whose timeouts only expire after a fault.
pub(crate) fn config(links: &[Link]) -> ClientConfig {
    patient(ClientConfig::from_servers(links.iter().map(Link::url)))
        .with_probe_interval(Duration::from_millis(100))
        .with_hedge(Hedge::Off)
}

pub(crate) fn prompt() -> PromptTokens {
    PromptTokens::new("llama", &tokens(32))
}

pub(crate) async fn ask(client: &Client) {
    let answer = client.match_prompt(&prompt()).await;
    assert!(
        matches!(answer, Answer::Known(_)),
        "{answer:?}: {:#?}",
        client.stats()
    );
}

/// Sends queries until `is_so` is true for the statistics.
pub(crate) async fn ask_until(client: &Client, what: &str, is_so: impl Fn(&ClientStats) -> bool) {
    wait::until_with_delay(what, LATENCY_DECAY, async || {
        for _ in 0..QUERIES_PER_CHECK {
            if !is_so(&client.stats()) {
                ask(client).await;
            }
        }
        wait::satisfies(client.stats(), &is_so)
    })
    .await;
}

/// Waits until no endpoint is excluded. On a busy machine, the previous probes may have timed out.
pub(crate) async fn wait_until_all_are_active(client: &Client) {
    wait::until("all endpoints are active", async || {
        wait::satisfies(client.stats().endpoints, |endpoints| {
            endpoints
                .iter()
                .all(|endpoint| endpoint.state == EndpointState::Active)
        })
    })
    .await;
}

fn state(stats: &ClientStats, link: &Link) -> EndpointState {
    stats
        .endpoints
        .iter()
        .find(|endpoint| endpoint.server == link.url())
        .unwrap()
        .state
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_are_balanced_and_succeed_after_a_node_is_killed() {
    let (_nodes, links) = nodes(3).await;
    let client = Client::connect(config(&links)).unwrap();
    ask_until(&client, "all nodes are used", |stats| {
        stats.endpoints.iter().all(|e| e.answered > 5)
    })
    .await;
    links[1].set(Way::Cut);
    for _ in 0..200 {
        ask(&client).await;
    }
    let excluded = |stats: &ClientStats| state(stats, &links[1]) != EndpointState::Active;
    ask_until(&client, "the killed node is excluded", excluded).await;
    let stats = client.stats();
    let failed = stats.endpoints[1].unavailable;
    assert!(stats.retries >= failed && stats.unknown == 0, "{stats:#?}");
    assert!(
        failed <= 20,
        "the node is excluded, not tried with every call: {stats:#?}"
    );
    let before = stats.endpoints[1].answered;
    links[1].set(Way::Open);
    let answers = |stats: &ClientStats| stats.endpoints[1].answered > before + 5;
    ask_until(&client, "the node is used again", answers).await;
    assert_eq!(state(&client.stats(), &links[1]), EndpointState::Active);
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_to_a_stalled_node_are_answered_by_another() {
    let (_nodes, links) = nodes(3).await;
    let hedged = config(&links).with_hedge(Hedge::After(Duration::from_millis(100)));
    let client = Client::connect(hedged).unwrap();
    ask_until(&client, "all nodes are used", |stats| {
        stats.endpoints.iter().all(|e| e.answered > 0)
    })
    .await;
    links[0].set(Way::Held);
    let excluded = |stats: &ClientStats| state(stats, &links[0]) == EndpointState::NotReady;
    wait::until("the stalled node is excluded", async || {
        // On a busy machine the other nodes are slow too, and more calls would use up the ten saved
        // hedges.
        if client.stats().hedges < 10 {
            ask(&client).await;
        }
        wait::satisfies(client.stats(), excluded)
    })
    .await;
    for _ in 0..100 {
        ask(&client).await;
    }
    let stats = client.stats();
    assert_eq!(
        (stats.unknown, stats.endpoints[0].timed_out),
        (0, 0),
        "{stats:#?}"
    );
    links[0].set(Way::Open);
    let back = |stats: &ClientStats| state(stats, &links[0]) == EndpointState::Active;
    ask_until(&client, "the node is used again", back).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_node_gets_few_calls() {
    let (_nodes, links) = nodes(2).await;
    let client = Client::connect(config(&links)).unwrap();
    links[0].set(Way::Slow(Duration::from_millis(500)));
    ask_until(&client, "both nodes answered", |stats| {
        stats.endpoints.iter().all(|e| e.answered > 0)
    })
    .await;
    let mut asked = [0, 0];
    wait::until_with_delay("200 calls have counted", LATENCY_DECAY, async || {
        for _ in 0..QUERIES_PER_CHECK {
            let before = client.stats();
            ask(&client).await;
            // After a stall of the machine the other node is slow too. Calls count only while it is
            // fast.
            if before.endpoints[1].latency < Some(Duration::from_millis(250)) {
                let after = client.stats();
                let answered =
                    |at: usize| after.endpoints[at].answered - before.endpoints[at].answered;
                assert_eq!(answered(0) + answered(1), 1);
                asked[0] += answered(0);
                asked[1] += answered(1);
            }
        }
        wait::satisfies(asked, |asked| asked[0] + asked[1] >= 200)
    })
    .await;
    assert!(asked[0] < 50, "{asked:?}");
    assert_ne!(
        state(&client.stats(), &links[0]),
        EndpointState::Broken,
        "a slow node is not broken"
    );
    let active = |stats: &ClientStats| state(stats, &links[0]) == EndpointState::Active;
    ask_until(&client, "the slow node is in use", active).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_calls_fail_over_to_another_node() {
    let (_nodes, links) = nodes(2).await;
    // Disable probes, so that the calls themselves must detect the failure.
    let client = Client::connect(config(&links).with_probe_interval(wait::TIMEOUT * 10)).unwrap();
    assert!(client.match_prompt(&prompt()).await.known().is_some());
    for (cut, open) in [(0, 1), (1, 0)] {
        links[open].set_and_wait(Way::Open).await;
        links[cut].set_and_wait(Way::Cut).await;
        let mut may_lose_call = true;
        for _ in 0..4 {
            let listed = client
                .list_workers(kvindex_client::v1::ListWorkersRequest::default())
                .await;
            assert_eq!(listed.unwrap().workers.len(), 1);
            match client.unregister("absent").await {
                // One call may still use the lost connection. A refused connection must fail over.
                Err(error)
                    if may_lose_call
                        && error.is_retryable()
                        && !error.to_string().contains("refused") =>
                {
                    may_lose_call = false;
                    assert!(!client.unregister("absent").await.unwrap());
                }
                removed => assert!(!removed.unwrap()),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_address_of_a_name_is_an_endpoint() {
    let (running, direct) = node::start().await;
    store(&direct, "a", 2).await;
    let url = format!("http://localhost:{}", running.address().port());
    let config = ClientConfig::new(&url)
        .with_every_address()
        .with_routing_timeout(wait::TIMEOUT)
        .with_hedge(Hedge::Off);
    let client = Client::connect(config.with_probe_interval(Duration::from_millis(100))).unwrap();
    let endpoints = wait::until("the resolved address answers", async || {
        let is_known = client.match_prompt(&prompt()).await.known().is_some();
        wait::satisfies(client.stats().endpoints, |endpoints| {
            is_known
                && endpoints.iter().any(|endpoint| {
                    endpoint.address == Some(running.address()) && endpoint.answered > 0
                })
        })
    })
    .await;
    assert!(
        endpoints
            .iter()
            .all(|endpoint| endpoint.server == url && endpoint.address.is_some())
    );
}
