//! Path and format of the hit-rate API. The original API is not public, so every part can be configured.

use std::net::SocketAddr;

use super::ConfigError;
use super::forms::{BoundedName, OneOf, Text, ValueSyntax};
use super::keys::{Key, Section, Shown, section};
use super::load::Reader;

/// Maximum length of the path or of a field's name, in bytes.
const MAX_LEN: usize = 128;

/// Paths of kvindex's own calls and those of other dialects.
const RESERVED_PATHS: [&str; 19] = [
    "/metrics",
    "/healthz",
    "/readyz",
    "/openapi.json",
    "/health",
    "/lookup",
    "/query",
    "/query_by_hash",
    "/query_tiered_by_hash",
    "/register",
    "/unregister",
    "/services",
    "/global_view",
    "/workers",
    "/dump",
    "/peers",
    "/register_peer",
    "/deregister_peer",
    "/reopen_logs",
];

/// Prefixes of paths that other calls use.
const RESERVED_PREFIXES: [&str; 5] = ["/v1/", "/kvindex.", "/kv_indexer.", "/indexer.", "/ui"];

section! {
    /// Path and format of the hit-rate API.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct HitRateConfig {
        /// Path on which an InferNex router can query hit rates; the format is a guess, see docs/dialects.md.
        pub path: String = "compat.hitrate", "", HttpPath;
        /// Request field with the model in hit-rate requests.
        pub model_field: String = "compat.hitrate_model_field", "model", BoundedName(MAX_LEN);
        /// Request field with the token ids in hit-rate requests.
        pub tokens_field: String = "compat.hitrate_tokens_field", "token_ids", BoundedName(MAX_LEN);
        /// Request field with the list of pods in hit-rate requests.
        pub pods_field: String = "compat.hitrate_pods_field", "pods", BoundedName(MAX_LEN);
        /// Format of hit-rate answers: map or list.
        pub is_list: bool = "compat.hitrate_answer", "map", OneOf(&FORMS);
        /// Identifier of pods in hit-rate answers: address, pod_ip or pod_name.
        pub key: HitRateKey = "compat.hitrate_key", "address", OneOf(&KEYS);
        /// Value for each pod in hit-rate answers: rate, not_rate (1 - rate) or tokens.
        pub value: HitRateValue = "compat.hitrate_value", "rate", OneOf(&VALUES);
        /// Role of the workers in hit-rate answers; empty for all roles.
        pub role: String = "compat.hitrate_role", "prefill", Text;
    }
}

/// Identifier of a pod.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum HitRateKey {
    /// Address and port of the pod.
    #[default]
    Address,
    /// Address of the pod without its port.
    PodIp,
    /// Name of the pod in Kubernetes.
    PodName,
}

/// Value for a pod.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum HitRateValue {
    /// Share of the prompt's tokens that the pod has cached, from 0 to 1.
    #[default]
    Rate,
    /// Share of the prompt's tokens that the pod has not cached.
    NotRate,
    /// Number of the prompt's tokens that the pod has cached.
    Tokens,
}

const FORMS: [(&str, bool); 2] = [("map", false), ("list", true)];

const KEYS: [(&str, HitRateKey); 3] =
    [("address", HitRateKey::Address), ("pod_ip", HitRateKey::PodIp), ("pod_name", HitRateKey::PodName)];

const VALUES: [(&str, HitRateValue); 3] =
    [("rate", HitRateValue::Rate), ("not_rate", HitRateValue::NotRate), ("tokens", HitRateValue::Tokens)];

impl HitRateKey {
    /// Returns the identifier of a pod with this address (`ip:port`) and name, or `None` if the needed one is unknown.
    #[must_use]
    pub fn of(self, address: Option<&str>, pod: Option<&str>) -> Option<String> {
        match self {
            Self::Address => address.map(str::to_owned),
            Self::PodName => pod.map(str::to_owned),
            Self::PodIp => {
                let parsed = address?.parse::<SocketAddr>().map(|parsed| parsed.ip().to_string());
                let host = || Some(address?.rsplit_once(':')?.0.to_owned());
                parsed.ok().or_else(host)
            }
        }
    }
}

impl HitRateConfig {
    pub(super) fn check(&self, from: &Reader) -> Result<(), ConfigError> {
        let fields = [&self.model_field, &self.tokens_field, &self.pods_field];
        if fields.iter().enumerate().any(|(i, field)| fields.iter().skip(i + 1).any(|other| other == field)) {
            let reason = "the three hitrate_*_field keys must differ";
            return Err(from.invalid("compat.hitrate_tokens_field", &self.tokens_field, reason));
        }
        Ok(())
    }
}

/// A path that no other call uses.
struct HttpPath;

impl ValueSyntax<String> for HttpPath {
    const PLACEHOLDER: &'static str = "PATH";

    fn parse(&self, path: &str) -> Result<String, String> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "/_-.".contains(c);
        let reason = if path.is_empty() {
            return Ok(String::new());
        } else if !path.starts_with('/') || path.len() < 2 || !path.chars().all(is_plain) {
            "must be a path such as /hitrate, with only letters, digits and / _ - ."
        } else if path.len() > MAX_LEN {
            "must have at most 128 bytes"
        } else if RESERVED_PATHS.contains(&path)
            || RESERVED_PREFIXES.iter().any(|taken| path.starts_with(taken))
        {
            "is already the path of another API"
        } else {
            return Ok(path.into());
        };
        Err(reason.into())
    }

    fn print(&self, path: &String) -> String {
        path.clone()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::config::Config;

    #[test]
    fn path_must_be_valid_and_unused() {
        for path in ["hitrate", "/", "/a b", "/{x}", "/v1/match", "/metrics", "/query", "/lookup"] {
            let refused = Config::from_toml(&format!("compat.hitrate = \"{path}\"")).unwrap_err().to_string();
            assert!(refused.starts_with(&format!("compat.hitrate = {path} (text)")), "{refused}");
        }
        assert_eq!(
            Config::from_toml("compat.hitrate = \"/v2/hit\"").unwrap().dialects.hitrate.path,
            "/v2/hit"
        );
        let same = Config::from_toml("compat.hitrate_pods_field = \"model\"").unwrap_err().to_string();
        assert!(same.contains("must differ"), "{same}");
    }

    #[test]
    fn pod_key_is_an_address_ip_or_name() {
        let of = |key: HitRateKey, address| key.of(Some(address), Some("p-0")).unwrap();
        assert_eq!(of(HitRateKey::Address, "10.0.0.7:8000"), "10.0.0.7:8000");
        assert_eq!(of(HitRateKey::PodIp, "10.0.0.7:8000"), "10.0.0.7");
        assert_eq!(of(HitRateKey::PodIp, "[fd00::7]:8000"), "fd00::7");
        assert_eq!(of(HitRateKey::PodIp, "vllm.ns:8000"), "vllm.ns");
        assert_eq!(of(HitRateKey::PodName, "10.0.0.7:8000"), "p-0");
        assert_eq!(HitRateKey::PodName.of(Some("10.0.0.7:8000"), None), None);
    }
}
