//! The load of one engine: its requests, the prompts that it computes, and what it has recently cached.

use std::collections::VecDeque;

use crate::assignment::Placement;
use crate::conversations::context_left;
use crate::cost::{is_long, work};
use crate::prefix::Prefix;
use crate::request::{Cached, Request, RequestId};
use crate::speed::Speed;

/// Number of an engine's last prompts that a new one is compared with.
const COMPARED_PROMPTS: usize = 64;
/// Number of prefills that count in an engine's backlog. Bounds the time of each change.
const MAX_PREFILLS: usize = 1024;
/// Number of an engine's last adapters that count as loaded.
const LOADED_ADAPTERS: usize = 4;
/// Seconds for which a computed prompt counts as cached while the index does not show it.
const UNCONFIRMED_TIME: f64 = 2.0;
/// The same after the index has shown it. Other nodes may be this far behind.
const CONFIRMED_TIME: f64 = 0.1;
/// Prefills expire when the engine has shown no progress for this many seconds, and this many times their expected time.
const STALL_TIME: f64 = 2.0;
const STALL_FACTOR: f64 = 3.0;
/// Seconds for which holding stays off after other clients were seen.
const SHARED_TIME: f64 = 10.0;

/// The state of an engine, for people and autoscalers.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct EngineLoad {
    /// Requests in flight.
    pub requests: usize,
    /// Held requests whose best engine this is.
    pub held_requests: usize,
    /// Prompt tokens that were sent and are not computed yet, with an estimate for other clients.
    pub backlog_tokens: u64,
    /// Tokens of its recent conversations.
    pub context_tokens: u64,
    /// Requests of other clients, by its metrics.
    pub other_requests: u64,
    /// How many times longer it takes for a prompt than the usual engine.
    pub slowness: f64,
}

/// The fields that a choice reads come first, so that they share cache lines.
#[derive(Debug, Default)]
#[repr(C)]
pub(crate) struct Engine {
    /// Sum of the work that is left of `prefills`.
    pub(crate) backlog: f64,
    /// Work of the held requests that will come here first. Set during a pass over the queue.
    pub(crate) planned: f64,
    /// Tokens of the conversations that were last here, weighted by their age.
    pub(crate) context: f64,
    /// Sum of the tokens of `requests`, each without the prefix that it shared with a running one on arrival.
    pub(crate) running_tokens: u64,
    /// `None` means 1.
    pub(crate) slowness: Option<f64>,
    /// Recent failures. Without them, an engine that fails at once would look idle.
    pub(crate) faults: f64,
    /// Number of the engine's last reservation.
    pub(crate) last_chosen: u64,
    pub(crate) others: OtherClients,
    requests: Vec<Running>,
    /// Prompts that count as cached, although the index may not show them yet.
    expected: VecDeque<ExpectedPrompt>,
    /// Oldest first.
    prefills: Vec<Prefill>,
    /// Most recent first.
    adapters: Vec<u64>,
    pub(crate) speed: Speed,
    /// The most requests at one time since the metrics were last read.
    peak_requests: usize,
    /// When the current prefill began, and when it last advanced.
    began_at: f64,
    advanced_at: f64,
}

/// The requests in an engine's metrics that the scheduler does not know.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct OtherClients {
    pub(crate) requests: f64,
    pub(crate) backlog: f64,
    /// When they are forgotten, unless they are seen again.
    until: f64,
}

#[derive(Debug)]
struct Running {
    id: RequestId,
    prefix: Prefix,
    own_tokens: u32,
}

#[derive(Debug)]
struct ExpectedPrompt {
    id: RequestId,
    prefix: Prefix,
    known_tokens: u32,
    until: f64,
}

#[derive(Debug)]
struct Prefill {
    id: RequestId,
    tokens: u32,
    /// The match, which grows as the index receives blocks.
    cached: Cached,
    /// Length of the match that shows the prefill's end.
    complete_at: u32,
    /// Length of the longest match that the index can show.
    visible_tokens: u32,
    /// Whether another engine decodes, so that the request leaves this one with its prefill.
    is_split: bool,
    total_work: f64,
    /// Whether its end will be seen, as a first token or in the index.
    is_observed: bool,
}

impl Prefill {
    fn work_left(&self) -> f64 {
        work(self.tokens, self.cached)
    }
}

/// What a choice reads.
impl Engine {
    pub(crate) fn slowness(&self) -> f64 {
        self.slowness.unwrap_or(1.0)
    }

    pub(crate) fn request_count(&self) -> usize {
        self.requests.len()
    }

