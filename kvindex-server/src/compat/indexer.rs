//! Handles the paths that Mooncake's and Dynamo's APIs share. The body shows which one a request belongs to: Dynamo's
//! field for the model is `model_name`, Mooncake's is `model` or `modelname`.

use axum::Router;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, Request};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use axum::routing::{get, post};
use bytes::Bytes;
use kvindex_proto::v1;
use serde::Serialize;
use serde_json::json;
use std::sync::Arc;

use super::dynamo;
use super::fields::RequestFields;
use super::mooncake::{self, conductor, listing, rank, rfc};
use super::native_query::RequestContext;
use super::refusal::Refusal;
use super::wire::WireFormat;
use crate::api::{Api, read_query_body, read_small_body};
use crate::config::ApiLimits;

pub(super) fn router(api: &Arc<Api>) -> Router {
    let mut routes = Router::new()
        .route("/query", post(|ctx: RequestContext, request: Request| handle_query(ctx, request, false)))
        .route(
            "/query_by_hash",
            post(|ctx: RequestContext, request: Request| handle_query(ctx, request, true)),
        )
        .route(
            "/register",
            post(|ctx: RequestContext, request: Request| handle_registration(ctx, request, true)),
        )
        .route(
            "/unregister",
            post(|ctx: RequestContext, request: Request| handle_registration(ctx, request, false)),
        );
    if api.dialects().served.mooncake.is_some() {
        routes = routes.route("/services", get(services)).route("/global_view", get(global_view));
    }
    if api.dialects().served.dynamo {
        routes = routes.route("/workers", get(workers)).route("/health", get(health));
    }
    routes.with_state(Arc::clone(api))
}

async fn services(ctx: RequestContext, headers: HeaderMap) -> Response {
    let wire = WireFormat::of(&ctx.api, &headers);
    list_response(wire, listing::services(&ctx, wire.mooncake_json()).await)
}

async fn global_view(ctx: RequestContext, headers: HeaderMap) -> Response {
    let wire = WireFormat::of(&ctx.api, &headers);
    list_response(wire, listing::global_view(&ctx, wire.mooncake_json()).await)
}

async fn workers(
    ctx: RequestContext,
    params: Result<Query<dynamo::WorkersParams>, QueryRejection>,
) -> Response {
    let workers = match params {
        Ok(Query(params)) => dynamo::workers(&ctx, params).await,
        Err(error) => Err(Refusal::new(StatusCode::BAD_REQUEST, "invalid_value", error.body_text())),
    };
    list_response(WireFormat::Dynamo, workers)
}

fn list_response(wire: WireFormat, list: Result<impl Serialize, Refusal>) -> Response {
    match list {
        Ok(list) => wire.answer(StatusCode::OK, HeaderMap::new(), &list),
        Err(refusal) => wire.error_response(refusal),
    }
}

async fn health() {}

/// A query in either API.
#[derive(Debug)]
pub(super) enum DialectQuery {
    Mooncake(mooncake::MooncakeQuery),
    Dynamo(dynamo::DynamoQuery),
}

impl DialectQuery {
    /// Reads a query from the fields of a body.
    pub(super) fn read(
        wire: WireFormat,
        fields: &mut RequestFields,
        by_hash: bool,
        limits: &ApiLimits,
    ) -> Result<Self, Refusal> {
        let limit = limits.prompt_tokens;
        Ok(match wire {
            WireFormat::Rfc => Self::Mooncake(rfc::parse_query(fields, by_hash, limit)?),
            WireFormat::Conductor | WireFormat::MsgPack => {
                Self::Mooncake(conductor::parse_query(fields, by_hash, limit)?)
            }
            WireFormat::Dynamo => Self::Dynamo(dynamo::DynamoQuery::read(fields, by_hash, limit)?),
        })
    }

    /// Returns the query's prompt.
    pub(super) fn into_prompt(self) -> v1::Prompt {
        match self {
            Self::Mooncake(query) => query.prompt,
            Self::Dynamo(query) => query.prompt,
        }
    }

