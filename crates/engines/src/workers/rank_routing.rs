//! How a request reaches one data-parallel rank of a worker: by a header, or by a port of its own.

use serde::{Deserialize, Serialize};

/// How a request selects a rank.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RankRouting {
    /// `X-data-parallel-rank` is the rank's number.
    #[default]
    GlobalHeader,
    /// The header counts the worker's ranks from 0, as vLLM does with hybrid or external load balancing.
    LocalHeader,
    /// The worker's first rank serves at its address, and each further one on the next port.
    PortPerRank,
}

impl RankRouting {
    #[allow(clippy::trivially_copy_pass_by_ref)] // serde's signature
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}
