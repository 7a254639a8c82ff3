//! Reads `cached_tokens` from an engine's response while it passes, and reports it to the index.

use kvindex_client::{Client, v1};
use quick_cache::sync::Cache;
use std::sync::Arc;

/// Number of bytes kept from the end of a response, where engines put `usage`.
const TAIL_BYTES: usize = 4096;

/// Follows the response to a sampled request, and reports on drop.
#[derive(Debug)]
pub(crate) struct UsageReporter {
    pub(crate) client: Client,
    pub(crate) row: v1::WorkerMatch,
    /// Workers that have returned `cached_tokens`. `None` for a prefill-decode pair, whose response describes the decode
    /// engine.
    pub(crate) reporting_workers: Option<Arc<Cache<String, ()>>>,
    pub(crate) tail: Vec<u8>,
}

impl UsageReporter {
    pub(crate) fn read(&mut self, piece: &[u8]) {
        self.tail.extend_from_slice(&piece[piece.len().saturating_sub(TAIL_BYTES)..]);
        if self.tail.len() > 2 * TAIL_BYTES {
            self.tail.drain(..self.tail.len() - TAIL_BYTES);
        }
    }
}

impl Drop for UsageReporter {
    fn drop(&mut self) {
        let tail = String::from_utf8_lossy(&self.tail);
        // A stream has status 200 even if it contains only an error, or if the client leaves before the first token.
        if tail.contains(r#""choices""#) || tail.contains(r#""usage""#) {
            let cached = self
                .reporting_workers
                .as_ref()
                .and_then(|known| cached_tokens(&tail, &self.row.worker_id, known));
            self.client.served(&self.row, cached);
        }
    }
}

/// Engines omit `cached_tokens` if it is disabled, and many also if it is 0. So a final `usage` without it means 0 once
/// the worker has returned the field.
fn cached_tokens(tail: &str, worker: &str, reporting_workers: &Cache<String, ()>) -> Option<u64> {
    // Generated text cannot contain a key, because its quotes are escaped.
    let number = |key: &str| {
        tail.rsplit_once(key)?.1.trim_start().split(|c: char| !c.is_ascii_digit()).next()?.parse::<u64>().ok()
    };
    if let Some(tokens) = number(r#""cached_tokens":"#) {
        reporting_workers.insert(worker.to_owned(), ());
        return Some(tokens);
    }
    let is_complete = !tail.contains("\n\n") || tail.trim_end().ends_with("[DONE]");
    (is_complete && number(r#""prompt_tokens":"#).is_some() && reporting_workers.get(worker).is_some())
        .then_some(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_field_means_zero_only_in_the_final_usage_of_an_engine_that_has_sent_it() {
        let known = Cache::new(100);
        let without = r#"{"usage":{"prompt_tokens":90,"prompt_tokens_details":null}}"#;
        for (worker, tail, expected) in [
            ("a", without, None),
            ("a", r#"{"text":"\"cached_tokens\":7"}"#, None),
            (
                "a",
                r#"{"usage":{"prompt_tokens":90,"prompt_tokens_details":{"cached_tokens": 64}}}"#,
                Some(64),
            ),
            ("a", without, Some(0)),
            ("a", &format!("data: {without}\n\ndata: [DONE]\n\n"), Some(0)),
            ("a", &format!("data: {without}\n\n"), None),
            ("a", "data: {\"usage\":null}\n\ndata: [DONE]\n\n", None),
            ("b", without, None),
        ] {
            assert_eq!(cached_tokens(tail, worker, &known), expected, "{worker}: {tail}");
        }
    }
}
