//! Merges the engines' model cards (the entries of `GET /v1/models`) with the model names that the
//! index knows.

use axum::http::StatusCode;
use bytes::Bytes;
use kvindex_engines::UnknownModel;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::SystemTime;

use super::{ModelAnswer, ModelQuery};
use crate::fleet::Engine;
use crate::refusal::Refusal;

/// Maximum size of the cards in a merged list: about 8,000 of vLLM's cards. It bounds the memory of
/// each credential's list.
pub(super) const MAX_MERGED_BYTES: usize = 4 << 20;
const LIST_START: &[u8] = br#"{"object":"list","data":["#;
const LIST_END: &[u8] = b"]}";

/// A model's card. It is kept as text, because parsed JSON takes many times the memory.
#[derive(Debug)]
pub(super) struct Card {
    id: String,
    max_model_len: Option<u64>,
    is_adapter: bool,
    json: String,
}

/// An engine's response to `GET /v1/models`.
#[derive(Debug, Clone)]
pub(super) struct EngineReply {
    pub(super) engine: Arc<Engine>,
    pub(super) content: ReplyContent,
}

#[derive(Debug, Clone)]
pub(super) enum ReplyContent {
    /// The cards as the engine sent them.
    Cards(Arc<[Card]>),
    /// The engine requires a credential and did not accept this one. Contains the response for the
    /// client.
    Denial(ModelAnswer),
}

/// The served model names and adapters that the index knows, keyed by the index's name for the
/// model.
#[derive(Debug)]
pub(super) struct KnownNames(BTreeMap<String, NamesOfModel>);

#[derive(Debug, Default)]
struct NamesOfModel {
    /// The served model names. Empty if no engine has reported any to the index.
    names: BTreeSet<String>,
    adapters: BTreeSet<String>,
}

/// The models that one client may see.
#[derive(Debug)]
pub(super) enum CardList {
    Listed {
        body: Bytes,
        /// Maps each id to its card, as a slice of `body`.
        by_id: HashMap<String, Bytes>,
        /// Number of cards that did not fit [`MAX_MERGED_BYTES`].
        omitted: usize,
    },
    Denied(ModelAnswer),
    Empty,
}

/// One card for each id, in the order of their arrival.
#[derive(Default)]
struct MergedCards<'a> {
    cards: Vec<&'a Card>,
    positions: HashMap<&'a str, usize>,
}

impl Card {
    /// Reads a card from JSON. Returns `None` if the value has no id.
    fn from_json(value: &Value) -> Option<Self> {
        Some(Self {
            id: value["id"].as_str()?.to_owned(),
            max_model_len: value["max_model_len"].as_u64(),
            is_adapter: value["parent"].is_string(),
            json: value.to_string(),
        })
    }

    /// Returns a card with the fields that OpenAI's schema requires. As in vLLM, `created` is the
    /// time of the answer.
    fn plain(id: &str, parent: Option<&str>) -> Self {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let json = json!({
            "id": id,
            "object": "model",
            "created": now.as_secs(),
            "owned_by": "kvindex",
            "parent": parent,
            "max_model_len": null,
        });
        Self {
            id: id.to_owned(),
            max_model_len: None,
            is_adapter: parent.is_some(),
            json: json.to_string(),
        }
    }
}

impl EngineReply {
    /// Returns a placeholder reply (503) for an engine that requires a credential, but did not
    /// answer the authenticated call.
    pub(super) fn unanswered(engine: &Arc<Engine>) -> Self {
        let refusal = Refusal::no_endpoints("no engine has sent its list of models; retry later");
        Self {
            engine: Arc::clone(engine),
            content: ReplyContent::Denial(ModelAnswer {
                status: StatusCode::SERVICE_UNAVAILABLE,
                body: refusal.body().to_string().into(),
            }),
        }
    }

    pub(super) fn is_denial(&self) -> bool {
        matches!(self.content, ReplyContent::Denial(_))
    }

    pub(super) fn has_cards(&self) -> bool {
        matches!(self.content, ReplyContent::Cards(_))
    }
}

impl ReplyContent {
    /// Parses an engine's response. Returns `None` if it is neither a list with cards nor a
    /// rejection of the credential.
    pub(super) fn parse(status: StatusCode, body: Bytes) -> Option<Self> {
        let parsed = serde_json::from_slice::<Value>(&body);
        if status == StatusCode::UNAUTHORIZED || status == StatusCode::FORBIDDEN {
            let body = if parsed.is_ok() {
                body
            } else {
                denial_body(status)
            };
            return Some(Self::Denial(ModelAnswer { status, body }));
        }
        if !status.is_success() {
            return None;
        }
        let list = parsed.ok()?;
        let cards: Vec<_> = list["data"]
            .as_array()?
            .iter()
            .filter_map(Card::from_json)
            .collect();
        (!cards.is_empty()).then(|| Self::Cards(cards.into()))
    }
}

impl KnownNames {
    pub(super) fn from_engines(engines: &[Arc<Engine>]) -> Self {
        let mut models = BTreeMap::<String, NamesOfModel>::new();
        for engine in engines {
            let Some(model) = &engine.model.indexed else {
                continue;
            };
            let known = models.entry(model.clone()).or_default();
            if let Some(served) = &engine.model.served {
                known.names.extend(served.names.iter().cloned());
                known.adapters.extend(served.adapters.iter().cloned());
            }
        }
        Self(models)
    }

