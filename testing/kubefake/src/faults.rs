//! Injected faults.

use std::time::Duration;

/// Faults that stay active until they are reset.
#[derive(Debug, Clone)]
pub struct Faults {
    /// Answer every request with this status, such as 429 or 500.
    pub answer: Option<u16>,
    /// Report an expired resource version inside a stream with status 200, instead of as
    /// status 410.
    pub expire_in_stream: bool,
    /// Interval of bookmarks.
    pub bookmark_every: Duration,
    /// Delay of list requests.
    pub slow_lists: Duration,
}

impl Default for Faults {
    fn default() -> Self {
        Self {
            answer: None,
            expire_in_stream: false,
            bookmark_every: Duration::from_secs(60),
            slow_lists: Duration::ZERO,
        }
    }
}

/// A fault that hits every open watch once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WatchFault {
    /// The connection breaks.
    Cut,
    /// The connection breaks in the middle of a line.
    HalfLine,
    /// The server reports that the version has expired.
    Expire,
    /// The server reports an error with this status.
    Error(u16),
}
