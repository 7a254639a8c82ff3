//! Gets the token ids of a request's prompt: from a cache, from the request, or from an engine, which applies the
//! model's own chat template. A request waits for engines only up to a deadline, and not at all while they keep missing it.

use axum::http::HeaderMap;
use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use serde::Deserialize;
use serde_json::value::RawValue;
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use xxhash_rust::xxh3::{Xxh3, xxh3_64, xxh3_64_with_seed};

use crate::caller::Caller;
use crate::fleet::Backend;
use crate::forward::Forwarder;
use crate::large_work;
use crate::request::RequestBody;

/// Default time for which a request waits for its token ids.
pub const TOKENIZE_TIMEOUT: Duration = Duration::from_millis(150);
/// Pause after a failed probe while the circuit breaker is open.
const PROBE_PAUSE: Duration = Duration::from_secs(1);
/// Maximum size of a response: a million token ids.
const MAX_BYTES: usize = 16 << 20;
/// A healthy engine tokenizes this much in time. Only such a prompt's timeout counts against the engine, so that one
/// client's long prompts do not affect the others.
const SHORT_PROMPT_BYTES: usize = 32 << 10;
/// Larger prompts are not read. Most of them contain images, so their size says little about their tokens.
pub(crate) const MAX_PROMPT_BYTES: usize = 4 << 20;
const LARGE_PROMPT_TOKENS: u64 = 32_768;
const CACHE_BYTES: u64 = 128 << 20;
/// Bytes of a text prompt that identify its conversation.
const CONVERSATION_BYTES: usize = 4096;

/// Request fields that affect the prompt's tokens.
const PROMPT_FIELDS: [&str; 16] = [
    "model",
    "prompt",
    "messages",
    "input",
    "instructions",
    "previous_response_id",
    "tools",
    "chat_template",
    "chat_template_kwargs",
    "add_generation_prompt",
    "continue_final_message",
    "add_special_tokens",
    "mm_processor_kwargs",
    "reasoning",
    "reasoning_effort",
    "documents",
];
/// Fields that a chat request passes to the template, and that `/tokenize` takes only in `chat_template_kwargs`.
const TEMPLATE_FIELDS: [&str; 2] = ["reasoning_effort", "documents"];

/// Why a request has no token ids.
pub(crate) const NO_IDS: [&str; 5] = [TOO_LARGE, MULTIMODAL, REJECTED, FAILED, SKIPPED];
const TOO_LARGE: &str = "too_large";
const MULTIMODAL: &str = "multimodal";
const REJECTED: &str = "tokenizer_rejected";
const FAILED: &str = "tokenizer_failed";
const SKIPPED: &str = "tokenizer_skipped";

/// Token ids as little-endian words, or one of [`NO_IDS`].
type PackedIds = Result<Bytes, &'static str>;

/// What is known about a prompt.
#[derive(Debug, Clone)]
pub(crate) struct TokenizedPrompt {
    pub(crate) ids: PackedIds,
    /// Number of tokens; estimated if there are no ids.
    pub(crate) length: u64,
    /// Hash of the prompt's beginning, equal for all turns of a conversation.
    pub(crate) conversation: Option<u64>,
}

#[derive(Clone)]
struct ByBytes;

/// The caller, and a hash of the prompt's fields.
type PromptKey = (Caller, u128);

impl Weighter<PromptKey, TokenizedPrompt> for ByBytes {
    fn weight(&self, _: &PromptKey, prompt: &TokenizedPrompt) -> u64 {
        256 + 4 * prompt.length
    }
}

#[derive(Debug)]
pub(crate) struct EngineTokenizer {
    forward: Forwarder,
    timeout: Duration,
    cache: Cache<PromptKey, TokenizedPrompt, ByBytes>,
    cache_seed: u64,
    /// The circuit breaker. A failed call with a short prompt opens it, and a successful probe closes it.
    is_open: AtomicBool,
    probe: Arc<Semaphore>,
}

/// A call to an engine's tokenizer.
#[derive(Clone)]
struct TokenizeCall {
    path: &'static str,
    headers: HeaderMap,
    body: Bytes,
}

impl TokenizeCall {
    fn is_short(&self) -> bool {
        self.body.len() <= SHORT_PROMPT_BYTES
    }
}

/// Returns the size of the fields that are sent to an engine's tokenizer or to the index.
pub(crate) fn prompt_bytes(request: &RequestBody) -> usize {
    PROMPT_FIELDS.iter().chain(&["cache_salt"]).filter_map(|name| request.raw(name)).map(Bytes::len).sum()
}

