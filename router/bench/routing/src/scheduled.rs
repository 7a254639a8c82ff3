//! Drives kvindex's scheduler with the intervals of a node. Reports of each replica arrive in
//! batches, as from a client.
//!
//! Engines join in the order of their numbers, so each has the same number in every scheduler.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use kvindex_emulator::model::{EngineModel, Metrics, Stages};
use kvindex_scheduler::internal::least_match_of_prefix;
use kvindex_scheduler::{
    self as scheduler, Cached, Candidate, Candidates, DEFAULT_QUEUE_TIMEOUT, Decision, Ending,
    EngineId, EngineRole, EngineScrape, EngineSet, FlowId, Hint, HostPrefixes, Matches, Offer,
    PeerTier, Precedence, Prefix, Reason, RequestId, Scheduler,
};

use crate::client::{Delivery, Lookup, Path};
use crate::connections::Connections;
use crate::prompt_memory::PromptMemory;
use crate::router::{Opening, Progress, Response, Routed, Router, Timer, World};
use crate::scenario::{EngineChange, FleetChange, Publishers, Scenario, Telemetry};
use crate::setup::Routing;
use crate::trace::Request;

/// Seconds between two ticks, two scrapes of metrics, and two reports of a stream's tokens.
const TICK_S: f64 = 0.05;
const SCRAPE_S: f64 = 1.0;
const OUTPUT_S: f64 = 1.0;
/// The prefills whose progress a node looks up in one tick.
const CHECKS_PER_TICK: usize = 256;
/// Seconds between two batches of reports of a replica.
const REPORT_PAUSE_S: f64 = 0.005;
/// Seconds of a `Schedule` call. `bench/node/README.md` has 0.4 to 0.6 ms at the node; the rest is
/// the round trip.
const SCHEDULE_S: f64 = 0.001;

pub(crate) struct ScheduledRouter<'a> {
    routing: Routing,
    scenario: &'a Scenario<'a>,
    /// One, or without a node one for each replica.
    schedulers: Vec<Scheduler>,
    /// The number of engines that have joined.
    joined: usize,
    /// Those that have not left, and the drained ones among them.
    present: EngineSet,
    drained: EngineSet,
    candidates: Arc<Candidates>,
    connections: Connections,
    replicas: Vec<Replica<'a>>,
    /// The requests on their way to a scheduler, by the bits of their arrival there.
    arriving: BTreeSet<(u64, usize)>,
    /// The requests whose progress is followed in the index, with their engines.
    prefills: VecDeque<(usize, usize)>,
    /// By request: the number of its blocks that the index is asked about.
    known_blocks: Vec<usize>,
    ticks: Timer,
    scrape_timer: Timer,
    output_timer: Timer,
    scrapes: Option<Scrapes>,
    /// The number of requests that have arrived and not ended.
    open: usize,
    routed: Vec<Routed>,
}

/// The metrics of all engines, on their way to the schedulers.
struct Scrapes {
    arrive_at: f64,
    metrics: Vec<Metrics>,
}

#[derive(Default)]
struct Replica<'a> {
    reports: Vec<Response>,
    /// When they arrive, or when the last batch did.
    reports_at: f64,
    /// Without a node: where each conversation was sent last.
    last_routes: HashMap<u64, Hint>,
    /// With a node: what it has rendered, and where it has sent it.
    memory: PromptMemory<'a>,
}

fn request_id(request: &Request) -> RequestId {
    RequestId(request.number as u64)
}

fn indexed_tokens(scenario: &Scenario<'_>, world: &World, engine: usize, blocks: &[u64]) -> u32 {
    world.index.prefix(engine, blocks) as u32 * scenario.block_tokens() as u32
}

impl<'a> ScheduledRouter<'a> {
    pub(crate) fn new(routing: Routing, scenario: &'a Scenario<'a>) -> Self {
        let schedulers = if routing == Routing::NoNode {
            scenario.replicas
        } else {
            1
        };
        Self {
            routing,
            scenario,
            schedulers: (0..schedulers).map(|_| Scheduler::default()).collect(),
            candidates: Arc::default(),
            joined: 0,
            present: EngineSet::default(),
            drained: EngineSet::default(),
            connections: Connections::default(),
            replicas: (0..scenario.replicas).map(|_| Replica::default()).collect(),
            arriving: BTreeSet::new(),
            prefills: VecDeque::new(),
            known_blocks: vec![0; scenario.requests.len()],
            ticks: Timer::new(TICK_S),
            scrape_timer: Timer::new(SCRAPE_S),
            output_timer: Timer::new(OUTPUT_S),
            scrapes: None,
            open: 0,
            routed: Vec::new(),
        }
    }

