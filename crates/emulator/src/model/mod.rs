//! A simulated engine that schedules steps like vLLM: one token of each answer, then chunks of
//! prompts in order of arrival, within a budget of tokens. A [`ModelSpec`] has its sizes and
//! speeds. Engines with a host tier (a second cache in CPU memory) *pull* blocks from each other
//! over a [`PeerNetwork`], and *load* them from that tier to the device.

mod cache;
mod host;
mod network;
mod spec;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

pub use cache::BlockCache;
pub use host::PullTotals;
use host::{HostTier, Load, NextStage, PullEnd, PullOrder};
pub use network::PeerNetwork;
use spec::StepWork;
pub use spec::{AnswerMemory, HostTierSpec, ModelSpec, Stages, StepCost};

/// Maximum number of decode steps for which memory is reserved in advance, so that blocks are not
/// evicted much too early.
const MAX_STEPS_AHEAD: u64 = 64;

/// A request for an engine.
#[derive(Debug, Clone, Default)]
pub struct Job {
    /// The id of the request in events.
    pub number: usize,
    /// Length of the prompt in tokens.
    pub tokens: u64,
    /// Length of the answer in tokens.
    pub output: u64,
    /// The prompt's full blocks, as in [`BlockCache`].
    pub blocks: Arc<[u64]>,
    /// Whether a prefill engine has computed the prompt, so that only its last token is computed
    /// here.
    pub is_transferred: bool,
    /// The engine to pull from, by its number in the [`PeerNetwork`].
    pub source: Option<usize>,
}

impl Job {
    /// Returns the maximum number of blocks that can count as a cache hit.
    fn usable_blocks(&self, block_tokens: u64) -> usize {
        (saved_tokens(self.tokens, self.blocks.len(), block_tokens) / block_tokens) as usize
    }
}

/// Returns the tokens of a prompt that need no computation if `blocks` are cached. The last token
/// is always computed, because it yields the first token of the answer.
#[must_use]
pub fn saved_tokens(tokens: u64, blocks: usize, block_tokens: u64) -> u64 {
    (blocks as u64).min(tokens.saturating_sub(1) / block_tokens) * block_tokens
}

/// An event that an engine emits at the end of a step.
#[derive(Debug, Clone, PartialEq)]
pub enum EngineEvent {
    /// A request's prefill is complete.
    FirstToken {
        /// The request's number.
        request: usize,
        /// Prompt tokens that were cached, loaded or pulled.
        saved: u64,
    },
    /// The request with this number has left the engine.
    Finished(usize),
    /// Blocks were cached.
    Stored {
        /// The blocks, in the order of their prompt.
        blocks: Vec<u64>,
        /// The block that precedes `blocks`.
        parent: Option<u64>,
    },
    /// These blocks were evicted.
    Removed(Vec<u64>),
    /// The host tier stored new blocks. The other cache events refer to the device.
    HostTierChanged {
        /// The new blocks.
        stored: Vec<u64>,
        /// The blocks that were evicted for them.
        evicted: Vec<u64>,
    },
}

/// The values in an engine's `/metrics`.
#[derive(Debug, Clone, Copy, Default)]
pub struct Metrics {
    /// Queued requests, including those that wait for a pull or a load.
    pub waiting: u64,
    /// Requests that have started.
    pub running: u64,
    /// Share of the memory that running requests use.
    pub usage: f64,
    /// Cumulative pull counters.
    pub pulls: PullTotals,
}

/// A request in the engine.
struct Sequence {
    job: Job,
    /// Output tokens generated before the last preemption.
    generated: u64,
}

impl Sequence {
    /// Returns the tokens that must be computed before the next one is generated.
    fn tokens(&self) -> u64 {
        self.job.tokens + self.generated
    }

    /// Returns true if the request's KV came from a prefill engine, and no preemption has discarded
    /// it.
    fn has_transferred_kv(&self) -> bool {
        self.job.is_transferred && self.generated == 0
    }
}

struct Prefill {
    sequence: Sequence,
    saved: u64,
    computed: u64,
    stored_blocks: usize,
}

