//! Completes a worker's definition with the values that its engine reports.
//!
//! A rank still serves requests if kvindex cannot subscribe to its events, so it stays in the
//! definition, without a stream until a subscription is possible.
//!
//! So kvindex can be tried before the engines are restarted with KV events. If an engine does not
//! report its event ports, the usual port 5557 is not tried: with two engines on a machine, one
//! would get the other's blocks.

use kvindex_core::{DpRank, EngineKind};
use std::collections::BTreeSet;

use crate::client::EngineAddress;
use crate::probing::describe::EngineDescription;
use crate::probing::event_sources::{EventSocket, EventSource};
use crate::probing::transfer_report::{ReportGap, TransferReport};
use crate::workers::{
    EngineField, FieldError, RankRouting, RawStream, TransferSettings, WorkerDefinition, sources,
};

/// The reason why an engine's description does not let kvindex subscribe to the KV events of all
/// its ranks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnusableEvents {
    /// The engine publishes no KV events.
    Off,
    /// The engine does not report whether or where it publishes, like vLLM before 0.31.
    NotReported,
    /// Some ranks run on other machines, whose addresses the engine does not report.
    SeveralMachines,
    /// This rank does not publish on a TCP port of the engine's host.
    OtherHost(u32),
}

impl UnusableEvents {
    /// Returns why kvindex cannot subscribe to the events of the engine at this address; `None` if
    /// it can for all ranks.
    #[must_use]
    pub fn from_description(reported: &EngineDescription, engine: &EngineAddress) -> Option<Self> {
        let sources = match reported.events.as_deref() {
            None => return Some(Self::NotReported),
            Some([]) => return Some(Self::Off),
            Some(sources) => sources,
        };
        let local: BTreeSet<_> = reported
            .local_publishers(engine)
            .map(|source| source.rank)
            .collect();
        let unusable = sources
            .iter()
            .find(|source| !local.contains(&source.rank))?;
        if !reported.is_on_first_machine(unusable.rank) && !local.is_empty() {
            return Some(Self::SeveralMachines);
        }
        Some(Self::OtherHost(unusable.rank))
    }
}

impl WorkerDefinition {
    /// Returns a copy in which the fields in `from_engine` have the values that the engine reports.
    ///
    /// # Errors
    /// Returns an error if the engine is too old, if the endpoints that it reports contradict each
    /// other, or if the hash profile does not fit the engine.
    pub fn completed(&self, reported: &EngineDescription) -> Result<Self, FieldError> {
        // Check the reported version even if the definition names another one, because the engine
        // is authoritative.
        reported
            .check_version()
            .map_err(|error| FieldError::new("engine_version", error.to_string()))?;
        let mut completed = self.clone();
        let Some(engine) = self.engine_address() else {
            return Ok(completed);
        };
        for field in &self.from_engine {
            let spec = &mut completed.spec;
            match field {
                EngineField::Model => {
                    spec.model = reported.models.model_name().unwrap_or_default().into();
                }
                EngineField::Engine => spec.engine = reported.kind.unwrap_or(self.assumed_kind()),
                EngineField::EngineVersion => spec.engine_version.clone_from(&reported.version),
                EngineField::Role => spec.role = reported.role.map(|role| role.name().to_owned()),
                EngineField::Streams => completed.take_ranks(reported, &engine)?,
            }
        }
        // Derive how requests select a rank even if the streams were configured explicitly, because
        // no configuration field sets it. Skip discovered pods, for which discovery has its own
        // rules.
        if self.spec.pod.is_none()
            && let Some(ranks) = &reported.ranks
            && ranks.iter().copied().map(DpRank).eq(completed.ranks())
        {
            completed.rank_routing = if reported.has_port_per_rank {
                RankRouting::PortPerRank
            } else if ranks.first() == Some(&0) {
                RankRouting::GlobalHeader
            } else {
                // A server that has only some of the engine's ranks counts them from 0.
                RankRouting::LocalHeader
            };
        }
        completed.take_transfer_report(&reported.transfer);
        // A failed scrape says nothing about the cache.
        if reported.transfer.gap != Some(ReportGap::Metrics) {
            completed.reported_cache = reported.cache;
        }
        completed.check_hash_profile()?;
        Ok(completed)
    }

    /// Returns the kind to assume for an engine that identifies as neither vLLM nor SGLang. One
    /// with KV events is probably vLLM behind a proxy.
    fn assumed_kind(&self) -> EngineKind {
        if self.streams.is_empty() {
            EngineKind::Other
        } else {
            EngineKind::Vllm
        }
    }

    fn take_ranks(
        &mut self,
        reported: &EngineDescription,
        engine: &EngineAddress,
    ) -> Result<(), FieldError> {
        // If the engine's event sources are unknown (a response had an unexpected format), keep the
        // existing streams. If its ranks are unknown (the metrics scrape failed), keep the existing
        // ranks.
        let has_publishers = !self.streams.is_empty() || self.withheld_streams().next().is_some();
        if reported.events.is_none() && has_publishers {
            return Ok(());
        }
        let ranks = match &reported.ranks {
            Some(ranks) => ranks.iter().copied().map(DpRank).collect(),
            None if reported.has_metrics.is_none() && !self.needs_engine() => self.ranks(),
            None => BTreeSet::from([DpRank(0)]),
        };
        let publishers = reported.local_publishers(engine);
        let streams: Vec<_> = publishers
            .map(|source| reported_stream(source, engine))
            .collect();
        self.streams = sources::from_streams(&streams)?;
        self.set_ranks(ranks);
        Ok(())
    }

    fn take_transfer_report(&mut self, report: &TransferReport) {
        // Keep the previous KV transfer settings if the engine's report is incomplete, so that one
        // failed call does not remove the KV connector of a prefill/decode pair.
        let is_first = if report.concerns(self) {
            !self.transfer.has_report()
        } else {
            self.transfer.reported.is_none()
        };
        if report.gap.is_some() && !is_first {
            return;
        }
        self.transfer.reported = if report.concerns(self) {
            Some(Box::new(report.settings.clone()))
        } else {
            TransferSettings::for_hashing(&report.settings.identity)
        };
    }
}

fn reported_stream(source: &EventSource, engine: &EngineAddress) -> RawStream {
    let endpoint = |socket: &Option<EventSocket>| socket.as_ref()?.endpoint(engine);
    RawStream {
        dp_rank: source.rank,
        endpoint: endpoint(&source.publisher).unwrap_or_default(),
        replay_endpoint: endpoint(&source.replay).unwrap_or_default(),
        snapshot_endpoint: endpoint(&source.snapshots).unwrap_or_default(),
        topic: source.topic.clone(),
    }
}
