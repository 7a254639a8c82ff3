//! API of Mooncake's indexer over HTTP, based on its documents (`conductor-indexer.md`, `indexer-api-design.md`,
//! `usage.md`) and the conductor's source, with blocks from ZeroMQ events. This file has what both formats share.

mod conductor;
mod rfc;

use kvindex_testkit::engine::EventSocket;
use kvindex_testkit_node::TestNode;
use serde_json::{Value, json};

pub(super) fn registration(
    engine: &EventSocket,
    instance: &str,
    rank: u32,
    block_size: u32,
) -> Value {
    json!({"endpoint": engine.endpoint(), "type": "vLLM", "modelname": "llama", "instance_id": instance,
        "block_size": block_size, "dp_rank": rank})
}

/// Registers a new rank and waits until the node has subscribed to it.
pub(super) async fn registered(server: &TestNode, engine: &EventSocket, body: &Value) {
    let (status, answer) = server.post("/register", body).await;
    let instance = &body["instance_id"];
    assert_eq!(
        (status, answer),
        (
            200,
            json!({"status": "registered successfully", "instance_id": instance})
        )
    );
    engine.wait_for_subscriber().await;
}

pub(super) fn query(tokens: &[u32], block_size: u32) -> Value {
    json!({"model": "llama", "token_ids": tokens, "block_size": block_size})
}
