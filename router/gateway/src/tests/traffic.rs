//! A node counts each request once, as its client saw it, with every policy.

use kvindex_client::v1;
use kvindex_scheduler::Policy;
use kvindex_testkit::{http, wait};
use serde_json::json;
use tokio::net::TcpListener;

use super::rig::{ENGINE, FRONTS, Front, PATH, Rig, WRONG_KEY, gateway_options, prompt};
use crate::GatewayOptions;
use crate::status::admin_server;

const STREAM: &str = "data: {\"choices\":[{\"text\":\"a\"}]}\n\n\
    data: {\"usage\":{\"prompt_tokens\":8,\"completion_tokens\":1,\"prompt_tokens_details\":{\"cached_tokens\":6}}}\n\n\
    data: [DONE]\n\n";

fn serve_streams(rig: &Rig) {
    for worker in &rig.engines {
        let headers = [
            ("content-type", "text/event-stream".to_owned()),
            (ENGINE, worker.address.clone()),
        ];
        worker.engine.answer(PATH, (headers, STREAM));
    }
}

async fn post_streamed(rig: &Rig) {
    let request =
        json!({"model": "m", "prompt": "the same prompt, more than a block", "stream": true});
    assert_eq!(rig.post("Bearer key", &request).await.status, 200);
}

fn summary(series: Option<&v1::TrafficSeries>) -> v1::TrafficFigures {
    series.unwrap().summary.unwrap()
}

/// Waits until the node has counted this many requests.
async fn traffic_after(rig: &Rig, requests: u64) -> v1::TrafficResponse {
    wait::until("the node has counted the requests", async || {
        let traffic = rig.client.traffic(Default::default()).await.unwrap();
        wait::satisfies(traffic, |traffic| {
            summary(traffic.total.as_ref()).requests == requests
        })
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_policy_is_measured_alike() {
    for front in FRONTS {
        for policy in [Policy::Cost, Policy::RoundRobin] {
            let options = GatewayOptions {
                policy,
                ..gateway_options()
            };
            let rig = Rig::start(front, options).await;
            serve_streams(&rig);
            for _ in 0..6 {
                post_streamed(&rig).await;
            }
            let model = traffic_after(&rig, 6).await.models.remove(0);
            let figures = summary(model.series.as_ref());
            let measured = (figures.hit_rate, figures.ttft_requests, figures.error_rate);
            assert_eq!(measured, (Some(0.75), 6, Some(0.0)), "{front:?} {policy:?}");
            if policy == Policy::RoundRobin {
                let requests: Vec<_> = model.engines.iter().map(|engine| engine.requests).collect();
                assert_eq!(requests, [3, 3], "{front:?}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_count_also_if_no_engine_was_chosen() {
    for front in FRONTS {
        let rig = Rig::start(front, gateway_options()).await;
        rig.post("Bearer key", &prompt("a")).await;
        rig.post("Bearer key", &json!([])).await;
        rig.post(WRONG_KEY, &prompt("a")).await;
        for worker in &rig.engines {
            worker.fail_prompts(500, "broken");
        }
        rig.post("Bearer key", &prompt("a")).await;
        let traffic = traffic_after(&rig, 4).await;
        let total = summary(traffic.total.as_ref());
        assert_eq!((total.errors, total.invalid_requests), (3, 2), "{front:?}");
        assert_eq!((total.ttft_p50_ms, total.hit_rate), (None, None));
        assert_eq!(summary(traffic.models[0].series.as_ref()).requests, 3);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_request_is_no_error_and_other_routes_are_no_requests() {
    let options = GatewayOptions {
        policy: Policy::RoundRobin,
        ..gateway_options()
    };
    let rig = Rig::start(Front::Router, options).await;
    for path in ["/favicon.ico", "/v1/models", "/health"] {
        http::Request::get(format!("http://{}{path}", rig.address))
            .send()
            .await;
    }
    rig.engines[0].fail_prompts(500, "broken");
    for _ in 0..2 {
        assert_eq!(rig.post("Bearer key", &prompt("a")).await.status, 200);
    }
    assert!(!rig.engines[0].prompts().is_empty());
    let traffic = traffic_after(&rig, 2).await;
    assert_eq!(summary(traffic.total.as_ref()).errors, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_page_works_without_a_node_and_has_no_second_hit_rate() {
    for front in FRONTS {
        let mut rig = Rig::start(front, gateway_options()).await;
        let _port = rig.index.take().unwrap().stop().await;
        serve_streams(&rig);
        post_streamed(&rig).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let admin = admin_server(&rig.pipeline, axum::Router::new());
        tokio::spawn(admin.serve(listener, std::future::pending()));
        let page = wait::until("the page has the lost report", async || {
            let page = http::Request::get(&url).send().await.text();
            wait::satisfies(page, |page| page.contains("reported to no node: 1."))
        })
        .await;
        let (_, body) = page.split_once("<main>").unwrap();
        let positions =
            ["status page", "<h2>Engines", "<h2>Last picks"].map(|text| body.find(text));
        assert!(!body.contains('%'), "{body}");
        assert!(positions[0].is_some() && positions.is_sorted(), "{body}");
        assert!(!body.contains("0ns"), "{body}");
        // These engines have no metrics, so their queues are unknown.
        assert!(body.contains("<td>ready<td>0<td>-"), "{body}");
    }
}
