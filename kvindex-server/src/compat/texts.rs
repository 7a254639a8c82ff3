//! Tokenizers for prompts that arrive as text, and a limit on concurrent tokenization. Tokenizing takes much longer
//! than a query, so it has its own slots and does not delay queries.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use super::tokenizer::{TextTokenizer, TokenizerError};
use crate::access::{AdmissionQueue, Caller, QuerySlot, RETRY_AFTER, WaitLimit};
use crate::api::{ApiError, ApiErrorKind};
use crate::config::DialectsConfig;

/// Maximum time that a text waits for a slot: about as long as tokenizing a usual text takes.
const MAX_WAIT: Duration = Duration::from_millis(50);

/// Tokenizers by model.
#[derive(Debug)]
pub(crate) struct Tokenizers {
    models: HashMap<String, Arc<TextTokenizer>>,
    fallback: Option<Arc<TextTokenizer>>,
    /// One slot for each text that is tokenized at the same time.
    slots: AdmissionQueue,
    count: usize,
}

impl Tokenizers {
    /// Loads the tokenizers that the enabled dialects need. `queries` is the number of queries that run at the same
    /// time; half as many texts are tokenized, so that threads remain for queries.
    ///
    /// # Errors
    /// Returns an error if a file cannot be read or is not a tokenizer.
    pub(crate) fn open(config: &DialectsConfig, queries: usize) -> Result<Self, TokenizerError> {
        let count = (queries / 2).max(1);
        let slots = AdmissionQueue::new(count);
        let mut tokenizers = Self { models: HashMap::new(), fallback: None, slots, count };
        if !config.llmd {
            return Ok(tokenizers);
        }
        for file in &config.tokenizers {
            let tokenizer = Arc::new(TextTokenizer::open(&file.path)?);
            match &file.model {
                Some(model) => drop(tokenizers.models.insert(model.clone(), tokenizer)),
                None => tokenizers.fallback = Some(tokenizer),
            }
        }
        Ok(tokenizers)
    }

    /// Returns the tokenizer of a model. Returns `None` if there is none, because another one would produce different
    /// token ids.
    pub(super) fn for_model(&self, model: &str) -> Option<Arc<TextTokenizer>> {
        self.models.get(model).or(self.fallback.as_ref()).cloned()
    }

    /// Returns a permission to tokenize, after a short wait if necessary.
    ///
    /// # Errors
    /// Returns an error if no slot becomes free in time.
    pub(super) async fn acquire_slot(&self, caller: &Caller) -> Result<QuerySlot<'_>, ApiError> {
        match self.slots.enter(caller.budget().account(), 1, WaitLimit::from_now(MAX_WAIT)).await {
            Ok(slot) => Ok(slot),
            Err(_) => {
                let message = format!(
                    "this node tokenizes at most {} texts at a time, and no slot was free within {} ms; send token \
                     ids, query another node, or retry later",
                    self.count,
                    MAX_WAIT.as_millis()
                );
                Err(ApiError::new(ApiErrorKind::Exhausted, message).retry_after(Some(RETRY_AFTER)))
            }
        }
    }
}

/// Converts the tokenizer's error into an API error.
pub(super) fn to_api_error(error: &TokenizerError) -> ApiError {
    let kind = match error {
        TokenizerError::LongText { .. } => ApiErrorKind::TooLarge,
        _ => ApiErrorKind::Invalid,
    };
    ApiError::for_field(kind, "prompt", error.to_string())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::config::TokenizerFile;
    use std::path::Path;

    fn tokenizers(queries: usize) -> Tokenizers {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/tokenizer/tokenizer.json");
        let files = vec![TokenizerFile { model: None, path }];
        Tokenizers::open(
            &DialectsConfig { llmd: true, tokenizers: files, ..DialectsConfig::default() },
            queries,
        )
        .unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn text_that_waits_too_long_is_refused() {
        let (texts, caller) = (tokenizers(4), Caller::unrestricted());
        let (_one, other) =
            (texts.acquire_slot(&caller).await.unwrap(), texts.acquire_slot(&caller).await.unwrap());
        let began = tokio::time::Instant::now();
        let refused = texts.acquire_slot(&caller).await.unwrap_err();
        assert!(began.elapsed() >= MAX_WAIT && began.elapsed() < 2 * MAX_WAIT, "{:?}", began.elapsed());
        let message = refused.to_message().message;
        assert!(message.starts_with("this node tokenizes at most 2 texts at a time"), "{message}");
        drop(other);
        assert!(texts.acquire_slot(&caller).await.is_ok());
    }
}
