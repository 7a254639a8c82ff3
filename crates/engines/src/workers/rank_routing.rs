//! How a request reaches one data-parallel rank of a worker: by a header, or by a port of its own.

use kvindex_core::DpRank;
use serde::{Deserialize, Serialize};

use super::WorkerDefinition;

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

impl WorkerDefinition {
    /// Returns the address of a rank if it differs from the worker's.
    #[must_use]
    pub fn rank_address(&self, rank: DpRank) -> Option<String> {
        let offset = self.local_rank(rank).filter(|offset| *offset > 0)?;
        let address = self
            .spec
            .address
            .as_deref()
            .filter(|_| self.rank_routing == RankRouting::PortPerRank)?;
        let (host, port) = address.rsplit_once(':')?;
        let port = port
            .parse::<u16>()
            .ok()?
            .checked_add(offset.try_into().ok()?)?;
        Some(format!("{host}:{port}"))
    }

    /// Returns the value of `X-data-parallel-rank` for a rank if it differs from the rank's number.
    #[must_use]
    pub fn rank_header(&self, rank: DpRank) -> Option<u32> {
        let header = match self.rank_routing {
            RankRouting::GlobalHeader => rank.0,
            RankRouting::LocalHeader => self.local_rank(rank)?,
            RankRouting::PortPerRank => 0,
        };
        (header != rank.0).then_some(header)
    }

    fn local_rank(&self, rank: DpRank) -> Option<u32> {
        rank.0.checked_sub(self.streams.first()?.dp_rank.0)
    }
}
