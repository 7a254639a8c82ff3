//! The header of a recording: the engines, their versions and their cache settings.
//!
//! Older recordings lack some keys: absent keys get a default, unknown ones are ignored.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Deserializer};

/// Metadata of a recording, also called a *case*.
#[derive(Debug, Clone, Deserialize)]
pub struct Header {
    /// Name of the case, the key of [`Baseline::for_case`](crate::recording::Baseline::for_case).
    pub case: String,
    /// One-line description of the case.
    #[serde(default)]
    pub note: String,
    /// The engine software.
    pub engine: EngineKind,
    /// The engine's release.
    pub version: Version,
    /// The model that the engines serve; only in recordings of running servers.
    #[serde(default)]
    pub model: Option<String>,
    /// Seed for generating prompt tokens from hash ids, each of which stands for one chunk of a
    /// prompt; only for cases with generated prompts.
    #[serde(default)]
    pub seed: Option<u64>,
    /// Number of tokens generated from each hash id; only for cases with generated prompts.
    #[serde(default)]
    pub chunk: Option<u32>,
    /// The engines, by index.
    pub engines: Vec<EngineHeader>,
}

impl Header {
    /// First vLLM release whose events contain the kind and window of each KV-cache group.
    pub const VLLM_GROUP_KINDS_SINCE: Version = Version {
        major: 0,
        minor: 22,
        patch: 0,
    };

    /// Returns true if the KV-cache groups must be configured, because there are several and the
    /// events do not contain their kinds.
    pub fn lacks_group_kinds(&self) -> bool {
        let old = self.engine == EngineKind::Vllm && self.version < Self::VLLM_GROUP_KINDS_SINCE;
        old && self.engines.iter().any(|engine| engine.groups.len() > 1)
    }

    /// Returns the number of blocks that the CPU tier uses as one unit, if the case has such a
    /// tier. The recorder only stored this setting (`blocks_per_chunk`) in the note.
    pub fn offload_chunk(&self) -> Option<u32> {
        let (_, rest) = self.note.split_once("blocks_per_chunk=")?;
        let end = rest
            .find(|c: char| !c.is_ascii_digit())
            .unwrap_or(rest.len());
        rest.get(..end)?.parse().ok()
    }
}

/// The engine software of a recording.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Deserialize, strum::Display)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum EngineKind {
    /// vLLM.
    Vllm,
    /// SGLang.
    Sglang,
}

/// An engine release. Ordered, because the meaning of events differs between releases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// The major version.
    pub major: u32,
    /// The minor version.
    pub minor: u32,
    /// The patch version; 0 if missing.
    pub patch: u32,
}

impl Version {
    /// Parses a version such as `0.33.0`. Ignores suffixes such as `rc1` or `.post2`. Returns
    /// `None` unless the text starts with two numbers.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.').map(|part| {
            let end = part
                .find(|c: char| !c.is_ascii_digit())
                .unwrap_or(part.len());
            part.get(..end)?.parse::<u32>().ok()
        });
        Some(Self {
            major: parts.next()??,
            minor: parts.next()??,
            patch: parts.next().flatten().unwrap_or(0),
        })
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

impl<'de> Deserialize<'de> for Version {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::parse(&text).ok_or_else(|| {
            serde::de::Error::custom(format!("version {text:?} does not start with MAJOR.MINOR"))
        })
    }
}

