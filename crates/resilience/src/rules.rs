//! Thresholds and timeouts for retries and ejection.

use std::time::Duration;

/// The interval at which to call [`Breakers::tick`](crate::Breakers::tick). Engines' metrics are
/// read as often.
pub const TICK: Duration = Duration::from_secs(1);

/// The time limit of a probe. An engine that is not overloaded needs a small part of it for two
/// tokens.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The limits of [`Breakers`](crate::Breakers). A flag sets `abandon_after`. The simulation changes
/// one at a time, to show that the rule is needed.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Rules {
    /// How long requests must wait without progress, beyond their prefill time, before an engine
    /// counts as silent. 2 s covers two scrapes of its metrics.
    pub stall: Duration,
    /// How long an engine may be silent while a peer makes progress, before it is ejected. 4 s is
    /// longer than a peer's last progress stays valid, so a pause of all engines ejects none.
    pub eject_after: Duration,
    /// How long an engine may be silent while a peer makes progress, before partly generated
    /// responses are abandoned. Applies if at most half of the engines are silent. An engine may
    /// compile kernels for minutes. After a pause of most engines, waiting requests stay this long
    /// too.
    pub abandon_after: Duration,
    /// If false, silence counts against an engine even while no peer works.
    pub needs_witness: bool,
    /// Number of further engines that may receive a request after a failure that the request may
    /// have caused. One is enough to distinguish a bad engine from a bad request.
    pub engines_after_harm: u8,
    /// The retry tokens that each new request adds. 0.2 is Linkerd's default.
    pub retry_share: f64,
    /// Maximum retry tokens of a group. 10 lets a quiet gateway retry a short burst.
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
