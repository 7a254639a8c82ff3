//! An engine that can die, freeze, refuse and fail.

use kvindex_emulator::model::{EngineEvent, EngineModel, Job, Metrics, ModelSpec};

/// What an engine does with its requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Running,
    /// It looks like a [paused](Transition::Pause) engine, but only a restart helps.
    Hanging,
    /// It accepts no connection.
    Dead,
    /// It refuses a request if it has this many.
    Limited(u64),
    /// It answers requests and probes with an error.
    Failing,
    /// It answers requests with an error, but serves probes.
    FailingRequests,
    /// It rejects requests and probes with status 401.
    WithOtherKey,
    /// It rejects the requests that have tools with status 400.
    WithoutToolParser,
}

/// What happens to an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transition {
    To(State),
    /// It takes requests and answers for its metrics, but computes nothing until it resumes. Its
    /// state stays.
    Pause,
    Resume,
}

pub(super) struct Server {
    spec: ModelSpec,
    model: EngineModel,
    state: State,
    /// The number of pauses that have not ended. Those of two faults can overlap.
    pauses: u32,
    changed_at: f64,
    /// Seconds for which the model's clock has stood still before that change.
    frozen_s: f64,
    /// The number of steps at the end of the last pause.
    resumed_with: Option<u64>,
    /// The gauges when it began to hang. vLLM updates them only after a step.
    frozen_gauges: Option<Metrics>,
}

impl Server {
    pub(super) fn new(spec: ModelSpec) -> Self {
        Self {
            spec,
            model: EngineModel::new(spec),
            state: State::Running,
            pauses: 0,
            changed_at: 0.0,
            frozen_s: 0.0,
            resumed_with: None,
            frozen_gauges: None,
        }
    }

    pub(super) fn state(&self) -> State {
        self.state
    }

    pub(super) fn model(&self) -> &EngineModel {
        &self.model
    }

    /// An engine that dies loses its requests and its cache.
    pub(super) fn apply(&mut self, now: f64, transition: Transition) {
        if self.is_frozen() {
            self.resumed_with = Some(self.steps(now));
        }
        self.frozen_s = now - self.clock(now);
        self.changed_at = now;
        match transition {
            Transition::To(state) => self.state = state,
            Transition::Pause => self.pauses += 1,
            Transition::Resume => self.pauses -= 1,
        }
        self.frozen_gauges = (self.state == State::Hanging).then(|| self.gauges());
        if transition == Transition::To(State::Dead) {
            self.model = EngineModel::new(self.spec);
        }
    }

    pub(super) fn gauges(&self) -> Metrics {
        self.frozen_gauges.unwrap_or_else(|| self.model.metrics())
    }

    fn is_frozen(&self) -> bool {
        self.pauses > 0 || self.state == State::Hanging
    }

    /// Returns the model's time.
    fn clock(&self, now: f64) -> f64 {
        let until = if self.is_frozen() {
            self.changed_at
        } else {
            now
        };
        until - self.frozen_s
    }

    /// Returns the number of requests that run or wait.
    pub(super) fn requests(&self) -> u64 {
        let metrics = self.model.metrics();
        metrics.running + metrics.waiting
    }

    pub(super) fn steps(&self, now: f64) -> u64 {
        self.model.steps(self.clock(now))
    }

    /// Returns true from the start of a pause until the first step after it has ended.
    pub(super) fn looks_paused(&self, now: f64) -> bool {
        self.pauses > 0 || self.resumed_with == Some(self.steps(now))
    }

    /// Returns each job that is decoding, with its tokens so far.
    pub(super) fn generated(&self, now: f64) -> impl Iterator<Item = (usize, u64)> {
        self.model.generated(self.clock(now))
    }

    pub(super) fn submit(&mut self, now: f64, job: Job) {
        self.model.submit(self.clock(now), job);
    }

    pub(super) fn abort(&mut self, now: f64, job: usize) {
        self.model.abort(self.clock(now), job);
    }

    pub(super) fn next_time(&self) -> f64 {
        if self.is_frozen() {
            return f64::INFINITY;
        }
        self.model.next_time() + self.frozen_s
    }

    pub(super) fn end_steps(&mut self) -> Vec<EngineEvent> {
        self.model.end_steps()
    }
}
