//! The fields of a definition that come from its engine.
//!
//! If a definition has an address but lacks an id or a model, its empty fields are filled with the
//! values that the engine reports. The definition records which fields these are, so that they are
//! updated when the engine restarts with other settings.

use crate::client::EngineAddress;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

use super::{FieldError, RawWorker, WorkerDefinition, WrittenChoice};

/// The highest rank count that a registered worker can reach through its engine's reports alone,
/// without a new registration. Each rank costs every kvindex node several sockets, and an engine
/// needs no access token to report more ranks.
const MAX_SELF_RAISED_RANKS: usize = 64;

/// A field of a definition that its engine can report.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
#[allow(missing_docs)] // the names of the fields
pub enum EngineField {
    Model,
    Engine,
    EngineVersion,
    Role,
    /// The data-parallel ranks, and their KV event streams.
    Streams,
}

impl RawWorker {
    /// Returns the fields that are left to the engine.
    pub(super) fn engine_fields(&self) -> BTreeSet<EngineField> {
        let is_missing = |text: &Option<String>| text.as_deref().is_none_or(str::is_empty);
        let asks_engine =
            !is_missing(&self.address) && (self.worker_id.is_empty() || self.model.is_empty());
        let fields = [
            (EngineField::Model, self.model.is_empty()),
            (EngineField::Engine, self.engine == WrittenChoice::Unset),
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

    /// Returns true if the worker cannot be registered until its engine reports its model or its
    /// ranks.
    #[must_use]
    pub fn needs_engine(&self) -> bool {
        let lacks_ranks =
            self.from_engine.contains(&EngineField::Streams) && self.ranks().is_empty();
        self.spec.model.is_empty() || lacks_ranks
    }

    /// Returns this definition with the engine-reported fields copied from the `registered` worker,
    /// if both have the same address.
    pub fn with_reported_fields(&self, registered: Option<&Self>) -> Self {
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

    /// Checks that this registered definition may be replaced by `reported`, which has the engine's
    /// latest values, without a new registration.
    ///
    /// # Errors
    /// Returns an error if `reported` raises the number of ranks to more than 64.
    pub fn check_reported_ranks(&self, reported: &Self) -> Result<(), FieldError> {
        let before = self.ranks().len();
        let after = reported.ranks().len();
        if after <= before.max(MAX_SELF_RAISED_RANKS) {
            return Ok(());
        }
        let message = format!(
            "the engine reports {after} ranks, but was registered with {before}, and may raise this only to \
             {MAX_SELF_RAISED_RANKS}; if the number is right, register the worker again"
        );
        Err(FieldError::new("data_parallel_size", message))
    }
}
