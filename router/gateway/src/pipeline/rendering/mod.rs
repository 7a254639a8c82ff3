//! Decides whether a request waits for its token ids, and which engine *renders* it, that is,
//! converts its prompt to token ids.
//!
//! A long prompt with a known prefix (block hashes remembered from an earlier prompt) does not
//! wait: it is rendered in the background, and only if the next turns need it ([`RenderTime`]).
//! Other prompts wait up to a deadline that grows with their length, and with the text that already
//! waits at their tokenizer. A render call continues past its deadline, so that its result can be
//! cached.
//!
//! These rules apply to the text before a prompt's first image. `media.rs` renders the rest in the
//! background. `id_check.rs` and `id_credit.rs` pause matching for a caller whose prompts are
//! rendered wrongly.

mod id_check;
mod id_credit;
mod media;
mod token_queries;

use axum::http::HeaderMap;
use bytes::Bytes;
use kvindex_engines::{
    EngineAddress, EngineClient, MAX_RENDERED_BYTES, PromptError, PromptRequest, Renderer,
    large_work,
};
use kvindex_net::LogThrottle;
use kvindex_scheduler::internal::{LONG_PROMPT_TOKENS, RenderTime};
use std::cmp::Reverse;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

use super::GatewayOptions;
use super::candidates::EligibleEngines;
use crate::budget::Budget;
use crate::fleet::{Engine, LiveState};
use crate::prompt_memory::{BlockHashing, KnownPrefix, PromptMemory, Renewal};
use crate::records::BlindReason;
pub(super) use id_check::{HistoryMatch, IdCheck, ServedPrompt};
use id_credit::IdCredits;
pub(super) use id_credit::{CreditKey, IdKind};
pub(super) use media::MediaJob;
pub(super) use token_queries::TokenQueries;

/// Prompt size that a healthy engine renders within the deadline. Only calls up to this size can
/// mark a tokenizer as slow.
const SHORT_BYTES: usize = 32 << 10;
/// Time added to the render deadline per token. An engine needs about 3 µs.
const WAIT_PER_TOKEN: Duration = Duration::from_micros(10);
/// Maximum time added to the render deadline for the calls ahead. An engine tokenizes about three
/// million tokens in this time, which is more than most caches hold.
const MAX_QUEUE_WAIT: Duration = Duration::from_secs(10);
/// How long a render call may continue past its deadline.
const OVERTIME: Duration = Duration::from_secs(30);
/// Memory budget for all render calls, and the overhead of one call besides its prompt.
const MAX_CALL_BYTES: usize = 16 * MAX_RENDERED_BYTES;
const CALL_OVERHEAD: usize = 64 << 10;

/// The result of rendering a prompt, used to query the index.
#[derive(Debug)]
pub(super) enum Rendered {
    /// Token ids as little-endian words.
    Ids(Bytes),
    KnownPrefix(KnownPrefix),
    /// Neither token ids nor a usable prefix are available.
    Missing(BlindReason),
}

/// A prompt to render.
#[derive(Debug, Clone)]
pub(super) struct RenderJob {
    pub(super) request: Arc<PromptRequest>,
    pub(super) credentials: HeaderMap,
    /// `scope` is a hash that separates callers' remembered prompts. `hashing` is how the index
    /// hashes blocks; if it is `None`, the result is not cached.
    pub(super) scope: u64,
    pub(super) hashing: Option<BlockHashing>,
    /// The numbers of tokens above which the prompt is too long for some engines, but not for all.
    pub(super) length_limits: Vec<u64>,
    /// The number of tokens above which every engine rejects the request, if that is known.
    pub(super) rejected_above: Option<u32>,
    /// Length in bytes of the text before a conversation branch, if this replica does not know the
    /// branch's engine.
    pub(super) unseen_branch: Option<usize>,
    /// Receives the number of token ids. `None` if no engine renders the request.
    pub(super) id_check: Option<Arc<IdCheck>>,
}

