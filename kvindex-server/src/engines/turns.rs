//! Limits the calls to each tenant's engines, so that slow engines or large responses delay only
//! that tenant's calls.

use kvindex_engines::ReadMeter;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

/// Maximum number of concurrent engine calls per tenant and queue.
const MAX_TURNS: usize = 32;
/// Number of variants of [`CallQueue`].
const QUEUES: usize = 4;
/// Minimum interval between the starts of a tenant's scrapes. The call rate needs this limit of its
/// own, because the tenant's `ReadMeter` limits only the reading of responses. With more than 1,000
/// engines, each is scraped less than once a second.
const SCRAPE_PAUSE: Duration = Duration::from_millis(1);

/// A class of engine calls. Each class has its own queue per tenant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CallQueue {
    /// Periodic calls to engines that respond.
    Healthy,
    /// Periodic calls to engines whose last call failed or hung.
    Failing,
    /// Calls for which a client waits: for a registration, or for `Tokenize`.
    Registration,
    /// Requests that make an engine connect to another for KV transfers. They may queue for a long
    /// time at a busy engine.
    Connection,
}

/// Per-tenant limiter of engine calls. Each call needs a permit, called a turn.
#[derive(Debug)]
pub(super) struct Turns {
    per_queue: usize,
    tenants: Mutex<HashMap<String, Arc<TenantTurns>>>,
}

#[derive(Debug)]
struct TenantTurns {
    queues: [Arc<Semaphore>; QUEUES],
    meter: Arc<ReadMeter>,
    /// Earliest time at which the tenant's next scrape may start.
    next_target: Mutex<Instant>,
}

/// A permit to call one engine, one request at a time.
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
    /// Creates a limiter for a budget of `connections`. Half of them may be idle, and one tenant
    /// may use at most half of the rest.
    pub(super) fn new(connections: usize) -> Self {
        Self {
            per_queue: (connections / 4 / QUEUES).clamp(1, MAX_TURNS),
            tenants: Mutex::default(),
        }
    }

    /// Waits until another engine of the tenant may be called.
    pub(super) async fn take(&self, tenant: &str, queue: CallQueue) -> CallTurn {
        let tenant = self.tenant_turns(tenant);
        let permit = Arc::clone(&tenant.queues[queue as usize])
            .acquire_owned()
            .await;
        tenant.meter.until_allowed().await;
        CallTurn {
            tenant,
            _permit: permit.ok(),
        }
    }

    /// Like [`Self::take`], but also spaces out the tenant's scrapes.
    pub(super) async fn take_for_scrape(&self, tenant: &str, queue: CallQueue) -> CallTurn {
        let turns = self.tenant_turns(tenant);
        let start = {
            let mut next_target = turns.next_target.lock();
            let start = Instant::now().max(*next_target);
            *next_target = start + SCRAPE_PAUSE;
            start
        };
        sleep_until(start).await;
        self.take(tenant, queue).await
    }

    fn tenant_turns(&self, name: &str) -> Arc<TenantTurns> {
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
        let large_reads = futures_util::future::join_all((0..2_500).map(|_| read("a")));
        let (large_reads, other_read) = tokio::join!(large_reads, read("b"));
        assert_eq!(large_reads.into_iter().max(), Some(2));
        assert_eq!(other_read, 0);
    }

    #[test]
    fn calls_that_hang_delay_only_their_own_queue() {
        let turns = Turns::new(32);
        let take = |tenant, queue| turns.take(tenant, queue).now_or_never();
        let held: Vec<_> = std::iter::from_fn(|| take("a", CallQueue::Failing))
            .take(100)
            .collect();
        assert_eq!(held.len(), 2);
        assert!(take("b", CallQueue::Failing).is_some());
        assert!(take("a", CallQueue::Healthy).is_some());
        assert!(take("a", CallQueue::Failing).is_none());
    }
}
