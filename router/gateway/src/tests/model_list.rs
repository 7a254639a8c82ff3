//! `/v1/models`: whole cards, credentials, engines that fail, floods and large fleets.

use axum::http::HeaderMap;
use futures_util::future::join_all;
use kvindex_client::v1;
use kvindex_scheduler::FlowId;
use kvindex_testkit::engine::{IntoResponse, Json, ScriptedEngine, StatusCode};
use kvindex_testkit::http::Request;
use kvindex_testkit::wait;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::ext_proc::GatewayConnection;
use super::rig::{FRONTS, Front, Rig, gateway_options};
use crate::models::{MODELS_PATH, ModelCatalog, ModelQuery};

/// Stands for the status of a request that the picker passes on to an engine.
const PASSED_ON: u16 = 0;

fn card(id: &str, max_model_len: u64) -> Value {
    json!({"id": id, "created": 7, "max_model_len": max_model_len, "parent": null, "of_a_later_release": [1]})
}

fn adapter(id: &str) -> Value {
    json!({"id": id, "created": 7, "parent": "m", "root": "/adapters"})
}

fn list(cards: &[Value]) -> Value {
    json!({"object": "list", "data": cards})
}

/// Returns the status and the body of the front's own answer.
async fn get(rig: &Rig, path: &str, key: &str) -> (u16, Value) {
    if rig.front == Front::Picker {
        let connection = GatewayConnection::open(rig.address).await;
        let answer = connection.get(path, &[("authorization", key)]).await;
        return answer.unwrap_or((PASSED_ON, Value::Null));
    }
    let request = Request::get(format!("http://{}{path}", rig.address));
    let response = request.header("authorization", key).send().await;
    (response.status, response.json())
}

/// Waits for an answer. On a machine that stalls, a list may lack the cards of a slow engine.
async fn expect(rig: &Rig, path: &str, key: &str, status: u16, body: &Value) {
    wait::until(format!("{:?} answers {path}", rig.front), async || {
        wait::equal(get(rig, path, key).await, (status, body.clone()))
    })
    .await;
}

async fn register(rig: &Rig, model: &str, address: String) {
    let worker = v1::RegisterRequest {
        worker_id: address.clone(),
        address: Some(address),
        model: model.into(),
        ..Default::default()
    };
    rig.client.register(worker).await.unwrap();
}

/// Makes an engine list `cards` for one key, and refuse all others. Returns the number of calls
/// that have a key.
fn guard(engine: &ScriptedEngine, key: &'static str, cards: &[Value]) -> Arc<AtomicUsize> {
    let calls = Arc::<AtomicUsize>::default();
    let counted = Arc::clone(&calls);
    let list = list(cards);
    engine.answer_with(MODELS_PATH, move |request| {
        if request.headers.contains_key("authorization") {
            counted.fetch_add(1, Ordering::Relaxed);
        }
        std::future::ready(if request.header("authorization") == key {
            Json(list.clone()).into_response()
        } else {
            (StatusCode::UNAUTHORIZED, Json(denial())).into_response()
        })
    });
    calls
}

fn denial() -> Value {
    json!({"error": "Unauthorized"})
}

