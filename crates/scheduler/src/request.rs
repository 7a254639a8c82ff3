//! The input of a choice: a request, and the engines that can serve it.

use serde::{Deserialize, Serialize};
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::policy::Policy;
use crate::prefix::Prefix;

/// Identifies a request. The caller chooses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId(pub u64);

/// Identifies one data-parallel rank of an engine: one cache and one queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EngineId(pub u64);

impl EngineId {
    /// Returns the id for a name and a rank. It is the same in every process.
    #[must_use]
    pub fn new(name: &str, dp_rank: u32) -> Self {
        Self(xxh3_64_with_seed(name.as_bytes(), dp_rank.into()))
    }
}

/// A request to schedule.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Request {
    /// Length of the whole prompt in tokens. It may be an estimate.
    pub tokens: u32,
    /// Length of the beginning that the index has answered for. With 0, the request is never held.
    pub known_tokens: u32,
    /// That beginning, to compare it with other prompts in flight.
    pub prefix: Prefix,
    /// Equal for all turns of a conversation.
    pub conversation: Option<u64>,
    /// A hash of the LoRA adapter's name.
    pub adapter: Option<u64>,
    /// Where the caller expects the rest of the prompt. Without it, that is the conversation's last engine.
    pub hint: Option<Hint>,
    /// Seconds for which the request may be held.
    pub max_hold: f64,
    /// Whether the first token will be reported when it appears.
    pub is_streamed: bool,
    /// Whether a decode engine must get even a short prompt from a prefill engine.
    pub always_split: bool,
    /// Number of next best engines to return.
    pub fallbacks: usize,
    /// How to choose.
    pub policy: Policy,
}

impl Request {
    /// Returns a streamed request whose whole prompt the index has answered for. It is not held.
    #[must_use]
    pub fn matched(tokens: u32) -> Self {
        Self {
            tokens,
            known_tokens: tokens,
            is_streamed: true,
            ..Self::default()
        }
    }
}

/// A reason to prefer an engine that the index cannot give.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hint {
    /// The engine got this many leading tokens of the prompt before.
    Sent(EngineId, u32),
    /// The engine has nothing yet, but other schedulers will send the next turn there.
    Agreed(EngineId),
}

/// The part of a request that an engine handles.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
pub enum Role {
    /// All of it.
    #[default]
    Aggregate,
    /// Computing the prompt.
    Prefill,
    /// Generating the response.
    Decode,
}

impl Role {
    /// Returns the role for a worker's or a pod's label. Unknown labels mean [`Role::Aggregate`].
    #[must_use]
    pub fn of_label(label: Option<&str>) -> Self {
        match label {
            Some("prefill" | "encode-prefill") => Self::Prefill,
            Some("decode") => Self::Decode,
            _ => Self::Aggregate,
        }
    }

    /// Returns its label.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// An engine that can serve a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// The engine.
    pub engine: EngineId,
    /// Its role.
    pub role: Role,
    /// Its prefill-decode group. Engines without one form a group too.
    pub group: Option<Arc<str>>,
    /// Its match.
    pub cached: Cached,
}

impl Candidate {
    /// Returns an aggregate engine that has nothing cached.
    #[must_use]
    pub fn new(engine: EngineId) -> Self {
        Self {
            engine,
            role: Role::Aggregate,
            group: None,
            cached: Cached::default(),
        }
    }
}

/// Lengths of a cached prefix in tokens. Each includes the faster tiers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cached {
    /// On the GPU.
    pub device: u32,
    /// With the host's memory.
    pub host: u32,
    /// With disks and shared pools.
    pub all: u32,
}

impl Cached {
    /// Returns a prefix that is on the GPU.
    #[must_use]
    pub fn on_device(tokens: u32) -> Self {
        Self {
            device: tokens,
            host: tokens,
            all: tokens,
        }
    }

    /// Returns half of each length, for a match that may be too long.
    #[must_use]
    pub fn halved(self) -> Self {
        self.map(|tokens| tokens / 2)
    }

    pub(crate) fn map(self, change: impl Fn(u32) -> u32) -> Self {
        Self {
            device: change(self.device),
            host: change(self.host),
            all: change(self.all),
        }
    }
}
