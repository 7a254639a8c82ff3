//! A picker or a router with a real index, and engines that do what a request tells them.

use kvindex_client::{Client, ClientConfig, v1};
use kvindex_testkit::wait;
use kvindex_testkit_node::TestNode;
use serde_json::{Value, json};
use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpListener;

use super::ext_proc::GatewayConnection;
use super::worker::Worker;
use crate::budget::Budget;
use crate::picker::{Picker, PickerOptions};
use crate::pipeline::Pipeline;
use crate::{Fleet, GatewayOptions, Router, RouterOptions};
use kvindex_testkit::http::{Request, Response};

pub(super) const PATH: &str = "/v1/completions";
/// The engines refuse this credential, and accept all others.
pub(super) const WRONG_KEY: &str = "Bearer wrong";
/// Response header with the address of the engine.
pub(super) const ENGINE: &str = "x-engine";

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Front {
    Picker,
    Router,
}

pub(super) const FRONTS: [Front; 2] = [Front::Picker, Front::Router];

pub(super) struct Rig {
    pub(super) front: Front,
    pub(super) address: SocketAddr,
    pub(super) budget: Arc<Budget>,
    pub(super) fleet: Arc<Fleet>,
    pub(super) pipeline: Arc<Pipeline>,
    pub(super) index: Option<TestNode>,
    pub(super) client: Client,
    pub(super) engines: Vec<Worker>,
}

impl Rig {
    pub(super) async fn without_engines(front: Front, options: GatewayOptions) -> Self {
        let index = TestNode::start().await;
        let config = ClientConfig::new(index.url())
            .with_routing_timeout(wait::TIMEOUT)
            .with_admin_timeout(wait::TIMEOUT)
            .with_progress_timeout(wait::TIMEOUT);
        let client = Client::connect(config).unwrap();
        let StartedFront {
            address,
            budget,
            fleet,
            pipeline,
        } = start_front(front, &client, options).await;
        Self {
            front,
            address,
            budget,
            fleet,
            pipeline,
            index: Some(index),
            client,
            engines: Vec::new(),
        }
    }

    /// Starts a front with two engines, whose ids are their addresses.
    pub(super) async fn start(front: Front, options: GatewayOptions) -> Self {
        let mut rig = Self::without_engines(front, options).await;
        rig.engines = vec![Worker::start(), Worker::start()];
        for engine in &rig.engines {
            rig.register(engine).await;
            rig.announce(engine, 0, &"-".repeat(16)).await;
        }
        wait::until("the front has the engines", async || {
            rig.fleet.all().len() == 2
        })
        .await;
        rig
    }

    /// Replaces the front with a new one, which remembers nothing: another replica.
    pub(super) async fn use_new_front(&mut self) {
        let started = start_front(self.front, &self.client, gateway_options()).await;
        self.address = started.address;
        self.budget = started.budget;
        self.fleet = started.fleet;
        self.pipeline = started.pipeline;
        wait::until("the front has the engines", async || {
            self.fleet.all().len() == 2
        })
        .await;
    }

    pub(super) async fn register(&self, engine: &Worker) {
        let worker_id = engine.address.clone();
        let address = Some(engine.address.clone());
        let worker = v1::RegisterRequest {
            worker_id,
            address,
            model: "m".into(),
            ..Default::default()
        };
        self.client.register(worker).await.unwrap();
    }

    /// Tells the index that an engine has cached a text of whole blocks, without a salt.
    pub(super) async fn announce(&self, engine: &Worker, seq: u64, text: &str) {
        let event = v1::PublishEvent {
            r#type: v1::EventType::Stored.into(),
            block_hashes: (0..text.len() as u64 / 16)
                .map(|block| 1000 * seq + block + 1)
                .collect(),
            token_ids: text.bytes().map(u32::from).collect(),
            block_size: 16,
            ..Default::default()
        };
        let worker_id = engine.address.clone();
        let events = vec![event];
        let batch = v1::PublishRequest {
            worker_id,
            generation: 1,
            seq,
            events,
            ..Default::default()
        };
        self.client.publish(batch).await.unwrap();
    }

    /// Sends a request with a credential, and asks for the explanation.
    pub(super) async fn post(&self, key: &str, body: &Value) -> Response {
        self.post_to(PATH, &[("authorization", key)], body).await
    }