impl RenderJob {
    /// Returns true if the known prefix is enough for routing. Only token ids can show whether a
    /// prompt near an engine's limit fits, and which engine caches a branch beyond the shared
    /// prefix.
    fn is_served_by(&self, known: &KnownPrefix) -> bool {
        let known_tokens = known.hashes.len() as u64 * u64::from(known.block_size);
        let possible = known_tokens..known.most_tokens;
        let may_exceed = |limit: &u64| possible.contains(limit);
        let is_beyond = |trunk_bytes: usize| known.text_bytes > trunk_bytes;
        self.is_long()
            && self.unseen_branch.is_none_or(is_beyond)
            && known.render_time != RenderTime::Now
            && !self.length_limits.iter().any(may_exceed)
    }

    /// Converts a tokenizer's error to a `BlindReason`. A prompt that exceeds the tokenizer's limit
    /// may still fit an engine with a higher one.
    fn blind_reason(&self, error: PromptError) -> BlindReason {
        match (&error, self.rejected_above) {
            (PromptError::TooLong(limit), Some(largest)) if *limit >= largest => {
                BlindReason::TooLong
            }
            _ => error.into(),
        }
    }

    fn is_long(&self) -> bool {
        self.request.outline.end.estimated_tokens() >= u64::from(LONG_PROMPT_TOKENS)
    }
}

#[derive(Debug)]
pub(super) struct Rendering {
    renderer: Renderer,
    memory: PromptMemory,
    /// Memory budget for render calls. A prompt whose call is evicted is routed without matches.
    budget: Arc<Budget>,
    timeout: Duration,
    service: Option<Tokenizer>,
    pub(super) token_queries: TokenQueries,
    id_credits: IdCredits,
    /// Throttles the warning about engines that fail to render media.
    media_problems: LogThrottle,
}

/// An engine or the render service.
#[derive(Debug, Clone)]
struct Tokenizer {
    address: EngineAddress,
    state: Arc<LiveState>,
    is_service: bool,
}

/// A render call in progress, which counts towards its tokenizer's load.
struct OpenCall {
    tokenizer: Tokenizer,
    bytes: usize,
    /// Time added to the deadline for the calls that were open before this one.
    queue_wait: Duration,
    is_late: bool,
}

impl Rendering {
    pub(super) fn new(client: EngineClient, options: &GatewayOptions) -> Arc<Self> {
        let service = |address| Tokenizer {
            address,
            state: Arc::default(),
            is_service: true,
        };
        Arc::new(Self {
            renderer: Renderer::new(client),
            memory: PromptMemory::default(),
            budget: Budget::new(MAX_CALL_BYTES),
            timeout: options.tokenize_timeout,
            service: options.render_service.clone().map(service),
            token_queries: TokenQueries::default(),
            id_credits: IdCredits::default(),
            media_problems: LogThrottle::default(),
        })
    }

    /// Begins the check of a request's ids; `None` while matching is paused for `key`.
    pub(super) fn begin_check(&self, key: CreditKey) -> Option<Arc<IdCheck>> {
        self.id_credits.unless_paused(key).map(IdCheck::new)
    }

    /// Returns a prompt's token ids or known prefix, waiting at most until the render deadline.
    /// `engines` must not be empty.
    pub(super) async fn render(
        self: &Arc<Self>,
        job: RenderJob,
        engines: &EligibleEngines,
    ) -> Rendered {
        if let Some(ids) = job.request.ids_without_engine() {
            return ids.map_or_else(|error| Rendered::Missing(error.into()), Rendered::Ids);
        }
        let bytes = job.request.bytes_to_render().unwrap_or(0);
        let mut known = job
            .hashing
            .and_then(|hashing| self.memory.recall(job.scope, &job.request.outline, hashing));
        let suffices = |known: &mut KnownPrefix| {
            job.is_served_by(known) && !self.token_queries.take(&known.hashes)
        };
        if let Some(known) = known.take_if(suffices) {
            if known.render_time == RenderTime::Later
                && let Some(renewal) = known.source.renew()
            {
                self.spawn(job, self.tokenizers(engines), bytes, Some(renewal));
            }
            return Rendered::KnownPrefix(known);
        }
        let tokenizers = self.tokenizers(engines);
        let reason = if tokenizers.iter().all(Tokenizer::is_slow) {
            if job.is_long() {
                self.spawn(job, tokenizers, bytes, None);
            }
            BlindReason::TokenizerSkipped
        } else {
            let deadline = self.timeout + wait_for_text(bytes) + tokenizers[0].queue_wait();
            match timeout(deadline, self.spawn(job, tokenizers, bytes, None)).await {
                Ok(Ok(Ok(ids))) => return Rendered::Ids(ids),
                Ok(Ok(Err(reason @ BlindReason::TooLong))) => return Rendered::Missing(reason),
                Ok(Ok(Err(reason))) => reason,
                Ok(Err(_)) => BlindReason::TokenizerFailed,
                Err(_) => BlindReason::TokenizerLate,
            }
        };
        // Without token ids, use the known prefix unless it is too short to choose an engine by.
        // Many conversations may share a short prefix, so conversation affinity is then better at
        // keeping each on its engine.
        known
            .filter(|known| known.render_time != RenderTime::Now)
            .map_or(Rendered::Missing(reason), Rendered::KnownPrefix)
    }

