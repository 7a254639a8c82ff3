//! Calls an engine to render a request, that is, to apply the chat template and tokenize.
//!
//! vLLM with `--enable-scale-out`, and `vllm launch render`, render every API at its path followed
//! by `/render`. Other engines offer `/tokenize`, which supports only chats and texts, and returns
//! no media hashes. Sources: vLLM's `entrypoints/serve/tokenize` and `entrypoints/scale_out`, and
//! SGLang's `serving_tokenize.py`.

use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use kvindex_core::EngineKind;
use quick_cache::sync::Cache;
use serde::Deserialize;
use std::time::{Duration, Instant};

use super::vllm_chat;
use crate::client::answers::{exceeded_context_length, is_missing_route};
use crate::client::{EngineAddress, EngineCall, EngineClient, EngineError};
use crate::large_work;
use crate::probing::reader::{AskedEngine, EngineReader, on_reader_thread};
use crate::requests::api::Api;
use crate::requests::media::{MediaError, MediaRequest, RenderedMedia};
use crate::requests::prompt::{IdSource, PromptError, PromptRequest, pack, unless_truncated};
use crate::requests::token_lists;

/// Maximum size of a response: four million token ids.
const MAX_RESPONSE_BYTES: usize = 32 << 20;
/// Time after which a missing route is tried again: the engine may have restarted with other flags.
const MISSING_ROUTE_TIME: Duration = Duration::from_secs(60);
/// Cooldown before media are sent again to an engine that returned the media's tensors instead of
/// only their hashes. Each attempt costs the engine a response of many megabytes.
const TENSOR_SENDER_TIME: Duration = Duration::from_secs(600);
/// Capacity of each of the caches `missing_routes` and `tensor_senders`.
const MAX_MISSING_ROUTES: usize = 16_384;

/// Gets the token ids of requests from engines, and learns which routes each engine has.
#[derive(Debug)]
pub struct Renderer {
    client: EngineClient,
    /// When an engine last answered that it has no render route for an API.
    missing_routes: Cache<(EngineAddress, Api), Instant>,
    /// When each engine last returned tensors for a request with media.
    tensor_senders: Cache<EngineAddress, Instant>,
}

/// The engine that renders, and how its responses are read.
#[derive(Clone, Copy)]
enum RenderTarget<'a> {
    /// Responses are read in the caller's task.
    Trusted(&'a EngineAddress),
    /// Responses are read on the `EngineReader`'s own thread, and charged to the CPU budget for
    /// that engine.
    Metered(&'a EngineReader, &'a AskedEngine),
}

impl RenderTarget<'_> {
    fn address(&self) -> &EngineAddress {
        match self {
            Self::Trusted(address) => address,
            Self::Metered(_, engine) => &engine.address,
        }
    }
}

impl Renderer {
    /// Creates a renderer that calls engines with `client`.
    #[must_use]
    pub fn new(client: EngineClient) -> Self {
        Self {
            client,
            missing_routes: Cache::new(MAX_MISSING_ROUTES),
            tensor_senders: Cache::new(MAX_MISSING_ROUTES),
        }
    }

    /// Returns the prompt's token ids as little-endian words. Calls `engine` with `headers`, unless
    /// the request has the ids. An engine needs about 3 µs for a token, and this function has no
    /// time limit.
    ///
    /// # Errors
    /// If the request cannot be rendered, or the engine fails. Only [`PromptError::Failed`] is
    /// worth retrying on another engine. No error contains text of the response, because the
    /// address may belong to another service.
    pub async fn token_ids(
        &self,
        request: &PromptRequest,
        engine: &EngineAddress,
        headers: &HeaderMap,
    ) -> Result<Bytes, PromptError> {
        self.render(request, RenderTarget::Trusted(engine), headers)
            .await
    }

    /// Like [`Self::token_ids`], for an engine that a tenant may control: `reader` calls the
    /// engine, and counts its responses against a CPU budget.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::token_ids`].
    pub async fn metered_token_ids(
        &self,
        request: &PromptRequest,
        reader: &EngineReader,
        engine: &AskedEngine,
    ) -> Result<Bytes, PromptError> {
        self.render(
            request,
            RenderTarget::Metered(reader, engine),
            &engine.headers,
        )
        .await
    }

    /// Returns the token ids and the items of a request with media. An engine may need half a
    /// second for an image, and this function has no time limit.
    ///
    /// # Errors
    /// If the engine fails, or does not return the hashes. No error contains text of the response.
    pub async fn media(
        &self,
        request: &MediaRequest,
        engine: &EngineAddress,
        headers: &HeaderMap,
    ) -> Result<RenderedMedia, MediaError> {
        self.render_media(request, RenderTarget::Trusted(engine), headers)
            .await
    }

