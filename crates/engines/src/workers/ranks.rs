//! The data-parallel ranks of a worker, and how a request reaches one: by a header, or by a port of
//! its own.
//!
//! Each rank has its own KV cache, so a router must choose among ranks whether or not they publish
//! events. A rank without a stream of KV events is *unseen*: a scheduler can infer its cache only
//! from the requests that it has sent there.

use kvindex_core::DpRank;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

use super::{StreamSource, WorkerDefinition};

/// A rank without a stream of events.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnseenRank {
    /// Number of the rank.
    pub dp_rank: DpRank,
    /// The event stream that the engine reported for this rank, if kvindex does not subscribe to it
    /// because it may be another engine's; see [`EndpointUsers`](super::EndpointUsers).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub withheld: Option<StreamSource>,
}

/// How a request selects a rank.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RankRouting {
    /// `X-data-parallel-rank` is the rank's number.
    #[default]
    GlobalHeader,
    /// The header counts the worker's ranks from 0, as vLLM does with hybrid or external load
    /// balancing.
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
    /// Returns all ranks, with or without a stream. Empty for a worker whose events are pushed,
    /// because pushed events carry their own rank numbers.
    #[must_use]
    pub fn ranks(&self) -> BTreeSet<DpRank> {
        let with_stream = self.streams.iter().map(|stream| stream.dp_rank);
        let unseen = self.unseen_ranks.iter().map(|rank| rank.dp_rank);
        with_stream.chain(unseen).collect()
    }

    /// Sets the worker's ranks to the union of `ranks` and the ranks of its streams.
    pub fn set_ranks(&mut self, ranks: impl IntoIterator<Item = DpRank>) {
        let mut unseen: BTreeSet<_> = ranks.into_iter().collect();
        for stream in &self.streams {
            unseen.remove(&stream.dp_rank);
        }
        let without_stream = |dp_rank| UnseenRank {
            dp_rank,
            withheld: None,
        };
        self.unseen_ranks = unseen.into_iter().map(without_stream).collect();
    }

    /// Returns true if the worker has ranks, and none of them has a stream.
    #[must_use]
    pub fn lacks_events(&self) -> bool {
        self.streams.is_empty() && !self.unseen_ranks.is_empty()
    }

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
        rank.0.checked_sub(self.first_rank()?.0)
    }

    fn first_rank(&self) -> Option<DpRank> {
        let with_stream = self.streams.first().map(|stream| stream.dp_rank);
        let unseen = self.unseen_ranks.first().map(|rank| rank.dp_rank);
        with_stream.into_iter().chain(unseen).min()
    }
}
