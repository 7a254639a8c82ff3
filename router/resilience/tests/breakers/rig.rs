//! A gateway with scripted engines.

use kvindex_resilience::{
    Action, Attempt, AttemptWork, Blame, Breakers, Condition, EngineKey, Failure, GroupId, History,
    MetricsView, Observation, OpenAttempt, Outcome, PROBE_TIMEOUT, Probe, RankWork, ResponseForm,
    Rules, TICK, Verdict,
};
use kvindex_scheduler::{EngineRole, FlowId};
use std::time::Duration;

pub(crate) const GROUP: GroupId = GroupId(0);
pub(crate) const USER: FlowId = FlowId(1);
pub(crate) const OTHER_USER: FlowId = FlowId(2);

pub(crate) fn failed(failure: Failure) -> Outcome {
    Outcome::Failed {
        failure,
        may_retry: true,
    }
}

pub(crate) struct Engine {
    pub(crate) key: EngineKey,
    /// Its answer to probes. `TimedOut` comes after the time limit, and any other at once.
    pub(crate) probe: Probe,
    pub(crate) probes: u32,
    probe_ends_at: Option<Duration>,
    /// Whether it works in each tick.
    pub(crate) works: bool,
    pub(crate) metrics: MetricsView,
    /// The ranks with step counters of their own, and whether each works in each tick.
    pub(crate) ranks: Vec<(RankWork, bool)>,
    pub(crate) open: Vec<OpenAttempt>,
    /// The verdict for each open attempt in the last tick. Empty if the engine did not hang.
    pub(crate) verdicts: Vec<Verdict>,
    pub(crate) ejections: u32,
    pub(crate) rejections: u32,
}

pub(crate) struct Rig {
    pub(crate) breakers: Breakers,
    pub(crate) engines: Vec<Engine>,
    pub(crate) now: Duration,
}

impl Rig {
    pub(crate) fn new(engines: usize) -> Self {
        let mut rig = Self {
            breakers: Breakers::new(Rules::default()),
            engines: Vec::new(),
            now: Duration::ZERO,
        };
        for _ in 0..engines {
            rig.add(GROUP, EngineRole::Aggregate);
        }
        rig
    }

    pub(crate) fn add(&mut self, group: GroupId, role: EngineRole) {
        self.engines.push(Engine {
            key: self.breakers.add(group, role),
            probe: Probe::Served,
            probes: 0,
            probe_ends_at: None,
            works: false,
            metrics: MetricsView::ShowsWork,
            ranks: Vec::new(),
            open: Vec::new(),
            verdicts: Vec::new(),
            ejections: 0,
            rejections: 0,
        });
    }

    pub(crate) fn keys(&self) -> Vec<EngineKey> {
        self.engines.iter().map(|engine| engine.key).collect()
    }

    pub(crate) fn engine_position(&self, key: EngineKey) -> usize {
        let position = self.engines.iter().position(|engine| engine.key == key);
        position.expect("the engine belongs to the rig")
    }

