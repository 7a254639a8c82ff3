//! Answers `GET /v1/models` and `GET /v1/models/ID` with the cards (JSON descriptions) of all
//! models in the fleet, although each engine lists only its own.
//!
//! A sample of the engines (`sample.rs`) is asked without a credential, at most once a second for
//! all clients together. Only the engines that refuse that call get a client's credential, and only
//! that client sees their cards. `cards.rs` merges the answers.
//!
//! One engine would know only one model, and asking all would turn one request into thousands of
//! calls. The index does not keep the cards, because nodes often lack the engines' key, and every
//! client would then see all cards without one.
//!
//! A credential always gets one call, as behind a plain load balancer. Further calls share a limit
//! for each second. Credentials that the first engine accepts have a limit of their own, so
//! invented keys do not degrade their lists.
//!
//! # Limits
//!
//! - A list can be a second old, or two with a credential.
//! - A model or adapter that no engine of the sample has answered for gets a card with only its
//!   name, which the index supplies. If the nodes cannot read the engines' names either, such an
//!   adapter is missing.
//! - A merged list above `MAX_MERGED_BYTES` loses adapters first.
//! - If models have different keys, a flood of invented keys can make a valid one get the first
//!   engine's 401.
//! - The lists do not count in the memory budget. They have their own limits, below.

mod cards;
mod sample;

use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvindex_engines::EngineCall;
use kvindex_net::LogThrottle;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use std::collections::HashSet;
use std::convert::Infallible;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

use crate::fleet::{Engine, Fleet};
use crate::pipeline::CREDENTIAL_HEADERS;
use crate::records::{RequestEnd, RequestRecord};
use crate::refusal::Refusal;
use cards::{CardList, EngineReply, KnownNames, MAX_MERGED_BYTES, ReplyContent};

/// The path of the model list. Individual cards are at `/v1/models/ID`.
pub(crate) const MODELS_PATH: &str = "/v1/models";
/// How long a model list is cached. Equals the refresh interval of the list of engines.
const LIST_LIFETIME: Duration = Duration::from_secs(1);
/// Time limit of the calls to engines. An API server that renders long prompts can take a second.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the remaining engines once every model has a reply, so that a hung engine
/// delays the list only briefly.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum size of an engine's list: about 2,000 of vLLM's cards.
const MAX_LIST_BYTES: usize = 1 << 20;
/// Maximum number of credentials with a cached list. An evicted list is fetched again.
const MAX_CREDENTIALS: usize = 64;
/// Maximum number of remembered accepted credentials. An evicted one is checked again.
const MAX_ACCEPTED: usize = 4096;
/// Memory limit for all per-credential lists: enough for several of the maximum size.
const MAX_PRIVATE_BYTES: usize = 8 * MAX_MERGED_BYTES;
/// Calls that an [`Allowance`] grants in each second. Together they cost the engines about a fifth
/// of one core.
const CALLS_PER_SECOND: usize = 200;

/// A request for the model list or for one model's card.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ModelQuery {
    List,
    Card { id: String },
}

/// The answer to a [`ModelQuery`]: the engines' cards, or their refusal of the credential.
#[derive(Debug, Clone)]
pub(crate) struct ModelAnswer {
    pub(crate) status: StatusCode,
    /// The JSON response body.
    pub(crate) body: Bytes,
}

/// The models of a fleet.
#[derive(Debug)]
pub(crate) struct ModelCatalog {
    fleet: Arc<Fleet>,
    public: Arc<ReadingSlot<PublicReading>>,
    /// Per-credential lists, keyed by the credential's hash.
    private: Cache<u64, PrivateList, ByListBytes>,
    /// Hashes of the credentials that an engine has shown its models to.
    accepted: Cache<u64, ()>,
    hasher: RandomState,
    /// Separate rate limits for credentials that the first queried engine accepts and for all other
    /// credentials, so that made-up keys cannot exhaust the limit of real ones.
    accepted_calls: Allowance,
    unproven_calls: Allowance,
    failed_calls: LogThrottle,
    skipped_calls: LogThrottle,
    large_answers: LogThrottle,
    cut_lists: LogThrottle,
}

/// The cached model list for one credential.
#[derive(Debug, Clone, Default)]
struct PrivateList {
    slot: Arc<ReadingSlot<CardList>>,
    /// Memory of the slot's list.
    bytes: usize,
}

/// Weighs a list by its size, with a minimum weight so that at most [`MAX_CREDENTIALS`] are cached.
#[derive(Debug, Clone, Copy)]
struct ByListBytes;

