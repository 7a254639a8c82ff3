//! The fronts follow the rules for retries, probes and hangs. `kvindex-resilience` tests the rules themselves.

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use kvindex_testkit::engine::{Body, Request};
use kvindex_testkit::wait;
use std::convert::Infallible;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::rig::{FRONTS, Front, PATH, Rig, gateway_options, prompt};
use super::worker::Worker;
use crate::{GatewayOptions, ProbeKey};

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

#[tokio::test(flavor = "multi_thread")]
async fn probe_has_the_key_of_the_operator_and_never_that_of_a_client() {
    let run = async |(front, (key, expected)): (Front, (&str, &str))| {
        let options = GatewayOptions {
            probe_key: ProbeKey::parse(key).unwrap_or_default(),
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

/// It takes about 35 s, which is the time that a begun answer is kept.
#[tokio::test(flavor = "multi_thread")]
async fn stream_of_an_engine_that_hangs_ends_with_an_error_event() {
    let rig = Rig::start(Front::Router, gateway_options()).await;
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
