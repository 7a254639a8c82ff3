//! A complete setup in one process, for tests and demos: an index, simulated engines and a router.

use anyhow::{Context, bail, ensure};
use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, Method, Request, header};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use kvindex_client::v1::{self};
use kvindex_client::{Client, ClientConfig, PromptTokens};
use kvindex_net::HttpClient;
use kvindex_server::{App, RunningApp};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;

use crate::access::node_config;
use crate::engine::{Engine, EngineOptions};
use kvindex_gateway::{GatewayOptions, Router, RouterOptions};

/// Time limit for each operation of a test or demo, such as a registration. Long enough for a busy
/// machine.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// An engine of a [`Testbed`].
#[derive(Debug, Clone, Copy)]
pub struct EngineSpec {
    /// The worker id.
    pub id: &'static str,
    /// The P/D role; `None` for an engine that runs both prefill and decode.
    pub role: Option<&'static str>,
    /// The P/D group.
    pub group: Option<&'static str>,
}

impl EngineSpec {
    /// Describes an engine without a role.
    #[must_use]
    pub const fn new(id: &'static str) -> Self {
        Self {
            id,
            role: None,
            group: None,
        }
    }

    /// Describes the prefill engine of a group.
    #[must_use]
    pub const fn prefill(id: &'static str, group: &'static str) -> Self {
        Self {
            id,
            role: Some("prefill"),
            group: Some(group),
        }
    }

    /// Describes the decode engine of a group.
    #[must_use]
    pub const fn decode(id: &'static str, group: &'static str) -> Self {
        Self {
            id,
            role: Some("decode"),
            group: Some(group),
        }
    }
}

/// An index, engines and a router.
pub struct Testbed {
    index: Option<RunningApp>,
    /// A client of the index.
    pub client: Client,
    /// The router's client.
    pub router_client: Client,
    /// The engines with their worker ids, in the given order.
    pub engines: Vec<(&'static str, Engine)>,
    /// The router.
    pub router: Arc<Router>,
    /// The base URL for requests.
    pub url: String,
    model: String,
}

/// A response.
#[derive(Debug)]
pub struct Reply {
    /// HTTP status.
    pub status: u16,
    /// Response headers.
    pub headers: HeaderMap,
    /// The chunks of the body, each with its time since the request.
    pub chunks: Vec<(Duration, String)>,
}

impl Reply {
    /// Returns the whole body.
    #[must_use]
    pub fn text(&self) -> String {
        self.chunks
            .iter()
            .map(|(_, chunk)| chunk.as_str())
            .collect()
    }

    /// Returns a header's value; empty if it is missing.
    #[must_use]
    pub fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    }

    /// Parses a stream of server-sent events. The final `[DONE]` is not included.
    ///
    /// # Errors
    /// If the body is not such a stream or does not end with `[DONE]`.
    pub fn events(&self) -> anyhow::Result<Vec<Value>> {
        let text = self.text();
        let text = text
            .strip_suffix("data: [DONE]\n\n")
            .context("the stream does not end with [DONE]")?;
        let events = text.split_terminator("\n\n").map(|event| {
            let data = event
                .strip_prefix("data: ")
                .with_context(|| format!("invalid event: {event}"))?;
            Ok(serde_json::from_str(data)?)
        });
        events.collect()
    }
}

/// Returns the registration of a simulated engine.
#[must_use]
pub fn registration(id: &str, options: &EngineOptions, engine: &Engine) -> v1::RegisterRequest {
    v1::RegisterRequest {
        worker_id: id.into(),
        model: options.model.clone(),
        engine: v1::EngineKind::Vllm.into(),
        engine_version: Some("0.33.0".into()),
        address: Some(engine.address()),
        streams: engine.streams(),
        hidden_identity: v1::HiddenIdentity::Unused.into(),
        ..v1::RegisterRequest::default()
    }
}