impl Weighter<u64, PrivateList> for ByListBytes {
    fn weight(&self, _: &u64, list: &PrivateList) -> u64 {
        list.bytes.max(MAX_PRIVATE_BYTES / MAX_CREDENTIALS) as u64
    }
}

/// A cached value. Locked during a fetch, so that concurrent requests share that fetch.
type ReadingSlot<T> = tokio::sync::Mutex<Option<Dated<T>>>;

#[derive(Debug)]
struct Dated<T> {
    value: Arc<T>,
    at: Instant,
}

/// The engines' replies to an unauthenticated request, and the merged list.
#[derive(Debug)]
struct PublicReading {
    known: KnownNames,
    replies: Vec<EngineReply>,
    /// Whether an engine of each sampled model has replied.
    is_complete: bool,
    list: Arc<CardList>,
}

/// Rate-limits authenticated calls to engines, beyond the one call per request that a plain load
/// balancer would make.
#[derive(Debug, Default)]
struct Allowance {
    window: Mutex<Option<AllowanceWindow>>,
}

#[derive(Debug)]
struct AllowanceWindow {
    began: Instant,
    calls: usize,
}

impl ModelQuery {
    /// Parses the path of a GET request; returns `None` for other routes. The path may have a
    /// prefix that a gateway removes.
    pub(crate) fn from_path(path: &str) -> Option<Self> {
        let path = path.split_once('?').map_or(path, |(path, _)| path);
        let (_, rest) = path.split_once(MODELS_PATH)?;
        if rest.is_empty() || rest == "/" {
            return Some(Self::List);
        }
        let id = percent_decode_str(rest.strip_prefix('/')?).decode_utf8_lossy();
        Some(Self::Card { id: id.into() })
    }
}

impl ModelAnswer {
    /// Records that a request ends with this answer.
    pub(crate) fn add_to(&self, record: &RequestRecord) {
        record.set_status(self.status.as_u16());
        record.end(if self.status.is_success() {
            RequestEnd::Served
        } else if self.status.is_client_error() {
            RequestEnd::EngineRefused(None)
        } else {
            RequestEnd::EngineFailed(None)
        });
    }
}

impl IntoResponse for ModelAnswer {
    fn into_response(self) -> Response {
        let headers = [(header::CONTENT_TYPE, "application/json")];
        (self.status, headers, self.body).into_response()
    }
}

impl ModelCatalog {
    pub(crate) fn new(fleet: Arc<Fleet>) -> Arc<Self> {
        Arc::new(Self {
            fleet,
            public: Arc::default(),
            private: Cache::with_weighter(MAX_CREDENTIALS, MAX_PRIVATE_BYTES as u64, ByListBytes),
            accepted: Cache::new(MAX_ACCEPTED),
            hasher: RandomState::new(),
            accepted_calls: Allowance::default(),
            unproven_calls: Allowance::default(),
            failed_calls: LogThrottle::default(),
            skipped_calls: LogThrottle::default(),
            large_answers: LogThrottle::default(),
            cut_lists: LogThrottle::default(),
        })
    }

    /// Returns the cards that a client has asked for. Of its `headers`, only the credential is
    /// used.
    ///
    /// # Errors
    /// If no model is known, or no model has the requested id.
    pub(crate) async fn answer(
        self: &Arc<Self>,
        query: &ModelQuery,
        headers: &HeaderMap,
    ) -> Result<ModelAnswer, Refusal> {
        let public = self.public_reading().await?;
        let credential = extract_credential(headers);
        if credential.is_empty() || !public.replies.iter().any(EngineReply::is_denial) {
            return public.list.answer(query);
        }
        self.private_list(&public, &credential).await.answer(query)
    }

    /// Returns true if the engines of all models refuse to list them for the credential in
    /// `headers`, which may be missing. An engine that does not answer refuses nothing. A credential
    /// that has got a list is remembered, so that its later requests wait for no engine.
    pub(crate) async fn refuses_credential(self: &Arc<Self>, headers: &HeaderMap) -> bool {
        let credential = extract_credential(headers);
        let key = self.hash(&credential);
        if self.accepted.get(&key).is_some() {
            return false;
        }
        let Ok(public) = self.public_reading().await else {
            return false;
        };
        if public.replies.iter().any(EngineReply::has_cards) {
            self.accepted.insert(key, ());
            return false;
        }
        if public.replies.is_empty() || !public.is_complete {
            return false;
        }
        if credential.is_empty() {
            return true;
        }
        match &*self.private_list(&public, &credential).await {
            CardList::Denied(answer) => answer.status.is_client_error(),
            CardList::Listed { .. } => {
                self.accepted.insert(key, ());
                false
            }
            CardList::Empty => false,
        }
    }

