//! Keys for the APIs of other indexers on the public port. Each one has its own switch and is off by default.

use kvindex_core::limits::MAX_BLOCK_SIZE;

use super::ConfigError;
use super::forms::{Count, Name, OneOf, Switch, Text};
use super::keys::{Key, Section, Shown, section};
use super::load::Reader;

section! {
    /// Configuration of the APIs of other indexers.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct DialectsConfig {
        /// Serve the Mooncake indexer's API: off, rfc (JSON as in its documents) or conductor (JSON of its C++
        /// conductor); both also accept the conductor's MessagePack.
        pub mooncake: Option<MooncakeJson> = "compat.mooncake", "off", OneOf(&MooncakeJson::WORDS);
        /// Serve the API of Dynamo's standalone indexer.
        pub dynamo: bool = "compat.dynamo", "false", Switch;
        /// Serve the gRPC API of SGLang's KV indexer for SGLang's router; needs model and block_size.
        pub sglang: bool = "compat.sglang", "false", Switch;
        /// URL scheme of worker addresses in answers to SGLang's router, which compares them with its worker URLs.
        pub sglang_scheme: String = "compat.sglang_scheme", "http", Name;
        /// Serve POST /kv-cache/hit-rate of InferNex's cache-indexer, and its bodies of /healthz and /readyz.
        pub infernex: bool = "compat.infernex", "false", Switch;
        /// What InferNex's l3_hit_ratio counts: pool (the prefix in the whole pool) or segment (only in the pod's own
        /// part of it, as in InferNex).
        pub infernex_l3: L3Source =
            "compat.infernex_l3", "pool", OneOf(&[("pool", L3Source::Pool), ("segment", L3Source::Segment)]);
        /// Model for dialect requests that name none.
        pub model: String = "compat.model", "", Text;
        /// Tenant for dialect requests that name none. Without a value: the token's only tenant, or default.
        pub tenant: String = "compat.tenant", "", Text;
        /// Block size in tokens for dialect requests that name none, used for SGLang's hashes; 0 for
        /// any.
        pub block_size: u32 = "compat.block_size", "0", Count(0..=MAX_BLOCK_SIZE as u64);
    }
}

/// The blocks that count for a pod in InferNex's `l3_hit_ratio`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum L3Source {
    /// All blocks in the pool.
    Pool,
    /// The blocks in the memory that the pod contributes to the pool.
    Segment,
}

/// The two JSON formats of Mooncake's API. Requests do not tell which one the client expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MooncakeJson {
    /// As in the published documents: by tenant, with token counts for each medium.
    Rfc,
    /// As in the conductor's C++ program: cumulative counts.
    Conductor,
}

impl MooncakeJson {
    const WORDS: [(&str, Option<Self>); 3] =
        [("off", None), ("rfc", Some(Self::Rfc)), ("conductor", Some(Self::Conductor))];
}

impl DialectsConfig {
    /// Rejects a switch whose requests would all fail because another key is missing.
    pub(super) fn check(&self, from: &Reader) -> Result<(), ConfigError> {
        let (no_model, no_size) = (self.model.is_empty(), self.block_size == 0);
        let needs = [
            (self.sglang && no_model, "compat.sglang", "compat.model, because requests contain no model"),
            (
                self.sglang && no_size,
                "compat.sglang",
                "compat.block_size, because requests contain no block size",
            ),
        ];
        match needs.into_iter().find(|(lacks, _, _)| *lacks) {
            Some((_, switch, what)) => Err(from.invalid(switch, "true", &format!("needs {what}"))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::config::Config;

    #[test]
    fn api_without_its_required_settings_is_refused() {
        for (text, expected) in [
            ("sglang = true", "compat.sglang = true (text): needs compat.model"),
            ("sglang = true\nmodel = \"m\"", "needs compat.block_size"),
        ] {
            let refused = Config::from_toml(&format!("[compat]\n{text}")).unwrap_err().to_string();
            assert!(refused.contains(expected), "{text}: {refused}");
        }
    }
}
