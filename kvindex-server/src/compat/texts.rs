//! Tokenizers for prompts that arrive as text, and a limit on concurrent tokenization. Tokenizing takes much longer
//! than a query, so it runs on separate threads and does not delay queries.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::tokenizer::{TextTokenizer, TokenizerError};
use crate::access::RETRY_AFTER;
use crate::api::{ApiError, ApiErrorKind, blocking};
use crate::config::DialectsConfig;

/// Maximum time that a text waits for a slot: about as long as tokenizing a usual text takes.
const MAX_WAIT: Duration = Duration::from_millis(50);

/// Tokenizers by model.
#[derive(Debug)]
pub(crate) struct Tokenizers {
    models: HashMap<String, Arc<TextTokenizer>>,
    fallback: Option<Arc<TextTokenizer>>,
    /// One permit for each text that is tokenized at the same time.
    slots: Arc<Semaphore>,
    count: usize,
}

/// Permission to tokenize one text. The tokenizing thread holds it, because it continues if the caller disconnects.
#[derive(Debug)]
pub(super) struct TokenizerSlot {
    slot: OwnedSemaphorePermit,
}

impl Tokenizers {
    /// Loads the tokenizers that the enabled dialects need. `queries` is the number of queries that run at the same
    /// time; half as many texts are tokenized, so that threads remain for queries.
    ///
    /// # Errors
    /// Returns an error if a file cannot be read or is not a tokenizer.
    pub(crate) fn open(config: &DialectsConfig, queries: usize) -> Result<Self, TokenizerError> {
        let count = (queries / 2).max(1);
        let slots = Arc::new(Semaphore::new(count));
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
    pub(super) async fn acquire_slot(&self) -> Result<TokenizerSlot, ApiError> {
        match timeout(MAX_WAIT, Arc::clone(&self.slots).acquire_owned()).await {
            Ok(Ok(slot)) => Ok(TokenizerSlot { slot }),
            Ok(Err(_)) | Err(_) => {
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

impl TokenizerSlot {
    /// Tokenizes a prompt's text on a thread that may block.
    ///
    /// # Errors
    /// Returns an error if the tokenizer rejects the text.
    pub(super) async fn token_ids(
        self,
        tokenizer: Arc<TextTokenizer>,
        text: String,
    ) -> Result<Vec<u32>, ApiError> {
        let task = blocking(move || {
            let _slot = self.slot;
            tokenizer.token_ids(&text)
        });
        task.await?.map_err(|error| to_api_error(&error))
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
    use super::super::tokenizer::MAX_TEXT_BYTES;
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

    /// Runs on one thread: if the text were tokenized on it, the timer could not fire before the end.
    #[tokio::test]
    async fn cancelled_tokenization_keeps_its_slot_until_it_ends() {
        let texts = tokenizers(3);
        let (tokenizer, text) = (texts.for_model("m").unwrap(), "a ".repeat(MAX_TEXT_BYTES / 2));
        // Retry if this thread was stalled until tokenizing had ended.
        for attempt in 1..=5 {
            let turn = texts.acquire_slot().await.unwrap();
            let ids = turn.token_ids(Arc::clone(&tokenizer), text.clone());
            let cancelled = timeout(Duration::from_millis(1), ids).await.is_err();
            let free = texts.slots.available_permits();
            if cancelled && free == 0 {
                break;
            }
            assert!(attempt < 5, "tokenizing must still hold its slot: cancelled={cancelled} free={free}");
        }
        // The slot becomes free when tokenizing has ended.
        let slot = Arc::clone(&texts.slots).acquire_owned().await.unwrap();
        let ids = TokenizerSlot { slot }.token_ids(tokenizer, "a router asks".into()).await.unwrap();
        assert!(!ids.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn text_that_waits_too_long_is_refused() {
        let texts = tokenizers(4);
        let (_one, other) = (texts.acquire_slot().await.unwrap(), texts.acquire_slot().await.unwrap());
        let began = tokio::time::Instant::now();
        let refused = texts.acquire_slot().await.unwrap_err();
        assert!(began.elapsed() >= MAX_WAIT && began.elapsed() < 2 * MAX_WAIT, "{:?}", began.elapsed());
        let message = refused.to_message().message;
        assert!(message.starts_with("this node tokenizes at most 2 texts at a time"), "{message}");
        drop(other);
        assert!(texts.acquire_slot().await.is_ok());
    }
}
