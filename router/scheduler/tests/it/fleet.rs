//! Simulated engines behind a scheduler.
//!
//! An engine computes one prompt at a time, in the order of arrival, when it has a free batch slot
//! and enough KV. It never evicts a block. The fleet reports to the scheduler as a node does.

use kvindex_scheduler::{Decision, Ending, EngineId, EngineScrape, Precedence, Request, RequestId};
use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use crate::rig::{BLOCK_TOKENS, Prompt, Rig, SECOND, TICK, cached};

/// The resolution of the clock.
const STEP: Duration = Duration::from_millis(5);
/// The time of a prefill, apart from its tokens.
const PREFILL_OVERHEAD: Duration = Duration::from_millis(30);
/// The time for each token of an answer.
const OUTPUT_TOKEN_TIME: Duration = Duration::from_millis(20);

#[derive(Clone, Copy)]
pub(crate) struct Hardware {
    pub(crate) prompt_token_time: Duration,
    pub(crate) batch_slots: u32,
    pub(crate) cache_tokens: u64,
}

/// An engine that computes 10,000 tokens a second, and is rarely full.
pub(crate) const USUAL: Hardware = Hardware {
    prompt_token_time: Duration::from_micros(100),
    batch_slots: 256,
    cache_tokens: 2_000_000,
};

/// A request, and what has become of it.
pub(crate) struct Job {
    prompt: Prompt,
    pub(crate) request: Request,
    output_tokens: u32,
    submitted: Duration,
    /// `None` while the request waits in the scheduler, or if it was refused.
    pub(crate) engine: Option<usize>,
    pub(crate) retry_after: Option<Duration>,
    /// The time in the scheduler's queue.
    pub(crate) waited: Duration,
    pub(crate) first_token: Option<Duration>,
    pub(crate) has_ended: bool,
}

impl Job {
    pub(crate) fn new(prompt: Prompt, output_tokens: u32) -> Self {
        Self {
            request: prompt.request(),
            prompt,
            output_tokens,
            submitted: Duration::ZERO,
            engine: None,
            retry_after: None,
            waited: Duration::ZERO,
            first_token: None,
            has_ended: false,
        }
    }

    pub(crate) fn with(mut self, precedence: Precedence) -> Self {
        self.request.precedence = precedence;
        self
    }

    pub(crate) fn time_to_first_token(&self) -> Duration {
        self.first_token.unwrap() - self.submitted
    }

    fn generated(&self, now: Duration) -> u32 {
        let time = now - self.first_token.unwrap_or(now);
        time.div_duration_f64(OUTPUT_TOKEN_TIME) as u32
    }
}

/// The prompt that an engine is computing.
struct Prefill {
    job: usize,
    start: Duration,
    end: Duration,
}

struct Engine {
    hardware: Hardware,
    blocks: HashSet<u64>,
    /// The numbers of jobs.
    waiting: VecDeque<usize>,
    prefill: Option<Prefill>,
    /// The numbers of jobs, with that of `prefill`.
    running: Vec<usize>,
}

impl Engine {
    fn cached_tokens(&self, prompt: &Prompt) -> u32 {
        let is_cached = |hash: &u64| self.blocks.contains(hash);
        prompt.hashes.partition_point(is_cached) as u32 * BLOCK_TOKENS
    }

    /// Returns the KV of the running jobs. Shared blocks count for each job.
    fn used_tokens(&self, jobs: &[Job]) -> u64 {
        let tokens = self.running.iter().map(|job| jobs[*job].prompt.tokens);
        tokens.map(u64::from).sum()
    }

    fn start_next_prefill(&mut self, now: Duration, jobs: &[Job]) {
        let Some(&job) = self.waiting.front() else {
            return;
        };
        let prompt = &jobs[job].prompt;
        let has_slot = self.running.len() < self.hardware.batch_slots as usize;
        let needed_tokens = self.used_tokens(jobs) + u64::from(prompt.tokens);
        if self.prefill.is_some() || !has_slot || needed_tokens > self.hardware.cache_tokens {
            return;
        }
        let uncached = prompt.tokens - self.cached_tokens(prompt);
        self.prefill = Some(Prefill {
            job,
            start: now,
            end: now + PREFILL_OVERHEAD + self.hardware.prompt_token_time * uncached,
        });
        self.waiting.pop_front();
        self.running.push(job);
    }

