//! One router with its node: [`LoadShedder`] accepts a request, the scheduler places it, and
//! [`Breakers`] decides the rest.
//!
//! The index is exact and has no lag. Only a first attempt may wait in the scheduler's queue.
//! Without admission, it waits only while half of the memory is free.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kvindex_emulator::model::Stages;
use kvindex_resilience::{
    Action, Attempt, AttemptWork, Blame, Breakers, Charge, Condition, EngineKey, Failure, GroupId,
    Hang, History, LoadShedder, MetricsView, Observation, OpenAttempt, Outcome, PROBE_TIMEOUT,
    Presence, Probe, RankWork, ResponseForm, RetryTargets, Rules, Verdict,
};
use kvindex_scheduler::{
    self as scheduler, Cached, Candidate, Candidates, DEFAULT_QUEUE_TIMEOUT, Decision, Ending,
    EngineId, EngineRole, EngineScrape, EngineSet, FlowId, Offer, Precedence, Prefix, RequestId,
    Scheduler,
};

use super::Balancer;
use super::case::Fault;
use super::network::{Answer, Call, Network, Reply};
use crate::router::Timer;

const GROUP: GroupId = GroupId(0);
/// Seconds between two ticks of the scheduler while requests wait.
const QUEUE_TICK_S: f64 = 0.05;

/// A rule that is taken out, to show that the simulation notices it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Omission {
    /// Silence counts against an engine even while no peer works.
    Witness,
    /// A request that may have crashed an engine is retried like any other.
    HarmLimit,
    /// Every request is accepted, and the oldest ones are ended to make room.
    RefusalOnArrival,
    /// The scheduler marks no rank as stalled, because no request is reported as sent.
    StalledRanks,
}

impl Omission {
    pub(crate) const ALL: [Self; 4] = [
        Self::Witness,
        Self::HarmLimit,
        Self::RefusalOnArrival,
        Self::StalledRanks,
    ];

    pub(crate) fn rule(self) -> &'static str {
        match self {
            Self::Witness => "silence counts only while a peer works",
            Self::HarmLimit => "at most one more engine after a possible harm",
            Self::RefusalOnArrival => "overload is refused on arrival",
            Self::StalledRanks => "a stalled rank attracts no requests",
        }
    }

    /// Returns the fault for which the rule exists.
    pub(crate) fn fault(self) -> Fault {
        match self {
            Self::Witness => Fault::Pause,
            Self::HarmLimit => Fault::Crash,
            Self::RefusalOnArrival => Fault::Overload,
            Self::StalledRanks => Fault::HungRank,
        }
    }
}

/// A request that has been accepted.
struct Accepted {
    charge: Charge,
    history: History,
    /// `None` while it waits in the queue.
    sent: Option<Sent>,
    /// The terms of its first attempt; `None` for a retry, which does not wait.
    queue_timeout: Option<Duration>,
    /// The engines of its last submission.
    offered: Vec<EngineKey>,
}

struct Sent {
    call: Call,
    attempt: Attempt,
    open: OpenAttempt,
}

/// What the gateway has last seen of an engine.
#[derive(Default)]
struct Watch {
    /// The step counter of each rank.
    steps: BTreeMap<usize, u64>,
    /// The last work of each rank, if the engine has several and shows their steps.
    rank_work: BTreeMap<usize, Duration>,
    worked_at: Option<Duration>,
    /// The open probe, and the end of its time.
    probe: Option<(Call, Duration)>,
}

pub(super) struct Gateway {
    omission: Option<Omission>,
    shedder: LoadShedder,
    breakers: Breakers,
    scheduler: Scheduler,
    candidates: Arc<Candidates>,
    /// By engine.
    keys: Vec<EngineKey>,
    watches: Vec<Watch>,
    /// By order.
    accepted: BTreeMap<usize, Accepted>,
    queue_ticks: Timer,
}

fn request_id(order: usize) -> RequestId {
    RequestId(order as u64)
}

