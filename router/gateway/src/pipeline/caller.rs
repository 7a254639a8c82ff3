//! Isolates callers from each other. The gateway does not authenticate; it learns from the engines'
//! responses which credentials they accept. SECURITY.md says what a caller can still find out.

use axum::http::HeaderMap;
use kvindex_engines::{HIDDEN_FIELDS, RequestBody};
use kvindex_scheduler::FlowId;
use quick_cache::sync::Cache;
use sha2::{Digest, Sha256};
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};

use super::queueing::credential_flow;
use crate::fleet::ProbeKey;

/// Headers that carry a credential.
pub(crate) const CREDENTIAL_HEADERS: [&str; 3] = ["authorization", "x-api-key", "api-key"];
/// Number of remembered credentials. An evicted one costs one request without cache-aware routing.
const REMEMBERED: usize = 65_536;

/// Hashes that identify the sender of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Caller {
    /// Hash of the credential and model name, because engines of different models may accept
    /// different credentials.
    credential: u64,
    /// Hash of the credential, model name, adapter and salt. Scopes everything that is remembered
    /// about a prompt. Identical in all replicas.
    pub(crate) scope: u64,
    /// Hash of the caller's API key alone, without its other headers or its model.
    pub(super) key: FlowId,
}

/// Last known authentication state of an API key that at least one engine has served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyState {
    /// The last prompt with this key was accepted.
    Accepted,
    /// The key was later refused, or was only used for requests without a prompt, which engines may
    /// not authenticate.
    Known,
}

/// The credentials that engines have accepted.
#[derive(Debug)]
pub(crate) struct Callers {
    hasher: RandomState,
    accepted: Cache<u64, ()>,
    keys: Cache<FlowId, KeyState>,
    /// Whether an engine has ever refused a credential.
    are_checked: AtomicBool,
}

impl Callers {
    pub(crate) fn new() -> Self {
        Self {
            hasher: RandomState::new(),
            accepted: Cache::new(REMEMBERED),
            keys: Cache::new(REMEMBERED),
            are_checked: false.into(),
        }
    }

    /// Returns the caller of a request. `credentials` are its [`CREDENTIAL_HEADERS`].
    pub(crate) fn identify(&self, credentials: &HeaderMap, request: &RequestBody) -> Caller {
        let values = CREDENTIAL_HEADERS
            .map(|name| credentials.get_all(name).into_iter().collect::<Vec<_>>());
        let credential = self.hasher.hash_one((&values, request.raw("model")));
        let mut scope = Sha256::new();
        let fields = ["model", "cache_salt"]
            .into_iter()
            .chain(HIDDEN_FIELDS)
            .map(|name| request.raw(name).map_or(&[][..], |json| json));
        for part in values
            .iter()
            .flatten()
            .map(|value| value.as_bytes())
            .chain(fields)
        {
            scope.update(part.len().to_le_bytes());
            scope.update(part);
        }
        Caller {
            credential,
            key: credential_flow(credentials),
            scope: scope
                .finalize()
                .first_chunk()
                .copied()
                .map_or(0, u64::from_le_bytes),
        }
    }

    /// Returns true if the engines check credentials and have not accepted this one yet. Cached
    /// state must then affect neither the request's engine nor its latency.
    pub(crate) fn is_unverified(&self, caller: Caller) -> bool {
        self.are_checked.load(Ordering::Relaxed) && self.accepted.get(&caller.credential).is_none()
    }

    /// Returns true if an engine has accepted the caller's API key in some request. Such a caller
    /// waits in the queue even while it is unverified. Otherwise it could skip the queue by
    /// changing a credential header that engines ignore.
    pub(crate) fn has_accepted_key(&self, caller: Caller) -> bool {
        self.keys.get(&caller.key) == Some(KeyState::Accepted)
    }

    /// Returns true if the operator's `engine_key` or a refused prompt has shown that the engines
    /// check credentials.
    pub(crate) fn are_checked(&self, engine_key: &ProbeKey) -> bool {
        engine_key.is_set() || self.are_checked.load(Ordering::Relaxed)
    }

    /// Returns true if the engines check credentials, and none has accepted the key in these
    /// headers for a prompt. The operator's `engine_key` shows that they check, even before one has
    /// refused a credential, and even if some serve prompts without a key.
    pub(crate) fn lacks_accepted_key(&self, headers: &HeaderMap, engine_key: &ProbeKey) -> bool {
        let key = credential_flow(headers);
        let is_accepted = self.keys.get(&key) == Some(KeyState::Accepted);
        if engine_key.is_set() {
            let is_empty = key == credential_flow(&HeaderMap::new());
            return is_empty || !is_accepted;
        }
        self.are_checked.load(Ordering::Relaxed) && !is_accepted
    }

    /// Returns true if an engine has served a request with this key. An engine that refuses it may
    /// then be at fault.
    pub(super) fn is_known(&self, key: FlowId) -> bool {
        self.keys.get(&key).is_some()
    }

    /// Records that an engine has served a request without a prompt, such as one for embeddings.
    pub(super) fn record_served(&self, key: FlowId) {
        if !self.is_known(key) {
            self.keys.insert(key, KeyState::Known);
        }
    }

    /// Records the status of an engine's response to a prompt.
    pub(crate) fn record_status(&self, caller: Caller, status: u16) {
        match status {
            200..300 => {
                self.accepted.insert(caller.credential, ());
                self.keys.insert(caller.key, KeyState::Accepted);
            }
            401 | 403 => {
                self.accepted.remove(&caller.credential);
                if self.is_known(caller.key) {
                    self.keys.insert(caller.key, KeyState::Known);
                }
                if !self.are_checked.swap(true, Ordering::Relaxed) {
                    tracing::info!(
                        "an engine refused a credential; new credentials are routed by load until accepted"
                    );
                }
            }
            _ => {}
        }
    }
}
