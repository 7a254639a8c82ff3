//! Decides which keys of `kv_transfer_params` a client may set.
//!
//! vLLM's KV connectors read two kinds of keys from this one object. Options, such as
//! `lmcache.skip_save`, say how their request uses the cache. Other keys name a peer, pin blocks or
//! replace the prompt, and clients must not set them. Each connector invents such keys, so this
//! module uses an allowlist of options. A pattern such as `lmcache.*` also allows keys that are
//! added later, so an operator can deny keys too.

/// The options of LMCache, and of vLLM's offloading and Mooncake store connectors.
const KNOWN_OPTIONS: [&str; 4] = [
    "lmcache.*",
    "max_load_tokens",
    "max_offload_tokens",
    "kv_load_tiers",
];

/// The keys of `kv_transfer_params` that clients may set. The default has the options of the known
/// connectors.
///
/// ```
/// use kvindex_engines::TransferOptions;
///
/// let options = TransferOptions::with_listed(vec!["acme.*".into()]);
/// assert!(options.allows("lmcache.tag.user") && options.allows("acme.ttl"));
/// assert!(!options.allows("remote_host"));
/// ```
#[derive(Debug, Clone, Default)]
pub struct TransferOptions {
    listed: Vec<String>,
    denied: Vec<String>,
}

impl TransferOptions {
    /// Allows the known options and the `listed` keys. A trailing `*` matches any suffix.
    #[must_use]
    pub fn with_listed(listed: Vec<String>) -> Self {
        Self {
            listed,
            denied: Vec::new(),
        }
    }

    /// Returns these options without the `denied` keys. As for allowed keys, a trailing `*` matches
    /// any suffix.
    #[must_use]
    pub fn without(mut self, denied: Vec<String>) -> Self {
        self.denied.extend(denied);
        self
    }

    /// Returns true if a client may set `key`.
    #[must_use]
    pub fn allows(&self, key: &str) -> bool {
        let is_match = |pattern: &str| match pattern.strip_suffix('*') {
            Some(prefix) => key.starts_with(prefix),
            None => key == pattern,
        };
        if self.denied.iter().map(String::as_str).any(is_match) {
            return false;
        }
        KNOWN_OPTIONS.into_iter().any(is_match)
            || self.listed.iter().map(String::as_str).any(is_match)
    }
}