impl Gateway {
    pub(super) fn new(network: &Network<'_>, omission: Option<Omission>) -> Self {
        let mut rules = Rules::default();
        if network.case.has_short_stall_timeout {
            rules.abandon_after = Duration::from_secs(30);
        }
        match omission {
            Some(Omission::Witness) => rules.needs_witness = false,
            Some(Omission::HarmLimit) => rules.engines_after_harm = u8::MAX,
            Some(Omission::RefusalOnArrival | Omission::StalledRanks) | None => {}
        }
        let fleet = &network.case.fleet;
        let mut breakers = Breakers::new(rules);
        let mut scheduler = Scheduler::default();
        let engines = 0..network.case.engine_count();
        let keys = engines
            .clone()
            .map(|_| breakers.add(GROUP, EngineRole::Aggregate))
            .collect();
        let mut candidates = Vec::new();
        for spec in fleet {
            let engine = scheduler.add_engine(Duration::ZERO);
            scheduler.set_cache_tokens(engine, Some(spec.cache_tokens()));
            candidates.push(Candidate::new(engine));
        }
        Self {
            omission,
            shedder: LoadShedder::new(network.case.memory_bytes),
            breakers,
            scheduler,
            candidates: Arc::new(candidates.into_iter().collect()),
            keys,
            watches: engines.map(|_| Watch::default()).collect(),
            accepted: BTreeMap::new(),
            queue_ticks: Timer::new(QUEUE_TICK_S),
        }
    }

    fn engine_position(&self, key: EngineKey) -> usize {
        self.keys.binary_search(&key).expect("no engine is removed")
    }

    /// Returns the engines for a first attempt.
    fn eligible(&self) -> Vec<EngineKey> {
        let excluded = self.breakers.excluded(&self.keys);
        let keys = self.keys.iter().copied();
        keys.filter(|key| !excluded.contains(key)).collect()
    }

    /// Submits the waiting requests again that have gained an engine.
    fn offer_new_engines(&mut self, network: &mut Network<'_>) {
        let eligible = self.eligible();
        let outdated = self.accepted.iter().filter(|(_, accepted)| {
            accepted.sent.is_none() && eligible.iter().any(|key| !accepted.offered.contains(key))
        });
        for order in outdated.map(|(order, _)| *order).collect::<Vec<_>>() {
            self.route(network, order, &self.eligible());
        }
    }

    /// Asks the scheduler for one of the `allowed` engines.
    fn route(&mut self, network: &mut Network<'_>, order: usize, allowed: &[EngineKey]) {
        let case = network.case;
        let accepted = self
            .accepted
            .get_mut(&order)
            .expect("the request is accepted");
        accepted.offered = allowed.to_vec();
        let queue_timeout = accepted.queue_timeout;
        let placed = &case.orders[order];
        let precedence = Precedence {
            flow: FlowId(placed.request.client.flow),
            priority: (case.has_priorities && placed.is_interactive()).into(),
            is_outranked: case.has_priorities && !placed.is_interactive(),
            ..Precedence::default()
        };
        let request = &placed.request;
        let spec = network.case.fleet[0];
        let block_tokens = spec.block_tokens as u32;
        let described = scheduler::Request {
            prefix: Prefix::new(&request.blocks, block_tokens, 0),
            max_output_tokens: (spec.stages == Stages::Prefill).then_some(1),
            conversation: Some(request.conversation),
            precedence,
            age: Duration::from_secs_f64(network.now - placed.at_s),
            queue_timeout: queue_timeout.unwrap_or_default(),
            needs_admission: case.has_admission && queue_timeout.is_some(),
            is_streamed: placed.is_streamed(),
            ..scheduler::Request::matched(request.tokens as u32)
        };
        let engines = self.candidates.engines().iter();
        let match_at = |engine: EngineId| {
            let blocks = network.servers[engine.index()]
                .model()
                .prefix(&request.blocks);
            (engine, Cached::on_device(blocks as u32 * block_tokens))
        };
        let is_excluded =
            |engine: &EngineId| !allowed.contains(&self.keys[case.engine(engine.index())]);
        let offer = Offer {
            excluded: engines.clone().filter(is_excluded).collect(),
            matches: engines.map(match_at).collect(),
            ..Offer::new(Arc::clone(&self.candidates))
        };
        let submitted = self
            .scheduler
            .submit(network.time(), request_id(order), described, offer);
        if let Some(decision) = submitted.expect("an engine is allowed").decision() {
            self.send(network, order, &decision);
        }
    }

