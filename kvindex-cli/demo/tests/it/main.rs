//! Tests of the router together with a real node and simulated engines, over real sockets.
#![allow(clippy::unwrap_used)]

mod forwarding;
mod options;
mod other_routes;

use kvindex_client::PromptTokens;
use kvindex_demo::engine::EngineOptions;
use kvindex_demo::testbed::{EngineSpec, Testbed};
use kvindex_testkit::wait;
use serde_json::{Value, json};

const ONE_AND_TWO: [EngineSpec; 2] = [EngineSpec::new("one"), EngineSpec::new("two")];

const GROUPS: [EngineSpec; 4] = [
    EngineSpec::prefill("p0", "a"),
    EngineSpec::decode("d0", "a"),
    EngineSpec::prefill("p1", "b"),
    EngineSpec::decode("d1", "b"),
];

/// Returns about 400 tokens, one per byte.
fn story(name: &str) -> String {
    format!("{name} went out to see the world. ").repeat(12)
}

fn whole_blocks(tokens: &[u32]) -> u64 {
    tokens.len() as u64 / 16 * 16
}

fn cached(usage: &Value) -> u64 {
    usage["prompt_tokens_details"]["cached_tokens"]
        .as_u64()
        .unwrap()
}

/// Waits until the node knows that all requests have ended. The router may end one after its client
/// has the response.
async fn until_no_load(stage: &Testbed) {
    let client = &stage.router_client;
    wait::until("the router ends all requests", async || {
        client.stats().open_reservations == 0
    })
    .await;
    client.flush().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_prompt_returns_to_its_engine_and_match_is_exact() {
    let stage = Testbed::start(&ONE_AND_TWO, EngineOptions::default())
        .await
        .unwrap();
    let mut workers = Vec::new();
    for name in ["Hans", "Grete", "Else"] {
        let chat = stage.chat(&story(name));
        let tokens = stage.tokens(&chat).await.unwrap();
        let first = stage.post("/v1/chat/completions", &chat).await.unwrap();
        assert_eq!(first.status, 200, "{}", first.text());
        let worker = first.header("x-kvindex-worker").to_owned();
        let held = stage
            .wait_cached(&worker, &tokens, whole_blocks(&tokens))
            .await
            .unwrap();
        // Three times, so that the choice cannot be round robin.
        for _ in 0..3 {
            until_no_load(&stage).await;
            let again = stage.post("/v1/chat/completions", &chat).await.unwrap();
            let body: Value = serde_json::from_str(&again.text()).unwrap();
            assert_eq!(again.header("x-kvindex-worker"), worker, "{name}");
            assert_eq!(again.header("x-kvindex-matched-tokens"), held.to_string());
            assert_eq!(
                cached(&body["usage"]),
                held,
                "the engine reports the same number"
            );
        }
        workers.push(worker);
    }
    assert!(
        workers.iter().any(|worker| *worker != workers[0]),
        "cold prompts are spread: {workers:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_tokens_of_whole_and_streamed_responses_are_reported() {
    let stage = Testbed::start(&ONE_AND_TWO[..1], EngineOptions::default())
        .await
        .unwrap();
    let whole = stage.chat(&story("Hans"));
    let streamed = stage.streamed_chat(&story("Hans"));
    for chat in [&whole, &whole, &streamed] {
        stage.post("/v1/chat/completions", chat).await.unwrap();
    }
    let expected = 2 * whole_blocks(&stage.tokens(&stage.chat(&story("Hans"))).await.unwrap());
    until_no_load(&stage).await;
    let hits = stage.client.hits(Default::default()).await.unwrap();
    assert_eq!(hits.models[0].bins[0].tokens, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn streamed_chat_uses_a_pair_of_the_same_group() {
    let stage = Testbed::start(&GROUPS, EngineOptions::default())
        .await
        .unwrap();
    let chat = stage.streamed_chat(&story("Hans"));
    let tokens = stage.tokens(&chat).await.unwrap();
    let first = stage.post("/v1/chat/completions", &chat).await.unwrap();
    assert_eq!(first.status, 200, "{}", first.text());
    let events = first.events().unwrap();
    let words: String = events
        .iter()
        .filter_map(|event| event["choices"][0]["delta"]["content"].as_str())
        .collect();
    assert_eq!(
        words,
        (0..8)
            .map(|word| format!("word{word} "))
            .collect::<String>()
    );
    assert!(
        first.chunks.len() > 4,
        "the response was not streamed: {:?}",
        first.chunks
    );
    let address = |id: &str| {
        stage
            .engines
            .iter()
            .find(|(name, _)| *name == id)
            .unwrap()
            .1
            .address()
    };
    let prefill = first
        .header("x-openfuyao-prefill-pod-address-port")
        .to_owned();
    let decode = first
        .header("x-openfuyao-decode-pod-address-port")
        .to_owned();
    let worker = first.header("x-kvindex-worker").to_owned();
    let other = if worker == "p0" { "d0" } else { "d1" };
    assert_eq!(
        (prefill, decode),
        (address(&worker), address(other)),
        "the engines are of different groups"
    );
    // Both engines have the prompt now and report it to the index.
    let held = stage
        .wait_cached(&worker, &tokens, whole_blocks(&tokens))
        .await
        .unwrap();
    stage
        .wait_cached(other, &tokens, whole_blocks(&tokens))
        .await
        .unwrap();
    let again = stage.post("/v1/chat/completions", &chat).await.unwrap();
    assert_eq!(
        again.header("x-kvindex-worker"),
        other,
        "a split does not pay for a cached prompt"
    );
    assert_eq!(again.header("x-kvindex-matched-tokens"), held.to_string());
    assert_eq!(
        cached(&again.events().unwrap().last().unwrap()["usage"]),
        held
    );
}

/// Regression test: a prompt without a match was counted at rank 0, whichever rank the engine
/// chose, and was sent there the next time.
#[tokio::test(flavor = "multi_thread")]
async fn repeated_prompt_returns_to_its_data_parallel_rank() {
    let options = EngineOptions {
        ranks: 3,
        ..EngineOptions::default()
    };
    let stage = Testbed::start(&ONE_AND_TWO[..1], options).await.unwrap();
    for name in ["Hans", "Grete"] {
        let chat = stage.chat(&story(name));
        let tokens = stage.tokens(&chat).await.unwrap();
        assert_eq!(
            stage
                .post("/v1/chat/completions", &chat)
                .await
                .unwrap()
                .status,
            200
        );
        let held = stage
            .wait_cached("one", &tokens, whole_blocks(&tokens))
            .await
            .unwrap();
        // Without a rank, the engine would use its ranks in turn.
        for _ in 0..3 {
            until_no_load(&stage).await;
            let again = stage.post("/v1/chat/completions", &chat).await.unwrap();
            let body: Value = serde_json::from_str(&again.text()).unwrap();
            assert_eq!(cached(&body["usage"]), held, "{name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn equal_prompts_share_an_engine_before_its_first_event() {
    // The prompt takes hours, so both requests are routed before any event.
    let options = EngineOptions {
        slowness: 100_000.0,
        ..EngineOptions::default()
    };
    let stage = Testbed::start(&ONE_AND_TWO, options).await.unwrap();
    // A prompt of a few milliseconds would rather go to the idle engine.
    let chat = stage.chat(&story("Hans").repeat(30));
    let tokens = stage.tokens(&chat).await.unwrap();
    let prompt = PromptTokens::new(chat["model"].as_str().unwrap(), &tokens);
    let decisions = async |count: usize| {
        wait::until(format!("the node has made {count} decisions"), async || {
            let status = stage
                .client
                .schedule_status(Default::default())
                .await
                .unwrap();
            let decisions = status.models.into_iter().flat_map(|model| model.decisions);
            wait::satisfies(decisions.into_iter().collect::<Vec<_>>(), |decisions| {
                decisions.len() >= count
            })
        })
        .await
    };
    // Both at once, because the node stops counting on a prefill that shows no progress for some
    // seconds.
    let send = || stage.post("/v1/chat/completions", &chat);
    let mut decisions = tokio::select! {
        reply = send() => panic!("{reply:?}"),
        reply = send() => panic!("{reply:?}"),
        decisions = decisions(2) => decisions,
    };
    let answer = stage.client.match_prompt(&prompt).await.known().unwrap();
    assert!(
        answer.workers.iter().all(|row| row.matched_tokens == 0),
        "no engine has announced the prompt yet"
    );
    // The oldest decision comes last.
    let first = decisions.pop().unwrap();
    let second = decisions.pop().unwrap();
    assert_eq!(first.cached_tokens, 0);
    assert_eq!(second.plan, first.plan);
    assert!(
        second.cached_tokens > 0,
        "a prompt in flight counts as cached"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_served_without_the_index() {
    let mut stage = Testbed::start(&ONE_AND_TWO, EngineOptions::default())
        .await
        .unwrap();
    stage.stop_index().await.unwrap();
    let mut workers = Vec::new();
    // Until a hash of the conversation has selected each engine.
    for name in (0..100).map(|number| number.to_string()) {
        if workers.iter().any(|worker| *worker != workers[0]) {
            break;
        }
        let reply = stage
            .post("/v1/chat/completions", &stage.streamed_chat(&story(&name)))
            .await
            .unwrap();
        assert_eq!(reply.status, 200, "{}", reply.text());
        assert!(
            !reply.header("x-kvindex-unknown").is_empty(),
            "{:?}",
            reply.headers
        );
        assert_eq!(reply.events().unwrap().len(), 9);
        workers.push(reply.header("x-kvindex-worker").to_owned());
    }
    assert!(
        workers.contains(&"one".to_owned()) && workers.contains(&"two".to_owned()),
        "{workers:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_succeed_after_an_engine_stops() {
    let mut stage = Testbed::start(&ONE_AND_TWO, EngineOptions::default())
        .await
        .unwrap();
    let chat = stage.chat(&story("Hans"));
    let tokens = stage.tokens(&chat).await.unwrap();
    let first = stage.post("/v1/chat/completions", &chat).await.unwrap();
    let worker = first.header("x-kvindex-worker").to_owned();
    stage
        .wait_cached(&worker, &tokens, whole_blocks(&tokens))
        .await
        .unwrap();
    let address = stage
        .engines
        .iter()
        .find(|(name, _)| *name == worker)
        .unwrap()
        .1
        .address();
    stage.engines.retain(|(name, _)| *name != worker);
    // A dropped engine stops in the background.
    wait::until("the engine stops", async || {
        tokio::net::TcpStream::connect(address.as_str())
            .await
            .is_err()
    })
    .await;
    let again = stage.post("/v1/chat/completions", &chat).await.unwrap();
    assert_eq!(again.status, 200, "{}", again.text());
    assert_ne!(again.header("x-kvindex-worker"), worker);
}

#[tokio::test(flavor = "multi_thread")]
async fn token_ids_are_accepted_and_invalid_requests_rejected() {
    let stage = Testbed::start(&ONE_AND_TWO, EngineOptions::default())
        .await
        .unwrap();
    let ids: Vec<u32> = (100..164).collect();
    let request = json!({"model": "simulated", "prompt": ids, "max_tokens": 2});
    let reply = stage.post("/v1/completions", &request).await.unwrap();
    let body: Value = serde_json::from_str(&reply.text()).unwrap();
    assert_eq!(
        (reply.status, body["usage"]["prompt_tokens"].as_u64()),
        (200, Some(64)),
        "{body}"
    );
    stage
        .wait_cached(reply.header("x-kvindex-worker"), &ids, 64)
        .await
        .unwrap();
    for (request, status, word) in [
        (json!(["x"]), 400, "not a valid JSON object"),
        (
            json!({"model": "other", "prompt": "x"}),
            404,
            "no engine serves the model",
        ),
        (json!({"model": "simulated"}), 400, "prompt or messages"),
    ] {
        let reply = stage.post("/v1/completions", &request).await.unwrap();
        assert!(
            reply.status == status && reply.text().contains(word),
            "{request}: {}",
            reply.text()
        );
    }
}