struct RunningAnswer {
    sequence: Sequence,
    /// The step in which the prefill finished.
    first_step: u64,
}

/// Consecutive steps of equal duration. Decode-only steps are simulated together, until the next
/// request finishes.
#[derive(Clone, Copy)]
struct Steps {
    start: f64,
    count: u64,
    each_s: f64,
}

impl Steps {
    /// Returns the number of steps up to and including the one that runs at `time`.
    fn count_until(self, time: f64) -> u64 {
        (((time - self.start) / self.each_s).ceil() as u64).clamp(1, self.count)
    }
}

/// State of an engine. All times are simulated seconds.
pub struct EngineModel {
    spec: ModelSpec,
    cache: BlockCache,
    host: Option<HostTier>,
    waiting: VecDeque<Sequence>,
    prefills: VecDeque<Prefill>,
    /// Decoding requests, keyed by their last step and their request number.
    answers: BTreeMap<(u64, usize), RunningAnswer>,
    context_tokens: u64,
    /// Tokens that the decoding requests have generated since their prefill, and the blocks
    /// reserved for these tokens with `AnswerMemory::Growing`.
    added_tokens: u64,
    added_blocks: usize,
    steps_done: u64,
    current: Option<Steps>,
    /// The time at which the next pull or load ends. Used only while `current` is `None`.
    idle_until: f64,
    events: Vec<EngineEvent>,
}

impl EngineModel {
    /// Creates an idle engine.
    #[must_use]
    pub fn new(spec: ModelSpec) -> Self {
        Self {
            spec,
            cache: BlockCache::new(spec.cache_blocks),
            host: spec
                .host_tier
                .map(|tier| HostTier::new(tier, spec.block_tokens)),
            waiting: VecDeque::new(),
            prefills: VecDeque::new(),
            answers: BTreeMap::new(),
            context_tokens: 0,
            added_tokens: 0,
            added_blocks: 0,
            steps_done: 0,
            current: None,
            idle_until: f64::INFINITY,
            events: Vec::new(),
        }
    }

    /// Sets the slowdown factor for subsequent steps.
    pub fn set_slowness(&mut self, slowness: f64) {
        self.spec.slowness = slowness;
    }

    /// Returns the number of leading blocks of a prompt that are cached.
    #[must_use]
    pub fn prefix(&self, blocks: &[u64]) -> usize {
        self.cache.prefix(blocks)
    }

    /// Returns the number of leading blocks of a prompt that the host tier has.
    #[must_use]
    pub fn host_prefix(&self, blocks: &[u64]) -> usize {
        self.host.as_ref().map_or(0, |host| host.prefix(blocks))
    }

    /// Returns the current load.
    #[must_use]
    pub fn metrics(&self) -> Metrics {
        let host = self.host.as_ref();
        Metrics {
            waiting: (self.waiting.len() + host.map_or(0, HostTier::load_count)) as u64,
            running: self.running() as u64,
            usage: self.cache.usage(),
            pulls: host.map(HostTier::totals).unwrap_or_default(),
        }
    }

    /// Returns the number of steps that have ended until `now`.
    #[must_use]
    pub fn steps(&self, now: f64) -> u64 {
        let steps_since = |steps: Steps| ((now - steps.start) / steps.each_s) as u64;
        self.steps_done + self.current.map_or(0, steps_since)
    }

    /// Returns the id of each decoding request, with the number of tokens that it has generated by
    /// `now`.
    pub fn generated(&self, now: f64) -> impl Iterator<Item = (usize, u64)> {
        let step = self.steps(now);
        self.answers.values().map(move |answer| {
            let Sequence { job, generated } = &answer.sequence;
            (job.number, generated + 1 + step - answer.first_step)
        })
    }

    fn running(&self) -> usize {
        self.prefills.len() + self.answers.len()
    }

    /// Adds a request to the queue. It can start with the next step. It must fit into the empty
    /// cache.
    pub fn submit(&mut self, now: f64, job: Job) {
        self.waiting.push_back(Sequence { job, generated: 0 });
        self.plan_again(now);
    }

