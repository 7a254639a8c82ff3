//! Temporarily excludes an engine from pulls after a failed or slow pull. In a *pull*, one engine
//! (the *puller*) fetches a cached prefix from another (the *source*).
//!
//! One bad pull does not show whether the source, the puller or the request was at fault. The
//! source enters cooldown immediately, because a frozen source delays each request by seconds. Two
//! rules limit the harm if that is wrong:
//!
//! - At most half of a *mesh* (a set of engines that are all connected to each other) is in
//!   cooldown. If one more source fails at that limit, it replaces the source whose cooldown would
//!   end first.
//! - If a puller fails with a third source in a row, the puller gets the cooldown instead.
//!
//! Waiting for several failures would delay each of those requests by 8 s, and one failure already
//! closes vLLM's connection. A client whose requests never hit can keep half of the sources in
//! cooldown. Requests are then served as without pulls.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::engine_set::EngineId;

/// Length of the first cooldown. Exceeds the 8 s and 10 s that vLLM waits for a frozen source.
const FIRST_COOLDOWN: Duration = Duration::from_secs(30);
/// Maximum number of times that consecutive failures double the cooldown, which caps it at four
/// minutes.
const MAX_DOUBLINGS: u32 = 3;
/// A puller is blamed once it fails with this many different sources in a row.
const SOURCES_TO_BLAME_PULLER: usize = 3;

/// Cooldown state of the engines whose last pull failed or was slow.
#[derive(Debug, Default)]
pub(crate) struct Cooldowns {
    sources: BTreeMap<EngineId, Cooldown>,
    pullers: BTreeMap<EngineId, PullerFailures>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Cooldown {
    until: Duration,
    /// Number of cooldowns without a good pull between them.
    count: u32,
}

#[derive(Debug, Default)]
struct PullerFailures {
    /// The most recent sources that the puller failed with since its last good pull.
    sources: Vec<EngineId>,
    cooldown: Cooldown,
}

/// The consequence of a failed or slow pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PullBlame {
    /// The source or the puller was already in cooldown.
    Known,
    /// The source enters cooldown.
    Source,
    /// This engine enters cooldown after repeated failures. It may have lost its connections.
    Repeated(EngineId),
}

impl Cooldown {
    fn begin(&mut self, now: Duration) {
        self.until = now + FIRST_COOLDOWN * (1 << self.count.min(MAX_DOUBLINGS));
        self.count = self.count.saturating_add(1);
    }
}

impl Cooldowns {
    /// Returns an engine's remaining cooldown as a source.
    pub(crate) fn source_cooldown(&self, now: Duration, source: EngineId) -> Option<Duration> {
        let until = self.sources.get(&source)?.until;
        (now < until).then(|| until - now)
    }

    pub(super) fn sources_in_cooldown(&self, now: Duration) -> impl Iterator<Item = EngineId> {
        let in_cooldown = self
            .sources
            .iter()
            .filter(move |(_, cooldown)| now < cooldown.until);
        in_cooldown.map(|(source, _)| *source)
    }

    pub(super) fn is_puller_in_cooldown(&self, now: Duration, puller: EngineId) -> bool {
        let failures = self.pullers.get(&puller);
        failures.is_some_and(|failures| now < failures.cooldown.until)
    }

    /// Records a failed or slow pull. `mesh` contains the source and its peers.
    pub(super) fn record_failure(
        &mut self,
        now: Duration,
        source: EngineId,
        puller: EngineId,
        mesh: &[EngineId],
    ) -> PullBlame {
        if self.source_cooldown(now, source).is_some() || self.is_puller_in_cooldown(now, puller) {
            return PullBlame::Known;
        }
        let failures = self.pullers.entry(puller).or_default();
        if !failures.sources.contains(&source) {
            failures.sources.push(source);
        }
        if failures.sources.len() >= SOURCES_TO_BLAME_PULLER {
            failures.sources.remove(0);
            failures.cooldown.begin(now);
            return PullBlame::Repeated(puller);
        }
        self.make_room(now, mesh);
        let cooldown = self.sources.entry(source).or_default();
        cooldown.begin(now);
        if cooldown.count > 1 {
            PullBlame::Repeated(source)
        } else {
            PullBlame::Source
        }
    }

    /// Ends cooldowns early, so that one more can start without exceeding half of the mesh.
    fn make_room(&mut self, now: Duration, mesh: &[EngineId]) {
        let cooldown_of = |source: &EngineId| Some((self.source_cooldown(now, *source)?, *source));
        let mut in_cooldown: Vec<_> = mesh.iter().filter_map(cooldown_of).collect();
        in_cooldown.sort_unstable();
        let excess = (in_cooldown.len() + 1).saturating_sub(mesh.len().div_ceil(2));
        for (_, source) in in_cooldown.into_iter().take(excess) {
            self.sources.entry(source).or_default().until = now;
        }
    }

    /// Records a successful pull. An active cooldown continues, because the pull may predate the
    /// failure.
    pub(super) fn record_success(&mut self, now: Duration, source: EngineId, puller: EngineId) {
        if self.source_cooldown(now, source).is_none() {
            self.sources.remove(&source);
        }
        if !self.is_puller_in_cooldown(now, puller) {
            self.pullers.remove(&puller);
        }
    }

    /// Ends an engine's cooldowns, and forgets its failures.
    pub(super) fn forget(&mut self, engine: EngineId) {
        self.sources.remove(&engine);
        self.pullers.remove(&engine);
    }
}
