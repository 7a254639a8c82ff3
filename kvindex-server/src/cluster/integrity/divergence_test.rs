//! Whole nodes on a paused clock, whose state of a shard is made to differ.

use std::sync::atomic::Ordering::Relaxed;

use kvindex_core::command::GapPolicy;
use kvindex_core::ids::Generation;
use kvindex_core::internal::replication::{LogPosition, StateMachine};
use kvindex_core::{
    BatchSeq, BlockStored, DpRank, EngineBlockHash, EventBatch, KvEvent, Query, StreamId,
};
use kvindex_engines::workers::RawWorker;
use tokio::time::sleep;

use crate::cluster::rig_test::{Rig, SECOND, SlowDisk, commit_entry, leads};
use crate::cluster::*;
use crate::node::{
    AppliedEntry, FindOptions, IfDifferent, PushedBatch, PushedContent, TrustState, WorkerChange,
    WorkerOrigin,
};

const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);
/// Enough for a checkpoint, its comparison and a change of leaders.
const COMPARISON_TIME: Duration = Duration::from_secs(6);
const PROMPT: [u32; 3] = [1, 2, 3];
const EXACT: (usize, TrustState) = (2, TrustState::Live);

fn worker() -> WorkerId {
    WorkerId::new("w").unwrap()
}

/// Returns a batch that stores one block per token.
fn batch(seq: u64, tokens: &[u32]) -> PushedBatch {
    let hashes = tokens.iter().map(|token| EngineBlockHash((*token).into()));
    let stored = BlockStored::new(hashes.collect(), tokens.to_vec(), 1);
    PushedBatch {
        stream: StreamId {
            worker: worker(),
            dp_rank: DpRank(0),
        },
        generation: Generation(0),
        seq: BatchSeq(seq),
        content: PushedContent::Events(EventBatch::new(vec![KvEvent::BlockStored(stored)])),
    }
}

/// A cluster in which the worker `w` holds the first two tokens of [`PROMPT`].
struct Nodes {
    rig: Arc<Rig>,
    /// The leader of the worker's shard comes first.
    all: Vec<Arc<Cluster>>,
    shard: ShardId,
}

impl Nodes {
    async fn start(size: u16) -> Self {
        let rig = Arc::<Rig>::default();
        *rig.checkpoint_interval.lock() = Some(CHECKPOINT_INTERVAL);
        let start = |number| rig.start(number, size, SlowDisk::default());
        let mut all: Vec<Arc<Cluster>> = (1..=size).map(start).collect();
        sleep(12 * SECOND).await;
        let raw = RawWorker {
            worker_id: "w".into(),
            model: "m".into(),
            ..RawWorker::default()
        };
        let definition = raw.check(GapPolicy::Purge).unwrap();
        let registered = all[0].register(definition, WorkerOrigin::Registered, IfDifferent::Refuse);
        registered.await.unwrap();
        sleep(SECOND).await;
        let events = batch(0, &PROMPT[..2]).hash(&all[0].node).unwrap();
        all[0].publish(events).await.unwrap();
        sleep(SECOND).await;
        let shard = all[0].replica().unwrap().worker_shard(&worker());
        all.sort_by_key(|cluster| !leads(cluster, shard));
        Self { rig, all, shard }
    }

    /// Returns the matched tokens of [`PROMPT`] and the trust state on each node.
    fn answers(&self) -> Vec<(usize, TrustState)> {
        let answer = |cluster: &Arc<Cluster>| {
            let query = Query::tokens("m", &PROMPT);
            let found = cluster.node.find(&query, FindOptions::default()).unwrap();
            let best = &found.workers[0];
            (best.matched.matched_tokens, best.trust.state)
        };
        self.all.iter().map(answer).collect()
    }

    fn copies(&self) -> Vec<u64> {
        let copies = |cluster: &Arc<Cluster>| cluster.shard_copies.load(Relaxed);
        self.all.iter().map(copies).collect()
    }

    /// Stores blocks on one node only.
    fn add_blocks(&self, place: usize, tokens: &[u32]) {
        self.all[place].node.publish(batch(1, tokens)).unwrap();
    }

    fn have_equal_digests(&self) -> bool {
        let digest = |cluster: &Arc<Cluster>| cluster.node.shard_digest(self.shard.0);
        self.all
            .iter()
            .all(|cluster| digest(cluster) == digest(&self.all[0]))
    }
}

