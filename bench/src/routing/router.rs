//! Selects an engine for each request under the compared policies. The picker uses its own cost function. The other
//! prefix-aware policies share one, and differ in their information about the caches.

use std::collections::{HashMap, VecDeque};

use clap::ValueEnum;
use kvindex_gateway::choose::{Candidate, OtherLoad, choose, next_mean_tokens};
use kvindex_recording::splitmix64;

use super::engine::{Engine, EngineEvent};
use super::guess::EstimatedCache;
use super::index_feed::IndexFeed;
use super::trace::Request;

/// Routing policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, ValueEnum)]
pub(crate) enum Policy {
    /// Engines in turn.
    RoundRobin,
    /// First request of a session by load, later ones to the same engine.
    Session,
    /// By cost, with an LRU list of sent blocks per engine that is as long as the engine's cache.
    Guess,
    /// Like `Guess`, with lists of a fixed length.
    GuessDefault,
    /// By cost, with the matches of a kvindex index.
    Kvindex,
    /// Like `Kvindex`; also counts the router's own requests until their blocks have been announced.
    KvindexSpeculative,
    /// The matches of `KvindexSpeculative`, with the choice of `kvindex picker` and the engines' load once a second.
    Picker,
}

impl Policy {
    /// Returns the name in tables.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::RoundRobin => "round-robin",
            Self::Session => "session affinity",
            Self::Guess => "approximate prefix, sized",
            Self::GuessDefault => "approximate prefix, default",
            Self::Kvindex => "kvindex",
            Self::KvindexSpeculative => "kvindex, own requests counted",
            Self::Picker => "kvindex picker",
        }
    }

    fn counts_own_requests(self) -> bool {
        matches!(self, Self::KvindexSpeculative | Self::Picker)
    }
}

/// Settings of a router.
#[derive(Debug, Clone, Copy)]
pub(super) struct Setup {
    pub(super) policy: Policy,
    pub(super) engines: usize,
    /// Cache size of an engine in blocks.
    pub(super) cache_blocks: usize,
    /// Length of a list of [`Policy::GuessDefault`] in blocks.
    pub(super) guess_blocks: usize,
    pub(super) guess_ttl_s: f64,
    /// Delay in seconds until an engine's event is applied to the index.
    pub(super) delay_s: f64,
    /// Weight of a cached prompt token relative to a token that waits to be computed.
    pub(super) overlap_weight: f64,
    /// Cost of a token held by a running request, in tokens to prefill.
    pub(super) held_weight: f64,
    /// Number of routers; each gets a part of the requests.
    pub(super) routers: usize,
    pub(super) seed: u64,
}

/// The selected engine, and the expected match.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Choice {
    pub(super) engine: usize,
    /// Prompt tokens expected to be cached there.
    pub(super) believed: u64,
}

/// Local state of one router.
struct Replica {
    loads: Vec<EngineLoad>,
    /// One entry per engine; empty unless the policy uses it.
    guesses: Vec<EstimatedCache>,
    turn: usize,
    mean_tokens: u64,
}

/// A router's knowledge about an engine's load, from its own requests only.
#[derive(Debug, Default, Clone)]
struct EngineLoad {
    /// Prompt tokens left to compute for requests without a first token, as expected when they were sent.
    pending: u64,
    /// Tokens of unfinished requests.
    held: u64,
    /// Unfinished requests.
    running: u64,
    other: OtherLoad,
    /// Number of the last request sent.
    last_chosen: Option<usize>,
    /// Requests that have no first token or whose blocks may not have been announced yet, with the time until which
    /// they count.
    own: VecDeque<(usize, f64)>,
}

struct Sent {
    replica: usize,
    engine: usize,
    pending: u64,
    held: u64,
}

