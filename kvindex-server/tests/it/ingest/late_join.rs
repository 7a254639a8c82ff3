//! An index joins an engine that has cached a system prompt before. Queries recover it, or the node
//! says why they cannot. Real engines are in `testing/e2e/test_late_join.py`.

use kvindex_core::internal::mirror::{HashProfile, MirrorPrompt};
use kvindex_core::{Query, WorkerId};
use kvindex_ingest::{Engine, FleetIndex};
use kvindex_proto::v1;
use kvindex_testkit::engine::{Batch, Event, EventSocket};
use kvindex_testkit::wait;
use kvindex_testkit_node::messages::{batch, prompt, tokens, worker};
use kvindex_testkit_node::{TestCluster, TestNode};
use serde_json::Value;

const SYSTEM_TOKENS: u32 = 64;
/// Number of the first batch that the index receives.
const FIRST_SEQ: u64 = 100;
const PRIVATE_SEED: &str = "4711";

/// A vLLM that holds the system prompt. Each request adds one block to it.
struct BusyEngine {
    profile: HashProfile,
    next_seq: u64,
}

impl BusyEngine {
    fn with_seed(seed: Option<&str>) -> Self {
        Self {
            profile: HashProfile::parse("sha256", seed, None, None).unwrap(),
            next_seq: FIRST_SEQ,
        }
    }

    /// Returns the number and the event of the next request's batch.
    fn serve(&mut self) -> (u64, Event) {
        let seq = self.next_seq;
        self.next_seq += 1;
        let question = [seq as u32; 16];
        let prompt: Vec<u64> = tokens(SYSTEM_TOKENS)
            .into_iter()
            .chain(question)
            .map(u64::from)
            .collect();
        let mut hashes = Vec::new();
        self.profile
            .extend_block_hashes(&MirrorPrompt::tokens(&prompt), 16, &mut hashes, usize::MAX)
            .unwrap();
        let [.., parent, block] = &hashes[..] else {
            unreachable!("the prompt has five blocks");
        };
        (
            seq,
            Event::stored(&[block.wire.0], &question).after(parent.wire.0),
        )
    }

    fn publish(&mut self, events: &EventSocket) {
        let (seq, event) = self.serve();
        events.publish_as(seq, &[event]);
    }

    async fn push(&mut self, server: &mut TestNode) {
        let (seq, event) = self.serve();
        let payload = Batch::from_events(&[event]).encode().into();
        server
            .publish(v1::PublishRequest {
                payload,
                ..batch("a", 1, seq, Vec::new())
            })
            .await;
    }
}

async fn matched_system_tokens(server: &mut TestNode) -> u64 {
    let found = server.find(prompt(tokens(SYSTEM_TOKENS))).await;
    found
        .workers
        .first()
        .map_or(0, |worker| worker.matched_tokens)
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_at_a_follower_recover_the_prefix_on_every_node() {
    let mut cluster = TestCluster::start_three().await;
    let events = EventSocket::start();
    let endpoint = events.endpoint();
    cluster
        .node(0)
        .register_as(v1::RegisterRequest {
            endpoint,
            ..worker("a")
        })
        .await;
    let replica = cluster.running(0).cluster().replica().unwrap();
    let shard = replica.worker_shard(&WorkerId::new("a").unwrap());
    let follower = (cluster.wait_leader(usize::from(shard.0)).await + 1) % 3;

    let mut engine = BusyEngine::with_seed(None);
    wait::until("the follower matches the system prompt", async || {
        engine.publish(&events);
        matched_system_tokens(cluster.node(follower)).await == u64::from(SYSTEM_TOKENS)
    })
    .await;
    cluster.wait_equal().await;
    for slot in 0..3 {
        assert_eq!(
            matched_system_tokens(cluster.node(slot)).await,
            u64::from(SYSTEM_TOKENS)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fleet_index_recovers_the_prefix() {
    for seed in [None, Some(PRIVATE_SEED)] {
        let events = EventSocket::start();
        let mut description = Engine::new("a", "llama", events.endpoint());
        if seed.is_some() {
            description = description.with_hash_profile("sha256", seed);
        }
        let fleet = FleetIndex::new().unwrap();
        fleet.add(description).await.unwrap();

        let mut engine = BusyEngine::with_seed(seed);
        let system_prompt = tokens(SYSTEM_TOKENS);
        let found = wait::until("the system prompt matches", async || {
            engine.publish(&events);
            let found = fleet
                .find(&Query::tokens("llama", &system_prompt))
                .unwrap()
                .remove(0);
            wait::satisfies(found, |found| found.tokens() == system_prompt.len())
        })
        .await;
        assert!(!found.is_exact());
    }
}

/// Returns whether the worker's problems, `Hits` and the metrics each raise the alarm about
/// unplaced blocks.
async fn alarms(server: &mut TestNode) -> [bool; 3] {
    let (_, workers) = server.http("GET", "/v1/workers", "").await;
    let workers: Value = serde_json::from_str(&workers).unwrap();
    let problems = workers["workers"][0]["problems"].as_array().unwrap();
    let names_seed = |problem: &Value| {
        problem["alarm"] == true && problem["remedy"].to_string().contains("PYTHONHASHSEED")
    };
    let hits = server
        .query
        .hits(v1::HitsRequest::default())
        .await
        .unwrap()
        .into_inner();
    let mut findings = hits.models.iter().flat_map(|model| &model.findings);
    [
        problems.iter().any(names_seed),
        findings.any(|finding| finding.alarm && finding.cause == "unplaced_blocks"),
        server
            .metrics()
            .await
            .count("kvindex_ingest_unplaced_streams")
            == 1,
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_seed_raises_an_alarm_until_it_is_registered_and_the_prefix_is_recovered() {
    let mut server = TestNode::start().await;
    server.register_as(worker("a")).await;
    let mut engine = BusyEngine::with_seed(Some(PRIVATE_SEED));
    for _ in 0..70 {
        engine.push(&mut server).await;
        assert_eq!(matched_system_tokens(&mut server).await, 0);
    }
    assert_eq!(alarms(&mut server).await, [true; 3]);

    let hash_profile = v1::HashProfile {
        algorithm: "sha256".into(),
        hash_seed: Some(PRIVATE_SEED.into()),
        ..v1::HashProfile::default()
    };
    let with_profile = v1::RegisterRequest {
        hash_profile: Some(hash_profile),
        replace: true,
        ..worker("a")
    };
    server.ingest.register(with_profile).await.unwrap();
    wait::until("the system prompt matches", async || {
        engine.push(&mut server).await;
        matched_system_tokens(&mut server).await == u64::from(SYSTEM_TOKENS)
    })
    .await;
    assert_eq!(alarms(&mut server).await, [false; 3]);
    let found = server.find(prompt(tokens(SYSTEM_TOKENS))).await;
    assert_eq!(
        found.workers[0].trust.as_ref().unwrap().state(),
        v1::TrustState::Partial
    );
}
