//! Invariants under random calls, with absurd values and with repeated and unknown ids.

use fastrand::Rng;
use kvindex_scheduler::{
    Assignment, Cached, Candidate, Connection, ConnectionOutcome, DeadlineAction, Decision, Ending,
    EngineId, EngineRole, EngineScrape, EngineSet, FlowId, Hint, HostPrefixes, NoEngine, Offer,
    PeerTier, Placement, Plan, Policy, Precedence, Pull, QueueLoad, Request, RequestId, Scheduler,
    Submission,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::rig::{Prompt, SECOND};

const CALLS: usize = 1500;
/// Few enough that calls often name a known request.
const REQUEST_IDS: u64 = 200;
const ENDINGS: [Ending; 4] = [
    Ending::Served,
    Ending::Expired,
    Ending::Cancelled,
    Ending::Failed,
];

/// What a decision about a request is checked against.
struct Submitted {
    time: Duration,
    request: Request,
    candidates: Vec<Candidate>,
    excluded: EngineSet,
    host_prefixes: HostPrefixes,
}

/// What a run does about pulls. All runs of one seed draw the same random values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pulling {
    On,
    /// The engines have peer tiers and connections, but none may be read when a request is priced.
    NoSources,
    /// The scheduler gets no call about pulls.
    Off,
}

/// What the caller knows about the engines' peer tiers.
#[derive(Default)]
struct KnownPeers {
    groups: BTreeMap<EngineId, u32>,
    sources: EngineSet,
    attempts: Vec<Connection>,
    /// Both directions of each connection that was opened.
    connections: BTreeSet<(EngineId, EngineId)>,
    restarts: BTreeMap<EngineId, Duration>,
    planned_pulls: usize,
}

impl KnownPeers {
    fn restart(&mut self, now: Duration, engine: EngineId) {
        self.attempts
            .retain(|attempt| attempt.from != engine && attempt.to != engine);
        self.connections
            .retain(|(one, other)| *one != engine && *other != engine);
        self.restarts.insert(engine, now);
    }
}

/// A scheduler, and what its caller knows about it.
struct Run {
    random: Rng,
    /// Whether one value in 20 is absurd. Such values hide the usual states, so half of the runs
    /// have none.
    is_hostile: bool,
    pulling: Pulling,
    peers: KnownPeers,
    scheduler: Scheduler,
    now: Duration,
    /// All engines that were ever added, by number.
    engines: Vec<Candidate>,
    removed: EngineSet,
    asleep: EngineSet,
    waiting: BTreeMap<RequestId, Submitted>,
    decisions: Vec<(RequestId, Result<Decision, NoEngine>)>,
}

/// Random values.
impl Run {
    fn one_in(&mut self, count: u32) -> bool {
        self.random.u32(..count) == 0
    }

    fn is_absurd(&mut self) -> bool {
        self.is_hostile && self.one_in(20)
    }

    fn number_below(&mut self, limit: u32) -> u32 {
        if self.is_absurd() {
            return self.random.choice([0, 1, 1 << 31, u32::MAX]).unwrap();
        }
        self.random.u32(..limit)
    }

    fn any_id(&mut self) -> RequestId {
        RequestId(self.random.u64(..REQUEST_IDS))
    }

    /// Returns an engine, which may be one that the scheduler does not know.
    fn any_engine(&mut self) -> EngineId {
        EngineId(self.random.u32(..=self.engines.len() as u32))
    }

    fn any_cached(&mut self) -> Cached {
        let mut lengths = [(); 3].map(|()| self.number_below(9000));
        if !self.is_absurd() {
            lengths.sort_unstable();
        }
        let [device, host, all] = lengths;
        Cached::on_device(device).with_host(host).with_all(all)
    }

    fn any_precedence(&mut self) -> Precedence {
        Precedence {
            priority: self.number_below(2) as i32,
            flow: FlowId(self.random.u64(..3)),
            request_priority: self.random.choice([0, 0, 1, i64::MIN, i64::MAX]).unwrap(),
            crosses_flows: self.one_in(4),
            is_sheddable: self.one_in(8),
            ..Precedence::default()
        }
    }

