//! A [`ReplicatedIndex`], used only through the public API, against a plain [`KvIndex`].

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvindex_core::replication::{
    ClusterId, NodeId, NodeIdentity, ReadOnlyIndex, ReplicatedIndex, ReplicatedIndexConfig,
    StartError, Transport, TransportError, WriteError,
};
use kvindex_core::{
    ApplyError, BatchSeq, BlockStored, DpRank, EngineBlockHash, EventBatch, IndexLimits, KvEvent,
    KvIndex, Query, RegisterError, StreamId, WorkerId, WorkerSpec,
};
use kvindex_testkit::wait;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const SHARDS: u16 = 2;
const PROMPTS: u32 = 8;

/// Connects the nodes of one process. It can lose responses, after the receiver has handled the
/// request.
#[derive(Debug, Default)]
struct LossyNetwork {
    nodes: Mutex<BTreeMap<String, Arc<ReplicatedIndex>>>,
    /// Decides which responses are lost; `None` if none are.
    losses: Mutex<Option<fastrand::Rng>>,
}

impl Transport for LossyNetwork {
    fn call<'a>(
        &'a self,
        address: &'a str,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Bytes, TransportError>> {
        Box::pin(async move {
            let lost = || TransportError::Unreachable {
                address: address.into(),
                reason: "lost".into(),
            };
            let node = self.nodes.lock().get(address).cloned().ok_or_else(lost)?;
            let response = tokio::time::timeout(timeout, node.handle(&request)).await;
            let mut losses = self.losses.lock();
            if losses.as_mut().is_some_and(|random| random.u8(..8) == 0) {
                return Err(lost());
            }
            response.map_err(|_| lost())
        })
    }
}

impl LossyNetwork {
    /// Starts three nodes in memory, and founds their cluster.
    async fn with_cluster() -> Arc<Self> {
        Self::with_configured_cluster(|config| config).await
    }

    async fn with_configured_cluster(
        configure: fn(ReplicatedIndexConfig) -> ReplicatedIndexConfig,
    ) -> Arc<Self> {
        let network = Arc::new(Self::default());
        let voters = [1, 2, 3].map(|node| (NodeId(node), node.to_string()));
        for (node, address) in &voters {
            // Nodes whose timers fire at the same instant could split their votes repeatedly.
            sleep(Duration::from_millis(7)).await;
            let config = configure(ReplicatedIndexConfig::new(identity(node.0)));
            let started = ReplicatedIndex::start(config, Arc::clone(&network) as _).await;
            let index = Arc::new(started.unwrap());
            network.nodes.lock().insert(address.clone(), index);
        }
        network.running()[0].initialize(voters).await.unwrap();
        network
    }

    fn running(&self) -> Vec<Arc<ReplicatedIndex>> {
        self.nodes.lock().values().cloned().collect()
    }

    async fn stop(&self, node: NodeId) {
        let stopped = self.nodes.lock().remove(&node.0.to_string());
        stopped.unwrap().shutdown().await;
    }

    async fn stop_all(&self) {
        for node in self.running() {
            self.stop(node.replica().identity().node).await;
        }
    }
}

fn identity(node: u64) -> NodeIdentity {
    NodeIdentity {
        cluster: ClusterId(7),
        node: NodeId(node),
        shards: SHARDS,
    }
}

fn stream(number: usize) -> StreamId {
    StreamId::new(WorkerId::new(format!("w-{number}")).unwrap(), DpRank(0))
}

fn spec(stream: &StreamId, model: &str) -> WorkerSpec {
    WorkerSpec::new(stream.worker.clone(), model)
}

/// Returns a batch that stores one block, whose tokens are all `prompt`.
fn store(prompt: u32) -> EventBatch {
    let stored = BlockStored::new(vec![EngineBlockHash(prompt.into())], vec![prompt; 4], 4);
    let stored = stored.with_carries_extra_keys(true);
    EventBatch::new(vec![KvEvent::BlockStored(stored)])
}

