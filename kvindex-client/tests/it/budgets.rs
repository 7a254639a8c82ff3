//! Circuit breakers, hedged calls and retries, counted at the nodes.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kvindex_client::{Answer, Client, ClientConfig, EndpointState, Hedge, UnknownReason};
use kvindex_server::config::Config;
use kvindex_server::{App, RunningApp};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::link::Way;
use crate::node::PATIENT;
use crate::several::{SOON, ask_until, config, nodes, prompt};

/// Returns the node's counter of finished match calls.
async fn matches_at(node: &RunningApp) -> u64 {
    let mut http = TcpStream::connect(node.local_addr()).await.unwrap();
    http.write_all(
        b"GET /metrics HTTP/1.1\r\nhost: node\r\nauthorization: Bearer abc\r\nconnection: close\r\n\r\n",
    )
    .await
    .unwrap();
    let mut text = String::new();
    http.read_to_string(&mut text).await.unwrap();
    let counted = text
        .lines()
        .filter(|line| line.starts_with("kvindex_api_calls_total{method=\"match\""));
    counted
        .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
        .sum()
}

async fn matches_at_all(nodes: &[RunningApp]) -> u64 {
    join_all(nodes.iter().map(matches_at))
        .await
        .into_iter()
        .sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn open_breaker_fails_fast_and_closes_after_recovery() {
    let (nodes, links) = nodes(1).await;
    let client =
        Client::connect(config(&links).routing_timeout(Duration::from_millis(500))).unwrap();
    let deadline = Instant::now() + SOON;
    while client.match_tokens(&prompt()).await.known().is_none() {
        assert!(Instant::now() < deadline, "{:#?}", client.stats());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    links[0].set(Way::Held);
    let deadline = Instant::now() + SOON;
    let (reason, stats) = loop {
        let answer = client.match_tokens(&prompt()).await;
        let stats = client.stats();
        // After a stall the pause may be over, and the state is that of the probes.
        let is_broken = stats.endpoints[0].state == EndpointState::Broken;
        match answer {
            Answer::Unknown {
                reason: UnknownReason::Unreachable { reason },
            } if is_broken => {
                break (reason, stats);
            }
            _ => assert!(Instant::now() < deadline, "{:#?}", client.stats()),
        }
    };
    assert!(
        reason.contains("no usable node") && reason.contains("no answer in time"),
        "{reason}"
    );
    let timed_out = stats.endpoints[0].timed_out;
    assert!(timed_out >= 5, "{stats:#?}");
    let before = matches_at(&nodes[0]).await;
    let began = Instant::now();
    for _ in 0..1_000 {
        client.match_tokens(&prompt()).await;
    }
    // Trial calls may be made meanwhile.
    assert!(
        began.elapsed() < SOON && matches_at(&nodes[0]).await - before < 50,
        "{:?}",
        began.elapsed()
    );
    assert!(
        client.stats().endpoints[0].timed_out < timed_out + 50,
        "{:#?}",
        client.stats()
    );
    links[0].set(Way::Open);
    let deadline = Instant::now() + SOON;
    while client.match_tokens(&prompt()).await.known().is_none() {
        assert!(Instant::now() < deadline, "{:#?}", client.stats());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_ne!(client.stats().endpoints[0].state, EndpointState::Broken);
    wait_until_all_are_active(&client).await;
}

/// Waits for the next probes: on a busy machine the previous ones may have timed out.
async fn wait_until_all_are_active(client: &Client) {
    let deadline = Instant::now() + SOON;
    while client
        .stats()
        .endpoints
        .iter()
        .any(|endpoint| endpoint.state != EndpointState::Active)
    {
        assert!(Instant::now() < deadline, "{:#?}", client.stats());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hedged_calls_are_bounded() {
    const CALLS: usize = 300;
    let (nodes, links) = nodes(2).await;
    let hedged = config(&links).hedge(Hedge::After(Duration::from_millis(1)));
    let client = Client::connect(hedged).unwrap();
    ask_until(&client, "both nodes answered", |stats| {
        stats.endpoints.iter().all(|e| e.answered > 0)
    })
    .await;
    links
        .iter()
        .for_each(|link| link.set(Way::Slow(Duration::from_millis(60))));
    let before = client.stats();
    for _ in 0..CALLS / 20 {
        let answers = join_all((0..20).map(|_| client.match_prompt((&prompt()).into()))).await;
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
    // Totals since the start: nodes update the counter some time after the answer.
    let deadline = Instant::now() + SOON;
    let expected = after.routing_calls + after.hedges + after.retries;
    // A cancelled call may finish at the node a little later, or never start there.
    loop {
        let arrived = matches_at_all(&nodes).await;
        assert!(
            arrived <= expected,
            "{arrived} calls arrived, {expected} were made"
        );
        if arrived >= after.routing_calls {
            break;
        }
        assert!(Instant::now() < deadline, "{arrived} of {expected}");
    }
}

/// SHA-256 of `abc`.
const ABC: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

fn write(folder: &TempDir, file: &str, text: &str) -> PathBuf {
    let path = folder.path().join(file);
    std::fs::write(&path, text).unwrap();
    path
}

/// Starts a node with one access token, `abc`.
async fn guarded(folder: &TempDir, more: &str) -> RunningApp {
    let entry = format!(
        "[[tokens]]\nname = \"router\"\nsha256 = \"{ABC}\"\nrights = [\"read\", \"metrics\"]\ntenants = [\"*\"]\n{more}"
    );
    let mut config = Config::defaults();
    config.drain = Duration::from_millis(500);
    config.access.file = Some(write(folder, "access.toml", &entry));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    App::start(config, listener).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_are_bounded_when_all_nodes_refuse() {
    const CALLS: u64 = 500;
    let folder = tempfile::tempdir().unwrap();
    let mut nodes = Vec::new();
    for _ in 0..3 {
        // A rate limit refuses calls in the same way as an overloaded node.
        nodes.push(guarded(&folder, "queries_per_s = 1\nburst = 1\n").await);
    }
    let urls = nodes
        .iter()
        .map(|node| format!("http://{}", node.local_addr()));
    let config = ClientConfig::of(urls)
        .token("abc")
        .routing_timeout(PATIENT)
        .hedge(Hedge::Off);
    let client = Client::connect(config).unwrap();
    for _ in 0..CALLS {
        client.match_tokens(&prompt()).await;
    }
    let stats = client.stats();
    tokio::time::sleep(Duration::from_millis(300)).await;
    let deadline = Instant::now() + SOON;
    while matches_at_all(&nodes).await < CALLS + stats.retries && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let arrived = matches_at_all(&nodes).await;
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
        let answer = client.match_tokens(&prompt()).await;
        assert!(
            matches!(
                answer,
                Answer::Unknown {
                    reason: UnknownReason::Unreachable { .. }
                }
            ),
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
    let folder = tempfile::tempdir().unwrap();
    let node = guarded(&folder, "").await;
    let file = write(&folder, "token", "wrong\n");
    let url = format!("http://{}", node.local_addr());
    let config = ClientConfig::new(&url)
        .token_file(&file)
        .routing_timeout(PATIENT);
    let client = Client::connect(config).unwrap();
    let answer = client.match_tokens(&prompt()).await;
    let refused = matches!(
        &answer,
        Answer::Unknown { reason: UnknownReason::Refused { code, .. } } if code == "unauthenticated"
    );
    assert!(refused, "{answer:?}");
    write(&folder, "token", "abc\n");
    let deadline = Instant::now() + SOON;
    while client.match_tokens(&prompt()).await.known().is_none() {
        assert!(Instant::now() < deadline, "the new token is not used");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let missing = Client::connect(ClientConfig::new(&url).token_file(folder.path().join("none")))
        .unwrap_err();
    assert!(missing.to_string().contains("cannot be read"), "{missing}");
    write(&folder, "token", "\n");
    let empty = Client::connect(ClientConfig::new(url).token_file(file)).unwrap_err();
    assert!(empty.to_string().contains("is empty"), "{empty}");
}