    fn scrape(&self, jobs: &[Job]) -> EngineScrape {
        EngineScrape::default()
            .with_running(self.running.len() as u32)
            .with_waiting(self.waiting.len() as u32)
            .with_kv_usage(self.used_tokens(jobs) as f64 / self.hardware.cache_tokens as f64)
    }
}

#[derive(Default)]
pub(crate) struct Fleet {
    pub(crate) rig: Rig,
    /// The job with the number `n` has the request id `n + 1`.
    pub(crate) jobs: Vec<Job>,
    engines: Vec<Engine>,
    texts: u64,
}

fn job_id(job: usize) -> RequestId {
    RequestId(job as u64 + 1)
}

impl Fleet {
    pub(crate) fn new(hardware: &[Hardware]) -> Self {
        let mut fleet = Self::default();
        for engine in hardware {
            fleet.add_engine(*engine);
        }
        fleet
    }

    pub(crate) fn add_engine(&mut self, hardware: Hardware) {
        let scheduler = &mut self.rig.scheduler;
        let engine = scheduler.add_engine(self.rig.now);
        scheduler.set_cache_tokens(engine, Some(hardware.cache_tokens));
        self.engines.push(Engine {
            hardware,
            blocks: HashSet::new(),
            waiting: VecDeque::new(),
            prefill: None,
            running: Vec::new(),
        });
    }

    /// Returns a prompt that has nothing in common with any other.
    pub(crate) fn prompt(&mut self, tokens: u32) -> Prompt {
        self.question(&Prompt::new(0, 0), tokens)
    }

    /// Returns the first turn of a new conversation that begins with `system`.
    pub(crate) fn question(&mut self, system: &Prompt, tokens: u32) -> Prompt {
        self.texts += 1;
        system.followed_by(self.texts, tokens)
    }

    /// Submits a job, and returns its number.
    pub(crate) fn submit(&mut self, job: Job) -> usize {
        self.submit_to(&(0..self.engines.len()).collect::<Vec<_>>(), job)
    }

    /// Submits a job that only some engines may serve, and returns its number.
    pub(crate) fn submit_to(&mut self, engines: &[usize], mut job: Job) -> usize {
        let lengths = self.engines.iter().map(|engine| {
            engine
                .cached_tokens(&job.prompt)
                .min(job.request.known_tokens)
        });
        let mut offer = cached(&lengths.into_iter().collect::<Vec<_>>());
        let others = (0..self.engines.len()).filter(|engine| !engines.contains(engine));
        offer.excluded = others.map(|engine| EngineId(engine as u32)).collect();
        job.submitted = self.rig.now;
        let decision = self.rig.submit(job.request.clone(), &offer);
        let number = self.jobs.len();
        self.jobs.push(job);
        if let Some(decision) = decision {
            self.apply(number, &decision);
        }
        number
    }

    /// Submits `count` jobs, one in each `interval`.
    pub(crate) fn submit_every(
        &mut self,
        interval: Duration,
        count: usize,
        mut next_job: impl FnMut(&mut Self) -> Job,
    ) {
        for _ in 0..count {
            let job = next_job(self);
            self.submit(job);
            self.run(interval);
        }
    }

    /// Submits unrelated prompts until `count` jobs with this precedence are open, as a batch job
    /// does.
    pub(crate) fn keep_open(&mut self, count: usize, precedence: Precedence, tokens: u32) {
        let is_open = |job: &&Job| !job.has_ended && job.request.precedence == precedence;
        for _ in self.jobs.iter().filter(is_open).count()..count {
            let prompt = self.prompt(tokens);
            self.submit(Job::new(prompt, 1).with(precedence));
        }
    }

