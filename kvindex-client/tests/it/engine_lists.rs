//! The candidates of `Schedule` against real nodes: lists by id, exclusions, and the matches of
//! each engine.

use kvindex_client::{
    Client, EngineList, EngineSelection, ListedEngine, PromptTokens, ScheduleOptions, v1,
};
use kvindex_proto::v1::schedule_service_client::ScheduleServiceClient;
use kvindex_testkit::seeds;
use kvindex_testkit_node::messages::{batch, removed, tokens, worker};
use kvindex_testkit_node::{TestCluster, TestNode};
use tonic::Code;

use crate::clustered::cluster_with_worker;
use crate::node::{self, client_for, store};

const CALLS: &str = r#"kvindex_api_calls_total{method="schedule",transport="grpc",code="ok"}"#;

/// Returns a request that does not wait, and shares no prompt in flight with another.
fn request(model: &str, prompt_tokens: u32) -> v1::ScheduleRequest {
    v1::ScheduleRequest {
        queue_timeout_ms: Some(0),
        fallbacks: 16,
        scope: fastrand::u64(..),
        ..(&PromptTokens::new(model, &tokens(prompt_tokens))).into()
    }
}

fn engine_list(names: &[&str]) -> EngineList {
    let engines = names.iter().map(|name| ListedEngine::new(name));
    EngineList::new(engines).unwrap()
}

async fn schedule(
    client: &Client,
    request: v1::ScheduleRequest,
    engines: &EngineSelection,
) -> v1::ScheduleResponse {
    let scheduled = client.schedule_with(
        request,
        ScheduleOptions::default().with_engines(engines.clone()),
    );
    let (response, reservation) = scheduled.await.unwrap();
    reservation.cancel();
    response
}

/// Returns the slot of a node that does not schedule the models of a cluster with one shard.
async fn forwarding_slot(cluster: &TestCluster) -> usize {
    (cluster.wait_leader(0).await + 1) % 3
}

/// Returns events that store a part of the prompt on each tier, with gaps.
fn random_events(rng: &mut fastrand::Rng, block_size: u32) -> Vec<v1::PublishEvent> {
    let hash = |block: u32| u64::from(1000 * block_size + block);
    let mut events = Vec::new();
    for medium in ["GPU", "CPU", "STORAGE"] {
        let blocks = rng.u32(0..6);
        if blocks == 0 {
            continue;
        }
        events.push(v1::PublishEvent {
            r#type: v1::EventType::Stored.into(),
            block_hashes: (0..blocks).map(hash).collect(),
            token_ids: tokens(blocks * block_size),
            block_size,
            medium: medium.into(),
            ..v1::PublishEvent::default()
        });
        if rng.bool() {
            events.push(v1::PublishEvent {
                medium: medium.into(),
                ..removed(&[hash(rng.u32(0..blocks))])
            });
        }
    }
    events
}

