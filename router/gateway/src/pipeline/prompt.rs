//! Builds the index query for a request, from its token ids or its *known prefix*: the block hashes
//! remembered from an earlier prompt that began the same way.

use bytes::Bytes;
use kvindex_client::v1;
use kvindex_core::EngineKind;
use kvindex_engines::{Api, PartialPrompt, PromptRequest, large_work};
use kvindex_scheduler::internal::least_match_of_prefix;
use prost::Message;
use std::sync::Arc;

use super::Pipeline;
use super::caller::Caller;
use super::candidates::EligibleEngines;
use super::conversations::{Affinity, CountedPart};
use super::conversations::{Turn, TurnSender};
use super::length::{PromptLength, most_computed_tokens, rejected_above};
use super::rendering::{
    CreditKey, HistoryMatch, IdCheck, IdKind, MediaJob, RenderJob, Rendered, TokenQueries,
};
use super::request::ClientRequest;
use super::route::Route;
use super::short_prompts::outcome_without_rendering;
use crate::fleet::Engine;
use crate::prompt_memory::{BlockHashing, KnownPrefix, PrefixSource};
use crate::records::{BlindReason, Coverage, MatchedPart, OtherRequest};

/// Maximum number of prompt tokens in a query. Sending and hashing millions would delay other
/// queries.
pub(crate) const MAX_QUERY_TOKENS: usize = 1 << 18;
/// Cap on a prompt's token count. An estimate is otherwise unbounded.
const MAX_PROMPT_TOKENS: u64 = 1 << 21;
/// Cap on the estimated tokens of a request without a recognized prompt. Large ones are mostly
/// audio or images.
const MAX_OTHER_TOKENS: u64 = 32_768;

/// A request's prompt, prepared for routing.
#[derive(Debug)]
pub(crate) struct PreparedPrompt {
    pub(crate) outcome: Coverage,
    /// Length of the whole prompt in tokens. Estimated unless `outcome` is `Matched`.
    pub(crate) tokens: u64,
    /// Length of the longest prompt, which an engine must accept.
    pub(super) length: PromptLength,
    /// The sender's identity; `None` if the request has no prompt.
    pub(super) caller: Option<Caller>,
    /// The index query: model and adapter, with tokens or hashes if available. `None` if the index
    /// does not know the model.
    pub(super) query: Option<v1::Prompt>,
    pub(super) hashing: Option<BlockHashing>,
    pub(super) affinity: Option<Affinity>,
    /// The conversation turn, if the request has messages that later turns may continue.
    pub(super) turn: Option<Arc<Turn>>,
    /// Whether the engine may have to download media first. Such a request gets no KV pull from a
    /// peer, because the download would count towards the pull's measured time.
    pub(super) has_linked_media: bool,
    /// The source of the query's hashes, if the query uses a known prefix.
    source: Option<PrefixSource>,
    /// Checks the query's ids against the response. Set if an engine rendered them.
    id_check: Option<Arc<IdCheck>>,
    /// The part of the query that belongs to a conversation's earlier turns, if it has any.
    history: Option<QueriedHistory>,
}

/// The earlier turns of a conversation, as far as a query includes them.
#[derive(Debug, Clone, Copy)]
struct QueriedHistory {
    tokens: u64,
    includes_previous_turn: bool,
}

impl QueriedHistory {
    /// Returns the history in a query that has `tokens` for the first `bytes` of the request's text.
    fn new(request: &PromptRequest, bytes: usize, tokens: u64) -> Option<Self> {
        let outline = &request.outline;
        if !outline.has_history || bytes == 0 {
            return None;
        }
        let history_bytes = outline.previous_turn.bytes.min(bytes);
        Some(Self {
            tokens: tokens * history_bytes as u64 / bytes as u64,
            includes_previous_turn: bytes >= outline.previous_turn.bytes,
        })
    }
}

