//! Several nodes, of which some fail: routing calls succeed, and failing nodes are excluded.

use std::time::{Duration, Instant};

use kvindex_client::{
    Answer, Client, ClientConfig, ClientStats, EndpointState, Hedge, PromptTokens,
};
use kvindex_server::RunningApp;

use crate::link::{Link, Way};
use crate::node::{self, PATIENT, store, tokens};

/// Time limit for anything on a busy machine.
pub(crate) const SOON: Duration = Duration::from_secs(60);

/// Time limit until a node gets calls again: the latency of one answer that took 2 s decays for about 90 s.
const LATENCY_DECAY: Duration = Duration::from_secs(180);

/// Starts independent real nodes with the same content, each behind a [`Link`].
pub(crate) async fn nodes(count: usize) -> (Vec<RunningApp>, Vec<Link>) {
    let mut nodes = Vec::new();
    let mut links = Vec::new();
    for _ in 0..count {
        let (running, direct) = node::start().await;
        store(&direct, "a", 2).await;
        links.push(Link::to(running.local_addr()).await);
        nodes.push(running);
    }
    (nodes, links)
}

/// Returns a configuration whose timeouts only expire after a fault.
pub(crate) fn config(links: &[Link]) -> ClientConfig {
    ClientConfig::of(links.iter().map(Link::url))
        .routing_timeout(PATIENT)
        .admin_timeout(PATIENT)
        .probe_interval(Duration::from_millis(100))
        .hedge(Hedge::Off)
}

pub(crate) fn prompt() -> PromptTokens {
    PromptTokens::new("llama", &tokens(32))
}

pub(crate) async fn ask(client: &Client) {
    let answer = client.match_tokens(&prompt()).await;
    assert!(
        matches!(answer, Answer::Known(_)),
        "{answer:?}: {:#?}",
        client.stats()
    );
}

/// Sends queries until `is_so` is true for the statistics.
pub(crate) async fn ask_until(client: &Client, what: &str, is_so: impl Fn(&ClientStats) -> bool) {
    let deadline = Instant::now() + LATENCY_DECAY;
    while !is_so(&client.stats()) {
        assert!(Instant::now() < deadline, "{what}: {:#?}", client.stats());
        ask(client).await;
    }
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
    let hedged = config(&links).hedge(Hedge::After(Duration::from_millis(100)));
    let client = Client::connect(hedged).unwrap();
    ask_until(&client, "all nodes are used", |stats| {
        stats.endpoints.iter().all(|e| e.answered > 0)
    })
    .await;
    links[0].set(Way::Held);
    let began = Instant::now();
    let excluded = |stats: &ClientStats| state(stats, &links[0]) == EndpointState::NotReady;
    while !excluded(&client.stats()) {
        assert!(
            began.elapsed() < SOON,
            "the stalled node is not excluded: {:#?}",
            client.stats()
        );
        // On a busy machine the other nodes are slow too, and more calls would use up the ten saved hedges.
        if client.stats().hedges < 10 {
            ask(&client).await;
        } else {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    for _ in 0..100 {
        ask(&client).await;
    }
    let stats = client.stats();
    assert_eq!(
        (stats.unknown, stats.endpoints[0].timed_out),
        (0, 0),
        "{stats:#?}"
    );
    assert!(began.elapsed() < SOON, "no call waits for its deadline");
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
    let deadline = Instant::now() + LATENCY_DECAY;
    let mut asked = [0, 0];
    while asked[0] + asked[1] < 200 {
        let before = client.stats();
        assert!(Instant::now() < deadline, "{asked:?}: {before:#?}");
        ask(&client).await;
        // After a stall of the machine the other node is slow too. Calls count only while it is fast.
        if before.endpoints[1].latency < Some(Duration::from_millis(250)) {
            let after = client.stats();
            let answered = |at: usize| after.endpoints[at].answered - before.endpoints[at].answered;
            assert_eq!(answered(0) + answered(1), 1);
            asked = [asked[0] + answered(0), asked[1] + answered(1)];
        }
    }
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
    let client = Client::connect(config(&links).probe_interval(SOON * 10)).unwrap();
    assert!(client.match_tokens(&prompt()).await.known().is_some());
    for (cut, open) in [(0, 1), (1, 0)] {
        links[open].set_and_wait(Way::Open).await;
        links[cut].set_and_wait(Way::Cut).await;
        // Wait until the client detects the lost connection: a call sent on it may have taken effect.
        tokio::time::sleep(Duration::from_millis(300)).await;
        let mut may_lose_call = true;
        for _ in 0..4 {
            let listed = client
                .list_workers(kvindex_client::v1::ListWorkersRequest::default())
                .await;
            assert_eq!(listed.unwrap().workers.len(), 1);
            match client.unregister("absent").await {
                // On a busy machine one call may still use the lost connection. A refused connection must fail over.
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
    let url = format!("http://localhost:{}", running.local_addr().port());
    let config = ClientConfig::new(&url)
        .every_address()
        .routing_timeout(PATIENT)
        .hedge(Hedge::Off);
    let client = Client::connect(config.probe_interval(Duration::from_millis(100))).unwrap();
    let deadline = Instant::now() + SOON;
    let at = std::net::SocketAddr::from(([127, 0, 0, 1], running.local_addr().port()));
    loop {
        let answer = client.match_tokens(&prompt()).await;
        let stats = client.stats();
        let found = stats
            .endpoints
            .iter()
            .find(|endpoint| endpoint.address == Some(at));
        if found.is_some_and(|endpoint| endpoint.answered > 0) && answer.known().is_some() {
            assert!(
                stats
                    .endpoints
                    .iter()
                    .all(|endpoint| endpoint.server == url && endpoint.address.is_some())
            );
            break;
        }
        assert!(Instant::now() < deadline, "{stats:#?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
