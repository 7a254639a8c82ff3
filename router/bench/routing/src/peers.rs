//! The policies of other routers, by their published formulas. A replica knows only its own
//! requests. It sees their first tokens even if the client does not stream.

use kvindex_emulator::model::{BlockCache, Metrics, Stages, saved_tokens};
use kvindex_scheduler::Plan;

use crate::client::Lookup;
use crate::index::EVENT_LAG_S;
use crate::router::{Progress, Response, Routed, Router, Timer, World};
use crate::scenario::{Member, Publishers, Scenario};
use crate::setup::Peer;
use crate::trace::Request;

const SCRAPE_INTERVAL_S: f64 = 0.05;
/// SGLang's tree of sent prompts is far larger than a cache.
const SGLANG_TREE_CACHES: usize = 16;
/// llm-d leaves a good match when its backlog is 18 s longer, at 15,928 tokens a second.
const STICKY_TOKENS: f64 = 18.0 * 15_928.0;
/// Tuned Dynamo counts a cached token as this many, and weights the prefill by this factor.
const TUNED_OVERLAP_CREDIT: f64 = 1.5;
const TUNED_PREFILL_SCALE: f64 = 4.0;

/// The settings of SGLang's `cache_aware` formula, which SMG and Dynamo's two-tier policy also use.
#[derive(Clone, Copy)]
struct Thresholds {
    /// A request follows the best match if that has more than this share of its prompt.
    hit: f64,
    /// It ignores matches if the busiest engine exceeds the idlest by this many requests, and by
    /// this factor.
    requests_apart: f64,
    requests_factor: f64,
}

impl Thresholds {
    const SGLANG: Self = Self {
        hit: 0.3,
        requests_apart: 64.0,
        requests_factor: 1.5,
    };
    const SMG_TUNED: Self = Self {
        hit: 0.7,
        ..Self::SGLANG
    };
    const DYNAMO: Self = Self {
        hit: 0.5,
        requests_apart: 32.0,
        requests_factor: 1.1,
    };
}

pub(crate) struct PeerRouter<'a> {
    peer: Peer,
    scenario: &'a Scenario<'a>,
    /// By replica and engine.
    records: Vec<Vec<EngineRecord<'a>>>,
    /// The number of requests so far, by replica.
    sent: Vec<usize>,
    metrics: Vec<Metrics>,
    scrapes: Timer,
    random: fastrand::Rng,
    routed: Vec<Routed>,
}

/// What one replica has sent to one engine.
struct EngineRecord<'a> {
    unfinished: Vec<Flight<'a>>,
    /// The prompts that the index may not show yet, each with the time at which it does.
    unindexed: Vec<(&'a Request, f64)>,
    /// As in [`Signals`].
    backlog: f64,
    active_tokens: f64,
    /// The prompts that it has sent, if the peer uses these in place of events.
    tree: BlockCache,
}

struct Flight<'a> {
    request: &'a Request,
    new_tokens: f64,
    own_tokens: f64,
}

/// The inputs of the formulas, for one request at one engine.
struct Signals {
    /// Cached share of the prompt, and its other tokens.
    hit: f64,
    new_tokens: f64,
    cached_tokens: f64,
    /// Its tokens that no unfinished request shares.
    own_tokens: f64,
    /// Sum of `new_tokens` of the requests without a first token.
    backlog: f64,
    /// Sum of `own_tokens` of the unfinished requests.
    active_tokens: f64,
    requests: f64,
    waiting: f64,
    usage: f64,
}

impl<'a> PeerRouter<'a> {
    pub(crate) fn new(peer: Peer, scenario: &'a Scenario<'a>) -> Self {
        // llm-d sizes its table of sent blocks by the engine's cache. Dynamo's expires after a
        // time, but gets the same.
        let tree_caches = if peer == Peer::Sglang {
            SGLANG_TREE_CACHES
        } else {
            1
        };
        let record = |member: &Member| EngineRecord {
            unfinished: Vec::new(),
            unindexed: Vec::new(),
            backlog: 0.0,
            active_tokens: 0.0,
            tree: BlockCache::new(tree_caches * member.spec.cache_blocks),
        };
        Self {
            peer,
            scenario,
            records: (0..scenario.replicas)
                .map(|_| scenario.fleet.iter().map(record).collect())
                .collect(),
            sent: vec![0; scenario.replicas],
            metrics: vec![Metrics::default(); scenario.fleet.len()],
            scrapes: Timer::new(SCRAPE_INTERVAL_S),
            random: fastrand::Rng::with_seed(!scenario.seed),
            routed: Vec::new(),
        }
    }

