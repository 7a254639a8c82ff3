//! Matches prompts with images or other media by their known prefix (the block hashes remembered
//! from an earlier prompt), and has an engine render new media into tokens and hashes in the
//! background.
//!
//! An engine may need half a second to render a new image, so requests never wait for it. Render
//! calls take CPU time from the engines' own requests, so only a few run concurrently. A request
//! over this limit is not rendered, and its next turn tries again.
//!
//! A request whose media are all known is rendered again by the same rules as text: in each new
//! turn while it is short, and later when it has outgrown its known prefix. For these rules, an
//! image counts as `MEDIA_BYTES` of text.
//!
//! Waiting for the hashes would delay the first token of every request with a new image, and most
//! new images are in no cache. The price is that a replica's first request with an image does not
//! find it in a cache, and that a new image is processed twice. kvindex cannot compute the hashes
//! itself, because they depend on vLLM's version, its image library and its flags.
//!
//! Only media whose bytes are in the request are rendered, so a match ends at the first URL. The
//! content may change under the same URL, so the result could not be remembered. A link that works
//! once would be used up before the request arrives. And through `Tokenize`, a token that only
//! reads could make engines call any address.

use axum::http::HeaderMap;
use kvindex_core::EngineKind;
use kvindex_engines::{
    Api, EngineAddress, MAX_MEDIA_REQUEST_BYTES, MediaError, MediaRequest, PromptError,
    PromptRequest, RenderedMedia, RequestBody, large_work,
};
use kvindex_scheduler::internal::RenderTime;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

use super::{CALL_OVERHEAD, OVERTIME, OpenCall, Rendering, Tokenizer};
use crate::pipeline::candidates::EligibleEngines;
use crate::prompt_memory::{BlockHashing, KnownPrefix};

/// Maximum concurrent media render calls per engine. Each may delay the engine's own requests, but
/// with a limit of one, the second of two conversations that begin together would not be rendered.
const MAX_CALLS_PER_ENGINE: usize = 2;
/// Delay before the render call, so that the client's request arrives first if the call and the
/// request go to the same engine.
const HEAD_START: Duration = Duration::from_millis(50);

/// A render job for a request whose first media item is embedded in its body.
#[derive(Debug)]
pub(in crate::pipeline) struct MediaJob {
    pub(in crate::pipeline) prompt: Arc<PromptRequest>,
    pub(in crate::pipeline) api: Api,
    pub(in crate::pipeline) body: RequestBody,
    pub(in crate::pipeline) body_bytes: usize,
    pub(in crate::pipeline) credentials: HeaderMap,
    /// `scope` is a hash that separates callers' remembered prompts. `hashing` is how the index
    /// hashes blocks.
    pub(in crate::pipeline) scope: u64,
    pub(in crate::pipeline) hashing: BlockHashing,
}

/// A media render call in progress. It never counts as overdue, because its duration depends on the
/// client's images.
struct MediaCall(OpenCall);

impl Rendering {
    /// Returns the request's known prefix if it includes media. Renders the request in the
    /// background if necessary.
    pub(in crate::pipeline) fn known_media(
        self: &Arc<Self>,
        job: MediaJob,
        engines: &EligibleEngines,
    ) -> Option<KnownPrefix> {
        if !job.hashing.covers_media() {
            return None;
        }
        let outline = &job.prompt.outline;
        let known = self.memory.recall_media(job.scope, outline, job.hashing);
        let is_current = |known: &KnownPrefix| known.render_time == RenderTime::Never;
        if !known.as_ref().is_some_and(is_current) && job.body_bytes <= MAX_MEDIA_REQUEST_BYTES {
            self.spawn_media(job, engines);
        }
        known
    }

