//! This replica's own scheduler. It knows the requests of this replica and the engines' metrics, and chooses when no node
//! does. It has no matches, so it never holds a request.

use kvindex_scheduler::{
    Assignment, Candidate, Ending, EngineId, NoEngine, Placement, Request, RequestId, Scheduler,
};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::time::Instant;

#[derive(Debug)]
pub(crate) struct LocalScheduler {
    scheduler: Mutex<Scheduler>,
    started: Instant,
}

/// A request in the local scheduler. Ends when dropped.
#[derive(Debug)]
pub(crate) struct LocalReservation {
    local: Arc<LocalScheduler>,
    id: RequestId,
    pub(crate) ending: Ending,
}

impl LocalScheduler {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            scheduler: Mutex::default(),
            started: Instant::now(),
        })
    }

    fn lock(&self) -> (MutexGuard<'_, Scheduler>, f64) {
        (self.scheduler.lock(), self.started.elapsed().as_secs_f64())
    }

    /// Returns a reservation that has no engine yet.
    pub(crate) fn open(self: &Arc<Self>) -> LocalReservation {
        LocalReservation {
            local: Arc::clone(self),
            id: RequestId(fastrand::u64(..)),
            ending: Ending::Cancelled,
        }
    }

    pub(super) fn record_metrics(&self, ranks: &[EngineId], waiting: u64, running: u64) {
        let (mut scheduler, now) = self.lock();
        scheduler.record_metrics(now, ranks, waiting, running);
    }

    pub(super) fn tick(&self) {
        let (mut scheduler, now) = self.lock();
        scheduler.tick(now);
    }
}

impl LocalReservation {
    /// Chooses the engines. `request` must not allow holding.
    pub(crate) fn choose(
        &self,
        request: Request,
        candidates: Vec<Candidate>,
    ) -> Result<Assignment, NoEngine> {
        let (mut scheduler, now) = self.local.lock();
        scheduler.submit(now, self.id, request, candidates)?;
        scheduler
            .dispatch(now)
            .pop()
            .map(|(_, assignment)| assignment)
            .ok_or(NoEngine)
    }

    /// Records the engines that a node or a gateway has chosen. `request` is ignored if it had engines before.
    pub(crate) fn place(&self, request: Request, placement: Placement) {
        let (mut scheduler, now) = self.local.lock();
        scheduler.announce(now, self.id, request, placement);
    }

    pub(crate) fn end_prefill(&self) {
        let (mut scheduler, now) = self.local.lock();
        scheduler.end_prefill(now, self.id);
    }
}

impl Drop for LocalReservation {
    fn drop(&mut self) {
        let (mut scheduler, now) = self.local.lock();
        scheduler.finish(now, self.id, self.ending);
    }
}
