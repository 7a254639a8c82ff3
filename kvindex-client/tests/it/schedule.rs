//! `Schedule` against real nodes: several callers, candidates, and a node that stops.

use kvindex_client::{CallError, Client, ClientConfig, PromptTokens, ScheduleError, v1};
use kvindex_testkit::wait;
use kvindex_testkit_node::messages::{BLOCK, tokens, worker};
use tonic::Code;

use crate::node::{self, client_for, patient, store};

/// A prompt that keeps its engine busy for longer than a test.
pub(crate) fn long(text: u32) -> v1::ScheduleRequest {
    let prompt = PromptTokens::new("llama", &[text; 32]);
    v1::ScheduleRequest {
        total_tokens: 500_000,
        streamed: true,
        queue_timeout_ms: Some(300_000),
        ..(&prompt).into()
    }
}

pub(crate) async fn status(client: &Client) -> Vec<v1::ModelSchedule> {
    let request = v1::ScheduleStatusRequest::default();
    client.schedule_status(request).await.unwrap().models
}

pub(crate) async fn until_status(
    client: &Client,
    is_expected: impl Fn(&v1::ModelSchedule) -> bool,
) -> v1::ModelSchedule {
    let mut models = wait::until("the scheduler has the expected status", async || {
        wait::satisfies(status(client).await, |models| {
            models.first().is_some_and(&is_expected)
        })
    })
    .await;
    models.remove(0)
}

