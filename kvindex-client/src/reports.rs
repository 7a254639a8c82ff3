//! Reports the state of scheduled requests: each change at once, and all open requests every second. The repetition
//! renews their leases, and tells a node that has just taken over a model.

use kvindex_proto::v1;
use kvindex_proto::v1::schedule_service_client::ScheduleServiceClient;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use crate::balancer::{Balancer, Health};
use crate::error::with_timeout;

/// A reservation ends after this long without a report.
pub(crate) const LEASE_MS: u32 = 3000;
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two batches, in which further changes are collected.
const PAUSE: Duration = Duration::from_millis(5);
const TIMEOUT: Duration = Duration::from_millis(500);
const BATCH: usize = 512;
/// Number of nodes that a batch is offered to. If none takes it, the next renewal or the lease's end does its work.
const ATTEMPTS: usize = 2;

/// The open requests of a client.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    table: Mutex<ReportTable>,
    has_changes: Notify,
}

#[derive(Debug, Default)]
struct ReportTable {
    open: HashMap<u64, v1::Progress>,
    changed: HashSet<u64>,
    ended: Vec<v1::Progress>,
}

impl Reports {
    /// Sets the state of an open request. Unless `is_news`, it is sent with the next renewal.
    pub(crate) fn set(&self, id: u64, progress: v1::Progress, is_news: bool) {
        let mut table = self.table();
        table.open.insert(id, progress);
        if is_news {
            table.changed.insert(id);
            self.has_changes.notify_one();
        }
    }

    pub(crate) fn end(&self, id: u64, progress: v1::Progress) {
        let mut table = self.table();
        table.open.remove(&id);
        table.ended.push(progress);
        self.has_changes.notify_one();
    }

    pub(crate) fn open_count(&self) -> usize {
        self.table().open.len()
    }

    fn take(&self, with_unchanged: bool) -> Vec<v1::Progress> {
        let mut table = self.table();
        let mut all = std::mem::take(&mut table.ended);
        let changed = std::mem::take(&mut table.changed);
        if with_unchanged {
            all.extend(table.open.values().cloned());
        } else {
            all.extend(changed.iter().filter_map(|id| table.open.get(id).cloned()));
        }
        all
    }

    fn table(&self) -> MutexGuard<'_, ReportTable> {
        // No code panics while holding the lock.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Never returns.
pub(crate) async fn run(balancer: Arc<Balancer>) {
    let mut renew_at = Instant::now() + RENEW_INTERVAL;
    loop {
        let _ = timeout_at(renew_at, balancer.reports.has_changes.notified()).await;
        let renews = Instant::now() >= renew_at;
        if renews {
            renew_at = Instant::now() + RENEW_INTERVAL;
        }
        for batch in balancer.reports.take(renews).chunks(BATCH) {
            if !send(&balancer, batch).await {
                break;
            }
        }
        sleep(PAUSE).await;
    }
}

/// Returns false if no node has answered. That does not count against the nodes: only routing calls exclude them.
async fn send(balancer: &Balancer, batch: &[v1::Progress]) -> bool {
    let mut tried = Vec::new();
    while let Some(endpoint) = balancer
        .pick(Health::Open, &tried)
        .filter(|_| tried.len() < ATTEMPTS)
    {
        let mut service = ScheduleServiceClient::new(endpoint.call_channel(Some(TIMEOUT)));
        let call = service.report_progress(v1::ReportProgressRequest {
            requests: batch.to_vec(),
        });
        let Err((error, verdict)) = with_timeout(TIMEOUT, call).await else {
            return true;
        };
        tracing::debug!(server = endpoint.server, %error, "progress not reported");
        if !verdict.is_endpoint_failure() {
            return true;
        }
        tried.push(endpoint);
    }
    false
}
