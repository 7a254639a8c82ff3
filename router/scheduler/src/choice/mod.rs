//! Chooses the cheapest way to serve one request: one engine, or a prefill engine and a decode
//! engine of one P/D group. Costs account for *hints* (guesses of which engine caches the
//! conversation) and *pulls* (fetching a cached prefix from another engine).
//!
//! The transfer within a pair costs as much as computing `SPLIT_TOKENS` tokens, plus
//! `TRANSFER_SHARE` of computing each transferred token.
//!
//! A decode engine that lacks at most `SPLIT_TOKENS` of the prompt may serve the request alone,
//! unless the request has `always_split`. A decode engine without a partner counts as an engine
//! that does both.
//!
//! Two rules keep the best match from winning every choice:
//!
//! - **A popular prefix spreads.** If only A has cached the system prompt of all requests, A would
//!   win until it is overloaded. But B has to compute that prompt only once. So the prefix counts
//!   as cached everywhere until enough engines have it (`estimate/popularity.rs`).
//! - **A new engine gets its share.** It has cached nothing, so it would lose most choices until
//!   the others are full. During a warm-up, its cost is lowered whenever it receives clearly fewer
//!   requests than the average engine. That first attracts new conversations. A long conversation
//!   would lose more by moving, so it usually stays.

mod hints;
mod other_policies;
mod pulls;
mod shortlist;
mod usable;

use kvindex_core::internal::EngineRole;
use std::cmp::Ordering;
use std::time::Duration;

use crate::assignment::{Assignment, Reason, Target};
use crate::engine_set::{EngineId, EngineSet};
use crate::error::NoEngine;
use crate::estimate::{
    AnswerJob, Batch, Cost, CostModel, Estimator, FleetMeans, PromptJob, duration,
};
use crate::ledger::{Ledger, PlacedTurn};
use crate::matches::Cached;
use crate::plan::{Plan, Pull};
use crate::policy::Policy;
use crate::pulls::Pulls;
use crate::queue::{
    Destination, Destinations, Pending, PlannedLoad, Queue, SHEDDING_WAIT, WaitRule,
};
use crate::request::Hint;
use crate::work::{TRANSFER_SHARE, Work};
pub(crate) use other_policies::OtherPolicies;
use pulls::{Holders, PricedPull};
pub(crate) use shortlist::Shortlister;
use shortlist::{SHORTLIST, sample_engines};
pub(crate) use usable::Usable;

/// Maximum number of uncached prompt tokens that a decode engine computes itself, without a prefill
/// engine. A step on a prefill engine plus the KV transfer handshake would cost about as much.
const SPLIT_TOKENS: u32 = 256;
/// Number of decode engines to shortlist from the whole fleet, and from the partners of each
/// shortlisted prefill engine.
const LISTED_DECODERS: usize = 4;

/// The scheduler state needed to price a request.
#[derive(Clone, Copy)]
pub(crate) struct Situation<'a> {
    pub(crate) now: Duration,
    pub(crate) ledger: &'a Ledger,
    pub(crate) estimator: &'a Estimator,
    pub(crate) shortlister: &'a Shortlister,
    pub(crate) queue: &'a Queue,
    pub(crate) pulls: &'a Pulls,
    /// The engines planned for the requests ahead of this one in the queue, with the load that
    /// those requests will add.
    pub(crate) ahead: &'a Destinations,
    pub(crate) wait_rule: WaitRule,
}

/// The best way to serve a request now.
#[derive(Debug)]
pub(crate) struct Choice {
    pub(crate) assignment: Assignment,
    /// Whether the request should wait for these engines in the queue.
    pub(crate) must_wait: bool,
    /// The expected time until the engines start the request.
    pub(crate) expected_wait: Duration,
    pub(crate) destination: Destination,
    /// The longest match in tokens among the engines that can compute the prompt, including tokens
    /// that they would pull.
    pub(crate) longest_match: u32,
}

