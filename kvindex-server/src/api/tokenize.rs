//! The call `Tokenize`, for the command line and the status page: converts a request to the prompt for a query, in the
//! same steps as the picker.

use axum::http::HeaderMap;
use bytes::Bytes;
use kvindex_core::WorkerId;
use kvindex_core::query::Tokens;
use kvindex_engines::{
    Api as EngineApi, EngineAddress, EngineModel, MAX_RENDERED_BYTES, ModelSelection,
    PartialPrompt, PromptError, PromptRequest, RequestBody, select_model,
};
use kvindex_proto::v1;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;
use strum::VariantArray;

use super::Api;
use super::error::{ApiError, ApiErrorKind};
use crate::access::{Caller, Resource, Right};

/// Time limit for one engine, and number of engines tried. Both attempts fit into a client's default timeout, unless
/// the prompt is long.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_ATTEMPTS: usize = 2;
/// Further time for each byte. An idle engine needs less than half of it.
const MICROS_PER_BYTE: u64 = 2;
/// Number of models that an error lists.
const MAX_LISTED_MODELS: usize = 10;

/// The error if there is no engine to ask.
const NO_ADDRESS: &str = "no worker of this model has an HTTP address";

/// Fields that an engine must not get with the node's API key, each with the reason.
const REFUSED_FIELDS: [(&str, &str); 3] = [
    (
        "chat_template",
        "the engine would run it with the node's API key",
    ),
    ("prompt_embeds", "embeddings have no token ids"),
    (
        "previous_response_id",
        "the earlier turns must be part of the input",
    ),
];

/// A worker that may render a request.
struct RenderingEngine {
    worker: WorkerId,
    model: EngineModel,
    by_tenant: bool,
    /// Its address, and the headers for calls to it.
    target: Option<(EngineAddress, HeaderMap)>,
}

impl Api {
    pub(super) async fn tokenize(
        &self,
        caller: &Caller,
        request: &v1::TokenizeRequest,
    ) -> Result<v1::TokenizeResponse, ApiError> {
        let tenant = caller.tenant(Right::Read, &request.tenant)?;
        self.take(caller, Resource::TokenizeCalls, 1)?;
        caller.budget().continue_long().await;
        let mebibytes = (request.text.len() + request.request.len()).min(MAX_RENDERED_BYTES) >> 20;
        self.charge_tenant(caller, tenant, 1 + mebibytes)?;

        let (api, mut body) = read_body(request)?;
        let name = body.model();
        let ModelSelection {
            mut engines,
            model,
            adapter,
            ..
        } = self.select_engines(tenant, name.as_deref())?;
        let is_of_model = |engine: &RenderingEngine| engine.model.indexed == model;
        if name.is_none() || name == model {
            // Another model that also has this name may have another tokenizer.
            engines.retain(is_of_model);
        }
        if let Some(name) = &name
            && model.is_some()
            && !engines.iter().all(is_of_model)
        {
            let message =
                format!("{name:?} belongs to several models of the index; name one of them");
            return Err(ApiError::invalid("model", message));
        }
        let (Some(model), Some(first)) = (model, engines.first()) else {
            return Err(self.model_error(tenant, name.as_deref()));
        };
        // A malformed name stays, and is refused below.
        if adapter.is_none() && (name.is_some() || body.raw("model").is_none()) {
            body.set(
                "model",
                json!(served_name(&first.model, name.as_deref().unwrap_or(&model))).to_string(),
            );
        }
        let prompt = PromptRequest::read(api, &body, first.model.kind)
            .map_err(|error| invalid_prompt(&error))?;
        let ids = match prompt.ids_without_engine() {
            Some(ids) => ids.map_err(|error| invalid_prompt(&error))?,
            None => {
                self.render(tenant, name.as_deref(), &model, &prompt, &engines)
                    .await?
            }
        };
        self.take(caller, Resource::AnswerBytes, ids.len())?;
        let token_ids = Tokens::LeBytes(&ids).to_vec();
        let mut text = None;
        if request.with_text {
            let decoded = self
                .detokenize(tenant, &model, &token_ids, &engines)
                .await?;
            self.take(caller, Resource::AnswerBytes, decoded.len())?;
            text = Some(decoded);
        }
        Ok(v1::TokenizeResponse {
            text,
            estimate: prompt.partial.map_or("", estimate_reason).into(),
            prompt: Some(v1::Prompt {
                model,
                tenant: tenant.into(),
                lora_name: adapter,
                cache_salt: prompt.cache_salt,
                token_ids,
                ..v1::Prompt::default()
            }),
        })
    }

