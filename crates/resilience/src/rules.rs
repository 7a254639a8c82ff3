//! The numbers in the rules for retries and ejection.

use std::time::Duration;

/// The interval at which to call [`Breakers::tick`](crate::Breakers::tick). Engines' metrics are read as often.
pub const TICK: Duration = Duration::from_secs(1);

/// The time limit of a probe. An engine that is not overloaded needs a small part of it for two tokens.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The limits of [`Breakers`](crate::Breakers). A flag sets `abandon_after`. The simulation changes one at a time, to
/// show that the rule is needed.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Rules {
    /// The time that requests wait at an engine, besides their prefill, until it is silent. 2 s covers two scrapes of
    /// its metrics.
    pub stall: Duration,
    /// The time that an engine is silent while a peer works, until it is ejected. 4 s is longer than a peer's last work
    /// counts, so a pause of all engines never reaches it.
    pub eject_after: Duration,
    /// The same time until begun answers are given up, if at most half of the engines are silent. An engine may
    /// compile kernels for minutes. After a pause of most engines, waiting requests stay this long too.
    pub abandon_after: Duration,
    /// If false, silence counts against an engine even while no peer works.
    pub needs_witness: bool,
    /// The number of engines that get a request after a failure that it may have caused. One tells a bad engine from
    /// a bad request.
    pub engines_after_harm: u8,
    /// The retry tokens that each new request adds. 0.2 is Linkerd's default.
    pub retry_share: f64,
    /// The most retry tokens of a group. 10 lets a quiet gateway retry a short burst.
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