    /// Like [`Self::media`], for an engine that a tenant may control: `reader` calls the engine,
    /// and counts its responses against a CPU budget.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::media`].
    pub async fn metered_media(
        &self,
        request: &MediaRequest,
        reader: &EngineReader,
        engine: &AskedEngine,
    ) -> Result<RenderedMedia, MediaError> {
        let target = RenderTarget::Metered(reader, engine);
        self.render_media(request, target, &engine.headers).await
    }

    /// Returns false if the engine has recently shown that it cannot render the media of this API.
    #[must_use]
    pub fn may_render_media(&self, engine: &EngineAddress, api: Api) -> bool {
        self.check_media(engine, api).is_ok()
    }

    fn check_media(&self, engine: &EngineAddress, api: Api) -> Result<(), MediaError> {
        if self.is_known_missing(engine, api) {
            return Err(PromptError::NoRenderRoute.into());
        }
        let sent = self.tensor_senders.get(engine);
        if sent.is_some_and(|at| at.elapsed() < TENSOR_SENDER_TIME) {
            return Err(MediaError::SendsTensors);
        }
        Ok(())
    }

    fn is_known_missing(&self, engine: &EngineAddress, api: Api) -> bool {
        let missed = self.missing_routes.get(&(engine.clone(), api));
        missed.is_some_and(|at| at.elapsed() < MISSING_ROUTE_TIME)
    }

    fn record_missing(&self, engine: &EngineAddress, api: Api) {
        self.missing_routes
            .insert((engine.clone(), api), Instant::now());
    }

    async fn render_media(
        &self,
        request: &MediaRequest,
        engine: RenderTarget<'_>,
        headers: &HeaderMap,
    ) -> Result<RenderedMedia, MediaError> {
        let address = engine.address();
        self.check_media(address, request.api)?;
        let call = EngineCall::post(render_path(request.api), request.body.clone())
            .with_headers(headers.clone());
        let max_bytes = request.max_response_bytes;
        let mut result = self.call_with_media(engine, call.clone(), max_bytes).await;
        let has_failed = matches!(result, Err(MediaError::Render(PromptError::Failed(_))));
        if has_failed && self.lacks_route(engine, call).await {
            result = Err(PromptError::NoRenderRoute.into());
        }
        match &result {
            Err(MediaError::Render(PromptError::NoRenderRoute)) => {
                self.record_missing(address, request.api);
            }
            Err(MediaError::SendsTensors) => {
                self.tensor_senders.insert(address.clone(), Instant::now());
            }
            _ => {}
        }
        result
    }

    async fn call_with_media(
        &self,
        engine: RenderTarget<'_>,
        call: EngineCall,
        max_bytes: usize,
    ) -> Result<RenderedMedia, MediaError> {
        match engine {
            RenderTarget::Trusted(address) => {
                parse_media_response(self.client.fetch(address, call, max_bytes).await).await
            }
            RenderTarget::Metered(reader, engine) => {
                let calls = reader.calls_to(engine.clone());
                let read = async move {
                    parse_media_response(calls.json_up_to(call, max_bytes).await).await
                };
                on_reader_thread(read).await
            }
        }
    }

    async fn render(
        &self,
        request: &PromptRequest,
        engine: RenderTarget<'_>,
        headers: &HeaderMap,
    ) -> Result<Bytes, PromptError> {
        let body = match &request.source {
            IdSource::Missing(error) => return Err(error.clone()),
            IdSource::Given(ids) => return unless_truncated(ids.clone(), request),
            IdSource::Render(body) => body.to_bytes(),
        };
        let call =
            |path: String, body: Bytes| EngineCall::post(path, body).with_headers(headers.clone());
        let has_tokenize = !matches!(request.api, Api::Responses | Api::Messages);
        let is_missing = self.is_known_missing(engine.address(), request.api);
        if !is_missing && request.api != Api::SglangGenerate {
            match self
                .call_render_route(engine, call(render_path(request.api), body.clone()))
                .await
            {
                Err(PromptError::NoRenderRoute) => {
                    self.record_missing(engine.address(), request.api);
                }
                // Fall back to `/tokenize`, because a proxy in front of the engine may reject
                // routes that it does not know.
                Err(PromptError::Rejected(403 | 404)) if has_tokenize => {}
                result => return result,
            }
        }
        if !has_tokenize {
            return Err(PromptError::NoRenderRoute);
        }
        let body = if request.api == Api::Chat && request.kind == EngineKind::Vllm {
            large_work::run(body.len(), || vllm_chat::tokenize_body(&body)).await
        } else {
            body
        };
        let ids = self.call(engine, call("/tokenize".into(), body)).await?;
        unless_truncated(ids, request)
    }