#[tokio::test(start_paused = true)]
async fn outvoted_replica_is_suspect_and_does_not_lead_until_it_has_copied_the_shard() {
    for wrong in [0, 1] {
        let nodes = Nodes::start(3).await;
        nodes.rig.loses_copies.store(true, Relaxed);
        nodes.add_blocks(wrong, &PROMPT);
        sleep(COMPARISON_TIME).await;
        let mut expected = [EXACT; 3];
        expected[wrong] = (3, TrustState::Suspect);
        // Longer than balancing waits before it returns a shard to its preferred leader.
        for _ in 0..40 {
            assert_eq!(nodes.answers(), expected);
            assert!(!leads(&nodes.all[wrong], nodes.shard));
            sleep(SECOND / 5).await;
        }

        nodes.rig.loses_copies.store(false, Relaxed);
        sleep(2 * COMPARISON_TIME).await;
        assert_eq!(nodes.answers(), [EXACT; 3]);
        let mut copies = [0; 3];
        copies[wrong] = 1;
        assert_eq!(nodes.copies(), copies);
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_without_a_majority_take_the_state_of_the_leader() {
    for size in [2, 3] {
        let nodes = Nodes::start(size).await;
        nodes.rig.loses_copies.store(true, Relaxed);
        for follower in 1..size {
            nodes.add_blocks(follower.into(), &[10 + u32::from(follower)]);
        }
        sleep(COMPARISON_TIME).await;
        let suspect = (2, TrustState::Suspect);
        assert_eq!(nodes.answers(), vec![suspect; size.into()]);

        nodes.rig.loses_copies.store(false, Relaxed);
        sleep(2 * COMPARISON_TIME).await;
        assert_eq!(nodes.answers(), vec![EXACT; size.into()]);
        assert!(nodes.have_equal_digests());
        assert_eq!(nodes.copies()[0], 0);
    }
}

#[tokio::test(start_paused = true)]
async fn idle_shard_is_compared_after_an_import_and_otherwise_writes_nothing() {
    let nodes = Nodes::start(3).await;
    sleep(COMPARISON_TIME).await;
    let last_entry = || nodes.all[0].status()[usize::from(nodes.shard.0)].last;
    let before = last_entry();
    sleep(COMPARISON_TIME).await;
    assert_eq!(last_entry(), before);

    // As if an import had lost the worker.
    let follower = &nodes.all[1];
    let unregister = WorkerChange::Unregister { worker: worker() };
    follower.node.apply_change(unregister, AppliedEntry::at(0));
    let machine = &follower.member.get().unwrap().machine;
    machine.imported(nodes.shard, LogPosition::default());
    sleep(5 * SECOND).await;
    assert_eq!(nodes.answers(), [EXACT; 3]);
    assert!(nodes.have_equal_digests());
}

#[tokio::test(start_paused = true)]
async fn difference_that_returns_after_each_copy_stays_suspect_and_causes_few_copies() {
    let nodes = Nodes::start(3).await;
    let follower = &nodes.all[1];
    let drain = WorkerChange::Drain {
        worker: worker(),
        drained: true,
    };
    for step in 0..300 {
        follower
            .node
            .apply_change(drain.clone(), AppliedEntry::at(0));
        sleep(SECOND / 10).await;
        assert!(step < 60 || follower.has_diverged(nodes.shard), "{step}");
    }
    let copies = nodes.copies()[1];
    assert!((3..=6).contains(&copies), "{copies}");
}

#[tokio::test(start_paused = true)]
async fn engine_events_cause_a_comparison_whose_result_outlasts_the_other_voters() {
    let nodes = Nodes::start(3).await;
    nodes.rig.loses_copies.store(true, Relaxed);
    sleep(COMPARISON_TIME).await;
    nodes.add_blocks(1, &PROMPT);
    commit_entry(&nodes.all[0], nodes.shard).await;
    sleep(COMPARISON_TIME).await;
    assert!(
        nodes.all[1].has_diverged(nodes.shard),
        "the shard was not compared"
    );

    nodes.rig.nodes.lock().clear();
    sleep(COMPARISON_TIME).await;
    assert!(
        nodes.all[1].has_diverged(nodes.shard),
        "silence is no agreement"
    );
}
