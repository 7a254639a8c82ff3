//! The data-parallel ranks of a worker, and how a request reaches one: by a header, or by a port of
//! its own.
//!
//! Each rank has its own KV cache, so a router must choose among ranks whether or not they publish
//! events. A rank without a stream of KV events is *unseen*: a scheduler can infer its cache only
//! from the requests that it has sent there.
//!
//! Most engines start without KV events, and decode engines rarely get them. If ranks existed only
//! through their streams, such an engine could not be registered, and two ranks behind one address
//! would count as one cache.
//!
//! A rank also has no stream if its endpoint may be another engine's (`shared_endpoints.rs`),
//! because no match is better than a wrong one.

use kvindex_core::{DpRank, EngineKind};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;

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

/// The placement of an engine's data-parallel ranks on its machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RankSpread {
    ranks: u32,
    /// The machines of the first pipeline stage. Only they publish events.
    machines: u32,
}

impl RankSpread {
    /// Spreads `ranks` over `machines`, which are first divided among the pipeline `stages`.
    #[must_use]
    pub fn new(ranks: u32, machines: u32, stages: u32) -> Self {
        Self {
            ranks,
            machines: (machines / stages.max(1)).max(1),
        }
    }

    /// Returns the ranks that publish on a machine. A rank that spans several machines publishes on
    /// the first of them.
    #[must_use]
    pub fn on_machine(self, machine: u32) -> Range<u32> {
        let first_rank = |machine: u32| {
            let before = u64::from(machine.min(self.machines)) * u64::from(self.ranks);
            before.div_ceil(self.machines.into()) as u32
        };
        first_rank(machine)..first_rank(machine.saturating_add(1))
    }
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

    /// Returns the address of a rank's metrics if it differs from the worker's. SGLang serves
    /// those of all ranks at its first port.
    #[must_use]
    pub fn rank_metrics_address(&self, rank: DpRank) -> Option<String> {
        if self.spec.engine == EngineKind::Sglang {
            return None;
        }
        self.rank_address(rank)
    }

    /// Returns the value of `X-data-parallel-rank` for a rank if it differs from the rank's number.
    #[must_use]
    pub fn rank_header(&self, rank: DpRank) -> Option<u32> {
        let header = match self.rank_routing {
            RankRouting::GlobalHeader => rank.0,
            RankRouting::LocalHeader => self.local_rank(rank)?,
            // Each port of vLLM has one rank 0, whereas SGLang refuses any number but the rank's.
            RankRouting::PortPerRank if self.spec.engine == EngineKind::Sglang => rank.0,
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