    async fn call_render_route(
        &self,
        engine: RenderTarget<'_>,
        call: EngineCall,
    ) -> Result<Bytes, PromptError> {
        let result = self.call(engine, call.clone()).await;
        let has_failed = matches!(result, Err(PromptError::Failed(_)));
        if has_failed && self.lacks_route(engine, call).await {
            return Err(PromptError::NoRenderRoute);
        }
        result
    }

    /// Repeats a `failed` call with the body `{}`, and returns true if the route is missing. With a
    /// long body, a missing route can look like a network failure, because the server may close the
    /// connection before it has read the body.
    async fn lacks_route(&self, engine: RenderTarget<'_>, failed: EngineCall) -> bool {
        let empty = EngineCall {
            body: "{}".into(),
            ..failed
        };
        self.call(engine, empty).await == Err(PromptError::NoRenderRoute)
    }

    async fn call(&self, engine: RenderTarget<'_>, call: EngineCall) -> Result<Bytes, PromptError> {
        match engine {
            RenderTarget::Trusted(address) => {
                parse_ids_response(self.client.fetch(address, call, MAX_RESPONSE_BYTES).await).await
            }
            RenderTarget::Metered(reader, engine) => {
                let calls = reader.calls_to(engine.clone());
                let read = async move {
                    parse_ids_response(calls.json_up_to(call, MAX_RESPONSE_BYTES).await).await
                };
                on_reader_thread(read).await
            }
        }
    }
}

fn render_path(api: Api) -> String {
    format!("{}/render", api.path())
}

async fn parse_ids_response(
    response: Result<(StatusCode, Bytes), EngineError>,
) -> Result<Bytes, PromptError> {
    let body = successful_body(response)?;
    let ids = large_work::run(body.len(), || read_ids(&body)).await;
    ids.ok_or_else(|| PromptError::Failed("the response has no token ids".into()))
}

async fn parse_media_response(
    response: Result<(StatusCode, Bytes), EngineError>,
) -> Result<RenderedMedia, MediaError> {
    if matches!(response, Err(EngineError::TooLarge(_))) {
        return Err(MediaError::SendsTensors);
    }
    let body = successful_body(response)?;
    let rendered = large_work::run(body.len(), || RenderedMedia::parse(&body)).await;
    rendered.ok_or(MediaError::NoHashes)
}

fn successful_body(
    response: Result<(StatusCode, Bytes), EngineError>,
) -> Result<Bytes, PromptError> {
    let (status, body) = response.map_err(|error| PromptError::Failed(error.to_string()))?;
    if status.is_success() {
        Ok(body)
    } else if is_missing_route(status, &body) {
        Err(PromptError::NoRenderRoute)
    } else if let Some(limit) = exceeded_context_length(status, &body) {
        Err(PromptError::TooLong(limit))
    } else if status.is_server_error() {
        Err(PromptError::Failed(format!("status {}", status.as_u16())))
    } else {
        Err(PromptError::Rejected(status.as_u16()))
    }
}