    /// Returns the tenant's workers that serve a name, in random order.
    fn select_engines(
        &self,
        tenant: &str,
        name: Option<&str>,
    ) -> Result<ModelSelection<RenderingEngine>, ApiError> {
        let mut engines = Vec::new();
        self.node.for_each_worker(|worker| {
            if worker.spec.tenant == tenant {
                let model = EngineModel {
                    indexed: Some(worker.spec.model.clone()),
                    kind: worker.spec.engine,
                    served: None,
                };
                let target = worker
                    .engine_address()
                    .map(|address| (address, self.engines.headers_for(worker)));
                engines.push(RenderingEngine {
                    worker: worker.spec.id.clone(),
                    model,
                    by_tenant: worker.by_tenant,
                    target,
                });
            }
        });
        for engine in &mut engines {
            engine.model.served = self
                .node
                .reports()
                .get(&engine.worker)
                .and_then(|report| report.models.clone());
        }
        fastrand::shuffle(&mut engines);
        // Engines that have answered the node come first.
        engines.sort_by_key(|engine| engine.model.served.is_none());
        select_model(engines, name, |engine| &engine.model)
            .map_err(|_| self.model_error(tenant, name))
    }

    /// Returns the error for a name that selects no model, or several.
    fn model_error(&self, tenant: &str, name: Option<&str>) -> ApiError {
        let mut models = BTreeSet::new();
        self.node.for_each_worker(|worker| {
            if worker.spec.tenant == tenant && !models.contains(&worker.spec.model) {
                models.insert(worker.spec.model.clone());
            }
        });
        let known = Vec::from_iter(models.into_iter().take(MAX_LISTED_MODELS)).join(", ");
        let (kind, message) = match name {
            _ if known.is_empty() => (
                ApiErrorKind::NotFound,
                "no workers are registered for this tenant".into(),
            ),
            Some(name) => (
                ApiErrorKind::NotFound,
                format!("no worker serves {name:?}; known models: {known}"),
            ),
            None => (
                ApiErrorKind::Invalid,
                format!("is required; known models: {known}"),
            ),
        };
        ApiError::for_field(kind, "model", message)
    }

    /// Returns the token ids from the model's render service, or else from one of its engines.
    async fn render(
        &self,
        tenant: &str,
        name: Option<&str>,
        model: &str,
        prompt: &PromptRequest,
        engines: &[RenderingEngine],
    ) -> Result<Bytes, ApiError> {
        let bytes = prompt.bytes_to_render().unwrap_or(0);
        let timeout = ENGINE_TIMEOUT + Duration::from_micros(MICROS_PER_BYTE * bytes as u64);
        let mut failure = format!("{NO_ADDRESS}; register one, or use token ids");
        for (address, headers) in self.tokenizers(model, engines) {
            let ids = self
                .engines
                .token_ids(tenant, prompt, &address, headers, timeout);
            let error = match ids.await {
                Ok(ids) => return Ok(ids),
                Err(PromptError::Rejected(404)) if name.is_some_and(|name| name != model) => {
                    return Err(self.model_error(tenant, name));
                }
                Err(error) => error,
            };
            failure = format!("{address}: {error}{}", remedy(&error));
            if !matches!(error, PromptError::Failed(_)) {
                break;
            }
        }
        // Not `Unavailable`, which would make clients avoid this node.
        Err(ApiError::new(ApiErrorKind::Precondition, failure))
    }

    /// Returns the text of token ids, from the same servers as [`Self::render`].
    async fn detokenize(
        &self,
        tenant: &str,
        model: &str,
        token_ids: &[u32],
        engines: &[RenderingEngine],
    ) -> Result<String, ApiError> {
        let bytes = size_of_val(token_ids) as u64;
        let timeout = ENGINE_TIMEOUT + Duration::from_micros(MICROS_PER_BYTE * bytes);
        let mut failure = NO_ADDRESS.to_owned();
        for (address, headers) in self.tokenizers(model, engines) {
            let text = self
                .engines
                .text(tenant, token_ids, &address, headers, timeout);
            match text.await {
                Ok(text) => return Ok(text),
                Err(error) => failure = format!("{address}: {error}"),
            }
        }
        Err(ApiError::new(ApiErrorKind::Precondition, failure))
    }

