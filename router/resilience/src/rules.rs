//! Thresholds and timeouts for retries and ejection.

use std::time::Duration;

/// The interval at which to call [`Breakers::tick`](crate::Breakers::tick). Engines' metrics are
/// read as often.
pub const TICK: Duration = Duration::from_secs(1);

/// The time limit of a probe, the gateway's own test request for two tokens. An engine that is not
/// overloaded needs much less time.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The limits of [`Breakers`](crate::Breakers). A command-line flag sets `abandon_after`. The
/// simulation varies one limit at a time, to show that each rule is needed.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Rules {
    /// How long requests must wait without progress, beyond their prefill time, before an engine
    /// counts as silent. 2 s covers two scrapes of its metrics.
    pub stall: Duration,
    /// How long an engine may be silent while a peer makes progress, before it is ejected. The
    /// default of 4 s exceeds the 3 s for which a peer that has stopped still counts as making
    /// progress, so no engine is ejected if all pause together.
    pub eject_after: Duration,
    /// How long an engine may be silent while a peer makes progress, before partly generated
    /// responses are abandoned. Applies if at most half of the engines are silent. The default is
    /// long because an engine may compile kernels for minutes. If most engines have paused
    /// together, requests without output also wait this long before they move to another engine.
    pub abandon_after: Duration,
    /// If false, silence counts against an engine even while no peer works.
    pub needs_witness: bool,
    /// Number of further engines that may receive a request after a failure that the request may
    /// have caused. One is enough to distinguish a bad engine from a bad request.
    pub engines_after_harm: u8,
    /// The tokens that each new request adds to its model's retry budget; a charged retry costs
    /// one. 0.2 is Linkerd's default.
    pub retry_share: f64,
    /// Maximum tokens in a model's retry budget. 10 lets a quiet gateway retry a short burst.
    pub retry_reserve: f64,
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            stall: Duration::from_secs(2),
            eject_after: Duration::from_secs(4),
            abandon_after: Duration::from_secs(300),
            needs_witness: true,
            engines_after_harm: 1,
            retry_share: 0.2,
            retry_reserve: 10.0,
        }
    }
}