/// One engine of a recording.
#[derive(Debug, Clone, Deserialize)]
pub struct EngineHeader {
    /// Index in [`Header::engines`], also used in records and answers.
    pub index: u32,
    /// Name of the engine, unique within a case.
    pub name: String,
    /// The ZeroMQ topic. May be empty; the data-parallel ranks of one server share a topic.
    #[serde(default)]
    pub topic: String,
    /// The data-parallel rank.
    #[serde(default)]
    pub dp_rank: u32,
    /// Tokens per block (SGLang: per page); 0 if the header lacks it. Needed only to interpret the
    /// cache hits that the engines reported for recorded queries.
    #[serde(default, deserialize_with = "block_size")]
    pub block_size: u32,
    /// Tokens per block hash in the engine's recorded answers; absent means `block_size`.
    #[serde(default)]
    pub(super) hash_block_size: Option<u32>,
    /// Block size to which the engine's scheduler rounds cache hits, in tokens; absent means
    /// `block_size`.
    #[serde(default)]
    scheduler_block_size: Option<u32>,
    /// Cache size in blocks, including vLLM's null block. SGLang has `capacity_tokens` instead.
    #[serde(default)]
    pub num_blocks: Option<u64>,
    /// Cache size in tokens (SGLang only).
    #[serde(default)]
    pub capacity_tokens: Option<u64>,
    /// The engine's block hash algorithm (vLLM only).
    #[serde(default)]
    pub hash_algo: Option<String>,
    /// The parent hash of a first block (vLLM only).
    #[serde(default, deserialize_with = "hex_bytes")]
    pub none_hash: Option<Vec<u8>>,
    /// Number of tokens after a block that its hash includes (EAGLE/MTP); 0 for most engines.
    #[serde(default)]
    pub lookahead: u32,
    /// KV-cache groups; more than one only in hybrid models.
    #[serde(default)]
    pub groups: Vec<GroupHeader>,
    /// LoRA names, by the query's `extra_key` (SGLang only).
    #[serde(default)]
    pub lora_names: BTreeMap<String, String>,
    /// Whether SGLang used its "dynamo" event format.
    #[serde(default)]
    pub dynamo_format: bool,
}

impl EngineHeader {
    /// Returns the number of tokens per block hash.
    pub fn hash_block_size(&self) -> u32 {
        self.hash_block_size.unwrap_or(self.block_size)
    }

    /// Returns the block size to which the engine's scheduler rounds cache hits, in tokens.
    pub fn scheduler_block_size(&self) -> u32 {
        self.scheduler_block_size.unwrap_or(self.block_size)
    }
}

/// One KV-cache group of an engine.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct GroupHeader {
    /// The engine's name of the spec, such as `FullAttentionSpec`, `SlidingWindowSpec`, `MambaSpec`
    /// or `radix`.
    pub kind: String,
    /// Tokens per block in this group.
    pub block_size: u32,
    /// Window length in tokens, if the group has a window.
    #[serde(default)]
    pub sliding_window: Option<u32>,
}

/// A value of `kv_cache_spec_kind` in vLLM's events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventGroupKind {
    /// `full_attention`.
    FullAttention,
    /// `sliding_window`.
    SlidingWindow,
    /// `mamba`.
    Mamba,
}

impl GroupHeader {
    /// Returns the group's kind as in `kv_cache_spec_kind` of events since vLLM 0.22, or `None` if
    /// there is no such value.
    pub fn event_kind(&self) -> Option<EventGroupKind> {
        match self.kind.as_str() {
            "FullAttentionSpec" | "radix" => Some(EventGroupKind::FullAttention),
            "SlidingWindowSpec" => Some(EventGroupKind::SlidingWindow),
            "MambaSpec" => Some(EventGroupKind::Mamba),
            _ => None,
        }
    }
}

fn block_size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    match u32::deserialize(deserializer)? {
        0 => Err(serde::de::Error::custom("an engine has block size 0")),
        tokens => Ok(tokens),
    }
}

fn hex_bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<u8>>, D::Error> {
    let Some(text) = Option::<String>::deserialize(deserializer)? else {
        return Ok(None);
    };
    decode_hex(&text)
        .map(Some)
        .ok_or_else(|| serde::de::Error::custom(format!("{text:?} is not hexadecimal")))
}

/// Decodes an even number of hexadecimal digits; `None` for anything else.
pub(crate) fn decode_hex(text: &str) -> Option<Vec<u8>> {
    // Check the digits first, because `from_str_radix` accepts a sign.
    if !text.len().is_multiple_of(2) || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }
    (0..text.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok())
        .collect()
}