#[tokio::test(flavor = "multi_thread")]
async fn whole_cards_are_merged_with_base_models_first() {
    join_all(FRONTS.map(async |front| {
        let rig = Rig::start(front, gateway_options()).await;
        let short = list(&[card("m", 4096), adapter("sql")]);
        let long = list(&[card("m", 8192)]);
        rig.engines[0].engine.answer(MODELS_PATH, Json(short));
        rig.engines[1].engine.answer(MODELS_PATH, Json(long));
        let other = ScriptedEngine::without_routes();
        other.answer(MODELS_PATH, Json(list(&[card("org/b", 1024)])));
        register(&rig, "org/b", other.address().to_string()).await;

        let merged = list(&[card("m", 8192), card("org/b", 1024), adapter("sql")]);
        expect(&rig, MODELS_PATH, "Bearer unused", 200, &merged).await;
        for path in ["/v1/models/org/b", "/v1/models/org%2Fb"] {
            expect(&rig, path, "Bearer unused", 200, &card("org/b", 1024)).await;
        }
        assert_eq!(get(&rig, "/v1/models/c", "Bearer unused").await.0, 404);
        let calls = other.requests();
        let has_key = calls
            .iter()
            .any(|call| call.headers.contains_key("authorization"));
        assert!(!has_key, "an engine that needs no credential gets none");
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_sees_only_the_cards_of_engines_that_accept_its_credential() {
    join_all(FRONTS.map(async |front| {
        let rig = Rig::start(front, gateway_options()).await;
        for worker in &rig.engines {
            guard(&worker.engine, "Bearer m", &[card("m", 4096)]);
        }
        let other = ScriptedEngine::without_routes();
        guard(&other, "Bearer b", &[card("b", 1024)]);
        register(&rig, "b", other.address().to_string()).await;

        expect(
            &rig,
            MODELS_PATH,
            "Bearer b",
            200,
            &list(&[card("b", 1024)]),
        )
        .await;
        expect(
            &rig,
            MODELS_PATH,
            "Bearer m",
            200,
            &list(&[card("m", 4096)]),
        )
        .await;
        for path in [MODELS_PATH, "/v1/models/m"] {
            let (_, first) = get(&rig, path, "Bearer invented").await;
            assert!(!first.to_string().contains("4096"), "{first}");
            let (status, body) = match front {
                Front::Router => (401, denial()),
                // The gateway may add the engines' key.
                Front::Picker => (PASSED_ON, Value::Null),
            };
            expect(&rig, path, "Bearer invented", status, &body).await;
        }
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_that_hangs_or_sends_no_list_costs_only_its_own_details() {
    let rig = Rig::start(Front::Router, gateway_options()).await;
    let whole = list(&[card("m", 4096)]);
    let faults: [fn(&ScriptedEngine); 4] = [
        |engine| engine.hang(MODELS_PATH),
        |engine| engine.answer(MODELS_PATH, StatusCode::INTERNAL_SERVER_ERROR),
        |engine| engine.answer(MODELS_PATH, r#"{"data": [7, {"id": 7}]}"#),
        |engine| engine.answer(MODELS_PATH, " ".repeat(2 << 20)),
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        fault(&rig.engines[number % 2].engine);
        let working = &rig.engines[(number + 1) % 2].engine;
        working.answer(MODELS_PATH, Json(whole.clone()));
        wait::until("the other engine's card is listed", async || {
            let catalog = ModelCatalog::new(Arc::clone(&rig.fleet));
            let answer = catalog.answer(&ModelQuery::List, &Default::default()).await;
            let listed: Value = serde_json::from_slice(&answer.unwrap().body).unwrap();
            wait::equal(listed, whole.clone())
        })
        .await;
    }
    for worker in &rig.engines {
        worker.engine.hang(MODELS_PATH);
    }
    let (status, plain) = get(&rig, "/v1/models/m", "Bearer a").await;
    assert_eq!((status, &plain["id"]), (200, &json!("m")));
    assert!(plain["created"].is_u64(), "{plain}");
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_grow_neither_with_the_requests_nor_with_the_fleet() {
    const ENGINES: usize = 24;
    const SAMPLE: usize = 17;
    const REQUESTS: usize = 200;
    let rig = Rig::start(Front::Router, gateway_options()).await;
    let further: Vec<_> = (2..ENGINES)
        .map(|_| ScriptedEngine::without_routes())
        .collect();
    let own = rig.engines.iter().map(|worker| &worker.engine);
    let engines = own.chain(&further);
    let counters: Vec<_> = engines
        .map(|engine| guard(engine, "Bearer m", &[card("m", 4096)]))
        .collect();
    for engine in &further {
        register(&rig, "m", engine.address().to_string()).await;
    }
    wait::until("the router has the engines", async || {
        rig.fleet.all().len() == ENGINES
    })
    .await;
    let take_calls = || -> usize {
        let taken = counters
            .iter()
            .map(|calls| calls.swap(0, Ordering::Relaxed));
        taken.sum()
    };
    // The limits are rates, so a stall raises the bounds.
    let start = std::time::Instant::now();
    let seconds = || start.elapsed().as_secs() as usize + 1;

    join_all((0..REQUESTS).map(|_| get(&rig, MODELS_PATH, "Bearer m"))).await;
    let calls = take_calls();
    assert!(calls <= SAMPLE * seconds(), "{calls} calls for one key");

    let keys: Vec<_> = (0..REQUESTS)
        .map(|number| format!("Bearer {number}"))
        .collect();
    join_all(keys.iter().map(|key| get(&rig, MODELS_PATH, key))).await;
    let calls = take_calls();
    assert!(
        calls <= REQUESTS + SAMPLE + 200 * seconds(),
        "{calls} calls for invented keys"
    );
    expect(
        &rig,
        MODELS_PATH,
        "Bearer m",
        200,
        &list(&[card("m", 4096)]),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn picker_passes_on_a_request_whose_answer_exceeds_one_message() {
    let rig = Rig::start(Front::Picker, gateway_options()).await;
    let mut cards = vec![card("m", 4096)];
    cards.extend((0..200).map(|number| adapter(&format!("{number:0>100}"))));
    for large in &mut cards[1..] {
        large["root"] = json!("x".repeat(400));
    }
    for worker in &rig.engines {
        worker.engine.answer(MODELS_PATH, Json(list(&cards)));
    }
    expect(&rig, MODELS_PATH, "Bearer a", PASSED_ON, &Value::Null).await;
    expect(&rig, "/v1/models/m", "Bearer a", 200, &cards[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_front_refuses_a_request_for_the_list() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        let half = rig.budget.max_bytes() / 2;
        let others = [1, 2].map(|flow| rig.budget.accepted_lease(FlowId(flow), half));
        assert_eq!(get(&rig, MODELS_PATH, "Bearer a").await.0, 429, "{front:?}");
        drop(others);
        assert_eq!(get(&rig, MODELS_PATH, "Bearer a").await.0, 200, "{front:?}");
        wait::until("no request is left", async || {
            wait::equal(rig.budget.accepted_bytes(), 0)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn memory_of_lists_grows_neither_with_the_cards_nor_with_the_credentials() {
    const MIB: usize = 1 << 20;
    let rig = Rig::start(Front::Router, gateway_options()).await;
    guard(&rig.engines[0].engine, "Bearer m", &[card("m", 4096)]);
    let engines = [(); 5].map(|()| ScriptedEngine::without_routes());
    for (number, engine) in engines.iter().enumerate() {
        let model = format!("model-{number}");
        let mut large = adapter(&format!("adapter-{number}"));
        large["root"] = json!("x".repeat(MIB / 10 * 9));
        engine.answer(MODELS_PATH, list(&[large, card(&model, 4096)]).to_string());
        register(&rig, &model, engine.address().to_string()).await;
    }
    let catalog = ModelCatalog::new(Arc::clone(&rig.fleet));
    let list_for = async |key: &str| {
        let mut headers = HeaderMap::new();
        headers.insert("authorization", key.parse().unwrap());
        catalog
            .answer(&ModelQuery::List, &headers)
            .await
            .unwrap()
            .body
    };
    wait::until(
        "the list has all models, and the adapters that fit",
        async || {
            let listed: Value = serde_json::from_slice(&list_for("Bearer m").await).unwrap();
            let cards = listed["data"].as_array().cloned().unwrap_or_default();
            let models = cards
                .iter()
                .filter(|card| card["max_model_len"] == 4096)
                .count();
            wait::equal((models, cards.len() - models), (6, 4))
        },
    )
    .await;
    wait::until("a credential's list counts with its size", async || {
        list_for("Bearer m").await;
        catalog.private_bytes() > 3 * MIB as u64
    })
    .await;
    for number in 0..16 {
        assert!(list_for(&format!("Bearer {number}")).await.len() <= 4 * MIB);
        assert!(catalog.private_bytes() <= 32 * MIB as u64);
    }
}
