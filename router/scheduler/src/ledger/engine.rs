//! One engine's account in the ledger (the scheduler's record of requests in flight): the requests
//! that were sent to the engine, corrected by its metrics.

use kvindex_core::internal::EngineScrape;
use std::time::Duration;

use super::announcements::Announcements;
use super::batch_slots::{BatchSlots, Bottleneck};
use super::conversations::context_left;
use super::prefills::Prefills;
use super::recent_prompts::RecentPrompts;
use crate::prefix::Prefix;
use crate::request::{Request, RequestId};
use crate::work::Work;

/// The share of a KV cache that running requests can use. Their answers need the rest.
const USABLE_CACHE: f64 = 0.92;
/// Maximum number of an engine's requests to search for shared prefixes. Bounds the cost of each
/// update.
const COMPARED_REQUESTS: usize = 512;
/// Number of an engine's most recently used adapters that are assumed to be loaded.
const LOADED_ADAPTERS: usize = 4;
/// How long a scrape stays valid, and how long an engine counts as shared after other clients were
/// seen.
const SCRAPE_TTL: Duration = Duration::from_secs(10);
/// Share of the running sequences that must be decoding before a queue is attributed to a lack of
/// batch slots.
const DECODING_SHARE: f64 = 0.9;
/// Number of prompts that a busy engine can have without a queue: one finishing and one in transit.
const OVERLAPPING_PROMPTS: usize = 2;
/// EWMA weight of a new scrape in the memory correction. Scrapes lag behind the ledger, so a single
/// one can mislead.
const CORRECTION_WEIGHT: f64 = 0.3;
/// Half-life of a failure's weight, and the weight below which failures are forgotten.
const FAULT_HALF_LIFE: Duration = Duration::from_secs(1);
const MIN_FAULTS: f64 = 0.1;
/// Cap on the failure count, so that the penalty ends within seven seconds however many failures a
/// caller reported.
const MAX_FAULTS: f64 = 8.0;

#[derive(Debug, Default)]
pub(crate) struct EngineAccount {
    /// Incremented when the engine restarts or clears its cache, or its id is reused.
    pub(super) incarnation: u32,
    pub(crate) cache_tokens: Option<u64>,
    pub(crate) host_tokens: Option<u64>,
    /// Tokens of the conversations whose last turn went to this engine, decayed by age.
    pub(crate) context: f64,
    /// The [live tokens](super::live_tokens) of those conversations.
    pub(crate) live_tokens: u64,
    /// Whether a request was sent here for a match on a slower tier.
    pub(super) has_served_beyond_device: bool,
    /// Decaying count of recent failures. Without it, an engine that fails immediately would look
    /// idle.
    pub(crate) faults: f64,
    /// The engine counts as working, rather than possibly hung, until this time. Each sign of
    /// progress extends it.
    pub(super) working_until: Duration,
    /// Serial number of the engine's most recent reservation.
    pub(crate) last_chosen: u64,
    pub(crate) prefills: Prefills,
    pub(crate) recent_prompts: RecentPrompts,
    /// Requests in flight, oldest first.
    pub(super) requests: Vec<RunningRequest>,
    /// Sums over `requests`. `unique_tokens` counts each shared prompt block once.
    own_sequences: u32,
    prompt_tokens: u64,
    unique_tokens: u64,
    output_tokens: u64,
    /// Peak of `own_sequences` since the last scrape.
    peak_sequences: u32,
    /// Requests that are reserved on this engine, but do not count as load because its metrics do
    /// not show them.
    pub(super) discounted: Discounted,
    pub(super) announcements: Announcements,
    pub(super) batch_slots: BatchSlots,
    pub(super) measured: Measured,
    /// Warm-up state, while the engine is new to a fleet that already received requests.
    pub(super) warm_up: Option<WarmUp>,
    /// Hashes of recently used adapters, most recent first.
    adapters: Vec<u64>,
}

/// The period in which a new engine is preferred, so that its cache fills.
#[derive(Debug, Clone, Copy)]
pub(super) struct WarmUp {
    pub(super) until: Duration,
    /// The ledger's `even_share` (requests per engine so far, if spread evenly) when the engine
    /// joined.
    pub(super) even_share_before: f64,
    pub(super) requests: f64,
}

