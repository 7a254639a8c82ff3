//! The default policies of other routers, by their published formulas. A replica knows only its own requests.

use crate::index::EVENT_LAG_S;
use crate::router::{Router, Timer, World};
use crate::setup::{Peer, Setup};
use crate::trace::Request;
use kvindex_demo::model::{BlockCache, EngineEvent, Metrics};

const SCRAPE_INTERVAL_S: f64 = 0.05;
/// SGLang's tree of sent prompts is far larger than a cache.
const SGLANG_TREE_CACHES: usize = 16;
/// llm-d leaves a good match when its backlog is 18 s longer, at 15,928 tokens a second.
const STICKY_TOKENS: f64 = 18.0 * 15_928.0;

pub(crate) struct PeerRouter<'a> {
    peer: Peer,
    setup: Setup,
    requests: &'a [Request],
    /// By replica and engine.
    records: Vec<Vec<EngineRecord<'a>>>,
    metrics: Vec<Metrics>,
    scrapes: Timer,
    random: fastrand::Rng,
    routed: Vec<(usize, usize)>,
}

/// What one replica has sent to one engine.
struct EngineRecord<'a> {
    flights: Vec<Flight<'a>>,
    tree: BlockCache,
    sent: usize,
}

struct Flight<'a> {
    request: &'a Request,
    new_tokens: f64,
    own_tokens: f64,
    first_token_at: f64,
    is_finished: bool,
}

/// The inputs of the formulas, for one request at one engine.
struct Signals {
    /// Cached share of the prompt, and its other tokens.
    hit: f64,
    new_tokens: f64,
    /// Its tokens that no unfinished request shares.
    own_tokens: f64,
    /// Sum of `new_tokens` of the requests without a first token.
    backlog: f64,
    /// Sum of `own_tokens` of the unfinished requests.
    active_tokens: f64,
    requests: f64,
    sent: f64,
    waiting: f64,
    usage: f64,
}

impl<'a> PeerRouter<'a> {
    pub(crate) fn new(peer: Peer, setup: Setup, requests: &'a [Request]) -> Self {
        let record = |_| EngineRecord {
            flights: Vec::new(),
            tree: BlockCache::new(SGLANG_TREE_CACHES * setup.cache_blocks),
            sent: 0,
        };
        Self {
            peer,
            setup,
            requests,
            records: (0..setup.replicas)
                .map(|_| (0..setup.engines).map(record).collect())
                .collect(),
            metrics: vec![Metrics::default(); setup.engines],
            scrapes: Timer::new(SCRAPE_INTERVAL_S),
            random: fastrand::Rng::with_seed(!setup.seed),
            routed: Vec::new(),
        }
    }

    fn signals(&self, world: &World, replica: usize, engine: usize, request: &Request) -> Signals {
        let record = &self.records[replica][engine];
        let metrics = self.metrics[engine];
        let unfinished = || record.flights.iter().filter(|flight| !flight.is_finished);
        let common = |flight: &Flight<'_>| request.common_blocks(flight.request);
        let indexed = world.index.prefix(engine, &request.blocks);
        let cached = match self.peer {
            Peer::Sglang => record.tree.prefix(&request.blocks),
            Peer::RoundRobin | Peer::Dynamo | Peer::Hermes => indexed,
            Peer::Llmd | Peer::LlmdSticky | Peer::Lmetric => {
                let unindexed = record
                    .flights
                    .iter()
                    .filter(|it| it.first_token_at + EVENT_LAG_S > world.now);
                unindexed.map(common).fold(indexed, usize::max)
            }
        };
        let beyond = |blocks| (request.tokens - request.saved_by(blocks)) as f64;
        Signals {
            hit: 1.0 - beyond(cached) / request.tokens as f64,
            new_tokens: beyond(cached),
            own_tokens: beyond(unfinished().map(common).max().unwrap_or(0)),
            backlog: unfinished()
                .filter(|it| it.first_token_at > world.now)
                .map(|it| it.new_tokens)
                .sum(),
            active_tokens: unfinished().map(|flight| flight.own_tokens).sum(),
            requests: unfinished().count() as f64,
            sent: record.sent as f64,
            waiting: metrics.waiting as f64,
            usage: metrics.usage,
        }
    }