    /// Returns true if some engines require a credential to list their models, and a query with the
    /// credential in `headers` returns a list.
    pub(crate) async fn accepts_credential(self: &Arc<Self>, headers: &HeaderMap) -> bool {
        let credential = extract_credential(headers);
        if credential.is_empty() {
            return false;
        }
        let Ok(public) = self.public_reading().await else {
            return false;
        };
        if !public.replies.iter().any(EngineReply::is_denial) {
            return false;
        }
        let list = self.private_list(&public, &credential).await;
        matches!(*list, CardList::Listed { .. })
    }

    /// Returns the total cache weight of the per-credential lists, in bytes.
    #[cfg(test)]
    pub(crate) fn private_bytes(&self) -> u64 {
        self.private.weight()
    }

    /// Logs that the picker cannot send an answer of this size.
    pub(crate) fn warn_of_large_answer(&self, bytes: usize) {
        if self.large_answers.is_due() {
            tracing::warn!(
                bytes,
                "the list of models is too large for one message to the gateway, so one engine answers with its own; for the whole list, use the router"
            );
        }
    }

    fn hash(&self, credential: &HeaderMap) -> u64 {
        self.hasher
            .hash_one(credential.into_iter().collect::<Vec<_>>())
    }

    async fn public_reading(self: &Arc<Self>) -> Result<Arc<PublicReading>, Refusal> {
        let mut slot = Arc::clone(&self.public).lock_owned().await;
        if let Some(reading) = slot.as_ref().and_then(Dated::if_fresh) {
            return Ok(reading);
        }
        let catalog = Arc::clone(self);
        // Fetch in a task that survives cancellation. Otherwise each client that disconnects
        // immediately would start a new fetch.
        let reading = tokio::spawn(async move {
            let engines = catalog.fleet.all();
            let known = KnownNames::from_engines(&engines);
            let sample = sample::choose_engines(engines);
            let replies = catalog.ask(&sample, &HeaderMap::new()).await;
            let list = catalog.merge(&known, &replies);
            let answered: HashSet<_> = replies
                .iter()
                .map(|reply| &reply.engine.model.indexed)
                .collect();
            let is_complete = sample
                .iter()
                .all(|engine| answered.contains(&engine.model.indexed));
            let reading = Arc::new(PublicReading {
                known,
                replies,
                is_complete,
                list,
            });
            *slot = Some(Dated::now(&reading));
            reading
        });
        reading.await.map_err(|error| {
            tracing::error!(%error, "reading the engines' models was interrupted");
            Refusal::no_endpoints("the list of models could not be read; retry later")
        })
    }

    async fn private_list(&self, public: &PublicReading, credential: &HeaderMap) -> Arc<CardList> {
        let key = self.hash(credential);
        let new_slot = || Ok::<_, Infallible>(PrivateList::default());
        let Ok(private) = self.private.get_or_insert_with(&key, new_slot);
        let mut slot = private.slot.lock().await;
        if let Some(list) = slot.as_ref().and_then(Dated::if_fresh) {
            return list;
        }
        let mut replies = Vec::new();
        let mut guarded = Vec::new();
        for reply in &public.replies {
            if reply.is_denial() {
                guarded.push(Arc::clone(&reply.engine));
            } else {
                replies.push(reply.clone());
            }
        }
        replies.extend(self.ask_guarded(&guarded, credential).await);
        let list = self.merge(&public.known, &replies);
        *slot = Some(Dated::now(&list));
        // Reinsert the entry, because the cache computes its weight only on insertion.
        let weighed = PrivateList {
            slot: Arc::clone(&private.slot),
            bytes: list.memory_bytes(),
        };
        self.private.insert(key, weighed);
        list
    }

    fn merge(&self, known: &KnownNames, replies: &[EngineReply]) -> Arc<CardList> {
        let list = CardList::merge(known, replies);
        if let CardList::Listed { omitted, .. } = list
            && omitted > 0
            && self.cut_lists.is_due()
        {
            tracing::warn!(
                omitted,
                max_bytes = MAX_MERGED_BYTES,
                "the list of models is too large, so it lacks some cards; their models are still served"
            );
        }
        Arc::new(list)
    }