impl EngineTokenizer {
    pub(crate) fn new(timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            forward: Forwarder::new(timeout),
            timeout,
            cache: Cache::with_weighter(10_000, CACHE_BYTES, ByBytes),
            cache_seed: RandomState::new().hash_one(0),
            is_open: AtomicBool::new(false),
            probe: Arc::new(Semaphore::new(1)),
        })
    }

    /// Tokenizes a request's prompt. `headers` are sent to the engines.
    pub(crate) async fn tokenize(
        self: &Arc<Self>,
        request: &RequestBody,
        caller: Caller,
        headers: HeaderMap,
        engines: &[Arc<Backend>],
    ) -> TokenizedPrompt {
        let bytes = prompt_bytes(request);
        if bytes > MAX_PROMPT_BYTES {
            return TokenizedPrompt { ids: Err(TOO_LARGE), length: LARGE_PROMPT_TOKENS, conversation: None };
        }
        let mut request = request.only(&PROMPT_FIELDS);
        for name in TEMPLATE_FIELDS {
            if let Some(value) = request.raw(name).cloned() {
                request.set_within("chat_template_kwargs", name, value);
            }
        }
        let key = {
            let mut hasher = Xxh3::with_seed(self.cache_seed);
            request.fields().for_each(|field| field.hash(&mut hasher));
            (caller, hasher.digest128())
        };
        if let Some(cached) = self.cache.get(&key) {
            return cached;
        }
        let (outline, given_ids) =
            large_work::run(bytes, || (Outline::of(&request), given_ids(&request))).await;
        let ids = match given_ids {
            Some(ids) => Ok(ids),
            // An engine would download and decode the images twice.
            None if outline.is_multimodal => Err(MULTIMODAL),
            None => {
                // `/tokenize` does not know the Responses API.
                let path = if request.raw("input").is_some() { "/v1/responses/render" } else { "/tokenize" };
                self.call_unless_open(engines, || TokenizeCall { path, headers, body: request.to_bytes() })
                    .await
            }
        };
        // A token has about four bytes of text, and four bytes when packed.
        let length = ids.as_ref().map_or(outline.text_bytes, Bytes::len) as u64 / 4;
        let prompt = TokenizedPrompt { ids, length, conversation: Some(outline.conversation) };
        if prompt.ids.is_ok() {
            self.cache.insert(key, prompt.clone());
        }
        prompt
    }

    async fn call_unless_open(
        self: &Arc<Self>,
        engines: &[Arc<Backend>],
        call: impl FnOnce() -> TokenizeCall,
    ) -> PackedIds {
        let mut engines = engines.to_vec();
        engines.sort_by_cached_key(|engine| engine.is_excluded());
        let was_open = self.is_open.load(Ordering::Relaxed);
        let call = (!was_open).then(call);
        let is_short = call.as_ref().is_some_and(TokenizeCall::is_short);
        let ids = match call {
            Some(call) => self.call(&engines, call).await,
            None => Err(SKIPPED),
        };
        if (was_open || ids == Err(FAILED))
            && let Ok(permit) = Arc::clone(&self.probe).try_acquire_owned()
        {
            self.is_open.fetch_or(is_short, Ordering::Relaxed);
            let tokenizer = Arc::clone(self);
            tokio::spawn(async move {
                tokenizer.probe(&engines, was_open).await;
                drop(permit);
            });
        }
        ids
    }

    /// Sets the circuit breaker by whether an engine tokenizes a prompt of one token.
    async fn probe(&self, engines: &[Arc<Backend>], was_open: bool) {
        let call =
            TokenizeCall { path: "/tokenize", headers: HeaderMap::new(), body: r#"{"prompt":"a"}"#.into() };
        let has_failed = self.call(engines, call).await == Err(FAILED);
        self.is_open.store(has_failed, Ordering::Relaxed);
        match (was_open, has_failed) {
            (false, true) => tracing::warn!("tokenizing failed; routing without token ids"),
            (true, false) => tracing::info!("tokenizing works again"),
            _ => {}
        }
        if has_failed {
            tokio::time::sleep(PROBE_PAUSE).await;
        }
    }

    /// Calls the first engine, and the second if that fails. A short prompt also goes to the second after half of the time.
    async fn call(&self, engines: &[Arc<Backend>], call: TokenizeCall) -> PackedIds {
        let deadline = Instant::now() + self.timeout;
        let mut attempts = JoinSet::new();
        attempts.spawn(self.attempt(engines.first().ok_or(SKIPPED)?, &call));
        let patience = if call.is_short() { self.timeout / 2 } else { self.timeout };
        let mut ids = match timeout(patience, attempts.join_next()).await {
            Ok(Some(Ok(ids))) => ids,
            _ => Err(FAILED),
        };
        if let Some(second) =
            engines.get(1).filter(|_| ids == Err(FAILED) && (call.is_short() || Instant::now() < deadline))
        {
            attempts.spawn(self.attempt(second, &call));
        }
        while ids == Err(FAILED)
            && let Ok(Some(Ok(next))) = timeout_at(deadline, attempts.join_next()).await
        {
            ids = next;
        }
        if call.is_short() {
            // So an engine that hangs is excluded even if the other one answers.
            attempts.detach_all();
        }
        ids
    }

    fn attempt(&self, engine: &Arc<Backend>, call: &TokenizeCall) -> impl Future<Output = PackedIds> + use<> {
        let (forward, engine, call, limit) =
            (self.forward.clone(), Arc::clone(engine), call.clone(), self.timeout);
        async move {
            let is_short = call.is_short();
            let ids = timeout(limit, call_engine(&forward, &engine, call)).await.unwrap_or(Err(FAILED));
            if ids == Err(FAILED) && is_short {
                engine.exclude();
            }
            ids
        }
    }
}

