//! The steps that router and picker share: tokenize the prompt, query the index, choose engines, and record the choice.

use axum::http::HeaderMap;
use bytes::Bytes;
use kvindex_client::v1::{self, TrustState};
use kvindex_client::{Answer, Client, Routed};
use prost::Message;
use quick_cache::sync::Cache;
use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::Xxh3;

use crate::address::AddressForm;
use crate::budget::Budget;
use crate::caller::{Caller, Callers, HIDDEN_FIELDS};
use crate::choose::{Candidate, Choice, choose, weighted_tokens};
use crate::fleet::{Backend, Fleet, LoadGuard};
use crate::request::RequestBody;
use crate::tokens::{EngineTokenizer, MAX_PROMPT_BYTES, prompt_bytes};
use crate::usage::UsageReporter;

/// Why a request has no reliable matches, other than missing token ids.
pub(crate) const NO_MATCHES: [&str; 6] =
    [NEW_CREDENTIAL, HIDDEN_IDENTITY, DISPLACED, INDEX_UNAVAILABLE, NOT_INDEXED, SUSPECT];
const NEW_CREDENTIAL: &str = "new_credential";
const HIDDEN_IDENTITY: &str = "hidden_identity";
const DISPLACED: &str = "displaced";
const INDEX_UNAVAILABLE: &str = "index_unavailable";
const NOT_INDEXED: &str = "not_indexed";
const SUSPECT: &str = "suspect";

/// Limit on the text of all prompts that are being tokenized or matched: eight of the maximum size.
const MAX_MATCHING_BYTES: usize = 8 * MAX_PROMPT_BYTES;
/// A query has at most this many tokens of a prompt. Sending and hashing millions would delay the queries of others.
pub(crate) const MAX_QUERY_TOKENS: usize = 1 << 18;
/// Number of remembered conversations, and of remembered unknown prefixes.
const REMEMBERED: usize = 65_536;
/// Time after which a report is requested again for a prefix that is still unknown.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// Chooses engines for requests.
#[derive(Debug)]
pub(crate) struct Scheduler {
    pub(crate) client: Client,
    callers: Callers,
    /// Shared by the prompts that are being tokenized or matched. One that is evicted is routed without matches.
    matching: Arc<Budget>,
    pub(crate) fleet: Arc<Fleet>,
    tokenizer: Arc<EngineTokenizer>,
    /// The engine and the prompt length of each conversation's last request.
    conversations: Cache<(Caller, u64), (String, u64)>,
    /// Prefixes that were sent to a stream that the index knows only in part, with the time of the last report.
    unknown_prefixes: Cache<(Caller, u64), Option<Instant>>,
    /// Workers that have returned `cached_tokens`.
    reporting_workers: Arc<Cache<String, ()>>,
}

/// A prompt with its matches. The default is a request without a prompt.
#[derive(Debug, Default)]
pub(crate) struct MatchedPrompt {
    caller: Option<Caller>,
    prompt: Option<v1::Prompt>,
    pub(crate) tokens: u64,
    conversation: Option<(Caller, u64)>,
    /// Matches by worker id, one for each rank.
    matches: HashMap<String, Vec<v1::WorkerMatch>>,
    /// Set if the choice lacks reliable matches.
    pub(crate) blind: Option<&'static str>,
}

/// The engines for one request.
#[derive(Debug)]
pub(crate) struct Route {
    /// The engine that computes the prompt.
    pub(crate) prefill: RouteTarget,
    /// The engine that decodes, if it is another one.
    pub(crate) decode: Option<RouteTarget>,
    /// The longest match of any engine, in tokens.
    pub(crate) best_match: u64,
}

/// A chosen engine.
#[derive(Debug)]
pub(crate) struct RouteTarget {
    pub(crate) engine: Arc<Backend>,
    /// Its match and load at the time of the choice.
    pub(crate) candidate: Candidate,
    row: Option<v1::WorkerMatch>,
}

impl RouteTarget {
    /// Returns the data-parallel rank that the request must name; `None` if the engine has one, or may choose.
    pub(crate) fn rank(&self) -> Option<u32> {
        self.row
            .as_ref()
            .filter(|row| row.matched_tokens > 0 && self.engine.has_ranks())
            .map(|row| row.dp_rank)
    }

