//! The event loop: runs one scenario with one policy.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use kvindex_emulator::model::{EngineEvent, EngineModel, Job, PeerNetwork};
use kvindex_scheduler::Plan;

use crate::balancers::KeyRouter;
use crate::client::Path;
use crate::example::ExampleRouter;
use crate::figures::{Figures, Run, Served};
pub use crate::index::EVENT_LAG_S;
use crate::index::LaggingIndex;
use crate::peers::PeerRouter;
use crate::router::{Progress, Response, Routed, Router, World};
use crate::scenario::{EngineChange, FleetChange, Patience, Scenario, Usage};
use crate::scheduled::ScheduledRouter;
use crate::setup::{Routing, Setup};
use crate::trace::{Request, block_count};
use crate::traffic::{Start, Traffic};

/// Seconds from a router to an engine's queue, without the time for the prompt's tokens.
const HOP_S: f64 = 0.005;
/// The requests that open connections have the numbers from this one on in their engines.
const FIRST_OPENING: usize = usize::MAX / 2;

/// Follows a replay.
pub trait Observer {
    /// A request was sent to an engine.
    fn routed(&mut self, _now: f64, _request: &Request, _engine: usize, _engines: &[EngineModel]) {}

    /// An engine has ended a step with this event.
    fn handle_event(
        &mut self,
        _now: f64,
        _engine: usize,
        _event: &EngineEvent,
        _engines: &[EngineModel],
    ) {
    }
}

impl Observer for () {}

/// A request reaches a router, or this engine.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Arrival {
    /// The bits of a positive `f64`, which have its order.
    time: u64,
    request: usize,
    engine: Option<usize>,
}

/// A request that has arrived.
#[derive(Clone, Copy)]
struct Arrived {
    served: Served,
    /// `None` while it waits in a router.
    plan: Option<Plan<usize>>,
    has_first_token: bool,
    unfinished_choices: u32,
}

struct Replay<'a> {
    scenario: &'a Scenario<'a>,
    world: World,
    network: PeerNetwork,
    router: Box<dyn Router + 'a>,
    traffic: Traffic,
    observer: &'a mut dyn Observer,
    /// The arrivals that depend on no answer, the next one last. They would only slow down the
    /// heap.
    starts: Vec<Arrival>,
    arrivals: BinaryHeap<Reverse<Arrival>>,
    /// Those that are still to come.
    changes: &'a [FleetChange],
    /// By request.
    arrived: Vec<Option<Arrived>>,
    open: usize,
    /// The number of requests that have waited longer than [`Patience::Wait`] allows.
    late: usize,
}

/// Replays a whole trace. Returns the figures of the run, or [`Figures::OVERLOADED`].
///
/// # Panics
/// Panics if there is no request, or if one does not fit into an engine's memory.
pub fn replay(requests: &[Request], setup: Setup, observer: &mut dyn Observer) -> Figures {
    let run = run(&setup.scenario(requests), setup.routing, observer);
    run.map_or(Figures::OVERLOADED, |run| run.figures())
}

/// Returns `None` if the scenario's patience ends.
///
/// # Panics
/// Panics if a request never ends.
pub(crate) fn run(
    scenario: &Scenario<'_>,
    routing: Routing,
    observer: &mut dyn Observer,
) -> Option<Run> {
    let mut starts: Vec<_> = scenario
        .traffic
        .starts
        .iter()
        .map(|start| Arrival::at_router(*start))
        .collect();
    starts.sort_unstable_by(|one, other| other.cmp(one));
    let mut replay = Replay {
        scenario,
        world: World {
            now: 0.0,
            index: LaggingIndex::new(block_count(scenario.requests)),
            engines: scenario
                .fleet
                .iter()
                .map(|member| EngineModel::new(member.spec))
                .collect(),
            joined: 0,
        },
        network: PeerNetwork::new(scenario.fleet.len(), scenario.link_token_s()),
        router: match routing {
            Routing::Peer(peer) => Box::new(PeerRouter::new(peer, scenario)),
            Routing::Balancer(balancer) => Box::new(KeyRouter::new(balancer, scenario)),
            Routing::Example => Box::new(ExampleRouter::new(scenario)),
            _ => Box::new(ScheduledRouter::new(routing, scenario)),
        },
        traffic: scenario.traffic.clone(),
        observer,
        starts,
        arrivals: BinaryHeap::new(),
        changes: &scenario.changes,
        arrived: vec![None; scenario.requests.len()],
        open: 0,
        late: 0,
    };
    while replay.step() {
        if replay.is_hopeless() {
            return None;
        }
        if replay.is_cut_off() {
            break;
        }
    }
    assert!(
        replay.open == 0 || replay.is_cut_off(),
        "requests were never served; is the cache too small for them?"
    );
    let served = replay
        .arrived
        .iter()
        .flatten()
        .map(|arrived| arrived.served);
    let is_routed = |served: &Served| scenario.requests[served.request].client.path == Path::Router;
    Some(Run {
        served: served.filter(is_routed).collect(),
        measured: replay.traffic.measured,
    })
}