    /// Returns the preferred tokenizer and its fallback.
    fn tokenizers(&self, engines: &EligibleEngines) -> Vec<Tokenizer> {
        self.tokenizers_among(engines, |_| true)
    }

    /// Like [`Self::tokenizers`], but only considers servers for which `accepts` returns true. The
    /// result may be empty.
    fn tokenizers_among(
        &self,
        engines: &EligibleEngines,
        accepts: impl Fn(&EngineAddress) -> bool,
    ) -> Vec<Tokenizer> {
        let accepted = || {
            engines
                .engines()
                .rev()
                .filter(|engine| accepts(&engine.address))
        };
        // Break ties towards the most recently chosen engine, which is the least likely to serve
        // this request.
        let load = |engine: &&Arc<Engine>| {
            let renders = *engine.state.renders.lock();
            (renders, Reverse(engine.state.last_chosen()))
        };
        let best = accepted().min_by_key(load);
        let is_other = |engine: &&Arc<Engine>| best.is_none_or(|best| !Arc::ptr_eq(best, engine));
        let second = accepted().filter(is_other).min_by_key(load);
        let tokenizer = |engine: &Arc<Engine>| Tokenizer {
            address: engine.address.clone(),
            state: Arc::clone(&engine.state),
            is_service: false,
        };
        let is_usable = |service: &Tokenizer| !service.is_slow() && accepts(&service.address);
        let service = self.service.clone().filter(is_usable);
        service
            .into_iter()
            .chain(best.into_iter().chain(second).map(tokenizer))
            .take(2)
            .collect()
    }

    /// Spawns a render task that can outlive the request. With `renewal`, the task refreshes a
    /// known prefix in the background, and no request waits for it.
    fn spawn(
        self: &Arc<Self>,
        mut job: RenderJob,
        tokenizers: Vec<Tokenizer>,
        bytes: usize,
        renewal: Option<Renewal>,
    ) -> tokio::task::JoinHandle<Result<Bytes, BlindReason>> {
        let rendering = Arc::clone(self);
        let lease = self.budget.lease(2 * bytes + CALL_OVERHEAD);
        // Open the call before the task starts, so that the next request sees it in the tokenizer's
        // load.
        let first = OpenCall::new(tokenizers[0].clone(), bytes);
        tokio::spawn(async move {
            let work = async {
                // Detach the prompt, so that this task does not keep the client's request in
                // memory. The lease does not cover that request.
                let detached = large_work::run(bytes, || job.request.detached()).await;
                job.request = Arc::new(detached);
                if renewal.is_some() {
                    // Delay a renewal, so that it does not compete with the engine's tokenization
                    // of the request itself.
                    sleep(wait_for_text(bytes) / 2).await;
                }
                rendering
                    .render_and_remember(&job, first, tokenizers.get(1))
                    .await
            };
            let ids = lease.run(work).await;
            drop(renewal);
            ids.map_or(Err(BlindReason::Displaced), |ids| {
                ids.map_err(|error| job.blind_reason(error))
            })
        })
    }

