//! Circuit breakers, hedged calls and retries, counted at the nodes.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use kvindex_client::{Answer, CallError, Client, ClientConfig, EndpointState, Hedge};
use kvindex_net::metric_samples;
use kvindex_testkit::wait;
use kvindex_testkit_node::TestNode;
use tempfile::TempDir;

use crate::link::Way;
use crate::node::patient;
use crate::several::{ask_until, config, nodes, prompt, wait_until_all_are_active};

/// Returns the node's counter of finished match calls.
async fn matches_at(node: &TestNode) -> u64 {
    let text = node
        .request("GET", "/metrics")
        .bearer("abc")
        .send()
        .await
        .text();
    metric_samples(&text)
        .filter(|sample| sample.name == "kvindex_api_calls_total")
        .filter(|sample| sample.label("method") == Some("match"))
        .map(|sample| sample.value().unwrap() as u64)
        .sum()
}

/// Waits until the nodes have counted `min` match calls, which they do some time after the answer.
/// Returns the count.
async fn wait_for_matches(nodes: &[TestNode], min: u64) -> u64 {
    wait::until(format!("{min} calls are counted"), async || {
        wait::satisfies(matches_at_all(nodes).await, |count| *count >= min)
    })
    .await
}

async fn wait_until_answered(client: &Client) {
    wait::until("a query is answered", async || {
        let answer = client.match_prompt(&prompt()).await;
        answer.known().ok_or_else(|| client.stats().endpoints)
    })
    .await;
}

