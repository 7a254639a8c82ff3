//! Drives kvindex's scheduler with the intervals of a node. Reports of each replica arrive in batches, as from a client.

use foldhash::HashMap;
use kvindex_demo::model::{EngineModel, Metrics};
use kvindex_scheduler::{
    self as scheduler, Cached, Candidate, Ending, EngineId, Hint, Prefix, Reason, RequestId,
    Scheduler,
};

use crate::client::{Delivery, Lookup};
use crate::router::{Progress, Response, Router, Timer, World};
use crate::scenario::Scenario;
use crate::setup::Routing;
use crate::trace::Request;

/// Seconds between two checks of the prefills' progress, two matches of a held request, and two readings of metrics.
const TICK_S: f64 = 0.05;
const REFRESH_S: f64 = 0.25;
const SCRAPE_S: f64 = 1.0;
/// Age of a reading in seconds, when the scheduler gets it.
const READING_AGE_S: f64 = 0.1;
/// Seconds that a report takes, and between two batches of a replica.
const REPORT_S: f64 = 0.001;
const REPORT_PAUSE_S: f64 = 0.005;

pub(crate) struct ScheduledRouter<'a> {
    routing: Routing,
    scenario: &'a Scenario<'a>,
    /// One, or without a node one for each replica.
    schedulers: Vec<Scheduler>,
    replicas: Vec<Replica>,
    /// The requests whose progress is followed in the index, with their engines.
    prefills: Vec<(usize, usize)>,
    ticks: Timer,
    refreshes: Timer,
    scrapes: Timer,
    /// The metrics of all engines that are on their way, and when they arrive.
    readings: Option<(f64, Vec<Metrics>)>,
    /// The number of requests that have arrived and not ended.
    open: usize,
    routed: Vec<(usize, usize)>,
}

#[derive(Default)]
struct Replica {
    reports: Vec<Response>,
    /// When they arrive, or when the last batch did.
    reports_at: f64,
    /// Without a node: where each conversation was sent last.
    last_routes: HashMap<u64, Hint>,
}

impl<'a> ScheduledRouter<'a> {
    pub(crate) fn new(routing: Routing, scenario: &'a Scenario<'a>) -> Self {
        let (count, scrape_s) = match routing {
            Routing::NoNode(scrape_s) => (scenario.replicas, scrape_s),
            _ => (1, SCRAPE_S),
        };
        let mut schedulers = Vec::from_iter((0..count).map(|_| Scheduler::default()));
        let caches = scenario
            .fleet
            .iter()
            .map(|member| member.spec.cache_tokens());
        schedulers[0].set_cache_tokens(caches.min().unwrap_or(0));
        Self {
            routing,
            scenario,
            schedulers,
            replicas: (0..scenario.replicas).map(|_| Replica::default()).collect(),
            readings: None,
            open: 0,
            prefills: Vec::new(),
            ticks: Timer::new(TICK_S),
            refreshes: Timer::new(REFRESH_S),
            scrapes: Timer::new(scrape_s),
            routed: Vec::new(),
        }
    }

    fn has_node(&self) -> bool {
        !matches!(self.routing, Routing::NoNode(_))
    }

    fn is_matched(&self, request: &Request) -> bool {
        self.has_node() && request.client.lookup == Lookup::Answered
    }

    fn scheduler_of(&mut self, replica: usize) -> &mut Scheduler {
        let position = replica % self.schedulers.len();
        &mut self.schedulers[position]
    }

    fn candidates(&self, world: &World, request: &Request) -> Vec<Candidate> {
        let candidate = |engine| {
            let tokens = if self.is_matched(request) {
                indexed_tokens(self.scenario, world, engine, request)
            } else {
                0
            };
            Candidate {
                cached: Cached::on_device(tokens),
                ..Candidate::new(EngineId(engine as u64))
            }
        };
        (0..world.joined).map(candidate).collect()
    }

    fn describe(&self, world: &World, replica: usize, request: &Request) -> scheduler::Request {
        let tokens = request.tokens as u32;
        let matched = scheduler::Request {
            conversation: Some(request.conversation),
            is_streamed: request.client.delivery == Delivery::Streamed,
            ..scheduler::Request::matched(tokens)
        };
        if self.is_matched(request) {
            let max_hold = if self.routing == Routing::Scheduler {
                scheduler::DEFAULT_MAX_HOLD
            } else {
                0.0
            };
            return scheduler::Request {
                prefix: Prefix::new(&request.blocks, self.scenario.block_tokens() as u32, 0),
                max_hold,
                ..matched
            };
        }
        if self.has_node() {
            return scheduler::Request {
                known_tokens: 0,
                ..matched
            };
        }
        let agreed =
            EngineId(fastrand::Rng::with_seed(request.conversation).u64(..world.joined as u64));
        let by_hash = if request.has_history {
            Hint::Sent(agreed, tokens)
        } else {
            Hint::Agreed(agreed)
        };
        let hint = self.replicas[replica]
            .last_routes
            .get(&request.conversation)
            .copied()
            .unwrap_or(by_hash);
        scheduler::Request {
            known_tokens: 0,
            hint: Some(hint),
            ..matched
        }
    }