    fn any_request(&mut self) -> Request {
        let system = Prompt::new(self.random.u64(..3), self.random.u32(..3) * 1000);
        let limit = self.random.choice([500, 40_000]).unwrap();
        let prompt = system.followed_by(self.random.u64(3..50), self.random.u32(..limit));
        let hints = [
            Hint::Agreed(self.any_engine()),
            Hint::Sent(self.any_engine(), self.number_below(9000)),
        ];
        let mut request = Request {
            sequences: self.number_below(4),
            max_output_tokens: self.random.bool().then(|| self.number_below(2000)),
            adapter: self.one_in(5).then(|| self.random.u64(..8)),
            hint: self.one_in(4).then(|| self.random.choice(hints).unwrap()),
            precedence: self.any_precedence(),
            queue_timeout: self.number_below(8) * SECOND,
            needs_admission: self.one_in(2),
            age: self.number_below(3) * SECOND,
            at_deadline: self
                .random
                .choice([DeadlineAction::Send, DeadlineAction::Refuse])
                .unwrap(),
            is_streamed: self.random.bool(),
            always_split: self.one_in(4),
            fallbacks: self.number_below(4) as usize,
            ..prompt.request()
        };
        if self.one_in(4) {
            request.policy = *self.random.choice(Policy::ALL).unwrap();
        }
        if self.one_in(5) {
            request.known_tokens = self.number_below(1 + request.tokens);
        }
        if self.is_absurd() {
            request.tokens = self.random.choice([0, 1, u32::MAX]).unwrap();
        }
        if self.is_absurd() {
            request.queue_timeout = Duration::MAX;
        }
        request
    }

    /// Returns each engine with a probability of one in `count`.
    fn some_engines(&mut self, count: u32) -> Vec<Candidate> {
        let mut engines = self.engines.clone();
        engines.retain(|_| self.one_in(count));
        engines
    }
}

/// Calls.
impl Run {
    fn new(seed: u64, pulling: Pulling) -> Self {
        let mut run = Self {
            random: Rng::with_seed(seed),
            is_hostile: seed.is_multiple_of(2),
            pulling,
            peers: KnownPeers::default(),
            scheduler: Scheduler::default(),
            now: Duration::ZERO,
            engines: Vec::new(),
            removed: EngineSet::default(),
            asleep: EngineSet::default(),
            waiting: BTreeMap::new(),
            decisions: Vec::new(),
        };
        let size = run.random.choice([1, 2, 5, 40, 150]).unwrap();
        let has_pairs = run.random.bool();
        for _ in 0..size {
            let mut candidate = Candidate::new(run.scheduler.add_engine(run.now));
            if has_pairs {
                let roles = [
                    EngineRole::Aggregate,
                    EngineRole::Prefill,
                    EngineRole::Decode,
                ];
                candidate.role = run.random.choice(roles).unwrap();
                let group = run.random.u32(..=size / 4);
                candidate.group = (group > 0).then(|| group.to_string().into());
            }
            run.change_peer_tier(candidate.engine);
            run.engines.push(candidate);
        }
        run.change_sources();
        run
    }

    fn call(&mut self) {
        let now = self.now;
        let id = self.any_id();
        let engine = self.any_engine();
        let tokens = self.number_below(40_000);
        if self.one_in(4) {
            self.call_about_pulls(id, engine);
        }
        match self.random.u32(..100) {
            0..30 => self.submit(id),
            30..45 => self.scheduler.end_prefill(now, id),
            45..60 => self.finish(id),
            60..65 => self.announce(id),
            65..70 => {
                let placement = self.scheduler.placement(id);
                let engine = placement.map_or(engine, |placement| *placement.plan.first());
                self.scheduler.record_cached(now, id, engine, tokens);
            }
            70..75 => self.scheduler.record_output(now, id, tokens),
            75..83 => self.record_scrape(engine),
            83..85 => self.change_engine(engine),
            _ => {
                let limit = if self.one_in(100) { 400_000 } else { 300 };
                self.now += Duration::from_millis(self.random.u64(..limit));
                self.scheduler.tick(self.now);
            }
        }
    }

