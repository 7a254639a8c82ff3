//! The fields of a definition that come from its engine.
//!
//! A definition with an address, and without an id or a model, leaves its empty fields to the engine. It remembers which
//! fields these are, so that they follow the engine when it restarts with other settings.
//!
//! An engine whose events cannot be followed still serves requests, so its worker has no streams until that changes.

use crate::{EngineAddress, EngineDescription, EventSource, TransferReport};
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
    Streams,
}

/// Why kvindex cannot follow the KV events of an engine from its own account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnusableEvents {
    /// The engine publishes none.
    Off,
    /// The engine does not tell whether and where it publishes, as vLLM before 0.31.
    NotTold,
    /// The ranks run on several machines, whose addresses the engine does not tell.
    SeveralMachines,
    /// This rank does not publish on a TCP port of the engine's host.
    OtherHost(u32),
}

impl UnusableEvents {
    /// Returns why the events of the engine at this address cannot be followed; `None` if they can.
    #[must_use]
    pub fn of(told: &EngineDescription, engine: &EngineAddress) -> Option<Self> {
        told_streams(told, engine).err()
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

    /// Returns true if the worker cannot be registered before its engine has told its model or its streams.
    #[must_use]
    pub fn needs_engine(&self) -> bool {
        self.spec.model.is_empty() || self.lacks_events()
    }

    /// Returns true if the streams are left to the engine, and it has told none that can be followed.
    #[must_use]
    pub fn lacks_events(&self) -> bool {
        self.from_engine.contains(&EngineField::Streams) && self.streams.is_empty()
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
                EngineField::Streams => kept.streams.clone_from(&registered.streams),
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
        let before = self.streams.len();
        let after = told.streams.len();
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
        let spec = &mut completed.spec;
        for field in &self.from_engine {
            match field {
                EngineField::Model => {
                    spec.model = told.models.first_name().unwrap_or_default().into();
                }
                EngineField::Engine => spec.engine = told.kind.unwrap_or_default(),
                EngineField::EngineVersion => spec.engine_version.clone_from(&told.version),
                EngineField::Role => spec.role = told.role.map(|role| role.name().to_owned()),
                EngineField::Streams => match told_streams(told, &engine) {
                    Ok(streams) => completed.streams = sources::from_streams(&streams)?,
                    // One response in another format must not cost a worker its streams and blocks.
                    Err(UnusableEvents::NotTold) => {}
                    Err(_) => completed.streams.clear(),
                },
            }
        }
        // Also for written streams, because no field sets the header. Discovery has its own rules.
        let sources = told.events.as_deref().unwrap_or_default();
        let ranks = completed.streams.iter().map(|stream| stream.dp_rank.0);
        if self.spec.pod.is_none() && sources.iter().map(|source| source.rank).eq(ranks) {
            let is_local = sources
                .iter()
                .any(|source| source.rank_header != source.rank);
            completed.rank_routing = if is_local {
                RankRouting::LocalHeader
            } else {
                RankRouting::GlobalHeader
            };
        }
        completed.take_transfer_report(&told.transfer);
        completed.check_hash_profile()?;
        Ok(completed)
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

fn told_streams(
    told: &EngineDescription,
    engine: &EngineAddress,
) -> Result<Vec<RawStream>, UnusableEvents> {
    match told.events.as_deref() {
        None => Err(UnusableEvents::NotTold),
        Some([]) => Err(UnusableEvents::Off),
        Some([_, _, ..]) if told.machines.is_some_and(|machines| machines > 1) => {
            Err(UnusableEvents::SeveralMachines)
        }
        Some(ranks) => ranks.iter().map(|rank| told_stream(rank, engine)).collect(),
    }
}

fn told_stream(source: &EventSource, engine: &EngineAddress) -> Result<RawStream, UnusableEvents> {
    let rank = source.rank;
    let endpoint = source
        .publisher
        .as_ref()
        .and_then(|socket| socket.endpoint(engine))
        .ok_or(UnusableEvents::OtherHost(rank))?;
    let replay = source
        .replay
        .as_ref()
        .and_then(|socket| socket.endpoint(engine));
    Ok(RawStream {
        dp_rank: rank,
        endpoint,
        replay_endpoint: replay.unwrap_or_default(),
        topic: source.topic.clone(),
    })
}