#[derive(Debug)]
pub(super) struct RunningRequest {
    pub(super) id: RequestId,
    prefix: Prefix,
    tokens: u32,
    /// Number of sequences, excluding those that the metrics show to have ended.
    pub(super) sequences: u32,
    output_tokens: u32,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Discounted {
    pub(super) requests: usize,
    pub(super) sequences: u32,
}

/// Corrections to the ledger, derived from the engine's recent scrapes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Measured {
    /// Number of sequences unknown to the ledger, and how many of them are waiting.
    other_sequences: f64,
    other_waiting: f64,
    /// Measured tokens in the KV cache, minus those that the ledger expects.
    memory_correction: f64,
    pub(super) kv_usage: Option<f64>,
    has_queue: bool,
    /// Whether the engine's queue was empty although the ledger had several pending prefills.
    was_ahead_of_estimate: bool,
    had_other_clients: bool,
    /// Number of the ledger's sequences that were missing from the last scrape.
    pub(super) missing_sequences: u32,
    valid_until: Duration,
    /// The engine counts as shared with other clients until this time.
    shared_until: Duration,
}

/// One rank's part of a scrape.
#[derive(Debug, Clone, Copy)]
pub(super) struct RankScrape {
    pub(super) scrape: EngineScrape,
    /// Number of the rank's sequences that the ledger does not account for.
    pub(super) surplus: f64,
    /// Whether other clients appear to use the engine: `surplus` is more than the requests in
    /// `EngineAccount::discounted` can explain.
    pub(super) has_other_clients: bool,
    /// Whether the scrape is the mean of several data-parallel ranks. A mean reveals no batch slot
    /// or memory limit, because one rank may be full while the others are idle.
    pub(super) is_mean: bool,
}

impl EngineAccount {
    /// Returns how many tokens the engine can keep cached between turns. This is the maximum of the
    /// tiers rather than their sum, because a host tier also holds the device's blocks.
    pub(crate) fn capacity(&self) -> Option<u64> {
        self.cache_tokens.max(self.host_tokens)
    }

    /// Returns true if a slower tier keeps what the device evicts. Many engines do not report its
    /// size, so their matches count as evidence too.
    pub(crate) fn has_slower_tier(&self) -> bool {
        self.host_tokens.is_some() || self.has_served_beyond_device
    }

    pub(crate) fn request_count(&self) -> usize {
        self.requests.len()
    }

    pub(crate) fn discounted_requests(&self) -> usize {
        self.discounted.requests
    }

    /// Returns the number of running and queued sequences, including those of other clients.
    pub(crate) fn sequences(&self) -> f64 {
        f64::from(self.own_sequences) + self.measured.other_sequences
    }

    /// Returns the number of sequences that are past their first token.
    pub(crate) fn decoding(&self) -> f64 {
        let before_first_token = f64::from(self.prefills.sequences) + self.measured.other_waiting;
        (self.sequences() - before_first_token).max(0.0)
    }

    pub(crate) fn other_sequences(&self) -> f64 {
        self.measured.other_sequences
    }

    pub(crate) fn other_waiting(&self) -> f64 {
        self.measured.other_waiting
    }

    /// Returns true if other clients have used the engine recently.
    pub(crate) fn is_shared(&self, now: Duration) -> bool {
        now < self.measured.shared_until
    }

    /// Returns the engine's prefill backlog. Prefills whose end cannot be observed count only while
    /// a recent scrape is consistent with the estimate. A wrong estimate could otherwise keep the
    /// engine idle.
    pub(crate) fn credible_backlog(&self, now: Duration) -> Work {
        if now < self.measured.valid_until && !self.measured.was_ahead_of_estimate {
            self.prefills.left
        } else {
            self.prefills.observed
        }
    }

    /// Returns the number of tokens that each decode step attends to.
    pub(crate) fn attended_tokens(&self) -> f64 {
        (self.prompt_tokens + self.output_tokens) as f64 + self.measured.memory_correction.max(0.0)
    }

    pub(crate) fn slot_limit(&self) -> Option<u32> {
        self.batch_slots.limit()
    }

    /// Returns the number of sequences above which the engine starts to queue.
    pub(crate) fn sequence_limit(&self) -> Option<u32> {
        self.batch_slots
            .limit_by_memory()
            .or(self.batch_slots.limit())
    }

    /// Returns the share of the usable KV cache that the engine's requests plus `more_tokens` need,
    /// or 0 if the capacity is unknown.
    pub(crate) fn memory_use(&self, more_tokens: f64) -> f64 {
        let Some(capacity) = self.cache_tokens else {
            return 0.0;
        };
        let expected = (self.unique_tokens + self.output_tokens) as f64;
        let used = (expected + self.measured.memory_correction).max(0.0);
        (used + more_tokens) / (USABLE_CACHE * capacity as f64)
    }