    fn submit(&mut self, id: RequestId) {
        let rarity = self.random.choice([1, 1, 2, 10]).unwrap();
        let excluded = self.some_engines(8).into_iter();
        let holders = self.some_engines(2).into_iter();
        let prefixes =
            holders.map(|holder| (holder.engine, self.number_below(4).saturating_mul(7000)));
        let host_prefixes = HostPrefixes::from_iter(prefixes);
        let submitted = Submitted {
            host_prefixes,
            time: self.now,
            request: self.any_request(),
            candidates: self.some_engines(rarity),
            excluded: excluded.map(|candidate| candidate.engine).collect(),
        };
        let matched = self.some_engines(3).into_iter();
        let matches = matched.map(|candidate| (candidate.engine, self.any_cached()));
        let mut offer = Offer {
            excluded: submitted.excluded.clone(),
            matches: matches.collect(),
            ..Offer::new(Arc::new(submitted.candidates.iter().cloned().collect()))
        };
        if self.pulling != Pulling::Off {
            offer.host_prefixes = submitted.host_prefixes.clone();
        }
        let request = submitted.request.clone();
        let may_wait = request.policy == Policy::Cost && !request.queue_timeout.is_zero();
        self.waiting.insert(id, submitted);
        match self
            .scheduler
            .submit(self.now, id, request, offer)
            .map(Submission::decision)
            .transpose()
        {
            Some(decision) => self.check_decision(id, decision),
            None => assert!(may_wait, "{id:?} must not wait"),
        }
    }

    fn finish(&mut self, id: RequestId) {
        let ending = self.random.choice(ENDINGS).unwrap();
        self.scheduler.finish(self.now, id, ending);
        self.waiting.remove(&id);
        assert_eq!(self.scheduler.placement(id), None);
    }

    fn announce(&mut self, id: RequestId) {
        let plan = if self.one_in(3) {
            Plan::pair(self.any_engine(), self.any_engine())
        } else {
            Plan::serve(self.any_engine())
        };
        let pull = Pull {
            source: self.any_engine(),
            tokens: self.number_below(9000),
        };
        let plan = plan.with_pull(self.one_in(4).then_some(pull));
        let placement = Placement {
            cached: self.any_cached(),
            ..Placement::new(plan)
        };
        let request = self.any_request();
        self.scheduler.announce(self.now, id, request, placement);
        if self.scheduler.placement(id).is_some() {
            self.waiting.remove(&id);
        }
    }

    fn record_scrape(&mut self, engine: EngineId) {
        let mut ranks = vec![engine];
        if self.one_in(4) {
            ranks = (0..self.random.u32(..4))
                .map(|_| self.any_engine())
                .collect::<Vec<_>>();
        }
        let mut scrape = EngineScrape::default()
            .with_running(self.number_below(4))
            .with_waiting(self.number_below(2))
            .with_kv_usage(self.random.bool().then(|| self.random.f64()));
        if self.is_absurd() {
            scrape.kv_usage = self.random.choice([f64::NAN, f64::INFINITY, -1.0, 1e300]);
        }
        if self.random.bool() {
            let grown = self.now.as_millis() as u64 * 10;
            scrape.pulled_tokens = self.random.choice([grown, grown, grown, 0, u64::MAX]);
        }
        for _ in 0..self.random.u32(1..4) {
            self.scheduler.record_scrape(self.now, &ranks, scrape);
        }
    }

