//! Keeps an engine out of pulls for a while, after a pull has failed or was slow.
//!
//! One bad pull does not tell whether the source, the puller or the request was at fault. The source rests at once,
//! because a frozen one delays each request by seconds. Two rules limit the harm if that was wrong:
//!
//! - At most half of a mesh rests. A further source takes the place of the one whose rest would end first.
//! - If a puller fails with a third source in a row, the puller rests instead.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::engine_set::EngineId;

/// The first rest. It is longer than the 8 s and 10 s that vLLM waits for a frozen source.
const FIRST_REST: Duration = Duration::from_secs(30);
/// A rest doubles with each failure in a row, at most this often: up to four minutes.
const MAX_DOUBLINGS: u32 = 3;
/// A puller that has failed with this many sources in a row is itself at fault.
const SOURCES_TO_BLAME_PULLER: usize = 3;

/// Has only the engines whose last pull was bad.
#[derive(Debug, Default)]
pub(crate) struct Rests {
    sources: BTreeMap<EngineId, Rest>,
    pullers: BTreeMap<EngineId, PullerFailures>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Rest {
    until: Duration,
    /// Number of rests without a good pull between them.
    count: u32,
}

#[derive(Debug, Default)]
struct PullerFailures {
    /// The last sources that it has failed with since its last good pull.
    sources: Vec<EngineId>,
    rest: Rest,
}

/// What a bad pull has caused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Blame {
    /// One of its engines was resting already.
    Known,
    /// The source rests.
    Source,
    /// This engine rests, and has failed before. It may have lost its connections.
    Repeated(EngineId),
}

impl Rest {
    fn begin(&mut self, now: Duration) {
        self.until = now + FIRST_REST * (1 << self.count.min(MAX_DOUBLINGS));
        self.count = self.count.saturating_add(1);
    }
}

impl Rests {
    /// Returns the time for which an engine is no source.
    pub(crate) fn rest_of_source(&self, now: Duration, source: EngineId) -> Option<Duration> {
        let until = self.sources.get(&source)?.until;
        (now < until).then(|| until - now)
    }

    pub(super) fn resting_sources(&self, now: Duration) -> impl Iterator<Item = EngineId> {
        let resting = self
            .sources
            .iter()
            .filter(move |(_, rest)| now < rest.until);
        resting.map(|(source, _)| *source)
    }

    pub(super) fn is_puller_resting(&self, now: Duration, puller: EngineId) -> bool {
        let failures = self.pullers.get(&puller);
        failures.is_some_and(|failures| now < failures.rest.until)
    }

    /// Records a bad pull. `mesh` has the source and its peers.
    pub(super) fn record_failure(
        &mut self,
        now: Duration,
        source: EngineId,
        puller: EngineId,
        mesh: &[EngineId],
    ) -> Blame {
        if self.rest_of_source(now, source).is_some() || self.is_puller_resting(now, puller) {
            return Blame::Known;
        }
        let failures = self.pullers.entry(puller).or_default();
        if !failures.sources.contains(&source) {
            failures.sources.push(source);
        }
        if failures.sources.len() >= SOURCES_TO_BLAME_PULLER {
            failures.sources.remove(0);
            failures.rest.begin(now);
            return Blame::Repeated(puller);
        }
        self.make_room(now, mesh);
        let rest = self.sources.entry(source).or_default();
        rest.begin(now);
        if rest.count > 1 {
            Blame::Repeated(source)
        } else {
            Blame::Source
        }
    }

    /// Ends rests until one more engine of the mesh may rest.
    fn make_room(&mut self, now: Duration, mesh: &[EngineId]) {
        let rest_of = |source: &EngineId| Some((self.rest_of_source(now, *source)?, *source));
        let mut resting = Vec::from_iter(mesh.iter().filter_map(rest_of));
        resting.sort_unstable();
        let excess = (resting.len() + 1).saturating_sub(mesh.len().div_ceil(2));
        for (_, source) in resting.into_iter().take(excess) {
            self.sources.entry(source).or_default().until = now;
        }
    }

    /// Records a good pull. It ends no rest, because it may be older than the failure.
    pub(super) fn record_success(&mut self, now: Duration, source: EngineId, puller: EngineId) {
        if self.rest_of_source(now, source).is_none() {
            self.sources.remove(&source);
        }
        if !self.is_puller_resting(now, puller) {
            self.pullers.remove(&puller);
        }
    }

    /// Ends an engine's rests, and forgets its failures.
    pub(super) fn forget(&mut self, engine: EngineId) {
        self.sources.remove(&engine);
        self.pullers.remove(&engine);
    }
}