    /// Counts the request in the engine's load, with the part of the prompt that it has to compute.
    pub(crate) fn add_request(&self, prompt_tokens: u64) -> LoadGuard {
        self.engine.add_request(prompt_tokens.saturating_sub(self.candidate.cached), self.rank())
    }
}

impl Route {
    fn targets(&self) -> impl Iterator<Item = &RouteTarget> {
        [&self.prefill].into_iter().chain(&self.decode)
    }
}

fn has_state(row: &v1::WorkerMatch, state: TrustState) -> bool {
    row.trust.as_ref().is_some_and(|trust| trust.state() == state)
}

fn cached_tokens(row: &v1::WorkerMatch) -> u64 {
    weighted_tokens(row.matched_tokens, has_state(row, TrustState::Suspect))
}

/// Cuts packed token ids to [`MAX_QUERY_TOKENS`]. Copies them then, so that the rest can be freed.
fn first_tokens(ids: Bytes) -> Bytes {
    ids.get(..4 * MAX_QUERY_TOKENS).map(Bytes::copy_from_slice).unwrap_or(ids)
}

/// Returns the query for a request's tokens. A model that no engine is registered with counts as a LoRA adapter.
fn index_prompt(
    request: &RequestBody,
    token_ids_le: Bytes,
    engines: &[Arc<Backend>],
) -> Result<v1::Prompt, &'static str> {
    let (name, cache_salt) = (request.model(), request.get::<String>("cache_salt"));
    let has = |field| request.raw(field).is_some();
    // A query without a part of the request's identity would match the blocks of other clients.
    if HIDDEN_FIELDS.into_iter().any(has)
        || has("model") && name.is_none()
        || has("cache_salt") && cache_salt.is_none()
    {
        return Err(HIDDEN_IDENTITY);
    }
    let mut models = engines.iter().map(|engine| &engine.model).filter(|model| !model.is_empty());
    let model = models.clone().find(|model| Some(*model) == name.as_ref()).or(models.next());
    let model = model.ok_or(NOT_INDEXED)?.clone();
    let lora_name = name.filter(|name| *name != model);
    Ok(v1::Prompt { model, lora_name, token_ids_le, cache_salt, ..v1::Prompt::default() })
}

impl MatchedPrompt {
    /// Returns the memory of the token ids and the matches.
    pub(crate) fn held_bytes(&self) -> usize {
        let rows = self.matches.values().map(Vec::capacity).sum::<usize>();
        self.prompt.as_ref().map_or(0, Message::encoded_len) + rows * size_of::<v1::WorkerMatch>()
    }

    /// Returns an error if no engine has a match that can be relied on.
    fn check_trust(&self, engines: &[Arc<Backend>]) -> Result<(), &'static str> {
        let rows = engines.iter().filter_map(|engine| self.best_row(engine));
        let mut rows = rows.filter(|row| !has_state(row, TrustState::Pending)).peekable();
        rows.peek().ok_or(NOT_INDEXED)?;
        rows.find(|row| !has_state(row, TrustState::Suspect)).map(drop).ok_or(SUSPECT)
    }

    /// Returns the match of an engine's rank with the lowest cost.
    fn best_row(&self, engine: &Backend) -> Option<&v1::WorkerMatch> {
        let mut rows = self.matches.get(&engine.worker)?.iter().filter(|row| engine.serves_rank(row.dp_rank));
        if !engine.has_ranks() {
            return rows.next();
        }
        rows.min_by_key(|row| engine.rank_cost(row.dp_rank) + self.tokens.saturating_sub(cached_tokens(row)))
    }
}

impl Scheduler {
    pub(crate) fn new(client: Client, tokenize_timeout: Duration, form: AddressForm) -> Self {
        Self {
            fleet: Fleet::new(client.clone(), form),
            client,
            callers: Callers::new(),
            matching: Budget::new(MAX_MATCHING_BYTES),
            tokenizer: EngineTokenizer::new(tokenize_timeout),
            conversations: Cache::new(REMEMBERED),
            unknown_prefixes: Cache::new(REMEMBERED),
            reporting_workers: Arc::new(Cache::new(REMEMBERED)),
        }
    }