    fn change_engine(&mut self, engine: EngineId) {
        let is_known = engine.index() < self.engines.len();
        match self.random.u32(..10) {
            0 => {
                self.scheduler.remove_engine(self.now, engine);
                self.peers.restart(self.now, engine);
                self.peers.groups.remove(&engine);
                self.removed.extend(is_known.then_some(engine));
            }
            1 => {
                self.scheduler.set_available(engine, false);
                self.asleep.extend(is_known.then_some(engine));
            }
            2..5 => {
                self.scheduler.set_available(engine, true);
                self.asleep.remove(engine);
            }
            5 => self.add_engine(),
            6 => {
                self.scheduler.record_restart(self.now, engine);
                self.peers.restart(self.now, engine);
            }
            _ => {
                let tokens = u64::from(self.number_below(200_000));
                let tokens = self.random.choice([tokens, tokens, u64::MAX, 0]);
                self.scheduler.set_cache_tokens(engine, tokens);
            }
        }
    }

    fn add_engine(&mut self) {
        let engine = self.scheduler.add_engine(self.now);
        if engine.index() == self.engines.len() {
            self.engines.push(Candidate::new(engine));
        } else {
            assert!(self.removed.contains(engine), "{engine:?} is in use");
        }
        self.removed.remove(engine);
        self.asleep.remove(engine);
    }

    fn dispatch(&mut self) {
        for (id, decision) in self.scheduler.dispatch(self.now) {
            self.check_decision(id, decision);
        }
        let mut overdue = 0;
        for (id, submitted) in &self.waiting {
            let request = &submitted.request;
            if request.age + (self.now - submitted.time) >= request.queue_timeout {
                assert_eq!(request.at_deadline, DeadlineAction::Send, "{id:?} is late");
                assert!(request.needs_admission, "{id:?} is late");
                overdue += 1;
            }
        }
        assert!(overdue <= self.scheduler.queue_load().held_requests);
        assert_eq!(self.scheduler.queue_load().requests, self.waiting.len());
    }
}

/// Calls about pulls.
impl Run {
    fn call_about_pulls(&mut self, id: RequestId, engine: EngineId) {
        let tokens = self.number_below(40_000);
        match self.random.u32(..30) {
            0 => self.change_peer_tier(engine),
            1 => self.change_sources(),
            2..20 => self.connect(),
            _ if self.pulling == Pulling::Off => {}
            _ => self.scheduler.record_cached_tokens(self.now, id, tokens),
        }
    }

    fn change_peer_tier(&mut self, engine: EngineId) {
        let group = self
            .random
            .choice([Some(0), Some(0), Some(0), Some(0), Some(0), Some(1), None])
            .unwrap();
        let host_tokens = self
            .random
            .bool()
            .then(|| u64::from(self.number_below(3_000_000)));
        self.scheduler.set_host_tokens(engine, host_tokens);
        if self.pulling == Pulling::Off {
            return;
        }
        let tier = group.map(|group: u32| PeerTier::new(group.to_string()));
        self.scheduler.set_peer_tier(self.now, engine, tier);
        if self.peers.groups.remove(&engine) != group {
            self.peers.restart(self.now, engine);
        }
        self.peers.groups.extend(group.map(|group| (engine, group)));
    }

    fn change_sources(&mut self) {
        let engines = (0..self.engines.len() as u32).map(EngineId);
        self.peers.sources = engines.filter(|_| !self.one_in(8)).collect();
        if self.pulling == Pulling::On {
            self.scheduler.set_sources(&self.peers.sources);
        }
    }

    /// Takes the next attempts. With `Pulling::On`, they end at the next call, so that other calls
    /// come between.
    fn connect(&mut self) {
        let failing = self.any_engine();
        match self.pulling {
            Pulling::On => {
                self.end_attempts(failing);
                self.begin_attempts();
            }
            Pulling::NoSources => {
                self.scheduler.set_sources(&self.peers.sources);
                self.begin_attempts();
                self.end_attempts(failing);
                self.scheduler.set_sources(&EngineSet::default());
            }
            Pulling::Off => {}
        }
    }