    /// Returns the share of batch slots in use after adding `more_sequences`, or 0 if the limit is
    /// unknown.
    pub(crate) fn slot_use(&self, more_sequences: f64) -> f64 {
        let limit = self.sequence_limit();
        limit.map_or(0.0, |limit| {
            (self.sequences() + more_sequences) / f64::from(limit)
        })
    }

    /// Returns the utilization of batch slots or KV cache, whichever is higher. Above 1, requests
    /// queue at the engine.
    pub(crate) fn occupancy(&self) -> f64 {
        self.slot_use(0.0).max(self.memory_use(0.0))
    }

    /// Returns the number of a prompt's tokens that are not shared with any of the engine's
    /// requests.
    pub(crate) fn unshared_tokens(&self, tokens: u32, prefix: &Prefix) -> u32 {
        if prefix.is_empty() {
            return tokens;
        }
        let compared = self.requests.iter().rev().take(COMPARED_REQUESTS);
        let shared = prefix.longest_common(compared.map(|request| &request.prefix), 0);
        tokens.saturating_sub(shared)
    }

    pub(crate) fn has_adapter(&self, adapter: u64) -> bool {
        self.adapters.contains(&adapter)
    }

    /// Returns true if a prompt may be waiting for something other than earlier prompts.
    pub(super) fn has_queue(&self) -> bool {
        self.measured.has_queue || self.occupancy() > 1.0
    }
}

impl EngineAccount {
    pub(super) fn add_request(&mut self, id: RequestId, request: &Request) {
        self.unique_tokens += u64::from(self.unshared_tokens(request.tokens, &request.prefix));
        self.prompt_tokens += u64::from(request.tokens);
        self.own_sequences = self.own_sequences.saturating_add(request.sequences);
        self.peak_sequences = self.peak_sequences.max(self.own_sequences);
        self.requests.push(RunningRequest {
            id,
            prefix: request.prefix.clone(),
            tokens: request.tokens,
            sequences: request.sequences,
            output_tokens: 0,
        });
        self.recent_prompts.add(id, request);
        if let Some(warm_up) = &mut self.warm_up {
            warm_up.requests += 1.0;
        }
        if let Some(adapter) = request.adapter {
            self.adapters.retain(|other| *other != adapter);
            self.adapters.insert(0, adapter);
            self.adapters.truncate(LOADED_ADAPTERS);
        }
    }

    pub(super) fn record_fault(&mut self) {
        self.faults = MAX_FAULTS.min(self.faults + 1.0);
    }

    /// Updates a request's count of generated tokens. The count never decreases.
    pub(super) fn set_output(&mut self, id: RequestId, tokens: u32) {
        if let Some(request) = self.requests.iter_mut().find(|request| request.id == id) {
            self.output_tokens += u64::from(tokens.saturating_sub(request.output_tokens));
            request.output_tokens = request.output_tokens.max(tokens);
        }
    }

    /// Records that `count` of a request's sequences ended.
    pub(super) fn end_sequences(&mut self, id: RequestId, count: u32) {
        if let Some(request) = self.requests.iter_mut().find(|request| request.id == id) {
            request.sequences -= count;
            self.own_sequences = self.own_sequences.saturating_sub(count);
        }
    }

    /// Removes a request. Its prompt is still expected to be cached.
    pub(super) fn remove_request(&mut self, now: Duration, id: RequestId) {
        let Some(position) = self.requests.iter().position(|request| request.id == id) else {
            return;
        };
        let request = self.requests.remove(position);
        self.prefills.remove(now, id);
        self.recent_prompts.record_end(now, id);
        self.own_sequences = self.own_sequences.saturating_sub(request.sequences);
        self.prompt_tokens -= u64::from(request.tokens);
        self.output_tokens -= u64::from(request.output_tokens);
        let freed = self.unshared_tokens(request.tokens, &request.prefix);
        // Clamp the sum, which can drift with more than `COMPARED_REQUESTS` requests.
        let unique_tokens = self.unique_tokens.saturating_sub(freed.into());
        self.unique_tokens = unique_tokens.min(self.prompt_tokens);
    }
}

impl EngineAccount {
    /// Returns the peak of `own_sequences` since the last call.
    pub(super) fn take_peak_sequences(&mut self) -> u32 {
        std::mem::replace(&mut self.peak_sequences, self.own_sequences)
    }

    pub(super) fn forget_other_clients(&mut self) {
        self.measured.had_other_clients = false;
        self.measured.shared_until = Duration::ZERO;
    }

