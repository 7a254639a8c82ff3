//! Reads the id with which a client names its conversation.
//!
//! The id is only a part of the conversation's key, beside the credential and the prompt's
//! beginning. The scheduler takes a key's last turn for cached, and with the id alone it would
//! believe that of an agent's helpers too. Pinning each id to one engine would send all requests of
//! an application with a constant id there.
//!
//! So a session whose beginning changes, as after a compaction, is a new conversation. Its cache is
//! of little use then.

use axum::http::HeaderMap;
use kvindex_engines::RequestBody;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::pipeline::caller::Caller;

/// The headers that carry a session id. The first usable one wins, with [`SESSION_FIELD`] as the
/// fallback.
pub(crate) const SESSION_HEADERS: [&str; 2] = ["x-session-id", "session-id"];
/// OpenAI's field for requests that share a prefix. Checked last, because many clients use one
/// value for all users.
const SESSION_FIELD: &str = "prompt_cache_key";
/// Maximum length of a session id. Longer ids are ignored to keep reading cheap; clients send about
/// 40 bytes.
const MAX_ID_BYTES: usize = 1024;

/// A hash of a session id. The id itself is not kept, so it cannot reach a log or a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SessionId(u64);

impl SessionId {
    /// Returns a request's session id. An id that is empty, too long or not a string counts as
    /// missing.
    pub(crate) fn read(headers: &HeaderMap, body: Option<&RequestBody>) -> Option<Self> {
        let in_header = SESSION_HEADERS
            .into_iter()
            .find_map(|name| Self::new(headers.get(name)?.as_bytes()));
        in_header.or_else(|| Self::in_body(body?))
    }

    fn in_body(body: &RequestBody) -> Option<Self> {
        if body.raw(SESSION_FIELD)?.len() > MAX_ID_BYTES + "\"\"".len() {
            return None;
        }
        Self::new(body.get::<String>(SESSION_FIELD)?.as_bytes())
    }

    fn new(id: &[u8]) -> Option<Self> {
        let id = id.trim_ascii();
        let is_usable = (1..=MAX_ID_BYTES).contains(&id.len());
        is_usable.then(|| Self(xxh3_64(id)))
    }

    /// Scopes the hash of a request's prefix to this session and `caller`. The result is identical
    /// in all replicas.
    pub(crate) fn key(self, caller: Caller, outline_hash: u64) -> u64 {
        let parts = [self.0, outline_hash].map(u64::to_le_bytes);
        xxh3_64_with_seed(parts.as_flattened(), caller.scope)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn read(values: [&str; 2], field: &Value) -> Option<SessionId> {
        let mut headers = HeaderMap::new();
        for (name, value) in SESSION_HEADERS.into_iter().zip(values) {
            headers.insert(name, value.parse().unwrap());
        }
        let text = json!({SESSION_FIELD: field}).to_string();
        SessionId::read(&headers, Some(&RequestBody::parse(&text.into()).unwrap()))
    }

    #[test]
    fn first_usable_id_counts() {
        let long = "x".repeat(MAX_ID_BYTES + 1);
        assert_eq!(read(["a", "b"], &json!("c")), SessionId::new(b"a"));
        assert_eq!(read([" ", "b"], &json!("c")), SessionId::new(b"b"));
        assert_eq!(read([&long, ""], &json!("c")), SessionId::new(b"c"));
        for field in [json!(""), json!(null), json!(7), json!(["a"]), json!(long)] {
            assert_eq!(read(["", ""], &field), None, "{field}");
        }
    }
}
