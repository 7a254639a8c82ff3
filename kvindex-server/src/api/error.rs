//! API errors: the gRPC code, HTTP status and name of each kind, and the conversions from other
//! modules' errors.

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use kvindex_core::QueryError;
use kvindex_proto::v1;
use serde::Serialize;
use std::time::Duration;
use tonic::Code as Grpc;
use utoipa::ToSchema;

use crate::access::{AuthError, Denied, NoTurn, RETRY_AFTER, RateLimited, ShareExceeded};
use crate::cluster::{PushError, WorkerError};
use crate::node::{PublishError, RegisterError};
use kvindex_engines::workers::FieldError;
use strum::VariantArray;

/// Maximum length of an error's message and field in bytes, needed because they may quote the
/// request.
const MAX_TEXT_BYTES: usize = 2 << 10;

/// Kind of an API error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::VariantArray)]
pub(crate) enum ApiErrorKind {
    Invalid,
    NotFound,
    Exists,
    Precondition,
    TooLarge,
    Exhausted,
    Unauthenticated,
    Denied,
    TimedOut,
    Cancelled,
    MethodNotAllowed,
    Unavailable,
    Internal,
}

impl ApiErrorKind {
    fn grpc_code(self) -> Grpc {
        match self {
            Self::Invalid => Grpc::InvalidArgument,
            Self::NotFound => Grpc::NotFound,
            Self::Exists => Grpc::AlreadyExists,
            Self::Precondition => Grpc::FailedPrecondition,
            Self::TooLarge | Self::Exhausted => Grpc::ResourceExhausted,
            Self::Unauthenticated => Grpc::Unauthenticated,
            Self::Denied => Grpc::PermissionDenied,
            Self::TimedOut => Grpc::DeadlineExceeded,
            Self::Cancelled => Grpc::Cancelled,
            Self::MethodNotAllowed => Grpc::Unimplemented,
            Self::Unavailable => Grpc::Unavailable,
            Self::Internal => Grpc::Internal,
        }
    }

    fn http_status(self) -> StatusCode {
        match self {
            Self::Invalid => StatusCode::BAD_REQUEST,
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::Exists => StatusCode::CONFLICT,
            Self::Precondition => StatusCode::PRECONDITION_FAILED,
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Exhausted => StatusCode::TOO_MANY_REQUESTS,
            Self::Unauthenticated => StatusCode::UNAUTHORIZED,
            Self::Denied => StatusCode::FORBIDDEN,
            Self::TimedOut => StatusCode::REQUEST_TIMEOUT,
            // nginx's "client closed request", which gRPC's own mapping uses too.
            Self::Cancelled => StatusCode::from_u16(499).expect("a status has three digits"),
            Self::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
            Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Self::Internal => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    /// Returns the name in JSON and metrics, which is that of the gRPC code.
    pub(super) fn name(self) -> &'static str {
        grpc_code_name(self.grpc_code())
    }
}

/// An error returned to the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApiError {
    kind: ApiErrorKind,
    message: String,
    field: String,
    /// How long the caller should wait before a retry; `None` if unknown.
    retry_after: Option<Duration>,
}

