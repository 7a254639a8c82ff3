//! The names of gRPC status codes, as they appear in `v1::Error::code` and in metrics.

use tonic::Code;

/// Returns the name of a status code in snake case, such as `invalid_argument`.
#[must_use]
pub fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "ok",
        Code::Cancelled => "cancelled",
        Code::Unknown => "unknown",
        Code::InvalidArgument => "invalid_argument",
        Code::DeadlineExceeded => "deadline_exceeded",
        Code::NotFound => "not_found",
        Code::AlreadyExists => "already_exists",
        Code::PermissionDenied => "permission_denied",
        Code::ResourceExhausted => "resource_exhausted",
        Code::FailedPrecondition => "failed_precondition",
        Code::Aborted => "aborted",
        Code::OutOfRange => "out_of_range",
        Code::Unimplemented => "unimplemented",
        Code::Internal => "internal",
        Code::Unavailable => "unavailable",
        Code::DataLoss => "data_loss",
        Code::Unauthenticated => "unauthenticated",
    }
}

/// Parses the result of [`code_name`]. Returns [`Code::Unknown`] for any other text.
///
/// ```
/// use kvindex_proto::{code_name, parse_code, tonic::Code};
///
/// assert_eq!(parse_code(code_name(Code::NotFound)), Code::NotFound);
/// ```
#[must_use]
pub fn parse_code(name: &str) -> Code {
    let numbers = Code::Ok as i32..=Code::Unauthenticated as i32;
    let mut codes = numbers.map(Code::from_i32);
    codes
        .find(|code| code_name(*code) == name)
        .unwrap_or(Code::Unknown)
}
