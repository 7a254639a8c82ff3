//! Arrival time and timeout of a call. The timeout comes from the `grpc-timeout` header, for both
//! gRPC and HTTP/JSON.

use axum::http::HeaderMap;
use std::time::Duration;
use tokio::time::Instant;

use crate::access::WaitLimit;

/// The arrival time of a request's headers, and the caller's timeout from that time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Arrived {
    at: Instant,
    timeout: Option<Duration>,
}

impl Arrived {
    /// Returns the arrival recorded by the middleware, or else the current time.
    pub(super) fn for_request<T>(request: &axum::http::Request<T>) -> Self {
        request
            .extensions()
            .get()
            .copied()
            .unwrap_or_else(|| Self::now(request.headers()))
    }

    /// Returns an arrival at the current time. An invalid `grpc-timeout` is ignored.
    pub(super) fn now(headers: &HeaderMap) -> Self {
        let timeout = headers
            .get("grpc-timeout")
            .and_then(|value| parse_timeout(value.to_str().ok()?));
        Self {
            at: Instant::now(),
            timeout,
        }
    }

    /// Returns the time since the arrival.
    pub(super) fn elapsed(self) -> Duration {
        self.at.elapsed()
    }

    /// Returns the caller's deadline, if it sent a timeout.
    pub(super) fn deadline(self) -> Option<Instant> {
        self.at.checked_add(self.timeout?)
    }

    /// Returns the microseconds since the arrival.
    pub(crate) fn micros(self) -> u64 {
        u64::try_from(self.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Returns the time until the caller's deadline; `None` if it has none.
    pub(super) fn time_left(self) -> Option<Duration> {
        Some(self.timeout?.saturating_sub(self.elapsed()))
    }

    /// Returns how long to wait for a shared KV-cache pool or another node: half of the time until
    /// the caller's deadline. If they do not respond, an answer without their data still arrives in
    /// time.
    pub(super) fn remote_wait_limit(self) -> Option<Duration> {
        Some(self.time_left()? / 2)
    }

    /// Returns how long a query may wait for its turn.
    pub(super) fn wait_limit(self) -> WaitLimit {
        WaitLimit::new(self.at, self.timeout)
    }
}

/// Parses gRPC's form of a duration: at most eight digits and a unit.
/// Source: <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count * 3600)),
        "M" => Some(Duration::from_secs(count * 60)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeouts_are_parsed() {
        for (text, nanos) in [
            ("1H", 3_600_000_000_000),
            ("100m", 100_000_000),
            ("7u", 7_000),
            ("0n", 0),
        ] {
            assert_eq!(
                parse_timeout(text),
                Some(Duration::from_nanos(nanos)),
                "{text}"
            );
        }
        for text in ["", "m", "1", "1x", "123456789S", "-1S", "é"] {
            assert_eq!(parse_timeout(text), None, "{text}");
        }
    }
}
