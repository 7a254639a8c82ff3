//! Builds a row of the table that lists all API calls. A row describes one call, and derives its
//! gRPC and HTTP handlers from one function that maps a request message to a response.

use axum::extract::{FromRequestParts, Request};
use axum::http::Extensions;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use tonic::Status;
use tonic::server::Grpc;
use tonic_prost::ProstCodec;
use utoipa::ToSchema;

use super::Api;
use super::arrived::Arrived;
use super::body::{
    JsonBody, LargeJsonBody, MessageSource, PathParameters, QueryString, TokenLists,
};
use super::call::{CallKind, CallSpec};
use super::error::{ApiError, ApiErrorKind};
use super::message_limits::MessageShape;
use super::observe::CallName;
use super::openapi::{self, Describe};
use super::unary::{EncodedResponse, serve_unary};
use crate::access::Caller;

pub(super) type Handler =
    Box<dyn Fn(Arc<Api>, Request) -> BoxFuture<'static, Response> + Send + Sync>;

/// The caller of a request, and the time of its arrival.
#[derive(Clone)]
pub(crate) struct RequestContext {
    pub(crate) api: Arc<Api>,
    pub(crate) caller: Caller,
    pub(crate) arrived: Arrived,
}

impl RequestContext {
    /// Reads the caller and arrival time that the middleware stored in a request's extensions.
    /// Fails if the request did not pass through the authentication middleware.
    pub(crate) fn from_extensions(
        api: &Arc<Api>,
        extensions: &Extensions,
    ) -> Result<Self, ApiError> {
        let Some((caller, arrived)) = extensions.get().cloned().zip(extensions.get().copied())
        else {
            return Err(ApiError::new(
                ApiErrorKind::Unauthenticated,
                "request was not authenticated",
            ));
        };
        Ok(Self {
            api: Arc::clone(api),
            caller,
            arrived,
        })
    }
}

impl FromRequestParts<Arc<Api>> for RequestContext {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &Arc<Api>) -> Result<Self, ApiError> {
        Self::from_extensions(api, &parts.extensions)
    }
}

/// A call of the native API.
pub(super) struct NativeCall {
    pub(super) spec: CallSpec,
    /// Path of the gRPC method.
    pub(super) rpc: Option<&'static str>,
    /// HTTP method and path. The message is the body of a POST, the query of a GET, and the path of
    /// a DELETE.
    pub(super) route: Option<(&'static str, &'static str)>,
    pub(super) grpc: Option<Handler>,
    pub(super) http: Option<(Handler, Describe)>,
}

/// A message with a protobuf and a JSON form.
pub(super) trait ApiMessage:
    Message + Default + Serialize + DeserializeOwned + ToSchema + 'static
{
}

impl<T: Message + Default + Serialize + DeserializeOwned + ToSchema + 'static> ApiMessage for T {}

/// The future returned by the function that implements a call.
pub(super) trait Answering<R>:
    Future<Output = Result<R, ApiError>> + Send + 'static
{
}

impl<R, F: Future<Output = Result<R, ApiError>> + Send + 'static> Answering<R> for F {}

/// Optional function that derives a call's name in metrics from its response.
type Rename<R> = Option<fn(&R) -> CallName>;

/// Starts a row of the call table. Set the row's request limits (`small` or `large`) before adding
/// its handlers.
pub(super) fn call(name: &'static str, kind: CallKind) -> NativeCall {
    NativeCall {
        spec: CallSpec::new(name, kind),
        rpc: None,
        route: None,
        grpc: None,
        http: None,
    }
}

impl NativeCall {
    pub(super) fn rpc(self, path: &'static str) -> Self {
        Self {
            rpc: Some(path),
            ..self
        }
    }

    pub(super) fn route(self, method: &'static str, path: &'static str) -> Self {
        Self {
            route: Some((method, path)),
            ..self
        }
    }

    /// Declares which repeated fields have their size checked before decoding, for a request
    /// without prompts or events.
    pub(super) fn small(self, shape: &'static MessageShape) -> Self {
        Self {
            spec: CallSpec { shape, ..self.spec },
            ..self
        }
    }

    /// Like `small`, for a request with prompts or events, which has a higher size limit.
    pub(super) fn large(self, shape: &'static MessageShape) -> Self {
        Self {
            spec: CallSpec {
                shape,
                is_large: true,
                ..self.spec
            },
            ..self
        }
    }

    /// Serves a function over gRPC, and as a POST of `path` with the message in its body.
    pub(super) fn post<Q: ApiMessage, R: ApiMessage, F: Answering<R>>(
        self,
        path: &'static str,
        answer: fn(RequestContext, Q) -> F,
    ) -> Self {
        self.route("POST", path)
            .protobuf(answer, None)
            .json(JsonBody, answer, None)
    }

