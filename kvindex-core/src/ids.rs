//! Identifiers of workers, streams, batches and tiers. Each has its own type, so that two numbers
//! cannot be swapped.
//!
//! A [`WorkerId`] and a [`DpRank`] form the [`StreamId`] of a stream. Within a stream, a
//! [`Generation`] and a [`BatchSeq`] identify a batch of events.
//!
//! ```
//! use kvindex_core::{DpRank, StreamId, WorkerId};
//!
//! let stream = StreamId::new(WorkerId::new("vllm-0")?, DpRank(1));
//! assert_eq!(stream.to_string(), "vllm-0/dp1");
//! assert!(WorkerId::new("").is_err());
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

use crate::limits::MAX_NAME_BYTES;

/// Error for a name that is empty, too long or contains control characters.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NameError {
    /// The name is empty.
    #[error("{field} is empty")]
    Empty {
        /// Kind of name, such as `model`.
        field: &'static str,
    },
    /// The name is longer than [`MAX_NAME_BYTES`].
    #[error("{field} has {len} bytes, the limit is {MAX_NAME_BYTES}")]
    TooLong {
        /// Kind of name, such as `model`.
        field: &'static str,
        /// Length of the name in bytes.
        len: usize,
    },
    /// The name contains a control character, which would break logs and metric labels.
    #[error("{field} contains a control character")]
    ControlCharacter {
        /// Kind of name, such as `model`.
        field: &'static str,
    },
}

/// Checks a name provided by a user. `field` is the kind of name that the error reports.
///
/// # Errors
/// Returns an error if `name` is empty, longer than [`MAX_NAME_BYTES`] or contains a control
/// character.
pub fn check_name(field: &'static str, name: &str) -> Result<(), NameError> {
    if name.is_empty() {
        return Err(NameError::Empty { field });
    }
    if name.len() > MAX_NAME_BYTES {
        return Err(NameError::TooLong {
            field,
            len: name.len(),
        });
    }
    if name.chars().any(char::is_control) {
        return Err(NameError::ControlCharacter { field });
    }
    Ok(())
}

/// The id of an engine, which you choose: for example `vllm-0`, or a pod's UID. Cheap to clone.
///
/// Do not use an address, because a later engine may get the same one, and would inherit the
/// blocks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct WorkerId(Arc<str>);

impl WorkerId {
    /// Creates a worker id.
    ///
    /// # Errors
    /// Returns an error if `name` is empty, has more than [`MAX_NAME_BYTES`] bytes, or contains a
    /// control character.
    pub fn new(name: impl Into<String>) -> Result<Self, NameError> {
        let name = name.into();
        check_name("worker id", &name)?;
        Ok(Self(name.into()))
    }

    /// Returns the id as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for WorkerId {
    type Error = NameError;
    fn try_from(name: String) -> Result<Self, NameError> {
        Self::new(name)
    }
}

impl From<WorkerId> for String {
    fn from(id: WorkerId) -> Self {
        id.0.as_ref().to_owned()
    }
}

impl fmt::Display for WorkerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(
            Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// Data-parallel rank of a worker; 0 for an engine without data parallelism. Each rank has its
    /// own cache, event stream and sequence numbers.
    DpRank(u32)
}
number! {
    /// Number of a KV-cache group of a hybrid model, vLLM's `group_idx`. Other models have only
    /// group 0.
    Group(u16)
}
number! {
    /// Number of a worker's registration, valid until the worker is unregistered. A worker that is
    /// registered again under the same id gets a new number. 0 if registrations are not numbered;
    /// it matches every registration.
    Registration(u64)
}
number! {
    /// Number of one lifetime of an engine's cache, which lasts from one engine start to the next.
    /// A restart begins the next generation with an empty cache.
    Generation(u64)
}
number! {
    /// Sequence number of an event batch in one generation of a stream. Engines start at 0.
    BatchSeq(u64)
}

/// Id of an event stream: one data-parallel rank of a worker.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StreamId {
    /// Worker that publishes the stream.
    pub worker: WorkerId,
    /// Data-parallel rank of the worker.
    pub dp_rank: DpRank,
}