    async fn answer(self, ctx: &RequestContext, wire: WireFormat) -> Result<Response, Refusal> {
        Ok(match self {
            Self::Mooncake(query) => {
                let result = query.run(ctx).await?;
                let headers = result.found.headers();
                if wire == WireFormat::Rfc {
                    wire.answer(StatusCode::OK, headers, &rfc::answer(result))
                } else {
                    wire.answer(StatusCode::OK, headers, &conductor::answer(result))
                }
            }
            Self::Dynamo(query) => {
                let (found, answer) = query.run(ctx).await?;
                wire.answer(StatusCode::OK, found.headers(), &answer)
            }
        })
    }
}

/// Handles `/query` and `/query_by_hash`.
async fn handle_query(ctx: RequestContext, request: Request, by_hash: bool) -> Response {
    let header_format = WireFormat::of(&ctx.api, request.headers());
    // Large bodies wait for a slot, which covers everything that this closure does.
    let read = |bytes: &Bytes| {
        let mut fields = header_format.read(bytes, ctx.limits())?;
        let wire = header_format.refined_by_body(&fields, ctx.api.dialects());
        Ok::<_, Refusal>((wire, DialectQuery::read(wire, &mut fields, by_hash, ctx.limits())))
    };
    let parsed = match header_format.check_content_type(request.headers()) {
        Ok(()) => read_query_body(&ctx.api, request, usize::MAX, read).await,
        Err(refusal) => Err(refusal),
    };
    let (wire, parsed) = match parsed {
        Ok(parsed) => parsed,
        Err(refusal) => return header_format.error_response(refusal),
    };
    let answer = match parsed {
        Ok(parsed) => parsed.answer(&ctx, wire).await,
        Err(refusal) => Err(refusal),
    };
    let answer = answer.unwrap_or_else(|refusal| wire.error_response(refusal));
    wire.with_call_name(answer, if by_hash { dynamo::QUERY_BY_HASH } else { dynamo::QUERY })
}

/// Handles `/register` and `/unregister`.
async fn handle_registration(ctx: RequestContext, request: Request, is_register: bool) -> Response {
    let header_format = WireFormat::of(&ctx.api, request.headers());
    let fields = async {
        header_format.check_content_type(request.headers())?;
        header_format.read(&read_small_body(&ctx.api, request.into_body()).await?, ctx.limits())
    };
    let fields = match fields.await {
        Ok(fields) => fields,
        Err(refusal) => return header_format.error_response(refusal),
    };
    let wire = header_format.refined_by_body(&fields, ctx.api.dialects());
    let answer = match wire {
        WireFormat::Dynamo => dynamo_registration(&ctx, &fields, is_register).await,
        WireFormat::Rfc | WireFormat::Conductor | WireFormat::MsgPack => {
            mooncake_registration(&ctx, wire, &fields, is_register).await
        }
    };
    let answer = answer.unwrap_or_else(|refusal| wire.error_response(refusal));
    wire.with_call_name(answer, if is_register { dynamo::REGISTER } else { dynamo::UNREGISTER })
}

async fn dynamo_registration(
    ctx: &RequestContext,
    fields: &RequestFields,
    is_register: bool,
) -> Result<Response, Refusal> {
    let status = if is_register {
        dynamo::register(ctx, fields).await?;
        StatusCode::CREATED
    } else {
        dynamo::unregister(ctx, fields).await?;
        StatusCode::OK
    };
    Ok(WireFormat::Dynamo.answer(status, HeaderMap::new(), &json!({"status": "ok"})))
}

async fn mooncake_registration(
    ctx: &RequestContext,
    wire: WireFormat,
    fields: &RequestFields,
    is_register: bool,
) -> Result<Response, Refusal> {
    if wire != WireFormat::Rfc {
        conductor::check_fields(
            fields,
            if is_register { &conductor::REGISTER_FIELDS } else { &conductor::UNREGISTER_FIELDS },
        )?;
    }
    let none = HeaderMap::new();
    Ok(if is_register {
        let registered = rank::register(ctx, fields, wire.mooncake_json()).await?;
        wire.answer(StatusCode::OK, none, &registered)
    } else {
        wire.answer(StatusCode::OK, none, &rank::unregister(ctx, fields).await?)
    })
}
