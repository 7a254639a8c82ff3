//! A replicated index that is built only from the public API.

use kvindex_core::replication::{
    ClusterId, IndexMachine, NodeId, NodeIdentity, ReadLevel, Replica, ReplicaDeps, Role,
    ShardCommand, ShardId, StartError, StateMachine, StreamRange,
};
use kvindex_core::{Command, IndexLimits, KvIndex, WorkerId, WorkerSpec};
use kvindex_testkit::wait::{self, TIMEOUT};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::machine::word;
use super::network::{Wire, Wires};
use super::rig::{address, settings};

const SHARDS: [ShardId; 2] = [ShardId(0), ShardId(1)];

fn empty_index() -> Arc<KvIndex> {
    Arc::new(KvIndex::with_shards(2, IndexLimits::default()))
}

fn worker(number: usize) -> WorkerId {
    WorkerId::new(format!("w-{number}")).unwrap()
}

fn register(number: usize) -> Command {
    Command::register(WorkerSpec::new(worker(number), "m"))
}

fn identity(node: u64) -> NodeIdentity {
    NodeIdentity {
        cluster: ClusterId(7),
        node: NodeId(node),
        shards: 2,
    }
}

async fn on_disk(directory: &Path, index: &Arc<KvIndex>) -> ReplicaDeps {
    let wire = Arc::new(Wire {
        wires: Arc::default(),
        own: address(1).peer,
    });
    let machine = Arc::new(IndexMachine::new(Arc::clone(index)));
    // The tasks of an earlier replica release the directory shortly after its shutdown.
    wait::until("the directory is free", async || {
        ReplicaDeps::on_disk(directory, Arc::clone(&machine) as _, Arc::clone(&wire) as _)
    })
    .await
}

/// Starts a cluster of one node, and waits until it leads.
async fn start(directory: &Path, index: &Arc<KvIndex>) -> Replica {
    let deps = on_disk(directory, index).await;
    let replica = Replica::start(identity(1), settings(1), deps)
        .await
        .unwrap();
    let voters = BTreeMap::from([(NodeId(1), address(1))]);
    replica.initialize(&voters).await.unwrap();
    let leading = replica.barrier(SHARDS, ReadLevel::Linearizable, TIMEOUT);
    leading.await.unwrap();
    replica
}

/// Returns the state machine's answer.
async fn propose(replica: &Replica, shard: ShardId, commands: &[ShardCommand]) -> String {
    let entry = replica.encode(commands).unwrap();
    let proposal = replica.propose_as_leader(shard, entry, TIMEOUT);
    let (_, answer) = proposal.await.unwrap();
    String::from_utf8(answer.to_vec()).unwrap()
}

#[tokio::test]
async fn restart_restores_the_index_from_snapshots_and_log() {
    let directory = tempfile::tempdir().unwrap();
    let index = empty_index();
    let replica = start(directory.path(), &index).await;
    for number in 0..16 {
        let shard = replica.shard_of(&worker(number));
        assert_eq!(
            propose(&replica, shard, &[register(number).into()]).await,
            ""
        );
        if number == 12 {
            replica.snapshot(shard).await.unwrap();
            wait::until("the snapshot is stored", async || {
                replica.shard_status(shard)?.snapshot
            })
            .await;
        }
    }
    replica.shutdown().await;
    drop(replica);

    let restored = empty_index();
    let replica = start(directory.path(), &restored).await;
    assert_eq!(restored.workers().len(), 16);
    assert_eq!(restored.internal().digest(), index.internal().digest());
    replica.shutdown().await;
}

#[tokio::test]
async fn mistakes_are_answered_and_the_shard_continues() {
    let directory = tempfile::tempdir().unwrap();
    let index = empty_index();
    let replica = start(directory.path(), &index).await;
    let own = replica.shard_of(&worker(0));
    let other = ShardId(1 - own.0);

    let answer = propose(&replica, other, &[register(0).into()]).await;
    assert!(answer.contains("belongs to"), "{answer}");
    assert!(index.workers().is_empty());

    let mut commands = word("host");
    commands.push(register(0).into());
    let answer = propose(&replica, own, &commands).await;
    assert!(answer.contains("no host commands"), "{answer}");
    assert_eq!(index.workers().len(), 1);
    assert_eq!(replica.failure(), None);
    replica.shutdown().await;
}

