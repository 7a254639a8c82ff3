//! A simulated engine that schedules steps like vLLM: one token of each answer, then chunks of prompts in order of
//! arrival, within a budget of tokens. A request reserves all its memory when it starts, so none is preempted.
//!
//! The times are about those of a dense model with 32 B parameters on two H100.

mod cache;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

pub use cache::BlockCache;

const STEP_TOKENS: u64 = 8192;
const MAX_RUNNING: usize = 256;
/// Seconds of a step, of each token in it, and of each token in the context of its answers.
const STEP_S: f64 = 0.012;
const TOKEN_S: f64 = 55e-6;
const CONTEXT_S: f64 = 25e-9;
/// Position at which attention doubles the time of a prompt's token.
const ATTENTION_POSITION: f64 = 32_768.0;

/// Returns the seconds for computing the first `tokens` tokens of a prompt.
pub fn prefill_s(tokens: u64) -> f64 {
    TOKEN_S * tokens as f64 * (1.0 + tokens as f64 / (2.0 * ATTENTION_POSITION))
}

/// A request for an engine.
#[derive(Debug, Clone, Default)]
pub struct Job {
    /// Identifies it in events.
    pub number: usize,
    /// Length of the prompt in tokens.
    pub tokens: u64,
    /// Length of the answer in tokens.
    pub output: u64,
    /// The prompt's full blocks, as in [`BlockCache`].
    pub blocks: Arc<[u64]>,
    /// Whether a prefill engine has computed the prompt, so that it takes no time here.
    pub is_transferred: bool,
    /// Whether the cached blocks are announced again, as in vLLM's full report mode.
    pub reports_hit: bool,
}

/// Returns the tokens of a prompt that need no computation if `blocks` are cached. The last token is always computed,
/// because it yields the first token of the answer.
#[must_use]
pub fn saved_tokens(tokens: u64, blocks: usize, block_tokens: u64) -> u64 {
    (blocks as u64).min(tokens.saturating_sub(1) / block_tokens) * block_tokens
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

/// The stages of a request that an engine computes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stages {
    /// A request leaves with its first token.
    Prefill,
    /// A request stays until its last token.
    PrefillAndDecode,
}

/// What an engine's `/metrics` shows.
#[derive(Debug, Clone, Copy, Default)]
pub struct Metrics {
    /// Requests in the queue.
    pub waiting: u64,
    /// Requests that have started.
    pub running: u64,
    /// Share of the memory that running requests use.
    pub usage: f64,
}

