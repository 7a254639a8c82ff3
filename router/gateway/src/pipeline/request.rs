//! Reads a client's request: its API, its model, and the stored response that it names.

use axum::http::{HeaderMap, header};
use bytes::Bytes;
use kvindex_core::EngineKind;
use kvindex_engines::{
    Api, ClientName, RequestBody, SGLANG_DEFAULT_NAME, TransferOptions, Truncation, large_work,
};
use kvindex_scheduler::FlowId;
use std::error::Error;
use std::time::Instant;

use super::Pipeline;
use super::caller::CREDENTIAL_HEADERS;
use super::conversations::Destination;
use super::conversations::SessionId;
use super::conversations::named_response;
use super::model_names::RequestedName;
use super::queueing::{HeaderAuthor, QueueOptions, TrafficClass, credential_flow};
use super::transfers::{PairCaller, suits_pull};
use super::waking::wait_until_awake;
use crate::demand::{Demand, VLLM_PRIORITY_HEADER};
use crate::fleet::Engine;
use crate::fleet::ResponseForm;
use crate::form::RequestForm;
use crate::records::{OtherRequest, RequestRecord, StatusRules};
use crate::refusal::{Refusal, RefusalReason};

/// Path suffixes that an engine's HTTP server handles without running inference.
const TOKENIZER_PATHS: [&str; 4] = ["tokenize", "/count_tokens", "/render", "/derender"];

/// A request's metadata, as received by the picker or router. Some gateways send neither method nor
/// path.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestHead<'a> {
    pub(crate) method: Option<&'a str>,
    pub(crate) path: Option<&'a str>,
    /// The request's headers. Only [`RequestHead::HEADERS`] and those with the credentials, the
    /// session id, the objective (a named priority) and the fairness id are read.
    pub(crate) headers: &'a HeaderMap,
    pub(crate) author: HeaderAuthor,
    pub(crate) body_bytes: usize,
    /// Whether the request opens a WebSocket.
    pub(crate) is_upgrade: bool,
    pub(crate) pair_caller: PairCaller,
    pub(crate) record: &'a RequestRecord,
}

/// A request that can be routed.
#[derive(Debug)]
pub(crate) struct ClientRequest {
    /// The JSON body without its reserved fields; `None` if the body is empty or not JSON.
    pub(crate) body: Option<RequestBody>,
    pub(crate) pair_caller: PairCaller,
    /// Whether the request's engine may be asked to pull a cached prefix from another engine.
    pub(super) may_pull: bool,
    /// The API of a request with a prompt, or why the request is not understood.
    pub(crate) api: Result<Api, OtherRequest>,
    pub(super) demand: Demand,
    response_form: ResponseForm,
    /// The response's form as this process observes it. See [`ClientRequest::hide_response_body`].
    pub(super) observed_form: ResponseForm,
    pub(super) class: TrafficClass,
    pub(super) body_bytes: usize,
    /// Whether the request runs inference. Only such requests show whether an engine works.
    pub(super) computes: bool,
    pub(super) model: Option<String>,
    /// Whether the request is for a model, but leaves it to the fleet which one.
    pub(super) implies_model: bool,
    /// The lookup result for `model`, if it is an adapter or no engine lists it.
    pub(super) requested_name: Option<RequestedName>,
    pub(super) credentials: HeaderMap,
    /// A hash of the request's API key.
    pub(super) key: FlowId,
    pub(crate) status_rules: StatusRules,
    pub(super) session: Option<SessionId>,
    pub(super) client: ClientName,
    /// The engine that holds the stored response to which the request refers.
    pub(super) owner: Option<Destination>,
    pub(crate) record: RequestRecord,
    pub(crate) arrived: Instant,
}

/// A request's body, and the routing inputs parsed from it.
#[derive(Default)]
struct ParsedBody {
    body: Option<RequestBody>,
    api: Option<Api>,
    model: Option<String>,
    demand: Demand,
    is_streamed: bool,
    suits_pull: bool,
}

