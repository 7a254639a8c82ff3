//! Clients of the kit's nodes, and a worker whose events are published through a client.

use std::net::SocketAddr;
use std::time::Duration;

use kvindex_client::{Client, ClientConfig};
use kvindex_testkit::wait;
use kvindex_testkit_node::messages::{batch, stored, worker};
use kvindex_testkit_node::{TestNode, config};

/// The nodes' `server.drain`. It is short, because tests stop nodes to which clients are connected.
pub(crate) const DRAIN: Duration = Duration::from_millis(500);

/// Starts a node, and returns it with a client.
pub(crate) async fn start() -> (TestNode, Client) {
    let node = TestNode::with(config(|config| config.drain = DRAIN)).await;
    let client = client_for(node.address());
    (node, client)
}

/// Sets timeouts that do not expire on a busy machine.
pub(crate) fn patient(config: ClientConfig) -> ClientConfig {
    config
        .with_routing_timeout(wait::TIMEOUT)
        .with_admin_timeout(wait::TIMEOUT)
        .with_progress_timeout(wait::TIMEOUT)
}

pub(crate) fn client_for(address: SocketAddr) -> Client {
    Client::connect(patient(ClientConfig::new(format!("http://{address}")))).unwrap()
}

/// Registers `worker_id`, and publishes [`stored`] as its first batch.
pub(crate) async fn store(client: &Client, worker_id: &str, blocks: u32) {
    let registered = client.register(worker(worker_id)).await.unwrap();
    assert_eq!(registered.outcome().name(), "created");
    let published = client
        .publish(batch(worker_id, 1, 0, vec![stored(blocks)]))
        .await
        .unwrap();
    assert_eq!(published.applied_seq, 0);
    assert!(!published.duplicate);
}