#[test]
fn import_replaces_the_workers_of_its_shard_and_no_others() {
    let source = empty_index();
    let target = empty_index();
    for number in 0..16 {
        let _ = source.apply(&register(number));
        let _ = target.apply(&register(number + 8));
    }
    let exporter = IndexMachine::new(Arc::clone(&source));
    let importer = IndexMachine::new(Arc::clone(&target));
    for shard in SHARDS {
        assert_ne!(target.internal().digest(), source.internal().digest());
        let piece = exporter.export(shard, None, 1);
        importer
            .import(shard, &StreamRange::default(), &piece.bytes)
            .unwrap();
    }
    assert_eq!(target.internal().digest(), source.internal().digest());
}

async fn refusal(directory: &Path, identity: NodeIdentity, index_shards: u16) -> StartError {
    let index = Arc::new(KvIndex::with_shards(index_shards, IndexLimits::default()));
    let deps = on_disk(directory, &index).await;
    Replica::start(identity, settings(1), deps)
        .await
        .unwrap_err()
}

#[tokio::test]
async fn start_is_refused_with_another_identity_or_number_of_shards() {
    let directory = tempfile::tempdir().unwrap();
    let replica = start(directory.path(), &empty_index()).await;
    replica.shutdown().await;
    drop(replica);

    let other_cluster = NodeIdentity {
        cluster: ClusterId(8),
        ..identity(1)
    };
    let fewer_shards = NodeIdentity {
        shards: 1,
        ..identity(1)
    };
    for other in [identity(2), other_cluster, fewer_shards] {
        let error = refusal(directory.path(), other, other.shards).await;
        assert!(error.to_string().contains("belongs to node 1"), "{error}");
    }
    let error = refusal(directory.path(), identity(1), 3).await;
    assert!(error.to_string().contains("has 3 shards"), "{error}");

    start(directory.path(), &empty_index())
        .await
        .shutdown()
        .await;
}

#[tokio::test]
async fn three_nodes_build_the_same_index() {
    kvindex_testkit::test_clock::skip_idle_time();
    let wires = Arc::new(Wires::default());
    let indexes = [empty_index(), empty_index(), empty_index()];
    let mut replicas = Vec::new();
    for (node, index) in (1_u64..).zip(&indexes) {
        // Nodes whose timers fire at the same instant could split their votes repeatedly.
        tokio::time::sleep(Duration::from_millis(7)).await;
        let own = address(node).peer;
        let wire = Wire {
            wires: Arc::clone(&wires),
            own: own.clone(),
        };
        let machine = IndexMachine::new(Arc::clone(index));
        let deps = ReplicaDeps::in_memory(Arc::new(machine), Arc::new(wire));
        let started = Replica::start(identity(node), settings(node), deps).await;
        let replica = Arc::new(started.unwrap());
        wires.join(&own, &replica);
        replicas.push(replica);
    }
    let voters = BTreeMap::from([1, 2, 3].map(|node| (NodeId(node), address(node))));
    replicas[0].initialize(&voters).await.unwrap();

    for number in 0..16 {
        let shard = replicas[0].shard_of(&worker(number));
        let leading = replicas[0].barrier([shard], ReadLevel::Linearizable, TIMEOUT);
        leading.await.unwrap();
        let leads =
            |replica: &&Arc<Replica>| replica.shard_status(shard).unwrap().role == Role::Leader;
        let leader = replicas.iter().find(leads).unwrap();
        assert_eq!(propose(leader, shard, &[register(number).into()]).await, "");
    }
    for (replica, index) in replicas.iter().zip(&indexes) {
        let applied = replica.barrier(SHARDS, ReadLevel::Linearizable, TIMEOUT);
        applied.await.unwrap();
        assert_eq!(index.workers().len(), 16);
        assert_eq!(index.internal().digest(), indexes[0].internal().digest());
    }
    for replica in &replicas {
        replica.shutdown().await;
    }
}
