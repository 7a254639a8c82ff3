//! Tracks the activity of one model's engines since this node learned of them. Their counters and
//! replayed events reach further back, and that earlier activity must not count.

mod queues;

use foldhash::{HashMap, HashSet};
use kvindex_core::{WorkerId, WorkerSpec};
use kvindex_engines::{PromptCounters, PullCounters};
use kvindex_traffic::{StepRing, TokenSums};

use super::RETENTION_MS;
use super::history::is_decoder;
use super::keys::step_at;
use super::self_check::{EngineEvidence, EngineWork, StallWatch};
use queues::QueueWatch;

/// Maximum gap between two scrapes for the counter increase to count. An increase is attributed to
/// the minute of its scrape, but after a longer gap most of it belongs to other minutes.
const MAX_SCRAPE_GAP_MS: u64 = 300_000;

/// Age from which a scrape is no evidence for the self-check.
const MAX_EVIDENCE_AGE_MS: u64 = 60_000;
/// Time in which queries recover the prefixes of an engine whose events were missed. The self-check
/// expects no matches at that engine meanwhile.
const RECOVERY_MS: u64 = 180_000;
/// The block size that is assumed for an engine that has neither reported nor announced one.
const USUAL_BLOCK_SIZE: u32 = 16;

/// The state of an engine's event streams, if the index follows all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EventProgress {
    /// A value that changes with each applied batch.
    pub mark: u64,
    /// Whether every rank has a stream that is `live` or `partial`, or `pending` and connected.
    pub is_followed: bool,
}

/// The number of a model's streams that may get prompts, by how far the index can be trusted for
/// them.
#[derive(Debug, Clone, Copy, Default)]
pub struct StreamCounts {
    pub all: usize,
    pub partial: usize,
    /// The `partial` streams whose blocks mostly have no known position.
    pub unplaced: usize,
    /// Streams that are `suspect` or not connected, and workers without events.
    pub unreliable: usize,
    /// Whether any has a KV-cache group without full attention.
    pub has_hybrid: bool,
}

/// What an engine's counters say about the blocks that it should have announced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BlockEvidence {
    /// The engine has computed no full block since this node's first scrape.
    NoFullBlock,
    /// The engine has no recent counters.
    Unknown,
    ComputedBlocks,
}

/// What a model's events and queries reveal about its prompts.
#[derive(Debug, Clone, Copy)]
pub(super) struct PromptShape {
    pub(super) block_size: Option<u32>,
    /// Mean length of the queried prompts. Estimates the requests of an engine that counts none.
    pub(super) mean_tokens: Option<f64>,
}

/// The counters in a scrape of an engine's metrics.
#[derive(Debug, Clone, Copy, Default)]
pub struct EngineCounters {
    pub prompts: PromptCounters,
    /// The requests in the queues of all ranks.
    pub waiting: u32,
    /// Counters of the blocks that the engine pulled (fetched) from other engines' caches; all 0 if
    /// it is not configured to pull.
    pub pulls: PullCounters,
    /// The engine's streams at the time of the scrape; `None` if one is absent or `suspect`.
    pub events: Option<EventProgress>,
    /// The block size that the engine reports.
    pub block_size: Option<u32>,
    /// Whether the engine reports that its prefix cache is off. It then announces no blocks.
    pub lacks_prefix_cache: bool,
}

/// Increase of an engine's counters between two scrapes.
#[derive(Debug, Clone, Copy)]
pub(super) struct CounterIncrease {
    pub(super) tokens: TokenSums,
    pub(super) pulled_tokens: u64,
}

/// The last scrape of the counters at one address.
#[derive(Debug)]
struct CounterScrape {
    /// One of the workers at the address. The pods of a multi-pod engine share an address.
    worker: WorkerId,
    counters: EngineCounters,
    at_ms: u64,
    stall: StallWatch,
    queue: Option<QueueWatch>,
    has_computed_block: bool,
    /// Whether the engine is a decode worker, which counts the prompts of others as cached.
    is_decoder: bool,
}