    pub(crate) fn has_adapter(&self, adapter: u64) -> bool {
        self.adapters.contains(&adapter)
    }

    /// Returns a match with the prompts that the engine is about to cache.
    pub(crate) fn with_expected(&self, prefix: &Prefix, cached: Cached) -> Cached {
        if self.expected.is_empty() {
            return cached;
        }
        let expected =
            prefix.longest_common(self.expected.iter().map(|it| &it.prefix), cached.device);
        cached.map(|tokens| tokens.max(expected))
    }

    /// Returns true if a long prompt should wait for the engine. With other clients, it would only lose its place.
    pub(crate) fn is_busy(&self, now: f64) -> bool {
        let has_long_prompt = || {
            self.prefills
                .iter()
                .any(|prefill| prefill.is_observed && is_long(prefill.tokens, prefill.cached))
        };
        now >= self.others.until && (self.planned > 0.0 || has_long_prompt())
    }

    pub(crate) fn backlog_tokens(&self) -> u64 {
        let left = self
            .prefills
            .iter()
            .map(|prefill| u64::from(prefill.tokens.saturating_sub(prefill.cached.all)));
        left.sum::<u64>() + self.others.backlog as u64
    }

    pub(crate) fn load(&self, held_requests: usize) -> EngineLoad {
        EngineLoad {
            requests: self.requests.len(),
            held_requests,
            backlog_tokens: self.backlog_tokens(),
            context_tokens: self.context as u64,
            other_requests: self.others.requests.ceil() as u64,
            slowness: self.slowness(),
        }
    }
}

/// The steps of a request.
impl Engine {
    pub(crate) fn add_request(&mut self, id: RequestId, request: &Request) {
        let Request {
            prefix,
            known_tokens,
            ..
        } = request;
        let others = self
            .requests
            .iter()
            .rev()
            .take(COMPARED_PROMPTS)
            .map(|other| &other.prefix);
        let own_tokens = request
            .tokens
            .saturating_sub(prefix.longest_common(others, 0));
        self.running_tokens += u64::from(own_tokens);
        self.requests.push(Running {
            id,
            prefix: prefix.clone(),
            own_tokens,
        });
        self.peak_requests = self.peak_requests.max(self.requests.len());
        if !prefix.is_empty() {
            let prefix = prefix.clone();
            let known_tokens = *known_tokens;
            self.expected.push_front(ExpectedPrompt {
                id,
                prefix,
                known_tokens,
                until: f64::INFINITY,
            });
            self.expected.truncate(COMPARED_PROMPTS);
        }
        if let Some(adapter) = request.adapter {
            self.adapters.retain(|other| *other != adapter);
            self.adapters.insert(0, adapter);
            self.adapters.truncate(LOADED_ADAPTERS);
        }
    }

    pub(crate) fn begin_prefill(
        &mut self,
        now: f64,
        id: RequestId,
        request: &Request,
        placement: Placement,
    ) {
        if self.prefills.len() >= MAX_PREFILLS {
            return;
        }
        if self.prefills.is_empty() {
            self.began_at = now;
            self.advanced_at = now;
        }
        let tokens = request.tokens;
        let cached = placement.cached;
        let total_work = work(tokens, cached);
        let complete_at = whole_blocks(tokens, &request.prefix);
        let is_observed = request.is_streamed
            || !request.prefix.is_empty() && request.known_tokens >= complete_at;
        self.prefills.push(Prefill {
            id,
            tokens,
            cached,
            complete_at,
            visible_tokens: whole_blocks(request.known_tokens, &request.prefix),
            is_split: placement.decode.is_some(),
            total_work,
            is_observed,
        });
        self.backlog += total_work;
    }

    /// Records the tokens of a prompt that the index shows on the device. Returns false if it can show no more.
    pub(crate) fn record_cached(&mut self, now: f64, id: RequestId, tokens: u32) -> bool {
        let mut wants_more = false;
        if let Some(expected) = self.expected.iter_mut().find(|expected| expected.id == id) {
            wants_more = tokens < whole_blocks(expected.known_tokens, &expected.prefix);
            if !wants_more {
                expected.until = expected.until.min(now + CONFIRMED_TIME);
            }
        }
        let Some(prefill) = self.prefills.iter_mut().find(|prefill| prefill.id == id) else {
            return wants_more;
        };
        let has_advanced = tokens > prefill.cached.device;
        let is_complete = tokens >= prefill.complete_at;
        prefill.cached = prefill.cached.map(|before| before.max(tokens));
        wants_more = tokens < prefill.visible_tokens;
        match (has_advanced, is_complete) {
            (true, true) if prefill.is_split => {
                self.end_prefill(now, id);
                self.remove_request(now, id);
            }
            (true, true) => self.end_prefill(now, id),
            (true, false) => {
                self.advanced_at = now;
                self.retain_prefills(|_| true);
            }
            // It was cached from the start, so this says nothing about the engine.
            (false, true) => self.retain_prefills(|prefill| prefill.id != id),
            (false, false) => {}
        }
        wants_more
    }

