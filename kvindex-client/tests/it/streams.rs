//! Match streams: order, rejected queries, a node that restarts, a node that never answers.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use kvindex_client::{
    Answer, Client, ClientConfig, EndpointState, PromptHashes, PromptTokens, UnknownReason, v1,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::fail_open::{SHORT, hasty, silent_node};
use crate::link::{Link, Way};
use crate::node::{self, blocks, store, tokens};
use crate::several::SOON;

#[tokio::test(flavor = "multi_thread")]
async fn answers_keep_their_order_after_a_rejected_query() {
    let (_running, client) = node::start().await;
    store(&client, "a", 3).await;
    let mut stream = client.match_stream();
    assert_eq!(stream.next().await, None);
    for blocks in 1..=3 {
        let id = stream
            .send((&PromptTokens::new("llama", &tokens(blocks * 16))).into())
            .await;
        assert_eq!(id, u64::from(blocks) - 1);
    }
    stream
        .send((&PromptHashes::engine("llama", 0, vec![1])).into())
        .await;
    stream
        .send((&PromptTokens::new("llama", &tokens(16))).into())
        .await;
    assert_eq!(stream.unanswered(), 5);
    for (id, expected) in [
        (0, Some(1)),
        (1, Some(2)),
        (2, Some(3)),
        (3, None),
        (4, Some(1)),
    ] {
        let answered = stream.next().await.unwrap();
        assert_eq!(answered.id, id);
        let held = answered.answer.known().map(|answer| blocks(&answer)[0].1);
        assert_eq!(held, expected, "query {id}");
    }
    assert_eq!(stream.next().await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_beyond_the_queue_size_are_all_answered() {
    let (_running, client) = node::start().await;
    store(&client, "a", 1).await;
    let mut stream = client.match_stream();
    let prompt = PromptTokens::new("llama", &tokens(16));
    for _ in 0..100 {
        stream.send((&prompt).into()).await;
    }
    let mut known = 0;
    while let Some(answered) = stream.next().await {
        known += u64::from(answered.answer.known().is_some());
    }
    assert_eq!(known, 100);
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_continues_after_a_node_restart() {
    let (running, client) = node::start().await;
    let address = running.local_addr();
    let prompt = PromptTokens::new("llama", &tokens(16));
    let mut stream = client.match_stream();
    stream.send((&prompt).into()).await;
    assert!(stream.next().await.unwrap().answer.known().is_some());
    running.shutdown().await.unwrap();
    stream.send((&prompt).into()).await;
    let answered = stream.next().await.unwrap();
    assert!(
        matches!(
            answered.answer,
            Answer::Unknown {
                reason: UnknownReason::Unreachable { .. }
            }
        ),
        "{answered:?}"
    );
    let listener = TcpListener::bind(address).await.unwrap();
    let again = kvindex_server::App::start(kvindex_server::config::Config::defaults(), listener)
        .await
        .unwrap();
    // The first query may still use the old connection.
    for attempt in 0.. {
        stream.send((&prompt).into()).await;
        if stream.next().await.unwrap().answer.known().is_some() {
            break;
        }
        assert!(attempt < 5, "the stream did not reconnect");
    }
    drop(again);
}

#[tokio::test(flavor = "multi_thread")]
async fn late_answer_is_not_assigned_to_a_later_query() {
    let (running, direct) = node::start().await;
    store(&direct, "a", 3).await;
    let (hold, address) = proxy(running.local_addr()).await;
    let config =
        ClientConfig::new(format!("http://{address}")).routing_timeout(Duration::from_secs(3));
    let mut stream = Client::connect(config).unwrap().match_stream();
    let asked = |blocks: u32| PromptTokens::new("llama", &tokens(blocks * 16));
    stream.send((&asked(1)).into()).await;
    assert!(stream.next().await.unwrap().answer.known().is_some());
    hold.send_replace(true);
    stream.send((&asked(2)).into()).await;
    let answered = stream.next().await.unwrap();
    assert!(matches!(
        answered.answer,
        Answer::Unknown {
            reason: UnknownReason::TimedOut { .. }
        }
    ));
    hold.send_replace(false);
    let id = stream.send((&asked(3)).into()).await;
    let answered = stream.next().await.unwrap();
    assert_eq!(
        (answered.id, answered.answer.known().unwrap().prompt_tokens),
        (id, 48)
    );
}

/// Starts a proxy for `node` that holds back the node's data while the returned value is true.
async fn proxy(node: SocketAddr) -> (watch::Sender<bool>, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (hold, mut held) = watch::channel(false);
    tokio::spawn(async move {
        let (mut near, _) = listener.accept().await.unwrap();
        let mut far = TcpStream::connect(node).await.unwrap();
        let (mut from_near, mut to_near) = near.split();
        let (mut from_far, mut to_far) = far.split();
        let back = async {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = from_far.read(&mut bytes).await {
                if held.wait_for(|held| !*held).await.is_err() {
                    return;
                }
                to_near.write_all(&bytes[..count]).await.unwrap();
            }
        };
        let _ = tokio::join!(tokio::io::copy(&mut from_near, &mut to_far), back);
    });
    (hold, address)
}

#[tokio::test(start_paused = true)]
async fn silent_node_costs_one_deadline_per_query() {
    let (_held, address) = silent_node().await;
    let mut stream = hasty(&address).match_stream();
    let started = tokio::time::Instant::now();
    let id = stream
        .send((&PromptTokens::new("llama", &tokens(16))).into())
        .await;
    let answered = stream.next().await.unwrap();
    assert_eq!(answered.id, id);
    assert!(matches!(
        answered.answer,
        Answer::Unknown {
            reason: UnknownReason::TimedOut { .. }
        }
    ));
    assert!(
        started.elapsed() < SHORT * 3,
        "took {:?}",
        started.elapsed()
    );
    assert_eq!(stream.next().await, None);
}

/// Regression test: the time until the caller read an answer was attributed to the node, and a caller that read after
/// the deadline opened the node's circuit breaker.
#[tokio::test(flavor = "multi_thread")]
async fn late_reads_do_not_count_against_the_node() {
    const TIMEOUT: Duration = Duration::from_millis(300);
    const LATE: Duration = TIMEOUT.saturating_mul(2);
    let (running, direct) = node::start().await;
    store(&direct, "a", 1).await;
    let link = Link::to(running.local_addr()).await;
    let client = Client::connect(ClientConfig::new(link.url()).routing_timeout(TIMEOUT)).unwrap();
    let mut stream = client.match_stream();
    let prompt = PromptTokens::new("llama", &tokens(16));
    let deadline = Instant::now() + SOON;
    // On a busy machine either query may miss its deadline at the node.
    let before = loop {
        assert!(
            Instant::now() < deadline,
            "no answer was buffered: {:#?}",
            client.stats()
        );
        stream.send((&prompt).into()).await;
        if stream.next().await.unwrap().answer.known().is_none() {
            continue;
        }
        let before = client.stats().endpoints.remove(0);
        stream.send((&prompt).into()).await;
        tokio::time::sleep(LATE).await;
        if stream.next().await.unwrap().answer.known().is_some() {
            break before;
        }
    };
    let read = client.stats().endpoints.remove(0);
    assert_eq!(
        (read.answered, read.buckets),
        (before.answered + 1, before.buckets)
    );
    assert!(read.latency <= before.latency, "{read:#?}");
    link.set(Way::Held);
    for _ in 0..8 {
        stream.send((&prompt).into()).await;
    }
    tokio::time::sleep(LATE).await;
    for _ in 0..8 {
        assert!(stream.next().await.unwrap().answer.known().is_none());
    }
    let after = client.stats().endpoints.remove(0);
    assert_eq!(
        (after.timed_out, after.state),
        (before.timed_out, EndpointState::Active),
        "reading late is not a timeout"
    );
}

/// Regression test: a node that repeated an old answer kept the caller busy until its deadline.
#[tokio::test(flavor = "multi_thread")]
async fn stream_is_closed_if_a_node_repeats_its_answers() {
    // An empty gRPC message is an answer with the id 0.
    let answers = futures_util::stream::repeat(Ok::<_, std::convert::Infallible>(&[0_u8; 500][..]));
    let respond = async move |queries: axum::body::Body| {
        tokio::spawn(axum::body::to_bytes(queries, usize::MAX));
        (
            [("content-type", "application/grpc")],
            axum::body::Body::from_stream(answers),
        )
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = ClientConfig::new(listener.local_addr().unwrap().to_string());
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
    let mut stream = Client::connect(config.routing_timeout(Duration::from_secs(60)))
        .unwrap()
        .match_stream();
    for _ in 0..2 {
        stream.send(v1::MatchRequest::default()).await;
    }
    stream.next().await.unwrap();
    let Answer::Unknown { reason } = stream.next().await.unwrap().answer else {
        panic!("answered")
    };
    assert!(
        reason.to_string().contains("the match stream was closed"),
        "{reason}"
    );
}