    /// Returns the cost of `own`, which is one of `all`. The lowest wins.
    fn cost(&self, own: &Signals, all: &[Signals]) -> f64 {
        let max = |of: fn(&Signals) -> f64| all.iter().map(of).fold(0.0, f64::max);
        let min = |of: fn(&Signals) -> f64| all.iter().map(of).fold(f64::INFINITY, f64::min);
        let prefill = own.backlog + own.new_tokens;
        match self.peer {
            Peer::RoundRobin => own.sent,
            Peer::Dynamo if self.setup.decodes => prefill + own.active_tokens + own.own_tokens,
            Peer::Dynamo => prefill,
            Peer::Llmd => {
                let least = min(|it| it.waiting);
                let most = max(|it| it.waiting);
                2.0 * (own.waiting - least) / (most - least).max(1.0) + 2.0 * own.usage
                    - 3.0 * own.hit
            }
            Peer::LlmdSticky => {
                let best_sticky = min(|it| {
                    if it.hit >= 0.8 {
                        it.backlog
                    } else {
                        f64::INFINITY
                    }
                });
                let is_excluded =
                    own.hit < 0.8 && best_sticky <= min(|it| it.backlog) + STICKY_TOKENS;
                if is_excluded { f64::INFINITY } else { prefill }
            }
            Peer::Sglang => {
                let least = min(|it| it.requests);
                let most = max(|it| it.requests);
                let best_hit = max(|it| it.hit);
                let is_balanced = most - least <= 64.0 || most <= 1.5 * least;
                if is_balanced && best_hit > 0.3 && own.hit < best_hit {
                    f64::INFINITY
                } else {
                    own.requests
                }
            }
            Peer::Hermes => {
                let queue = own.waiting / max(|it| it.waiting).max(1.0);
                (1.0 - own.hit)
                    + own.usage
                    + queue
                    + own.active_tokens / max(|it| it.active_tokens).max(1.0)
            }
            Peer::Lmetric => prefill * (own.requests + 1.0),
        }
    }
}

impl Router for PeerRouter<'_> {
    fn arrive(&mut self, world: &World, replica: usize, number: usize) {
        let request = &self.requests[number];
        let all = Vec::from_iter(
            (0..self.setup.engines).map(|engine| self.signals(world, replica, engine, request)),
        );
        let mut costs = Vec::from_iter(all.iter().map(|own| self.cost(own, &all)).enumerate());
        if self.peer != Peer::RoundRobin {
            self.random.shuffle(&mut costs);
        }
        let (engine, _) = costs
            .into_iter()
            .min_by(|one, other| one.1.total_cmp(&other.1))
            .unwrap_or_default();
        let record = &mut self.records[replica][engine];
        let Signals {
            new_tokens,
            own_tokens,
            ..
        } = &all[engine];
        record
            .flights
            .retain(|it| !it.is_finished || it.first_token_at + EVENT_LAG_S > world.now);
        record.flights.push(Flight {
            request,
            new_tokens: *new_tokens,
            own_tokens: *own_tokens,
            first_token_at: f64::INFINITY,
            is_finished: false,
        });
        record.sent += 1;
        if self.peer == Peer::Sglang {
            record.tree.touch(&request.blocks);
        }
        self.routed.push((number, engine));
    }

    fn respond(&mut self, now: f64, replica: usize, engine: usize, event: &EngineEvent) {
        for flight in &mut self.records[replica][engine].flights {
            match *event {
                EngineEvent::FirstToken { request, .. } if request == flight.request.number => {
                    flight.first_token_at = now;
                }
                EngineEvent::Finished(request) if request == flight.request.number => {
                    flight.is_finished = true;
                }
                _ => {}
            }
        }
    }

    fn advance(&mut self, world: &World) {
        if self.scrapes.has_fired(world.now) {
            self.metrics.clear();
            self.metrics
                .extend(world.engines.iter().map(|engine| engine.metrics()));
        }
    }

    fn take_routed(&mut self) -> Vec<(usize, usize)> {
        std::mem::take(&mut self.routed)
    }
}