#[tokio::test(flavor = "multi_thread")]
async fn each_engine_has_the_lengths_of_match_through_a_node_that_forwards() {
    let mut cluster = cluster_with_worker().await;
    for seed in seeds(2, 40) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let model = format!("model-{seed}");
        let slot = forwarding_slot(&cluster).await;
        for number in 0..10 {
            let id = format!("{model}-{number}");
            let registration = v1::RegisterRequest {
                model: model.clone(),
                ..worker(&id)
            };
            cluster.node(slot).register_as(registration).await;
            let block_size = if rng.bool() { 16 } else { 32 };
            for dp_rank in 0..rng.u32(1..4) {
                let events = batch(&id, 1, 0, random_events(&mut rng, block_size));
                cluster
                    .node(slot)
                    .publish(v1::PublishRequest { dp_rank, ..events })
                    .await;
            }
        }
        cluster.wait_equal().await;

        let prompt_tokens = rng.u32(40..200);
        let prompt = request(&model, prompt_tokens).prompt.unwrap();
        let rows = cluster.node(slot).find(prompt).await.workers;
        assert!(rows.len() >= 10, "seed {seed}: {rows:?}");
        let list = EngineList::new(
            rows.iter()
                .map(|row| ListedEngine::new(&row.worker_id).with_dp_rank(row.dp_rank)),
        );
        let list = list.unwrap();
        let client = client_for(cluster.node_ref(slot).address());
        for (position, row) in rows.iter().enumerate() {
            let only_this = list.without((0..rows.len()).filter(|other| *other != position));
            let response = schedule(&client, request(&model, prompt_tokens), &only_this).await;
            let engine = response.prompt_engine().unwrap().clone();
            assert_eq!(
                (&engine.worker_id, engine.dp_rank),
                (&row.worker_id, row.dp_rank)
            );
            let on_device = row.tiers.iter().find(|part| part.tier == "device");
            // A stall of the machine can make a stream suspect.
            let counted = match engine.state() {
                v1::TrustState::Suspect => row.matched_tokens / 2,
                _ => row.matched_tokens,
            };
            assert_eq!(
                (engine.device_tokens, engine.cached_tokens),
                (on_device.map_or(0, |part| part.prefix_tokens), counted),
                "seed {seed}: {row:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn choice_stays_in_the_selection_while_workers_come_and_go() {
    let cluster = cluster_with_worker().await;
    let client = client_for(cluster.node_ref(forwarding_slot(&cluster).await).address());
    // The best match of all, which no list names.
    store(&client, "unlisted", 8).await;
    let names = ["b", "c", "d", "e", "f", "g"];
    let list = engine_list(&names);
    let policies = [
        v1::SchedulePolicy::Cost,
        v1::SchedulePolicy::Random,
        v1::SchedulePolicy::RoundRobin,
    ];
    let mut rng = fastrand::Rng::with_seed(kvindex_testkit::seed());
    for _ in 0..kvindex_testkit::count(30, 600) {
        let changed = names[rng.usize(..names.len())];
        if !client.unregister(changed).await.unwrap() {
            store(&client, changed, rng.u32(1..8)).await;
            if rng.bool() {
                client.drain(changed).await.unwrap();
            }
        }
        let kept = rng.usize(..names.len());
        let excluded: Vec<_> = (0..names.len())
            .filter(|position| *position != kept && rng.bool())
            .collect();
        let request = v1::ScheduleRequest {
            policy: policies[rng.usize(..policies.len())].into(),
            previous: Some(v1::PreviousTurn {
                worker_id: changed.into(),
                dp_rank: 0,
                tokens: 50_000,
                is_latest: false,
            }),
            total_tokens: 50_000,
            conversation: "the same".into(),
            scope: 0,
            ..request("llama", 128)
        };
        let response = schedule(&client, request, &list.without(excluded.iter().copied())).await;
        for engine in response
            .prompt_engine()
            .into_iter()
            .chain(&response.fallbacks)
        {
            let position = names.iter().position(|name| *name == engine.worker_id);
            assert!(
                position.is_some_and(|position| !excluded.contains(&position)),
                "{excluded:?} {response:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn names_are_sent_again_only_to_a_node_that_does_not_know_them() {
    let list = engine_list(&["a", "b"]);
    // The first node gets the names at once. The second one first gets the id, as after a
    // failover.
    for extra_calls in [0, 1] {
        let (node, client) = node::start().await;
        store(&client, "a", 4).await;
        let mut told_ids = Vec::new();
        for _ in 0..3 {
            let response = schedule(&client, request("llama", 64), &list.without([0])).await;
            assert_eq!(response.prompt_engine().unwrap().worker_id, "b");
            told_ids.push(!response.candidates_id.is_empty());
        }
        assert_eq!(told_ids, [true, false, false]);
        node.wait_for_metric(CALLS, 3 + extra_calls).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn list_follows_a_name_that_becomes_a_worker_and_its_further_ranks() {
    let (mut node, client) = node::start().await;
    store(&client, "a", 1).await;
    let list = engine_list(&["127.0.0.1:1"]);
    let engines = async || {
        let response = schedule(&client, request("llama", 64), &list.all()).await;
        let chosen = response.prompt_engine().cloned();
        let all = chosen.into_iter().chain(response.fallbacks);
        let mut names: Vec<_> = all
            .map(|engine| format!("{}/{}", engine.worker_id, engine.dp_rank))
            .collect();
        names.sort();
        names
    };
    assert_eq!(engines().await, ["127.0.0.1:1/0"]);
    node.register_as(v1::RegisterRequest {
        address: Some("127.0.0.1:1".into()),
        ..worker("b")
    })
    .await;
    assert_eq!(engines().await, ["b/0"]);
    for dp_rank in [0, 1] {
        let events = batch("b", 1, 0, Vec::new());
        node.publish(v1::PublishRequest { dp_rank, ..events }).await;
    }
    assert_eq!(engines().await, ["b/0", "b/1"]);
    client.unregister("b").await.unwrap();
    assert_eq!(engines().await, ["127.0.0.1:1/0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn role_in_a_call_applies_only_where_the_definition_has_none() {
    let (mut node, client) = node::start().await;
    for (id, role) in [("defined", Some("aggregate".into())), ("plain", None)] {
        node.register_as(v1::RegisterRequest { role, ..worker(id) })
            .await;
    }
    for (name, can_decode) in [("defined", true), ("plain", false), ("no-worker", false)] {
        let list = EngineList::new([ListedEngine::new(name).with_role("prefill")]);
        let engines = list.unwrap().all();
        let scheduled = client.schedule_with(
            request("llama", 64),
            ScheduleOptions::default().with_engines(engines.clone()),
        );
        assert_eq!(scheduled.await.is_ok(), can_decode, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn id_is_of_one_model_and_mistakes_name_their_field() {
    let mut node = TestNode::start().await;
    for (id, model) in [("a", "llama"), ("b", "other")] {
        let model = model.into();
        node.register_as(v1::RegisterRequest {
            model,
            ..worker(id)
        })
        .await;
    }
    let mut service = ScheduleServiceClient::new(node.channel());
    let listed = v1::ScheduleRequest {
        candidates: vec![v1::CandidateSet {
            names: vec!["a".into(), "x".into()],
            ..v1::CandidateSet::default()
        }],
        keep_candidates: true,
        ..request("llama", 64)
    };
    let id = service
        .schedule(listed.clone())
        .await
        .unwrap()
        .into_inner()
        .candidates_id;
    let by_id = |model| v1::ScheduleRequest {
        candidates_id: id.clone(),
        ..request(model, 64)
    };
    for (model, is_unknown) in [("llama", false), ("other", true)] {
        let response = service.schedule(by_id(model)).await.unwrap().into_inner();
        assert_eq!(
            (response.unknown_candidates, response.plan.is_empty()),
            (is_unknown, is_unknown)
        );
    }

    let changed = |mut request: v1::ScheduleRequest, change: &dyn Fn(&mut v1::ScheduleRequest)| {
        change(&mut request);
        request
    };
    let plain = || request("llama", 64);
    for (field, wrong) in [
        (
            "excluded",
            changed(by_id("llama"), &|call| call.excluded = vec![2]),
        ),
        (
            "excluded",
            changed(plain(), &|call| call.excluded = vec![0]),
        ),
        (
            "candidates_id",
            changed(listed.clone(), &|call| call.candidates_id.clone_from(&id)),
        ),
        (
            "candidates_id",
            changed(plain(), &|call| call.candidates_id = "mine".into()),
        ),
        (
            "keep_candidates",
            changed(plain(), &|call| call.keep_candidates = true),
        ),
        (
            "sequences",
            changed(plain(), &|call| call.sequences = 16_385),
        ),
        (
            "flow",
            changed(plain(), &|call| call.flow = "f".repeat(257)),
        ),
    ] {
        let status = service.schedule(wrong).await.unwrap_err();
        assert!(
            status.code() == Code::InvalidArgument && status.message().starts_with(field),
            "{status:?}"
        );
    }
    let all_excluded = changed(by_id("llama"), &|call| call.excluded = vec![0, 1]);
    assert_eq!(
        service.schedule(all_excluded).await.unwrap_err().code(),
        Code::FailedPrecondition
    );
}
