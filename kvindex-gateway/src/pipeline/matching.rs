//! Finds out how much of a request's prompt each engine has cached.

use bytes::Bytes;
use kvindex_client::Answer;
use kvindex_client::v1::{self, TrustState};
use kvindex_engines::{BlockHashing, ModelSelection, PartialPrompt, PromptRequest, large_work};
use prost::Message;
use std::sync::Arc;

use super::Pipeline;
use super::affinity::Affinity;
use super::caller::Caller;
use super::lengths::Lengths;
use super::rendering::{LONG_BYTES, RenderJob, Rendered};
use super::request::ClientRequest;
use crate::fleet::Backend;

/// A query has at most this many tokens of a prompt. Sending and hashing millions would delay the queries of others.
pub(crate) const MAX_QUERY_TOKENS: usize = 1 << 18;
/// A prompt counts as at most this many tokens. An estimate has no other bound.
const MAX_PROMPT_TOKENS: u64 = 1 << 21;
/// A request that is not understood counts as at most this many tokens. A large one is mostly sound or images.
const MAX_OTHER_TOKENS: u64 = 32_768;

/// How well the gateway knows where a request's prompt is cached. The texts are reasons (docs/routing.md).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The index has answered for the whole prompt.
    Matched,
    /// The index has answered for a part of the prompt.
    Partial(&'static str),
    /// The index has no reliable answer.
    Blind(&'static str),
    /// The request has no prompt that the gateway can find.
    NotUnderstood(&'static str),
}

impl Outcome {
    /// The reasons for [`Outcome::Blind`].
    pub(crate) const BLIND_REASONS: [&str; 15] = [
        "stored_prompt",
        "multimodal",
        "too_large",
        "hidden_identity",
        "no_render_route",
        "truncated",
        "tokenizer_rejected",
        "tokenizer_failed",
        "tokenizer_late",
        "tokenizer_skipped",
        "new_credential",
        "displaced",
        "index_unavailable",
        "not_indexed",
        "suspect",
    ];

    /// Returns one word for logs, headers and metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Matched => "matched",
            Self::Partial(_) | Self::Blind(_) => "estimated",
            Self::NotUnderstood(_) => "not_understood",
        }
    }

    pub(crate) fn reason(self) -> Option<&'static str> {
        match self {
            Self::Matched => None,
            Self::Partial(reason) | Self::Blind(reason) | Self::NotUnderstood(reason) => Some(reason),
        }
    }

    /// Returns the reason if the choice has no support from the index.
    pub(crate) fn unknown(self) -> Option<&'static str> {
        self.reason().filter(|_| !matches!(self, Self::Partial(_)))
    }
}

/// A prompt with its matches.
#[derive(Debug)]
pub(crate) struct MatchedPrompt {
    pub(crate) outcome: Outcome,
    /// Length of the whole prompt. An estimate, unless it is matched.
    pub(crate) tokens: u64,
    /// `None` if the request has no prompt.
    pub(super) caller: Option<Caller>,
    /// The prompt of the answered query. A long one follows as hashes, which is how its next turn will ask.
    pub(super) forms: Vec<v1::Prompt>,
    pub(super) lengths: Lengths,
    pub(super) affinity: Option<Affinity>,
}

/// The part of a request that the index is asked about.
struct PromptQuery {
    forms: Vec<v1::Prompt>,
    /// Tokens of that part, and of the whole request.
    tokens: u64,
    total_tokens: u64,
    outcome: Outcome,
}

impl MatchedPrompt {
    fn without_matches(outcome: Outcome, tokens: u64, caller: Option<Caller>) -> Self {
        Self { outcome, tokens, caller, forms: Vec::new(), lengths: Lengths::default(), affinity: None }
    }

    /// Returns the memory of the token ids and the matches.
    pub(crate) fn held_bytes(&self) -> usize {
        self.forms.iter().map(Message::encoded_len).sum::<usize>() + self.lengths.held_bytes()
    }

    /// Returns an error if no engine has a match that can be relied on.
    fn check_trust(&self, engines: &[Arc<Backend>]) -> Result<(), &'static str> {
        let rows = engines.iter().flat_map(|engine| self.rows(engine)).filter_map(|(_, row)| row);
        let states = rows.map(|row| row.length.trust_state());
        let mut states = states.filter(|state| *state != TrustState::Pending).peekable();
        states.peek().ok_or("not_indexed")?;
        states.find(|state| *state != TrustState::Suspect).map(drop).ok_or("suspect")
    }
}

impl Pipeline {
    /// Finds a request's prompt, and its matches at the engines of `selection`. Never fails.
    pub(crate) async fn match_prompt(
        &self,
        request: &ClientRequest,
        selection: &ModelSelection<Arc<Backend>>,
    ) -> MatchedPrompt {
        let (prompt, caller) = match self.read_prompt(request, &selection.engines).await {
            Ok(found) => found,
            Err(reason) => {
                let tokens = MAX_OTHER_TOKENS.min(request.body_bytes as u64 / 4);
                return MatchedPrompt::without_matches(Outcome::NotUnderstood(reason), tokens, None);
            }
        };
        let estimate = prompt.estimated_tokens(None).min(MAX_QUERY_TOKENS as u64);
        let mut matched =
            MatchedPrompt::without_matches(Outcome::Blind("new_credential"), estimate, Some(caller));
        if self.callers.is_unverified(caller) {
            return matched;
        }
        let hashing =
            selection.model.as_ref().and_then(|model| self.fleet.hashing(model, &selection.engines[0]));
        let credentials = request.credentials.clone();
        let job = RenderJob { request: Arc::new(prompt), credentials, scope: caller.scope, hashing };
        // Only the engine that serves the request can put a stored response in front of its input.
        let is_stored = request.body.as_ref().is_some_and(|body| body.raw("previous_response_id").is_some());
        let found = if is_stored {
            Err("stored_prompt")
        } else {
            self.find_matches(&job, selection, &mut matched).await
        };
        if let Err(reason) = found {
            matched.outcome = Outcome::Blind(reason);
        }
        let mut affinity = self.last_routes.affinity(caller, &job.request, &matched, found.unwrap_or(0));
        if let Some(owner @ (_, Some(_))) = &request.owner {
            affinity.follow(owner.clone(), matched.tokens);
        }
        matched.affinity = Some(affinity);
        matched
    }

