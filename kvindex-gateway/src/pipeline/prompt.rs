//! Turns a request into the prompt that the index is asked about: its token ids, or its known beginning.

use bytes::Bytes;
use kvindex_client::v1;
use kvindex_engines::{BlockHashing, PartialPrompt, PromptRequest, large_work};
use prost::Message;
use std::sync::Arc;

use super::Pipeline;
use super::affinity::Affinity;
use super::caller::Caller;
use super::candidates::EligibleEngines;
use super::outcome::{BlindReason, MatchedPart, OtherRequest, Outcome};
use super::rendering::{RenderJob, Rendered};
use super::request::ClientRequest;

/// A query has at most this many tokens of a prompt. Sending and hashing millions would delay the queries of others.
pub(crate) const MAX_QUERY_TOKENS: usize = 1 << 18;
/// A prompt counts as at most this many tokens. An estimate has no other bound.
const MAX_PROMPT_TOKENS: u64 = 1 << 21;
/// A request that is not understood counts as at most this many tokens. A large one is mostly sound or images.
const MAX_OTHER_TOKENS: u64 = 32_768;

/// What is known about a request's prompt.
#[derive(Debug)]
pub(crate) struct PreparedPrompt {
    pub(crate) outcome: Outcome,
    /// Length of the whole prompt. An estimate, unless it is matched.
    pub(crate) tokens: u64,
    /// `None` if the request has no prompt.
    pub(super) caller: Option<Caller>,
    /// Model and adapter, with tokens or hashes if there are any. `None` if the index does not know the model.
    pub(super) query: Option<v1::Prompt>,
    pub(super) hashing: Option<BlockHashing>,
    pub(super) affinity: Option<Affinity>,
}

impl PreparedPrompt {
    /// Returns the memory of the token ids.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.query.as_ref().map_or(0, Message::encoded_len)
    }

    pub(super) fn has_tokens(&self) -> bool {
        self.query.as_ref().is_some_and(|query| {
            !query.token_ids_le.is_empty() || !query.sequence_hashes.is_empty()
        })
    }

    /// Records why the index has not helped, unless there is an earlier reason.
    pub(super) fn set_blind(&mut self, reason: BlindReason) {
        if self.outcome.unknown().is_none() {
            self.outcome = Outcome::Blind(reason);
        }
    }

    /// Adds tokens or hashes to the query, and returns the outcome.
    fn add_rendered(&mut self, rendered: Rendered, request: &PromptRequest) -> Outcome {
        let query = self.query.get_or_insert_default();
        match rendered {
            Rendered::Missing(reason) => Outcome::Blind(reason),
            Rendered::Beginning(mut known) => {
                known
                    .hashes
                    .truncate(MAX_QUERY_TOKENS.div_ceil(known.block_size as usize));
                let tokens = known.hashes.len() as u64 * u64::from(known.block_size);
                self.tokens = tokens
                    .max(known.total_tokens + request.other_tokens)
                    .min(MAX_PROMPT_TOKENS);
                query.sequence_hashes = known.hashes;
                query.block_size = known.block_size;
                Outcome::Partial(MatchedPart::KnownBeginning)
            }
            Rendered::Ids(ids) if ids.is_empty() => Outcome::Blind(BlindReason::TokenizerRejected),
            Rendered::Ids(ids) => {
                self.tokens = request
                    .estimated_tokens(Some(ids.len() as u64 / 4))
                    .min(MAX_PROMPT_TOKENS);
                let is_cut = ids.len() > 4 * MAX_QUERY_TOKENS;
                // A copy, so that the rest can be freed.
                query.token_ids_le = if is_cut {
                    Bytes::copy_from_slice(&ids[..4 * MAX_QUERY_TOKENS])
                } else {
                    ids
                };
                query.cache_salt.clone_from(&request.cache_salt);
                let part = request
                    .partial
                    .map(MatchedPart::from)
                    .or(is_cut.then_some(MatchedPart::FirstTokens));
                part.map_or(Outcome::Matched, Outcome::Partial)
            }
        }
    }
}

impl Pipeline {
    /// Finds a request's prompt, and has one of `engines` render it. Never fails.
    pub(crate) async fn prepare_prompt(
        &self,
        request: &ClientRequest,
        engines: &EligibleEngines,
    ) -> PreparedPrompt {
        let selection = &engines.selection;
        let names = |model| v1::Prompt {
            model,
            lora_name: selection.adapter.clone(),
            ..v1::Prompt::default()
        };
        let mut prepared = PreparedPrompt {
            outcome: Outcome::Blind(BlindReason::NewCredential),
            tokens: MAX_OTHER_TOKENS.min(request.body_bytes as u64 / 4),
            caller: None,
            query: selection.model.clone().map(names),
            hashing: selection
                .model
                .as_ref()
                .and_then(|model| self.fleet.hashing(model, engines.engines().next()?)),
            affinity: None,
        };
        let (prompt, caller) = match self.read_prompt(request, engines).await {
            Ok(found) => found,
            Err(reason) => {
                return PreparedPrompt {
                    outcome: Outcome::NotUnderstood(reason),
                    ..prepared
                };
            }
        };
        prepared.tokens = prompt.estimated_tokens(None).min(MAX_QUERY_TOKENS as u64);
        prepared.caller = Some(caller);
        if self.callers.is_unverified(caller) {
            return prepared;
        }
        let prompt = Arc::new(prompt);
        // Only the engine that serves the request can put a stored response in front of its input.
        prepared.outcome = if request
            .body
            .as_ref()
            .is_some_and(|body| body.raw("previous_response_id").is_some())
        {
            Outcome::Blind(BlindReason::StoredPrompt)
        } else if prepared.query.is_none() {
            Outcome::Blind(BlindReason::NotIndexed)
        } else {
            let credentials = request.credentials.clone();
            let job = RenderJob {
                request: Arc::clone(&prompt),
                credentials,
                scope: caller.scope,
                hashing: prepared.hashing,
            };
            prepared.add_rendered(self.rendering.render(job, engines).await, &prompt)
        };
        // The other prompts of a batch do not continue the first one.
        if prompt.partial != Some(PartialPrompt::FirstOfBatch) {
            let affinity = prepared.affinity.insert(self.last_routes.affinity(
                caller,
                &prompt,
                prepared.tokens,
            ));
            if let Some(owner @ (_, Some(_))) = &request.owner {
                affinity.follow(owner.clone(), prepared.tokens);
            }
        }
        prepared
    }

    async fn read_prompt(
        &self,
        request: &ClientRequest,
        engines: &EligibleEngines,
    ) -> Result<(PromptRequest, Caller), OtherRequest> {
        let (api, Some(body)) = (request.api?, &request.body) else {
            return Err(OtherRequest::NoPrompt);
        };
        let kind = engines.kind();
        let read = || {
            let prompt =
                PromptRequest::read(api, body, kind).map_err(|_| OtherRequest::NoPrompt)?;
            Ok((prompt, self.callers.identify(&request.credentials, body)))
        };
        large_work::run(request.body_bytes, read).await
    }
}