    /// Returns the servers to try, each with its headers: the model's render service, or else some of its engines.
    fn tokenizers(
        &self,
        model: &str,
        engines: &[RenderingEngine],
    ) -> Vec<(EngineAddress, HeaderMap)> {
        // A tenant's own model may have the name of the operator's.
        let service = self
            .render_services
            .get(model)
            .filter(|_| engines.iter().any(|engine| !engine.by_tenant));
        match service {
            Some(service) => vec![(service.clone(), self.engines.operator_headers())],
            None => engines
                .iter()
                .filter_map(|engine| engine.target.clone())
                .take(MAX_ATTEMPTS)
                .collect(),
        }
    }
}

/// Returns the API and the body of the request to render.
fn read_body(request: &v1::TokenizeRequest) -> Result<(EngineApi, RequestBody), ApiError> {
    let json = match (request.text.as_str(), request.request.as_str()) {
        (text, "") if !text.is_empty() => json!({"prompt": text}).to_string(),
        ("", json) if !json.is_empty() => json.to_owned(),
        _ => {
            return Err(ApiError::new(
                ApiErrorKind::Invalid,
                "give either text or request",
            ));
        }
    };
    let mut body =
        RequestBody::parse(&json.into()).map_err(|error| ApiError::invalid("request", error))?;
    check_fields(&body)?;
    if let Some(arguments) = body.raw("chat_template_kwargs") {
        // Engines take a template from here too.
        let invalid = |error| ApiError::invalid("request.chat_template_kwargs", error);
        check_fields(&RequestBody::parse(arguments).map_err(invalid)?)?;
    }
    if !request.model.is_empty() {
        body.set("model", json!(request.model).to_string());
    }
    let api = match v1::RequestApi::try_from(request.api) {
        Ok(v1::RequestApi::Unspecified) => {
            let fields =
                "has no prompt; expected messages, prompt, input, text, token_ids or input_ids";
            EngineApi::of_body(&body).ok_or_else(|| ApiError::invalid("request", fields))?
        }
        Ok(v1::RequestApi::Chat) => EngineApi::Chat,
        Ok(v1::RequestApi::Completions) => EngineApi::Completions,
        Ok(v1::RequestApi::Responses) => EngineApi::Responses,
        Ok(v1::RequestApi::Messages) => EngineApi::Messages,
        Ok(v1::RequestApi::VllmGenerate) => EngineApi::VllmGenerate,
        Ok(v1::RequestApi::SglangGenerate) => EngineApi::SglangGenerate,
        Err(_) => {
            let names = Vec::from_iter(EngineApi::VARIANTS.iter().map(|api| api.name()));
            let rule = format!("must be one of {}", names.join(", "));
            return Err(ApiError::invalid("api", rule));
        }
    };
    Ok((api, body))
}

fn check_fields(body: &RequestBody) -> Result<(), ApiError> {
    match REFUSED_FIELDS
        .iter()
        .find(|(field, _)| body.raw(field).is_some())
    {
        Some((field, reason)) => Err(ApiError::invalid(
            "request",
            format!("remove {field}: {reason}"),
        )),
        None => Ok(()),
    }
}

/// Returns a name of the base model that the engine accepts. The name in the index may be none of them.
fn served_name<'a>(model: &'a EngineModel, name: &'a str) -> &'a str {
    let names = model
        .served
        .as_ref()
        .map_or(&[][..], |served| &served.names);
    names
        .iter()
        .find(|served| *served == name)
        .or(names.first())
        .map_or(name, String::as_str)
}

fn invalid_prompt(error: &PromptError) -> ApiError {
    let kind = if *error == PromptError::TooLarge {
        ApiErrorKind::TooLarge
    } else {
        ApiErrorKind::Invalid
    };
    ApiError::for_field(kind, "request", error.to_string())
}

/// Returns what to do about an engine's error, beyond what its own text says.
fn remedy(error: &PromptError) -> &'static str {
    match error {
        PromptError::NoRenderRoute | PromptError::Truncated => {
            ", or name a render service in server.render_services"
        }
        PromptError::Rejected(401 | 403) => {
            "; the node needs the engine's API key in server.engine_key_file"
        }
        PromptError::Rejected(_) => "; send the request to the engine to see its error",
        _ => "; check the worker's address, or use token ids",
    }
}

fn estimate_reason(part: PartialPrompt) -> &'static str {
    match part {
        PartialPrompt::BeforeMedia => {
            "only the text before the request's first image or other media is matched"
        }
        PartialPrompt::FirstOfBatch => "only the first of the request's prompts is matched",
    }
}