/// Returns every worker's match of every prompt, with the state of its stream.
fn all_matches(index: ReadOnlyIndex<'_>) -> Vec<String> {
    let mut rows = Vec::new();
    for prompt in 0..PROMPTS {
        for found in index
            .find(&Query::tokens("m", &[prompt; 4]))
            .unwrap()
            .workers
        {
            let worker = &found.worker.id;
            let tokens = found.matched_tokens;
            rows.push(format!("{prompt} {worker} {tokens} {:?}", found.stream));
        }
    }
    rows
}

fn digest(index: ReadOnlyIndex<'_>) -> u64 {
    let copy = KvIndex::restore(&index.snapshot(), IndexLimits::default()).unwrap();
    copy.internal().digest()
}

fn index_error<E: std::fmt::Debug>(error: WriteError<E>) -> E {
    match error {
        WriteError::Index(error) => error,
        other => panic!("{other:?}"),
    }
}

/// Regression test: a restarted engine's batch 0 was dropped as a duplicate, so
/// its old blocks matched, and counted as exact.
#[tokio::test]
async fn any_node_follows_the_rules_of_a_plain_index_despite_lost_responses_and_a_failover() {
    kvindex_testkit::test_clock::skip_idle_time();
    for seed in kvindex_testkit::seeds(8, 200) {
        let mut random = fastrand::Rng::with_seed(seed);
        let network = LossyNetwork::with_cluster().await;
        *network.losses.lock() = Some(random.fork());
        let plain = KvIndex::with_shards(SHARDS, IndexLimits::default());
        let mut next_seqs = [0_u64; 3];
        for step in 0..80 {
            let nodes = network.running();
            let node = &nodes[random.usize(..nodes.len())];
            let number = random.usize(..next_seqs.len());
            let stream = stream(number);
            let case = format!("seed {seed}, step {step}");
            match random.u8(..16) {
                0..=2 => {
                    let worker = spec(&stream, if random.u8(..4) == 0 { "other" } else { "m" });
                    let result = node.register(worker.clone()).await;
                    assert_eq!(
                        result.map_err(index_error),
                        plain.register(worker),
                        "{case}"
                    );
                }
                3 => {
                    let result = node.unregister(&stream.worker).await.map_err(index_error);
                    assert_eq!(result, plain.unregister(&stream.worker), "{case}");
                }
                kind => {
                    let seq = match kind {
                        4 => 0,
                        5 => next_seqs[number] + 2,
                        6 => next_seqs[number].saturating_sub(1),
                        _ => next_seqs[number],
                    };
                    next_seqs[number] = seq + 1;
                    let batch = store(random.u32(..PROMPTS));
                    if random.bool() {
                        // An earlier attempt at any node, whose result the caller has not seen.
                        let other = &nodes[random.usize(..nodes.len())];
                        let _ = other.apply_batch(&stream, BatchSeq(seq), &batch).await;
                    }
                    let result = node.apply_batch(&stream, BatchSeq(seq), &batch).await;
                    let expected = plain.apply_batch(&stream, BatchSeq(seq), &batch);
                    assert_eq!(result.map_err(index_error).err(), expected.err(), "{case}");
                }
            }
            // A node sees its own change without a barrier, and needs one for the other shard.
            assert_eq!(
                node.local().stream(&stream),
                plain.stream(&stream),
                "{case}"
            );
            node.barrier().await.unwrap();
            assert_eq!(
                all_matches(node.local()),
                all_matches((&plain).into()),
                "{case}"
            );
            if step == 40 {
                let leader = node.replica().status()[0].leader;
                network.stop(leader.unwrap_or(NodeId(1))).await;
            }
        }
        network.stop_all().await;
    }
}

/// A follower that learned of a commit only with the next heartbeat could apply ten batches a
/// second.
#[tokio::test]
async fn batches_wait_for_no_heartbeat_at_any_node() {
    // The simulated clock also advances while the test computes, so the interval is far longer than
    // that takes.
    const HEARTBEAT: Duration = Duration::from_secs(60);
    kvindex_testkit::test_clock::skip_idle_time();
    let network = LossyNetwork::with_configured_cluster(|config| {
        let raft = config.raft.with_heartbeat(HEARTBEAT);
        let raft = raft.with_election_timeout(3 * HEARTBEAT..6 * HEARTBEAT);
        config.with_raft(raft).with_timeout(100 * HEARTBEAT)
    })
    .await;
    for (number, node) in network.running().iter().enumerate() {
        let stream = stream(number);
        node.register(spec(&stream, "m")).await.unwrap();
        let began = Instant::now();
        for seq in 0..50 {
            let applied = node.apply_batch(&stream, BatchSeq(seq), &store(1)).await;
            assert_eq!(applied.unwrap().batches, 1);
        }
        let simulated_time = began.elapsed();
        assert!(simulated_time < 5 * HEARTBEAT, "{simulated_time:?}");
    }
    network.stop_all().await;
}