fn read_ids(response: &[u8]) -> Option<Bytes> {
    #[derive(Deserialize)]
    struct Rendered {
        #[serde(alias = "tokens")]
        token_ids: Vec<u32>,
    }
    // The response for completions has an item for each prompt.
    let parse = |json: &[u8]| {
        if json.trim_ascii_start().starts_with(b"[") {
            serde_json::from_slice::<Vec<Rendered>>(json)
        } else {
            serde_json::from_slice(json).map(|prompt| vec![prompt])
        }
    };
    let prompts = token_lists::parse_message(response, parse, |prompts| {
        prompts
            .iter_mut()
            .map(|prompt| &mut prompt.token_ids)
            .collect()
    });
    Some(pack(&prompts.ok()?.first()?.token_ids))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RequestBody;
    use kvindex_testkit::engine::{OTHER_PATHS, ScriptedEngine};

    /// Starts an engine that answers `/tokenize`.
    fn start_engine() -> (ScriptedEngine, EngineAddress) {
        let server = ScriptedEngine::without_routes();
        server.answer("/tokenize", r#"{"tokens": [1, 2]}"#);
        let address = EngineAddress::parse(&server.address().to_string()).unwrap();
        (server, address)
    }

    async fn render(
        renderer: &Renderer,
        engine: &EngineAddress,
        body: &'static str,
    ) -> Result<Bytes, PromptError> {
        let body = RequestBody::parse(&body.into()).unwrap();
        let request =
            PromptRequest::read(Api::from_body(&body).unwrap(), &body, EngineKind::Vllm).unwrap();
        renderer
            .token_ids(&request, engine, &HeaderMap::new())
            .await
    }

    #[tokio::test]
    async fn metered_answer_is_charged() {
        let (server, address) = start_engine();
        server.answer("/v1/completions/render", r#"{"token_ids": [3]}"#);
        // Read the meter on a paused clock.
        let clock = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        let meter = {
            let _entered = clock.enter();
            std::sync::Arc::default()
        };
        let engine = AskedEngine {
            address,
            headers: HeaderMap::new(),
            owner: kvindex_net::NameOwner::Process,
            meter,
        };
        let body = RequestBody::parse(&r#"{"prompt": "a"}"#.into()).unwrap();
        let request = PromptRequest::read(Api::Completions, &body, EngineKind::Vllm).unwrap();
        let renderer = Renderer::new(EngineClient::default());
        let reader = EngineReader::default();
        let ids = renderer.metered_token_ids(&request, &reader, &engine).await;
        let is_settled = {
            let _entered = clock.enter();
            engine.meter.is_settled()
        };
        clock.shutdown_background();
        assert_eq!(ids, Ok(pack(&[3])));
        assert!(!is_settled);
    }

    #[tokio::test]
    async fn missing_render_route_is_tried_once() {
        let (server, engine) = start_engine();
        let disabled = r#"{"error": {"message": "Restart with --enable-scale-out"}}"#;
        server.answer("/v1/completions/render", (StatusCode::FORBIDDEN, disabled));
        server.answer(
            OTHER_PATHS,
            (StatusCode::NOT_FOUND, r#"{"detail": "Not Found"}"#),
        );
        let renderer = Renderer::new(EngineClient::default());
        for _ in 0..2 {
            assert_eq!(
                render(&renderer, &engine, r#"{"prompt": "a"}"#).await,
                Ok(pack(&[1, 2]))
            );
            assert_eq!(
                render(&renderer, &engine, r#"{"input": "a"}"#).await,
                Err(PromptError::NoRenderRoute)
            );
        }
        let requests = server.requests();
        assert_eq!(
            requests
                .iter()
                .map(|request| request.path())
                .collect::<Vec<_>>(),
            [
                "/v1/completions/render",
                "/tokenize",
                "/v1/responses/render",
                "/tokenize"
            ]
        );
        let truncated = r#"{"prompt": "a", "truncate_prompt_tokens": 1}"#;
        assert_eq!(
            render(&renderer, &engine, truncated).await,
            Err(PromptError::Truncated)
        );
    }

    #[tokio::test]
    async fn only_the_tokenize_route_of_vllm_gets_reasoning_renamed() {
        let chat = r#"{"messages":[{"reasoning_content":"a"}]}"#;
        let renamed = r#"{"messages":[{"reasoning":"a"}]}"#;
        for (kind, expected) in [(EngineKind::Vllm, renamed), (EngineKind::Sglang, chat)] {
            let (server, engine) = start_engine();
            server.answer(
                OTHER_PATHS,
                (StatusCode::NOT_FOUND, r#"{"detail": "Not Found"}"#),
            );
            let body = RequestBody::parse(&chat.into()).unwrap();
            let request = PromptRequest::read(Api::Chat, &body, kind).unwrap();
            let renderer = Renderer::new(EngineClient::default());
            let headers = HeaderMap::new();
            let ids = renderer.token_ids(&request, &engine, &headers).await;
            assert_eq!(ids, Ok(pack(&[1, 2])));
            let rendered = server.requests_to("/v1/chat/completions/render");
            assert_eq!(rendered[0].text(), chat);
            assert_eq!(server.requests_to("/tokenize")[0].text(), expected);
        }
    }

    #[tokio::test]
    async fn missing_route_is_found_although_the_server_reads_no_body() {
        // Use a bare server, which responds without reading the request body. A `ScriptedEngine`
        // always reads the body.
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let engine = EngineAddress::parse(&listener.local_addr().unwrap().to_string()).unwrap();
        tokio::spawn(axum::serve(listener, axum::Router::new()).into_future());
        let body = format!(r#"{{"input": "{}"}}"#, "a".repeat(4 << 20)).leak();
        for _ in 0..5 {
            let result = render(&Renderer::new(EngineClient::default()), &engine, body).await;
            assert_eq!(result, Err(PromptError::NoRenderRoute));
        }
    }

    #[tokio::test]
    async fn unknown_model_does_not_hide_the_render_route() {
        let (server, engine) = start_engine();
        server.answer_with("/v1/completions/render", |request| async move {
            if request.text().contains("other") {
                (StatusCode::NOT_FOUND, r#"{"error": {}}"#)
            } else {
                (StatusCode::OK, r#"[{"token_ids": [3]}]"#)
            }
        });
        let renderer = Renderer::new(EngineClient::default());
        let other = r#"{"model": "other", "prompt": "a"}"#;
        assert_eq!(
            render(&renderer, &engine, other).await,
            Ok(pack(&[1, 2])),
            "/tokenize decides"
        );
        assert_eq!(
            render(&renderer, &engine, r#"{"prompt": "a"}"#).await,
            Ok(pack(&[3]))
        );
    }
}