    /// Spawns a task that renders the media, unless no tokenizer can accept the call now.
    fn spawn_media(self: &Arc<Self>, job: MediaJob, engines: &EligibleEngines) {
        let accepts = |address: &EngineAddress| self.renderer.may_render_media(address, job.api);
        let mut tokenizers = self.tokenizers_among(engines, accepts).into_iter();
        let bytes = job.body_bytes;
        // Open the call before the task starts, so that the next request sees it in the tokenizer's
        // load.
        let Some(first) = tokenizers.find_map(|tokenizer| MediaCall::open(tokenizer, bytes)) else {
            return;
        };
        // Fall back to an engine only after the render service, which may lack a model or an
        // adapter. An image that has made one engine fail is not sent to another.
        let second = if first.0.tokenizer.is_service {
            tokenizers.next()
        } else {
            None
        };
        let rendering = Arc::clone(self);
        let kind = engines.kind();
        let lease = self.budget.lease(2 * bytes + CALL_OVERHEAD);
        tokio::spawn(async move {
            let work = rendering.render_and_remember_media(job, kind, first, second);
            // If the memory budget is full, the media are not rendered, as when the engines have
            // too many open calls.
            let _ = lease.run(work).await;
        });
    }

    async fn render_and_remember_media(
        &self,
        job: MediaJob,
        kind: EngineKind,
        mut call: MediaCall,
        second: Option<Tokenizer>,
    ) {
        let MediaJob { prompt, body, .. } = job;
        // The closure drops the client's request, which this task must not keep in memory.
        let read = move || MediaRequest::read(&prompt, &body, kind);
        let Ok(request) = large_work::run(job.body_bytes, read).await else {
            return;
        };
        sleep(HEAD_START).await;
        let mut rendered = self
            .call_with_media(&request, &job.credentials, &call)
            .await;
        if rendered.is_none()
            && let Some(tokenizer) = second
            && let Some(next) = MediaCall::open(tokenizer, job.body_bytes)
        {
            call = next;
            rendered = self
                .call_with_media(&request, &job.credentials, &call)
                .await;
        }
        if let Some(rendered) = rendered {
            large_work::run(rendered.token_ids.len(), || {
                self.memory
                    .remember_media(job.scope, &request, &rendered, job.hashing);
            })
            .await;
        }
    }

    async fn call_with_media(
        &self,
        request: &MediaRequest,
        credentials: &HeaderMap,
        call: &MediaCall,
    ) -> Option<RenderedMedia> {
        let address = &call.0.tokenizer.address;
        let rendered = self.renderer.media(request, address, credentials);
        let error = match timeout(OVERTIME, rendered).await {
            Ok(Ok(rendered)) => return Some(rendered),
            // Log nothing: the request itself is at fault, and its client gets the same error from
            // the engine.
            Ok(Err(MediaError::Render(
                PromptError::Rejected(400 | 401 | 422) | PromptError::TooLong(_),
            ))) => return None,
            Ok(Err(error)) => error,
            Err(_) => PromptError::Failed("timed out".into()).into(),
        };
        if self.media_problems.is_due() {
            tracing::warn!(
                engine = address.authority,
                %error,
                "images not rendered; their prompts are matched up to the first image"
            );
        }
        None
    }
}

impl MediaCall {
    /// Opens a call; `None` if the tokenizer is slow or at its call limit. A render service has no
    /// limit, because it has no other work to delay.
    fn open(tokenizer: Tokenizer, bytes: usize) -> Option<Self> {
        {
            let mut renders = tokenizer.state.renders.lock();
            let is_full = !tokenizer.is_service && renders.with_media >= MAX_CALLS_PER_ENGINE;
            if is_full || renders.overdue > 0 {
                return None;
            }
            renders.with_media += 1;
            renders.media_bytes += bytes;
        }
        Some(Self(OpenCall::new(tokenizer, bytes)))
    }
}

impl Drop for MediaCall {
    fn drop(&mut self) {
        let mut renders = self.0.tokenizer.state.renders.lock();
        renders.with_media -= 1;
        renders.media_bytes -= self.0.bytes;
    }
}
