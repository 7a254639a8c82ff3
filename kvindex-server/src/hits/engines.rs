//! Tracks the activity of one model's engines since this node learned of them. Their counters and
//! replayed events reach further back, and that earlier activity must not count.

use foldhash::{HashMap, HashSet};
use kvindex_core::WorkerId;
use kvindex_engines::{PromptCounters, PullCounters};
use kvindex_traffic::TokenSums;

/// Maximum gap between two scrapes for the counter increase to count. An increase is attributed to
/// the minute of its scrape, but after a longer gap most of it belongs to other minutes.
const MAX_SCRAPE_GAP_MS: u64 = 300_000;

/// The counters in a scrape of an engine's metrics.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct EngineCounters {
    pub(crate) prompts: PromptCounters,
    /// Counters of the blocks that the engine pulled (fetched) from other engines' caches; all 0 if
    /// it is not configured to pull.
    pub(crate) pulls: PullCounters,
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
}

/// Whether a worker is expected to publish events to the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EventSupply {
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
    /// no recent one.
    pub(super) fn read(
        &mut self,
        worker: &WorkerId,
        address: &str,
        new: EngineCounters,
        now_ms: u64,
    ) -> Option<CounterIncrease> {
        let is_recent = |scrape: &CounterScrape| now_ms.abs_diff(scrape.at_ms) <= MAX_SCRAPE_GAP_MS;
        let scrape = CounterScrape {
            worker: worker.clone(),
            counters: new,
            at_ms: now_ms,
        };
        let Some(last) = self.scrapes.get_mut(address).filter(|last| is_recent(last)) else {
            self.scrapes.retain(|_, scrape| is_recent(scrape));
            self.scrapes.insert(address.to_owned(), scrape);
            return None;
        };
        let old = std::mem::replace(last, scrape).counters;
        let has_restarted =
            new.prompts.tokens < old.prompts.tokens || new.prompts.cached < old.prompts.cached;
        let old = if has_restarted {
            EngineCounters::default()
        } else {
            old
        };
        Some(CounterIncrease {
            tokens: TokenSums {
                prompt: new.prompts.tokens - old.prompts.tokens,
                cached: new.prompts.cached - old.prompts.cached,
            },
            pulled_tokens: new.pulls.since(old.pulls).tokens,
        })
    }
}