    fn is_matched(&self, request: &Request) -> bool {
        self.routing != Routing::NoNode && request.client.lookup == Lookup::Answered
    }

    /// Without any events, a node gets a prompt's hashes, but the index has no answer for them.
    fn is_indexed(&self) -> bool {
        self.scenario.conditions.publishers != Publishers::None
    }

    fn accepts_pulls(&self) -> bool {
        self.scenario.has_host_tiers()
            && matches!(
                self.routing,
                Routing::Scheduler | Routing::Admission | Routing::NoQueue
            )
    }

    fn scheduler_for(&mut self, request: &Request) -> &mut Scheduler {
        let position = match self.routing {
            Routing::NoNode => self.scenario.replica_for(request),
            _ => 0,
        };
        &mut self.schedulers[position]
    }

    fn add_engines(&mut self, world: &World) {
        for member in &self.scenario.fleet[self.joined..world.joined] {
            let reported_cache = self.scenario.conditions.reported_cache;
            let reported =
                reported_cache.map(|factor| (factor * member.spec.cache_tokens() as f64) as u64);
            let host_tier = member.spec.host_tier;
            let host_tokens = host_tier
                .filter(|_| self.scenario.conditions.reports_host_size)
                .map(|tier| tier.blocks as u64 * member.spec.block_tokens);
            let peer_tier = host_tier.map(|_| PeerTier::new("all"));
            for scheduler in &mut self.schedulers {
                let engine = scheduler.add_engine(world.time());
                scheduler.set_cache_tokens(engine, reported);
                scheduler.set_host_tokens(engine, host_tokens);
                scheduler.set_peer_tier(world.time(), engine, peer_tier.clone());
                self.present.insert(engine);
            }
        }
        self.joined = world.joined;
        self.adopt_fleet();
    }

    fn adopt_fleet(&mut self) {
        let candidate = |engine: EngineId| Candidate {
            role: self.scenario.fleet[engine.index()].role,
            ..Candidate::new(engine)
        };
        let serving = self.present.difference(&self.drained);
        self.candidates = Arc::new(serving.iter().map(candidate).collect());
        for scheduler in &mut self.schedulers {
            scheduler.set_unwanted(&self.drained);
            scheduler.set_sources(&self.present);
        }
    }

    fn offer(&self, world: &World, request: &Request) -> Offer {
        let is_unseen = |engine: &EngineId| !self.scenario.has_events(engine.index());
        let unseen = self.present.iter().filter(is_unseen).collect();
        let offer = Offer {
            unseen_caches: unseen,
            ..Offer::new(Arc::clone(&self.candidates))
        };
        if !self.is_matched(request) {
            return offer;
        }
        let known = &request.blocks[..self.known_blocks[request.number]];
        let on_host = |engine: EngineId| {
            let blocks = world.index.host_prefix(engine.index(), known);
            blocks as u32 * self.scenario.block_tokens() as u32
        };
        let match_at = |engine: EngineId| {
            let on_device = indexed_tokens(self.scenario, world, engine.index(), known);
            let mut cached = Cached::on_device(on_device);
            if self.scenario.has_host_tiers() {
                cached = cached.with_host(on_device.max(on_host(engine)));
            }
            (engine, cached)
        };
        let offer = Offer {
            matches: Matches::from_iter(self.present.iter().map(match_at)),
            ..offer
        };
        if !self.accepts_pulls() {
            return offer;
        }
        let prefixes = self.present.iter().map(|engine| (engine, on_host(engine)));
        Offer {
            host_prefixes: HostPrefixes::from_iter(prefixes),
            ..offer
        }
    }

