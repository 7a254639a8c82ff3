//! The result of a routing call. It is never an error.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use kvindex_proto::{parse_code, v1};

use crate::error::CallError;

/// Minimum time between two warnings of one kind. While the index is down, every request would
/// cause one.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The result of a query. A query *fails open*: if the index is down, it returns `Unknown` instead
/// of an error.
///
/// ```
/// use kvindex_client::{Answer, Client, ClientConfig, PromptTokens};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), kvindex_client::ConnectError> {
/// // No node listens on this port.
/// let client = Client::connect(ClientConfig::new("127.0.0.1:1"))?;
/// let answer = client.match_prompt(&PromptTokens::new("llama", &[1, 2, 3])).await;
/// assert!(matches!(answer, Answer::Unknown(_)));
/// assert!(answer.workers().is_empty());
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::large_enum_variant)] // the large variant is the usual one
#[must_use = "the answer may be `Unknown`"]
pub enum Answer {
    /// The index answered. If the query cannot match, `no_match` says why.
    Known(v1::MatchResponse),
    /// The index did not answer. Route without it. The first such answer is logged as a warning,
    /// later ones at most once a minute.
    Unknown(CallError),
}

impl Answer {
    /// Returns the response, or `None` if the index did not answer.
    ///
    /// ```
    /// use kvindex_client::{Answer, v1::MatchResponse};
    ///
    /// assert!(Answer::Known(MatchResponse::default()).known().is_some());
    /// ```
    #[must_use]
    pub fn known(self) -> Option<v1::MatchResponse> {
        match self {
            Self::Known(response) => Some(response),
            Self::Unknown(_) => None,
        }
    }

    /// Returns the match of the worker with this address (`host:port` or a base URL) or else this
    /// id. A worker that has none of the prompt matches 0 tokens. `None` means that the index does
    /// not know the worker for this model, that a filter excludes it, or that no node answered.
    ///
    /// If several data-parallel ranks or workers share the name, the result is their longest match,
    /// and holds only for its `dp_rank`. Use [`rank`](Self::rank) to get another.
    ///
    /// Only the matches in [`workers`](Self::workers) have labels and all tiers.
    /// O(workers), so iterate over [`lengths`](Self::lengths) to score a large fleet.
    #[must_use]
    pub fn worker(&self, name: &str) -> Option<v1::WorkerMatch> {
        self.look_up(name, None)
    }

    /// Like [`worker`](Self::worker), for one data-parallel rank.
    #[must_use]
    pub fn rank(&self, name: &str, dp_rank: u32) -> Option<v1::WorkerMatch> {
        self.look_up(name, Some(dp_rank))
    }

    fn look_up(&self, name: &str, dp_rank: Option<u32>) -> Option<v1::WorkerMatch> {
        let host_and_port = host_and_port(name);
        // Addresses come first: a worker's id is often the address of only its first rank.
        self.longest(dp_rank, |_, address| address == Some(&host_and_port))
            .or_else(|| self.longest(dp_rank, |id, _| id == name))
    }

    /// Returns the longest match whose worker id and address satisfy `is_named`.
    fn longest(
        &self,
        dp_rank: Option<u32>,
        is_named: impl Fn(&str, Option<&str>) -> bool,
    ) -> Option<v1::WorkerMatch> {
        let Self::Known(response) = self else {
            return None;
        };
        let is_rank = |rank| dp_rank.is_none_or(|wanted| wanted == rank);
        let mut rows = response.workers.iter();
        if let Some(row) = rows
            .find(|row| is_rank(row.dp_rank) && is_named(&row.worker_id, row.address.as_deref()))
        {
            return Some(row.clone());
        }
        let stream = self
            .lengths()
            .find(|stream| is_rank(stream.dp_rank) && is_named(stream.worker_id, stream.address))?;
        let mut row = stream.to_match();
        row.uncached_tokens = response.prompt_tokens.saturating_sub(row.matched_tokens);
        Some(row)
    }

    /// Returns the matches of all workers in short form, longest first; none if the index did not
    /// answer, or if the query switched them off.
    pub fn lengths(&self) -> impl Iterator<Item = v1::StreamLength<'_>> {
        let lengths = match self {
            Self::Known(response) => &response.lengths[..],
            Self::Unknown(_) => &[],
        };
        lengths.iter().flat_map(v1::MatchLength::streams)
    }

    /// Returns the best matches in detail, 16 by default; none if the index did not answer. Ties go
    /// to the lowest worker ids, so a router should not choose from these alone.
    #[must_use]
    pub fn workers(&self) -> &[v1::WorkerMatch] {
        match self {
            Self::Known(response) => &response.workers,
            Self::Unknown(_) => &[],
        }
    }

    /// Converts the result of one query.
    pub(crate) fn from_parts(
        response: Option<v1::MatchResponse>,
        error: Option<v1::Error>,
    ) -> Self {
        static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);
        let Some(response) = response else {
            let error = error.unwrap_or_default();
            return Self::unknown(CallError::Refused {
                code: parse_code(&error.code),
                message: error.message,
                retry_after: None,
            });
        };
        // Do not warn about short prompts or unknown LoRA adapters, which are part of normal
        // traffic.
        if let Some(no_match) = &response.no_match
            && !matches!(
                no_match.reason(),
                v1::NoMatchReason::ShortPrompt | v1::NoMatchReason::UnknownAdapter
            )
            && is_due(&LAST_WARNING, Instant::now())
        {
            tracing::warn!(reason = no_match.message, "query to kvindex cannot match");
        }
        Self::Known(response)
    }

    pub(crate) fn unknown(reason: CallError) -> Self {
        static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);
        if is_due(&LAST_WARNING, Instant::now()) {
            tracing::warn!(%reason, "no answer from kvindex; routing without it");
        } else {
            tracing::debug!(%reason, "no answer from kvindex; routing without it");
        }
        Self::Unknown(reason)
    }
}

/// Returns true if a warning is due, and records its time in `last`.
fn is_due(last: &Mutex<Option<Instant>>, now: Instant) -> bool {
    let Ok(mut last) = last.try_lock() else {
        return false;
    };
    let is_due = last.is_none_or(|last| now.saturating_duration_since(last) >= WARNING_INTERVAL);
    if is_due {
        *last = Some(now);
    }
    is_due
}

/// Returns `host:port` for a base URL such as `https://host/v1`, as a node stores it.
fn host_and_port(name: &str) -> String {
    let url = name.trim_end_matches('/');
    let url = url.strip_suffix("/v1").unwrap_or(url);
    let Some((scheme, authority)) = url.split_once("://") else {
        return url.to_owned();
    };
    if authority.contains(':') && !authority.ends_with(']') {
        return authority.to_owned();
    }
    let port = if scheme == "https" { 443 } else { 80 };
    format!("{authority}:{port}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_warning_is_logged_then_one_per_minute() {
        let last = Mutex::new(None);
        let start = Instant::now();
        let logged =
            [0, 1, 59, 60, 61].map(|seconds| is_due(&last, start + Duration::from_secs(seconds)));
        assert_eq!(logged, [true, false, false, true, false]);
    }
}