impl PreparedPrompt {
    /// Returns the memory used by the token ids, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.query.as_ref().map_or(0, Message::encoded_len)
    }

    /// Returns the tokens that a scheduler reserves for the prompt. An engine rejects a prompt that
    /// is too long at once. Reserving its prefill would drive other conversations from that engine
    /// until the rejection is reported.
    pub(super) fn reserved_tokens(&self) -> u64 {
        if self.outcome == Coverage::Blind(BlindReason::TooLong) {
            1
        } else {
            self.tokens
        }
    }

    pub(super) fn has_tokens(&self) -> bool {
        self.query.as_ref().is_some_and(|query| {
            !query.token_ids_le.is_empty() || !query.sequence_hashes.is_empty()
        })
    }

    /// Records why the request is routed without an index match. Keeps an earlier reason.
    pub(super) fn set_blind(&mut self, reason: BlindReason) {
        if self.outcome.unknown().is_none() {
            self.outcome = Coverage::Blind(reason);
        }
    }

    /// Returns true if a short prompt fills no block, so that no engine caches any of it.
    fn is_below_one_block(&self) -> bool {
        let block_size = self.hashing.map_or(0, |hashing| hashing.block_size);
        self.outcome == Coverage::TooShort && self.tokens < u64::from(block_size)
    }

    /// Compares the known prefix with the cache hit that the node expects at the chosen engine, and
    /// records a miss if the engine lacks the prefix. Its remembered hashes may then be stale, and
    /// rendering (tokenizing) it again costs much less than the prefill that follows.
    pub(super) fn record_match(&self, route: &Route, token_queries: &TokenQueries) {
        let (Some(source), Some(query)) = (&self.source, &self.query) else {
            return;
        };
        let tokens = query.sequence_hashes.len() as u32 * query.block_size;
        let least = least_match_of_prefix(tokens, query.block_size);
        if self.outcome.unknown().is_some() {
            return;
        }
        let is_missed = route.expected_hit() < u64::from(least);
        let chosen = &route.plan.first().scheduled;
        let is_confirmed = chosen.device_tokens >= u64::from(least);
        if !is_confirmed && chosen.state() == v1::TrustState::Partial {
            let matched_blocks = chosen.device_tokens / u64::from(query.block_size);
            token_queries.record_missing(query.sequence_hashes[matched_blocks as usize]);
        }
        if is_missed {
            source.record_missed();
        }
    }

    /// Returns the check of the query's ids; `None` unless the index has answered for them.
    pub(super) fn id_check(&self) -> Option<Arc<IdCheck>> {
        if self.outcome.unknown().is_some() {
            return None;
        }
        self.id_check.clone()
    }

    /// Returns the match of the conversation's earlier turns at the route's first engine.
    pub(super) fn history_match(&self, route: &Route) -> Option<HistoryMatch> {
        let history = self.history?;
        let chosen = &route.plan.first().scheduled;
        Some(HistoryMatch {
            queried: history.tokens,
            matched: chosen.device_tokens,
            expected: route.expected_hit(),
            block_size: chosen.block_size,
            is_exact: history.includes_previous_turn
                && chosen.state() == v1::TrustState::Live
                && chosen.shows_evictions,
        })
    }

    /// Excludes the tokens that an engine would truncate or reject, and so never compute.
    fn limited(mut self, request: &ClientRequest, engines: &EligibleEngines) -> Self {
        self.tokens = self.tokens.min(most_computed_tokens(request, engines));
        self.length = self.length.at_engines(request, engines);
        self
    }

    /// Shortens the query to the tokens that the engine may take from its cache. Returns false if
    /// it has no others.
    fn limit_query(&mut self, reusable_tokens: usize) -> bool {
        let Some(query) = &mut self.query else {
            return false;
        };
        let bytes = reusable_tokens.saturating_mul(4);
        let blocks = reusable_tokens / query.block_size.max(1) as usize;
        if query.token_ids_le.len() <= bytes && query.sequence_hashes.len() <= blocks {
            return false;
        }
        query.token_ids_le.truncate(bytes);
        query.sequence_hashes.truncate(blocks);
        self.outcome = Coverage::Partial(MatchedPart::FirstTokens);
        if query.token_ids_le.is_empty() && query.sequence_hashes.is_empty() {
            self.outcome = Coverage::SkipsCache;
            *query = v1::Prompt {
                model: query.model.clone(),
                lora_name: query.lora_name.clone(),
                ..v1::Prompt::default()
            };
        }
        // A short hit is now no evidence against the ids or the known prefix.
        self.source = None;
        self.id_check = None;
        self.history = None;
        true
    }

    /// Adds tokens or hashes to the query, and returns the outcome.
    fn add_rendered(&mut self, rendered: Rendered, request: &PromptRequest) -> Coverage {
        let query = self.query.get_or_insert_default();
        match rendered {
            Rendered::Missing(reason) => Coverage::Blind(reason),
            Rendered::KnownPrefix(mut known) => {
                let max_blocks = MAX_QUERY_TOKENS.div_ceil(known.block_size as usize);
                let is_cut = known.hashes.len() > max_blocks;
                known.hashes.truncate(max_blocks);
                let tokens = known.hashes.len() as u64 * u64::from(known.block_size);
                self.tokens = tokens
                    .max(known.total_tokens + request.other_tokens)
                    .min(MAX_PROMPT_TOKENS);
                self.length = PromptLength {
                    counted: Some(tokens),
                    most: known.most_tokens,
                };
                if !is_cut {
                    self.history = QueriedHistory::new(request, known.text_bytes, tokens);
                }
                query.sequence_hashes = known.hashes;
                query.block_size = known.block_size;
                self.source = Some(known.source);
                Coverage::Partial(MatchedPart::KnownPrefix)
            }
            Rendered::Ids(ids) if ids.is_empty() => Coverage::Blind(BlindReason::TokenizerRejected),
            Rendered::Ids(ids) => {
                let counted = Some(ids.len() as u64 / 4);
                self.tokens = request.estimated_tokens(counted).min(MAX_PROMPT_TOKENS);
                self.length = PromptLength {
                    counted,
                    most: request.most_tokens(counted),
                };
                let is_cut = ids.len() > 4 * MAX_QUERY_TOKENS;
                if !is_cut {
                    let bytes = request.outline.rendered_end().bytes;
                    self.history = QueriedHistory::new(request, bytes, ids.len() as u64 / 4);
                }
                // Copy the truncated ids, so that the full buffer can be freed.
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
                part.map_or(Coverage::Matched, Coverage::Partial)
            }
        }
    }
}