    fn describe(&self, request: &Request) -> scheduler::Request {
        let replica = self.scenario.replica_for(request);
        let client = request.client;
        // Embeddings and the requests of a prefill pool say so. No other request has a limit.
        let ends_with_prefill = self.scenario.stages() == Stages::Prefill || request.output == 1;
        let has_keys = self.scenario.conditions.has_keys;
        let precedence = Precedence {
            priority: client.priority,
            flow: FlowId(client.flow),
            ..Precedence::default()
        };
        let mut described = scheduler::Request {
            sequences: client.choices,
            max_output_tokens: ends_with_prefill.then_some(1),
            conversation: has_keys.then_some(request.conversation),
            precedence,
            is_streamed: client.delivery == Delivery::Streamed,
            ..scheduler::Request::unmatched(request.tokens as u32)
        };
        if self.is_matched(request) {
            let known = &request.blocks[..self.known_blocks[request.number]];
            let block_tokens = self.scenario.block_tokens() as u32;
            described.prefix = Prefix::new(known, block_tokens, 0);
            described.known_tokens = described.tokens;
            if known.len() < request.blocks.len() {
                described.known_tokens = known.len() as u32 * block_tokens;
                let memory = &self.replicas[replica].memory;
                described.hint = memory.previous_turn(request, described.known_tokens);
            }
            if !self.is_indexed() {
                described.known_tokens = 0;
            }
        }
        match self.routing {
            Routing::Scheduler | Routing::NoPulls => {
                described.queue_timeout = DEFAULT_QUEUE_TIMEOUT;
            }
            Routing::Admission => {
                described.queue_timeout = DEFAULT_QUEUE_TIMEOUT;
                described.needs_admission = true;
            }
            Routing::NoNode => {
                // A gateway tells its own scheduler only the hint.
                described.conversation = None;
                described.hint = Some(self.hint(replica, request));
            }
            Routing::NoQueue | Routing::Example | Routing::Balancer(_) | Routing::Peer(_) => {}
        }
        described
    }

    /// Returns a gateway's guess: the conversation's last engine, or else one on which all replicas
    /// agree.
    fn hint(&self, replica: usize, request: &Request) -> Hint {
        if let Some(last_route) = self.replicas[replica]
            .last_routes
            .get(&request.conversation)
        {
            return *last_route;
        }
        // Rendezvous hashing: an engine that joins moves only the conversations that it gets.
        let mut scores = fastrand::Rng::with_seed(request.conversation).fork();
        let agreed = (0..self.joined as u32).max_by_key(|_| scores.u64(..));
        let agreed = EngineId(agreed.unwrap_or(0));
        if request.has_history {
            Hint::Sent(agreed, request.tokens as u32)
        } else {
            Hint::Agreed(agreed)
        }
    }

    fn submit(&mut self, world: &World, request: &Request) {
        let described = self.describe(request);
        let offer = self.offer(world, request);
        let submitted =
            self.scheduler_for(request)
                .submit(world.time(), request_id(request), described, offer);
        let submission = submitted.expect("every simulated engine is a candidate");
        if let Some(decision) = submission.decision() {
            self.follow(world.time(), request, &decision);
        }
    }

    fn follow(&mut self, now: Duration, request: &Request, decision: &Decision) {
        let Decision::Assigned(assignment) = decision else {
            unreachable!("no simulated request is refused");
        };
        if self.routing != Routing::NoNode {
            // The client reports the request as sent.
            let known = scheduler::Request::default();
            self.schedulers[0].announce(now, request_id(request), known, assignment.placement());
        }
        let first = assignment.plan.first();
        let engine = first.engine;
        self.routed.push(Routed {
            request: request.number,
            plan: assignment.plan.as_ref().map(|target| target.engine.index()),
        });
        if self.is_matched(request) {
            self.prefills.push_back((request.number, engine.index()));
            let is_indexed = self.is_indexed();
            let memory = &mut self.replicas[self.scenario.replica_for(request)].memory;
            memory.record_route(request, engine);
            let known = &request.blocks[..self.known_blocks[request.number]];
            let block_tokens = self.scenario.block_tokens() as u32;
            let least = least_match_of_prefix(known.len() as u32 * block_tokens, block_tokens);
            let expected = first.cached.all + assignment.plan.pulled_tokens();
            if is_indexed && known.len() < request.blocks.len() && expected < least {
                memory.record_missed(known);
            }
        }
        // A gateway forgets a detour, so that the next turn returns to where the other replicas
        // expect it.
        let is_detour = matches!(
            assignment.reason,
            Reason::BestMatchBusy | Reason::LeastLoaded
        );
        if self.routing == Routing::NoNode && !is_detour {
            let last_routes = &mut self.replicas[self.scenario.replica_for(request)].last_routes;
            last_routes.insert(
                request.conversation,
                Hint::Sent(engine, request.tokens as u32),
            );
        }
    }

