//! Memory caps in a cluster: every node stays below its own cap, all nodes hold the same blocks,
//! and the largest tenants are evicted first.

use kvindex_proto::v1;
use kvindex_testkit::wait;
use kvindex_testkit_node::messages::{batch, prompt, stored, worker};
use kvindex_testkit_node::{MetricsPage, TestCluster};

/// Blocks per batch.
const BLOCKS: u32 = 1000;

/// Pushes a batch of blocks that no other worker or batch has.
async fn fill(rig: &mut TestCluster, worker: u32, seq: u64) {
    let mut blocks = stored(1);
    let first = (u64::from(worker) * 1_000_000 + seq * u64::from(BLOCKS)) as u32;
    blocks.token_ids = (0..BLOCKS * blocks.block_size)
        .map(|i| first * blocks.block_size + i)
        .collect();
    blocks.block_hashes = (0..BLOCKS).map(|i| u64::from(first + i) + 1).collect();
    let published = batch(&format!("w{worker}"), 1, seq, vec![blocks]);
    rig.node(worker as usize % 3).publish(published).await;
}

const BYTES: &str = "kvindex_index_bytes";
const ENTRIES: &str = "kvindex_index_entries";
const EVICTED: &str = "kvindex_index_effects_total{effect=\"evicted\"}";
const EVICTED_OF_LARGE: &str = "kvindex_index_tenant_evicted_total{tenant=\"large\"}";

/// Waits until the index in each slot is within that slot's cap.
async fn wait_below(rig: &TestCluster, caps: &[u64]) {
    wait::until(format!("the indexes are within {caps:?}"), async || {
        let mut sizes = Vec::new();
        for slot in 0..caps.len() {
            sizes.push(rig.node_ref(slot).metrics().await.count(BYTES));
        }
        wait::satisfies(sizes, |sizes| {
            sizes.iter().zip(caps).all(|(size, cap)| size <= cap)
        })
    })
    .await;
}