impl ApiError {
    pub(crate) fn new(kind: ApiErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: shortened(message.into()),
            field: String::new(),
            retry_after: None,
        }
    }

    /// Sets how long the caller should wait before a retry.
    pub(crate) fn retry_after(mut self, after: Option<Duration>) -> Self {
        self.retry_after = after;
        self
    }

    /// Creates an error about one field. The message contains the field's name too, because a gRPC
    /// status has no field for it.
    pub(crate) fn for_field(
        kind: ApiErrorKind,
        field: impl Into<String>,
        message: impl AsRef<str>,
    ) -> Self {
        let field = shortened(field.into());
        let message = format!("{field}: {}", message.as_ref());
        Self {
            field,
            ..Self::new(kind, message)
        }
    }

    pub(crate) fn invalid(field: impl Into<String>, message: impl AsRef<str>) -> Self {
        Self::for_field(ApiErrorKind::Invalid, field, message)
    }

    /// Creates an error about a count above its limit. `what` is the unit, in plural.
    pub(crate) fn over_limit(
        field: impl Into<String>,
        what: &str,
        found: usize,
        limit: usize,
    ) -> Self {
        Self::for_field(
            ApiErrorKind::TooLarge,
            field,
            format!("{found} {what}, the limit is {limit}"),
        )
    }

    /// Returns whether an authenticated caller lacks a right.
    pub(crate) fn is_denied(&self) -> bool {
        self.kind == ApiErrorKind::Denied
    }

    /// Returns whether the call was refused for overload or by a rate limit.
    pub(super) fn is_due_to_load(&self) -> bool {
        matches!(self.kind, ApiErrorKind::Exhausted | ApiErrorKind::TimedOut)
    }

    /// Returns whether the request is invalid or too large, so that it can never succeed.
    pub(crate) fn is_invalid(&self) -> bool {
        matches!(self.kind, ApiErrorKind::Invalid | ApiErrorKind::TooLarge)
    }

    /// Returns whether the request exceeds a size limit, so that a smaller one may succeed.
    pub(crate) fn is_too_large(&self) -> bool {
        self.kind == ApiErrorKind::TooLarge
    }

    /// Prefixes the field with the name of the field that contains it.
    pub(crate) fn within(mut self, outer: &str) -> Self {
        if self.field.is_empty() {
            self.field = outer.to_owned();
            self.message = format!("{outer}: {}", self.message);
        } else {
            self.message = format!("{outer}.{}", self.message);
            self.field = format!("{outer}.{}", self.field);
        }
        self
    }

    /// Converts the error to a protocol message.
    pub(crate) fn to_message(&self) -> v1::Error {
        v1::Error {
            code: self.kind.name().into(),
            message: self.message.clone(),
            field: self.field.clone(),
        }
    }
}

/// Shortens a long text by removing its middle. The end is kept because it usually contains the
/// remedy.
pub(crate) fn shortened(text: String) -> String {
    if text.len() <= MAX_TEXT_BYTES {
        return text;
    }
    let bytes = text.as_bytes();
    let half = MAX_TEXT_BYTES / 2;
    let start = String::from_utf8_lossy(&bytes[..half]);
    let end = String::from_utf8_lossy(&bytes[bytes.len() - half..]);
    format!("{start}…{end}")
}

impl From<ApiError> for tonic::Status {
    fn from(error: ApiError) -> Self {
        let mut status = Self::new(error.kind.grpc_code(), error.message);
        if let Some(after) = error.retry_after {
            // gRPC libraries that retry automatically read `grpc-retry-pushback-ms`, not
            // `retry-after`.
            status
                .metadata_mut()
                .insert("retry-after", whole_seconds(after).into());
            let millis = u64::try_from(after.as_millis()).unwrap_or(u64::MAX).max(1);
            status
                .metadata_mut()
                .insert("grpc-retry-pushback-ms", millis.into());
        }
        status
    }
}

/// Rounds up to whole seconds, the unit of the `retry-after` header.
fn whole_seconds(after: Duration) -> u64 {
    after.as_secs() + u64::from(after.subsec_nanos() > 0)
}

/// Body of every HTTP error.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct ErrorBody {
    error: v1::Error,
}

impl ApiError {
    /// Returns the body of the error's HTTP response.
    pub(super) fn to_json(&self) -> String {
        let error = self.to_message();
        serde_json::json!(ErrorBody { error }).to_string()
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = self.kind.http_status();
        let mut response = (
            status,
            Json(ErrorBody {
                error: self.to_message(),
            }),
        )
            .into_response();
        if let Some(after) = self.retry_after {
            response
                .headers_mut()
                .insert(header::RETRY_AFTER, whole_seconds(after).into());
        }
        if self.kind == ApiErrorKind::Unauthenticated {
            let scheme = HeaderValue::from_static("Bearer realm=\"kvindex\"");
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, scheme);
        }
        response
    }
}

/// Returns the name of an HTTP status, for metrics.
pub(crate) fn http_code_name(status: StatusCode) -> &'static str {
    let mut kinds = ApiErrorKind::VARIANTS.iter();
    match kinds.find(|kind| kind.http_status() == status) {
        Some(kind) => kind.name(),
        None if status.is_success() || status.is_redirection() => "ok",
        None if status.is_client_error() => ApiErrorKind::Invalid.name(),
        None => "internal",
    }
}

