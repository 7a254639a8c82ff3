//! Reads a client's request: its API, its model, and the stored response that it names.

use axum::http::{HeaderMap, header};
use bytes::Bytes;
use kvindex_engines::{
    Api, Demand, MAX_MODEL_BYTES, RequestBody, VLLM_PRIORITY_HEADER, large_work,
};
use kvindex_net::trace::{self, Transport};
use std::time::Instant;

use super::Pipeline;
use super::affinity::Destination;
use super::caller::CREDENTIAL_HEADERS;
use super::outcome::OtherRequest;
use super::queueing::{HeaderAuthor, TrafficClass};
use super::stored_responses::named_response;
use crate::fleet::ResponseForm;
use crate::refusal::{Refusal, RefusalReason};

/// A longer `x-request-id` is not logged.
const MAX_REQUEST_ID_BYTES: usize = 256;
/// The ends of the paths that an engine's HTTP server answers by itself.
const TOKENIZER_PATHS: [&str; 3] = ["tokenize", "/count_tokens", "/render"];

/// What a front knows about a request besides its body. Some gateways send neither method nor path.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestHead<'a> {
    pub(crate) method: Option<&'a str>,
    pub(crate) path: Option<&'a str>,
    /// Only [`RequestHead::HEADERS`], the credentials, the objective and the fairness id are read.
    pub(crate) headers: &'a HeaderMap,
    pub(crate) author: HeaderAuthor,
    pub(crate) body_bytes: usize,
    /// Whether the request opens a WebSocket.
    pub(crate) is_upgrade: bool,
}

/// A request that can be routed.
#[derive(Debug)]
pub(crate) struct ClientRequest {
    /// Without its reserved fields. `None` if it is empty or no JSON.
    pub(crate) body: Option<RequestBody>,
    /// The API of a request with a prompt, or why the request is not understood.
    pub(crate) api: Result<Api, OtherRequest>,
    pub(super) demand: Demand,
    pub(super) class: TrafficClass,
    pub(super) body_bytes: usize,
    /// Whether the request makes an engine compute. Only such a request tells whether the engine works.
    pub(super) computes: bool,
    pub(super) model: Option<String>,
    pub(super) credentials: HeaderMap,
    /// Where the stored response is that the request names.
    pub(super) owner: Option<Destination>,
    pub(crate) id: Option<String>,
    pub(crate) arrived: Instant,
    /// Lasts as long as this value. The call to a node is its child.
    pub(super) span: tracing::Span,
}

/// What a request's body says.
struct ParsedBody {
    body: Option<RequestBody>,
    api: Option<Api>,
    model: Option<String>,
    demand: Demand,
}

impl RequestHead<'_> {
    pub(crate) const HEADERS: [&'static str; 6] = [
        "traceparent",
        "tracestate",
        "content-type",
        "content-encoding",
        "x-request-id",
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

    fn has_form(&self) -> bool {
        self.header("content-type")
            .is_some_and(|kind| kind.starts_with("multipart/form-data"))
    }

    /// Returns true if an engine would read the body as JSON.
    fn has_json(&self) -> bool {
        let is_json = |kind: &str| kind.is_empty() || kind.to_ascii_lowercase().contains("json");
        self.body_bytes > 0 && self.header("content-type").is_none_or(is_json)
    }

    /// Parses a body, so that no path lets reserved fields pass.
    fn parse(&self, text: &Bytes) -> Result<RequestBody, Refusal> {
        let mut encodings = self.headers.get_all(header::CONTENT_ENCODING).iter();
        if encodings
            .any(|name| !name.is_empty() && !name.as_bytes().eq_ignore_ascii_case(b"identity"))
        {
            let message = "content-encoding: a JSON body must not be compressed, or the gateway must decompress it";
            return Err(Refusal::new(RefusalReason::CompressedBody, message));
        }
        RequestBody::parse(text).map_err(|error| Refusal::new(RefusalReason::InvalidBody, error))
    }
}

impl ClientRequest {
    pub(crate) fn is_streamed(&self) -> bool {
        self.body.as_ref().is_some_and(RequestBody::is_streamed)
    }

    pub(crate) fn response_form(&self) -> ResponseForm {
        if self.is_streamed() {
            ResponseForm::Streamed
        } else {
            ResponseForm::Whole
        }
    }
}

impl Pipeline {
    /// Reads a request. `text` returns its body, and is called only for JSON and forms.
    pub(crate) async fn read(
        &self,
        head: RequestHead<'_>,
        text: impl Fn() -> Bytes,
    ) -> Result<ClientRequest, Refusal> {
        let arrived = Instant::now();
        let span = trace::span_of("route", Transport::Http, head.headers);
        let is_post = head
            .method
            .map_or(head.body_bytes > 0, |method| method == "POST");
        let api_of_path = head.path.filter(|_| is_post).and_then(Api::of_path);
        let parse = || -> Result<_, Refusal> {
            let body = (api_of_path.is_some() || head.has_json())
                .then(|| head.parse(&text()))
                .transpose()?;
            let api = if head.path.is_some() {
                api_of_path
            } else {
                body.as_ref().and_then(Api::of_body)
            };
            let model = match &body {
                None if head.has_form() => model_of_form(&text()),
                body => body.as_ref().and_then(RequestBody::model),
            };
            let demand = body.as_ref().map(|body| Demand::read(api, body));
            Ok(ParsedBody {
                body,
                api,
                model,
                demand: demand.unwrap_or_default(),
            })
        };
        let ParsedBody {
            body,
            api,
            model,
            demand,
        } = large_work::run(head.body_bytes, parse).await?;
        let credentials = head
            .headers
            .iter()
            .filter(|(name, _)| CREDENTIAL_HEADERS.contains(&name.as_str()));
        let mut request = ClientRequest {
            api: api.ok_or(if head.is_upgrade {
                OtherRequest::Upgrade
            } else {
                OtherRequest::OtherRoute
            }),
            demand: demand.with_priority_header(head.header(VLLM_PRIORITY_HEADER)),
            class: self.objectives.classify(head.headers, head.author),
            body_bytes: head.body_bytes,
            computes: is_post && head.body_bytes > 0 && !head.is_for_tokenizer(),
            model,
            credentials: credentials
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect(),
            owner: None,
            id: head
                .header("x-request-id")
                .filter(|id| id.len() <= MAX_REQUEST_ID_BYTES)
                .map(str::to_owned),
            arrived,
            span,
            body,
        };
        if let Some(id) = named_response(head.path, request.body.as_ref()) {
            request.owner = self.stored_responses.find(&id, &request, &self.fleet).await;
        }
        Ok(request)
    }
}

/// Returns the field `model` of a form, such as that of a transcription (RFC 7578).
fn model_of_form(form: &[u8]) -> Option<String> {
    let mut lines = form
        .split(|byte| *byte == b'\n')
        .map(<[u8]>::trim_ascii_end);
    lines.find(|line| {
        line.eq_ignore_ascii_case(br#"content-disposition: form-data; name="model""#)
    })?;
    lines.find(|line| line.is_empty())?;
    String::from_utf8(
        lines
            .next()
            .filter(|name| name.len() <= MAX_MODEL_BYTES)?
            .into(),
    )
    .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn model_is_read_from_a_form() {
        let part = |name, value| {
            format!("--a\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n")
        };
        let file = part("file", "\r\n\r\nmodel");
        assert_eq!(model_of_form(file.as_bytes()), None);
        assert_eq!(
            model_of_form((file + &part("model", "whisper")).as_bytes()).as_deref(),
            Some("whisper")
        );
    }
}