    /// Removes the request with this number, if the engine has it. The blocks that it has computed
    /// stay cached.
    pub fn abort(&mut self, now: f64, number: usize) {
        self.waiting
            .retain(|sequence| sequence.job.number != number);
        if let Some(load) = self.host.as_mut().and_then(|host| host.abort_load(number)) {
            self.release_load(&load);
        }
        let is_aborted = |prefill: &Prefill| prefill.sequence.job.number == number;
        if let Some(position) = self.prefills.iter().position(is_aborted)
            && let Some(prefill) = self.prefills.remove(position)
        {
            let stored = &prefill.sequence.job.blocks[..prefill.stored_blocks];
            let all = self.required_blocks(&prefill.sequence);
            self.cache.release(stored, all);
        }
        let key = self.answers.keys().find(|key| key.1 == number).copied();
        if let Some(answer) = key.and_then(|key| self.answers.remove(&key)) {
            self.release_answer(&answer);
        }
        self.plan_again(now);
    }

    /// Reschedules after the step that runs at `now`, because the set of requests changed.
    fn plan_again(&mut self, now: f64) {
        if self.current.is_some() {
            self.wake_at(now);
        } else {
            self.begin_steps(now);
        }
    }

    /// Makes the engine check its queue again after the step that runs at `time`.
    fn wake_at(&mut self, time: f64) {
        match &mut self.current {
            Some(steps) => steps.count = steps.count_until(time),
            None => self.idle_until = self.idle_until.min(time),
        }
    }

    /// Returns the end of the step that runs at `now`, or `now` if there is none.
    fn step_ends_at(&self, now: f64) -> f64 {
        self.current.map_or(now, |steps| {
            steps.start + steps.count_until(now) as f64 * steps.each_s
        })
    }

    fn take_pull_orders(&mut self) -> Vec<PullOrder> {
        let orders = self.host.as_mut().map(HostTier::take_orders);
        orders.unwrap_or_default()
    }

    fn begin_pull(&mut self, order: PullOrder, end: PullEnd) {
        if let Some(host) = &mut self.host {
            host.begin_pull(order, end);
        }
        self.wake_at(end.at);
    }

    /// Returns the time at which to call [`end_steps`](Self::end_steps); infinite if the engine has
    /// no request.
    #[inline]
    pub fn next_time(&self) -> f64 {
        self.current.map_or(self.idle_until, |steps| {
            steps.start + steps.count as f64 * steps.each_s
        })
    }

    /// Ends the current steps, begins the next ones, and returns the events.
    pub fn end_steps(&mut self) -> Vec<EngineEvent> {
        let now = self.next_time();
        let count = self.current.map_or(0, |steps| steps.count);
        self.steps_done += count;
        self.context_tokens += count * self.answers.len() as u64;
        self.added_tokens += count * self.answers.len() as u64;
        while let Some(first) = self.answers.first_entry()
            && first.key().0 <= self.steps_done
        {
            let answer = first.remove();
            self.release_answer(&answer);
            self.events
                .push(EngineEvent::Finished(answer.sequence.job.number));
        }
        while let Some(first) = self.prefills.front()
            && first.computed == first.sequence.tokens()
            && let Some(prefill) = self.prefills.pop_front()
        {
            self.end_prefill(prefill);
        }
        let events = std::mem::take(&mut self.events);
        self.begin_steps(now);
        events
    }

    fn end_prefill(&mut self, prefill: Prefill) {
        let Prefill {
            sequence, saved, ..
        } = prefill;
        let request = sequence.job.number;
        if sequence.generated == 0 {
            self.events.push(EngineEvent::FirstToken { request, saved });
            if let Some(host) = &mut self.host {
                host.record_first_token(request);
            }
        }
        let tokens_left = sequence.job.output.saturating_sub(sequence.generated + 1);
        if self.spec.stages == Stages::Prefill || tokens_left == 0 {
            self.release(&sequence);
            self.events.push(EngineEvent::Finished(request));
            return;
        }
        self.context_tokens += sequence.tokens();
        let first_step = self.steps_done;
        let answer = RunningAnswer {
            sequence,
            first_step,
        };
        self.answers
            .insert((first_step + tokens_left, request), answer);
    }

