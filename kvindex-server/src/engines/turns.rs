//! Limits the calls to each tenant's engines, so that slow or talkative engines delay only those of their own tenant.

use kvindex_engines::ReadMeter;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

/// Engines of one tenant that are asked at the same time, in each queue.
const MAX_TURNS: usize = 32;
/// Number of variants of [`CallQueue`].
const QUEUES: usize = 4;
/// Least time between two scrapes of a tenant's metrics, because the meter counts answers but not calls. More than
/// 1,000 engines are read less often than once a second.
const SCRAPE_PAUSE: Duration = Duration::from_millis(1);

/// The calls of a tenant that wait for each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CallQueue {
    /// Regular calls to engines that respond.
    Healthy,
    /// Regular calls to engines whose last one has failed or hung.
    Failing,
    /// Calls for which a client waits: for a registration, or for `Tokenize`.
    Registration,
    /// Requests that connect peers. They may wait long at a busy engine.
    Connection,
}

/// The turns of all tenants.
#[derive(Debug)]
pub(super) struct Turns {
    per_queue: usize,
    tenants: Mutex<HashMap<String, Arc<TenantTurns>>>,
}

#[derive(Debug)]
struct TenantTurns {
    queues: [Arc<Semaphore>; QUEUES],
    meter: Arc<ReadMeter>,
    /// The earliest start of the next scrape of metrics.
    next_target: Mutex<Instant>,
}

/// The right to call one engine, one request at a time.
#[derive(Debug)]
pub(super) struct CallTurn {
    tenant: Arc<TenantTurns>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl CallTurn {
    pub(super) fn meter(&self) -> &Arc<ReadMeter> {
        &self.tenant.meter
    }
}

impl Turns {
    /// Half of `connections` may be idle, and a tenant gets at most half of the others.
    pub(super) fn new(connections: usize) -> Self {
        Self {
            per_queue: (connections / 4 / QUEUES).clamp(1, MAX_TURNS),
            tenants: Mutex::default(),
        }
    }

    /// Waits until another engine of the tenant may be called.
    pub(super) async fn take(&self, tenant: &str, queue: CallQueue) -> CallTurn {
        let tenant = self.of_tenant(tenant);
        let permit = Arc::clone(&tenant.queues[queue as usize])
            .acquire_owned()
            .await;
        tenant.meter.until_allowed().await;
        CallTurn {
            tenant,
            _permit: permit.ok(),
        }
    }

    /// Like [`Self::take`], for a scrape of metrics.
    pub(super) async fn take_for_scrape(&self, tenant: &str, queue: CallQueue) -> CallTurn {
        let turns = self.of_tenant(tenant);
        let start = {
            let mut next_target = turns.next_target.lock();
            let start = Instant::now().max(*next_target);
            *next_target = start + SCRAPE_PAUSE;
            start
        };
        sleep_until(start).await;
        self.take(tenant, queue).await
    }

    fn of_tenant(&self, name: &str) -> Arc<TenantTurns> {
        let mut tenants = self.tenants.lock();
        if let Some(tenant) = tenants.get(name) {
            return Arc::clone(tenant);
        }
        tenants.retain(|_, tenant| Arc::strong_count(tenant) > 1 || !tenant.meter.is_settled());
        let tenant = Arc::new(TenantTurns {
            queues: std::array::from_fn(|_| Arc::new(Semaphore::new(self.per_queue))),
            meter: Arc::default(),
            next_target: Mutex::new(Instant::now()),
        });
        tenants.insert(name.to_owned(), Arc::clone(&tenant));
        tenant
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[tokio::test(start_paused = true)]
    async fn targets_of_a_tenant_are_spaced_and_delay_no_other_tenant() {
        let turns = Turns::new(32);
        let began = Instant::now();
        let read = async |tenant: &str| {
            drop(turns.take_for_scrape(tenant, CallQueue::Healthy).await);
            began.elapsed().as_secs()
        };
        let of_large = futures_util::future::join_all((0..2_500).map(|_| read("a")));
        let (of_large, of_other) = tokio::join!(of_large, read("b"));
        assert_eq!(of_large.into_iter().max(), Some(2));
        assert_eq!(of_other, 0);
    }

    #[test]
    fn calls_that_hang_delay_only_their_own_queue() {
        let turns = Turns::new(32);
        let take = |tenant, queue| turns.take(tenant, queue).now_or_never();
        let held = Vec::from_iter(std::iter::from_fn(|| take("a", CallQueue::Failing)).take(100));
        assert_eq!(held.len(), 2);
        assert!(take("b", CallQueue::Failing).is_some());
        assert!(take("a", CallQueue::Healthy).is_some());
        assert!(take("a", CallQueue::Failing).is_none());
    }
}