/// A candidate engine whose exact cost is computed.
///
/// For example, suppose that the index cannot answer for a prompt of 8,000 tokens. The engine that
/// served the previous turn is estimated to cache 7/8 of it, so `cached` and `assumed` are 7,000.
/// Without a previous turn, the engine selected by the conversation's hash (`Hint::Agreed`) is
/// merely preferred: `cached` is 0 and `assumed` is 4,000.
#[derive(Debug, Clone, Copy)]
struct PricedEngine {
    engine: EngineId,
    /// The engine's effective role. A decode engine without a prefill engine counts as aggregate:
    /// it does both prefill and decode.
    role: EngineRole,
    /// The part of the engine's match (its cached prefix of the prompt) that comes only from other
    /// prompts in flight there, which the index does not show yet.
    in_flight: MatchesInFlight,
    /// The engine's match, including prompts in flight and the previous turn.
    cached: Cached,
    /// The match used for the cost. Exceeds `cached` if a hint merely prefers this engine.
    assumed: Cached,
    /// The reason to report if a hint extended `assumed`.
    hinted: Option<Reason>,
    pull: Option<PricedPull>,
}

/// An engine's match without (`from`) and with (`to`) its prompts in flight.
#[derive(Debug, Clone, Copy)]
struct MatchesInFlight {
    from: Cached,
    to: Cached,
}

/// A single engine or a pair, with its cost. Engines are indices into `Chooser::engines`.
#[derive(Debug, Clone, Copy)]
struct PricedRoute {
    /// The engine that gets the request first.
    first: usize,
    /// The decode engine of a pair.
    second: Option<usize>,
    cost: Cost,
    must_wait: bool,
    /// Tie-breaker: at equal cost, the least recently chosen engine wins.
    last_chosen: u64,
}

impl PricedRoute {
    fn compare(&self, other: &Self) -> Ordering {
        let age = |route: &Self| (route.last_chosen, route.first);
        self.cost
            .total
            .total_cmp(&other.cost.total)
            .then_with(|| age(self).cmp(&age(other)))
    }
}

/// Working state for choosing among the candidates of one request.
struct Chooser<'a> {
    situation: Situation<'a>,
    pending: &'a Pending,
    last_turn: Option<PlacedTurn>,
    /// Cost models for the engines that compute prompts, and for the decode engines of pairs.
    costs: CostModel<'a>,
    decode_costs: CostModel<'a>,
    engines: Vec<PricedEngine>,
    /// Possible pull sources, longest prefix first.
    holders: Vec<Holders>,
    /// Length of the prompt's prefix that is popular enough to need another copy. It is priced as
    /// cached on every engine, so that an engine without it can be chosen and cache it.
    popular_tokens: u32,
}

impl Choice {
    /// Finds the cheapest route for a request. Shortlisting takes O(candidates), and only
    /// shortlisted engines are priced exactly.
    pub(crate) fn new(situation: Situation<'_>, pending: &Pending) -> Result<Self, NoEngine> {
        let Situation {
            ledger, estimator, ..
        } = situation;
        let usable = Usable::for_request(pending, ledger)?;
        let computing = usable.computing();
        let means = FleetMeans::new(ledger, &sample_engines(&computing));
        let decode_means = FleetMeans::new(ledger, &sample_engines(&usable.decode));
        let mut chooser = Chooser {
            situation,
            pending,
            last_turn: ledger.last_turn(&pending.request),
            costs: CostModel::new(ledger, estimator, means),
            decode_costs: CostModel::new(ledger, estimator, decode_means),
            engines: Vec::new(),
            holders: Vec::new(),
            popular_tokens: 0,
        };
        chooser.holders = chooser.find_holders();
        // Copy a popular prefix only while the fleet is in use. In an idle fleet, a copy would only
        // be a cache miss.
        let may_copy = means.is_in_use;
        let is_large = computing.len() + usable.decode.len() > SHORTLIST;
        let listed = if is_large {
            // The shortlist needs an initial estimate of the popular prefix. This estimate ignores
            // prompts in flight, so it is recomputed below.
            if may_copy {
                chooser.find_popular_prefix(&computing);
            }
            chooser.shortlist(&usable, &computing)
        } else {
            computing.union(&usable.decode)
        };
        chooser.engines = listed
            .iter()
            .map(|engine| chooser.priced_engine(engine, &usable))
            .collect();
        if may_copy {
            chooser.find_popular_prefix(&computing);
        }
        chooser.apply_hints();
        chooser.discredit_stalled();
        chooser.price_pulls();
        let routes = chooser.best_routes(pending.request.fallbacks.saturating_add(1));
        let best = *routes.first().ok_or(NoEngine)?;
        let mut choice = chooser.describe(best);
        choice.assignment.fallbacks = chooser.into_fallbacks(best, routes);
        Ok(choice)
    }
}