struct Prefill {
    request: Job,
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
pub struct EngineModel {
    block_tokens: u64,
    stages: Stages,
    slowness: f64,
    cache: BlockCache,
    waiting: VecDeque<Job>,
    prefills: VecDeque<Prefill>,
    /// By their last step and their number.
    answers: BTreeMap<(u64, usize), Job>,
    context_tokens: u64,
    steps_done: u64,
    current: Option<Steps>,
    events: Vec<EngineEvent>,
}

impl EngineModel {
    /// Creates an idle engine. `slowness` multiplies all times.
    #[must_use]
    pub fn new(cache_blocks: usize, block_tokens: u64, stages: Stages, slowness: f64) -> Self {
        Self {
            block_tokens,
            stages,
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

    /// Returns the current load.
    #[must_use]
    pub fn metrics(&self) -> Metrics {
        Metrics {
            waiting: self.waiting.len() as u64,
            running: self.running() as u64,
            usage: self.cache.usage(),
        }
    }

    fn running(&self) -> usize {
        self.prefills.len() + self.answers.len()
    }

    /// Adds a request to the queue. It can start with the next step. It must fit into the empty cache.
    pub fn submit(&mut self, now: f64, request: Job) {
        self.waiting.push_back(request);
        match &mut self.current {
            Some(steps) => {
                steps.count =
                    (((now - steps.start) / steps.each_s).ceil() as u64).clamp(1, steps.count);
            }
            None => self.begin_steps(now),
        }
    }

    /// Returns the time for [`end_steps`](Self::end_steps); infinite if the engine is idle.
    pub fn next_time(&self) -> f64 {
        self.current.map_or(f64::INFINITY, |steps| {
            steps.start + steps.count as f64 * steps.each_s
        })
    }

    /// Ends the current steps, begins the next ones, and returns what has happened.
    pub fn end_steps(&mut self) -> Vec<EngineEvent> {
        let now = self.next_time();
        let count = self.current.map_or(0, |steps| steps.count);
        self.steps_done += count;
        self.context_tokens += count * self.answers.len() as u64;
        while let Some(answer) = self
            .answers
            .first_entry()
            .filter(|first| first.key().0 <= self.steps_done)
        {
            let request = answer.remove();
            self.context_tokens -= request.tokens + request.output - 1;
            self.release(&request);
        }
        let computed = self
            .prefills
            .iter()
            .take_while(|it| it.computed == it.request.tokens)
            .count();
        for Prefill { request, saved, .. } in Vec::from_iter(self.prefills.drain(..computed)) {
            self.events.push(EngineEvent::FirstToken {
                request: request.number,
                saved,
            });
            if self.stages == Stages::PrefillAndDecode && request.output > 1 {
                self.context_tokens += request.tokens;
                self.answers.insert(
                    (self.steps_done + request.output - 1, request.number),
                    request,
                );
            } else {
                self.release(&request);
            }
        }
        let events = std::mem::take(&mut self.events);
        self.begin_steps(now);
        events
    }

    fn begin_steps(&mut self, now: f64) {
        let answers = self.answers.len() as u64;
        let mut budget = STEP_TOKENS - answers;
        let mut seconds = STEP_S;
        let mut prompts = 0;
        while budget > 0 && (prompts < self.prefills.len() || self.admit()) {
            seconds += self.compute_chunk(prompts, &mut budget);
            prompts += 1;
        }
        let until_answer_ends = self
            .answers
            .keys()
            .next()
            .map(|(last_step, _)| last_step - self.steps_done);
        let count = if prompts > 0 {
            Some(1)
        } else {
            until_answer_ends
        };
        self.current = count.map(|count| {
            let mean_context = self.context_tokens + answers * (count - 1) / 2;
            seconds += TOKEN_S * answers as f64 + CONTEXT_S * mean_context as f64;
            Steps {
                start: now,
                count,
                each_s: seconds * self.slowness,
            }
        });
    }

    /// Starts the first waiting request. Returns false if there is none, or no memory for it.
    fn admit(&mut self) -> bool {
        let Some(request) = self
            .waiting
            .front()
            .filter(|_| self.running() < MAX_RUNNING)
        else {
            return false;
        };
        let stored_blocks = self.cache.prefix(&request.blocks);
        let Some(evicted) = self.cache.reserve(&request.blocks, self.blocks_of(request)) else {
            return false;
        };
        if !evicted.is_empty() {
            self.events.push(EngineEvent::Removed(evicted));
        }
        if request.reports_hit && stored_blocks > 0 {
            self.events.push(EngineEvent::Stored {
                blocks: request.blocks[..stored_blocks].to_vec(),
                parent: None,
            });
        }
        let saved = saved_tokens(request.tokens, stored_blocks, self.block_tokens);
        let started = |request| Prefill {
            request,
            saved,
            computed: saved,
            stored_blocks,
        };
        self.prefills.extend(self.waiting.pop_front().map(started));
        true
    }

    /// Computes as much of a prompt as the budget allows. Returns the seconds for that.
    fn compute_chunk(&mut self, position: usize, budget: &mut u64) -> f64 {
        let Prefill {
            request,
            computed,
            stored_blocks,
            ..
        } = &mut self.prefills[position];
        let before = std::mem::replace(computed, request.tokens.min(*computed + *budget));
        *budget -= *computed - before;
        let blocks = &request.blocks[..(*computed / self.block_tokens) as usize];
        if self.cache.store(blocks, *stored_blocks) > 0 {
            let (known, new) = blocks.split_at(std::mem::replace(stored_blocks, blocks.len()));
            self.events.push(EngineEvent::Stored {
                blocks: new.to_vec(),
                parent: known.last().copied(),
            });
        }
        if request.is_transferred {
            0.0
        } else {
            prefill_s(*computed) - prefill_s(before)
        }
    }

    fn blocks_of(&self, request: &Job) -> usize {
        let output = if self.stages == Stages::PrefillAndDecode {
            request.output
        } else {
            0
        };
        (request.tokens + output).div_ceil(self.block_tokens) as usize
    }

    fn release(&mut self, request: &Job) {
        self.cache.release(&request.blocks, self.blocks_of(request));
        self.events.push(EngineEvent::Finished(request.number));
    }
}

#[cfg(test)]
#[path = "model_test.rs"]
mod tests;