pub(crate) fn requests(model: &v1::ModelSchedule) -> Vec<u64> {
    model.engines.iter().map(|engine| engine.requests).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn callers_share_matches_prompts_in_flight_and_statistics() {
    let (node, one) = node::start().await;
    let other = client_for(node.address());
    store(&one, "a", 1).await;
    store(&one, "b", 4).await;
    let prompt = PromptTokens::new("llama", &tokens(100 * BLOCK));
    let mut open = Vec::new();
    for (client, scope, expected) in [
        (&one, 0, ("b", 64)),
        (&other, 0, ("b", 1600)),
        (&other, 7, ("a", 16)),
    ] {
        let (choice, reservation) = client
            .schedule(v1::ScheduleRequest {
                scope,
                ..(&prompt).into()
            })
            .await
            .unwrap();
        let engine = choice.prompt_engine().unwrap().clone();
        assert_eq!((engine.worker_id.as_str(), engine.cached_tokens), expected);
        open.push(reservation);
    }
    open[0].first_token();
    one.flush().await.unwrap();
    let model = status(&one).await.remove(0);
    assert!(model.engines[1].ttft_ms.is_some(), "{model:?}");
    assert_eq!(requests(&model), [1, 2]);
    assert_eq!(model.decisions.len(), 3);
    open.clear();
    one.flush().await.unwrap();
    other.flush().await.unwrap();
    assert_eq!(requests(&status(&one).await[0]), [0, 0]);
}

/// Regression test: the match of a request that its engine had never served counted as a hit.
#[tokio::test(flavor = "multi_thread")]
async fn request_that_fails_before_its_first_token_is_not_in_the_hit_rate() {
    let (_node, client) = node::start().await;
    store(&client, "a", 4).await;
    let prompt = PromptTokens::new("llama", &tokens(5 * BLOCK));
    let reserve = async || client.schedule(&prompt).await.unwrap().1;
    reserve().await.fail();
    reserve().await.cancel();

    // These two count, with hits of 64 and 16 tokens.
    let mut interrupted = reserve().await;
    interrupted.first_token();
    interrupted.fail();
    reserve().await.end(Some(16), 1);

    client.flush().await.unwrap();
    let hits = client.hits(v1::HitsRequest::default()).await.unwrap();
    let model = &hits.models[0];
    assert_eq!((model.prompt_tokens, model.hit_rate), (160, Some(0.5)));
}

#[tokio::test(flavor = "multi_thread")]
async fn candidates_are_workers_addresses_or_unknown_engines() {
    let (_node, client) = node::start().await;
    store(&client, "drained", 4).await;
    client
        .register(v1::RegisterRequest {
            address: Some("127.0.0.1:1".into()),
            ..worker("b")
        })
        .await
        .unwrap();
    client.drain("drained").await.unwrap();
    let set = |names: &[&str]| v1::CandidateSet {
        names: names.iter().map(|name| (*name).into()).collect(),
        ..Default::default()
    };
    for (candidates, expected) in [
        (vec![], "b"),
        (vec![set(&["drained", "127.0.0.1:1"])], "b"),
        (vec![set(&["drained"])], "drained"),
        (vec![set(&["drained"]), set(&["drained", "x"])], "x"),
    ] {
        let request = v1::ScheduleRequest {
            candidates,
            ..(&PromptTokens::new("llama", &tokens(64))).into()
        };
        assert_eq!(
            client
                .schedule(request)
                .await
                .unwrap()
                .0
                .prompt_engine()
                .unwrap()
                .worker_id,
            expected
        );
    }
    let prefill = v1::CandidateSet {
        role: Some("prefill".into()),
        ..set(&["b"])
    };
    for (request, expected, field) in [
        (
            (&PromptTokens::new("other", &[1])).into(),
            Code::NotFound,
            "prompt.model",
        ),
        (
            v1::ScheduleRequest {
                policy: 99,
                ..long(1)
            },
            Code::InvalidArgument,
            "policy",
        ),
        (
            v1::ScheduleRequest {
                fallbacks: 17,
                ..long(1)
            },
            Code::InvalidArgument,
            "fallbacks",
        ),
        (
            v1::ScheduleRequest {
                candidates: vec![set(&[])],
                ..long(1)
            },
            Code::InvalidArgument,
            "candidates[0]",
        ),
        (
            v1::ScheduleRequest {
                candidates: vec![prefill, set(&["b"])],
                ..long(1)
            },
            Code::FailedPrecondition,
            "candidates",
        ),
    ] {
        let error = client.schedule(request).await.unwrap_err();
        assert!(
            matches!(&error, ScheduleError::Call(CallError::Refused { code, message, .. }) if *code == expected && message.starts_with(field)),
            "{error:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnected_engines_get_no_requests_unless_most_are_disconnected() {
    let (_node, client) = node::start().await;
    store(&client, "up", 1).await;
    for (port, expected_fallbacks) in [(1, 0), (2, 2)] {
        let streams = vec![v1::StreamSource {
            endpoint: format!("tcp://127.0.0.1:{port}"),
            ..Default::default()
        }];
        client
            .register(v1::RegisterRequest {
                streams,
                ..worker(&format!("down-{port}"))
            })
            .await
            .unwrap();
        let request = v1::ScheduleRequest {
            fallbacks: 16,
            ..(&PromptTokens::new("llama", &[7; 32])).into()
        };
        let (choice, _reservation) = client.schedule(request).await.unwrap();
        assert_eq!(choice.fallbacks.len(), expected_fallbacks);
        assert!(
            choice
                .prompt_engine()
                .into_iter()
                .chain(&choice.fallbacks)
                .any(|engine| engine.worker_id == "up")
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_prefill_engine_is_used_although_it_is_disconnected() {
    let (_node, client) = node::start().await;
    let source = v1::StreamSource {
        endpoint: "tcp://127.0.0.1:1".into(),
        ..Default::default()
    };
    for (role, streams) in [("prefill", vec![source]), ("decode", vec![])] {
        client
            .register(v1::RegisterRequest {
                streams,
                role: Some(role.into()),
                ..worker(role)
            })
            .await
            .unwrap();
    }
    assert_eq!(
        client
            .schedule(long(1))
            .await
            .unwrap()
            .0
            .prompt_engine()
            .unwrap()
            .worker_id,
        "prefill"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_shrinks_as_the_index_receives_blocks() {
    let (_node, client) = node::start().await;
    store(&client, "a", 1).await;
    let prompt = PromptTokens::new("llama", &tokens(64));
    let _open = client
        .schedule(v1::ScheduleRequest {
            prompt: Some(prompt.message().clone()),
            ..long(0)
        })
        .await
        .unwrap();
    until_status(&client, |model| {
        model.engines[0].backlog_tokens == 500_000 - 16
    })
    .await;
    let stored = v1::PublishEvent {
        r#type: v1::EventType::Stored.into(),
        block_hashes: vec![100, 101, 102],
        token_ids: tokens(48),
        block_size: BLOCK,
        ..Default::default()
    };
    client
        .publish(v1::PublishRequest {
            worker_id: "a".into(),
            generation: 1,
            seq: 1,
            events: vec![stored],
            ..Default::default()
        })
        .await
        .unwrap();
    until_status(&client, |model| {
        model.engines[0].backlog_tokens == 500_000 - 48
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn next_node_learns_the_open_requests() {
    let mut cluster = crate::clustered::cluster_with_worker().await;
    let config = ClientConfig::from_servers((0..3).map(|slot| cluster.node_ref(slot).url()));
    let client = Client::connect(patient(config)).unwrap();
    let prompt = PromptTokens::new("llama", &tokens(64));
    let mut open = Vec::new();
    for _ in 0..9 {
        // The call fails during an election.
        open.push(
            wait::until("the request is scheduled", async || {
                client.schedule(&prompt).await
            })
            .await,
        );
    }
    let before = until_status(&client, |model| requests(model) == [9])
        .await
        .node_id;
    let scheduling = (0..3).find(|slot| cluster.id(*slot) == before);
    cluster.stop(scheduling.unwrap()).await;
    until_status(&client, |model| {
        model.node_id != before && requests(model) == [9]
    })
    .await;
}
