//! The cost of each way to serve a request, and the choice of the cheapest.
//!
//! ```text
//! cost = backlog + work × (1.25 + 2 × context ÷ mean context) + 0.05 × running tokens + 64 × requests
//! ```
//!
//! A prompt's own work counts more than the backlog, because it also delays later requests and evicts their blocks. Both
//! harm more where more conversations will return.

use foldhash::HashMap;
use std::cmp::Ordering;

use crate::assignment::{Assignment, Reason, Target};
use crate::conversations::Turn;
use crate::cost::{TRANSFER_WORK, work};
use crate::engine::Engine;
use crate::fleet::Fleet;
use crate::request::{Cached, Candidate, Hint, Request, Role};

/// Weight of a prompt's own work at an engine without conversations.
const OWN_WEIGHT: f64 = 1.25;
/// Additional weight at an engine with the mean context, and for each recent failure.
const CONTEXT_WEIGHT: f64 = 2.0;
/// The same for the first turn of a conversation, which also places all later turns.
const FIRST_TURN_WEIGHT: f64 = 4.0;
/// The only weight of a prompt whose place is just estimated. Schedulers that share no state have different contexts,
/// and must still agree.
const ESTIMATE_WEIGHT: f64 = 3.0;
/// In a large idle fleet the mean is near 0, and any context would outweigh any match.
const MAX_RELATIVE_CONTEXT: f64 = 4.0;
/// The mean context counts as at least this many tokens, and as this share of a cache. Less evicts nothing.
const MIN_CONTEXT: f64 = 4096.0;
const MIN_CONTEXT_SHARE: f64 = 0.125;
/// Cost of each prompt token of an unfinished request, and of the request itself. Both slow every step.
const RUNNING_TOKEN_COST: f64 = 0.05;
const REQUEST_COST: f64 = 64.0;
/// Cost of a request whose length is unknown: one of another client, or one that has just failed.
const UNKNOWN_REQUEST_COST: f64 = 256.0;
/// Cost of loading an adapter into the GPU.
const ADAPTER_COST: f64 = 2048.0;
/// Cost of a second engine's step and of the handshake. A decode engine may compute this many tokens itself.
const SPLIT_TOKENS: u32 = 256;
/// A match that is this many blocks shorter than the longest still holds the prompt. The end of a known beginning may
/// have tokens of the template that the whole prompt lacks.
const TOLERANCE_BLOCKS: u32 = 2;

/// A candidate with the state of its engine.
#[derive(Clone, Copy)]
struct Offer<'a> {
    candidate: &'a Candidate,
    engine: &'a Engine,
    cached: Cached,
    /// Set if a hint has made `cached` longer.
    estimate: Option<Reason>,
}

/// One engine or a pair, as positions among the candidates.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Route {
    pub(crate) prefill: usize,
    pub(crate) decode: Option<usize>,
    cost: f64,
    /// Of equal engines, the least recently chosen one wins.
    last_chosen: u64,
}

impl Route {
    fn compare(&self, other: &Self) -> Ordering {
        let order = |route: &Self| (route.last_chosen, route.prefill);
        self.cost
            .total_cmp(&other.cost)
            .then_with(|| order(self).cmp(&order(other)))
    }
}

/// What the routes through a prefill-decode group depend on.
#[derive(Default)]
struct Group {
    has_prefill: bool,
    /// The best decode engine, with the cost of moving the request there.
    decode: Option<Route>,
}

/// The candidates of one request, at one moment.
pub(crate) struct Choice<'a> {
    request: &'a Request,
    offers: Vec<Offer<'a>>,
    last_turn: Option<Turn>,
    /// The part of its engine's context that is this conversation.
    own_context: f64,
    mean_context: f64,
    own_weight: f64,
    context_weight: f64,
}

