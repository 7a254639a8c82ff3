//! The errors of changing and querying a [`FleetIndex`](super::FleetIndex).

use kvindex_core::ids::NameError;
use kvindex_core::{QueryError, WorkerId};

use super::config::MIN_MAX_BYTES;
use crate::error::IngestError;

/// Why a [`FleetIndex`](crate::FleetIndex) cannot be created, or an engine cannot be added or
/// removed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FleetError {
    /// The memory cap is too small for any index.
    #[error("max_bytes is {max_bytes}, the minimum is {MIN_MAX_BYTES} bytes")]
    CapTooSmall {
        /// The configured cap in bytes.
        max_bytes: usize,
    },
    /// The engine's id is empty, too long, or contains control characters.
    #[error(transparent)]
    InvalidId(NameError),
    /// The engine's description is invalid: a name, an endpoint, its ranks or its release.
    #[error("engine {engine}: {problem}")]
    InvalidEngine {
        /// Id of the engine.
        engine: WorkerId,
        /// A human-readable description of the problem.
        problem: String,
    },
    /// The fleet already has an engine with this id.
    #[error("the fleet already has an engine {engine}; remove it first, or choose another id")]
    DuplicateId {
        /// Id of both engines.
        engine: WorkerId,
    },
    /// Another engine of the fleet has the same event endpoint. Both would be indexed from one
    /// stream, and appear to cache the same prefixes.
    #[error(
        "engine {engine}: {endpoint} belongs to the engine {owner}; remove that one first, or check the ports"
    )]
    DuplicateEndpoint {
        /// Id of the engine that was refused.
        engine: WorkerId,
        /// The endpoint of both engines.
        endpoint: String,
        /// Id of the engine that is in the fleet.
        owner: WorkerId,
    },
    /// The fleet has no engine with this id.
    #[error("the fleet has no engine {engine:?}; `FleetIndex::streams` lists its engines")]
    UnknownEngine {
        /// The id that was given.
        engine: String,
    },
    /// There is no tokio runtime or it has shut down, or a socket or a thread cannot be created.
    #[error(transparent)]
    Ingest(#[from] IngestError),
}

/// Why a [`FleetIndex`](crate::FleetIndex) cannot answer a query.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FindError {
    /// The query is invalid.
    #[error(transparent)]
    InvalidQuery(#[from] QueryError),
    /// No engine of the fleet has the query's tenant and model.
    #[error("no engine of the tenant {tenant:?} has the model {model:?}; {}", remedy(.known_models))]
    UnknownModel {
        /// Tenant of the query.
        tenant: String,
        /// Model of the query.
        model: String,
        /// The tenant's first ten models, by name.
        known_models: Vec<String>,
    },
}

fn remedy(known_models: &[String]) -> String {
    if known_models.is_empty() {
        return "the tenant has no engines: add one, or check the tenant".into();
    }
    format!("its models include {}", known_models.join(", "))
}