    fn send(&mut self, network: &mut Network<'_>, order: usize, decision: &Decision) {
        let Decision::Assigned(assignment) = decision else {
            unreachable!("no simulated request is sheddable");
        };
        let rank = assignment.plan.first().engine.index();
        let engine = network.case.engine(rank);
        if self.omission != Some(Omission::StalledRanks) {
            let known = scheduler::Request::default();
            self.scheduler.announce(
                network.time(),
                request_id(order),
                known,
                assignment.placement(),
            );
        }
        let placed = &network.case.orders[order];
        let cached_tokens = u64::from(assignment.plan.first().cached.all);
        let form = if placed.is_streamed() {
            ResponseForm::Streamed
        } else {
            ResponseForm::Whole
        };
        let open = OpenAttempt {
            work: AttemptWork {
                form,
                uncached_tokens: placed.request.tokens.saturating_sub(cached_tokens),
                cached_tokens,
                blame: Blame::Own,
            },
            sent_at: network.time(),
            rank: Some(rank as u32),
            ..OpenAttempt::default()
        };
        let accepted = self
            .accepted
            .get_mut(&order)
            .expect("the request is accepted");
        let attempt = self.breakers.begin(
            network.time(),
            &mut accepted.history,
            self.keys[engine],
            Blame::Own,
        );
        let call = network.send(rank, Some(order));
        accepted.sent = Some(Sent {
            call,
            attempt,
            open,
        });
    }

    /// Ends the request's attempt, or its wait in the queue.
    fn end_attempt(&mut self, now: Duration, order: usize, outcome: Outcome) {
        let accepted = self
            .accepted
            .get_mut(&order)
            .expect("the request is accepted");
        let ending = match accepted.sent.take() {
            Some(sent) => self
                .breakers
                .end(now, &mut accepted.history, sent.attempt, outcome),
            None => Ending::Cancelled,
        };
        self.scheduler.finish(now, request_id(order), ending);
    }

    fn finish(&mut self, network: &mut Network<'_>, order: usize, answer: Answer) {
        let accepted = self
            .accepted
            .remove(&order)
            .expect("the request is accepted");
        self.breakers.finish(network.time(), accepted.history);
        self.shedder.release(accepted.charge);
        network.answer(order, answer);
    }

    fn retry_targets(&self, order: usize, failure: Failure) -> Option<RetryTargets> {
        let history = &self.accepted[&order].history;
        self.breakers.retry_targets(history, failure, &self.keys)
    }

    /// Ends an attempt that has failed, and retries the request if the rules allow it.
    fn fail(&mut self, network: &mut Network<'_>, order: usize, failure: Failure) {
        let sent = self.accepted[&order].sent.as_ref();
        let may_retry = sent.is_some_and(|sent| !sent.open.has_output);
        self.end_attempt(
            network.time(),
            order,
            Outcome::Failed { failure, may_retry },
        );
        if may_retry && let Some(targets) = self.retry_targets(order, failure) {
            let accepted = self
                .accepted
                .get_mut(&order)
                .expect("the request is accepted");
            accepted.queue_timeout = None;
            self.breakers.pay(&accepted.history, &targets);
            self.route(network, order, &targets.engines);
        } else {
            self.finish(network, order, Answer::Failed);
        }
    }

    fn scheduled_call(&self, order: usize) -> Option<Call> {
        self.accepted[&order].sent.as_ref().map(|sent| sent.call)
    }

    /// Ends the oldest requests until the accepted ones fit. Only [`Omission::RefusalOnArrival`]
    /// does that.
    fn make_room(&mut self, network: &mut Network<'_>) {
        while self.shedder.accepted_bytes() > network.case.memory_bytes
            && let Some(order) = self.accepted.keys().next().copied()
        {
            if let Some(call) = self.scheduled_call(order) {
                network.abort(call);
            }
            self.end_attempt(network.time(), order, Outcome::Cancelled);
            self.finish(network, order, Answer::Failed);
        }
    }

    /// Returns the attempts at an engine, with their orders.
    fn sent_to(&self, engine: usize) -> impl Iterator<Item = (usize, &Sent)> {
        let all = self
            .accepted
            .iter()
            .filter_map(|(order, accepted)| Some((*order, accepted.sent.as_ref()?)));
        all.filter(move |(_, sent)| sent.call.engine == engine)
    }

    fn leave(&mut self, network: &mut Network<'_>, engine: usize, hang: Hang) {
        let judge = |(order, sent): (usize, &Sent)| (order, sent.call, hang.verdict(&sent.open));
        for (order, call, verdict) in self.sent_to(engine).map(judge).collect::<Vec<_>>() {
            let ends = match verdict {
                Verdict::Stay => false,
                Verdict::Leave => self.retry_targets(order, Failure::Left).is_some(),
                Verdict::EndWithError => true,
            };
            if ends {
                network.abort(call);
                self.fail(network, order, Failure::Left);
            }
        }
    }