    fn begin_attempts(&mut self) {
        self.peers.attempts = self.scheduler.take_connections(self.now);
        for Connection { from, to, .. } in &self.peers.attempts {
            assert_ne!(from, to);
            assert_eq!(self.peers.groups[from], self.peers.groups[to]);
            assert!(self.peers.sources.contains(*from) && self.peers.sources.contains(*to));
            assert!(!self.asleep.contains(*from));
        }
    }

    fn end_attempts(&mut self, failing: EngineId) {
        for attempt in std::mem::take(&mut self.peers.attempts) {
            let mut outcome = ConnectionOutcome::Failed;
            if attempt.from != failing {
                outcome = ConnectionOutcome::Opened;
                self.peers
                    .connections
                    .extend([(attempt.from, attempt.to), (attempt.to, attempt.from)]);
            }
            self.scheduler.record_connection(self.now, attempt, outcome);
        }
    }
}

/// Invariants.
impl Run {
    fn check_pull(&mut self, assignment: &Assignment, submitted: &Submitted) {
        let Some(pull) = assignment.plan.pull() else {
            return;
        };
        let puller = assignment.plan.first();
        let source = pull.source.engine;
        let peers = &mut self.peers;
        peers.planned_pulls += 1;
        assert_eq!(peers.groups[&source], peers.groups[&puller.engine]);
        assert!(peers.connections.contains(&(source, puller.engine)));
        assert!(peers.sources.contains(source) && !self.removed.contains(source));
        assert!(
            peers
                .restarts
                .get(&source)
                .is_none_or(|at| *at <= submitted.time)
        );
        assert_eq!(
            self.scheduler
                .peer_status(self.now, source)
                .unwrap()
                .cooldown,
            None
        );
        assert_eq!(submitted.request.adapter, None);
        let prefix = submitted
            .host_prefixes
            .get(source)
            .min(submitted.request.tokens);
        assert!(pull.tokens > 0);
        let end = puller.cached.all + pull.tokens;
        assert_eq!(end, pull.source.cached.host);
        // Beyond the matched prefix, the source of an earlier turn may be expected to have more.
        let is_estimate =
            (submitted.request.known_tokens..=submitted.request.tokens).contains(&end);
        assert!(
            end == prefix || (prefix > 0 && is_estimate),
            "{assignment:?}"
        );
    }

    fn check_decision(&mut self, id: RequestId, decision: Result<Decision, NoEngine>) {
        let submitted = self.waiting.remove(&id).expect("a request is decided once");
        let unusable = submitted.excluded.union(&self.removed).union(&self.asleep);
        let mut usable = submitted.candidates.clone();
        usable.retain(|candidate| !unusable.contains(candidate.engine));
        let mut placement = None;
        match &decision {
            Ok(Decision::Assigned(assignment)) => {
                check_assignment(assignment, &submitted.request, &usable);
                self.check_pull(assignment, &submitted);
                assert_eq!(
                    assignment.waited,
                    submitted.request.age.min(3600 * SECOND) + (self.now - submitted.time)
                );
                placement = Some(assignment.placement());
            }
            Ok(Decision::Refused { retry_after, .. }) => {
                assert!(
                    submitted.request.precedence.is_sheddable
                        || submitted.request.needs_admission
                        || submitted.request.at_deadline == DeadlineAction::Refuse
                );
                assert!(!retry_after.is_zero());
            }
            Err(NoEngine { .. }) => {
                let can_decode = |candidate: &Candidate| candidate.role != EngineRole::Prefill;
                assert!(!usable.iter().any(can_decode), "{id:?} had {usable:?}");
            }
        }
        assert_eq!(self.scheduler.placement(id), placement);
        self.decisions.push((id, decision));
    }

    fn check_estimates(&self) {
        for candidate in &self.engines {
            let load = self.scheduler.load(candidate.engine);
            let is_valid = |value: f64| value.is_finite() && value >= 0.0;
            assert!(is_valid(load.occupancy), "{load:?}");
            assert!(is_valid(load.slowness), "{load:?}");
            if let Some(status) = self.scheduler.peer_status(self.now, candidate.engine) {
                assert!(is_valid(status.host_fill), "{status:?}");
                assert!(
                    status.connected <= status.peers && status.peers < 120,
                    "{status:?}"
                );
            }
        }
        assert!(!self.scheduler.pull_time(10_000).is_zero());
        assert!(!self.scheduler.prefill_time(10_000).is_zero());
    }