/// All routers of a fleet.
pub(super) struct Router<'a> {
    setup: Setup,
    requests: &'a [Request],
    sessions: &'a [u64],
    replicas: Vec<Replica>,
    /// The index that all routers query, if the policy uses one.
    index: Option<Box<IndexFeed>>,
    /// Engine of each session. Shared by all routers, as if stored in a cookie.
    homes: HashMap<u64, usize>,
    sent: HashMap<usize, Sent>,
    matched: Vec<usize>,
    random: u64,
}

impl<'a> Router<'a> {
    pub(super) fn new(setup: Setup, requests: &'a [Request], sessions: &'a [u64]) -> anyhow::Result<Self> {
        let guesses =
            |blocks| (0..setup.engines).map(|_| EstimatedCache::new(blocks, setup.guess_ttl_s)).collect();
        let replica = || Replica {
            loads: vec![EngineLoad::default(); setup.engines],
            guesses: match setup.policy {
                Policy::Guess => guesses(setup.cache_blocks),
                Policy::GuessDefault => guesses(setup.guess_blocks),
                _ => Vec::new(),
            },
            turn: 0,
            mean_tokens: 0,
        };
        let index = match setup.policy {
            Policy::Kvindex | Policy::KvindexSpeculative | Policy::Picker => {
                Some(Box::new(IndexFeed::new(setup.engines, setup.delay_s)?))
            }
            _ => None,
        };
        Ok(Self {
            setup,
            requests,
            sessions,
            replicas: (0..setup.routers).map(|_| replica()).collect(),
            index,
            homes: HashMap::new(),
            sent: HashMap::new(),
            matched: vec![0; setup.engines],
            random: setup.seed,
        })
    }

    /// Selects an engine and counts the request there.
    pub(super) fn choose(&mut self, now: f64, request: &Request) -> anyhow::Result<Choice> {
        let replica =
            (splitmix64(self.setup.seed ^ request.number as u64) % self.setup.routers as u64) as usize;
        self.estimate_matches(now, request, replica)?;
        let engine = match self.setup.policy {
            Policy::RoundRobin => self.round_robin(replica),
            Policy::Session => {
                let session = self.sessions.get(request.number).copied().unwrap_or_default();
                match self.homes.get(&session) {
                    Some(home) => *home,
                    None => {
                        let home = self.cheapest(request, replica);
                        self.homes.insert(session, home);
                        home
                    }
                }
            }
            Policy::Picker => self.pick(request, replica),
            _ => self.cheapest(request, replica),
        };
        let believed = request.saved_by(self.matched.get(engine).copied().unwrap_or(0));
        self.count(now, request, replica, Choice { engine, believed });
        Ok(Choice { engine, believed })
    }

    /// Updates the state after an engine's event.
    pub(super) fn handle_event(&mut self, now: f64, engine: usize, happening: &EngineEvent) {
        match happening {
            EngineEvent::FirstToken { request, .. } => {
                let Some(sent) = self.sent.get_mut(request) else { return };
                let pending = std::mem::take(&mut sent.pending);
                let load = self.replicas.get_mut(sent.replica).and_then(|own| own.loads.get_mut(engine));
                let Some(load) = load else { return };
                load.pending -= pending;
                if let Some((_, until)) = load.own.iter_mut().find(|(number, _)| number == request) {
                    *until = now + self.setup.delay_s;
                }
            }
            EngineEvent::Finished { request } => {
                let Some(sent) = self.sent.remove(request) else { return };
                let load = self.replicas.get_mut(sent.replica).and_then(|own| own.loads.get_mut(sent.engine));
                if let Some(load) = load {
                    load.held -= sent.held;
                    load.running -= 1;
                }
            }
            EngineEvent::Stored { .. } | EngineEvent::Removed { .. } => {
                self.index.iter_mut().for_each(|index| index.publish(now, engine, happening));
            }
        }
    }

    /// Returns the stored and removed blocks that reached the index.
    pub(super) fn applied(&self) -> u64 {
        self.index.as_ref().map_or(0, |index| index.applied)
    }