impl Chooser<'_> {
    fn shortlist(&self, usable: &Usable, computing: &EngineSet) -> EngineSet {
        let Pending { request, offer, .. } = self.pending;
        let shortlister = self.situation.shortlister;
        let cheapest = |engines: &EngineSet, count| {
            shortlister.cheapest(engines, count, &offer.matches, |cached| {
                self.usual_work(cached)
            })
        };
        let mut listed: EngineSet = cheapest(computing, SHORTLIST).into_iter().collect();
        // Price the engine with the best match even if it is busy, so that the choice can report
        // why it lost.
        let groups = offer
            .matches
            .groups()
            .filter(|(_, engines)| engines.intersects(computing));
        if let Some((_, engines)) = groups.max_by_key(|(cached, _)| cached.all) {
            listed.extend(engines.intersection(computing).first());
        }
        listed.extend(self.shortlisted_pullers(computing).iter());
        listed.extend(shortlister.recent_engines(request));
        for hint in self.hints().into_iter().flatten() {
            let (Hint::Sent(engine, _) | Hint::SentOnly(engine, _) | Hint::Agreed(engine)) = hint;
            if self.situation.ledger.exists(engine) {
                listed.insert(engine);
            }
        }
        if usable.decode.is_empty() {
            return listed.intersection(computing);
        }
        listed.extend(cheapest(&usable.decode, LISTED_DECODERS));
        let mut without_decoder = listed.intersection(&usable.prefill);
        while let Some(prefill) = without_decoder.first() {
            let partners: EngineSet = offer.candidates.partners(prefill).collect();
            listed.extend(cheapest(
                &partners.intersection(&usable.decode),
                LISTED_DECODERS,
            ));
            for alike in offer.candidates.cohort_members(prefill) {
                without_decoder.remove(*alike);
            }
        }
        listed.intersection(&computing.union(&usable.decode))
    }

    fn priced_engine(&self, engine: EngineId, usable: &Usable) -> PricedEngine {
        let Pending {
            request,
            offer,
            arrived,
            ..
        } = self.pending;
        let role = if usable.prefill.contains(engine) {
            EngineRole::Prefill
        } else if usable.decode.contains(engine) {
            EngineRole::Decode
        } else {
            EngineRole::Aggregate
        };
        let load = self.situation.ledger.engine(engine);
        let recent_prompts = &load.recent_prompts;
        let indexed = offer.matches.get(engine);
        let mut cached = recent_prompts.extend_match(&request.prefix, *arrived, indexed);
        let in_flight = MatchesInFlight {
            from: indexed,
            to: cached.map(|tokens| tokens.min(request.tokens)),
        };
        // If the index cannot see the engine's cache, assume that the prompts sent there earlier
        // are cached. Exclude decode engines: they often have no prefix cache, and the assumed
        // match would let increasingly long prompts bypass the prefill engine.
        if offer.unseen_caches.contains(engine) && role != EngineRole::Decode {
            let sent = recent_prompts.unseen_match(&request.prefix, load.cache_tokens);
            cached = cached.map(|tokens| tokens.max(sent));
        }
        let cached = cached.map(|tokens| tokens.min(request.tokens));
        PricedEngine {
            engine,
            role,
            in_flight,
            cached,
            assumed: cached,
            hinted: None,
            pull: None,
        }
    }

    /// Prices stalled engines as if they had no match and no conversation hint.
    fn discredit_stalled(&mut self) {
        let discredited = self.situation.ledger.stalls.discredited();
        for priced in &mut self.engines {
            if discredited.contains(priced.engine) {
                priced.assumed = Cached::default();
                priced.in_flight.to = priced.in_flight.from;
                priced.hinted = None;
            }
        }
    }

    fn computing_engines(&self) -> impl Iterator<Item = &PricedEngine> + Clone {
        self.engines
            .iter()
            .filter(|priced| priced.role.computes_prompts())
    }

    fn find_popular_prefix(&mut self, computing: &EngineSet) {
        let Pending { request, offer, .. } = self.pending;
        let groups = offer.matches.groups();
        let indexed: Vec<_> = groups
            .map(|(cached, group)| (cached.all, group.intersection(computing).len()))
            .collect();
        let holders = |tokens: u32| {
            let in_index = indexed
                .iter()
                .filter(|(length, _)| *length >= tokens)
                .map(|(_, count)| count);
            let with_prompts_in_flight = self
                .computing_engines()
                .filter(|priced| priced.cached.all >= tokens);
            with_prompts_in_flight.count().max(in_index.sum())
        };
        let popularity = &self.situation.estimator.popularity;
        self.popular_tokens = popularity.tokens_to_copy(&request.prefix, computing.len(), holders);
    }

    fn longest_match(&self) -> u32 {
        let lengths = self.computing_engines().map(|priced| priced.cached.all);
        lengths.max().unwrap_or(0)
    }
}

