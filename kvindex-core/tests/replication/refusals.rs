//! Messages that a replica must reject.

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvindex_core::internal::replication::log_store::{LogStore, MemoryBackend};
use kvindex_core::internal::replication::{MemorySnapshotStore, ReplicaInternals, ReplicaParts};
use kvindex_core::replication::{
    ClusterId, NodeId, NodeIdentity, RaftSettings, Replica, Transport, TransportError,
};
use kvindex_testkit::wait;
use std::sync::Arc;
use std::time::Duration;

use super::machine::Counting;

/// Sends every request to the same replica, whatever its address.
#[derive(Debug)]
struct Misled {
    to: Arc<Replica>,
    refusals: parking_lot::Mutex<Vec<String>>,
}

impl Transport for Misled {
    fn call<'a>(
        &'a self,
        _: &'a str,
        request: Bytes,
        _: Duration,
    ) -> BoxFuture<'a, Result<Bytes, TransportError>> {
        async move {
            let answer = self.to.internal().handle(&request).await;
            if answer.get(1) == Some(&1) {
                self.refusals
                    .lock()
                    .push(String::from_utf8_lossy(&answer[2..]).into_owned());
            }
            Ok(answer)
        }
        .boxed()
    }
}

#[derive(Debug)]
struct Nowhere;

impl Transport for Nowhere {
    fn call<'a>(
        &'a self,
        address: &'a str,
        _: Bytes,
        _: Duration,
    ) -> BoxFuture<'a, Result<Bytes, TransportError>> {
        let error = TransportError::Unreachable {
            address: address.into(),
            reason: "no network".into(),
        };
        futures_util::future::ready(Err(error)).boxed()
    }
}

async fn replica(identity: NodeIdentity, transport: Arc<dyn Transport>) -> Arc<Replica> {
    let deps = ReplicaParts {
        logs: LogStore::start(Arc::new(MemoryBackend::default())),
        snapshots: Arc::new(MemorySnapshotStore::default()),
        machine: Arc::new(Counting::default()),
        transport,
    }
    .into_deps();
    Arc::new(
        ReplicaInternals::start(identity, RaftSettings::default(), deps)
            .await
            .unwrap(),
    )
}

/// Creates a cluster of `caller` and node 2, whose address leads to `answering`. Returns the error
/// that `caller` receives.
async fn refusal(caller: NodeIdentity, answering: NodeIdentity) -> String {
    let to = replica(answering, Arc::new(Nowhere)).await;
    let misled = Arc::new(Misled {
        to,
        refusals: parking_lot::Mutex::default(),
    });
    let replica = replica(caller, Arc::clone(&misled) as _).await;
    let voters = [caller.node, NodeId(2)]
        .map(|node| (node, super::rig::address(node.0)))
        .into();
    replica.internal().initialize(&voters).await.unwrap();
    wait::until("a message is refused", async || {
        misled.refusals.lock().first().cloned()
    })
    .await
}

#[tokio::test]
async fn wrong_cluster_node_or_shard_count_is_refused() {
    let caller = NodeIdentity {
        cluster: ClusterId(1),
        node: NodeId(1),
        shards: 2,
    };
    let other = NodeIdentity {
        cluster: ClusterId(2),
        node: NodeId(2),
        shards: 2,
    };
    let text = refusal(caller, other).await;
    assert!(
        text.contains("belongs to cluster") && text.contains("empty its data directory"),
        "{text}"
    );
    let text = refusal(
        caller,
        NodeIdentity {
            node: NodeId(3),
            ..caller
        },
    )
    .await;
    assert!(
        text.contains("this is node 3, but the request is for node 2"),
        "{text}"
    );
    let text = refusal(
        NodeIdentity {
            shards: 8,
            ..caller
        },
        NodeIdentity {
            node: NodeId(2),
            ..caller
        },
    )
    .await;
    assert!(text.contains("this node has 2 shards"), "{text}");
}

#[tokio::test]
async fn invalid_and_newer_messages_are_refused() {
    let identity = NodeIdentity {
        cluster: ClusterId(1),
        node: NodeId(1),
        shards: 1,
    };
    let replica = replica(identity, Arc::new(Nowhere)).await;
    let refused = async |bytes: &[u8]| {
        String::from_utf8_lossy(&replica.internal().handle(bytes).await).into_owned()
    };
    assert!(
        refused(b"")
            .await
            .contains("not a message of a kvindex node")
    );
    assert!(
        refused(&[1; 20])
            .await
            .contains("not a message of a kvindex node")
    );
    assert!(refused(&[9; 200]).await.contains("has version 9"));
}
