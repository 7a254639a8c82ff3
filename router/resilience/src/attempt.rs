//! Types that describe an attempt: one request sent to one engine.
//!
//! A request is retried only before its first output. The failure decides how often:
//!
//! | failure | limit |
//! | --- | --- |
//! | the engine did not get the request | 5 attempts in all |
//! | it refused the request (404, 429, 503) | 3 engines that get it |
//! | an error, a lost connection, or a hang | one more engine: the request may be the cause |
//! | it rejected the request (another 4xx, or 501) | one more engine: the first may be the cause |
//! | the operator's time limit has passed | no retry |
//!
//! So a request that crashes engines cannot take down the whole fleet, and a client's invalid
//! request reaches two engines.

use crate::EngineKey;
use std::time::Duration;

/// Why an attempt has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The engine did not get the request, for example because it accepts no connections.
    NotSent,
    /// The engine is alive and did no work: status 404, 429 or 503.
    Refused,
    /// A status that blames the client, such as 400, 401 or 422. It is the engine's fault if
    /// another engine then serves the request: the engine may have another API key, or lack a tool
    /// parser.
    Rejected,
    /// Another status from 500 on, or an error event.
    Error,
    /// The connection was lost after the request was sent.
    Broken,
    /// The gateway abandoned the attempt because the engine hangs. See [`Verdict`](crate::Verdict).
    Left,
    /// The operator's time limit has passed. The request is not retried, and counts against no
    /// engine.
    TimedOut,
}

impl Failure {
    /// Returns the failure that an engine's HTTP status shows; `None` for a success, and for an
    /// error that the request has caused. 501 only says that engines lack a feature.
    #[must_use]
    pub fn from_status(status: u16) -> Option<Self> {
        match status {
            404 | 429 | 503 => Some(Self::Refused),
            500 | 502.. => Some(Self::Error),
            _ => None,
        }
    }

    /// Returns true if the request may be the cause, so that it would fail or harm other engines
    /// too.
    pub(crate) fn may_be_caused_by_request(self) -> bool {
        matches!(
            self,
            Self::Rejected | Self::Error | Self::Broken | Self::Left
        )
    }
}

/// Whether an attempt's errors and *silence* (lack of progress) can be attributed to its engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Blame {
    /// The gateway calls the engine itself.
    #[default]
    Own,
    /// Something else may be the cause, such as the other engine of a prefill/decode pair behind a
    /// sidecar or proxy. Only a probe, the gateway's own test request, then counts as evidence
    /// against the engine.
    Shared,
}

/// How an engine sends its response.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ResponseForm {
    /// All at once, so the engine sends nothing while it generates.
    #[default]
    Whole,
    /// Token by token.
    Streamed,
}

/// What an engine has to do for a request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AttemptWork {
    /// How the engine responds.
    pub form: ResponseForm,
    /// Prompt tokens that the engine has to compute.
    pub uncached_tokens: u64,
    /// Prompt tokens that the engine probably has in its cache.
    pub cached_tokens: u64,
    /// Whether silence can be attributed to this engine.
    pub blame: Blame,
}

/// The state of an attempt that has not ended. The caller stores and updates it, so that it need
/// not call this crate for each piece of output.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OpenAttempt {
    /// What the engine has to do.
    pub work: AttemptWork,
    /// When the request was sent.
    pub sent_at: Duration,
    /// The data-parallel rank that has the request, if the engine has several and that is known.
    pub rank: Option<u32>,
    /// True once the engine has sent a part of the answer. Headers and comments do not count.
    pub has_output: bool,
    /// True while the response is not read, because the client has not taken the last piece.
    pub waits_for_client: bool,
}

impl OpenAttempt {
    /// Returns true if the engine, which last made progress at `worked_at`, may have generated
    /// tokens for this attempt.
    pub(crate) fn may_have_tokens(&self, worked_at: Option<Duration>) -> bool {
        self.has_output || self.work.form == ResponseForm::Whole && worked_at >= Some(self.sent_at)
    }

    /// Returns how a lack of progress on this attempt is attributed, or `None` if a healthy engine
    /// would show no progress either.
    pub(crate) fn blame_for_silence(&self, metrics: MetricsView) -> Option<Blame> {
        if self.waits_for_client {
            return None;
        }
        match (self.work.form, metrics) {
            (ResponseForm::Streamed, _) | (ResponseForm::Whole, MetricsView::ShowsWork) => {
                Some(self.work.blame)
            }
            (ResponseForm::Whole, MetricsView::HidesWork) => None,
            (ResponseForm::Whole, MetricsView::Missing) => Some(Blame::Shared),
        }
    }
}

/// An attempt that has begun. Pass it to [`Breakers::end`](crate::Breakers::end).
#[derive(Debug)]
#[must_use = "an attempt that is not ended stays open at its engine"]
pub struct Attempt {
    pub(crate) engine: EngineKey,
    pub(crate) blame: Blame,
    pub(crate) is_trial: bool,
}

impl Attempt {
    /// Returns the engine to which the request was sent.
    #[must_use]
    pub fn engine(&self) -> EngineKey {
        self.engine
    }
}

/// How an attempt has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The engine has sent its whole answer.
    Served,
    /// The client disconnected, or the engine rejected the request because of a client error.
    Cancelled,
    /// The engine has not served the request.
    Failed {
        /// The cause.
        failure: Failure,
        /// False if no attempt can follow, for example because the client has a part of the answer.
        may_retry: bool,
    },
}

/// Whether an engine's metrics would show work that has no output: a prefill, or an answer that is
/// not streamed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricsView {
    /// The metrics are recent, and either include *step counters*, which change whenever the engine
    /// computes, or show no requests.
    ShowsWork,
    /// The scrape has no step counters or returns an error, or the engine's host refuses the
    /// connection.
    HidesWork,
    /// The metrics endpoint does not respond. Only a probe can show whether the rest of the engine
    /// has stopped too.
    Missing,
}
