//! The HTTP calls that need custom handlers: tokenize, watch, metrics and health.

use axum::Json;
use axum::body::Bytes;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use kvindex_proto::v1;
use serde::Deserialize;
use std::convert::Infallible;
use std::sync::Arc;
use tokio_stream::{Stream, StreamExt};
use utoipa::ToSchema;

use super::Api;
use super::body::{parse_parameters, parse_tokenize, read_query_body};
use super::endpoint::RequestContext;
use super::error::ApiError;
use crate::access::Right;

pub(super) async fn tokenize(
    api: Arc<Api>,
    request: Request,
) -> Result<Json<v1::TokenizeResponse>, ApiError> {
    let context = RequestContext::from_extensions(&api, request.extensions())?;
    let parse = |bytes: &Bytes| parse_tokenize(bytes, &api.limits);
    let message = read_query_body(&api, request, usize::MAX, parse).await?;
    let response = api
        .tokenize(&context.caller, &message, context.arrived)
        .await?;
    Ok(Json(response))
}

/// Parameters of [`watch`] in the query string.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct WatchParams {
    /// Only these workers, separated by commas.
    #[serde(default)]
    worker_ids: String,
    /// Only workers of this model.
    model: Option<String>,
}

pub(super) async fn watch(
    api: Arc<Api>,
    request: Request,
) -> Result<Sse<impl Stream<Item = Result<Event, Infallible>>>, ApiError> {
    let params: WatchParams = parse_parameters(request.uri())?;
    let worker_ids = params
        .worker_ids
        .split(',')
        .filter(|id| !id.is_empty())
        .map(str::to_owned)
        .collect();
    let changes = api.watch(
        &RequestContext::from_extensions(&api, request.extensions())?.caller,
        v1::WatchRequest {
            worker_ids,
            model: params.model,
        },
    )?;
    let events = changes.map(|change| {
        // Serializing plain structs cannot fail.
        Ok(match change {
            Ok(change) => {
                let data = serde_json::to_string(&change).unwrap_or_default();
                Event::default().event(change.kind().name()).data(data)
            }
            Err(error) => {
                let data = serde_json::to_string(&error.to_message()).unwrap_or_default();
                Event::default().event("error").data(data)
            }
        })
    });
    Ok(Sse::new(events).keep_alive(KeepAlive::default()))
}

pub(super) async fn metrics(api: Arc<Api>, request: Request) -> Result<Response, ApiError> {
    RequestContext::from_extensions(&api, request.extensions())?
        .caller
        .require_global(Right::Metrics, "/metrics")?;
    let content_type = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    Ok((
        [(header::CONTENT_TYPE, content_type)],
        api.render_metrics().await,
    )
        .into_response())
}

pub(super) async fn healthz(api: Arc<Api>, _: Request) -> Response {
    healthy(&api, "ok\n")
}

pub(super) async fn readyz(api: Arc<Api>, _: Request) -> Response {
    match api.cluster.readiness() {
        Ok(()) => healthy(&api, "ready\n"),
        Err(reason) => (
            StatusCode::SERVICE_UNAVAILABLE,
            format!("not ready: {reason}\n"),
        )
            .into_response(),
    }
}

fn healthy(api: &Api, text: &'static str) -> Response {
    if api.dialects.served.infernex {
        Json(serde_json::json!({"status": "ok"})).into_response()
    } else {
        text.into_response()
    }
}