    /// Returns a card without details for each name, except those of models whose engines have
    /// refused the client.
    fn plain_cards(&self, replies: &[EngineReply]) -> Vec<Card> {
        let mut listed = HashSet::<&String>::new();
        let mut denied = HashSet::<&String>::new();
        for reply in replies {
            if reply.has_cards() {
                listed.extend(&reply.engine.model.indexed);
            } else {
                denied.extend(&reply.engine.model.indexed);
            }
        }
        let mut cards = Vec::new();
        for (model, known) in &self.0 {
            let is_listed = listed.contains(model);
            if !is_listed && denied.contains(model) {
                continue;
            }
            if !is_listed && known.names.is_empty() {
                cards.push(Card::plain(model, None));
            }
            cards.extend(known.names.iter().map(|name| Card::plain(name, None)));
            let parent = if known.names.contains(model) {
                model
            } else {
                known.names.first().unwrap_or(model)
            };
            for adapter in &known.adapters {
                cards.push(Card::plain(adapter, Some(parent.as_str())));
            }
        }
        cards
    }
}

impl CardList {
    /// Returns the engines' cards, and plain ones for the other known names. If engines have
    /// refused the client and none has sent cards, returns the first refusal.
    pub(super) fn merge(known: &KnownNames, replies: &[EngineReply]) -> Self {
        let mut merged = MergedCards::default();
        let mut denials = Vec::new();
        for reply in replies {
            match &reply.content {
                ReplyContent::Cards(cards) => cards.iter().for_each(|card| merged.add(card)),
                ReplyContent::Denial(denial) => denials.push(denial),
            }
        }
        if merged.cards.is_empty()
            && let Some(&denial) = denials.first()
        {
            return Self::Denied(denial.clone());
        }
        let plain_cards = known.plain_cards(replies);
        for card in &plain_cards {
            merged.add(card);
        }
        let mut cards = merged.cards;
        if cards.is_empty() {
            return Self::Empty;
        }
        // Put base models first, as engines do, because many clients use the first card.
        cards.sort_by_key(|card| card.is_adapter);
        Self::listing(&cards)
    }

    /// Returns the list of the first cards that fit [`MAX_MERGED_BYTES`].
    fn listing(cards: &[&Card]) -> Self {
        let mut text = LIST_START.to_vec();
        let mut ranges = Vec::new();
        for card in cards {
            if text.len() + card.json.len() > MAX_MERGED_BYTES {
                continue;
            }
            if !ranges.is_empty() {
                text.push(b',');
            }
            let start = text.len();
            text.extend_from_slice(card.json.as_bytes());
            ranges.push((card.id.clone(), start..text.len()));
        }
        text.extend_from_slice(LIST_END);
        let body = Bytes::from(text.into_boxed_slice());
        let omitted = cards.len() - ranges.len();
        let by_id = ranges
            .into_iter()
            .map(|(id, range)| (id, body.slice(range)))
            .collect();
        Self::Listed {
            body,
            by_id,
            omitted,
        }
    }

    /// Returns the list's approximate memory use.
    pub(super) fn memory_bytes(&self) -> usize {
        match self {
            Self::Listed { body, by_id, .. } => {
                let table_bytes = by_id.capacity() * size_of::<(String, Bytes)>();
                body.len() + table_bytes + by_id.keys().map(String::len).sum::<usize>()
            }
            Self::Denied(denial) => denial.body.len(),
            Self::Empty => 0,
        }
    }

    pub(super) fn answer(&self, query: &ModelQuery) -> Result<ModelAnswer, Refusal> {
        let body = match (self, query) {
            (Self::Empty, _) => return Err(Refusal::no_endpoints("no engine is ready")),
            (Self::Denied(denial), _) => return Ok(denial.clone()),
            (Self::Listed { body, .. }, ModelQuery::List) => body,
            (Self::Listed { by_id, .. }, ModelQuery::Card { id }) => {
                by_id.get(id).ok_or_else(|| UnknownModel(id.clone()))?
            }
        };
        Ok(ModelAnswer {
            status: StatusCode::OK,
            body: body.clone(),
        })
    }
}

impl<'a> MergedCards<'a> {
    /// Adds a card. For a duplicate id, keeps the card with the longer context, because prompts are
    /// routed to an engine that they fit.
    fn add(&mut self, card: &'a Card) {
        let position = *self
            .positions
            .entry(card.id.as_str())
            .or_insert(self.cards.len());
        match self.cards.get_mut(position) {
            None => self.cards.push(card),
            Some(kept) if card.max_model_len > kept.max_model_len => *kept = card,
            Some(_) => {}
        }
    }
}

/// Returns a JSON error body to replace an engine's non-JSON one.
fn denial_body(status: StatusCode) -> Bytes {
    let message = "the engines need a valid credential; send it in the header authorization";
    let error =
        json!({"message": message, "type": "invalid_request_error", "code": status.as_u16()});
    json!({"error": error}).to_string().into()
}