    async fn read_prompt(
        &self,
        request: &ClientRequest,
        engines: &[Arc<Backend>],
    ) -> Result<(PromptRequest, Caller), &'static str> {
        let (api, Some(body), Some(engine)) = (request.api?, &request.body, engines.first()) else {
            return Err("no_prompt");
        };
        let read = || {
            let prompt = PromptRequest::read(api, body, engine.model.kind).map_err(|error| error.name())?;
            Ok((prompt, self.callers.identify(&request.credentials, body)))
        };
        large_work::run(request.body_bytes, read).await
    }

    /// Adds the index's answer to `matched`, and returns the number of tokens that it is about.
    async fn find_matches(
        &self,
        job: &RenderJob,
        selection: &ModelSelection<Arc<Backend>>,
        matched: &mut MatchedPrompt,
    ) -> Result<u64, &'static str> {
        let model = selection.model.clone().ok_or("not_indexed")?;
        let names = v1::Prompt { model, lora_name: selection.adapter.clone(), ..v1::Prompt::default() };
        let rendered = self.rendering.render(job.clone(), &selection.engines).await;
        let query = PromptQuery::new(names, rendered, &job.request, job.hashing)?;
        (matched.outcome, matched.tokens) = (query.outcome, query.total_tokens);
        let lease = self.rendering.budget.lease(2 * query.forms[0].encoded_len());
        let answer = lease.run(self.query_index(&query, job.scope)).await.map_err(|_| "displaced")??;
        matched.forms = query.forms;
        matched.lengths = Lengths::new(answer.lengths);
        if answer.no_match.is_some_and(|why| why.reason != "short_prompt") {
            return Err("not_indexed");
        }
        matched.check_trust(&selection.engines).map(|()| query.tokens)
    }

    async fn query_index(&self, query: &PromptQuery, scope: u64) -> Result<v1::MatchResponse, &'static str> {
        let request = v1::MatchRequest {
            prompt: Some(query.forms[0].clone()),
            top_k: Some(1),
            lengths: true,
            will_report: true,
            total_tokens: if query.outcome == Outcome::Matched { 0 } else { query.total_tokens },
            ..v1::MatchRequest::default()
        };
        match self.client.scoped(scope).match_prompt(request).await {
            Answer::Known(answer) => Ok(answer),
            _ => Err("index_unavailable"),
        }
    }
}

impl PromptQuery {
    /// `names` has the model and the adapter.
    fn new(
        names: v1::Prompt,
        rendered: Rendered,
        request: &PromptRequest,
        hashing: Option<BlockHashing>,
    ) -> Result<Self, &'static str> {
        let as_hashes =
            |sequence_hashes, block_size| v1::Prompt { sequence_hashes, block_size, ..names.clone() };
        match rendered {
            Rendered::Missing(reason) => Err(reason),
            Rendered::Beginning(mut known) => {
                known.hashes.truncate(MAX_QUERY_TOKENS.div_ceil(known.block_size as usize));
                let tokens = known.hashes.len() as u64 * u64::from(known.block_size);
                Ok(Self {
                    tokens,
                    total_tokens: tokens
                        .max(known.total_tokens + request.other_tokens)
                        .min(MAX_PROMPT_TOKENS),
                    outcome: Outcome::Partial("known_beginning"),
                    forms: vec![as_hashes(known.hashes, known.block_size)],
                })
            }
            Rendered::Ids(ids) if ids.is_empty() => Err("tokenizer_rejected"),
            Rendered::Ids(ids) => {
                let total_tokens =
                    request.estimated_tokens(Some(ids.len() as u64 / 4)).min(MAX_PROMPT_TOKENS);
                let is_cut = ids.len() > 4 * MAX_QUERY_TOKENS;
                // A copy, so that the rest can be freed.
                let ids = if is_cut { Bytes::copy_from_slice(&ids[..4 * MAX_QUERY_TOKENS]) } else { ids };
                let is_remembered = request.bytes_to_render().is_some_and(|bytes| bytes >= LONG_BYTES);
                let cache_salt = request.cache_salt.clone();
                let hashed = hashing.filter(|_| is_remembered).map(|hashing| {
                    as_hashes(hashing.hashes(&ids, cache_salt.as_deref()), hashing.block_size)
                });
                let part = request.partial.map(PartialPrompt::name).or(is_cut.then_some("first_tokens"));
                let tokens = ids.len() as u64 / 4;
                let forms = [v1::Prompt { token_ids_le: ids, cache_salt, ..names }].into_iter().chain(hashed);
                let outcome = part.map_or(Outcome::Matched, Outcome::Partial);
                Ok(Self { forms: forms.collect(), tokens, total_tokens, outcome })
            }
        }
    }
}