impl Chooser<'_> {
    /// Returns the `count` cheapest routes, best first.
    fn best_routes(&self, count: usize) -> Vec<PricedRoute> {
        let positions = 0..self.engines.len();
        let decoders = positions
            .clone()
            .filter(|position| self.engines[*position].role == EngineRole::Decode);
        let mut decoders: Vec<_> = decoders
            .map(|position| self.second_half(position))
            .collect();
        decoders.sort_unstable_by(PricedRoute::compare);
        let mut routes: Vec<_> = positions
            .filter_map(|position| self.route_from(position, &decoders))
            .collect();
        // A sheddable request (one that may be dropped under load) should be refused only if it
        // would wait long everywhere. So if any route has a short wait, keep only such routes.
        let is_soon = |route: &PricedRoute| duration(route.cost.wait) <= SHEDDING_WAIT;
        if self.pending.request.precedence.is_sheddable && routes.iter().any(is_soon) {
            routes.retain(is_soon);
        }
        if self.situation.wait_rule == WaitRule::UntilSlotIsFree {
            self.drop_needless_waits(&mut routes);
        }
        if count < routes.len() {
            routes.select_nth_unstable_by(count - 1, PricedRoute::compare);
            routes.truncate(count);
        }
        routes.sort_unstable_by(PricedRoute::compare);
        routes
    }

    /// Drops the routes that must wait, unless their match is better than that of every route
    /// available now. A request that competes for a batch slot would lose the free slot to another
    /// request by waiting.
    fn drop_needless_waits(&self, routes: &mut Vec<PricedRoute>) {
        let work_on = |route: &PricedRoute| self.work_with_pull(&self.engines[route.first]);
        let open = routes.iter().filter(|route| !route.must_wait);
        if let Some(least_work) = open.map(work_on).reduce(f64::min) {
            routes.retain(|route| !route.must_wait || work_on(route) < least_work);
        }
    }

    /// Returns the route on which the engine at `position` computes the prompt, if any. `decoders`
    /// must be sorted by cost.
    fn route_from(&self, position: usize, decoders: &[PricedRoute]) -> Option<PricedRoute> {
        let Pending { request, offer, .. } = self.pending;
        let priced = &self.engines[position];
        match priced.role {
            EngineRole::Aggregate => Some(self.whole_route(position, &self.costs)),
            EngineRole::Decode => {
                let is_short = request.tokens.saturating_sub(priced.assumed.device) <= SPLIT_TOKENS;
                (is_short && !request.always_split)
                    .then(|| self.whole_route(position, &self.decode_costs))
            }
            EngineRole::Prefill => {
                let decoder = decoders.iter().find(|decoder| {
                    let engine = self.engines[decoder.first].engine;
                    offer.candidates.may_pair(priced.engine, engine)
                })?;
                let first_half = self.first_half(position, &self.costs);
                Some(PricedRoute {
                    second: Some(decoder.first),
                    cost: first_half.cost + decoder.cost,
                    must_wait: first_half.must_wait || decoder.must_wait,
                    ..first_half
                })
            }
            EngineRole::Encode => None,
        }
    }

    fn whole_route(&self, position: usize, costs: &CostModel<'_>) -> PricedRoute {
        let route = self.first_half(position, costs);
        PricedRoute {
            cost: route.cost + self.answer_cost(self.engines[position].engine, costs),
            ..route
        }
    }

    /// Prices the prefill at the engine at `position`.
    fn first_half(&self, position: usize, costs: &CostModel<'_>) -> PricedRoute {
        let Situation {
            estimator,
            queue,
            ahead,
            wait_rule,
            ..
        } = self.situation;
        let request = &self.pending.request;
        let priced = &self.engines[position];
        let engine = priced.engine;
        let real_work = estimator.speeds.seconds(
            engine,
            Work::for_prompt(request.tokens, priced.cached_after_pull()),
        );
        let must_wait = queue
            .backpressure(engine)
            .delays_prompt(wait_rule, real_work);
        let MatchesInFlight { from, to } = priced.in_flight;
        let job = PromptJob {
            shared_work: self.usual_work(from) - self.usual_work(to),
            usual_work: self.work_with_pull(priced),
            queued_ahead: if must_wait {
                ahead.at(engine).work
            } else {
                Work::default()
            },
            own_context: self.own_context(priced),
            added_live_tokens: self.added_live_tokens(engine),
        };
        PricedRoute {
            first: position,
            second: None,
            cost: costs.prompt_cost(engine, job) + costs.engine_cost(engine, request.adapter),
            must_wait,
            last_chosen: self.situation.ledger.engine(engine).last_chosen,
        }
    }

    /// Prices the KV transfer to a decode engine and the decoding there. The decode engine is the
    /// returned route's `first`.
    fn second_half(&self, position: usize) -> PricedRoute {
        let Situation {
            ledger,
            estimator,
            queue,
            wait_rule,
            ..
        } = self.situation;
        let request = &self.pending.request;
        let PricedEngine {
            engine, assumed, ..
        } = self.engines[position];
        let moved = TRANSFER_SHARE * f64::from(request.tokens.saturating_sub(assumed.device));
        let transfer = estimator
            .speeds
            .usual_seconds(Work::from_tokens(f64::from(SPLIT_TOKENS) + moved));
        let costs = &self.decode_costs;
        PricedRoute {
            first: position,
            second: None,
            cost: Cost::fixed(transfer)
                + self.answer_cost(engine, costs)
                + costs.engine_cost(engine, request.adapter),
            must_wait: queue.backpressure(engine).delays_answer(wait_rule),
            last_chosen: ledger.engine(engine).last_chosen,
        }
    }

    fn answer_cost(&self, engine: EngineId, costs: &CostModel<'_>) -> Cost {
        let Situation {
            estimator,
            queue,
            ahead,
            wait_rule,
            ..
        } = self.situation;
        let request = &self.pending.request;
        let must_wait = queue.backpressure(engine).delays_answer(wait_rule);
        let planned = if must_wait {
            ahead.at(engine)
        } else {
            PlannedLoad::default()
        };
        let job = AnswerJob {
            prompt_tokens: request.tokens,
            prefix: &request.prefix,
            sequences: request.sequences.into(),
            answer_tokens: estimator.traffic.expected_answer_tokens(request),
            queued_ahead: Batch {
                sequences: planned.sequences as f64,
                tokens: planned.tokens as f64,
            },
        };
        costs.answer_cost(engine, job)
    }

    /// Returns the prefill time in seconds on a typical engine, given a match. The popular prefix
    /// counts as cached.
    fn usual_work(&self, cached: Cached) -> f64 {
        let cached = cached.map(|tokens| tokens.max(self.popular_tokens));
        let work = Work::for_prompt(self.pending.request.tokens, cached);
        self.situation.estimator.speeds.usual_seconds(work)
    }

    /// Returns the mean change of an engine's live tokens while this request is added to them.
    fn added_live_tokens(&self, engine: EngineId) -> f64 {
        let ledger = self.situation.ledger;
        let request = &self.pending.request;
        let counted = match ledger.own_live_tokens(request) {
            Some((holder, tokens)) if holder == engine => tokens,
            _ => 0.0,
        };
        ledger.live.running_tokens(request.tokens) / 2.0 - counted
    }

    /// Returns how many tokens this request's conversation contributes to the engine's *context*:
    /// the total tokens of the conversations in its cache. The cost excludes them when it measures
    /// how full the cache is.
    fn own_context(&self, priced: &PricedEngine) -> Option<f64> {
        let request = &self.pending.request;
        match (request.conversation, self.last_turn) {
            (_, Some(turn)) if turn.engine == priced.engine => {
                Some(self.situation.ledger.turn_context(turn))
            }
            (Some(_), _) => Some(0.0),
            // Without a conversation key or an index lookup, ignore how full the caches are. That
            // estimate differs between schedulers that share no state, and such schedulers must
            // still choose the same engine.
            (None, _) if request.known_tokens == 0 => None,
            (None, _) => Some(priced.cached.all.into()),
        }
    }
}