    /// Writes the expected match of each engine into `matched`.
    fn estimate_matches(&mut self, now: f64, request: &Request, replica: usize) -> anyhow::Result<()> {
        if let Some(index) = &mut self.index {
            index.matched(now, &request.blocks, &mut self.matched)?;
        }
        let Some(replica) = self.replicas.get_mut(replica) else { return Ok(()) };
        for (place, guess) in self.matched.iter_mut().zip(&mut replica.guesses) {
            *place = guess.prefix(&request.blocks, now);
        }
        if self.setup.policy.counts_own_requests() {
            for (place, load) in self.matched.iter_mut().zip(&mut replica.loads) {
                load.own.retain(|(_, until)| *until > now);
                let shared = |number: &usize| {
                    let own = self.requests.get(*number).map_or(&[][..], |own| &own.blocks);
                    own.iter().zip(&request.blocks).take_while(|(own, asked)| own == asked).count()
                };
                let most = load.own.iter().map(|(number, _)| shared(number)).max().unwrap_or(0);
                *place = most.max(*place);
            }
        }
        Ok(())
    }

    /// Lets all routers read the engines' metrics.
    pub(super) fn scrape(&mut self, engines: &[Engine<'_>]) {
        for replica in &mut self.replicas {
            for (load, engine) in replica.loads.iter_mut().zip(engines) {
                let (waiting, running) = engine.request_counts();
                load.other = OtherLoad::new(waiting, running, load.running, replica.mean_tokens);
            }
        }
    }

    fn pick(&self, request: &Request, replica: usize) -> usize {
        let loads = &self.replicas[replica].loads;
        let mut engines: Vec<usize> = (0..loads.len()).collect();
        engines.sort_by_key(|engine| loads[*engine].last_chosen);
        let candidate = |engine: &usize| {
            let EngineLoad { pending, running, other, .. } = loads[*engine];
            Candidate {
                cached: request.saved_by(self.matched[*engine]),
                queued: pending + other.queued,
                running: running + other.running,
                ..Candidate::default()
            }
        };
        choose(request.tokens, &Vec::from_iter(engines.iter().map(candidate)))
            .map_or(0, |choice| engines[choice.prefill])
    }

    fn round_robin(&mut self, replica: usize) -> usize {
        let Some(replica) = self.replicas.get_mut(replica) else { return 0 };
        replica.turn += 1;
        (replica.turn - 1) % self.setup.engines
    }

    /// Returns the engine with the lowest cost. Ties are broken at random.
    fn cheapest(&mut self, request: &Request, replica: usize) -> usize {
        let Some(replica) = self.replicas.get(replica) else { return 0 };
        let mut best = (f64::INFINITY, 0usize, 0u64);
        for (engine, (load, matched)) in replica.loads.iter().zip(&self.matched).enumerate() {
            let saved = request.saved_by(*matched) as f64;
            let cost = load.pending as f64 + self.setup.held_weight * load.held as f64
                - self.setup.overlap_weight * saved;
            if cost < best.0 {
                best = (cost, engine, 1);
            } else if cost == best.0 {
                best.2 += 1;
                self.random = splitmix64(self.random);
                if self.random.is_multiple_of(best.2) {
                    best.1 = engine;
                }
            }
        }
        best.1
    }

    fn count(&mut self, now: f64, request: &Request, number: usize, choice: Choice) {
        let Choice { engine, believed } = choice;
        let Some(replica) = self.replicas.get_mut(number) else { return };
        if let Some(guess) = replica.guesses.get_mut(engine) {
            guess.sent(&request.blocks, now);
        }
        let (pending, held) = (request.tokens - believed, request.tokens + request.output);
        replica.mean_tokens = next_mean_tokens(replica.mean_tokens, pending);
        if let Some(load) = replica.loads.get_mut(engine) {
            load.pending += pending;
            load.held += held;
            load.running += 1;
            load.last_chosen = Some(request.number);
            if self.setup.policy.counts_own_requests() {
                load.own.push_back((request.number, f64::INFINITY));
            }
        }
        self.sent.insert(request.number, Sent { replica: number, engine, pending, held });
    }
}
