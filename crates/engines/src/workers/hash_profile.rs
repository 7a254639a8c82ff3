//! Expected hash settings of an engine. Queries do not need them: they are compared with the hashes
//! in the engine's events, for callers that compute engine hashes themselves.

use serde::{Deserialize, Serialize};

use kvindex_core::engine::Release;
use kvindex_core::internal::mirror::{HashProfile, MirrorError};
use kvindex_core::{EngineKind, WorkerSpec};

use super::FieldError;

/// A hash profile as written. Field meanings are those of `HashProfile` in `ingest.proto`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[allow(missing_docs)] // documented once, in the protocol file
pub struct RawHashProfile {
    pub algorithm: String,
    // Never skip a field when serializing: Raft log entries identify fields by their position.
    pub hash_seed: Option<String>,
    pub none_hash: Option<String>,
}

impl RawHashProfile {
    /// Replaces empty strings with `None`. Returns `None` if no field is left set.
    pub fn non_empty(self) -> Option<Self> {
        let some = |text: Option<String>| text.filter(|text| !text.is_empty());
        let profile = Self {
            hash_seed: some(self.hash_seed),
            none_hash: some(self.none_hash),
            ..self
        };
        (profile != Self::default()).then_some(profile)
    }

    /// Returns the hash profile of an engine release; `None` means the newest.
    pub fn for_release(&self, release: Option<Release>) -> Result<HashProfile, FieldError> {
        HashProfile::parse(
            &self.algorithm,
            self.hash_seed.as_deref(),
            self.none_hash.as_deref(),
            release,
        )
        .map_err(|error| to_field_error(&error))
    }

    /// Returns the hash profile of this worker's engine.
    ///
    /// # Errors
    /// Returns an error for the field that is invalid or contradicts another.
    pub fn resolve(&self, worker: &WorkerSpec) -> Result<HashProfile, FieldError> {
        let profile = self.for_release(worker.version())?;
        let engine = match profile {
            HashProfile::Vllm(_) => EngineKind::Vllm,
            HashProfile::Sglang(_) => EngineKind::Sglang,
        };
        if engine != worker.engine {
            let name = engine.name();
            let message = format!("is {:?}, which requires engine {name}", self.algorithm);
            return Err(FieldError::new("hash_profile.algorithm", message));
        }
        Ok(profile)
    }
}

fn to_field_error(error: &MirrorError) -> FieldError {
    match error.field {
        "engine_version" => FieldError::new("engine_version", error.message.as_str()),
        field => FieldError::new(format!("hash_profile.{field}"), error.message.as_str()),
    }
}
