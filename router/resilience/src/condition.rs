//! An engine's health as a gateway sees it.

use std::time::Duration;

/// The result of a probe, the gateway's own test request: a completion of two tokens, sent without
/// a client's credential.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    /// The engine has generated the tokens.
    Served,
    /// The answer proves nothing: the engine may need a key, or serve only embeddings.
    Rejected,
    /// The engine is alive, but full.
    Refused,
    /// The engine has answered with an error of its own. It may serve other requests all the same.
    Erred,
    /// The engine's core is dead, the connection was lost, or its host cannot be reached.
    Failed,
    /// The engine's host refused the connection. This does not imply that open requests are stuck:
    /// an engine that shuts down closes its port and finishes them, and a dead one has already
    /// reset their connections.
    NotListening,
    /// No answer within [`PROBE_TIMEOUT`](crate::PROBE_TIMEOUT).
    TimedOut,
}

/// An engine's availability, according to connection attempts and its metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Presence {
    /// Nothing is known to be wrong. Missing metrics prove nothing.
    #[default]
    Up,
    /// The engine's metrics show that it is asleep.
    Asleep,
    /// The engine accepts no connections.
    Unreachable,
}

/// Why an engine is ejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EjectionReason {
    /// The engine fails probes, or requests that its peers serve.
    Errors,
    /// The engine makes no progress on its waiting requests, while another engine of its model
    /// does.
    Stalled,
}

/// Whether an engine receives requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The engine receives requests.
    Ready,
    /// The engine is being tested after an ejection. It receives one request at a time, unless it
    /// is generating a response.
    HalfOpen,
    /// The engine makes no progress, and probes are inconclusive. New requests go to its peers, to
    /// test whether the peers make progress.
    Avoided,
    /// The engine is ejected: its circuit breaker is open. The cause may also be the network, so at
    /// most half of the engines are excluded from routing.
    Open {
        /// The time of the ejection.
        since: Duration,
        /// The reason for the ejection.
        reason: EjectionReason,
    },
    /// The engine's metrics show that it is asleep.
    Asleep,
    /// The engine accepts no connections.
    Unreachable,
}

impl Condition {
    /// The names of all conditions that count as an ejection.
    pub const FAILURES: [&str; 3] = ["errors", "stalled", "unreachable"];

    /// Returns one word for logs, metrics and the status page.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::HalfOpen => "half_open",
            Self::Avoided => "avoided",
            Self::Open { reason, .. } => match reason {
                EjectionReason::Errors => "errors",
                EjectionReason::Stalled => "stalled",
            },
            Self::Asleep => "asleep",
            Self::Unreachable => "unreachable",
        }
    }
}