    /// Like [`Rig::post`], with any path and headers. A front reports the end of a request in the
    /// background. This waits until the node knows it, so that the next choice does not race with
    /// the report.
    pub(super) async fn post_to(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        body: &Value,
    ) -> Response {
        let reply = self.post_beside_others(path, headers, body).await;
        if self.index.is_some() {
            // The front may end the request after its client has the response.
            wait::until("the front ends the request", async || {
                self.client.stats().open_reservations == 0
            })
            .await;
            self.client.flush().await.unwrap();
        }
        reply
    }

    /// Like [`Rig::post_to`], for a test that keeps other requests open.
    pub(super) async fn post_beside_others(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        body: &Value,
    ) -> Response {
        let headers = [headers, &[("x-kvindex-explain", "1")]].concat();
        match self.front {
            Front::Picker => {
                GatewayConnection::open(self.address)
                    .await
                    .post(path, &headers, body)
                    .await
            }
            Front::Router => {
                post_json(&format!("http://{}{path}", self.address), &headers, body).await
            }
        }
    }

    /// Returns the condition of an engine, as the front sees it.
    pub(super) fn condition(&self, engine: &Worker) -> &'static str {
        let known = self
            .fleet
            .all()
            .into_iter()
            .find(|known| known.address.authority == engine.address);
        known.unwrap().condition_name()
    }

    /// Returns the number of requests that count as load.
    pub(super) fn load(&self) -> u64 {
        self.fleet
            .all()
            .iter()
            .map(|engine| engine.state.own_requests())
            .sum()
    }

    pub(super) fn tokenize_calls(&self) -> usize {
        self.engines
            .iter()
            .map(|worker| worker.engine.requests_to("/tokenize").len())
            .sum()
    }
}

struct StartedFront {
    address: SocketAddr,
    budget: Arc<Budget>,
    fleet: Arc<Fleet>,
    pipeline: Arc<Pipeline>,
}

async fn start_front(front: Front, client: &Client, gateway: GatewayOptions) -> StartedFront {
    let listener = bind().await;
    let address = listener.local_addr().unwrap();
    let pipeline = if front == Front::Picker {
        let picker = Picker::new(
            client.clone(),
            PickerOptions {
                gateway,
                fallbacks: 1,
                ..Default::default()
            },
        );
        tokio::spawn(Arc::clone(&picker).serve(listener, bind().await, Box::pin(pending())));
        Arc::clone(&picker.pipeline)
    } else {
        let router = Router::new(
            client.clone(),
            RouterOptions {
                gateway,
                ..Default::default()
            },
        );
        tokio::spawn(Arc::clone(&router).serve(listener, None, Box::pin(pending())));
        Arc::clone(&router.pipeline)
    };
    StartedFront {
        address,
        budget: Arc::clone(&pipeline.budget),
        fleet: Arc::clone(&pipeline.fleet),
        pipeline,
    }
}

/// Returns options with which a busy machine does not change the routing, even tiny prompts are
/// matched, and responses explain the choice.
pub(super) fn gateway_options() -> GatewayOptions {
    GatewayOptions {
        tokenize_timeout: wait::TIMEOUT,
        short_prompt_bytes: 0,
        explain_headers: true,
        ..GatewayOptions::default()
    }
}

/// Like [`gateway_options`], with the default size below which a prompt is short.
pub(super) fn options_with_short_prompts() -> GatewayOptions {
    GatewayOptions {
        short_prompt_bytes: GatewayOptions::default().short_prompt_bytes,
        ..gateway_options()
    }
}

/// Returns a request for a text.
pub(super) fn prompt(text: &str) -> Value {
    json!({"model": "m", "prompt": text})
}

/// Returns `request` with one more field.
pub(super) fn with(mut request: Value, name: &str, value: &str) -> Value {
    request[name] = value.into();
    request
}

/// Waits until all threads of the runtime are parked. A task that spins prevents that.
pub(super) fn wait_until_idle() {
    let runtime = tokio::runtime::Handle::current().metrics();
    let is_parked = |worker| runtime.worker_park_unpark_count(worker) % 2 == 1;
    // Not tokio's timer, which would wake a thread.
    wait::until_blocking("the runtime is idle", || {
        (0..runtime.num_workers()).all(is_parked)
    });
}

async fn bind() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.unwrap()
}

/// Sends a POST request with a JSON body, and reads the whole response.
pub(super) async fn post_json(url: &str, headers: &[(&str, &str)], body: &Value) -> Response {
    let mut request = Request::post(url).json(body);
    for (name, value) in headers {
        request = request.header(name, value);
    }
    request.send().await
}