    fn end_probe(&mut self, now: Duration, engine: usize, result: Probe) {
        self.watches[engine].probe = None;
        self.breakers.probed(now, self.keys[engine], result);
    }

    /// Reads an engine's metrics, and the tokens of its streams.
    fn read(&mut self, network: &Network<'_>, engine: usize) {
        let now = network.time();
        if network.is_dead(engine) {
            self.breakers
                .set_presence(now, self.keys[engine], Presence::Unreachable);
            self.watches[engine].steps.clear();
            return;
        }
        self.breakers
            .set_presence(now, self.keys[engine], Presence::Up);
        let ranks = network.case.ranks(engine);
        let has_ranks = ranks.len() > 1;
        let counts_steps = network.has_metrics() && network.case.counts_steps;
        for rank in ranks {
            let server = &network.servers[rank];
            if network.has_metrics() {
                let metrics = server.gauges();
                let scrape = EngineScrape::default()
                    .with_running(metrics.running as u32)
                    .with_waiting(metrics.waiting as u32)
                    .with_kv_usage(metrics.usage);
                self.scheduler
                    .record_scrape(now, &[EngineId(rank as u32)], scrape);
            }
            let mut shows_steps = counts_steps;
            for (order, tokens) in network.streams(rank) {
                self.scheduler
                    .record_output(now, request_id(order), tokens as u32);
                shows_steps = true;
            }
            let watch = &mut self.watches[engine];
            let steps = server.steps(network.now);
            let steps_before = watch.steps.insert(rank, steps).unwrap_or(0);
            if steps != steps_before && shows_steps {
                watch.worked_at = Some(now);
            }
            if counts_steps && has_ranks {
                let worked_at = watch.rank_work.entry(rank).or_insert(now);
                if steps != steps_before {
                    *worked_at = now;
                }
            }
        }
    }

    fn act(&mut self, network: &mut Network<'_>, action: Action) {
        match action {
            Action::Probe(key) => {
                let engine = self.engine_position(key);
                let call = network.send_to_engine(engine, None);
                self.watches[engine].probe = Some((call, network.time() + PROBE_TIMEOUT));
            }
            Action::Hangs(key, hang) => self.leave(network, self.engine_position(key), hang),
            Action::Changed(_, Condition::Open { .. }) => network.tally.ejections += 1,
            Action::Changed(..) | Action::Rejected(_) => {}
        }
    }
}

impl Balancer for Gateway {
    fn arrive(&mut self, network: &mut Network<'_>, order: usize) {
        let placed = &network.case.orders[order];
        let flow = FlowId(placed.request.client.flow);
        let refuses = self.omission != Some(Omission::RefusalOnArrival);
        if refuses && self.shedder.check(flow, placed.bytes()).is_err() {
            return network.answer(order, Answer::Failed);
        }
        let case = network.case;
        let charge = self.shedder.charge(flow, placed.bytes());
        let is_memory_short = self.shedder.accepted_bytes() > case.memory_bytes / 2;
        let queue_timeout = if is_memory_short && !case.has_admission {
            Duration::ZERO
        } else if case.has_priorities && !placed.is_interactive() {
            Duration::MAX
        } else {
            DEFAULT_QUEUE_TIMEOUT
        };
        let accepted = Accepted {
            charge,
            history: self.breakers.arrive(GROUP, flow),
            sent: None,
            queue_timeout: Some(queue_timeout),
            offered: Vec::new(),
        };
        self.accepted.insert(order, accepted);
        self.route(network, order, &self.eligible());
        if !refuses {
            self.make_room(network);
        }
    }

    fn hear(&mut self, network: &mut Network<'_>, call: Call, reply: Reply) {
        let now = network.time();
        if reply == Reply::NotConnected {
            self.breakers
                .set_presence(now, self.keys[call.engine], Presence::Unreachable);
        }
        let Some(order) = call.order else {
            let result = match reply {
                Reply::FirstOutput | Reply::Served => Probe::Served,
                Reply::Rejected => Probe::Rejected,
                Reply::Refused => Probe::Refused,
                Reply::NotConnected => Probe::NotListening,
                Reply::Error => Probe::Erred,
                Reply::Broken => Probe::Failed,
            };
            return self.end_probe(now, call.engine, result);
        };
        match reply {
            Reply::FirstOutput => {
                let accepted = self
                    .accepted
                    .get_mut(&order)
                    .expect("the request is accepted");
                let sent = accepted.sent.as_mut().expect("the call is open");
                sent.open.has_output = true;
                self.breakers.first_output(now, &mut accepted.history);
                if sent.open.work.form == ResponseForm::Streamed {
                    self.scheduler.end_prefill(now, request_id(order));
                }
            }
            Reply::Served => {
                if network.case.fleet[0].stages == Stages::PrefillAndDecode {
                    let tokens = network.case.orders[order].request.output;
                    self.scheduler
                        .record_output(now, request_id(order), tokens as u32);
                }
                self.end_attempt(now, order, Outcome::Served);
                self.finish(network, order, Answer::Served);
            }
            Reply::NotConnected => self.fail(network, order, Failure::NotSent),
            Reply::Refused => self.fail(network, order, Failure::Refused),
            Reply::Error => self.fail(network, order, Failure::Error),
            Reply::Broken => self.fail(network, order, Failure::Broken),
            Reply::Rejected => self.fail(network, order, Failure::Rejected),
        }
    }