async fn call_engine(forward: &Forwarder, engine: &Backend, call: TokenizeCall) -> PackedIds {
    #[derive(Deserialize)]
    struct Tokenized {
        #[serde(alias = "token_ids")]
        tokens: Vec<u32>,
    }
    // An error response or a broken connection may depend on the prompt. It costs no time, so it counts against no engine.
    let answer = forward.send(engine, call.path, &call.headers, call.body, None).await;
    let answer = answer.map_err(|error| if error.max_retries == 0 { REJECTED } else { FAILED })?;
    let bytes = axum::body::to_bytes(answer.into_body(), MAX_BYTES).await.map_err(|_| REJECTED)?;
    let read_ids = || Ok(pack(&serde_json::from_slice::<Tokenized>(&bytes).map_err(|_| REJECTED)?.tokens));
    large_work::run(bytes.len(), read_ids).await
}

/// Returns the prompt if it consists of token ids.
fn given_ids(request: &RequestBody) -> Option<Bytes> {
    // serde would copy a string into its error.
    request.raw("prompt").filter(|prompt| prompt.starts_with(b"[") && !prompt.contains(&b'"'))?;
    Some(pack(&request.get::<Vec<u32>>("prompt")?))
}

fn pack(ids: &[u32]) -> Bytes {
    ids.iter().map(|id| id.to_le_bytes()).collect::<Vec<_>>().into_flattened().into()
}

/// What a prompt shows without a tokenizer.
#[derive(Default)]
struct Outline {
    text_bytes: usize,
    is_multimodal: bool,
    conversation: u64,
}

/// A message, or a part of its content.
#[derive(Deserialize)]
struct MessagePart<'a> {
    role: Option<&'a str>,
    #[serde(borrow, alias = "text")]
    content: Option<&'a RawValue>,
}

impl Outline {
    fn of(request: &RequestBody) -> Self {
        let Some(prompt) = ["messages", "input", "prompt"].iter().find_map(|name| request.raw(name)) else {
            return Self::default();
        };
        let Some(messages) = parts_of(prompt) else {
            let conversation = xxh3_64(&prompt[..prompt.len().min(CONVERSATION_BYTES)]);
            return Self { text_bytes: prompt.len(), is_multimodal: false, conversation };
        };
        let (mut outline, mut has_user) = (Self::default(), false);
        for message in messages {
            let content = message.content.map_or("", RawValue::get).as_bytes();
            if !has_user {
                outline.conversation = xxh3_64_with_seed(content, outline.conversation);
                has_user = message.role == Some("user");
            }
            let Some(parts) = parts_of(content) else {
                outline.text_bytes += content.len();
                continue;
            };
            outline.is_multimodal |= parts.iter().any(|part| part.content.is_none());
            outline.text_bytes +=
                parts.iter().filter_map(|part| part.content).map(|text| text.get().len()).sum::<usize>();
        }
        outline
    }
}

fn parts_of(json: &[u8]) -> Option<Vec<MessagePart<'_>>> {
    json.starts_with(b"[").then(|| serde_json::from_slice(json).ok())?
}
