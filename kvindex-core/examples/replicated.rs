//! Replicates an index on three nodes, stores two blocks, stops the leader, and shows that the
//! blocks still match.
//!
//! Run it with `cargo run -p kvindex-core --features replication --example replicated`.

use kvindex_core::replication::{
    ClusterId, NodeId, NodeIdentity, ReplicatedIndex, ReplicatedIndexConfig,
};
use kvindex_core::{
    BatchSeq, BlockStored, DpRank, EngineBlockHash, EventBatch, KvEvent, Query, StreamId, WorkerId,
    WorkerSpec,
};
use std::{collections::BTreeMap, sync::Arc};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // In a real program, each node has a process of its own, and a directory for its log.
    let mut nodes = BTreeMap::new();
    let mut voters = Vec::new();
    for node in [1, 2, 3].map(NodeId) {
        let identity = NodeIdentity {
            cluster: ClusterId(7),
            node,
            shards: 1,
        };
        let config = ReplicatedIndexConfig::new(identity);
        let index = Arc::new(ReplicatedIndex::start(config, Arc::new(tcp::Tcp)).await?);
        voters.push((node, tcp::serve(Arc::clone(&index)).await?));
        nodes.insert(node, index);
    }
    nodes[&NodeId(1)].initialize(voters).await?;

    // Any node accepts writes. Here the engine cached two blocks of four tokens.
    let index = &nodes[&NodeId(2)];
    let worker = WorkerId::new("vllm-0")?;
    let spec = WorkerSpec::new(worker.clone(), "llama");
    index.register(spec).await?;
    let hashes = vec![EngineBlockHash(11), EngineBlockHash(12)];
    let stored = BlockStored::new(hashes, (1..=8).collect(), 4);
    let batch = EventBatch::new(vec![KvEvent::BlockStored(stored)]);
    let stream = StreamId::new(worker, DpRank(0));
    index.apply_batch(&stream, BatchSeq(0), &batch).await?;

    let leader = index.replica().status()[0].leader.unwrap_or(NodeId(1));
    nodes[&leader].shutdown().await;
    nodes.remove(&leader);
    println!("stopped the leader, {leader}");

    let query = Query::tokens("llama", &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10]);
    for (node, index) in &nodes {
        // The barrier waits for a new leader. Without it, a query answers at once, but may be
        // stale.
        index.barrier().await?;
        let best = &index.local().find(&query)?.workers[0];
        println!(
            "{node}: {} has {} tokens",
            best.worker.id, best.matched_tokens
        );
        assert_eq!(best.matched_tokens, 8);
    }
    for index in nodes.values() {
        index.shutdown().await;
    }
    Ok(())
}

/// A minimal transport, with one TCP connection for each call. A real program would use its own RPC
/// system.
mod tcp {
    use bytes::Bytes;
    use kvindex_core::replication::{ReplicatedIndex, Transport, TransportError};
    use std::{io, pin::Pin, sync::Arc, time::Duration};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    #[derive(Debug)]
    pub(crate) struct Tcp;

    impl Transport for Tcp {
        fn call<'a>(
            &'a self,
            address: &'a str,
            request: Bytes,
            timeout: Duration,
        ) -> Pin<Box<dyn Future<Output = Result<Bytes, TransportError>> + Send + 'a>> {
            Box::pin(async move {
                let response = tokio::time::timeout(timeout, exchange(address, &request)).await;
                let response = response.map_err(|_| TransportError::Timeout {
                    address: address.to_owned(),
                    after: timeout,
                })?;
                response.map_err(|error| TransportError::Unreachable {
                    address: address.to_owned(),
                    reason: error.to_string(),
                })
            })
        }
    }

    async fn exchange(address: &str, request: &[u8]) -> io::Result<Bytes> {
        let mut socket = TcpStream::connect(address).await?;
        socket.write_all(request).await?;
        socket.shutdown().await?;
        let mut response = Vec::new();
        socket.read_to_end(&mut response).await?;
        Ok(response.into())
    }

    /// Serves Raft messages on a free loopback port, and returns the listening address.
    pub(crate) async fn serve(index: Arc<ReplicatedIndex>) -> io::Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(answer(Arc::clone(&index), socket));
            }
        });
        Ok(address)
    }

    async fn answer(index: Arc<ReplicatedIndex>, mut socket: TcpStream) -> io::Result<()> {
        let mut request = Vec::new();
        socket.read_to_end(&mut request).await?;
        socket.write_all(&index.handle(&request).await).await
    }
}
