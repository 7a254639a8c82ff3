//! Simulated engine with a FIFO queue, one prefill at a time and a prefix cache whose changes it publishes like vLLM.
//! Answers are either decoded on other engines (the engine belongs to a prefill pool) or here, where prefills and
//! decoding slow each other down.

use std::cmp::Ordering;
use std::collections::{BinaryHeap, VecDeque};

use super::cache::BlockCache;
use super::trace::Request;

/// Speed of an engine.
#[derive(Debug, Clone, Copy)]
pub(super) struct Speed {
    /// Tokens per second of a prefill without concurrent decoding.
    pub(super) prefill: f64,
    /// Cost of decoding, if answers are decoded here.
    pub(super) decode: Option<Decode>,
}

/// Cost of decoding steps. A step adds one token to every running answer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Decode {
    /// Duration in seconds of a step without a prefill.
    pub(super) step_s: f64,
    /// Additional seconds per answer in a step.
    pub(super) each_s: f64,
    /// Prompt tokens processed in a step with a prefill.
    pub(super) chunk: f64,
}

/// Event of an engine.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum EngineEvent {
    /// A request's prefill is complete, which yields the first token; `saved` prompt tokens were cached.
    FirstToken { request: usize, saved: u64 },
    /// A request's answer is complete.
    Finished { request: usize },
    /// Blocks were cached behind `parent`.
    Stored { blocks: Vec<u64>, parent: Option<u64> },
    /// Blocks were evicted.
    Removed { blocks: Vec<u64> },
}

struct Prefill<'a> {
    request: &'a Request,
    /// Number of blocks that were cached when the prefill started.
    held: usize,
    /// Tokens left to compute.
    left: f64,
}

struct Answer<'a> {
    request: &'a Request,
    /// Number of steps at which the answer is complete.
    until: f64,
}

/// State of an engine. All times are simulated seconds.
pub(super) struct Engine<'a> {
    pace: Speed,
    cache: BlockCache,
    queue: VecDeque<&'a Request>,
    prefill: Option<Prefill<'a>>,
    answers: BinaryHeap<Answer<'a>>,
    /// Number of decoding steps so far. Fractional; all running answers grow by one token per step.
    steps: f64,
    now: f64,
}

/// Tolerance for rounding errors of times; far below one token.
const EPSILON: f64 = 1e-6;

impl<'a> Engine<'a> {
    pub(super) fn new(pace: Speed, cache_blocks: usize) -> Self {
        Self {
            pace,
            cache: BlockCache::new(cache_blocks),
            queue: VecDeque::new(),
            prefill: None,
            answers: BinaryHeap::new(),
            steps: 0.0,
            now: 0.0,
        }
    }

    /// Returns the number of leading blocks of a prompt that are cached.
    pub(super) fn prefix(&self, blocks: &[u64]) -> usize {
        self.cache.prefix(blocks)
    }

    /// Returns the numbers of waiting and of running requests, as in vLLM's metrics.
    pub(super) fn request_counts(&self) -> (u64, u64) {
        (self.queue.len() as u64, self.answers.len() as u64 + u64::from(self.prefill.is_some()))
    }

    /// Adds a request to the queue.
    pub(super) fn submit(&mut self, now: f64, request: &'a Request, out: &mut Vec<EngineEvent>) {
        self.advance(now);
        self.queue.push_back(request);
        self.begin(out);
    }

    /// Returns the time of the next event, if no request is submitted before.
    pub(super) fn next(&self) -> Option<f64> {
        let (prefill_rate, step_rate) = self.rates();
        let prefill = self.prefill.as_ref().map(|prefill| prefill.left.max(0.0) / prefill_rate);
        let answer = self.answers.peek().map(|answer| (answer.until - self.steps).max(0.0) / step_rate);
        let soonest = match (prefill, answer) {
            (Some(prefill), Some(answer)) => prefill.min(answer),
            (prefill, answer) => prefill.or(answer)?,
        };
        Some(self.now + soonest)
    }