/// Returns metrics in which each of `stored` blocks is held, or evicted from the large tenant. An
/// eviction can continue in another shard after the node is below its cap, and a scrape during it
/// reads the entries before the counters.
async fn settled_metrics(rig: &TestCluster, slot: usize, stored: u64) -> MetricsPage {
    wait::until(
        "each block is held, or evicted from the large tenant",
        async || {
            wait::satisfies(rig.node_ref(slot).metrics().await, |metrics| {
                let evicted = metrics.count(EVICTED);
                evicted + metrics.count(ENTRIES) == stored
                    && metrics.count(EVICTED_OF_LARGE) == evicted
            })
        },
    )
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_respect_their_memory_caps_and_hold_equal_blocks() {
    // The lowest cap does not belong to the bootstrapping node, which leads shard 0.
    let caps = [900_000, 700_000, 500_000];
    let mut rig = TestCluster::with_slots(3);
    rig.start_some(0..3, |slot, config| {
        config.limits.index_bytes = caps[slot] as usize;
        config.index.journal_removals = 1000;
    })
    .await;
    rig.wait_ready().await;
    for (number, tenant) in [(0, "large"), (1, "large"), (2, "small"), (3, "small")] {
        let spec = v1::RegisterRequest {
            tenant: tenant.into(),
            ..worker(&format!("w{number}"))
        };
        rig.node(0).register_as(spec).await;
    }
    for number in [2, 3] {
        fill(&mut rig, number, 0).await;
    }
    for seq in 0..30 {
        for number in [0, 1] {
            fill(&mut rig, number, seq).await;
        }
    }
    wait_below(&rig, &caps).await;
    rig.wait_equal().await;
    wait_below(&rig, &caps).await;
    for (slot, cap) in caps.into_iter().enumerate() {
        let metrics = settled_metrics(&rig, slot, 62_000).await;
        let bytes = metrics.count(BYTES);
        let entries = metrics.count(ENTRIES);
        assert!(
            entries > 10_000 && bytes > 300_000,
            "evicted too much: {entries} entries, {bytes} bytes left"
        );
        assert_eq!(metrics.count("kvindex_index_max_bytes"), cap);
    }
    // Evicted blocks make answers too short, which is reported.
    let listed = rig
        .node(1)
        .query
        .list_workers(v1::ListWorkersRequest::default())
        .await
        .unwrap()
        .into_inner();
    for worker in listed.workers {
        let trust = worker.streams[0].trust.clone().unwrap();
        let large = ["w0", "w1"].contains(&worker.worker_id.as_str());
        let expected = if large {
            v1::TrustState::Partial
        } else {
            v1::TrustState::Live
        };
        assert_eq!(trust.state(), expected, "{}: {trust:?}", worker.worker_id);
        assert_eq!(trust.reason.contains("evicted"), large, "{trust:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn joining_node_with_less_memory_causes_eviction() {
    let mut rig = TestCluster::with_slots(4);
    rig.start_some(0..3, |_, config| {
        config.cluster.peers.truncate(3);
    })
    .await;
    rig.wait_ready().await;
    rig.node(0).register("w0").await;
    for seq in 0..30 {
        fill(&mut rig, 0, seq).await;
    }
    rig.start_some(3..4, |_, config| {
        config.limits.index_bytes = 500_000;
        config.index.journal_removals = 0;
    })
    .await;
    rig.wait_ready().await;
    wait_below(&rig, &[u64::MAX, u64::MAX, u64::MAX, 500_000]).await;
    rig.wait_equal().await;
    let metrics = rig.node(0).metrics().await;
    assert!(metrics.count(EVICTED) > 0);
    assert!(metrics.count(ENTRIES) > 5_000, "{metrics:?}");
}

/// All nodes exceed the same cap at the same time, and each of them leads some of the shards that
/// must evict.
#[tokio::test(flavor = "multi_thread")]
async fn leaders_of_uneven_shards_evict_no_more_than_needed_in_sum() {
    const CAP: u64 = 700_000;
    // Batches of each worker: one is much larger than the others.
    const BATCHES: [u64; 6] = [30, 8, 8, 8, 8, 1];
    let mut rig = TestCluster::with_slots(3);
    rig.start_some(0..3, |_, config| {
        config.limits.index_bytes = CAP as usize;
        config.index.journal_removals = 0;
    })
    .await;
    rig.wait_ready().await;
    for shard in 0..rig.shards(0).len() {
        rig.move_leader(0, shard, shard % 3).await;
    }
    for (number, batches) in (0..).zip(BATCHES) {
        let tenant = if batches == 1 { "small" } else { "large" };
        let spec = v1::RegisterRequest {
            tenant: tenant.into(),
            ..worker(&format!("w{number}"))
        };
        rig.node(0).register_as(spec).await;
        for seq in 0..batches {
            fill(&mut rig, number, seq).await;
        }
    }
    rig.wait_equal().await;
    wait_below(&rig, &[CAP; 3]).await;
    let stored = BATCHES.iter().sum::<u64>() * u64::from(BLOCKS);
    for slot in 0..3 {
        let metrics = settled_metrics(&rig, slot, stored).await;
        let bytes = metrics.count(BYTES);
        assert!(bytes > CAP / 2, "evicted too much: {bytes} bytes left");
    }
}

/// Returns blocks of one token each, with hashes from `first` on.
fn chain(first: u32, parent: Option<u32>) -> v1::PublishEvent {
    let mut blocks = stored(1);
    blocks.block_size = 1;
    blocks.token_ids = (first..first + BLOCKS).collect();
    blocks.block_hashes = blocks
        .token_ids
        .iter()
        .map(|token| u64::from(*token))
        .collect();
    blocks.parent_block_hash = parent.map(u64::from);
    blocks
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "replicates 60,000 blocks"]
async fn nightly_prefix_that_was_announced_once_outlives_the_prompts_below_it() {
    const CAP: u64 = 500_000;
    let mut rig = TestCluster::with_slots(3);
    rig.start_some(0..3, |_, config| {
        config.limits.index_bytes = CAP as usize;
        config.index.journal_removals = 0;
    })
    .await;
    rig.wait_ready().await;
    rig.node(0).register("w0").await;
    // A system prompt, two documents, and questions about the second one. Each chain ends at a
    // multiple of `BLOCKS`.
    let parents = [None, Some(BLOCKS), Some(BLOCKS)]
        .into_iter()
        .chain([Some(3 * BLOCKS); 57]);
    for (seq, parent) in (0..).zip(parents) {
        rig.node(0)
            .publish(batch(
                "w0",
                1,
                seq.into(),
                vec![chain(seq * BLOCKS + 1, parent)],
            ))
            .await;
    }
    wait_below(&rig, &[CAP; 3]).await;
    rig.wait_equal().await;
    let tokens = |chains: &[u32]| {
        chains
            .iter()
            .flat_map(|chain| chain * BLOCKS + 1..=(chain + 1) * BLOCKS)
            .collect()
    };
    for slot in 0..3 {
        let newest = rig.node(slot).find(prompt(tokens(&[0, 2, 59]))).await;
        let oldest = rig.node(slot).find(prompt(tokens(&[0, 1]))).await;
        assert_eq!(
            [newest, oldest].map(|found| found.workers[0].matched_tokens),
            [3000, 1000]
        );
    }
}