    fn begin_steps(&mut self, now: f64) {
        if let Some(host) = &mut self.host {
            self.events.extend(host.end_pulls(now));
        }
        let answers_before = self.answers.len();
        while !self.grow_answers(1) {
            self.preempt();
        }
        // As in vLLM, a step that preempts starts no request.
        let may_admit = self.answers.len() == answers_before || self.running() == 0;
        let answers = self.answers.len() as u64;
        let mut budget = self.spec.step_tokens - answers;
        let mut prompts_s = 0.0;
        let mut prompts = 0;
        while budget > 0 && (prompts < self.prefills.len() || may_admit && self.admit(now)) {
            prompts_s += self.compute_chunk(prompts, &mut budget);
            prompts += 1;
        }
        let count = if prompts > 0 {
            Some(1)
        } else {
            self.plan_decoding()
        };
        self.current = count.map(|count| {
            let work = StepWork {
                prompts_s,
                answers,
                context_tokens: self.context_tokens + answers * (count - 1) / 2,
            };
            Steps {
                start: now,
                count,
                each_s: self.spec.step_seconds(now, work),
            }
        });
        self.idle_until = f64::INFINITY;
        if let Some(host) = &self.host {
            self.wake_at(host.next_end(now));
        }
    }

    /// Reserves memory for decode-only steps. Returns their number, or `None` if no request is
    /// decoding.
    fn plan_decoding(&mut self) -> Option<u64> {
        let (last_step, _) = self.answers.keys().next()?;
        let mut count = last_step - self.steps_done;
        if self.spec.answer_memory == AnswerMemory::Growing {
            count = count.min(MAX_STEPS_AHEAD);
        }
        while !self.grow_answers(count) {
            count /= 2;
        }
        Some(count)
    }

    /// Reserves memory for the next `steps` decode steps. Returns false if there is not enough.
    fn grow_answers(&mut self, steps: u64) -> bool {
        if self.spec.answer_memory == AnswerMemory::Reserved {
            return true;
        }
        let tokens = self.added_tokens + steps * self.answers.len() as u64;
        let blocks = (tokens / self.spec.block_tokens) as usize;
        if blocks < self.added_blocks {
            self.cache.release(&[], self.added_blocks - blocks);
        } else if blocks > self.added_blocks {
            let Some(evicted) = self.cache.reserve(&[], blocks - self.added_blocks) else {
                return false;
            };
            self.announce_evictions(evicted);
        }
        self.added_blocks = blocks;
        true
    }

    /// Preempts the newest decoding request, and moves it to the front of the queue.
    fn preempt(&mut self) {
        let newest = self
            .answers
            .iter()
            .max_by_key(|(_, answer)| answer.first_step);
        let key = newest.map(|(key, _)| *key);
        let answer = key.and_then(|key| self.answers.remove(&key));
        let mut answer = answer.expect("only answers need more memory");
        self.release_answer(&answer);
        answer.sequence.generated += 1 + self.steps_done - answer.first_step;
        self.waiting.push_front(answer.sequence);
    }

    /// Starts the first queued request that is not waiting for a pull or a load, and starts the
    /// pulls and loads of the requests ahead of it. Returns false if there is no such request, or
    /// no batch slot or memory for it.
    fn admit(&mut self, now: f64) -> bool {
        if self.running() >= self.spec.slots {
            return false;
        }
        if let Some(load) = self
            .host
            .as_mut()
            .and_then(|host| host.take_ended_load(now))
        {
            // Release the request's memory and reserve it again, because other requests may have
            // cached some of its blocks meanwhile.
            self.release_load(&load);
            self.waiting.push_front(load.sequence);
            return self.begin_prefill(0, load.to_blocks);
        }
        let mut position = 0;
        while let Some(sequence) = self.waiting.get_mut(position) {
            let on_device = self.cache.prefix(&sequence.job.blocks);
            let next_stage = match &mut self.host {
                Some(host) if !sequence.has_transferred_kv() => {
                    host.next_stage(&mut sequence.job, on_device)
                }
                _ => NextStage::Prefill,
            };
            match next_stage {
                NextStage::Prefill => return self.begin_prefill(position, 0),
                NextStage::Wait => position += 1,
                NextStage::Load(on_host) => {
                    let Some(sequence) = self.take_with_memory(position) else {
                        return false;
                    };
                    if let Some(host) = &mut self.host {
                        host.begin_load(now, sequence, on_device..on_host);
                    }
                }
            }
        }
        false
    }

