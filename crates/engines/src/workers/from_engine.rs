//! The fields of a definition that come from its engine.
//!
//! A definition with an address, and without an id or a model, leaves its empty fields to the engine. It remembers which
//! fields these are, so that they follow the engine when it restarts with other settings.
//!
//! A rank whose events cannot be followed still serves requests, so it has no stream until that changes.

use crate::{EngineAddress, EngineDescription, EventSocket, EventSource, TransferReport};
use kvindex_core::{DpRank, EngineKind};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

use super::{Choice, FieldError, RankRouting, RawStream, RawWorker, WorkerDefinition, sources};

/// Most ranks that a registered worker gets because its engine tells them. Each rank costs every node several sockets,
/// and an engine needs no token to change its answer.
const MAX_SELF_RAISED_RANKS: usize = 64;

/// A field of a definition that its engine can tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // the names of the fields
pub enum EngineField {
    Model,
    Engine,
    EngineVersion,
    Role,
    /// The ranks, and their streams.
    Streams,
}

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

impl RawWorker {
    /// Returns the fields that are left to the engine.
    pub(super) fn engine_fields(&self) -> BTreeSet<EngineField> {
        let is_missing = |text: &Option<String>| text.as_deref().is_none_or(str::is_empty);
        let asks_engine =
            !is_missing(&self.address) && (self.worker_id.is_empty() || self.model.is_empty());
        let fields = [
            (EngineField::Model, self.model.is_empty()),
            (EngineField::Engine, self.engine == Choice::Unset),
            (EngineField::EngineVersion, is_missing(&self.engine_version)),
            (EngineField::Role, is_missing(&self.role)),
            (
                EngineField::Streams,
                self.streams.is_empty() && self.endpoint.is_empty(),
            ),
        ];
        fields
            .into_iter()
            .filter(|(_, is_empty)| asks_engine && *is_empty)
            .map(|(field, _)| field)
            .collect()
    }
}

impl WorkerDefinition {
    /// Returns where the engine serves HTTP, if the worker has an address.
    #[must_use]
    pub fn engine_address(&self) -> Option<EngineAddress> {
        Some(EngineAddress {
            authority: self.spec.address.clone()?,
            is_https: self.https,
        })
    }

    /// Returns true if the worker cannot be registered before its engine has told its model or its ranks.
    #[must_use]
    pub fn needs_engine(&self) -> bool {
        let lacks_ranks =
            self.from_engine.contains(&EngineField::Streams) && self.ranks().is_empty();
        self.spec.model.is_empty() || lacks_ranks
    }

    /// Returns the definition with what its engine has told for the `registered` worker, if that has the same address.
    pub fn with_told_fields_of(&self, registered: Option<&Self>) -> Self {
        let mut kept = self.clone();
        let Some(registered) = registered.filter(|it| it.spec.address == self.spec.address) else {
            return kept;
        };
        for field in self.from_engine.intersection(&registered.from_engine) {
            match field {
                EngineField::Model => kept.spec.model.clone_from(&registered.spec.model),
                EngineField::Engine => kept.spec.engine = registered.spec.engine,
                EngineField::EngineVersion => {
                    kept.spec
                        .engine_version
                        .clone_from(&registered.spec.engine_version);
                }
                EngineField::Role => kept.spec.role.clone_from(&registered.spec.role),
                EngineField::Streams => {
                    kept.streams.clone_from(&registered.streams);
                    kept.unseen_ranks.clone_from(&registered.unseen_ranks);
                }
            }
        }
        kept.rank_routing = registered.rank_routing;
        kept
    }

    /// Checks that this registered definition may become `told` without a new registration.
    ///
    /// # Errors
    /// Returns an error if `told` raises the number of ranks to more than 64.
    pub fn check_told_ranks(&self, told: &Self) -> Result<(), FieldError> {
        let before = self.ranks().len();
        let after = told.ranks().len();
        if after <= before.max(MAX_SELF_RAISED_RANKS) {
            return Ok(());
        }
        let message = format!(
            "the engine tells {after} ranks, but was registered with {before}, and may raise this only to \
             {MAX_SELF_RAISED_RANKS}; if the number is right, register the worker again"
        );
        Err(FieldError::new("data_parallel_size", message))
    }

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
                    spec.model = told.models.first_name().unwrap_or_default().into();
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