    fn check_that_nothing_is_left(&mut self) {
        for id in (0..REQUEST_IDS).map(RequestId) {
            self.finish(id);
        }
        let empty = QueueLoad::default();
        assert_eq!(self.scheduler.queue_load(), empty);
        for _ in 0..2 {
            self.now += 3600 * SECOND;
            self.scheduler.tick(self.now);
        }
        assert_eq!(self.scheduler.dispatch(self.now), []);
        let reports = self.scheduler.take_pull_reports();
        assert_eq!(reports.len(), self.peers.planned_pulls);
        for report in reports {
            assert!(
                report.pulled_tokens <= Some(report.planned_tokens),
                "{report:?}"
            );
        }
        for candidate in &self.engines {
            let load = self.scheduler.load(candidate.engine);
            let requests = load.requests + load.waiting_requests + load.discounted_requests;
            let tokens = load.backlog_tokens + load.context_tokens;
            assert_eq!(
                (requests, load.other_requests, tokens),
                (0, 0, 0),
                "{load:?}"
            );
            assert_eq!((load.backlog, load.occupancy), (Duration::ZERO, 0.0));
        }
    }
}

fn check_assignment(assignment: &Assignment, request: &Request, usable: &[Candidate]) {
    let find = |engine| {
        let found = usable.iter().find(|candidate| candidate.engine == engine);
        found.unwrap_or_else(|| panic!("{engine:?} is not usable: {assignment:?}"))
    };
    let first = find(assignment.plan.first().engine);
    if let Some(decode) = assignment.plan.decoder() {
        let second = find(decode.engine);
        assert_eq!(
            (first.role, second.role),
            (EngineRole::Prefill, EngineRole::Decode)
        );
        assert_eq!(first.group, second.group);
        assert_eq!(assignment.fallbacks, []);
    } else {
        assert_ne!(first.role, EngineRole::Prefill);
    }
    assert!(assignment.plan.first().cached.all <= request.tokens);
    assert!(assignment.fallbacks.len() <= request.fallbacks);
    let mut seen = EngineSet::from_iter([first.engine]);
    for fallback in &assignment.fallbacks {
        assert_ne!(find(*fallback).role, EngineRole::Prefill);
        assert!(!seen.contains(*fallback), "{assignment:?}");
        seen.insert(*fallback);
    }
}

fn run(seed: u64, pulling: Pulling) -> Run {
    println!("seed {seed}");
    let mut run = Run::new(seed, pulling);
    for call in 0..CALLS {
        run.call();
        if run.random.bool() {
            run.dispatch();
        }
        if call.is_multiple_of(50) {
            run.check_estimates();
        }
    }
    run
}

#[test]
fn each_request_is_decided_once_in_time_within_its_offer_and_leaves_no_load() {
    let mut pulls = 0;
    for seed in kvindex_testkit::seeds(60, 2000) {
        let mut run = run(seed, Pulling::On);
        run.check_that_nothing_is_left();
        pulls += run.peers.planned_pulls;
    }
    assert!(pulls > 500, "the runs have planned only {pulls} pulls");
}

#[test]
fn without_sources_decisions_are_those_of_a_fleet_without_peer_tiers() {
    for seed in kvindex_testkit::seeds(20, 400) {
        let without_sources = run(seed, Pulling::NoSources).decisions;
        assert!(
            without_sources == run(seed, Pulling::Off).decisions,
            "seed {seed}"
        );
    }
}

#[test]
fn equal_calls_give_equal_decisions() {
    for seed in kvindex_testkit::seeds(10, 200) {
        let decisions = || run(seed, Pulling::On).decisions;
        assert!(decisions() == decisions(), "seed {seed}");
    }
}