    /// Tokenizes a request's prompt and queries the index. Never fails. `credentials` are sent to the tokenizer.
    pub(crate) async fn match_prompt(
        &self,
        request: &RequestBody,
        credentials: HeaderMap,
        engines: &[Arc<Backend>],
    ) -> MatchedPrompt {
        let caller = self.callers.identify(&credentials, request);
        let mut matched = MatchedPrompt { caller: Some(caller), ..MatchedPrompt::default() };
        if self.callers.is_unverified(caller) {
            return MatchedPrompt { blind: Some(NEW_CREDENTIAL), ..matched };
        }
        let lease = self.matching.lease(prompt_bytes(request).min(MAX_PROMPT_BYTES));
        let find_matches = async {
            let tokenized = self.tokenizer.tokenize(request, caller, credentials, engines).await;
            matched.tokens = tokenized.length;
            matched.conversation = tokenized.conversation.map(|conversation| (caller, conversation));
            let prompt = index_prompt(request, first_tokens(tokenized.ids?), engines)?;
            self.query_index(prompt, caller, &mut matched).await?;
            matched.check_trust(engines)
        };
        matched.blind = lease.run(find_matches).await.unwrap_or(Err(DISPLACED)).err();
        matched
    }

    /// Adds the index's matches to `matched`.
    async fn query_index(
        &self,
        prompt: v1::Prompt,
        caller: Caller,
        matched: &mut MatchedPrompt,
    ) -> Result<(), &'static str> {
        // The engine's `cached_tokens` cannot be compared with the match of a part of the prompt.
        let will_report = matched.tokens <= MAX_QUERY_TOKENS as u64;
        let query = v1::MatchRequest { prompt: Some(prompt.clone()), will_report, ..Default::default() };
        let Answer::Known(answer) = self.client.scoped(caller.scope).match_prompt(query).await else {
            return Err(INDEX_UNAVAILABLE);
        };
        matched.prompt = Some(prompt);
        for row in answer.workers {
            // Most workers have one rank.
            matched.matches.entry(row.worker_id.clone()).or_insert_with(|| Vec::with_capacity(1)).push(row);
        }
        match answer.no_match {
            Some(why) if why.reason != "short_prompt" => Err(NOT_INDEXED),
            _ => Ok(()),
        }
    }

    /// Returns the engines with the lowest cost. Without matches, a conversation counts as cached where it went last.
    pub(crate) fn choose(&self, matched: &MatchedPrompt, engines: &[Arc<Backend>]) -> Option<Route> {
        let last = matched
            .blind
            .and(matched.conversation)
            .and_then(|conversation| self.conversations.get(&conversation));
        let candidate = |engine: &Arc<Backend>| {
            let guess = last.as_ref().filter(|(address, _)| *address == engine.address);
            let guess = guess.map_or(0, |(_, tokens)| weighted_tokens(matched.tokens.min(*tokens), true));
            engine.candidate(matched.best_row(engine).map_or(0, cached_tokens).max(guess))
        };
        let candidates: Vec<Candidate> = engines.iter().map(candidate).collect();
        let target = |i: usize| RouteTarget {
            engine: Arc::clone(&engines[i]),
            candidate: candidates[i].clone(),
            row: matched.best_row(&engines[i]).cloned(),
        };
        let Choice { prefill, decode } = choose(matched.tokens, &candidates)?;
        let best_match = candidates.iter().map(|candidate| candidate.cached).max().unwrap_or(0);
        Some(Route { prefill: target(prefill), decode: decode.map(target), best_match })
    }

    /// Counts the prompt as cached at the chosen engines until they announce it. `sends_rank` says whether the engines
    /// get [`RouteTarget::rank`]. Without it, an engine chooses the rank itself.
    pub(crate) fn record(&self, matched: &MatchedPrompt, route: &Route, sends_rank: bool) -> RoutedGuard {
        let client = self.client.scoped(matched.caller.map_or(0, |caller| caller.scope));
        let knows_rank =
            |target: &&RouteTarget| !target.engine.has_ranks() || sends_rank && target.rank().is_some();
        let routed = route
            .targets()
            .filter(knows_rank)
            .filter_map(|target| Some(client.routed(matched.prompt.as_ref()?, target.row.as_ref()?)));
        let sampled =
            route.prefill.row.as_ref().filter(|row| row.sample_id != 0 && knows_rank(&&route.prefill));
        let reporter = sampled.map(|row| {
            Box::new(UsageReporter {
                client: self.client.clone(),
                row: row.clone(),
                reporting_workers: route.decode.is_none().then(|| Arc::clone(&self.reporting_workers)),
                tail: Vec::new(),
            })
        });
        RoutedGuard {
            routed: routed.collect(),
            client,
            reporter,
            caller: matched.caller,
            conversation: matched.conversation,
            engine: Arc::clone(&route.prefill.engine),
            tokens: matched.tokens,
            cached: route.prefill.candidate.cached,
        }
    }

    /// Records the status of the response. Returns `None` if the engine refused the request; nothing of the prompt is
    /// remembered then, and the client must learn nothing about the choice.
    pub(crate) fn check_response(&self, routed: RoutedGuard, status: u16) -> Option<RoutedGuard> {
        if let Some(caller) = routed.caller {
            self.callers.record_status(caller, status);
        }
        (200..300).contains(&status).then_some(routed)
    }

    /// Keeps the prompt, because the chosen engine has accepted it. Returns a reporter if the index has sampled it.
    pub(crate) fn confirm(&self, mut routed: RoutedGuard) -> Option<Box<UsageReporter>> {
        if let Some(conversation) = routed.conversation {
            self.conversations.insert(conversation, (routed.engine.address.clone(), routed.tokens));
        }
        routed.engine.record_accepted(routed.tokens.saturating_sub(routed.cached));
        routed.routed.clear();
        routed.reporter.take()
    }

    /// Returns true if the engine should report this request's cache hit.
    ///
    /// An index that missed an engine's first events never learns the prefixes that stay cached. Such a prefix shows when
    /// a second request has the same first unknown block, because the first request would have stored it.
    pub(crate) fn needs_report(&self, matched: &MatchedPrompt, route: &Route) -> bool {
        // Both engines of a pair get the same request.
        let accepts = |target: &RouteTarget| {
            target.engine.accepts_reports
                && target.row.as_ref().is_some_and(|row| has_state(row, TrustState::Rebuilding))
        };
        let (true, Some(caller), Some(prompt), Some(row)) =
            (route.targets().all(accepts), matched.caller, &matched.prompt, &route.prefill.row)
        else {
            return false;
        };
        // Unlike `matched_tokens`, the tiers do not include routed prompts.
        let known = row.tiers.iter().find(|tier| tier.tier == "device").map_or(0, |tier| tier.prefix_tokens);
        let Some(prefix) = prompt.token_ids_le.get(..4 * (known as usize + row.block_size as usize)) else {
            return false;
        };
        let mut hasher = Xxh3::new();
        (&row.worker_id, row.dp_rank, prefix).hash(&mut hasher);
        let (key, now) = ((caller, hasher.finish()), Instant::now());
        let seen = self.unknown_prefixes.get(&key);
        let is_due = seen.is_some_and(|reported| reported.is_none_or(|at| now > at + REPORT_INTERVAL));
        if seen.is_none() || is_due {
            self.unknown_prefixes.insert(key, is_due.then_some(now));
        }
        is_due
    }
}

/// Routed prompts that are withdrawn on drop: the engine refused the request, or the client left before the response.
#[derive(Debug)]
pub(crate) struct RoutedGuard {
    client: Client,
    routed: Vec<Routed>,
    reporter: Option<Box<UsageReporter>>,
    caller: Option<Caller>,
    conversation: Option<(Caller, u64)>,
    /// The engine that computes the prompt.
    engine: Arc<Backend>,
    /// Length of the prompt, and of its match at that engine.
    tokens: u64,
    cached: u64,
}

impl Drop for RoutedGuard {
    fn drop(&mut self) {
        self.routed.drain(..).for_each(|routed| self.client.not_routed(routed));
    }
}