impl StreamId {
    /// Creates the id of one rank's stream. An engine without data parallelism has only
    /// `DpRank(0)`.
    #[must_use]
    pub fn new(worker: WorkerId, dp_rank: DpRank) -> Self {
        Self { worker, dp_rank }
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/dp{}", self.worker, self.dp_rank)
    }
}

/// Where an engine stores a copy of a block. The known tiers are ordered from the fastest to the
/// slowest.
///
/// ```
/// use kvindex_core::Tier;
///
/// assert_eq!(Tier::from_medium(Some("CPU")), Tier::Host);
/// assert_eq!(Tier::Host.name(), "host");
/// assert!(Tier::Device < Tier::Host);
/// ```
#[derive(
    Debug,
    Clone,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    strum::AsRefStr,
    strum::Display,
)]
#[strum(serialize_all = "snake_case")]
#[non_exhaustive]
pub enum Tier {
    /// Accelerator memory.
    #[default]
    Device,
    /// Host memory.
    Host,
    /// A local disk whose removals the engine announces.
    Disk,
    /// A store that drops blocks without an event, such as a folder of files, an object store or a
    /// pool. Several workers may [share](crate::WorkerSpec::shared_store) it.
    External,
    /// A medium that this version of kvindex does not know, identified by its lower-case name.
    #[strum(transparent)]
    Other(String),
}

impl Tier {
    /// Converts an engine's medium name, in any case, to a tier. `None` means device memory,
    /// because old events carry no medium. Known names: vLLM `GPU`, `CPU`, `STORAGE`, `FS`, `OBJ`;
    /// SGLang `CPU_PINNED`, `DISK`, `EXTERNAL`; the indexer standard's `cpu`. Of an unknown name,
    /// the first 64 characters are kept.
    #[must_use]
    pub fn from_medium(medium: Option<&str>) -> Self {
        let Some(medium) = medium else {
            return Self::Device;
        };
        let name = medium.to_ascii_lowercase();
        match name.as_str() {
            "" | "gpu" | "npu" | "hbm" | "device" => Self::Device,
            "cpu" | "cpu_pinned" | "dram" | "host" => Self::Host,
            "disk" | "ssd" => Self::Disk,
            "external" | "storage" | "fs" | "obj" => Self::External,
            _ => Self::Other(name.chars().take(MAX_NAME_BYTES / 4).collect()),
        }
    }

    /// Returns true if an event announces each block that leaves this tier.
    ///
    /// Otherwise the index cannot know how long a block stays. A match that needs such blocks has
    /// [a doubt](crate::Doubt::ExternalStore). An index at its size limit drops them first, and the
    /// stream's [coverage](crate::Coverage) stays complete.
    #[must_use]
    pub fn announces_removals(&self) -> bool {
        *self != Self::External
    }

    /// Returns `device`, `host`, `disk`, `external` or the name of the unknown medium.
    #[must_use]
    pub fn name(&self) -> &str {
        self.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_worker_ids_are_refused() {
        assert_eq!(
            WorkerId::new("").unwrap_err().to_string(),
            "worker id is empty"
        );
        let long = WorkerId::new("x".repeat(MAX_NAME_BYTES + 1)).unwrap_err();
        assert!(
            long.to_string().contains(&MAX_NAME_BYTES.to_string()),
            "{long}"
        );
        assert!(WorkerId::new("a\nb").is_err());
        assert_eq!(WorkerId::new("vllm-0").unwrap().to_string(), "vllm-0");
    }

    #[test]
    fn media_map_to_tiers_in_any_case() {
        for (medium, tier) in [
            (None, Tier::Device),
            (Some("GPU"), Tier::Device),
            (Some("cpu"), Tier::Host),
            (Some("CPU_PINNED"), Tier::Host),
            (Some("DISK"), Tier::Disk),
            (Some("EXTERNAL"), Tier::External),
            (Some("STORAGE"), Tier::External),
            (Some("Tape"), Tier::Other("tape".into())),
        ] {
            assert_eq!(Tier::from_medium(medium), tier, "{medium:?}");
        }
    }
}