    /// Advances the engine to `time`, which must not be after [`Engine::next`].
    pub(super) fn run_to(&mut self, time: f64, out: &mut Vec<EngineEvent>) {
        self.advance(time);
        if self.prefill.as_ref().is_some_and(|prefill| prefill.left <= EPSILON)
            && let Some(done) = self.prefill.take()
        {
            self.end_prefill(&done, out);
        }
        while self.answers.peek().is_some_and(|answer| answer.until <= self.steps + EPSILON) {
            let Some(done) = self.answers.pop() else { break };
            self.finish(done.request, out);
        }
        self.begin(out);
    }

    /// Returns the prefill tokens and the decoding steps per second.
    fn rates(&self) -> (f64, f64) {
        let Some(decode) = self.pace.decode else { return (self.pace.prefill, 0.0) };
        let answers = self.answers.len() as f64 * decode.each_s;
        if self.prefill.is_some() {
            let step = decode.chunk / self.pace.prefill + answers;
            (decode.chunk / step, 1.0 / step)
        } else {
            (self.pace.prefill, 1.0 / (decode.step_s + answers))
        }
    }

    fn advance(&mut self, time: f64) {
        let (prefill_rate, step_rate) = self.rates();
        let passed = time - self.now;
        if let Some(prefill) = &mut self.prefill {
            prefill.left -= passed * prefill_rate;
        }
        if !self.answers.is_empty() {
            self.steps += passed * step_rate;
        }
        self.now = time;
    }

    /// Starts the next prefill if none is running and the cache has enough space.
    fn begin(&mut self, out: &mut Vec<EngineEvent>) {
        if self.prefill.is_some() {
            return;
        }
        let Some(request) = self.queue.front().copied() else { return };
        let held = self.cache.prefix(&request.blocks);
        let Some(blocks) = self.cache.reserve(&request.blocks, self.blocks_of(request)) else { return };
        if !blocks.is_empty() {
            out.push(EngineEvent::Removed { blocks });
        }
        self.queue.pop_front();
        let left = (request.tokens - request.saved_by(held)) as f64;
        self.prefill = Some(Prefill { request, held, left });
    }

    /// Returns the number of blocks that a request occupies: its prompt's, and its answer's if that is decoded here.
    fn blocks_of(&self, request: &Request) -> usize {
        if self.pace.decode.is_some() { request.all_blocks() } else { request.prompt_blocks() }
    }

    fn end_prefill(&mut self, done: &Prefill<'a>, out: &mut Vec<EngineEvent>) {
        let request = done.request;
        out.push(EngineEvent::FirstToken { request: request.number, saved: request.saved_by(done.held) });
        if self.cache.store(&request.blocks, done.held) > 0 {
            let blocks = request.blocks.get(done.held..).unwrap_or_default().to_vec();
            let parent = done.held.checked_sub(1).and_then(|last| request.blocks.get(last)).copied();
            out.push(EngineEvent::Stored { blocks, parent });
        }
        if self.pace.decode.is_some() && request.output > 1 {
            self.answers.push(Answer { request, until: self.steps + (request.output - 1) as f64 });
        } else {
            self.finish(request, out);
        }
    }

    fn finish(&mut self, request: &Request, out: &mut Vec<EngineEvent>) {
        self.cache.release(&request.blocks, self.blocks_of(request));
        out.push(EngineEvent::Finished { request: request.number });
    }
}

/// Reversed, because `BinaryHeap` returns the greatest element and the earliest answer is needed.
impl Ord for Answer<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        other.until.total_cmp(&self.until).then_with(|| other.request.number.cmp(&self.request.number))
    }
}

impl PartialOrd for Answer<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Answer<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Answer<'_> {}

#[cfg(test)]
#[path = "engine_test.rs"]
mod engine_test;
