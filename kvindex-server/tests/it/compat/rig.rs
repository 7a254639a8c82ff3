//! A server with other indexers' APIs enabled, and helpers for their responses.

use kvindex_server::config::Config;
use kvindex_testkit::http::Response;
use kvindex_testkit::wait;
use kvindex_testkit_node::{TestNode, config};
use serde_json::Value;

/// The APIs that a server has beside its own.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Dialects {
    Mooncake,
    KvConductor,
    Dynamo,
    /// Dynamo's API, and Mooncake's.
    Both,
}

pub(crate) async fn server(dialects: Dialects) -> TestNode {
    server_with(dialects, |_| {}).await
}

pub(crate) async fn server_with(dialects: Dialects, change: impl FnOnce(&mut Config)) -> TestNode {
    let config = config(|config| {
        let served = &mut config.dialects.served;
        match dialects {
            Dialects::Mooncake => served.mooncake = true,
            Dialects::KvConductor => served.kv_conductor = true,
            Dialects::Dynamo => served.dynamo = true,
            Dialects::Both => {
                served.mooncake = true;
                served.dynamo = true;
            }
        }
        change(config);
    });
    TestNode::with(config).await
}

/// Parses a MessagePack body.
pub(crate) fn msgpack(response: &Response) -> Value {
    rmp_serde::from_slice(&response.body)
        .unwrap_or_else(|_| panic!("not MessagePack: {response:?}"))
}

/// Repeats a query until it returns the wanted answer, because events arrive with a delay.
pub(crate) async fn wait_for_answer(
    server: &TestNode,
    path: &str,
    question: &Value,
    wanted: &Value,
) {
    wait::until(format!("{path} answers {wanted}"), async || {
        wait::satisfies(server.post(path, question).await, |(status, answer)| {
            *status == 200 && answer == wanted && are_streams_settled(server)
        })
    })
    .await;
}

/// A stream's status changes later than its blocks.
fn are_streams_settled(server: &TestNode) -> bool {
    let workers = server.running.node().list_workers();
    workers
        .iter()
        .flat_map(|worker| &worker.streams)
        .all(|stream| {
            let reason = stream.trust.reason_text();
            !reason.contains("not applied yet") && !reason.contains("has sent nothing")
        })
}

/// Returns the keys of an object in order.
pub(crate) fn keys(value: &Value) -> Vec<&str> {
    let mut keys: Vec<&str> = value
        .as_object()
        .unwrap()
        .keys()
        .map(String::as_str)
        .collect();
    keys.sort_unstable();
    keys
}