#[tokio::test]
async fn errors_distinguish_the_callers_mistakes_from_a_lost_quorum() {
    kvindex_testkit::test_clock::skip_idle_time();
    let network = LossyNetwork::with_cluster().await;
    let node = network.running().remove(0);
    let stream = stream(0);
    let too_early = node.apply_batch(&stream, BatchSeq(0), &store(1)).await;
    let error = index_error(too_early.unwrap_err());
    assert!(matches!(error, ApplyError::UnknownWorker { .. }), "{error}");
    let error = index_error(node.register(spec(&stream, "")).await.unwrap_err());
    assert!(matches!(error, RegisterError::Invalid(_)), "{error}");

    node.register(spec(&stream, "m")).await.unwrap();
    network.stop(NodeId(2)).await;
    network.stop(NodeId(3)).await;
    let error = node.apply_batch(&stream, BatchSeq(0), &store(1)).await;
    assert!(
        matches!(error, Err(WriteError::Unavailable(_))),
        "{error:?}"
    );
    network.stop_all().await;
}

/// Starts the only node of a cluster.
async fn start_on_disk(
    directory: &Path,
    identity: NodeIdentity,
) -> Result<ReplicatedIndex, StartError> {
    let config = ReplicatedIndexConfig::new(identity).with_directory(directory);
    let index = ReplicatedIndex::start(config, Arc::new(LossyNetwork::default())).await?;
    index.initialize([(identity.node, "1".into())]).await?;
    Ok(index)
}

/// The tasks of a stopped node release its directory shortly after its shutdown.
async fn restart_on_disk(directory: &Path) -> ReplicatedIndex {
    let start = async || start_on_disk(directory, identity(1)).await;
    wait::until("the directory is free", start).await
}

#[tokio::test]
async fn restart_restores_the_index_from_snapshots_and_log() {
    let directory = kvindex_testkit::temp_dir();
    let node = restart_on_disk(directory.path()).await;
    for number in 0..16 {
        let stream = stream(number);
        node.register(spec(&stream, "m")).await.unwrap();
        let applied = node.apply_batch(&stream, BatchSeq(0), &store(1)).await;
        assert_eq!(applied.unwrap().stored, 1);
        if number == 12 {
            let shard = node.replica().worker_shard(&stream.worker);
            node.replica().internal().snapshot(shard).await.unwrap();
            wait::until("the snapshot is stored", async || {
                node.replica().shard_status(shard)?.snapshot
            })
            .await;
        }
    }
    let before = digest(node.local());
    node.shutdown().await;
    drop(node);

    let node = restart_on_disk(directory.path()).await;
    node.barrier().await.unwrap();
    assert_eq!(node.local().workers().len(), 16);
    assert_eq!(digest(node.local()), before);
    node.shutdown().await;
}

#[tokio::test]
async fn start_is_refused_with_another_identity_or_number_of_shards() {
    let directory = kvindex_testkit::temp_dir();
    restart_on_disk(directory.path()).await.shutdown().await;
    // Released programs have written this text, and compare it.
    let stored = std::fs::read_to_string(directory.path().join("identity")).unwrap();
    assert_eq!(stored, "node 1 of cluster 7 with 2 shards\n");
    let other_cluster = NodeIdentity {
        cluster: ClusterId(8),
        ..identity(1)
    };
    let fewer_shards = NodeIdentity {
        shards: 1,
        ..identity(1)
    };
    for other in [identity(2), other_cluster, fewer_shards] {
        wait::until("the directory is free, and refused", async || {
            let error = start_on_disk(directory.path(), other).await.unwrap_err();
            error.to_string().contains("belongs to node 1")
        })
        .await;
    }
    restart_on_disk(directory.path()).await.shutdown().await;
}
