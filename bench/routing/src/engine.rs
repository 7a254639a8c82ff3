//! A simulated engine that schedules steps like vLLM: one token of each answer, then chunks of prompts in order of
//! arrival, within a budget of tokens. A request reserves all its memory when it starts, so none is preempted.
//!
//! The times are about those of a dense model with 32 B parameters on two H100.

use std::collections::{BTreeMap, VecDeque};

use crate::cache::BlockCache;
use crate::trace::{BLOCK_TOKENS, Request};

const STEP_TOKENS: u64 = 8192;
const MAX_RUNNING: usize = 256;
/// Seconds of a step, of each token in it, and of each token in the context of its answers.
const STEP_S: f64 = 0.012;
const TOKEN_S: f64 = 55e-6;
const CONTEXT_S: f64 = 25e-9;
/// Position at which attention doubles the time of a prompt's token.
const ATTENTION_POSITION: f64 = 32_768.0;

/// Returns the seconds for computing the first `tokens` tokens of a prompt.
pub(crate) fn prefill_s(tokens: u64) -> f64 {
    TOKEN_S * tokens as f64 * (1.0 + tokens as f64 / (2.0 * ATTENTION_POSITION))
}

/// What an engine tells at the end of a step.
#[derive(Debug, Clone, PartialEq)]
pub enum EngineEvent {
    /// A prompt is computed.
    FirstToken {
        /// The request's number.
        request: usize,
        /// Prompt tokens that were cached.
        saved: u64,
    },
    /// The request with this number has left the engine.
    Finished(usize),
    /// Blocks were cached.
    Stored {
        /// The blocks, in the order of their prompt.
        blocks: Vec<u64>,
        /// The block before them.
        parent: Option<u64>,
    },
    /// These blocks were evicted.
    Removed(Vec<u64>),
}

/// What an engine's `/metrics` shows.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Metrics {
    pub(crate) waiting: u64,
    pub(crate) running: u64,
    /// Share of the memory that running requests use.
    pub(crate) usage: f64,
}

struct Prefill<'a> {
    request: &'a Request,
    saved: u64,
    computed: u64,
    stored_blocks: usize,
}

/// Steps of equal duration. Those without a prompt are simulated together, until the next answer ends.
#[derive(Clone, Copy)]
struct Steps {
    start: f64,
    count: u64,
    each_s: f64,
}

/// State of an engine. All times are simulated seconds.
pub struct Engine<'a> {
    decodes: bool,
    slowness: f64,
    cache: BlockCache,
    waiting: VecDeque<&'a Request>,
    prefills: VecDeque<Prefill<'a>>,
    /// By their last step and their number.
    answers: BTreeMap<(u64, usize), &'a Request>,
    context_tokens: u64,
    steps_done: u64,
    current: Option<Steps>,
    events: Vec<EngineEvent>,
}

impl<'a> Engine<'a> {
    pub(crate) fn new(cache_blocks: usize, decodes: bool, slowness: f64) -> Self {
        Self {
            decodes,
            slowness,
            cache: BlockCache::new(cache_blocks),
            waiting: VecDeque::new(),
            prefills: VecDeque::new(),
            answers: BTreeMap::new(),
            context_tokens: 0,
            steps_done: 0,
            current: None,
            events: Vec::new(),
        }
    }

    /// Returns the number of leading blocks of a prompt that are cached.
    #[must_use]
    pub fn prefix(&self, blocks: &[u64]) -> usize {
        self.cache.prefix(blocks)
    }

    pub(crate) fn metrics(&self) -> Metrics {
        Metrics {
            waiting: self.waiting.len() as u64,
            running: self.running() as u64,
            usage: self.cache.usage(),
        }
    }

    fn running(&self) -> usize {
        self.prefills.len() + self.answers.len()
    }

    /// Adds a request to the queue. It can start with the next step.
    pub(crate) fn submit(&mut self, now: f64, request: &'a Request) {
        self.waiting.push_back(request);
        match &mut self.current {
            Some(steps) => {
                steps.count = (((now - steps.start) / steps.each_s).ceil() as u64).clamp(1, steps.count);
            }
            None => self.begin_steps(now),
        }
    }

