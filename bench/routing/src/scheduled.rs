//! Drives kvindex's scheduler with the intervals of a node. Reports of each replica arrive in batches, as from a client.

use foldhash::HashMap;
use kvindex_scheduler::{
    self as scheduler, Cached, Candidate, Ending, EngineId, Hint, Prefix, Reason, RequestId,
    Scheduler,
};

use crate::router::{Router, Timer, World};
use crate::setup::{Routing, Setup};
use crate::trace::{BLOCK_TOKENS, Request};
use kvindex_demo::model::EngineEvent;

/// Seconds between two checks of the prefills' progress, two matches of a held request, and two readings of metrics.
const TICK_S: f64 = 0.05;
const REFRESH_S: f64 = 0.25;
const SCRAPE_S: f64 = 1.0;
/// Seconds that a report takes, and between two batches of a replica.
const REPORT_S: f64 = 0.001;
const REPORT_PAUSE_S: f64 = 0.005;

pub(crate) struct ScheduledRouter<'a> {
    setup: Setup,
    requests: &'a [Request],
    /// One, or without a node one for each replica.
    schedulers: Vec<Scheduler>,
    replicas: Vec<Replica>,
    /// The requests whose progress is followed in the index, with their engines.
    prefills: Vec<(usize, usize)>,
    ticks: Timer,
    refreshes: Timer,
    scrapes: Timer,
    routed: Vec<(usize, usize)>,
}

#[derive(Default)]
struct Replica {
    reports: Vec<EngineEvent>,
    /// When they arrive, or when the last batch did.
    reports_at: f64,
    /// Without a node: where each conversation was sent last.
    last_routes: HashMap<u64, Hint>,
}

impl<'a> ScheduledRouter<'a> {
    pub(crate) fn new(setup: Setup, requests: &'a [Request]) -> Self {
        let (count, scrape_s) = match setup.routing {
            Routing::NoNode(scrape_s) => (setup.replicas, scrape_s),
            _ => (1, SCRAPE_S),
        };
        let mut schedulers = Vec::from_iter((0..count).map(|_| Scheduler::default()));
        schedulers[0].set_cache_tokens(setup.cache_blocks as u64 * BLOCK_TOKENS);
        Self {
            setup,
            requests,
            schedulers,
            replicas: (0..setup.replicas).map(|_| Replica::default()).collect(),
            prefills: Vec::new(),
            ticks: Timer::new(TICK_S),
            refreshes: Timer::new(REFRESH_S),
            scrapes: Timer::new(scrape_s),
            routed: Vec::new(),
        }
    }

    fn has_node(&self) -> bool {
        !matches!(self.setup.routing, Routing::NoNode(_))
    }

    fn scheduler_of(&mut self, replica: usize) -> &mut Scheduler {
        let position = replica % self.schedulers.len();
        &mut self.schedulers[position]
    }

    fn candidates(&self, world: &World, request: &Request) -> Vec<Candidate> {
        let candidate = |engine| {
            let tokens = if self.has_node() {
                indexed_tokens(world, engine, request)
            } else {
                0
            };
            Candidate {
                cached: Cached::on_device(tokens),
                ..Candidate::new(EngineId(engine as u64))
            }
        };
        (0..self.setup.engines).map(candidate).collect()
    }

    fn describe(&self, replica: usize, request: &Request) -> scheduler::Request {
        let tokens = request.tokens as u32;
        let matched = scheduler::Request {
            conversation: Some(request.conversation),
            ..scheduler::Request::matched(tokens)
        };
        if self.has_node() {
            let max_hold = if self.setup.routing == Routing::Scheduler {
                scheduler::DEFAULT_MAX_HOLD
            } else {
                0.0
            };
            return scheduler::Request {
                prefix: Prefix::new(&request.blocks, BLOCK_TOKENS as u32, 0),
                max_hold,
                ..matched
            };
        }
        let agreed = EngineId(
            fastrand::Rng::with_seed(request.conversation).u64(..self.setup.engines as u64),
        );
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
            let request = &self.requests[id.0 as usize];
            let engine = assignment.prefill.engine;
            self.routed.push((request.number, engine.0 as usize));
            if self.has_node() {
                self.prefills.push((request.number, engine.0 as usize));
            } else if matches!(
                assignment.reason,
                Reason::SameConversation | Reason::ConversationHash
            ) {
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
            match report {
                EngineEvent::FirstToken { request, .. } => {
                    scheduler.end_prefill(now, RequestId(request as u64));
                }
                EngineEvent::Finished(request) => {
                    scheduler.finish(now, RequestId(request as u64), Ending::Served);
                }
                EngineEvent::Stored { .. } | EngineEvent::Removed(_) => {}
            }
        }
        self.dispatch(now, replica);
    }

    fn tick(&mut self, world: &World) {
        self.prefills.retain(|&(request, engine)| {
            let tokens = indexed_tokens(world, engine, &self.requests[request]);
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
                let candidates = self.candidates(world, &self.requests[id.0 as usize]);
                self.schedulers[0].refresh(id, candidates);
            }
        }
        self.dispatch(world.now, 0);
    }
}

fn indexed_tokens(world: &World, engine: usize, request: &Request) -> u32 {
    world.index.prefix(engine, &request.blocks) as u32 * BLOCK_TOKENS as u32
}

impl Router for ScheduledRouter<'_> {
    fn arrive(&mut self, world: &World, replica: usize, number: usize) {
        let request = &self.requests[number];
        let described = self.describe(replica, request);
        let candidates = self.candidates(world, request);
        let submitted = self.scheduler_of(replica).submit(
            world.now,
            RequestId(number as u64),
            described,
            candidates,
        );
        submitted.expect("every simulated engine is a candidate");
        self.dispatch(world.now, replica);
    }

    fn respond(&mut self, now: f64, replica: usize, _: usize, event: &EngineEvent) {
        let Replica {
            reports,
            reports_at,
            ..
        } = &mut self.replicas[replica];
        if reports.is_empty() {
            *reports_at = now.max(*reports_at + REPORT_PAUSE_S) + REPORT_S;
        }
        reports.push(event.clone());
    }

    fn advance(&mut self, world: &World) {
        for replica in 0..self.replicas.len() {
            if !self.replicas[replica].reports.is_empty()
                && self.replicas[replica].reports_at <= world.now
            {
                self.deliver_reports(world.now, replica);
            }
        }
        if self.scrapes.has_fired(world.now) {
            for (engine, metrics) in (0..).zip(world.engines.iter().map(|engine| engine.metrics()))
            {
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
        // Without held requests, a tick can wait for the next change of the world.
        let tick = if self.schedulers[0].held().len() > 0 {
            self.ticks.next
        } else {
            f64::INFINITY
        };
        self.replicas
            .iter()
            .filter(|it| !it.reports.is_empty())
            .map(|it| it.reports_at)
            .fold(tick, f64::min)
    }

    fn take_routed(&mut self) -> Vec<(usize, usize)> {
        std::mem::take(&mut self.routed)
    }
}