    pub(crate) fn run(&mut self, time: Duration) {
        let end = self.rig.now + time;
        while self.rig.now < end {
            self.step();
        }
    }

    /// Runs until all jobs have ended.
    pub(crate) fn drain(&mut self) {
        let limit = self.rig.now + 3600 * SECOND;
        while self.jobs.iter().any(|job| !job.has_ended) {
            assert!(self.rig.now < limit, "a job does not end");
            self.run(TICK);
        }
    }

    /// Returns how many jobs each engine has got, from the job with the number `first` on.
    pub(crate) fn spread_from(&self, first: usize) -> Vec<usize> {
        let mut counts = vec![0; self.engines.len()];
        for engine in self.jobs[first..].iter().filter_map(|job| job.engine) {
            counts[engine] += 1;
        }
        counts
    }

    fn apply(&mut self, number: usize, decision: &Decision) {
        let job = &mut self.jobs[number];
        match decision {
            Decision::Assigned(assignment) => {
                let engine = assignment.plan.first().engine.index();
                job.engine = Some(engine);
                job.waited = assignment.waited;
                self.engines[engine].waiting.push_back(number);
            }
            Decision::Refused { retry_after, .. } => {
                job.retry_after = Some(*retry_after);
                job.has_ended = true;
            }
        }
    }

    fn step(&mut self) {
        for engine in &mut self.engines {
            engine.start_next_prefill(self.rig.now, &self.jobs);
        }
        self.rig.now += STEP;
        let now = self.rig.now;
        let is_due = |interval: Duration| now.as_millis().is_multiple_of(interval.as_millis());
        for engine in 0..self.engines.len() {
            self.compute_prompt(engine);
            self.end_answers(engine);
            if is_due(SECOND) {
                self.report(engine);
            }
        }
        if is_due(TICK) {
            self.rig.scheduler.tick(now);
        }
        for (id, decision) in self.rig.scheduler.dispatch(now) {
            self.apply(id.0 as usize - 1, &decision.unwrap());
        }
    }

    fn compute_prompt(&mut self, engine: usize) {
        let now = self.rig.now;
        let engine = &mut self.engines[engine];
        let Some(prefill) = engine.prefill.take_if(|prefill| prefill.end <= now) else {
            return;
        };
        let job = &mut self.jobs[prefill.job];
        job.first_token = Some(now);
        engine.blocks.extend(&job.prompt.hashes);
        self.rig.end_prefill(job_id(prefill.job));
    }

    fn end_answers(&mut self, engine: usize) {
        let now = self.rig.now;
        self.engines[engine].running.retain(|number| {
            let job = &mut self.jobs[*number];
            if job.generated(now) < job.output_tokens {
                return true;
            }
            job.has_ended = true;
            let id = job_id(*number);
            self.rig.scheduler.record_output(now, id, job.output_tokens);
            self.rig.finish(id, Ending::Served);
            false
        });
    }

    /// Reports an engine's metrics, and the progress of its prompt and its answers.
    fn report(&mut self, number: usize) {
        let now = self.rig.now;
        let scheduler = &mut self.rig.scheduler;
        let engine = &self.engines[number];
        let engine_id = EngineId(number as u32);
        scheduler.record_scrape(now, &[engine_id], engine.scrape(&self.jobs));
        if let Some(prefill) = &engine.prefill {
            let prompt = &self.jobs[prefill.job].prompt;
            let before = engine.cached_tokens(prompt);
            let done = (now - prefill.start).div_duration_f64(prefill.end - prefill.start);
            let tokens = before + (f64::from(prompt.tokens - before) * done) as u32;
            let tokens = tokens.min(self.jobs[prefill.job].request.known_tokens);
            scheduler.record_cached(now, job_id(prefill.job), engine_id, tokens);
        }
        for job in &engine.running {
            let tokens = self.jobs[*job].generated(now);
            if tokens > 0 {
                scheduler.record_output(now, job_id(*job), tokens);
            }
        }
    }
}