async fn matches_at_all(nodes: &[TestNode]) -> u64 {
    join_all(nodes.iter().map(matches_at))
        .await
        .into_iter()
        .sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn open_breaker_fails_fast_and_closes_after_recovery() {
    let (nodes, links) = nodes(1).await;
    let client =
        Client::connect(config(&links).with_routing_timeout(Duration::from_millis(500))).unwrap();
    wait_until_answered(&client).await;
    links[0].set(Way::Held);
    let (reason, stats) = wait::until("the breaker opens", async || {
        let answer = client.match_prompt(&prompt()).await;
        let stats = client.stats();
        // After a stall the pause may be over, and the state is that of the probes.
        let is_broken = stats.endpoints[0].state == EndpointState::Broken;
        match answer {
            Answer::Unknown(CallError::Unreachable { reason }) if is_broken => Ok((reason, stats)),
            _ => Err(stats.endpoints),
        }
    })
    .await;
    assert!(
        reason.contains("no usable node") && reason.contains("no answer in time"),
        "{reason}"
    );
    let timed_out = stats.endpoints[0].timed_out;
    assert!(timed_out >= 5, "{stats:#?}");
    let before = matches_at(&nodes[0]).await;
    for _ in 0..1_000 {
        let _ = client.match_prompt(&prompt()).await;
    }
    // Trial calls may be made meanwhile.
    let arrived = matches_at(&nodes[0]).await - before;
    assert!(arrived < 50, "{arrived}");
    assert!(
        client.stats().endpoints[0].timed_out < timed_out + 50,
        "{:#?}",
        client.stats()
    );
    links[0].set(Way::Open);
    wait_until_answered(&client).await;
    assert_ne!(client.stats().endpoints[0].state, EndpointState::Broken);
    wait_until_all_are_active(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hedged_calls_are_bounded() {
    const CALLS: usize = 300;
    let (nodes, links) = nodes(2).await;
    let hedged = config(&links).with_hedge(Hedge::After(Duration::from_millis(1)));
    let client = Client::connect(hedged).unwrap();
    ask_until(&client, "both nodes answered", |stats| {
        stats.endpoints.iter().all(|e| e.answered > 0)
    })
    .await;
    links
        .iter()
        .for_each(|link| link.set(Way::Slow(Duration::from_millis(60))));
    let before = client.stats();
    let tokens = prompt();
    for _ in 0..CALLS / 20 {
        let answers = join_all((0..20).map(|_| client.match_prompt(&tokens))).await;
        assert!(answers.into_iter().all(|answer| answer.known().is_some()));
    }
    let after = client.stats();
    let hedges = after.hedges - before.hedges;
    // 5% of the calls, plus ten saved up.
    assert!(
        (5..=25).contains(&hedges),
        "{hedges} hedged calls for {CALLS}"
    );
    assert!(after.hedges_refused > before.hedges_refused);
    let made = after.routing_calls + after.hedges + after.retries;
    // A cancelled call may never start at the node.
    let arrived = wait_for_matches(&nodes, after.routing_calls).await;
    assert!(arrived <= made, "{arrived} calls arrived, {made} were made");
}

/// SHA-256 of `abc`.
const ABC: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

fn write(folder: &TempDir, file: &str, text: &str) -> PathBuf {
    let path = folder.path().join(file);
    std::fs::write(&path, text).unwrap();
    path
}

/// Starts a node with one access token, `abc`.
pub(crate) async fn guarded(folder: &TempDir, more: &str) -> TestNode {
    let entry = format!(
        "[[tokens]]\nname = \"router\"\nsha256 = \"{ABC}\"\nrights = [\"read\", \"metrics\"]\ntenants = [\"*\"]\n{more}"
    );
    let file = write(folder, "access.toml", &entry);
    TestNode::with(kvindex_testkit_node::config(|config| {
        config.access.file = Some(file);
    }))
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_are_bounded_when_all_nodes_refuse() {
    const CALLS: u64 = 500;
    let folder = kvindex_testkit::temp_dir();
    let mut nodes = Vec::new();
    for _ in 0..3 {
        // A rate limit refuses calls in the same way as an overloaded node.
        nodes.push(guarded(&folder, "queries_per_s = 1\nburst = 1\n").await);
    }
    let urls = nodes.iter().map(TestNode::url);
    let config = patient(ClientConfig::from_servers(urls))
        .with_token("abc")
        .with_hedge(Hedge::Off);
    let client = Client::connect(config).unwrap();
    for _ in 0..CALLS {
        let _ = client.match_prompt(&prompt()).await;
    }
    let stats = client.stats();
    let arrived = wait_for_matches(&nodes, CALLS + stats.retries).await;
    // 10% of the calls, plus ten saved up.
    assert_eq!(arrived, CALLS + stats.retries, "{stats:#?}");
    assert!(
        (20..=60).contains(&stats.retries) && stats.retries_refused > 0,
        "{stats:#?}"
    );
    assert!(stats.unknown > CALLS / 2, "{stats:#?}");
    let refused_only = stats
        .endpoints
        .iter()
        .all(|endpoint| endpoint.state != EndpointState::Broken);
    assert!(refused_only, "an overloaded node is not broken: {stats:#?}");
    wait_until_all_are_active(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_nodes_are_not_called_for_every_query() {
    const CALLS: u64 = 2_000;
    let (_nodes, links) = nodes(3).await;
    join_all(links.iter().map(|link| link.set_and_wait(Way::Cut))).await;
    let client = Client::connect(config(&links)).unwrap();
    for _ in 0..CALLS {
        let answer = client.match_prompt(&prompt()).await;
        assert!(
            matches!(answer, Answer::Unknown(CallError::Unreachable { .. })),
            "{answer:?}"
        );
    }
    let stats = client.stats();
    let attempts: u64 = stats
        .endpoints
        .iter()
        .map(|endpoint| endpoint.unavailable)
        .sum();
    assert!(
        (15..CALLS / 4).contains(&attempts),
        "{attempts} attempts: {stats:#?}"
    );
    assert_eq!((stats.routing_calls, stats.unknown), (CALLS, CALLS));
}

#[tokio::test(flavor = "multi_thread")]
async fn token_file_is_read_again_after_a_change() {
    let folder = kvindex_testkit::temp_dir();
    let node = guarded(&folder, "").await;
    let file = write(&folder, "token", "wrong\n");
    let url = node.url();
    let config = patient(ClientConfig::new(&url)).with_token_file(&file);
    let client = Client::connect(config).unwrap();
    let answer = client.match_prompt(&prompt()).await;
    let refused = matches!(
        &answer,
        Answer::Unknown(CallError::Refused { code, .. }) if *code == tonic::Code::Unauthenticated
    );
    assert!(refused, "{answer:?}");
    write(&folder, "token", "abc\n");
    wait_until_answered(&client).await;
    let missing =
        Client::connect(ClientConfig::new(&url).with_token_file(folder.path().join("none")))
            .unwrap_err();
    assert!(missing.to_string().contains("cannot be read"), "{missing}");
    write(&folder, "token", "\n");
    let empty = Client::connect(ClientConfig::new(url).with_token_file(file)).unwrap_err();
    assert!(empty.to_string().contains("is empty"), "{empty}");
}