    /// Returns true if the peer matches prompts with those that it has sent. llm-d, Dynamo and SMG
    /// have such a mode, for fleets in which not all engines publish events.
    fn uses_own_tree(&self) -> bool {
        match self.peer {
            Peer::Sglang => true,
            Peer::Llmd
            | Peer::LlmdSticky
            | Peer::Dynamo
            | Peer::DynamoTuned
            | Peer::DynamoTwoTier
            | Peer::SmgTuned => self.scenario.conditions.publishers != Publishers::All,
            Peer::RoundRobin | Peer::LeastRequests | Peer::Smg | Peer::Hermes | Peer::Lmetric => {
                false
            }
        }
    }

    /// Returns the leading blocks of a prompt that the peer expects at an engine.
    fn cached_blocks(
        &self,
        world: &World,
        replica: usize,
        engine: usize,
        request: &Request,
    ) -> usize {
        let record = &self.records[replica][engine];
        // It compares text, so it needs no lookup.
        if self.uses_own_tree() {
            return record.tree.prefix(&request.blocks);
        }
        match self.peer {
            Peer::RoundRobin | Peer::LeastRequests | Peer::Sglang => 0,
            _ if request.client.lookup == Lookup::Missing => 0,
            Peer::Dynamo | Peer::DynamoTuned | Peer::DynamoTwoTier | Peer::Hermes => {
                world.index.prefix(engine, &request.blocks)
            }
            Peer::Llmd | Peer::LlmdSticky | Peer::Lmetric | Peer::Smg | Peer::SmgTuned => {
                let indexed = world.index.prefix(engine, &request.blocks);
                let unindexed = record
                    .unindexed
                    .iter()
                    .filter(|(_, indexed_at)| *indexed_at > world.now);
                unindexed.fold(indexed, |known, (other, _)| {
                    request.common_blocks(other, known)
                })
            }
        }
    }

    /// Returns the leading blocks of a prompt that unfinished requests share, if the peer's formula
    /// needs them.
    fn shared_blocks(&self, record: &EngineRecord<'_>, request: &Request) -> usize {
        if !matches!(self.peer, Peer::Dynamo | Peer::DynamoTuned | Peer::Hermes)
            || request.client.lookup == Lookup::Missing
        {
            return 0;
        }
        let flights = record.unfinished.iter();
        flights.fold(0, |known, flight| {
            request.common_blocks(flight.request, known)
        })
    }

    fn signals(&self, world: &World, replica: usize, engine: usize, request: &Request) -> Signals {
        let record = &self.records[replica][engine];
        let metrics = self.metrics[engine];
        let block_tokens = self.scenario.block_tokens();
        let beyond =
            |blocks| (request.tokens - saved_tokens(request.tokens, blocks, block_tokens)) as f64;
        let new_tokens = beyond(self.cached_blocks(world, replica, engine, request));
        Signals {
            hit: 1.0 - new_tokens / request.tokens as f64,
            new_tokens,
            cached_tokens: request.tokens as f64 - new_tokens,
            own_tokens: beyond(self.shared_blocks(record, request)),
            backlog: record.backlog,
            active_tokens: record.active_tokens,
            requests: record.unfinished.len() as f64,
            waiting: metrics.waiting as f64,
            usage: metrics.usage,
        }
    }