    pub(crate) fn condition(&self, engine: usize) -> &'static str {
        self.breakers.condition(self.engines[engine].key).name()
    }

    pub(crate) fn excluded(&self) -> Vec<usize> {
        let excluded = self.breakers.excluded(&self.keys());
        excluded
            .into_iter()
            .map(|key| self.engine_position(key))
            .collect()
    }

    pub(crate) fn ejections(&self) -> u32 {
        self.engines.iter().map(|engine| engine.ejections).sum()
    }

    pub(crate) fn begin(&mut self, history: &mut History, engine: usize) -> Attempt {
        self.breakers
            .begin(self.now, history, self.engines[engine].key, Blame::Own)
    }

    /// Sends a request to `first`, and retries it as the rules allow. Returns the engines that were
    /// called.
    pub(crate) fn send(
        &mut self,
        flow: FlowId,
        first: usize,
        outcome_at: impl Fn(usize) -> Outcome,
    ) -> Vec<usize> {
        let mut history = self.breakers.arrive(GROUP, flow);
        let mut called = Vec::new();
        let mut engine = first;
        loop {
            called.push(engine);
            let attempt = self.begin(&mut history, engine);
            let outcome = outcome_at(engine);
            self.breakers.end(self.now, &mut history, attempt, outcome);
            let Outcome::Failed {
                failure,
                may_retry: true,
            } = outcome
            else {
                break;
            };
            let Some(targets) = self.breakers.retry_targets(&history, failure, &self.keys()) else {
                break;
            };
            self.breakers.pay(&history, &targets);
            engine = self.engine_position(targets.engines[0]);
        }
        self.breakers.finish(self.now, history);
        self.act();
        called
    }

    pub(crate) fn serve(&mut self, flow: FlowId, engine: usize) {
        self.send(flow, engine, |_| Outcome::Served);
    }

    /// Adds a request that waits at the engine from now on, and returns it.
    pub(crate) fn open(&mut self, engine: usize, form: ResponseForm) -> &mut OpenAttempt {
        let open = &mut self.engines[engine].open;
        let index = open.len();
        open.push(OpenAttempt {
            work: AttemptWork {
                form,
                ..AttemptWork::default()
            },
            sent_at: self.now,
            ..OpenAttempt::default()
        });
        &mut open[index]
    }

    pub(crate) fn pause(&mut self, engine: usize) {
        self.engines[engine].works = false;
        self.engines[engine].probe = Probe::TimedOut;
    }

    pub(crate) fn resume(&mut self, engine: usize) {
        self.engines[engine].works = true;
        self.engines[engine].probe = Probe::Served;
    }

    pub(crate) fn pass(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.tick();
        }
    }

    /// Returns the seconds until `is_reached` holds, or `None` if it does not within ten minutes.
    pub(crate) fn seconds_until(&mut self, is_reached: impl Fn(&Self) -> bool) -> Option<u32> {
        (1..600).find(|_| {
            self.tick();
            is_reached(self)
        })
    }

    fn tick(&mut self) {
        self.now += TICK;
        let now = self.now;
        for engine in &mut self.engines {
            engine.verdicts.clear();
            for (work, _) in engine.ranks.iter_mut().filter(|(_, works)| *works) {
                work.worked_at = Some(now);
            }
            let has_ended =
                |ends_at: &mut Duration| *ends_at <= now || engine.probe != Probe::TimedOut;
            if engine.probe_ends_at.take_if(has_ended).is_some() {
                self.breakers.probed(now, engine.key, engine.probe);
            }
        }
        let rank_work = |engine: &Engine| engine.ranks.iter().map(|(work, _)| *work).collect();
        let ranks: Vec<Vec<_>> = self.engines.iter().map(rank_work).collect();
        let engines = self.engines.iter().zip(&ranks);
        let observations = engines.map(|(engine, ranks)| Observation {
            ranks,
            engine: engine.key,
            worked_at: engine.works.then_some(now),
            metrics: engine.metrics,
            open: &engine.open,
        });
        self.breakers.tick(now, &observations.collect::<Vec<_>>());
        self.act();
    }

    /// Carries out the actions, until none is left.
    pub(crate) fn act(&mut self) {
        for action in self.breakers.take_actions() {
            let key = action.engine();
            let index = self.engine_position(key);
            let engine = &mut self.engines[index];
            match action {
                Action::Probe(_) => {
                    engine.probes += 1;
                    if engine.probe == Probe::TimedOut {
                        engine.probe_ends_at = Some(self.now + PROBE_TIMEOUT);
                    } else {
                        self.breakers.probed(self.now, key, engine.probe);
                        self.act();
                    }
                }
                Action::Hangs(_, hang) => {
                    engine.verdicts = engine.open.iter().map(|open| hang.verdict(open)).collect();
                }
                Action::Changed(_, Condition::Open { .. }) => engine.ejections += 1,
                Action::Changed(..) => {}
                Action::Rejected(_) => engine.rejections += 1,
            }
        }
    }
}