    /// Returns the time for [`end_steps`](Self::end_steps); infinite if the engine is idle.
    pub(crate) fn next_time(&self) -> f64 {
        self.current.map_or(f64::INFINITY, |steps| steps.start + steps.count as f64 * steps.each_s)
    }

    /// Ends the current steps, begins the next ones, and returns what has happened.
    pub(crate) fn end_steps(&mut self) -> Vec<EngineEvent> {
        let (now, count) = (self.next_time(), self.current.map_or(0, |steps| steps.count));
        self.steps_done += count;
        self.context_tokens += count * self.answers.len() as u64;
        while let Some(answer) = self.answers.first_entry().filter(|first| first.key().0 <= self.steps_done) {
            let request = answer.remove();
            self.context_tokens -= request.tokens + request.output - 1;
            self.release(request);
        }
        while let Some(&Prefill { request, saved, .. }) =
            self.prefills.front().filter(|it| it.computed == it.request.tokens)
        {
            self.prefills.pop_front();
            self.events.push(EngineEvent::FirstToken { request: request.number, saved });
            if self.decodes && request.output > 1 {
                self.answers.insert((self.steps_done + request.output - 1, request.number), request);
                self.context_tokens += request.tokens;
            } else {
                self.release(request);
            }
        }
        let events = std::mem::take(&mut self.events);
        self.begin_steps(now);
        events
    }

    fn begin_steps(&mut self, now: f64) {
        let answers = self.answers.len() as u64;
        let (mut budget, mut seconds, mut prompts) = (STEP_TOKENS - answers, STEP_S, 0);
        while budget > 0 && (prompts < self.prefills.len() || self.admit()) {
            seconds += self.compute_chunk(prompts, &mut budget);
            prompts += 1;
        }
        let until_answer_ends = self.answers.keys().next().map(|(last_step, _)| last_step - self.steps_done);
        let count = if prompts > 0 { Some(1) } else { until_answer_ends };
        self.current = count.map(|count| {
            let mean_context = self.context_tokens + answers * (count - 1) / 2;
            seconds += TOKEN_S * answers as f64 + CONTEXT_S * mean_context as f64;
            Steps { start: now, count, each_s: seconds * self.slowness }
        });
    }

    /// Starts the first waiting request. Returns false if there is none, or no memory for it.
    fn admit(&mut self) -> bool {
        let Some(&request) = self.waiting.front().filter(|_| self.running() < MAX_RUNNING) else {
            return false;
        };
        let stored_blocks = self.cache.prefix(&request.blocks);
        let Some(evicted) = self.cache.reserve(&request.blocks, self.blocks_of(request)) else {
            return false;
        };
        if !evicted.is_empty() {
            self.events.push(EngineEvent::Removed(evicted));
        }
        self.waiting.pop_front();
        let saved = request.saved_by(stored_blocks);
        self.prefills.push_back(Prefill { request, saved, computed: saved, stored_blocks });
        true
    }

    /// Computes as much of a prompt as the budget allows. Returns the seconds for that.
    fn compute_chunk(&mut self, position: usize, budget: &mut u64) -> f64 {
        let Prefill { request, computed, stored_blocks, .. } = &mut self.prefills[position];
        let before = std::mem::replace(computed, request.tokens.min(*computed + *budget));
        *budget -= *computed - before;
        let blocks = &request.blocks[..(*computed / BLOCK_TOKENS) as usize];
        if self.cache.store(blocks, *stored_blocks) > 0 {
            let (known, new) = blocks.split_at(std::mem::replace(stored_blocks, blocks.len()));
            self.events.push(EngineEvent::Stored { blocks: new.to_vec(), parent: known.last().copied() });
        }
        prefill_s(*computed) - prefill_s(before)
    }

    fn blocks_of(&self, request: &Request) -> usize {
        if self.decodes { request.all_blocks() } else { request.prompt_blocks() }
    }

    fn release(&mut self, request: &Request) {
        self.cache.release(&request.blocks, self.blocks_of(request));
        self.events.push(EngineEvent::Finished(request.number));
    }
}

#[cfg(test)]
#[path = "engine_test.rs"]
mod tests;