    /// Like [`Self::post`], for a [large](Self::large) request.
    pub(super) fn post_large<Q: ApiMessage + TokenLists, R: ApiMessage, F: Answering<R>>(
        self,
        path: &'static str,
        answer: fn(RequestContext, Q) -> F,
    ) -> Self {
        self.route("POST", path)
            .protobuf(answer, None)
            .json(LargeJsonBody, answer, None)
    }

    /// Serves a function over gRPC, and as a GET of `path` with the message in its query string.
    pub(super) fn get<Q: ApiMessage, R: ApiMessage, F: Answering<R>>(
        self,
        path: &'static str,
        answer: fn(RequestContext, Q) -> F,
    ) -> Self {
        self.route("GET", path)
            .protobuf(answer, None)
            .json(QueryString, answer, None)
    }

    /// Serves a function over gRPC, and as a DELETE of `path` with the message in its parameters.
    pub(super) fn delete<Q: ApiMessage, R: ApiMessage, F: Answering<R>>(
        self,
        path: &'static str,
        answer: fn(RequestContext, Q) -> F,
    ) -> Self {
        self.route("DELETE", path)
            .protobuf(answer, None)
            .json(PathParameters, answer, None)
    }

    /// Like [`Self::post_large`], for a call whose response decides its name in metrics.
    pub(super) fn post_counted_as<Q: ApiMessage + TokenLists, R: ApiMessage, F: Answering<R>>(
        self,
        path: &'static str,
        name: fn(&R) -> CallName,
        answer: fn(RequestContext, Q) -> F,
    ) -> Self {
        self.route("POST", path).protobuf(answer, Some(name)).json(
            LargeJsonBody,
            answer,
            Some(name),
        )
    }

    pub(super) fn protobuf<Q: ApiMessage, R: Message + 'static, F: Answering<R>>(
        self,
        answer: fn(RequestContext, Q) -> F,
        rename: Rename<R>,
    ) -> Self {
        let answer_encoded =
            move |api: &Arc<Api>, request: tonic::Request<Bytes>| -> EncodedResponse {
                let context = RequestContext::from_extensions(api, request.extensions());
                Box::pin(async move {
                    // On a decode error, return the same status code and text as tonic's own codec.
                    let message = Q::decode(request.into_inner())
                        .map_err(|error| Status::internal(error.to_string()))?;
                    let reply = answer(context?, message).await?;
                    let mut response = tonic::Response::new(reply.encode_to_vec().into());
                    if let Some(name) = rename {
                        response.extensions_mut().insert(name(&reply));
                    }
                    Ok(response)
                })
            };
        self.raw_grpc(move |api, request| async move {
            serve_unary(api, request, &answer_encoded).await
        })
    }

    pub(super) fn json<S: MessageSource<Q>, Q: ApiMessage, R: ApiMessage, F: Answering<R>>(
        self,
        _source: S,
        answer: fn(RequestContext, Q) -> F,
        rename: Rename<R>,
    ) -> Self {
        let spec = self.spec;
        let handle = move |api, request: Request| async move {
            let context = RequestContext::from_extensions(&api, request.extensions())?;
            let message = S::read(&api, spec, request).await?;
            let response = answer(context, message).await?;
            Ok::<_, ApiError>((
                rename.map(|name| Extension(name(&response))),
                Json(response),
            ))
        };
        self.raw_http(handle, openapi::messages::<Q, R>)
    }

    pub(super) fn raw_grpc<F>(
        self,
        handle: impl Fn(Arc<Api>, Request) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output: IntoResponse> + Send + 'static,
    {
        Self {
            grpc: Some(boxed(handle)),
            ..self
        }
    }

    pub(super) fn raw_http<F>(
        self,
        handle: impl Fn(Arc<Api>, Request) -> F + Send + Sync + 'static,
        describe: Describe,
    ) -> Self
    where
        F: Future<Output: IntoResponse> + Send + 'static,
    {
        Self {
            http: Some((boxed(handle), describe)),
            ..self
        }
    }

    pub(super) fn has_route(&self, method: &str, path: &str) -> bool {
        let fits = |own: &str| {
            own.split_once('{')
                .map_or(own == path, |(start, _)| path.starts_with(start))
        };
        self.route
            .is_some_and(|(own_method, own)| own_method == method && fits(own))
    }
}

fn boxed<F>(handle: impl Fn(Arc<Api>, Request) -> F + Send + Sync + 'static) -> Handler
where
    F: Future<Output: IntoResponse> + Send + 'static,
{
    Box::new(move |api, request| {
        handle(api, request)
            .map(IntoResponse::into_response)
            .boxed()
    })
}

pub(super) fn grpc_server<R: Message + 'static, Q: Message + Default + 'static>(
    api: &Api,
) -> Grpc<ProstCodec<R, Q>> {
    Grpc::new(ProstCodec::default()).max_decoding_message_size(api.limits.body_bytes)
}