impl RequestHead<'_> {
    pub(crate) const HEADERS: [&'static str; 6] = [
        "traceparent",
        "tracestate",
        "content-type",
        "content-encoding",
        "user-agent",
        VLLM_PRIORITY_HEADER,
    ];

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    fn is_for_tokenizer(&self) -> bool {
        let path = self
            .path
            .and_then(|path| path.split('?').next())
            .unwrap_or_default();
        TOKENIZER_PATHS.iter().any(|end| path.ends_with(end))
    }

    /// Returns the `content-type` if the request has a form.
    fn form_type(&self) -> Option<&str> {
        self.header("content-type")
            .filter(|kind| self.body_bytes > 0 && RequestForm::is_content_type(kind))
    }

    /// Returns true if an engine would read the body as JSON.
    fn has_json(&self) -> bool {
        let is_json = |kind: &str| kind.is_empty() || kind.to_ascii_lowercase().contains("json");
        self.body_bytes > 0 && self.header("content-type").is_none_or(is_json)
    }

    fn is_post(&self) -> bool {
        self.method
            .map_or(self.body_bytes > 0, |method| method == "POST")
    }

    /// Parses a JSON or form body on every path, so that no path bypasses the filter for reserved
    /// fields.
    fn parse(
        &self,
        text: &impl Fn() -> Bytes,
        options: &TransferOptions,
    ) -> Result<ParsedBody, Refusal> {
        let api_of_path = self
            .path
            .filter(|_| self.is_post())
            .and_then(Api::from_path);
        let form_type = self.form_type();
        if api_of_path.is_none() && form_type.is_none() && !self.has_json() {
            return Ok(ParsedBody::default());
        }
        self.check_encoding()?;
        let invalid =
            |error: &dyn Error| Refusal::new(RefusalReason::InvalidBody, error.to_string());
        if let (None, Some(form_type)) = (api_of_path, form_type) {
            let form =
                RequestForm::parse(form_type, &text(), options).map_err(|error| invalid(&error))?;
            return Ok(ParsedBody {
                model: form.model,
                is_streamed: form.is_streamed,
                ..ParsedBody::default()
            });
        }
        let body = RequestBody::parse_with(&text(), options).map_err(|error| invalid(&error))?;
        let api = if self.path.is_some() {
            api_of_path
        } else {
            Api::from_body(&body)
        };
        let demand = Demand::read(api, &body);
        Ok(ParsedBody {
            api,
            model: body.requested_model(),
            suits_pull: suits_pull(api, &demand, &body),
            demand,
            is_streamed: body.is_streamed(),
            body: Some(body),
        })
    }

    fn check_encoding(&self) -> Result<(), Refusal> {
        let mut encodings = self.headers.get_all(header::CONTENT_ENCODING).iter();
        if encodings
            .any(|name| !name.is_empty() && !name.as_bytes().eq_ignore_ascii_case(b"identity"))
        {
            let message = "content-encoding: a JSON body or a form must not be compressed, or the gateway must decompress it";
            return Err(Refusal::new(RefusalReason::CompressedBody, message));
        }
        Ok(())
    }
}

impl ClientRequest {
    /// Reads a request. `text` returns its body, and is called only for JSON and forms. Waits while
    /// all engines of its model sleep.
    pub(crate) async fn read(
        pipeline: &Pipeline,
        head: RequestHead<'_>,
        text: impl Fn() -> Bytes,
    ) -> Result<Self, Refusal> {
        let arrived = Instant::now();
        head.record.begin_span(head.headers);
        let parse = || head.parse(&text, &pipeline.options.transfer_options);
        let ParsedBody {
            body,
            api,
            model,
            demand,
            is_streamed,
            suits_pull,
        } = large_work::run(head.body_bytes, parse).await?;
        if let Some(key) = body.as_ref().and_then(RequestBody::removed_transfer_key)
            && pipeline.removed_transfer_keys.is_due()
        {
            tracing::warn!(
                ?key,
                "removed a key from a client's kv_transfer_params; if clients may set it, add --transfer-option, and check --deny-transfer-option"
            );
        }
        head.record.set_request(api.map(Api::name), model.clone());
        if let Ok(selection) = pipeline.fleet.snapshot().select(model.as_deref()) {
            head.record.set_model(selection.model.clone());
        }
        let credentials = head
            .headers
            .iter()
            .filter(|(name, _)| CREDENTIAL_HEADERS.contains(&name.as_str()));
        let response_form = if is_streamed {
            ResponseForm::Streamed
        } else {
            ResponseForm::Whole
        };
        let key = credential_flow(head.headers);
        let status_rules = if pipeline.callers.is_known(key) {
            StatusRules::KnownKey
        } else {
            StatusRules::UnknownKey
        };
        let mut request = Self {
            api: api.ok_or(if head.is_upgrade {
                OtherRequest::Upgrade
            } else {
                OtherRequest::OtherRoute
            }),
            demand: demand.with_priority_header(head.header(VLLM_PRIORITY_HEADER)),
            response_form,
            observed_form: response_form,
            class: pipeline.objectives.classify(head.headers, head.author),
            body_bytes: head.body_bytes,
            pair_caller: head.pair_caller,
            // A pull is requested by changing the body, so disable it for a gateway that sends no
            // path, such as NGINX Gateway Fabric. That gateway may also ignore a changed body.
            may_pull: suits_pull && pipeline.options.allows_pulls && head.path.is_some(),
            computes: head.is_post() && head.body_bytes > 0 && !head.is_for_tokenizer(),
            model,
            credentials: credentials
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect(),
            key,
            status_rules,
            session: SessionId::read(head.headers, body.as_ref()),
            client: ClientName::from_user_agent(head.header("user-agent").unwrap_or_default()),
            implies_model: false,
            requested_name: None,
            owner: None,
            record: head.record.clone(),
            arrived,
            body,
        };
        if request.computes {
            request.record.mark_computing();
        }
        // Ignore tokenizer paths, so that `render` in `/v1/responses/render` is not taken for the
        // id of a stored response.
        let path = head.path.filter(|_| !head.is_for_tokenizer());
        if let Some(name) = &request.model {
            request.requested_name = pipeline.model_names.look_up(name).await;
        }
        if let Some(id) = named_response(path, request.body.as_ref()) {
            request.status_rules = StatusRules::Pinned;
            request.owner = pipeline
                .conversations
                .owner_of_response(&id, &request, &pipeline.fleet)
                .await;
        }
        // A stored response belongs to its engine's model.
        let is_for_response = request.owner.is_some() || named_response(path, None).is_some();
        let is_for_model = head.is_post() && head.body_bytes > 0 && !is_for_response;
        request.implies_model = is_for_model && request.lacks_name();
        wait_until_awake(pipeline, &request, arrived).await;
        Ok(request)
    }

