//! Keys for the APIs of other indexers on the public port. All are off by default.

use strum::VariantArray;

use super::ConfigError;
use super::forms::{LIST, OneOf, Text, ValueSyntax};
use super::keys::{Key, Section, Shown, section};
use super::load::Reader;
use crate::config::InvalidValue;

section! {
    /// Configuration of the APIs of other indexers.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct DialectsConfig {
        /// APIs of other indexers to serve, separated by commas: dynamo, infernex, kv_conductor,
        /// mooncake and sglang.
        pub served: Dialects = "compat.dialects", "", DialectList;
        /// What InferNex's l3_hit_ratio counts: pool (the prefix in the whole pool) or segment
        /// (only in the pod's own part of it, as in InferNex).
        pub infernex_l3: L3Source =
            "compat.infernex_l3", "pool", OneOf(L3Source::VARIANTS);
        /// Model for dialect requests that name none. SGLang's dialect needs it only if the tenant
        /// has several models.
        pub model: String = "compat.model", "", Text;
        /// Tenant for dialect requests that name none. Without a value: the token's only tenant, or
        /// default.
        pub tenant: String = "compat.tenant", "", Text;
    }
}

/// The blocks that count for a pod in InferNex's `l3_hit_ratio`.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr, strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
pub enum L3Source {
    /// All blocks in the shared KV-cache pool.
    Pool,
    /// The blocks in the memory that the pod contributes to the pool.
    Segment,
}

/// The APIs that are served.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Dialects {
    /// Mooncake's conductor.
    pub mooncake: bool,
    /// MindIE Motor's kv-conductor.
    pub kv_conductor: bool,
    /// Dynamo's standalone indexer.
    pub dynamo: bool,
    /// SGLang's KV indexer.
    pub sglang: bool,
    /// InferNex's cache-indexer. `/healthz` and `/readyz` then also answer with InferNex's response
    /// bodies.
    pub infernex: bool,
}

struct DialectList;

impl ValueSyntax<Dialects> for DialectList {
    const PLACEHOLDER: &'static str = LIST;

    fn parse(&self, text: &str) -> Result<Dialects, InvalidValue> {
        let mut served = Dialects::default();
        for name in text
            .split(',')
            .map(str::trim)
            .filter(|name| !name.is_empty())
        {
            match name {
                "dynamo" => served.dynamo = true,
                "infernex" => served.infernex = true,
                "sglang" => served.sglang = true,
                "kv_conductor" => served.kv_conductor = true,
                "mooncake" => served.mooncake = true,
                _ => {
                    return Err(InvalidValue(format!(
                        "{name} must be one of dynamo, infernex, kv_conductor, mooncake, sglang"
                    )));
                }
            }
        }
        if served.kv_conductor && (served.mooncake || served.dynamo) {
            return Err(InvalidValue(
                "kv_conductor has the same paths as mooncake and dynamo; keep one side".into(),
            ));
        }
        Ok(served)
    }

    fn print(&self, served: &Dialects) -> String {
        let names = [
            served.dynamo.then_some("dynamo"),
            served.infernex.then_some("infernex"),
            served.kv_conductor.then_some("kv_conductor"),
            served.mooncake.then_some("mooncake"),
            served.sglang.then_some("sglang"),
        ];
        names.into_iter().flatten().collect::<Vec<_>>().join(",")
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Config;

    #[test]
    fn dialects_that_cannot_work_are_refused() {
        for (text, expected) in [
            ("dialects = 'mooncake, kv_conductor'", "keep one"),
            ("dialects = 'llmd'", "llmd must be one of dynamo, "),
        ] {
            let refused = Config::from_toml(&format!("[compat]\n{text}"))
                .unwrap_err()
                .to_string();
            assert!(refused.contains(expected), "{text}: {refused}");
        }
    }
}