impl<'a> Choice<'a> {
    /// Adds the prompts in flight to the candidates' matches. O(candidates).
    pub(crate) fn new(
        fleet: &'a Fleet,
        request: &'a Request,
        candidates: &'a mut [Candidate],
    ) -> Self {
        let offers = Vec::from_iter(candidates.iter_mut().map(|candidate| {
            let engine = fleet.engine(candidate.engine);
            candidate.cached = engine.with_expected(&request.prefix, candidate.cached);
            Offer {
                engine,
                cached: candidate.cached,
                estimate: None,
                candidate,
            }
        }));
        let computing = offers
            .iter()
            .filter(|offer| offer.candidate.role != Role::Decode);
        let (sum, count) = computing.fold((0.0, 0), |(sum, count), offer| {
            (sum + offer.engine.context, count + 1)
        });
        let min_context = MIN_CONTEXT.max(MIN_CONTEXT_SHARE * fleet.cache_tokens as f64);
        let last_turn = fleet.last_turn(request);
        let context_weight = match (request.conversation, last_turn) {
            (Some(_), None) => FIRST_TURN_WEIGHT,
            // Nothing is known about the request, so only the load counts.
            (None, _) if request.known_tokens == 0 => 0.0,
            _ => CONTEXT_WEIGHT,
        };
        let mut choice = Self {
            request,
            offers,
            last_turn,
            own_context: last_turn.map_or(0.0, |turn| turn.context(fleet.aged_at)),
            mean_context: min_context.max(sum / f64::from(count.max(1))),
            own_weight: OWN_WEIGHT,
            context_weight,
        };
        if let Some(hint) = request
            .hint
            .or(last_turn.map(|turn| Hint::Sent(turn.engine, turn.tokens)))
        {
            choice.estimate(hint);
        }
        choice
    }

    /// Estimates the part of the prompt that the index has not answered for. The engine must hold the part before it.
    fn estimate(&mut self, hint: Hint) {
        let Request {
            tokens,
            known_tokens,
            ref prefix,
            ..
        } = *self.request;
        let (Hint::Sent(engine, _) | Hint::Agreed(engine)) = hint;
        let computing = self
            .offers
            .iter()
            .filter(|offer| offer.candidate.role != Role::Decode);
        let longest = computing.map(|offer| offer.cached.all).max().unwrap_or(0);
        let unknown = |sent: u32| sent.min(tokens).saturating_sub(known_tokens.max(longest));
        let (extra, reason) = match hint {
            // An eighth allows for eviction, and for a new end of the prompt.
            Hint::Sent(_, sent) => (unknown(sent) - unknown(sent) / 8, Reason::SameConversation),
            Hint::Agreed(_) => (unknown(tokens) / 2, Reason::ConversationHash),
        };
        let least = longest.saturating_sub(TOLERANCE_BLOCKS * prefix.block_size);
        let is_holder =
            |offer: &&mut Offer<'_>| offer.candidate.engine == engine && offer.cached.all >= least;
        if let Some(offer) = self.offers.iter_mut().find(is_holder).filter(|_| extra > 0) {
            offer.cached = offer.cached.map(|tokens| tokens.saturating_add(extra));
            offer.estimate = Some(reason);
            if known_tokens == 0 {
                self.own_weight = ESTIMATE_WEIGHT;
                self.context_weight = 0.0;
            }
        }
    }

    /// Returns the `count` cheapest routes, best first. Empty if no engine can decode.
    pub(crate) fn best_routes(&self, count: usize) -> Vec<Route> {
        let groups = self.groups();
        let mut routes = Vec::with_capacity(self.offers.len());
        routes.extend(
            (0..self.offers.len()).filter_map(|position| self.route_from(position, &groups)),
        );
        if count < routes.len() {
            routes.select_nth_unstable_by(count - 1, Route::compare);
            routes.truncate(count);
        }
        routes.sort_unstable_by(Route::compare);
        routes
    }

    fn groups(&self) -> HashMap<Option<&str>, Group> {
        let mut groups = HashMap::<_, Group>::default();
        for (position, offer) in self.offers.iter().enumerate() {
            let name = offer.candidate.group.as_deref();
            match offer.candidate.role {
                Role::Aggregate => {}
                Role::Prefill => groups.entry(name).or_default().has_prefill = true,
                Role::Decode => {
                    let transfer = TRANSFER_WORK
                        * f64::from(self.request.tokens.saturating_sub(offer.cached.device));
                    let route = self.route(position, f64::from(SPLIT_TOKENS) + transfer);
                    let best = &mut groups.entry(name).or_default().decode;
                    *best = best
                        .filter(|best| best.compare(&route).is_le())
                        .or(Some(route));
                }
            }
        }
        groups
    }