    fn dispatch(&mut self, now: f64, replica: usize) {
        for (id, assignment) in self.scheduler_of(replica).dispatch(now) {
            let request = &self.scenario.requests[id.0 as usize];
            let engine = assignment.prefill.engine;
            self.routed.push((request.number, engine.0 as usize));
            if self.is_matched(request) {
                self.prefills.push((request.number, engine.0 as usize));
            } else if !self.has_node()
                && matches!(
                    assignment.reason,
                    Reason::SameConversation | Reason::ConversationHash
                )
            {
                let hint = Hint::Sent(engine, request.tokens as u32);
                self.replicas[replica]
                    .last_routes
                    .insert(request.conversation, hint);
            }
        }
    }

    fn deliver_reports(&mut self, now: f64, replica: usize) {
        for report in std::mem::take(&mut self.replicas[replica].reports) {
            let scheduler = self.scheduler_of(replica);
            let id = RequestId(report.request as u64);
            match report.progress {
                Progress::FirstToken => scheduler.end_prefill(now, id),
                Progress::End => {
                    scheduler.finish(now, id, Ending::Served);
                    self.open -= 1;
                }
            }
        }
        self.dispatch(now, replica);
    }

    fn tick(&mut self, world: &World) {
        self.prefills.retain(|&(request, engine)| {
            let tokens = indexed_tokens(
                self.scenario,
                world,
                engine,
                &self.scenario.requests[request],
            );
            self.schedulers[0].record_cached(
                world.now,
                RequestId(request as u64),
                EngineId(engine as u64),
                tokens,
            )
        });
        self.schedulers
            .iter_mut()
            .for_each(|scheduler| scheduler.tick(world.now));
        if self.refreshes.has_fired(world.now) {
            for (id, _) in Vec::from_iter(self.schedulers[0].held()) {
                let candidates = self.candidates(world, &self.scenario.requests[id.0 as usize]);
                self.schedulers[0].refresh(id, candidates);
            }
        }
        self.dispatch(world.now, 0);
    }
}

fn indexed_tokens(scenario: &Scenario<'_>, world: &World, engine: usize, request: &Request) -> u32 {
    world.index.prefix(engine, &request.blocks) as u32 * scenario.block_tokens() as u32
}

impl Router for ScheduledRouter<'_> {
    fn arrive(&mut self, world: &World, replica: usize, number: usize) {
        let request = &self.scenario.requests[number];
        let described = self.describe(world, replica, request);
        let candidates = self.candidates(world, request);
        let submitted = self.scheduler_of(replica).submit(
            world.now,
            RequestId(number as u64),
            described,
            candidates,
        );
        self.open += 1;
        submitted.expect("every simulated engine is a candidate");
        self.dispatch(world.now, replica);
    }

    fn respond(&mut self, now: f64, response: Response) {
        let delivery = self.scenario.requests[response.request].client.delivery;
        if response.progress == Progress::FirstToken && delivery == Delivery::Whole {
            return;
        }
        let Replica {
            reports,
            reports_at,
            ..
        } = &mut self.replicas[response.replica];
        if reports.is_empty() {
            *reports_at = now.max(*reports_at + REPORT_PAUSE_S) + REPORT_S;
        }
        reports.push(response);
    }

    fn advance(&mut self, world: &World) {
        for replica in 0..self.replicas.len() {
            if !self.replicas[replica].reports.is_empty()
                && self.replicas[replica].reports_at <= world.now
            {
                self.deliver_reports(world.now, replica);
            }
        }
        if self.readings.is_none() && self.scrapes.has_fired(world.now) {
            let metrics = world.engines[..world.joined]
                .iter()
                .map(EngineModel::metrics);
            self.readings = Some((world.now + READING_AGE_S, metrics.collect()));
        }
        if let Some((_, readings)) = self.readings.take_if(|(at, _)| *at <= world.now) {
            for (engine, metrics) in (0..).zip(readings) {
                for scheduler in &mut self.schedulers {
                    scheduler.record_metrics(
                        world.now,
                        &[EngineId(engine)],
                        metrics.waiting,
                        metrics.running,
                    );
                }
            }
        }
        if self.ticks.has_fired(world.now) {
            self.tick(world);
        }
    }

    fn next_time(&self) -> f64 {
        if self.open == 0 {
            return f64::INFINITY;
        }
        // Without held requests and prefills, a tick can wait for the next change of the world.
        let tick = if self.schedulers[0].held().len() > 0 || !self.prefills.is_empty() {
            self.ticks.next
        } else {
            f64::INFINITY
        };
        let reading = self
            .readings
            .as_ref()
            .map_or(self.scrapes.next, |(at, _)| *at);
        self.replicas
            .iter()
            .filter(|it| !it.reports.is_empty())
            .map(|it| it.reports_at)
            .fold(tick.min(reading), f64::min)
    }

    fn take_routed(&mut self) -> Vec<(usize, usize)> {
        std::mem::take(&mut self.routed)
    }
}
