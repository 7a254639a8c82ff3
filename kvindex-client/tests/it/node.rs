//! A node in this process on a free port, and one worker whose events are published through the API.

use std::net::SocketAddr;
use std::time::Duration;

use kvindex_client::{Client, ClientConfig, v1};
use kvindex_server::config::Config;
use kvindex_server::{App, RunningApp};

pub(crate) const BLOCK: u32 = 16;

/// Long enough that slow machines do not fail tests that are not about time.
pub(crate) const PATIENT: Duration = Duration::from_secs(30);

/// Returns an address where nothing listens yet. The port stays bound, so that the OS gives it to no other test.
pub(crate) fn reserved_address() -> SocketAddr {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind("0.0.0.0:0".parse().unwrap()).unwrap();
    (
        [127, 0, 0, 1],
        Box::leak(Box::new(socket)).local_addr().unwrap().port(),
    )
        .into()
}

pub(crate) async fn start() -> (RunningApp, Client) {
    let mut config = Config::defaults();
    config.drain = Duration::from_millis(500);
    let listener = tokio::net::TcpListener::bind(reserved_address())
        .await
        .unwrap();
    let running = App::start(config, listener).await.unwrap();
    let client = client_of(&running.local_addr().to_string());
    (running, client)
}

pub(crate) fn client_of(address: &str) -> Client {
    let config = ClientConfig::new(format!("http://{address}"));
    Client::connect(config.routing_timeout(PATIENT).admin_timeout(PATIENT)).unwrap()
}

pub(crate) fn worker(worker_id: &str) -> v1::RegisterRequest {
    v1::RegisterRequest {
        worker_id: worker_id.into(),
        model: "llama".into(),
        ..v1::RegisterRequest::default()
    }
}

pub(crate) fn tokens(count: u32) -> Vec<u32> {
    (0..count).collect()
}

/// Registers `worker_id` and stores the first `blocks` blocks of [`tokens`] on it, with engine block hashes
/// 100, 101 and so on.
pub(crate) async fn store(client: &Client, worker_id: &str, blocks: u32) {
    assert_eq!(
        client
            .register(worker(worker_id))
            .await
            .unwrap()
            .outcome()
            .name(),
        "created"
    );
    let stored = v1::PublishEvent {
        r#type: v1::EventType::Stored.into(),
        block_hashes: (0..u64::from(blocks)).map(|i| 100 + i).collect(),
        token_ids: tokens(blocks * BLOCK),
        block_size: BLOCK,
        ..v1::PublishEvent::default()
    };
    let batch = v1::PublishRequest {
        worker_id: worker_id.into(),
        generation: 1,
        events: vec![stored],
        ..v1::PublishRequest::default()
    };
    let published = client.publish(batch).await.unwrap();
    assert_eq!((published.applied_seq, published.duplicate), (0, false));
}

pub(crate) fn blocks(answer: &v1::MatchResponse) -> Vec<(&str, u64)> {
    answer
        .workers
        .iter()
        .map(|w| (w.worker_id.as_str(), w.matched_blocks))
        .collect()
}