    /// Returns true if the request has no `model`, or only SGLang's placeholder for none.
    fn lacks_name(&self) -> bool {
        let name = self.requested_name.as_ref();
        let is_unlisted = name.is_some_and(RequestedName::is_unlisted);
        self.model
            .as_deref()
            .is_none_or(|name| name == SGLANG_DEFAULT_NAME && is_unlisted)
    }

    /// Returns true if the request names an adapter that engines load on demand.
    pub(super) fn has_adapter_on_demand(&self) -> bool {
        let name = self.requested_name.as_ref();
        name.is_some_and(RequestedName::is_on_demand)
    }

    /// Returns true if the prompt continues a response that an engine has stored.
    pub(super) fn names_stored_response(&self) -> bool {
        let body = self.body.as_ref();
        body.is_some_and(|body| body.raw("previous_response_id").is_some())
    }

    /// Records that the response body will not pass through this process. Schedulers and breakers
    /// then treat the response as unstreamed, so that they do not wait for its tokens.
    pub(crate) fn hide_response_body(&mut self) {
        self.observed_form = ResponseForm::Whole;
    }

    /// Disables pulls for the request's remaining attempts.
    pub(crate) fn forgo_pulls(&mut self) {
        self.may_pull = false;
    }

    /// Returns true if this process will see the response's tokens one by one.
    pub(super) fn shows_tokens(&self) -> bool {
        self.observed_form == ResponseForm::Streamed
    }

    pub(crate) fn response_form(&self) -> ResponseForm {
        self.response_form
    }

    /// Returns true if the request is an SSE stream that may stay queued long enough to need
    /// keep-alive comments.
    pub(crate) fn needs_comments(&self, queue: &QueueOptions) -> bool {
        let may_wait_long = self.class.is_outranked || queue.admission;
        may_wait_long && self.response_form == ResponseForm::Streamed && self.api.is_ok()
    }

    /// Returns true if this prefill engine may compute the prompt for a decode engine.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub(super) fn can_be_split(&self, engine: &Engine) -> bool {
        if self.loses_logprobs_in_pair(engine) {
            return false;
        }
        if self.pair_caller.engine_proxy(engine).is_some() {
            // InferNex's prefill/decode proxy serves only chat and completions.
            return matches!(self.api, Ok(Api::Chat | Api::Completions));
        }
        let kind = engine.model.kind;
        let has_transfer_for_each_sequence = match kind {
            // Require a single sequence: vLLM transfers only one, and the blocks of the others stay
            // pinned. Also exclude prompts that are truncated to leave space for the output: a
            // prefill engine generates only one token, so it would compute a different prompt than
            // the decode engine.
            EngineKind::Vllm => {
                // Also exclude requests for the prompt's log probabilities, because the decode
                // engine would compute the prompt again.
                self.demand.is_one_sequence
                    && self.demand.truncation_at(kind) != Truncation::ToFit
                    && !self.demand.scores_prompt
            }
            // Always allow the split: SGLang derives a transfer id (`bootstrap_room`) for each
            // prompt, and its decode engines cannot compute a prompt.
            EngineKind::Sglang => true,
            // The engine's transfer protocol is unknown, so do not disaggregate.
            EngineKind::Other => false,
            _ => false,
        };
        self.api.is_ok() && has_transfer_for_each_sequence
    }

    /// Returns true if the client would not get the prompt's log probabilities from a
    /// prefill/decode pair with this engine. In SGLang, only the prefill engine has them, and the
    /// router merges them into the decode engine's response only for unstreamed `/generate` calls.
    pub(super) fn loses_logprobs_in_pair(&self, engine: &Engine) -> bool {
        let is_merged = self.api == Ok(Api::SglangGenerate)
            && self.response_form == ResponseForm::Whole
            && self.pair_caller != PairCaller::ProxyOrSidecar
            && self.pair_caller.engine_proxy(engine).is_none();
        self.demand.scores_prompt && engine.model.kind == EngineKind::Sglang && !is_merged
    }
}