    fn cancel(&mut self, network: &mut Network<'_>, order: usize) {
        if let Some(call) = self.scheduled_call(order) {
            network.close(call);
        }
        self.end_attempt(network.time(), order, Outcome::Cancelled);
        self.finish(network, order, Answer::Failed);
    }

    fn tick(&mut self, network: &mut Network<'_>) {
        let now = network.time();
        let mut dead = EngineSet::default();
        let mut open = Vec::new();
        for engine in 0..self.keys.len() {
            self.read(network, engine);
            if network.is_dead(engine) {
                dead.extend(network.case.ranks(engine).map(|rank| EngineId(rank as u32)));
            }
            if let Some((call, ends_at)) = self.watches[engine].probe
                && ends_at <= now
            {
                network.close(call);
                self.end_probe(now, engine, Probe::TimedOut);
            }
            open.push(
                self.sent_to(engine)
                    .map(|(_, sent)| sent.open)
                    .collect::<Vec<_>>(),
            );
        }
        let shows_work = |engine: usize| {
            let is_idle = network
                .case
                .ranks(engine)
                .all(|rank| network.servers[rank].requests() == 0);
            network.has_metrics() && (network.case.counts_steps || is_idle)
        };
        let rank_work = |watch: &Watch| -> Vec<_> {
            let work = |(rank, worked_at): (&usize, &Duration)| RankWork {
                rank: *rank as u32,
                worked_at: Some(*worked_at),
            };
            watch.rank_work.iter().map(work).collect()
        };
        let ranks: Vec<_> = self.watches.iter().map(rank_work).collect();
        let observe = |engine: usize| Observation {
            ranks: &ranks[engine],
            engine: self.keys[engine],
            worked_at: self.watches[engine].worked_at,
            metrics: if shows_work(engine) {
                MetricsView::ShowsWork
            } else {
                MetricsView::HidesWork
            },
            open: &open[engine],
        };
        let observations: Vec<_> = (0..self.keys.len()).map(observe).collect();
        self.breakers.tick(now, &observations);
        // The node knows which engines are down, but not which ones the gateway has ejected.
        self.scheduler.set_unwanted(&dead);
        self.offer_new_engines(network);
    }

    fn advance(&mut self, network: &mut Network<'_>) {
        if self.queue_ticks.has_fired(network.now) {
            self.scheduler.tick(network.time());
        }
        loop {
            for (id, decision) in self.scheduler.dispatch(network.time()) {
                let decision = decision.expect("no engine is removed");
                let eligible = self.eligible();
                if let Decision::Assigned(assignment) = &decision
                    && let engine = network.case.engine(assignment.plan.first().engine.index())
                    && !eligible.contains(&self.keys[engine])
                {
                    // The engine was ejected while the request waited.
                    self.route(network, id.0 as usize, &eligible);
                } else {
                    self.send(network, id.0 as usize, &decision);
                }
            }
            let actions = self.breakers.take_actions();
            if actions.is_empty() {
                return;
            }
            for action in actions {
                self.act(network, action);
            }
        }
    }

    fn next_time(&self) -> f64 {
        if self.scheduler.queue_load().requests == 0 {
            return f64::INFINITY;
        }
        self.queue_ticks.next
    }

    fn is_settled(&self) -> bool {
        let mut engines = self.candidates.engines().iter();
        self.accepted.is_empty()
            && self.shedder.accepted_bytes() == 0
            && self.breakers.is_settled()
            && self.scheduler.queue_load().requests == 0
            && engines.all(|engine| self.scheduler.load(engine).requests == 0)
    }
}