    pub(super) fn record_scrape(&mut self, now: Duration, rank: RankScrape) {
        let scrape = rank.scrape;
        let shown = f64::from(scrape.running) + f64::from(scrape.waiting);
        self.measured.other_sequences = rank.surplus;
        self.measured.other_waiting = rank.surplus * f64::from(scrape.waiting) / shown.max(1.0);
        self.measured.kv_usage = scrape.kv_usage;
        self.measured.has_queue = scrape.waiting > 0;
        self.measured.was_ahead_of_estimate = scrape.waiting == 0 && self.prefills.len() > 1;
        self.measured.valid_until = now + SCRAPE_TTL;
        // Assume that other clients use the engine only if two scrapes in a row show their
        // requests. A single scrape may show a request that was just aborted, or one that a router
        // has not yet reported to the scheduler.
        if rank.has_other_clients && self.measured.had_other_clients {
            self.measured.shared_until = now + SCRAPE_TTL;
        }
        self.measured.had_other_clients = rank.has_other_clients;
        if !rank.is_mean {
            self.correct_memory(scrape);
            self.batch_slots
                .record(scrape.running, self.bottleneck(scrape));
        }
        let bottleneck = self.bottleneck(scrape);
        // Some prefills count as ended only when their blocks appear in the index. If the index
        // lags, an idle engine still seems busy. Discard the sample of prefill speed in that case,
        // because it would measure the arrival rate of requests instead.
        let may_have_paused =
            scrape.waiting == 0 && self.prefills.awaiting_index() > OVERLAPPING_PROMPTS;
        if bottleneck != Bottleneck::None || rank.has_other_clients || may_have_paused {
            self.prefills.discard_sample();
        }
    }

    /// Corrects the expected KV usage with a scrape. The ledger cannot see other clients,
    /// non-streamed answers, or prefixes shared between prompts whose block hashes are unknown.
    fn correct_memory(&mut self, scrape: EngineScrape) {
        let (Some(usage), Some(capacity)) = (scrape.kv_usage, self.cache_tokens) else {
            return;
        };
        let computed =
            (self.unique_tokens + self.output_tokens).saturating_sub(self.prefills.tokens_left);
        let difference = usage * capacity as f64 - computed as f64;
        let correction = &mut self.measured.memory_correction;
        // Do not lower the correction while requests wait: the KV usage excludes them, but they
        // need memory too.
        if scrape.waiting > 0 && difference < *correction {
            return;
        }
        *correction += CORRECTION_WEIGHT * (difference - *correction);
    }

    fn bottleneck(&self, scrape: EngineScrape) -> Bottleneck {
        // An engine reports a request as waiting while it pulls (fetches) the request's prefix from
        // a peer, so such requests do not indicate a bottleneck.
        if scrape.waiting as usize <= self.prefills.pulling() {
            return Bottleneck::None;
        }
        let is_cache_full = scrape.kv_usage.is_some_and(|usage| usage >= USABLE_CACHE);
        match self.cache_tokens {
            // The cache is full, but do not derive a sequence limit from that. The capacity is
            // known, so the ledger counts this engine's memory in tokens, which is more exact.
            Some(_) if is_cache_full || self.memory_use(0.0) >= 1.0 => Bottleneck::None,
            None if is_cache_full => Bottleneck::Memory,
            _ if self.decoding() >= DECODING_SHARE * f64::from(scrape.running) => {
                Bottleneck::BatchSlots
            }
            _ => Bottleneck::None,
        }
    }

    /// Forgets the prompts and conversations that were sent to the engine.
    pub(super) fn clear_cache(&mut self) {
        self.incarnation = self.incarnation.wrapping_add(1);
        self.context = 0.0;
        self.live_tokens = 0;
        self.recent_prompts = RecentPrompts::default();
    }

    /// Clears the state that an engine loses when it restarts. Its requests stay until their
    /// callers end them.
    pub(super) fn restart(&mut self, now: Duration) {
        self.clear_cache();
        self.has_served_beyond_device = false;
        self.announcements = Announcements::default();
        self.batch_slots = BatchSlots::default();
        self.measured = Measured {
            valid_until: now,
            ..Measured::default()
        };
        self.adapters.clear();
        self.prefills.discard_sample();
    }

    /// Decays context and faults by `elapsed`, and expires the warm-up and stale scrapes.
    pub(super) fn age(&mut self, now: Duration, elapsed: Duration) {
        self.context *= context_left(elapsed);
        self.warm_up.take_if(|warm_up| warm_up.until <= now);
        if self.faults >= MIN_FAULTS {
            self.faults *= 0.5_f64.powf(elapsed.div_duration_f64(FAULT_HALF_LIFE));
        } else {
            self.faults = 0.0;
        }
        if now >= self.measured.valid_until {
            self.measured = Measured::default();
            self.announcements = Announcements::default();
            self.batch_slots.forget_scrape();
        }
    }
}