impl Chooser<'_> {
    /// Builds the `Choice` for a route, without fallbacks.
    fn describe(&self, route: PricedRoute) -> Choice {
        let request = &self.pending.request;
        let chosen = &self.engines[route.first];
        let pull = self.planned_pull(chosen).map(|pull| Pull {
            source: self.target(pull.source, Cached::default().with_host(pull.prefix_tokens)),
            tokens: pull.tokens,
        });
        let positions = match route.second {
            Some(second) => Plan::pair(route.first, second),
            None => Plan::serve(route.first),
        };
        let targets = positions.map(|position| {
            let priced = &self.engines[position];
            self.target(priced.engine, priced.cached)
        });
        let assignment = Assignment {
            plan: targets.with_pull(pull),
            fallbacks: Vec::new(),
            best_match: self.best_match(),
            reason: pull.map_or_else(|| self.reason(chosen), |_| Reason::Pull),
            waited: self.pending.waited(self.situation.now),
        };
        let cached = assignment.placement().cached_after_pull();
        let load = PlannedLoad {
            requests: 1,
            sequences: request.sequences.into(),
            tokens: request.tokens.saturating_sub(cached.all).into(),
            work: Work::for_prompt(request.tokens, cached),
        };
        let lengths = self
            .computing_engines()
            .map(|priced| priced.cached_after_pull().all);
        Choice {
            assignment,
            must_wait: route.must_wait,
            expected_wait: duration(route.cost.wait),
            destination: Destination {
                engine: chosen.engine,
                load,
            },
            longest_match: lengths.max().unwrap_or(0),
        }
    }

    /// Returns the next best engines after `best`, which is the first of `routes`.
    fn into_fallbacks(mut self, best: PricedRoute, mut routes: Vec<PricedRoute>) -> Vec<EngineId> {
        let count = self.pending.request.fallbacks;
        if count == 0 || best.second.is_some() {
            return Vec::new();
        }
        // Fallbacks never pull, so rank the routes again without pulls.
        if self.engines.iter().any(|priced| priced.pull.is_some()) {
            self.engines
                .iter_mut()
                .for_each(|priced| priced.pull = None);
            routes = self.best_routes(count.saturating_add(1));
        }
        routes.retain(|route| route.first != best.first && route.second.is_none());
        let engines = routes.iter().map(|route| self.engines[route.first].engine);
        engines.take(count).collect()
    }

    fn target(&self, engine: EngineId, cached: Cached) -> Target {
        let Situation {
            ledger, estimator, ..
        } = self.situation;
        Target {
            engine,
            cached,
            backlog_tokens: estimator.backlog_tokens(ledger.engine(engine)),
        }
    }

    /// Returns the longest match of any candidate, shortlisted or not.
    fn best_match(&self) -> u32 {
        let Pending { request, offer, .. } = self.pending;
        let allowed = offer.candidates.engines().difference(&offer.excluded);
        let groups = offer
            .matches
            .groups()
            .filter(|(_, engines)| engines.intersects(&allowed));
        let indexed = groups.map(|(cached, _)| cached.all.min(request.tokens));
        let priced = self.engines.iter().map(|priced| priced.cached.all);
        indexed.chain(priced).max().unwrap_or(0)
    }

    fn reason(&self, chosen: &PricedEngine) -> Reason {
        let request = &self.pending.request;
        let work_at =
            |priced: &PricedEngine| Work::for_prompt(request.tokens, priced.cached).tokens;
        match request.policy {
            Policy::Random => Reason::Random,
            Policy::RoundRobin => Reason::RoundRobin,
            Policy::LengthBuckets => Reason::LengthBucket,
            Policy::Cost
                if self
                    .computing_engines()
                    .any(|other| work_at(other) < work_at(chosen)) =>
            {
                Reason::BestMatchBusy
            }
            Policy::Cost => match chosen.hinted {
                Some(reason) => reason,
                None if chosen.cached.all > 0 => Reason::BestMatch,
                None => Reason::LeastLoaded,
            },
        }
    }
}