/// Returns the name of a gRPC status, for metrics.
pub(crate) fn grpc_code_name(code: Grpc) -> &'static str {
    match code {
        Grpc::Unknown | Grpc::Aborted | Grpc::DataLoss => "internal",
        _ => kvindex_proto::code_name(code),
    }
}

impl From<AuthError> for ApiError {
    fn from(error: AuthError) -> Self {
        Self::new(ApiErrorKind::Unauthenticated, error.to_string())
    }
}

impl From<Denied> for ApiError {
    fn from(error: Denied) -> Self {
        Self::new(ApiErrorKind::Denied, error.to_string())
    }
}

impl From<RateLimited> for ApiError {
    fn from(error: RateLimited) -> Self {
        Self::new(ApiErrorKind::Exhausted, error.to_string()).retry_after(error.retry_after)
    }
}

impl From<ShareExceeded> for ApiError {
    fn from(error: ShareExceeded) -> Self {
        if error.is_permanent {
            return Self::new(ApiErrorKind::TooLarge, error.to_string());
        }
        Self::new(ApiErrorKind::Exhausted, error.to_string()).retry_after(Some(RETRY_AFTER))
    }
}

impl From<NoTurn> for ApiError {
    fn from(error: NoTurn) -> Self {
        match error {
            NoTurn::Overloaded => {
                Self::new(ApiErrorKind::Exhausted, error.to_string()).retry_after(Some(RETRY_AFTER))
            }
            NoTurn::DeadlinePassed => Self::new(ApiErrorKind::TimedOut, error.to_string()),
        }
    }
}

/// Converts an error in reading a request's body. If the body exceeded a time or memory limit, the
/// `tonic::Status` of that refusal is somewhere in the error's chain of sources.
impl From<axum::Error> for ApiError {
    fn from(error: axum::Error) -> Self {
        let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(&error);
        while let Some(this) = cause {
            if let Some(status) = this.downcast_ref::<tonic::Status>() {
                let kind = if status.code() == Grpc::DeadlineExceeded {
                    ApiErrorKind::TimedOut
                } else {
                    ApiErrorKind::Exhausted
                };
                return Self::new(kind, status.message());
            }
            cause = this.source();
        }
        Self::new(
            ApiErrorKind::Invalid,
            format!("the body could not be read: {error}"),
        )
    }
}

impl From<FieldError> for ApiError {
    fn from(error: FieldError) -> Self {
        Self::invalid(error.field, error.message)
    }
}

impl From<QueryError> for ApiError {
    fn from(error: QueryError) -> Self {
        Self::new(ApiErrorKind::Invalid, error.to_string())
    }
}

impl From<RegisterError> for ApiError {
    fn from(error: RegisterError) -> Self {
        match error {
            RegisterError::Differs { .. } => {
                Self::for_field(ApiErrorKind::Exists, "worker_id", error.to_string())
            }
            RegisterError::TooManyStreams(_) => {
                Self::for_field(ApiErrorKind::Exhausted, "streams", error.to_string())
            }
            RegisterError::TooMany { .. } => {
                Self::for_field(ApiErrorKind::Exhausted, "worker_id", error.to_string())
            }
        }
    }
}

impl From<PublishError> for ApiError {
    fn from(error: PublishError) -> Self {
        let (kind, field) = match &error {
            PublishError::UnknownWorker(_) => (ApiErrorKind::NotFound, "worker_id"),
            PublishError::OtherRegistration(_) => (ApiErrorKind::Precondition, "worker_id"),
            PublishError::HasPublisher { .. } => (ApiErrorKind::Precondition, "dp_rank"),
            PublishError::Gap { .. } => (ApiErrorKind::Precondition, "seq"),
            PublishError::OldGeneration { .. } => (ApiErrorKind::Precondition, "generation"),
            PublishError::Undecodable(_) => (ApiErrorKind::Invalid, "payload"),
        };
        Self::for_field(kind, field, error.to_string())
    }
}

impl From<WorkerError> for ApiError {
    fn from(error: WorkerError) -> Self {
        match error {
            WorkerError::Cluster(error) => error.into(),
            WorkerError::Register(error) => error.into(),
        }
    }
}

impl From<PushError> for ApiError {
    fn from(error: PushError) -> Self {
        match error {
            PushError::Cluster(error) => error.into(),
            PushError::Publish(error) => error.into(),
        }
    }
}
