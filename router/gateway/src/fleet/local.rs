//! The fallback scheduler of this gateway replica. It tracks the replica's requests and the
//! engines' metrics, and chooses an engine when no kvindex node does. It never queues requests, but
//! may refuse sheddable ones (those that may be dropped under load).

use kvindex_engines::{ScheduledRank, ScrapedLoad};
use kvindex_scheduler::{
    Decision, Ending, EngineId, Offer, Placement, Request, RequestId, Scheduler,
};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Engine;

#[derive(Debug)]
pub(crate) struct LocalScheduler {
    scheduler: Mutex<Scheduler>,
    /// Maps each rank of the fleet to its `EngineId`. Locked before `scheduler`.
    ids: Mutex<HashMap<RankKey, EngineId>>,
    started: Instant,
}

/// Identifies a rank across refreshes of the fleet.
#[derive(Debug, PartialEq, Eq, Hash)]
struct RankKey {
    address: String,
    name: String,
    dp_rank: u32,
}

/// A request in the local scheduler. Ends when dropped.
#[derive(Debug)]
pub(crate) struct LocalReservation {
    local: Arc<LocalScheduler>,
    id: RequestId,
    pub(crate) ending: Ending,
}

fn rank_keys(engine: &Engine) -> impl Iterator<Item = RankKey> {
    engine.rank_names().map(|rank| RankKey {
        address: engine.address.authority.clone(),
        name: rank.name,
        dp_rank: rank.dp_rank,
    })
}

impl LocalScheduler {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            scheduler: Mutex::default(),
            ids: Mutex::default(),
            started: Instant::now(),
        })
    }

    /// Runs `call` with the scheduler and the current time. The clock is read under the lock, so
    /// that the scheduler's time is monotonic.
    fn with_scheduler<T>(&self, call: impl FnOnce(&mut Scheduler, Duration) -> T) -> T {
        let mut scheduler = self.scheduler.lock();
        call(&mut scheduler, self.started.elapsed())
    }

    /// Replaces the scheduler's engines, and returns the ids of each engine's ranks. A known rank
    /// keeps its id.
    pub(super) fn set_engines(&self, engines: &[Arc<Engine>]) -> Vec<Vec<EngineId>> {
        let mut ids = self.ids.lock();
        let mut former = std::mem::take(&mut *ids);
        self.with_scheduler(|scheduler, now| {
            let mut id_of = |key: RankKey| {
                let known = former.remove(&key);
                *ids.entry(key)
                    .or_insert_with(|| known.unwrap_or_else(|| scheduler.add_engine(now)))
            };
            let numbered = engines
                .iter()
                .map(|engine| rank_keys(engine).map(&mut id_of).collect::<Vec<_>>());
            let numbered: Vec<_> = numbered.into_iter().collect();
            for gone in former.into_values() {
                scheduler.remove_engine(now, gone);
            }
            numbered
        })
    }

    fn scheduled_ranks(&self, engine: &Engine) -> Vec<ScheduledRank<EngineId>> {
        let ids = self.ids.lock();
        let ranks = rank_keys(engine).filter_map(|key| {
            Some(ScheduledRank {
                dp_rank: key.dp_rank,
                engine: *ids.get(&key)?,
            })
        });
        ranks.collect()
    }

    /// Returns a reservation that has no engine yet.
    pub(crate) fn open(self: &Arc<Self>) -> LocalReservation {
        LocalReservation {
            local: Arc::clone(self),
            id: RequestId(fastrand::u64(..)),
            ending: Ending::Cancelled,
        }
    }

    /// Records the load that an engine has published.
    pub(super) fn record_load(&self, engine: &Engine, load: &ScrapedLoad) {
        let ranks = self.scheduled_ranks(engine);
        self.with_scheduler(|scheduler, now| {
            load.for_each_scrape(ranks, |engines, scrape| {
                scheduler.record_scrape(now, engines, scrape);
            });
        });
    }

    /// Sets the capacity of the KV cache of each of an engine's ranks.
    pub(super) fn set_cache_tokens(&self, engine: &Engine) {
        for rank in self.scheduled_ranks(engine) {
            self.scheduler
                .lock()
                .set_cache_tokens(rank.engine, engine.cache_tokens);
        }
    }

    /// Forgets what was learnt about an engine.
    pub(super) fn record_restart(&self, engine: &Engine) {
        for rank in self.scheduled_ranks(engine) {
            self.with_scheduler(|scheduler, now| scheduler.record_restart(now, rank.engine));
        }
    }

    pub(super) fn tick(&self) {
        self.with_scheduler(Scheduler::tick);
    }
}

impl LocalReservation {
    /// Chooses the engines at once, or refuses a sheddable request.
    ///
    /// Returns `None` if none of the candidate engines in `offer` can decode.
    pub(crate) fn choose(&self, request: Request, offer: Offer) -> Option<Decision> {
        let request = Request {
            queue_timeout: Duration::ZERO,
            ..request
        };
        let submit =
            |scheduler: &mut Scheduler, now| scheduler.submit(now, self.id, request, offer);
        self.local.with_scheduler(submit).ok()?.decision()
    }

    /// Records engines that were chosen elsewhere: by a kvindex node or by a gateway. `request` is
    /// ignored if the reservation already has engines.
    pub(crate) fn place(&self, request: Request, placement: Placement) {
        self.local
            .with_scheduler(|scheduler, now| scheduler.announce(now, self.id, request, placement));
    }

    pub(crate) fn end_prefill(&self) {
        self.local
            .with_scheduler(|scheduler, now| scheduler.end_prefill(now, self.id));
    }

    /// Records the tokens that the request has generated so far.
    pub(crate) fn record_output(&self, tokens: u64) {
        let tokens = u32::try_from(tokens).unwrap_or(u32::MAX);
        self.local
            .with_scheduler(|scheduler, now| scheduler.record_output(now, self.id, tokens));
    }
}

impl Drop for LocalReservation {
    fn drop(&mut self) {
        self.local
            .with_scheduler(|scheduler, now| scheduler.finish(now, self.id, self.ending));
    }
}