    /// Queries engines that require a credential: always the first one, and the others if the rate
    /// limit allows.
    async fn ask_guarded(
        &self,
        engines: &[Arc<Engine>],
        credential: &HeaderMap,
    ) -> Vec<EngineReply> {
        let (first, others) = engines.split_at(engines.len().min(1));
        let mut replies = self.ask(first, credential).await;
        let is_accepted = replies.iter().any(EngineReply::has_cards);
        let allowance = if is_accepted {
            &self.accepted_calls
        } else {
            &self.unproven_calls
        };
        if allowance.take(others.len(), Instant::now()) {
            replies.extend(self.ask(others, credential).await);
        } else if self.skipped_calls.is_due() {
            tracing::warn!(
                is_accepted,
                "too many credentials ask for the list of models; asking only one engine for each"
            );
        }
        if !is_accepted && replies.is_empty() {
            // Withhold the known model names: these engines show them only to a valid credential,
            // and this one is unverified.
            replies.extend(first.iter().map(EngineReply::unanswered));
        }
        replies
    }

    /// Queries the engines concurrently. Returns the replies that arrive in time, in the order of
    /// `engines`.
    async fn ask(&self, engines: &[Arc<Engine>], credential: &HeaderMap) -> Vec<EngineReply> {
        let mut unanswered_models = HashSet::new();
        let mut calls = FuturesUnordered::new();
        for (position, engine) in engines.iter().enumerate() {
            unanswered_models.insert(&engine.model.indexed);
            calls.push(async move { (position, self.ask_one(engine, credential).await) });
        }
        let mut replies = vec![None; engines.len()];
        let mut deadline = Instant::now() + READ_TIMEOUT;
        while let Ok(Some((position, reply))) = timeout_at(deadline, calls.next()).await {
            if let Some(reply) = &reply {
                unanswered_models.remove(&reply.engine.model.indexed);
            }
            replies[position] = reply;
            if unanswered_models.is_empty() {
                deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
            }
        }
        if !unanswered_models.is_empty() && self.failed_calls.is_due() {
            tracing::warn!(
                models = ?unanswered_models,
                "no engine of these models has sent its /v1/models in time; listing only their names"
            );
        }
        replies.into_iter().flatten().collect()
    }

    async fn ask_one(&self, engine: &Arc<Engine>, credential: &HeaderMap) -> Option<EngineReply> {
        let call = EngineCall::get(MODELS_PATH).with_headers(credential.clone());
        let fetched = self.fleet.http.fetch(&engine.address, call, MAX_LIST_BYTES);
        let (status, body) = fetched.await.ok()?;
        Some(EngineReply {
            engine: Arc::clone(engine),
            content: ReplyContent::parse(status, body)?,
        })
    }
}

impl<T> Dated<T> {
    fn now(value: &Arc<T>) -> Self {
        Self {
            value: Arc::clone(value),
            at: Instant::now(),
        }
    }

    fn if_fresh(&self) -> Option<Arc<T>> {
        (self.at.elapsed() < LIST_LIFETIME).then(|| Arc::clone(&self.value))
    }
}

impl Allowance {
    /// Takes `calls` from the current second's quota. Returns false and takes nothing if too few
    /// are left.
    fn take(&self, calls: usize, now: Instant) -> bool {
        let mut window = self.window.lock();
        window.take_if(|window| now - window.began >= Duration::from_secs(1));
        let window = window.get_or_insert(AllowanceWindow {
            began: now,
            calls: 0,
        });
        if window.calls + calls > CALLS_PER_SECOND {
            return false;
        }
        window.calls += calls;
        true
    }
}

fn extract_credential(headers: &HeaderMap) -> HeaderMap {
    let mut credential = HeaderMap::new();
    for name in CREDENTIAL_HEADERS {
        for value in headers.get_all(name) {
            credential.append(name, value.clone());
        }
    }
    credential
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_names_the_list_or_one_card() {
        let card = |id: &str| Some(ModelQuery::Card { id: id.into() });
        for (path, expected) in [
            ("/v1/models", Some(ModelQuery::List)),
            ("/v1/models/?limit=20", Some(ModelQuery::List)),
            ("/team/llm/v1/models", Some(ModelQuery::List)),
            ("/v1/models/org/name", card("org/name")),
            ("/v1/models/org%2Fname?a=b", card("org/name")),
            ("/v1/modelsets", None),
            ("/version?next=/v1/models", None),
        ] {
            assert_eq!(ModelQuery::from_path(path), expected, "{path}");
        }
    }

    #[test]
    fn allowance_is_renewed_each_second() {
        let allowance = Allowance::default();
        let start = Instant::now();
        assert!(allowance.take(CALLS_PER_SECOND - 1, start));
        assert!(!allowance.take(2, start + Duration::from_millis(999)));
        assert!(allowance.take(1, start));
        assert!(allowance.take(CALLS_PER_SECOND, start + Duration::from_secs(1)));
    }
}