impl CounterScrape {
    /// Moves on to a later scrape, and returns the increase of the prompt and pull counters.
    fn advance(
        &mut self,
        new: EngineCounters,
        shape: PromptShape,
        now_ms: u64,
    ) -> (PromptCounters, PullCounters) {
        let mut old = std::mem::replace(&mut self.counters, new);
        self.at_ms = now_ms;
        let has_restarted =
            new.prompts.tokens < old.prompts.tokens || new.prompts.cached < old.prompts.cached;
        if has_restarted {
            old = EngineCounters::default();
            self.has_computed_block = false;
            self.queue = None;
        }
        self.queue = QueueWatch::update(self.queue, new, now_ms);
        let earlier_requests = old.prompts.requests.unwrap_or(0);
        let increase = PromptCounters {
            tokens: new.prompts.tokens - old.prompts.tokens,
            cached: new.prompts.cached - old.prompts.cached,
            external: new.prompts.external.saturating_sub(old.prompts.external),
            requests: new
                .prompts
                .requests
                .map(|requests| requests.saturating_sub(earlier_requests)),
        };
        let shape = PromptShape {
            block_size: shape.block_size.or(new.block_size),
            ..shape
        };
        let computed = increase.tokens.saturating_sub(increase.cached);
        let block_size = u64::from(shape.block_size.unwrap_or(USUAL_BLOCK_SIZE));
        let requests = increase.requests.unwrap_or(1).max(1);
        self.has_computed_block |= computed / requests >= block_size;
        let is_silent = new.events.is_some() && new.events == old.events;
        if is_silent && !new.lacks_prefix_cache {
            self.record_silence(increase, shape);
        } else {
            self.stall = StallWatch::default();
        }
        (increase, new.pulls.since(old.pulls))
    }

    /// Records the work that the engine has done without an event.
    fn record_silence(&mut self, increase: PromptCounters, shape: PromptShape) {
        let estimate = shape.mean_tokens.map(|mean| increase.tokens as f64 / mean);
        let requests = increase.requests.map(|count| count as f64).or(estimate);
        if let Some((requests, block_size)) = requests.zip(shape.block_size) {
            let computed = increase.tokens.saturating_sub(increase.cached);
            self.stall.record(
                computed as f64 / f64::from(block_size),
                requests,
                self.at_ms,
            );
        }
    }

    fn is_recent_evidence(&self, now_ms: u64) -> bool {
        now_ms.abs_diff(self.at_ms) <= MAX_EVIDENCE_AGE_MS
    }
}

/// Whether a worker is expected to publish events to the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventSupply {
    Expected,
    /// The engine publishes no events, so its empty match says nothing about its cache.
    Absent,
}

/// The registered workers of a model.
#[derive(Debug, Default)]
pub(super) struct KnownEngines {
    /// The time from which each worker's events count.
    since_ms: HashMap<WorkerId, u64>,
    without_events: HashSet<WorkerId>,
    scrapes: HashMap<String, CounterScrape>,
    work: StepRing<EngineWork>,
    last_event_ms: Option<u64>,
    pub(super) streams: StreamCounts,
    /// The time until which the latest `partial` stream may be recovering.
    recovering_until_ms: u64,
}

impl KnownEngines {
    /// Adds a worker whose events count from `since_ms` on. A known worker keeps its original start
    /// time.
    pub(super) fn add(&mut self, worker: &WorkerId, since_ms: u64, events: EventSupply) {
        self.since_ms.entry(worker.clone()).or_insert(since_ms);
        match events {
            EventSupply::Expected => self.without_events.remove(worker),
            EventSupply::Absent => self.without_events.insert(worker.clone()),
        };
    }

    pub(super) fn lacks_events(&self, worker: &WorkerId) -> bool {
        self.without_events.contains(worker)
    }

    /// Returns true if there are workers, and none of them publishes events.
    pub(super) fn all_lack_events(&self) -> bool {
        !self.since_ms.is_empty() && self.without_events.len() == self.since_ms.len()
    }

    pub(super) fn remove(&mut self, worker: &WorkerId) {
        self.since_ms.remove(worker);
        self.without_events.remove(worker);
        self.scrapes.retain(|_, scrape| scrape.worker != *worker);
    }

    /// Returns true if an event at `at_ms` predates the worker's addition.
    pub(super) fn is_history(&self, worker: &WorkerId, at_ms: u64) -> bool {
        self.since_ms
            .get(worker)
            .is_some_and(|since_ms| at_ms < *since_ms)
    }