impl Arrival {
    fn at_router(start: Start) -> Self {
        Self {
            time: start.at_s.to_bits(),
            request: start.request,
            engine: None,
        }
    }
}

impl Replay<'_> {
    fn is_cut_off(&self) -> bool {
        matches!(self.scenario.patience, Patience::MeasuredTime)
            && self.world.now >= self.traffic.measured.end
    }

    fn is_hopeless(&self) -> bool {
        match self.scenario.patience {
            Patience::Endless | Patience::MeasuredTime => false,
            Patience::OpenRequests(most) => self.open > most,
            Patience::Wait { requests, .. } => self.late > requests,
        }
    }

    fn next_arrival_at(&mut self) -> f64 {
        if let Some(start) = self.starts.last()
            && self.arrivals.peek().is_none_or(|next| *start < next.0)
        {
            self.arrivals.extend(self.starts.pop().map(Reverse));
        }
        self.arrivals
            .peek()
            .map_or(f64::INFINITY, |next| f64::from_bits(next.0.time))
    }

    /// Processes the next event. Returns false after the last one.
    fn step(&mut self) -> bool {
        let arrival_at = self.next_arrival_at();
        let mut step_ends_at = f64::INFINITY;
        let mut engine = 0;
        for (number, model) in self.world.engines.iter().enumerate() {
            if model.next_time() < step_ends_at {
                step_ends_at = model.next_time();
                engine = number;
            }
        }
        let now = step_ends_at.min(arrival_at).min(self.router.next_time());
        if now.is_infinite() {
            return false;
        }
        self.world.now = now;
        let to_come = &self.scenario.fleet[self.world.joined..];
        self.world.joined += to_come
            .iter()
            .take_while(|member| member.joins_at_s <= now)
            .count();
        self.world.index.advance(now);
        self.router.advance(&self.world);
        self.change_fleet();
        if step_ends_at == now {
            let events = self.world.engines[engine].end_steps();
            self.network
                .start_pulls(now, &mut self.world.engines, engine);
            for event in events {
                self.handle_event(engine, event);
            }
        } else if arrival_at == now
            && let Some(Reverse(arrival)) = self.arrivals.pop()
        {
            let request = &self.scenario.requests[arrival.request];
            match arrival.engine {
                Some(engine) => self.submit(request, engine),
                None => self.arrive(request),
            }
        }
        self.send_from_router();
        true
    }

    fn send_from_router(&mut self) {
        for Routed { request, plan } in self.router.take_routed() {
            let request = &self.scenario.requests[request];
            self.observer
                .routed(self.world.now, request, *plan.first(), &self.world.engines);
            self.follow(request, plan);
        }
        for opening in self.router.take_openings() {
            let job = Job {
                number: FIRST_OPENING + opening.number,
                tokens: 1,
                output: 1,
                source: Some(opening.source),
                ..Job::default()
            };
            self.submit_job(opening.engine, job);
        }
    }

    fn change_fleet(&mut self) {
        while let Some((next, later)) = self.changes.split_first()
            && next.at_s <= self.world.now
        {
            let engine = next.engine;
            match next.change {
                EngineChange::Slowness(slowness) => {
                    let usual = self.scenario.fleet[engine].spec.slowness;
                    self.world.engines[engine].set_slowness(usual * slowness);
                }
                EngineChange::Drain => {}
                EngineChange::Leave => self.network.remove(engine),
                EngineChange::Freeze { seconds } => {
                    self.network.freeze(engine, next.at_s + seconds);
                }
            }
            self.router.change_fleet(&self.world, *next);
            self.changes = later;
        }
    }

    fn arrive(&mut self, request: &Request) {
        self.open += 1;
        self.arrived[request.number] = Some(Arrived {
            served: Served {
                request: request.number,
                came_s: self.world.now,
                tokens: request.tokens,
                output: request.output,
                ..Served::default()
            },
            plan: None,
            has_first_token: false,
            unfinished_choices: request.client.choices,
        });
        match request.client.path {
            Path::Router => self.router.arrive(
                &self.world,
                self.scenario.replica_for(request),
                request.number,
            ),
            Path::Direct(engine) => self.follow(request, Plan::serve(engine)),
        }
    }

    fn follow(&mut self, request: &Request, plan: Plan<usize>) {
        let arrived = self.arrived_mut(request);
        arrived.plan = Some(plan);
        arrived.served.has_pull = plan.pull().is_some();
        self.send(self.world.now, request, *plan.first());
    }

    fn send(&mut self, sent_at: f64, request: &Request, engine: usize) {
        let tokens_s = self.scenario.conditions.hop_token_s * request.tokens as f64;
        let time = sent_at + HOP_S + tokens_s;
        self.arrivals.push(Reverse(Arrival {
            time: time.to_bits(),
            request: request.number,
            engine: Some(engine),
        }));
    }

    /// As in vLLM, each choice is a request of its own in the engine. A prefill engine is asked for
    /// one.
    fn submit(&mut self, request: &Request, engine: usize) {
        let plan = self.request_plan(request);
        let mut job = request.job();
        if engine == *plan.first() {
            job.source = plan.pull().map(|pull| pull.source);
        } else {
            job.is_transferred = true;
        }
        let choices = if engine == *plan.responder() {
            request.client.choices
        } else {
            1
        };
        for choice in 0..choices {
            let number = self.scenario.job_number(request, choice);
            self.submit_job(
                engine,
                Job {
                    number,
                    ..job.clone()
                },
            );
        }
    }

    fn submit_job(&mut self, engine: usize, job: Job) {
        let now = self.world.now;
        if let Some(source) = job.source {
            self.network.connect(now, engine, source);
        }
        self.world.engines[engine].submit(now, job);
        self.network
            .start_pulls(now, &mut self.world.engines, engine);
    }

    fn handle_event(&mut self, engine: usize, event: EngineEvent) {
        let now = self.world.now;
        self.observer
            .handle_event(now, engine, &event, &self.world.engines);
        match event {
            EngineEvent::Stored { .. }
            | EngineEvent::Removed(_)
            | EngineEvent::HostTierChanged { .. } => {
                if self.scenario.has_events(engine) {
                    let arrives_at = now + self.scenario.conditions.event_lag_s;
                    self.world.index.publish(arrives_at, engine, event);
                }
            }
            EngineEvent::FirstToken {
                request: FIRST_OPENING..,
                ..
            } => {}
            EngineEvent::Finished(job @ FIRST_OPENING..) => {
                self.router.end_opening(now, job - FIRST_OPENING);
            }
            EngineEvent::FirstToken { request, saved } => {
                let request = self.scenario.job_request(request);
                match self.request_plan(request).decoder() {
                    Some(decoder) if *decoder != engine => self.hand_over(request, saved),
                    _ => self.begin_choice(request, engine, saved),
                }
            }
            EngineEvent::Finished(job) => self.end_choice(self.scenario.job_request(job), engine),
        }
    }

    fn arrived_mut(&mut self, request: &Request) -> &mut Arrived {
        self.arrived[request.number]
            .as_mut()
            .expect("an engine has only requests that have arrived")
    }

    fn request_plan(&self, request: &Request) -> Plan<usize> {
        let plan = self.arrived[request.number].and_then(|arrived| arrived.plan);
        plan.expect("an engine has only requests that were routed")
    }

    /// Sends a computed prompt to its decode engine, which gets only the KV that its device lacks.
    fn hand_over(&mut self, request: &Request, saved: u64) {
        let plan = self.request_plan(request);
        let prefiller = *plan.first();
        let decoder = *plan.responder();
        self.arrived_mut(request).served.saved = saved;
        self.respond(request, prefiller, Progress::Prefilled);
        let own_blocks = self.world.engines[decoder].prefix(&request.blocks);
        let tokens = request.tokens - own_blocks as u64 * self.scenario.block_tokens();
        let moved_at = self
            .network
            .transfer(self.world.now, prefiller, decoder, tokens);
        self.send(moved_at, request, decoder);
    }

    fn begin_choice(&mut self, request: &Request, engine: usize, saved: u64) {
        let now = self.world.now;
        let is_pair = self.request_plan(request).is_pair();
        let arrived = self.arrived_mut(request);
        if arrived.has_first_token {
            return;
        }
        arrived.has_first_token = true;
        arrived.served.engine = engine;
        arrived.served.first_token_s = now;
        if !is_pair {
            arrived.served.saved = saved;
        }
        let wait_s = arrived.served.wait_s();
        if matches!(self.scenario.patience, Patience::Wait { seconds, .. } if wait_s > seconds) {
            self.late += 1;
        }
        self.respond(request, engine, Progress::FirstToken);
    }

    fn end_choice(&mut self, request: &Request, engine: usize) {
        if engine != *self.request_plan(request).responder() {
            return;
        }
        let now = self.world.now;
        let arrived = self.arrived_mut(request);
        arrived.unfinished_choices -= 1;
        if arrived.unfinished_choices > 0 {
            return;
        }
        arrived.served.finished_s = now;
        self.open -= 1;
        let next =
            self.traffic
                .next_after(now, request, self.scenario.requests, self.scenario.stages());
        self.arrivals
            .extend(next.map(Arrival::at_router).map(Reverse));
        self.respond(request, engine, Progress::End);
    }

    fn respond(&mut self, request: &Request, engine: usize, progress: Progress) {
        if request.client.path != Path::Router {
            return;
        }
        let has_usage = self.scenario.conditions.usage == Usage::WithCachedTokens;
        let ends_first_engine =
            progress != Progress::FirstToken && engine == *self.request_plan(request).first();
        let saved = self.arrived_mut(request).served.saved;
        let response = Response {
            replica: self.scenario.replica_for(request),
            engine,
            request: request.number,
            progress,
            cached_tokens: (has_usage && ends_first_engine).then_some(saved),
        };
        self.router.respond(self.world.now, response);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::{Balancer, Peer};
    use crate::trace::BLOCK_TOKENS;

    /// Returns 120 conversations that begin with a long prompt and grow by a block in each of ten
    /// turns.
    fn sessions() -> Vec<Request> {
        let request = |number: usize| {
            let session = number as u64 / 10;
            let turn = number as u64 % 10;
            let blocks: Vec<_> = (0..20 + session % 40 + turn)
                .map(|block| 100 * session + block)
                .collect();
            let tokens = blocks.len() as u64 * BLOCK_TOKENS + 9;
            Request {
                number,
                at_s: 40.0 + (number * 7 % 41) as f64,
                tokens,
                output: 50,
                blocks,
                session: Some(session),
                conversation: session,
                has_history: turn > 0,
                ..Request::default()
            }
        };
        (0..1200).map(request).collect()
    }

    #[test]
    fn runs_repeat_and_every_policy_beats_round_robin() {
        let requests = sessions();
        let run = |routing| {
            replay(
                &requests,
                Setup {
                    routing,
                    load: 4.0,
                    ..Setup::default()
                },
                &mut (),
            )
        };
        let round_robin = run(Routing::Peer(Peer::RoundRobin));
        let others = [
            Routing::Scheduler,
            Routing::NoQueue,
            Routing::NoNode,
            Routing::Example,
            Routing::Balancer(Balancer::Hash { bound: 2.0 }),
            Routing::Balancer(Balancer::StickyTable { expiry_s: 600.0 }),
        ];
        for routing in Peer::CACHE_AWARE
            .map(Routing::Peer)
            .into_iter()
            .chain(others)
        {
            let figures = run(routing);
            assert!(
                figures.hit_rate > 0.8 && figures.mean < round_robin.mean / 2.0,
                "{routing:?}: {figures:?}"
            );
            assert_eq!(run(routing), figures, "{routing:?}");
        }
    }

    /// Returns the hit rate of four replicas of a balancer.
    fn hit_rate(balancer: Balancer) -> f64 {
        let setup = Setup {
            routing: Routing::Balancer(balancer),
            decodes: true,
            replicas: 4,
            load: 8.0,
            cache_blocks: 4000,
            ..Setup::default()
        };
        replay(&sessions(), setup, &mut ()).hit_rate
    }

    #[test]
    fn balancers_move_sessions_only_for_their_bound_or_expiry() {
        let endless = f64::INFINITY;
        assert!(hit_rate(Balancer::Hash { bound: endless }) > 0.85);
        assert!(hit_rate(Balancer::StickyTable { expiry_s: endless }) > 0.85);
        assert!(hit_rate(Balancer::StickyTable { expiry_s: 1.0 }) < 0.7);
    }

    #[test]
    fn example_waits_for_its_token_ids() {
        let request = [sessions().remove(0)];
        let wait_s = |routing| {
            let mut scenario = Setup::default().scenario(&request);
            scenario.traffic.measured.start = 0.0;
            scenario.run(routing).served[0].wait_s()
        };
        let extra_s = wait_s(Routing::Example) - wait_s(Routing::Peer(Peer::RoundRobin));
        assert!(
            extra_s > crate::prompt_memory::render_seconds(&request[0]),
            "{extra_s}"
        );
    }
}
