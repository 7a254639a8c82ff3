//! A router's start and end: its readiness, and its saved list of engines.

use crate::ServeError;
use kvindex_client::{Client, ClientConfig, v1};
use kvindex_testkit::engine::ScriptedEngine;
use kvindex_testkit::http::Request;
use kvindex_testkit::wait;
use kvindex_testkit_node::{TestNode, config};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::rig::{Front, PATH, Rig, gateway_options, prompt, with};
use crate::{Fleet, Router, RouterOptions};

/// A router with an admin port, which a test can stop.
struct Replica {
    address: SocketAddr,
    admin: SocketAddr,
    fleet: Arc<Fleet>,
    /// Dropping it starts the shutdown.
    running: Option<oneshot::Sender<()>>,
    served: JoinHandle<Result<(), ServeError>>,
}

impl Replica {
    async fn start(client: &Client, options: RouterOptions) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let admin = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let router = Router::new(client.clone(), options);
        let (running, stopped) = oneshot::channel::<()>();
        let shutdown = async { stopped.await.unwrap_or_default() };
        Self {
            address: listener.local_addr().unwrap(),
            admin: admin.local_addr().unwrap(),
            fleet: Arc::clone(router.fleet()),
            running: Some(running),
            served: tokio::spawn(router.serve(listener, Some(admin), Box::pin(shutdown))),
        }
    }

    /// Waits until all readiness probes have a status. The router is alive in any case.
    async fn wait_for(&self, expected: u16) {
        for port in [self.address, self.admin] {
            for path in ["/health", "/ping", "/readyz"] {
                wait::until(format!("{path} answers {expected}"), async || {
                    wait::equal(status(port, path).await, expected)
                })
                .await;
            }
            assert_eq!(status(port, "/healthz").await, 200);
        }
    }

    async fn complete(&self) -> u16 {
        let request = Request::post(format!("http://{}{PATH}", self.address));
        request.json(&prompt("a")).send().await.status
    }

    async fn stop(mut self) {
        self.running = None;
        let served = wait::within_timeout("the router ends", self.served).await;
        served.unwrap().unwrap();
    }
}

async fn status(port: SocketAddr, path: &str) -> u16 {
    Request::get(format!("http://{port}{path}"))
        .send()
        .await
        .status
}

fn saving_to(path: &Path) -> RouterOptions {
    RouterOptions {
        engines_file: Some(path.into()),
        ..RouterOptions::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn router_is_ready_while_one_engine_can_serve() {
    let mut rig = Rig::start(Front::Router, gateway_options()).await;
    let router = Replica::start(&rig.client, RouterOptions::default()).await;
    router.wait_for(200).await;

    rig.engines[0].engine.stop_http();
    rig.engines[1].set_metrics(r#"vllm:engine_sleep_state{sleep_state="awake"} 0"#);
    router.wait_for(503).await;
    rig.engines[1].set_metrics("");
    router.wait_for(200).await;

    for worker in &rig.engines {
        rig.client.unregister(worker.address.clone()).await.unwrap();
    }
    router.wait_for(503).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_engine_of_any_model_makes_the_router_ready() {
    let mut rig = Rig::start(Front::Router, gateway_options()).await;
    let router = Replica::start(&rig.client, RouterOptions::default()).await;
    router.wait_for(200).await;
    for worker in &mut rig.engines {
        worker.engine.stop_http();
    }
    router.wait_for(503).await;

    let other = ScriptedEngine::without_routes();
    other.answer("/metrics", "");
    let worker = v1::RegisterRequest {
        worker_id: "other".into(),
        address: Some(other.address().to_string()),
        model: "b".into(),
        ..Default::default()
    };
    rig.client.register(worker).await.unwrap();
    router.wait_for(200).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_router_is_not_ready_but_serves_during_its_delay() {
    let rig = Rig::start(Front::Router, gateway_options()).await;
    let options = RouterOptions {
        drain_delay: 10 * wait::TIMEOUT,
        ..RouterOptions::default()
    };
    let mut router = Replica::start(&rig.client, options).await;
    router.wait_for(200).await;
    router.running = None;
    router.wait_for(503).await;
    assert_eq!(router.complete().await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_port_is_not_ready_while_the_last_response_ends() {
    let rig = Rig::start(Front::Router, gateway_options()).await;
    let mut router = Replica::start(&rig.client, RouterOptions::default()).await;
    router.wait_for(200).await;
    let request = Request::post(format!("http://{}{PATH}", router.address));
    let endless = with(prompt("a"), "answer", "endless");
    let response = request.json(&endless).open().await.unwrap();
    router.running = None;
    wait::until("the admin port says so", async || {
        wait::equal(status(router.admin, "/readyz").await, 503)
    })
    .await;
    drop(response);
    router.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn router_restarts_without_a_node_only_with_a_saved_list() {
    let mut rig = Rig::start(Front::Router, gateway_options()).await;
    let directory = kvindex_testkit::temp_dir();
    let path = directory.path().join("engines");
    let first = Replica::start(&rig.client, saving_to(&path)).await;
    wait::until("the list is saved", async || path.exists()).await;
    let url = rig.index.as_ref().unwrap().url();
    let port = rig.index.take().unwrap().stop().await;
    first.stop().await;

    let client = Client::connect(ClientConfig::new(url).with_admin_timeout(wait::TIMEOUT)).unwrap();
    let damaged = directory.path().join("damaged");
    std::fs::write(&damaged, &std::fs::read(&path).unwrap()[..40]).unwrap();
    let missing = directory.path().join("no/directory");
    for options in [
        RouterOptions::default(),
        saving_to(&damaged),
        saving_to(&missing),
    ] {
        let router = Replica::start(&client, options).await;
        router.wait_for(503).await;
        assert_eq!(router.complete().await, 503);
    }
    let restarted = Replica::start(&client, saving_to(&path)).await;
    assert_eq!(restarted.complete().await, 200);
    restarted.wait_for(200).await;

    // As in a router that kept running, a node that returns without its data removes no engine.
    let _empty = TestNode::start_on(&port, config(|_| ())).await.unwrap();
    wait::until("the router reaches the new node", async || {
        restarted.fleet.refresh().await
    })
    .await;
    assert_eq!(restarted.fleet.all().len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_list_replaces_the_saved_one() {
    let rig = Rig::start(Front::Router, gateway_options()).await;
    let directory = kvindex_testkit::temp_dir();
    let path = directory.path().join("engines");
    let first = Replica::start(&rig.client, saving_to(&path)).await;
    wait::until("the list is saved", async || path.exists()).await;
    first.stop().await;
    let saved = std::fs::read(&path).unwrap();

    let removed = rig.engines[0].address.clone();
    rig.client.unregister(removed).await.unwrap();
    let restarted = Replica::start(&rig.client, saving_to(&path)).await;
    wait::until("the file is replaced", async || {
        std::fs::read(&path).unwrap() != saved
    })
    .await;
    assert_eq!(restarted.fleet.all().len(), 1);
}