    /// Records a scrape. Returns the counter increase since the previous scrape; `None` if there is
    /// no recent one, or if the worker only decodes.
    pub(super) fn read(
        &mut self,
        worker: &WorkerSpec,
        address: &str,
        new: EngineCounters,
        shape: PromptShape,
        now_ms: u64,
    ) -> Option<CounterIncrease> {
        let is_recent = |scrape: &CounterScrape| now_ms.abs_diff(scrape.at_ms) <= MAX_SCRAPE_GAP_MS;
        let scrape = CounterScrape {
            worker: worker.id.clone(),
            counters: new,
            at_ms: now_ms,
            stall: StallWatch::default(),
            queue: None,
            has_computed_block: false,
            is_decoder: is_decoder(worker),
        };
        let Some(last) = self.scrapes.get_mut(address).filter(|last| is_recent(last)) else {
            self.scrapes.retain(|_, scrape| is_recent(scrape));
            self.scrapes.insert(address.to_owned(), scrape);
            return None;
        };
        last.worker = scrape.worker;
        last.is_decoder = scrape.is_decoder;
        let (prompts, pulls) = last.advance(new, shape, now_ms);
        // The prefill worker has already counted each prompt of a decode worker.
        if last.is_decoder {
            return None;
        }
        self.work.at(step_at(now_ms)).merge(EngineWork {
            prompt_tokens: prompts.tokens,
            ..EngineWork::default()
        });
        Some(CounterIncrease {
            tokens: TokenSums {
                prompt: prompts.tokens,
                cached: prompts.cached,
            },
            pulled_tokens: pulls.tokens,
        })
    }

    /// Records that a worker has published events, which stored so many blocks on its device.
    pub(super) fn record_events(&mut self, stored_blocks: usize, now_ms: u64) {
        self.last_event_ms = Some(now_ms);
        self.work.at(step_at(now_ms)).stored_blocks += stored_blocks as u64;
    }

    /// Records the states of the streams. O(addresses).
    pub(super) fn record_streams(&mut self, streams: StreamCounts, now_ms: u64) {
        if streams.partial > self.streams.partial {
            self.recovering_until_ms = now_ms + RECOVERY_MS;
        }
        self.streams = streams;
        let recovering = if now_ms < self.recovering_until_ms {
            streams.partial
        } else {
            streams.unplaced
        };
        let is_silent = |scrape: &&CounterScrape| {
            scrape.stall.is_stalled() || scrape.counters.lacks_prefix_cache
        };
        let silent_engines = self.recent_scrapes(now_ms).filter(is_silent).count();
        let share = |part: usize, whole: usize| part as f64 / whole.max(1) as f64;
        let unreliable = share(streams.unreliable, streams.all)
            + share(silent_engines, self.recent_scrapes(now_ms).count());
        let recovering = share(recovering, streams.all);
        self.work.at(step_at(now_ms)).merge(EngineWork {
            troubled_streams: unreliable + recovering,
            is_recovering: recovering > unreliable,
            ..EngineWork::default()
        });
    }

    /// Returns the recent scrapes of the engines that compute prompts.
    fn recent_scrapes(&self, now_ms: u64) -> impl Iterator<Item = &CounterScrape> {
        let scrapes = self.scrapes.values();
        scrapes.filter(move |scrape| scrape.is_recent_evidence(now_ms) && !scrape.is_decoder)
    }

    /// Returns the earliest arrival time of a request that may still wait in an engine's queue.
    pub(super) fn queued_since_ms(&self, now_ms: u64) -> Option<u64> {
        let queues = self
            .recent_scrapes(now_ms)
            .filter_map(|scrape| scrape.queue);
        queues.map(|queue| queue.since_ms).min()
    }

    pub(super) fn block_evidence(&self, address: &str, now_ms: u64) -> BlockEvidence {
        match self.scrapes.get(address) {
            Some(scrape) if scrape.has_computed_block => BlockEvidence::ComputedBlocks,
            Some(scrape) if scrape.is_recent_evidence(now_ms) => BlockEvidence::NoFullBlock,
            _ => BlockEvidence::Unknown,
        }
    }

    /// Returns the evidence for the self-check. O(addresses).
    pub(super) fn evidence(&self, now_ms: u64) -> EngineEvidence {
        let recent = self.recent_scrapes(now_ms);
        let stalled = recent.filter(|scrape| scrape.stall.is_stalled());
        let mut stalled: Vec<_> = stalled.map(|scrape| scrape.worker.clone()).collect();
        stalled.sort();
        stalled.dedup();
        EngineEvidence {
            work: self.work.clone(),
            has_counters: self.recent_scrapes(now_ms).next().is_some(),
            queued_since_ms: self.queued_since_ms(now_ms),
            stalled,
            lacks_events: self.all_lack_events(),
            had_events: self
                .last_event_ms
                .is_some_and(|at_ms| now_ms < at_ms + RETENTION_MS),
        }
    }
}