    /// Reserves memory for a waiting request, and dequeues it. Returns `None` if there is not
    /// enough memory.
    fn take_with_memory(&mut self, position: usize) -> Option<Sequence> {
        let sequence = &self.waiting[position];
        let all = self.required_blocks(sequence);
        let evicted = self.cache.reserve(&sequence.job.blocks, all)?;
        self.announce_evictions(evicted);
        self.waiting.remove(position)
    }

    /// Starts a waiting request whose first `loaded_blocks` have come from the host tier. Returns
    /// false if there is no memory for it.
    fn begin_prefill(&mut self, position: usize, loaded_blocks: usize) -> bool {
        let Some(sequence) = self.take_with_memory(position) else {
            return false;
        };
        let job = &sequence.job;
        let stored_blocks = self.cache.prefix(&job.blocks);
        let cached_blocks = stored_blocks.max(loaded_blocks);
        let saved = saved_tokens(job.tokens, cached_blocks, self.spec.block_tokens);
        let computed = if sequence.has_transferred_kv() {
            job.tokens.saturating_sub(1)
        } else {
            saved
        };
        self.prefills.push_back(Prefill {
            sequence,
            saved,
            computed,
            stored_blocks,
        });
        true
    }

    fn release_load(&mut self, load: &Load) {
        let held = &load.sequence.job.blocks[..load.from_blocks];
        self.cache
            .release(held, self.required_blocks(&load.sequence));
    }

    fn announce_evictions(&mut self, blocks: Vec<u64>) {
        if !blocks.is_empty() {
            self.events.push(EngineEvent::Removed(blocks));
        }
    }

    /// Computes as much of a prompt as the token budget allows. Returns the time taken, in seconds.
    fn compute_chunk(&mut self, position: usize, budget: &mut u64) -> f64 {
        let Prefill {
            sequence,
            computed,
            stored_blocks,
            ..
        } = &mut self.prefills[position];
        let before = std::mem::replace(computed, sequence.tokens().min(*computed + *budget));
        *budget -= *computed - before;
        let job = &sequence.job;
        let blocks = &job.blocks[..(job.tokens.min(*computed) / self.spec.block_tokens) as usize];
        if self.cache.store(blocks, *stored_blocks) > 0 {
            let (known, new) = blocks.split_at(std::mem::replace(stored_blocks, blocks.len()));
            self.events.push(EngineEvent::Stored {
                blocks: new.to_vec(),
                parent: known.last().copied(),
            });
        }
        if let Some(host) = &mut self.host {
            self.events.extend(host.store(blocks));
        }
        self.spec.prefill_s(*computed) - self.spec.prefill_s(before)
    }

    /// Returns the number of blocks that a request reserves when it starts.
    fn required_blocks(&self, sequence: &Sequence) -> usize {
        let output = match (self.spec.stages, self.spec.answer_memory) {
            (Stages::PrefillAndDecode, AnswerMemory::Reserved) => sequence.job.output,
            _ => 0,
        };
        (sequence.tokens() + output).div_ceil(self.spec.block_tokens) as usize
    }

    fn release_answer(&mut self, answer: &RunningAnswer) {
        let added = self.steps_done - answer.first_step;
        self.added_tokens -= added;
        self.context_tokens -= answer.sequence.tokens() + added;
        self.release(&answer.sequence);
    }

    fn release(&mut self, sequence: &Sequence) {
        self.cache
            .release(&sequence.job.blocks, self.required_blocks(sequence));
    }
}

#[cfg(test)]
#[path = "model_test.rs"]
mod tests;