    /// Only a node has a queue, and then there is one scheduler.
    fn dispatch(&mut self, now: Duration) {
        for (id, decision) in self.schedulers[0].dispatch(now) {
            let decision = decision.expect("one engine of each role stays");
            let request = &self.scenario.requests[id.0 as usize];
            self.follow(now, request, &decision);
        }
    }

    fn deliver_reports(&mut self, now: Duration, replica: usize) {
        for report in std::mem::take(&mut self.replicas[replica].reports) {
            let request = &self.scenario.requests[report.request];
            let answer_tokens = match self.scenario.stages() {
                Stages::Prefill => 1,
                Stages::PrefillAndDecode => request.output as u32,
            };
            let scheduler = self.scheduler_for(request);
            if let Some(tokens) = report.cached_tokens {
                scheduler.record_cached_tokens(now, request_id(request), tokens as u32);
            }
            match report.progress {
                Progress::Prefilled | Progress::FirstToken => {
                    scheduler.end_prefill(now, request_id(request));
                }
                Progress::End => {
                    scheduler.record_output(
                        now,
                        request_id(request),
                        answer_tokens * request.client.choices,
                    );
                    scheduler.finish(now, request_id(request), Ending::Served);
                    self.open -= 1;
                }
            }
        }
    }

    fn report_outputs(&mut self, world: &World) {
        let mut with_choices = BTreeMap::new();
        for (job, tokens) in world
            .engines
            .iter()
            .flat_map(|engine| engine.generated(world.now))
        {
            let request = self.scenario.job_request(job);
            if request.client.path != Path::Router || request.client.delivery != Delivery::Streamed
            {
                continue;
            }
            if request.client.choices > 1 {
                *with_choices.entry(request.number).or_insert(0) += tokens;
            } else {
                self.scheduler_for(request).record_output(
                    world.time(),
                    request_id(request),
                    tokens as u32,
                );
            }
        }
        for (number, tokens) in with_choices {
            let request = &self.scenario.requests[number];
            self.scheduler_for(request).record_output(
                world.time(),
                request_id(request),
                tokens as u32,
            );
        }
    }

    fn deliver_scrapes(&mut self, now: Duration, scrapes: &Scrapes) {
        let telemetry = self.scenario.conditions.telemetry;
        if telemetry == Telemetry::None {
            return;
        }
        let ranks = self.scenario.conditions.ranks_per_address;
        for (rank_scrapes, first) in scrapes.metrics.chunks(ranks).zip((0..).step_by(ranks)) {
            let engines: Vec<_> = (first..).take(rank_scrapes.len()).map(EngineId).collect();
            // A decode engine counts what it gets from a prefill engine as pulled, so a node
            // ignores its counter.
            let role = self.scenario.fleet[first as usize].role;
            let counts_pulls = self.scenario.has_host_tiers() && role != EngineRole::Decode;
            let each = || rank_scrapes.iter();
            let usage = each().map(|rank| rank.usage).sum::<f64>() / rank_scrapes.len() as f64;
            let scrape = EngineScrape::default()
                .with_pulled_tokens(
                    counts_pulls.then(|| each().map(|rank| rank.pulls.tokens).sum()),
                )
                .with_running(each().map(|rank| rank.running as u32).sum())
                .with_waiting(each().map(|rank| rank.waiting as u32).sum())
                .with_kv_usage((telemetry == Telemetry::RequestsAndMemory).then_some(usage));
            for scheduler in &mut self.schedulers {
                scheduler.record_scrape(now, &engines, scrape);
            }
        }
    }

    fn tick(&mut self, world: &World) {
        let now = world.time();
        for _ in 0..self.prefills.len().min(CHECKS_PER_TICK) {
            let Some((number, engine)) = self.prefills.pop_front() else {
                break;
            };
            let request = &self.scenario.requests[number];
            let known = &request.blocks[..self.known_blocks[number]];
            let tokens = indexed_tokens(self.scenario, world, engine, known);
            if self.schedulers[0].record_cached(
                now,
                request_id(request),
                EngineId(engine as u32),
                tokens,
            ) {
                self.prefills.push_back((number, engine));
            }
        }
        for scheduler in &mut self.schedulers {
            scheduler.tick(now);
        }
        if self.accepts_pulls() {
            self.connections.tick(world, &mut self.schedulers[0]);
        }
    }
}

