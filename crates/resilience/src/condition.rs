//! What a gateway knows about an engine.

use std::time::Duration;

/// The result of a probe: a completion of two tokens, without a client's credential.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    /// The engine has generated the tokens.
    Served,
    /// The answer proves nothing: the engine may need a key, or serve only embeddings.
    Rejected,
    /// The engine is alive, but full.
    Refused,
    /// The engine has answered with an error of its own, the connection was lost, or its host cannot be reached.
    Failed,
    /// Its host has refused the connection. That is no evidence against open requests: an engine that shuts down closes
    /// its port and finishes them, and one that has died has reset their connections.
    NotListening,
    /// No answer within [`PROBE_TIMEOUT`](crate::PROBE_TIMEOUT).
    TimedOut,
}

/// What connections to an engine and its metrics show.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Presence {
    /// Nothing is known to be wrong. Missing metrics prove nothing.
    #[default]
    Up,
    /// Its metrics show that it sleeps.
    Asleep,
    /// It accepts no connections.
    Unreachable,
}

/// Why an engine is ejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EjectionReason {
    /// It fails probes, or requests that its peers serve.
    Errors,
    /// It is silent while a peer works.
    Stalled,
}

/// Whether an engine gets requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// It gets requests.
    Ready,
    /// It is back from an ejection, and gets one request at a time, unless it is generating an answer.
    HalfOpen,
    /// It is silent, and probes prove nothing. New requests go to its peers, to show whether those work.
    Avoided,
    /// It is ejected. The cause may also be the network, so at most half of the engines are kept out.
    Open {
        /// The time of the ejection.
        since: Duration,
        /// The evidence.
        reason: EjectionReason,
    },
    /// Its metrics show that it sleeps.
    Asleep,
    /// It accepts no connections.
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