    async fn render_and_remember(
        &self,
        job: &RenderJob,
        first: OpenCall,
        second: Option<&Tokenizer>,
    ) -> Result<Bytes, PromptError> {
        // Try the second tokenizer after any error of the render service, which may lack a model or
        // an adapter.
        let bytes = first.bytes;
        let is_service = first.tokenizer.is_service;
        let ids = match (self.call(job, first).await, second) {
            (Err(error), Some(second)) if is_service || matches!(error, PromptError::Failed(_)) => {
                self.call(job, OpenCall::new(second.clone(), bytes)).await?
            }
            (result, _) => result?,
        };
        if let Some(check) = &job.id_check
            && job.request.partial.is_none()
        {
            check.record_rendered(ids.len() as u64 / 4);
        }
        if let Some(hashing) = job.hashing {
            large_work::run(ids.len(), || {
                self.memory.remember(job.scope, &job.request, &ids, hashing);
            })
            .await;
        }
        Ok(ids)
    }

    async fn call(&self, job: &RenderJob, mut call: OpenCall) -> Result<Bytes, PromptError> {
        let address = call.tokenizer.address.clone();
        let mut ids = pin!(
            self.renderer
                .token_ids(&job.request, &address, &job.credentials)
        );
        let deadline = self.timeout + wait_for_text(call.bytes) + call.queue_wait;
        if let Ok(ids) = timeout(deadline, &mut ids).await {
            return ids;
        }
        call.mark_late();
        timeout(OVERTIME, ids)
            .await
            .unwrap_or_else(|_| Err(PromptError::Failed("timed out".into())))
    }
}

/// Returns the time that a tokenizer gets for render calls of this size.
fn wait_for_text(bytes: usize) -> Duration {
    WAIT_PER_TOKEN * (bytes / 4) as u32
}

impl Tokenizer {
    fn is_slow(&self) -> bool {
        self.state.renders.lock().overdue > 0
    }

    /// Returns the time that the tokenizer gets for its open calls, before it begins a new one.
    fn queue_wait(&self) -> Duration {
        let renders = *self.state.renders.lock();
        // A tokenizer with a late call may hang. Each new call would then wait longer than the last.
        if renders.late > 0 {
            return Duration::ZERO;
        }
        // The bytes of an image say nothing about its time.
        let text_bytes = renders.bytes.saturating_sub(renders.media_bytes);
        wait_for_text(text_bytes).min(MAX_QUEUE_WAIT)
    }
}

impl OpenCall {
    fn new(tokenizer: Tokenizer, bytes: usize) -> Self {
        let queue_wait = tokenizer.queue_wait();
        tokenizer.state.renders.lock().bytes += bytes;
        Self {
            tokenizer,
            bytes,
            queue_wait,
            is_late: false,
        }
    }

    fn mark_late(&mut self) {
        self.is_late = true;
        let mut renders = self.tokenizer.state.renders.lock();
        renders.late += 1;
        renders.overdue += usize::from(self.bytes <= SHORT_BYTES);
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        let mut renders = self.tokenizer.state.renders.lock();
        renders.bytes -= self.bytes;
        if self.is_late {
            renders.late -= 1;
            renders.overdue -= usize::from(self.bytes <= SHORT_BYTES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_wait_counts_the_text_ahead_up_to_a_limit_and_not_behind_a_late_call() {
        let tokenizer = Tokenizer {
            address: EngineAddress::parse("127.0.0.1:1").unwrap(),
            state: Arc::default(),
            is_service: false,
        };
        let open = |bytes| OpenCall::new(tokenizer.clone(), bytes);
        let mut first = open(400_000);
        let second = open(800_000);
        assert_eq!(first.queue_wait, Duration::ZERO);
        assert_eq!(second.queue_wait, Duration::from_secs(1));
        assert_eq!(tokenizer.queue_wait(), Duration::from_secs(3));

        first.mark_late();
        assert_eq!(tokenizer.queue_wait(), Duration::ZERO);
        drop(first);
        assert_eq!(tokenizer.queue_wait(), Duration::from_secs(2));

        let _huge = open(MAX_RENDERED_BYTES);
        assert_eq!(tokenizer.queue_wait(), MAX_QUEUE_WAIT);
    }
}
