//! Replays one trace on one fleet under one policy, and records the result of every request.

use kvindex_gateway::picker::SCRAPE_INTERVAL;

use super::engine::{Engine, EngineEvent, Speed};
use super::hits::HitObserver;
use super::router::{Router, Setup};
use super::trace::Request;

/// Arrival of requests.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Arrivals {
    /// At the trace's times divided by this factor.
    Faster(f64),
    /// In the trace's order with a constant number of concurrent requests.
    Closed(usize),
}

/// Result of a request.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Served {
    pub(super) engine: usize,
    pub(super) came_s: f64,
    pub(super) first_token_s: f64,
    pub(super) finished_s: f64,
    pub(super) tokens: u64,
    /// Prompt tokens that the engine had cached.
    pub(super) saved: u64,
    /// Prompt tokens that the router expected to be cached.
    pub(super) believed: u64,
}

/// Results of a run.
pub(super) struct Replayed {
    /// By the request's index in the trace; `None` if it was not finished.
    pub(super) served: Vec<Option<Served>>,
    /// Stored and removed blocks that reached the index.
    pub(super) applied: u64,
}

struct Replay<'a> {
    requests: &'a [Request],
    arrivals: Arrivals,
    engines: Vec<Engine<'a>>,
    router: Router<'a>,
    observer: Option<&'a mut HitObserver>,
    coming: usize,
    running: usize,
    now: f64,
    next_scrape: f64,
    served: Vec<Option<Served>>,
    open: Vec<Option<Served>>,
}

/// Replays the whole trace.
pub(super) fn replay(
    requests: &[Request],
    sessions: &[u64],
    setup: Setup,
    pace: Speed,
    arrivals: Arrivals,
    observer: Option<&mut HitObserver>,
) -> anyhow::Result<Replayed> {
    let mut replay = Replay {
        requests,
        arrivals,
        engines: (0..setup.engines).map(|_| Engine::new(pace, setup.cache_blocks)).collect(),
        router: Router::new(setup, requests, sessions)?,
        observer,
        coming: 0,
        running: 0,
        now: 0.0,
        next_scrape: 0.0,
        served: vec![None; requests.len()],
        open: vec![None; requests.len()],
    };
    while replay.step()? {}
    Ok(Replayed { applied: replay.router.applied(), served: replay.served })
}

impl Replay<'_> {
    /// Processes the next event. Returns false after the last one.
    fn step(&mut self) -> anyhow::Result<bool> {
        let times = self.engines.iter().enumerate().filter_map(|(at, engine)| Some((engine.next()?, at)));
        let next = times.min_by(|one, other| one.0.total_cmp(&other.0));
        match (next, self.next_arrival()) {
            (None, None) => Ok(false),
            (Some((time, _)), Some(arrival)) if arrival < time => self.arrive(arrival),
            (None, Some(arrival)) => self.arrive(arrival),
            (Some((time, engine)), _) => {
                self.advance(time);
                let mut out = Vec::new();
                if let Some(engine) = self.engines.get_mut(engine) {
                    engine.run_to(time, &mut out);
                }
                self.handle_events(engine, &out);
                Ok(true)
            }
        }
    }

    /// Moves the clock to the next event. The engines do not change until then, so one scrape stands for all that are due.
    fn advance(&mut self, time: f64) {
        self.now = time;
        if time >= self.next_scrape {
            self.router.scrape(&self.engines);
            let interval = SCRAPE_INTERVAL.as_secs_f64();
            self.next_scrape = ((time / interval).floor() + 1.0) * interval;
        }
    }

    fn next_arrival(&self) -> Option<f64> {
        let request = self.requests.get(self.coming)?;
        match self.arrivals {
            Arrivals::Faster(factor) => Some(request.at_s / factor),
            Arrivals::Closed(most) => (self.running < most).then_some(self.now),
        }
    }

    fn arrive(&mut self, time: f64) -> anyhow::Result<bool> {
        self.advance(time);
        let Some(request) = self.requests.get(self.coming) else { return Ok(false) };
        self.coming += 1;
        self.running += 1;
        let choice = self.router.choose(time, request)?;
        if let Some(observer) = &mut self.observer {
            observer.routed(time, request, choice.engine, &self.engines)?;
        }
        if let Some(open) = self.open.get_mut(request.number) {
            *open = Some(Served {
                engine: choice.engine,
                came_s: time,
                first_token_s: f64::NAN,
                finished_s: f64::NAN,
                tokens: request.tokens,
                saved: 0,
                believed: choice.believed,
            });
        }
        let mut out = Vec::new();
        if let Some(engine) = self.engines.get_mut(choice.engine) {
            engine.submit(time, request, &mut out);
        }
        self.handle_events(choice.engine, &out);
        Ok(true)
    }

    fn handle_events(&mut self, engine: usize, happenings: &[EngineEvent]) {
        for happening in happenings {
            self.router.handle_event(self.now, engine, happening);
            if let Some(observer) = &mut self.observer {
                observer.handle_event(self.now, engine, happening, &self.engines);
            }
            match happening {
                EngineEvent::FirstToken { request, saved } => {
                    if let Some(Some(open)) = self.open.get_mut(*request) {
                        open.first_token_s = self.now;
                        open.saved = *saved;
                    }
                }
                EngineEvent::Finished { request } => {
                    self.running -= 1;
                    let open = self.open.get_mut(*request).and_then(Option::take);
                    if let (Some(place), Some(open)) = (self.served.get_mut(*request), open) {
                        *place = Some(Served { finished_s: self.now, ..open });
                    }
                }
                EngineEvent::Stored { .. } | EngineEvent::Removed { .. } => {}
            }
        }
    }
}

#[cfg(test)]
#[path = "replay_test.rs"]
mod replay_test;
