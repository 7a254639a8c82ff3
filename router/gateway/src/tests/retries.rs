//! The fronts follow the rules for retries, probes and hangs. `kvindex-resilience` tests the rules
//! themselves.

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use kvindex_testkit::engine::{Body, Request, StatusCode};
use kvindex_testkit::wait;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::rig::{FRONTS, Front, PATH, Rig, WRONG_KEY, gateway_options, prompt, with};
use super::worker::Worker;
use crate::budget::IDLE_TIMEOUT;
use crate::{GatewayOptions, ProbeKey, Rules};

const KEY: &str = "Bearer key";

fn is_probe(request: &Request) -> bool {
    request.json()["max_tokens"] == 2
}

/// Returns the number of clients' prompts that the engines have got.
fn calls(rig: &Rig) -> usize {
    let prompts = rig.engines.iter().flat_map(Worker::prompts);
    prompts.filter(|request| !is_probe(request)).count()
}

async fn router_with_four_engines() -> Rig {
    let mut rig = Rig::start(Front::Router, gateway_options()).await;
    for _ in 0..2 {
        let engine = Worker::start();
        rig.register(&engine).await;
        rig.engines.push(engine);
    }
    wait::until("the router has the engines", async || {
        rig.fleet.all().len() == 4
    })
    .await;
    rig
}