    /// Returns the cost of each engine. The lowest wins.
    fn costs(&self, all: &[Signals]) -> Vec<f64> {
        let max = |of: fn(&Signals) -> f64| all.iter().map(of).fold(0.0, f64::max);
        let min = |of: fn(&Signals) -> f64| all.iter().map(of).fold(f64::INFINITY, f64::min);
        let each = |cost: &dyn Fn(&Signals) -> f64| all.iter().map(cost).collect();
        let prefill = |own: &Signals| own.backlog + own.new_tokens;
        let decode = |own: &Signals| match self.scenario.stages() {
            Stages::Prefill => 0.0,
            Stages::PrefillAndDecode => own.active_tokens + own.own_tokens,
        };
        let by_thresholds = |thresholds: Thresholds| {
            let least = min(|engine| engine.requests);
            let most = max(|engine| engine.requests);
            let best_hit = max(|engine| engine.hit);
            let is_balanced = most - least <= thresholds.requests_apart
                || most <= thresholds.requests_factor * least;
            let follows_match = is_balanced && best_hit > thresholds.hit;
            each(&|own| {
                if follows_match && own.hit < best_hit {
                    f64::INFINITY
                } else {
                    own.requests
                }
            })
        };
        match self.peer {
            Peer::RoundRobin | Peer::LeastRequests => each(&|own| own.requests),
            Peer::Dynamo => each(&|own| prefill(own) + decode(own)),
            Peer::DynamoTuned => each(&|own| {
                let further_credit = (TUNED_OVERLAP_CREDIT - 1.0) * own.cached_tokens;
                TUNED_PREFILL_SCALE * (prefill(own) - further_credit) + decode(own)
            }),
            Peer::DynamoTwoTier => by_thresholds(Thresholds::DYNAMO),
            Peer::Llmd => {
                let least = min(|engine| engine.waiting);
                let range = (max(|engine| engine.waiting) - least).max(1.0);
                each(&|own| 2.0 * (own.waiting - least) / range + 2.0 * own.usage - 3.0 * own.hit)
            }
            Peer::LlmdSticky => {
                let best_sticky = min(|engine| {
                    if engine.hit >= 0.8 {
                        engine.backlog
                    } else {
                        f64::INFINITY
                    }
                });
                let sticks = best_sticky <= min(|engine| engine.backlog) + STICKY_TOKENS;
                each(&|own| {
                    if sticks && own.hit < 0.8 {
                        f64::INFINITY
                    } else {
                        prefill(own)
                    }
                })
            }
            Peer::Sglang | Peer::Smg => by_thresholds(Thresholds::SGLANG),
            Peer::SmgTuned => by_thresholds(Thresholds::SMG_TUNED),
            Peer::Hermes => {
                let most_waiting = max(|engine| engine.waiting).max(1.0);
                let most_active = max(|engine| engine.active_tokens).max(1.0);
                each(&|own| {
                    (1.0 - own.hit)
                        + own.usage
                        + own.waiting / most_waiting
                        + own.active_tokens / most_active
                })
            }
            Peer::Lmetric => each(&|own| prefill(own) * (own.requests + 1.0)),
        }
    }

    fn choose(&mut self, replica: usize, all: &[Signals]) -> usize {
        if self.peer == Peer::RoundRobin {
            return self.sent[replica] % all.len();
        }
        let mut costs: Vec<_> = self.costs(all).into_iter().enumerate().collect();
        self.random.shuffle(&mut costs);
        let cheapest = costs
            .into_iter()
            .min_by(|one, other| one.1.total_cmp(&other.1));
        cheapest.map_or(0, |(engine, _)| engine)
    }
}

impl Router for PeerRouter<'_> {
    fn arrive(&mut self, world: &World, replica: usize, number: usize) {
        let request = &self.scenario.requests[number];
        let all: Vec<_> = (0..world.joined)
            .map(|engine| self.signals(world, replica, engine, request))
            .collect();
        let engine = self.choose(replica, &all);
        let Signals {
            new_tokens,
            own_tokens,
            ..
        } = all[engine];
        let uses_own_tree = self.uses_own_tree();
        let record = &mut self.records[replica][engine];
        record.unfinished.push(Flight {
            request,
            new_tokens,
            own_tokens,
        });
        record.backlog += new_tokens;
        record.active_tokens += own_tokens;
        record
            .unindexed
            .retain(|(_, indexed_at)| *indexed_at > world.now);
        if request.client.lookup == Lookup::Answered {
            record.unindexed.push((request, f64::INFINITY));
        }
        if uses_own_tree {
            record.tree.touch(&request.blocks);
        }
        self.sent[replica] += 1;
        self.routed.push(Routed {
            request: number,
            plan: Plan::serve(engine),
        });
    }

    fn respond(&mut self, now: f64, response: Response) {
        let record = &mut self.records[response.replica][response.engine];
        let is_meant = |request: &Request| request.number == response.request;
        let position = record
            .unfinished
            .iter()
            .position(|flight| is_meant(flight.request));
        let position = position.expect("a response follows its request");
        match response.progress {
            Progress::Prefilled => unreachable!("no peer plans a pair"),
            Progress::FirstToken => {
                record.backlog -= record.unfinished[position].new_tokens;
                if let Some((_, indexed_at)) = record
                    .unindexed
                    .iter_mut()
                    .find(|(request, _)| is_meant(request))
                {
                    *indexed_at = now + EVENT_LAG_S;
                }
            }
            Progress::End => {
                record.active_tokens -= record.unfinished.swap_remove(position).own_tokens;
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

    fn take_routed(&mut self) -> Vec<Routed> {
        std::mem::take(&mut self.routed)
    }
}