    /// Records that a prompt has just been computed.
    pub(crate) fn end_prefill(&mut self, now: f64, id: RequestId) {
        if let Some(prefill) = self.prefills.iter().find(|prefill| prefill.id == id) {
            // A request that was announced late began at an unknown time.
            if prefill.is_observed {
                self.speed.record(prefill.total_work, now - self.began_at);
            }
            self.began_at = now;
            self.advanced_at = now;
        }
        self.forget_prefill(now, id);
    }

    fn forget_prefill(&mut self, now: f64, id: RequestId) {
        self.retain_prefills(|prefill| prefill.id != id);
        for expected in self
            .expected
            .iter_mut()
            .filter(|expected| expected.id == id)
        {
            expected.until = expected.until.min(now + UNCONFIRMED_TIME);
        }
    }

    fn retain_prefills(&mut self, keep: impl Fn(&Prefill) -> bool) {
        self.prefills.retain(keep);
        self.backlog = self.prefills.iter().map(Prefill::work_left).sum();
    }

    /// Stops expecting that the request's prompt will be cached.
    pub(crate) fn forget_expected(&mut self, id: RequestId) {
        self.expected.retain(|expected| expected.id != id);
    }

    /// Removes a request. Its prompt is still expected to be cached.
    pub(crate) fn remove_request(&mut self, now: f64, id: RequestId) {
        if self.prefills.first().is_some_and(|first| first.id == id) {
            // Its time must not count for the next prefill.
            self.began_at = now;
            self.advanced_at = now;
        }
        self.forget_prefill(now, id);
        if let Some(position) = self.requests.iter().position(|request| request.id == id) {
            self.running_tokens -= u64::from(self.requests.remove(position).own_tokens);
        }
    }
}

/// Time and metrics.
impl Engine {
    /// Returns the most requests at one time since the last call.
    pub(crate) fn take_peak_requests(&mut self) -> usize {
        std::mem::replace(&mut self.peak_requests, self.requests.len())
    }

    pub(crate) fn set_other_clients(&mut self, now: f64, requests: f64, backlog: f64) {
        let until = if requests > 0.0 {
            now + SHARED_TIME
        } else {
            self.others.until
        };
        self.others = OtherClients {
            requests,
            backlog,
            until,
        };
    }

    /// Drops the prefills that should have ended. Returns the number of those whose end should have been seen.
    pub(crate) fn expire(&mut self, now: f64, seconds_per_work: f64) -> u64 {
        self.expected.retain(|expected| expected.until > now);
        let mut stalled = 0;
        while let Some(first) = self.prefills.first() {
            let expected = first.work_left() * self.slowness() * seconds_per_work;
            // A short prompt may share its step with a long one.
            let limit =
                STALL_TIME + STALL_FACTOR * self.backlog * self.slowness() * seconds_per_work;
            if now < self.advanced_at + if first.is_observed { limit } else { expected } {
                break;
            }
            if first.is_observed {
                stalled += 1;
                self.faults += 1.0;
            }
            self.advanced_at = if first.is_observed {
                now
            } else {
                self.advanced_at + expected
            };
            self.began_at = self.advanced_at;
            self.forget_prefill(now, first.id);
        }
        stalled
    }

    /// Lets `elapsed` seconds pass. Returns false if the engine no longer differs from an unknown one.
    pub(crate) fn age(&mut self, now: f64, elapsed: f64) -> bool {
        self.context *= context_left(elapsed);
        self.faults = if self.faults < 0.1 {
            0.0
        } else {
            self.faults * 0.5_f64.powf(elapsed)
        };
        self.speed.age(elapsed);
        if now >= self.others.until {
            self.others = OtherClients::default();
        }
        let has_history = self.context >= 1.0 || self.faults > 0.0 || !self.expected.is_empty();
        has_history || !self.requests.is_empty() || now < self.others.until
    }
}

/// Returns the tokens of a prompt that the index can show. Some engines announce a block only with the token after it.
fn whole_blocks(tokens: u32, prefix: &Prefix) -> u32 {
    let block_size = prefix.block_size.max(1);
    tokens.saturating_sub(1) / block_size * block_size
}
