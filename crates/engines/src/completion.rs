//! Completes a worker's definition with what its engine tells.
//!
//! A rank whose events cannot be followed still serves requests, so it has no stream until that changes.

use kvindex_core::{DpRank, EngineKind};
use std::collections::BTreeSet;

use crate::client::EngineAddress;
use crate::describe::EngineDescription;
use crate::event_sources::{EventSocket, EventSource};
use crate::transfer_report::TransferReport;
use crate::workers::{EngineField, FieldError, RankRouting, RawStream, WorkerDefinition, sources};

/// Why kvindex cannot follow the KV events of some ranks of an engine from its own account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnusableEvents {
    /// The engine publishes none.
    Off,
    /// The engine does not tell whether and where it publishes, as vLLM before 0.31.
    NotTold,
    /// Some ranks run on other machines, whose addresses the engine does not tell.
    SeveralMachines,
    /// This rank does not publish on a TCP port of the engine's host.
    OtherHost(u32),
}

impl UnusableEvents {
    /// Returns why the events of the engine at this address cannot be followed; `None` if those of all ranks can.
    #[must_use]
    pub fn of(told: &EngineDescription, engine: &EngineAddress) -> Option<Self> {
        let sources = match told.events.as_deref() {
            None => return Some(Self::NotTold),
            Some([]) => return Some(Self::Off),
            Some(sources) => sources,
        };
        let local = BTreeSet::from_iter(told.local_publishers(engine).map(|source| source.rank));
        let unusable = sources
            .iter()
            .find(|source| !local.contains(&source.rank))?;
        if told.machines > Some(1) && !local.is_empty() {
            return Some(Self::SeveralMachines);
        }
        Some(Self::OtherHost(unusable.rank))
    }
}

impl WorkerDefinition {
    /// Returns the definition with the engine's values in the fields that are left to it.
    ///
    /// # Errors
    /// Returns an error if the engine is too old, if the endpoints that it tells contradict each other, or if the
    /// hash profile does not fit the engine.
    pub fn completed(&self, told: &EngineDescription) -> Result<Self, FieldError> {
        // Also if the definition names another release, because the engine's own answer counts.
        told.check_version()
            .map_err(|error| FieldError::new("engine_version", error.to_string()))?;
        let mut completed = self.clone();
        let Some(engine) = self.engine_address() else {
            return Ok(completed);
        };
        for field in &self.from_engine {
            let spec = &mut completed.spec;
            match field {
                EngineField::Model => {
                    spec.model = told.models.model_name().unwrap_or_default().into();
                }
                EngineField::Engine => spec.engine = told.kind.unwrap_or(self.kind_if_untold()),
                EngineField::EngineVersion => spec.engine_version.clone_from(&told.version),
                EngineField::Role => spec.role = told.role.map(|role| role.name().to_owned()),
                EngineField::Streams => completed.take_ranks(told, &engine)?,
            }
        }
        // Also for written streams, because no field sets the header. Discovery has its own rules.
        if self.spec.pod.is_none()
            && let Some(ranks) = &told.ranks
            && ranks.iter().copied().map(DpRank).eq(completed.ranks())
        {
            // A server that has only some of the engine's ranks counts them from 0.
            completed.rank_routing = if ranks.first() == Some(&0) {
                RankRouting::GlobalHeader
            } else {
                RankRouting::LocalHeader
            };
        }
        completed.take_transfer_report(&told.transfer);
        completed.check_hash_profile()?;
        Ok(completed)
    }

    /// Returns the kind of an engine that answers as neither vLLM nor SGLang. One with KV events is probably vLLM behind
    /// a proxy.
    fn kind_if_untold(&self) -> EngineKind {
        if self.streams.is_empty() {
            EngineKind::Other
        } else {
            EngineKind::Vllm
        }
    }

    fn take_ranks(
        &mut self,
        told: &EngineDescription,
        engine: &EngineAddress,
    ) -> Result<(), FieldError> {
        // One response in another format, or one failed scrape, must not cost a worker its streams or its ranks.
        let has_publishers = !self.streams.is_empty() || self.withheld_streams().next().is_some();
        if told.events.is_none() && has_publishers {
            return Ok(());
        }
        let ranks = match &told.ranks {
            Some(ranks) => ranks.iter().copied().map(DpRank).collect(),
            None if told.has_metrics.is_none() && !self.needs_engine() => self.ranks(),
            None => BTreeSet::from([DpRank(0)]),
        };
        let publishers = told.local_publishers(engine);
        let streams = Vec::from_iter(publishers.map(|source| told_stream(source, engine)));
        self.streams = sources::from_streams(&streams)?;
        self.set_ranks(ranks);
        Ok(())
    }

    fn take_transfer_report(&mut self, report: &TransferReport) {
        // One failed question must not cost a pair its connector.
        if report.gap.is_some() && self.transfer.told.is_some() {
            return;
        }
        let is_relevant = report.concerns(self);
        self.transfer.told = is_relevant.then(|| Box::new(report.settings.clone()));
    }
}

fn told_stream(source: &EventSource, engine: &EngineAddress) -> RawStream {
    let endpoint = |socket: &Option<EventSocket>| socket.as_ref()?.endpoint(engine);
    RawStream {
        dp_rank: source.rank,
        endpoint: endpoint(&source.publisher).unwrap_or_default(),
        replay_endpoint: endpoint(&source.replay).unwrap_or_default(),
        topic: source.topic.clone(),
    }
}