/// Returns gateway options for tests and demos: a long timeout so that a busy machine does not
/// change the routing, matching of even tiny prompts, and explanation headers.
#[must_use]
pub fn gateway_options() -> GatewayOptions {
    GatewayOptions {
        tokenize_timeout: STEP_TIMEOUT,
        short_prompt_bytes: 0,
        explain_headers: true,
        ..GatewayOptions::default()
    }
}

impl Testbed {
    /// Starts everything, and waits until the index is connected to every engine and the router
    /// knows them.
    ///
    /// # Errors
    /// If a component does not start in time.
    pub async fn start(specs: &[EngineSpec], options: EngineOptions) -> anyhow::Result<Self> {
        Self::with_router(
            specs,
            options,
            RouterOptions {
                gateway: gateway_options(),
                ..RouterOptions::default()
            },
        )
        .await
    }

    /// Like [`Testbed::start`], with options for the router.
    ///
    /// # Errors
    /// If a component does not start in time.
    pub fn with_router(
        specs: &[EngineSpec],
        options: EngineOptions,
        router_options: RouterOptions,
    ) -> BoxFuture<'_, anyhow::Result<Self>> {
        Box::pin(async move {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let index = App::start(node_config(listener.local_addr()?), listener.into())
                .await
                .context("cannot start the index")?;
            // Long timeouts: a busy machine must not change the routing.
            let config = ClientConfig::new(format!("http://{}", index.local_addr()));
            let config = config
                .with_routing_timeout(STEP_TIMEOUT)
                .with_admin_timeout(STEP_TIMEOUT)
                .with_progress_timeout(STEP_TIMEOUT);
            let client = Client::connect(config.clone())?;
            let mut engines = Vec::new();
            for EngineSpec { id, role, group } in specs {
                let engine = Engine::start(options.clone()).await?;
                let worker = v1::RegisterRequest {
                    role: role.map(str::to_owned),
                    pd_group: group.map(str::to_owned),
                    ..registration(id, &options, &engine)
                };
                client
                    .register(worker)
                    .await
                    .with_context(|| format!("registering {id}"))?;
                engines.push((*id, engine));
            }
            let router_client = Client::connect(config)?;
            let router = Router::new(router_client.clone(), router_options);
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let url = format!("http://{}", listener.local_addr()?);
            tokio::spawn(Arc::clone(&router).serve(
                listener,
                None,
                Box::pin(std::future::pending()),
            ));
            let testbed = Self {
                index: Some(index),
                client,
                router_client,
                engines,
                router,
                url,
                model: options.model,
            };
            testbed.wait_connected(specs.len()).await?;
            Ok(testbed)
        })
    }

    /// Registers an external engine at `address`, without events.
    ///
    /// # Errors
    /// If the index rejects the registration, or the router does not list the engine in time.
    pub async fn add(&self, id: &str, address: &str) -> anyhow::Result<()> {
        let worker = v1::RegisterRequest {
            worker_id: id.into(),
            model: self.model.clone(),
            address: Some(address.into()),
            ..v1::RegisterRequest::default()
        };
        // Count first, because the router may learn of the engine before the call returns.
        let count = self.router.fleet().all().len() + 1;
        self.client
            .register(worker)
            .await
            .with_context(|| format!("registering {id}"))?;
        self.wait_connected(count).await
    }

    async fn wait_connected(&self, count: usize) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let node = self.index.as_ref().context("the index is stopped")?.node();
            // Wait only for the connection, not for the `Live` state: a new engine has sent no
            // events, so its stream is not live yet.
            let mut connecting = node.registered_workers();
            connecting.retain(|worker| !node.is_connected(&worker.definition));
            self.router.fleet().refresh().await?;
            if connecting.is_empty() && self.router.fleet().all().len() == count {
                return Ok(());
            }
            ensure!(
                began.elapsed() < STEP_TIMEOUT,
                "engines not connected to the index: {connecting:?}"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns a chat request with one user message.
    #[must_use]
    pub fn chat(&self, words: &str) -> Value {
        json!({
            "model": self.model,
            "messages": [{"role": "user", "content": words}],
            "stream": false,
            "stream_options": {"include_usage": true},
            "max_tokens": 8,
        })
    }

    /// Returns a [`Testbed::chat`] whose response is a stream of events.
    #[must_use]
    pub fn streamed_chat(&self, words: &str) -> Value {
        let mut chat = self.chat(words);
        chat["stream"] = true.into();
        chat
    }

    /// Sends a POST request to the router.
    ///
    /// # Errors
    /// If there is no response.
    pub async fn post(&self, path: &str, body: &Value) -> anyhow::Result<Reply> {
        self.post_with(path, &[], body).await
    }

    /// Like [`Testbed::post`], with headers.
    ///
    /// # Errors
    /// If there is no response.
    pub async fn post_with(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        body: &Value,
    ) -> anyhow::Result<Reply> {
        post(&format!("{}{path}", self.url), headers, body).await
    }

    /// Returns the URL of the index, or `None` if it was stopped.
    #[must_use]
    pub fn index_url(&self) -> Option<String> {
        self.index
            .as_ref()
            .map(|index| format!("http://{}", index.local_addr()))
    }

    /// Waits until the index reports at least `min_tokens` cached tokens of a prompt for a worker,
    /// and returns the number.
    ///
    /// # Errors
    /// If that does not happen in time.
    pub async fn wait_cached(
        &self,
        worker: &str,
        tokens: &[u32],
        min_tokens: u64,
    ) -> anyhow::Result<u64> {
        let began = Instant::now();
        while began.elapsed() < STEP_TIMEOUT {
            let prompt = PromptTokens::new(self.model.as_str(), tokens);
            let answer = self.client.match_prompt(&prompt).await;
            if let Some(row) = answer.worker(worker)
                && row.matched_tokens >= min_tokens
            {
                return Ok(row.matched_tokens);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        bail!("the index does not report {min_tokens} cached tokens for {worker}")
    }

    /// Returns the token ids of a chat's prompt, from an engine's `/tokenize`.
    ///
    /// # Errors
    /// If the engine does not answer.
    pub async fn tokens(&self, request: &Value) -> anyhow::Result<Vec<u32>> {
        let (_, engine) = self.engines.first().context("no engine")?;
        let url = format!("http://{}/tokenize", engine.address());
        let mut answer: Value = serde_json::from_str(&post(&url, &[], request).await?.text())?;
        Ok(serde_json::from_value(answer["tokens"].take())?)
    }

    /// Stops the index. Engines and router keep running.
    ///
    /// # Errors
    /// If the index does not stop cleanly.
    pub async fn stop_index(&mut self) -> anyhow::Result<()> {
        if let Some(index) = self.index.take() {
            index.shutdown().await?;
        }
        Ok(())
    }
}

/// Sends a POST request with a JSON body, and records the response's chunks as they arrive.
///
/// # Errors
/// If there is no response, or its body is incomplete.
pub async fn post(url: &str, headers: &[(&str, &str)], body: &Value) -> anyhow::Result<Reply> {
    let client = HttpClient::default();
    let mut request = Request::builder().method(Method::POST).uri(url);
    request = request.header(header::CONTENT_TYPE, "application/json");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let began = Instant::now();
    let answer = client
        .send(request.body(Bytes::from(body.to_string()))?)
        .await?;
    let (head, body) = answer.into_parts();
    let mut chunks = Vec::new();
    let mut stream = Body::new(body).into_data_stream();
    while let Some(chunk) = stream.next().await {
        chunks.push((began.elapsed(), String::from_utf8(chunk?.to_vec())?));
    }
    Ok(Reply {
        status: head.status.as_u16(),
        headers: head.headers,
        chunks,
    })
}