impl Router for ScheduledRouter<'_> {
    fn arrive(&mut self, world: &World, replica: usize, number: usize) {
        let request = &self.scenario.requests[number];
        let mut submits_at = world.now;
        if self.is_matched(request) {
            let memory = &mut self.replicas[replica].memory;
            let prompt = memory.prepare(world.now, request, self.scenario.block_tokens());
            self.known_blocks[number] = prompt.known_blocks;
            submits_at += prompt.waited_s;
        }
        if self.routing != Routing::NoNode {
            submits_at += SCHEDULE_S;
        }
        self.arriving.insert((submits_at.to_bits(), number));
        self.open += 1;
    }

    fn respond(&mut self, now: f64, response: Response) {
        let delivery = self.scenario.requests[response.request].client.delivery;
        if response.progress == Progress::FirstToken && delivery == Delivery::Whole {
            return;
        }
        let replica = &mut self.replicas[response.replica];
        if replica.reports.is_empty() {
            replica.reports_at =
                now.max(replica.reports_at + REPORT_PAUSE_S) + self.scenario.conditions.report_s;
        }
        replica.reports.push(response);
    }

    fn advance(&mut self, world: &World) {
        if self.joined < world.joined {
            self.add_engines(world);
        }
        let mut has_news = false;
        for number in 0..self.replicas.len() {
            let replica = &self.replicas[number];
            if !replica.reports.is_empty() && replica.reports_at <= world.now {
                self.deliver_reports(world.time(), number);
                has_news = true;
            }
        }
        if self.output_timer.has_fired(world.now) {
            self.report_outputs(world);
        }
        if self.scrapes.is_none() && self.scrape_timer.has_fired(world.now) {
            self.scrapes = Some(Scrapes {
                arrive_at: world.now + self.scenario.conditions.scrape_age_s,
                metrics: world.engines[..world.joined]
                    .iter()
                    .map(EngineModel::metrics)
                    .collect(),
            });
        }
        if let Some(scrapes) = self
            .scrapes
            .take_if(|scrapes| scrapes.arrive_at <= world.now)
        {
            self.deliver_scrapes(world.time(), &scrapes);
            has_news = true;
        }
        if self.ticks.has_fired(world.now) {
            self.tick(world);
            has_news = true;
        }
        if has_news {
            self.dispatch(world.time());
        }
        while let Some(&(at, number)) = self.arriving.first()
            && f64::from_bits(at) <= world.now
        {
            self.arriving.pop_first();
            self.submit(world, &self.scenario.requests[number]);
            self.dispatch(world.time());
        }
    }

    fn next_time(&self) -> f64 {
        if self.open == 0 {
            return f64::INFINITY;
        }
        let mut next = self
            .scrapes
            .as_ref()
            .map_or(self.scrape_timer.next, |scrapes| scrapes.arrive_at);
        // Without waiting requests, prefills and connections, a tick can wait for the next change
        // of the world.
        let has_waiting = self.schedulers[0].queue_load().requests > 0;
        if has_waiting || !self.prefills.is_empty() || self.scenario.has_host_tiers() {
            next = next.min(self.ticks.next);
        }
        if let Some((at, _)) = self.arriving.first() {
            next = next.min(f64::from_bits(*at));
        }
        let reporting = self
            .replicas
            .iter()
            .filter(|replica| !replica.reports.is_empty());
        reporting
            .map(|replica| replica.reports_at)
            .fold(next, f64::min)
    }

    fn take_routed(&mut self) -> Vec<Routed> {
        std::mem::take(&mut self.routed)
    }

    fn change_fleet(&mut self, world: &World, change: FleetChange) {
        let engine = EngineId(change.engine as u32);
        match change.change {
            EngineChange::Slowness(_) | EngineChange::Freeze { .. } => return,
            EngineChange::Drain => self.drained.insert(engine),
            EngineChange::Leave => {
                self.present.remove(engine);
                self.drained.remove(engine);
                for scheduler in &mut self.schedulers {
                    scheduler.remove_engine(world.time(), engine);
                }
            }
        }
        self.adopt_fleet();
    }

    fn take_openings(&mut self) -> Vec<Opening> {
        self.connections.take_unsent()
    }

    fn end_opening(&mut self, now: f64, number: usize) {
        self.connections.record_response(now, number);
    }
}