impl Pipeline {
    /// Extracts a request's prompt, and renders it on one of `engines` if necessary. Never fails.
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
            outcome: Coverage::Blind(BlindReason::NewCredential),
            tokens: MAX_OTHER_TOKENS.min(request.body_bytes as u64 / 4),
            length: PromptLength::from_body(request),
            caller: None,
            query: selection.model.clone().map(names),
            hashing: selection.model.as_ref().and_then(|model| {
                let is_of_model = |engine: &&Arc<Engine>| engine.model.indexed == selection.model;
                let first = engines.engines().next();
                self.fleet
                    .hashing(model, engines.engines().find(is_of_model).or(first)?)
            }),
            affinity: None,
            turn: None,
            has_linked_media: false,
            source: None,
            id_check: None,
            history: None,
        };
        let (prompt, caller) = match self.read_prompt(request, engines).await {
            Ok(found) => found,
            Err(reason) => {
                prepared.outcome = Coverage::NotUnderstood(reason);
                return prepared.limited(request, engines);
            }
        };
        prepared.tokens = prompt.estimated_tokens(None).min(MAX_QUERY_TOKENS as u64);
        prepared.length = PromptLength::at_most(prompt.most_tokens(None));
        prepared.caller = Some(caller);
        prepared.has_linked_media = prompt.outline.has_linked_media();
        if self.callers.is_unverified(caller) {
            return prepared.limited(request, engines);
        }
        let prompt = Arc::new(prompt);
        let mut counted = CountedPart::default();
        // A request that continues a stored response is not matched, because only the engine that
        // serves it can prepend that response to the input.
        prepared.outcome = if request.names_stored_response() {
            Coverage::Blind(BlindReason::StoredPrompt)
        } else if prepared.query.is_none() || engines.kind() == EngineKind::Other {
            Coverage::Blind(BlindReason::NotIndexed)
        } else if let Some((known, check)) = self.known_media(request, engines, &prepared, &prompt)
        {
            // The tokens of media cannot be estimated from their bytes.
            counted = CountedPart {
                bytes: known.text_bytes,
                tokens: known.hashes.len() as u64 * u64::from(known.block_size),
            };
            prepared.id_check = Some(check);
            prepared.add_rendered(Rendered::KnownPrefix(known), &prompt)
        } else if let Some(outcome) =
            outcome_without_rendering(request, &prompt, engines, self.options.short_prompt_bytes)
        {
            outcome
        } else {
            self.render_text(request, engines, caller, &prompt, &mut prepared)
                .await
        };
        let mut prepared = prepared.limited(request, engines);
        // Such a prompt is rendered all the same, because its length counts as load.
        if let Some(tokens) = request.demand.reusable_tokens_at(engines.kind())
            && (prepared.limit_query(tokens) || tokens == 0)
        {
            // The engine of its conversation gains nothing from the tokens after the limit.
            return prepared;
        }
        prepared.turn = self.begin_turn(request, engines, &prepared, &prompt);
        // Skip conversation affinity for a batch of prompts, because the other prompts do not
        // continue the first one.
        if prompt.partial != Some(PartialPrompt::FirstOfBatch) && !prepared.is_below_one_block() {
            let affinity = prepared.affinity.insert(self.conversations.affinity(
                caller,
                request.session,
                &prompt,
                prepared.tokens,
                counted,
            ));
            if let Some(turn) = &prepared.turn {
                affinity.follow_changed_turn(turn);
            }
            if let Some(owner @ (_, Some(_))) = &request.owner {
                affinity.follow(owner.clone(), prepared.tokens);
            }
        }
        prepared
    }

    /// Adds the text before the first image to the query, and returns the outcome.
    async fn render_text(
        &self,
        request: &ClientRequest,
        engines: &EligibleEngines,
        caller: Caller,
        prompt: &Arc<PromptRequest>,
        prepared: &mut PreparedPrompt,
    ) -> Coverage {
        // Token ids that the client has sent are always the engine's prompt.
        if prompt.bytes_to_render().is_some() {
            prepared.id_check = self.begin_check(request, caller, IdKind::Text);
            if prepared.id_check.is_none() {
                return Coverage::Blind(BlindReason::WrongTokenIds);
            }
        }
        let affinity = self.conversations.affinity(
            caller,
            request.session,
            prompt,
            prepared.tokens,
            CountedPart::default(),
        );
        let job = RenderJob {
            request: Arc::clone(prompt),
            credentials: request.credentials.clone(),
            scope: caller.scope,
            hashing: prepared.hashing,
            length_limits: engines.length_limits(request, prepared.length),
            rejected_above: rejected_above(request, engines),
            unseen_branch: affinity.unseen_branch,
            id_check: prepared.id_check.clone(),
        };
        let renderers = engines.for_rendering(request, prepared.length);
        let rendered = self.rendering.render(job, &renderers).await;
        prepared.add_rendered(rendered, prompt)
    }

    /// Begins the check of a request's ids; `None` while their matching is paused.
    fn begin_check(
        &self,
        request: &ClientRequest,
        caller: Caller,
        ids: IdKind,
    ) -> Option<Arc<IdCheck>> {
        self.rendering.begin_check(CreditKey {
            scope: caller.scope,
            client: request.client.clone(),
            api: request.api.ok()?,
            ids,
        })
    }

    /// Returns the request's known prefix if it includes an image, with the check of its hashes.
    /// Renders new images in the background, for later requests.
    fn known_media(
        &self,
        request: &ClientRequest,
        engines: &EligibleEngines,
        prepared: &PreparedPrompt,
        prompt: &Arc<PromptRequest>,
    ) -> Option<(KnownPrefix, Arc<IdCheck>)> {
        if !prompt.outline.has_embedded_media() {
            return None;
        }
        let caller = prepared.caller?;
        let check = self.begin_check(request, caller, IdKind::Media)?;
        let job = MediaJob {
            prompt: Arc::clone(prompt),
            api: request.api.ok()?,
            body: request.body.clone()?,
            body_bytes: request.body_bytes,
            credentials: request.credentials.clone(),
            scope: caller.scope,
            hashing: prepared.hashing?,
        };
        let renderers = engines.for_rendering(request, prepared.length);
        let known = self.rendering.known_media(job, &renderers)?;
        Some((known, check))
    }

    /// Begins a conversation turn, if the request contains the full message history.
    fn begin_turn(
        &self,
        request: &ClientRequest,
        engines: &EligibleEngines,
        prepared: &PreparedPrompt,
        prompt: &PromptRequest,
    ) -> Option<Arc<Turn>> {
        let has_messages = matches!(request.api, Ok(Api::Chat | Api::Responses | Api::Messages));
        if !has_messages || !request.computes || request.names_stored_response() {
            return None;
        }
        let sender = TurnSender {
            caller: prepared.caller?,
            session: request.session,
            client: request.client.clone(),
        };
        let can_serve = |address: &str| {
            let fitting = engines.clone().for_length(request, prepared.length);
            fitting.is_ok_and(|fitting| fitting.ranks_at(address).count() > 0)
        };
        self.conversations
            .begin_turn(sender, &prompt.outline.parts, can_serve)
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