    /// Returns the route on which this candidate computes the prompt, if there is one.
    fn route_from(&self, position: usize, groups: &HashMap<Option<&str>, Group>) -> Option<Route> {
        let offer = &self.offers[position];
        let alone = self.route(position, self.prefill_cost(offer));
        let group = || &groups[&offer.candidate.group.as_deref()];
        match offer.candidate.role {
            Role::Aggregate => Some(alone),
            Role::Prefill => {
                let decode = group().decode?;
                Some(Route {
                    decode: Some(decode.prefill),
                    cost: alone.cost + decode.cost,
                    ..alone
                })
            }
            Role::Decode => {
                let is_short =
                    self.request.tokens.saturating_sub(offer.cached.device) <= SPLIT_TOKENS;
                (!group().has_prefill || is_short && !self.request.always_split).then_some(alone)
            }
        }
    }

    /// Returns a route to one engine. Adds the cost of its other requests to `cost`.
    fn route(&self, position: usize, cost: f64) -> Route {
        let engine = self.offers[position].engine;
        let lacks_adapter = self
            .request
            .adapter
            .is_some_and(|adapter| !engine.has_adapter(adapter));
        let cost = cost
            + RUNNING_TOKEN_COST * engine.running_tokens as f64
            + REQUEST_COST * engine.request_count() as f64
            + UNKNOWN_REQUEST_COST * (engine.others.requests + engine.faults)
            + ADAPTER_COST * f64::from(lacks_adapter);
        Route {
            prefill: position,
            decode: None,
            cost,
            last_chosen: engine.last_chosen,
        }
    }

    fn prefill_cost(&self, offer: &Offer<'_>) -> f64 {
        let engine = offer.engine;
        // A conversation does not crowd itself.
        let own_context = match self.last_turn {
            Some(turn) if turn.engine == offer.candidate.engine => self.own_context,
            None if self.request.conversation.is_none() => f64::from(offer.cached.all),
            _ => 0.0,
        };
        let context =
            ((engine.context - own_context) / self.mean_context).clamp(0.0, MAX_RELATIVE_CONTEXT);
        let weight =
            self.own_weight + self.context_weight * context + CONTEXT_WEIGHT * engine.faults;
        let backlog = engine.backlog + engine.planned + engine.others.backlog;
        (backlog + weight * work(self.request.tokens, offer.cached)) * engine.slowness()
    }

    /// Describes a route. `others` are the next best ones.
    pub(crate) fn assignment(&self, route: Route, others: &[Route]) -> Assignment {
        let target = |position: usize| {
            let offer = &self.offers[position];
            Target {
                engine: offer.candidate.engine,
                cached: offer.expected(),
                backlog_tokens: offer.engine.backlog_tokens(),
            }
        };
        let chosen = &self.offers[route.prefill];
        let work_at = |offer: &Offer<'_>| work(self.request.tokens, offer.expected());
        let is_better = |offer: &Offer<'_>| {
            offer.candidate.role != Role::Decode && work_at(offer) < work_at(chosen)
        };
        let reason = match chosen.estimate {
            _ if self.offers.iter().any(is_better) => Reason::BestMatchBusy,
            Some(reason) => reason,
            None if chosen.cached.all > 0 => Reason::BestMatch,
            None => Reason::LeastLoaded,
        };
        let fallbacks = others
            .iter()
            .filter(|other| route.decode.is_none() && other.decode.is_none());
        Assignment {
            prefill: target(route.prefill),
            decode: route.decode.map(target),
            fallbacks: fallbacks
                .map(|other| self.offers[other.prefill].candidate.engine)
                .collect(),
            best_match: self
                .offers
                .iter()
                .map(|offer| offer.expected().all)
                .max()
                .unwrap_or(0),
            reason,
            held: 0.0,
        }
    }
}

impl Offer<'_> {
    /// Returns what the engine probably has. An agreed engine is only preferred.
    fn expected(&self) -> Cached {
        if self.estimate == Some(Reason::ConversationHash) {
            self.candidate.cached
        } else {
            self.cached
        }
    }
}