#[tokio::test(flavor = "multi_thread")]
async fn request_that_may_harm_engines_reaches_two() {
    for (status, body) in [(500, ""), (200, "data: {\"error\": {\"code\": 500}}\n\n")] {
        let rig = router_with_four_engines().await;
        for engine in &rig.engines {
            engine.fail_prompts(status, body);
        }
        assert_eq!(rig.post(KEY, &prompt("a")).await.status, status);
        assert_eq!(calls(&rig), 2, "{status}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_of_all_engines_eject_none_and_their_retries_have_a_budget() {
    const REQUESTS: usize = 30;
    let run = async |status| {
        let rig = router_with_four_engines().await;
        for engine in &rig.engines {
            engine.fail_prompts(status, "");
        }
        for _ in 0..REQUESTS {
            assert_eq!(rig.post(KEY, &prompt("a")).await.status, status);
        }
        // One free retry at each further engine, the reserve, and a fifth of the requests.
        assert!(calls(&rig) <= REQUESTS + 3 + 10 + REQUESTS / 5, "{status}");
        for engine in &rig.engines {
            assert_eq!(rig.condition(engine), "ready", "{status}");
        }
    };
    join_all([404, 429, 503].map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_one_engine_refuses_are_all_served_by_the_other() {
    let run = async |status| {
        let rig = Rig::start(Front::Router, gateway_options()).await;
        rig.engines[0].fail_prompts(status, "");
        for caller in 0..20 {
            let reply = rig.post(&caller.to_string(), &prompt("a")).await;
            assert_eq!(reply.status, 200, "{status}");
        }
        assert_eq!(rig.condition(&rig.engines[0]), "ready", "{status}");
    };
    join_all([404, 429, 503].map(run)).await;
}

/// Returns the rejections that the breakers were told about.
fn rejections(rig: &Rig) -> u64 {
    let engines = rig.fleet.all();
    engines
        .iter()
        .map(|engine| engine.state.rejected.get())
        .sum()
}

/// The odd engine has another API key, other flags or another version.
#[tokio::test(flavor = "multi_thread")]
async fn requests_that_only_one_engine_rejects_are_all_served() {
    let run = async |status| {
        let rig = Rig::start(Front::Router, gateway_options()).await;
        assert_eq!(rig.post(KEY, &prompt("a")).await.status, 200);
        let text = "c".repeat(4800);
        rig.announce(&rig.engines[0], 1, &text).await;
        rig.engines[0].fail_prompts(status, "");
        for _ in 0..10 {
            assert_eq!(rig.post(KEY, &prompt(&text)).await.status, 200, "{status}");
        }
        assert!(rejections(&rig) > 0, "{status}");
    };
    join_all([400, 401, 403, 405, 422, 501].map(run)).await;
}

/// The breakers then make the schedulers avoid an engine that does nothing else.
#[tokio::test(flavor = "multi_thread")]
async fn rejection_without_a_retry_reaches_the_breakers() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        assert_eq!(rig.post(WRONG_KEY, &prompt("a")).await.status, 401);
        wait::until("the rejection is counted", async || rejections(&rig) == 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mistake_of_a_client_reaches_two_engines_and_an_unknown_key_one() {
    let rig = router_with_four_engines().await;
    assert_eq!(rig.post(WRONG_KEY, &prompt("a")).await.status, 401);
    assert_eq!(calls(&rig), 1);
    let invalid = with(prompt("a"), "answer", "invalid");
    assert_eq!(rig.post(KEY, &invalid).await.status, 400);
    assert_eq!(calls(&rig), 3);
    for _ in 0..30 {
        assert_eq!(rig.post(KEY, &invalid).await.status, 400);
    }
    assert_eq!(calls(&rig), 3 + 2 * 30);
    assert_eq!(rejections(&rig), 1, "only the unknown key counts");
    for engine in &rig.engines {
        assert_eq!(rig.condition(engine), "ready");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_request_gets_its_error_whatever_the_other_engine_answers() {
    let run = async |status| {
        let rig = Rig::start(Front::Router, gateway_options()).await;
        assert_eq!(rig.post(KEY, &prompt("a")).await.status, 200);
        let text = "c".repeat(4800);
        rig.announce(&rig.engines[0], 1, &text).await;
        rig.engines[1].fail_prompts(status, "");
        let invalid = with(prompt(&text), "answer", "invalid");
        assert_eq!(rig.post(KEY, &invalid).await.status, 400, "{status}");
    };
    join_all([401, 429, 500].map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn probe_has_the_key_of_the_operator_and_never_that_of_a_client() {
    let run = async |(front, (key, expected)): (Front, (&str, &str))| {
        let folder = kvindex_testkit::temp_dir();
        let file = folder.path().join("key");
        std::fs::write(&file, key).unwrap();
        let options = GatewayOptions {
            probe_key: ProbeKey::from_file(file).unwrap_or_default(),
            ..gateway_options()
        };
        let rig = Rig::start(front, options).await;
        assert_eq!(rig.post(KEY, &prompt("a")).await.status, 200);
        for engine in &rig.engines {
            engine.fail_prompts(500, "");
        }
        rig.post(KEY, &prompt("a")).await;
        let probes = || {
            rig.engines
                .iter()
                .flat_map(Worker::prompts)
                .filter(is_probe)
        };
        wait::until("an engine is probed", async || probes().count() > 0).await;
        for probe in probes() {
            assert_eq!(probe.header("authorization"), expected, "{front:?}");
        }
    };
    let keys = [("", ""), ("operator\n", "Bearer operator")];
    let cases = FRONTS
        .into_iter()
        .flat_map(|front| keys.map(|key| (front, key)));
    join_all(cases.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_of_an_engine_that_hangs_ends_with_an_error_event() {
    let rules = Rules {
        stall: Duration::ZERO,
        eject_after: Duration::from_secs(1),
        abandon_after: Duration::from_secs(5),
        ..Rules::default()
    };
    let options = GatewayOptions {
        rules,
        ..gateway_options()
    };
    let rig = Rig::start(Front::Router, options).await;
    let text = "c".repeat(4800);
    let hanging = &rig.engines[0];
    rig.announce(hanging, 1, &text).await;
    hanging.engine.answer_with(PATH, |_| async {
        let token = stream::iter([Ok::<_, Infallible>("data: {\"choices\": []}\n\n")]);
        let body = Body::from_stream(token.chain(stream::pending()));
        ([("content-type", "text/event-stream")], body)
    });
    let mut request = prompt(&text);
    request["stream"] = true.into();
    let body = request.to_string();
    let length = body.len();
    let message =
        format!("POST {PATH} HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n{body}");
    let mut socket = TcpStream::connect(rig.address).await.unwrap();
    socket.write_all(message.as_bytes()).await.unwrap();
    wait::until("the engine is ejected", async || {
        rig.condition(hanging) == "stalled"
    })
    .await;
    let mut response = String::new();
    let reading = socket.read_to_string(&mut response);
    wait::within_timeout("the stream ends", reading)
        .await
        .unwrap();
    assert!(response.contains("stopped generating"), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn health_route_decides_if_a_probe_needs_a_key() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        let dead = &rig.engines[0];
        let alive = &rig.engines[1];
        dead.engine
            .answer("/health", StatusCode::SERVICE_UNAVAILABLE);
        alive.engine.answer("/health", StatusCode::OK);
        // The requests fail everywhere, so their errors eject nothing. They only cause probes.
        for worker in &rig.engines {
            worker.engine.answer_with(PATH, |request| async move {
                if is_probe(&request) {
                    StatusCode::UNAUTHORIZED
                } else {
                    StatusCode::INTERNAL_SERVER_ERROR
                }
            });
        }
        wait::until("probes of both engines have been judged", async || {
            rig.post(KEY, &prompt("a")).await;
            let probes = alive.prompts().into_iter().filter(is_probe).count();
            probes >= 2 && rig.condition(dead) == "errors"
        })
        .await;
        let condition = rig.condition(alive);
        assert!(!["errors", "half_open"].contains(&condition), "{front:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_that_lacks_a_route_is_not_avoided_for_it() {
    const ROUTE: &str = "/v1/rerank";
    const REQUESTS: usize = 10;
    let rig = Rig::start(Front::Router, gateway_options()).await;
    let lacking = &rig.engines[0];
    let busy = &rig.engines[1];
    lacking.engine.answer(ROUTE, StatusCode::NOT_FOUND);
    busy.engine.answer(ROUTE, "{}");
    let text = "c".repeat(4800);
    rig.announce(busy, 1, &text).await;
    let never = with(prompt(&text), "answer", "never");
    let rerank = async {
        for _ in 0..REQUESTS {
            wait::until("only the long request is open", async || {
                busy.prompts().len() == 1 && rig.client.stats().open_reservations == 1
            })
            .await;
            rig.client.flush().await.unwrap();
            let reply = rig.post_beside_others(ROUTE, &[], &prompt("a")).await;
            assert_eq!(reply.status, 200);
        }
    };
    tokio::select! {
        reply = rig.post_beside_others(PATH, &[], &never) => panic!("{reply:?}"),
        () = rerank => {}
    }
    assert_eq!(lacking.engine.requests_to(ROUTE).len(), REQUESTS);
}

#[tokio::test(flavor = "multi_thread")]
async fn answer_that_is_not_streamed_has_no_deadline_while_its_engine_makes_steps() {
    let run = async |front| {
        let rig = Rig::start(front, gateway_options()).await;
        for worker in &rig.engines {
            let steps = AtomicU64::new(0);
            worker.engine.answer_with("/metrics", move |_| {
                let steps = steps.fetch_add(1, Ordering::Relaxed);
                std::future::ready(format!(
                    "vllm:num_requests_running 0\nvllm:generation_tokens_total {steps}\n"
                ))
            });
        }
        let never = with(prompt("a"), "answer", "never");
        let outlast = async {
            wait::until("an engine has the request", async || calls(&rig) == 1).await;
            let sent_by = Some(Instant::now());
            wait::until("the engines have worked since", async || {
                let engines = rig.fleet.all();
                engines
                    .iter()
                    .all(|engine| engine.state.progress.time() > sent_by)
            })
            .await;
            rig.budget.age(10 * IDLE_TIMEOUT);
            rig.budget.expire(Instant::now());
            assert!(rig.budget.accepted_bytes() > 0, "{front:?}");
        };
        tokio::select! {
            reply = rig.post_beside_others(PATH, &[], &never) => panic!("{reply:?}"),
            () = outlast => {}
        }
    };
    join_all(FRONTS.map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_that_does_not_generate_gets_no_completion() {
    let run = async |(front, path): (Front, &str)| {
        let rig = Rig::start(front, gateway_options()).await;
        for worker in &rig.engines {
            worker.engine.answer(path, r#"{"is_generation": false}"#);
            worker.fail_prompts(500, "");
        }
        rig.post_to("/v1/embeddings", &[], &prompt("a")).await;
        // A probe that was not served ends with this call.
        wait::until("a probe has ended", async || {
            let mut engines = rig.engines.iter();
            engines.any(|worker| !worker.engine.requests_to("/health").is_empty())
        })
        .await;
        for worker in &rig.engines {
            assert!(worker.engine.requests_to(PATH).is_empty(), "{front:?}");
        }
    };
    let paths = ["/model_info", "/get_model_info"];
    let cases = FRONTS.map(|front| paths.map(|path| (front, path)));
    join_all(cases.into_iter().flatten().map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_that_fails_probes_gets_a_trial_unless_its_core_is_dead() {
    let rig = Rig::start(Front::Router, gateway_options()).await;
    let dead = &rig.engines[0];
    let alive = &rig.engines[1];
    dead.engine
        .answer("/health", StatusCode::SERVICE_UNAVAILABLE);
    for worker in &rig.engines {
        worker.fail_prompts(500, "");
    }
    rig.post(KEY, &prompt("a")).await;
    wait::until("both engines have had several probes", async || {
        let probes = dead.prompts().into_iter().filter(is_probe);
        probes.count() >= 4 && rig.condition(alive) == "half_open"
    })
    .await;
    assert_eq!(rig.condition(dead), "errors");
}
