//! Models the queue on each engine's network link, which sends one transfer and receives one at a
//! time.

use std::time::Duration;

use crate::engine_set::EngineId;

#[derive(Debug, Default)]
pub(crate) struct Links {
    /// Link state, indexed by `EngineId`.
    links: Vec<Link>,
}

/// The expected end times of an engine's planned transfers.
#[derive(Debug, Clone, Copy, Default)]
struct Link {
    sends_until: Duration,
    receives_until: Duration,
}

/// The period in which one pull (a transfer of a cached prefix) is expected to occupy the links of
/// the sending `source` and the receiving `puller`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Transfer {
    pub(super) source: EngineId,
    pub(super) puller: EngineId,
    pub(super) begins: Duration,
    pub(super) length: Duration,
}

impl Links {
    /// Returns the time until a transfer between two engines could begin.
    pub(crate) fn wait(&self, now: Duration, source: EngineId, puller: EngineId) -> Duration {
        let sends_until = self.link(source).sends_until;
        let receives_until = self.link(puller).receives_until;
        sends_until.max(receives_until).saturating_sub(now)
    }

    pub(super) fn reserve(&mut self, transfer: Transfer) {
        let end = transfer.begins + transfer.length;
        self.link_mut(transfer.source).sends_until = end;
        self.link_mut(transfer.puller).receives_until = end;
    }

    /// Releases the unused link time of a finished or cancelled transfer.
    pub(super) fn release(&mut self, now: Duration, transfer: Transfer) {
        let end = transfer.begins + transfer.length;
        let unused = end.saturating_sub(now);
        // A transfer that has not begun also reserves the time in which one link waits for the
        // other. A link gets that time back only if this transfer is the last in its queue.
        let shorten = |until: &mut Duration| {
            let freed = if *until == end {
                unused
            } else {
                unused.min(transfer.length)
            };
            *until = until.saturating_sub(freed);
        };
        shorten(&mut self.link_mut(transfer.source).sends_until);
        shorten(&mut self.link_mut(transfer.puller).receives_until);
    }

    fn link(&self, engine: EngineId) -> Link {
        self.links.get(engine.index()).copied().unwrap_or_default()
    }

    fn link_mut(&mut self, engine: EngineId) -> &mut Link {
        let count = self.links.len().max(engine.index() + 1);
        self.links.resize(count, Link::default());
        &mut self.links[engine.index()]
    }
}
