//! Replays one trace under one setup.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::figures::{Figures, Served};
pub use crate::index::EVENT_LAG_S;
use crate::index::LaggingIndex;
use crate::peers::PeerRouter;
use crate::router::{Router, World};
use crate::scheduled::ScheduledRouter;
use crate::setup::{Routing, Setup};
use crate::trace::{BLOCK_TOKENS, Request, block_count};
use crate::traffic::Traffic;
use kvindex_demo::model::{EngineEvent, EngineModel, Stages};

/// Seconds from a router to an engine's queue, and for each token of the prompt.
const HOP_S: f64 = 0.005;
const HOP_TOKEN_S: f64 = 1e-6;
/// A run ends as overloaded with this many open requests for each engine.
const MAX_OPEN: usize = 200;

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

struct Replay<'a> {
    requests: &'a [Request],
    setup: Setup,
    world: World,
    router: Box<dyn Router + 'a>,
    traffic: Traffic<'a>,
    observer: &'a mut dyn Observer,
    arrivals: BinaryHeap<Reverse<Arrival>>,
    served: Vec<Served>,
    open: usize,
}

/// Returns the figures of a run, or [`Figures::OVERLOADED`].
///
/// # Panics
/// Panics if there is no request, or if one does not fit into an engine's memory.
pub fn replay(requests: &[Request], setup: Setup, observer: &mut dyn Observer) -> Figures {
    let stages = if setup.decodes {
        Stages::PrefillAndDecode
    } else {
        Stages::Prefill
    };
    let engine = |number| {
        EngineModel::new(
            setup.cache_blocks,
            BLOCK_TOKENS,
            stages,
            [1.0, setup.slowness][number % 2],
        )
    };
    let (traffic, first) = Traffic::start(requests, setup);
    let mut replay = Replay {
        requests,
        setup,
        world: World {
            now: 0.0,
            index: LaggingIndex::new(block_count(requests)),
            engines: (0..setup.engines).map(engine).collect(),
        },
        router: match setup.routing {
            Routing::Peer(peer) => Box::new(PeerRouter::new(peer, setup, requests)),
            _ => Box::new(ScheduledRouter::new(setup, requests)),
        },
        traffic,
        observer,
        arrivals: BinaryHeap::new(),
        served: vec![Served::default(); requests.len()],
        open: 0,
    };
    first
        .into_iter()
        .for_each(|(time, request)| replay.expect(time, request, None));
    while replay.step() {
        if replay.open > MAX_OPEN * setup.engines {
            return Figures::OVERLOADED;
        }
    }
    assert_eq!(
        replay.open, 0,
        "requests were never served; is the cache too small for them?"
    );
    replay
        .served
        .retain(|served| served.tokens > 0 && replay.traffic.measured.contains(&served.came_s));
    Figures::of(&replay.served)
}

impl Replay<'_> {
    fn expect(&mut self, time: f64, request: usize, engine: Option<usize>) {
        self.arrivals.push(Reverse(Arrival {
            time: time.to_bits(),
            request,
            engine,
        }));
    }

    fn replica_of(&self, request: usize) -> usize {
        fastrand::Rng::with_seed(self.setup.seed << 32 | request as u64)
            .usize(..self.setup.replicas)
    }

    /// Processes the next event. Returns false after the last one.
    fn step(&mut self) -> bool {
        let arrival_at = self
            .arrivals
            .peek()
            .map_or(f64::INFINITY, |next| f64::from_bits(next.0.time));
        let now = self
            .world
            .engines
            .iter()
            .map(EngineModel::next_time)
            .fold(arrival_at.min(self.router.next_time()), f64::min);
        if now.is_infinite() {
            return false;
        }
        self.world.now = now;
        self.world.index.advance(now);
        self.router.advance(&self.world);
        if let Some(engine) = self
            .world
            .engines
            .iter()
            .position(|engine| engine.next_time() == now)
        {
            self.world.engines[engine]
                .end_steps()
                .into_iter()
                .for_each(|event| self.handle_event(engine, event));
        } else if arrival_at == now
            && let Some(Reverse(arrival)) = self.arrivals.pop()
        {
            self.arrive(&arrival);
        }
        for (number, engine) in self.router.take_routed() {
            let request = &self.requests[number];
            self.observer
                .routed(now, request, engine, &self.world.engines);
            self.expect(
                now + HOP_S + HOP_TOKEN_S * request.tokens as f64,
                number,
                Some(engine),
            );
        }
        true
    }

    fn arrive(&mut self, arrival: &Arrival) {
        let now = self.world.now;
        let request = &self.requests[arrival.request];
        if let Some(engine) = arrival.engine {
            return self.world.engines[engine].submit(now, request.job());
        }
        self.open += 1;
        self.served[request.number] = Served {
            came_s: now,
            tokens: request.tokens,
            output: request.output,
            ..Served::default()
        };
        self.router
            .arrive(&self.world, self.replica_of(request.number), request.number);
    }

    fn handle_event(&mut self, engine: usize, event: EngineEvent) {
        let now = self.world.now;
        self.observer
            .handle_event(now, engine, &event, &self.world.engines);
        let request = match event {
            EngineEvent::Stored { .. } | EngineEvent::Removed(_) => {
                return self.world.index.publish(now, engine, event);
            }
            EngineEvent::FirstToken { request, saved } => {
                self.served[request] = Served {
                    first_token_s: now,
                    saved,
                    ..self.served[request]
                };
                request
            }
            EngineEvent::Finished(request) => {
                self.open -= 1;
                self.served[request].finished_s = now;
                if let Some((time, next)) = self.traffic.next_after(now, request) {
                    self.expect(time, next, None);
                }
                request
            }
        };
        self.router
            .respond(now, self.replica_of(request), engine, &event);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::Peer;

    /// Returns 120 conversations that begin with a long prompt and grow by a block in each of ten turns.
    fn sessions() -> Vec<Request> {
        let request = |number: usize| {
            let session = number as u64 / 10;
            let turn = number as u64 % 10;
            let blocks =
                Vec::from_iter((0..20 + session % 40 + turn).map(|block| 100 * session + block));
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
        let ours = [Routing::Scheduler, Routing::NoHolding, Routing::NoNode(1.0)];
        for routing in Peer::CACHE_AWARE.map(Routing::Peer).into_iter().chain(ours) {
            let figures = run(routing);
            assert!(
                figures.hit_rate > 0.8 && figures.mean < round_robin.mean / 2.0,
                "{routing:?}: {figures:?}"
            );
            assert_eq!(run(routing), figures, "{routing:?}");
        }
    }
}
