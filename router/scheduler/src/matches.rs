//! How much of a prompt the engines have cached.

use serde::{Deserialize, Serialize};

use crate::engine_set::{EngineId, EngineSet};

/// The cached prefixes of one prompt. Engines with equal lengths form one group, as the index
/// returns them.
///
/// ```
/// use kvindex_scheduler::{Cached, EngineId, EngineSet, Matches};
///
/// let mut matches = Matches::default();
/// matches.push(Cached::on_device(512), [EngineId(0), EngineId(2)].into_iter().collect());
/// assert_eq!(matches.get(EngineId(2)).all, 512);
/// assert_eq!(matches.get(EngineId(1)).all, 0);
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Matches {
    groups: Vec<(Cached, EngineSet)>,
}

impl Matches {
    /// Adds engines whose match is `cached`. Each engine may be added only once; one that is not
    /// added has no match.
    pub fn push(&mut self, cached: Cached, engines: EngineSet) {
        if cached.all > 0 {
            self.groups.push((cached, engines));
        }
    }

    /// Returns the match of one engine. O(groups).
    #[must_use]
    pub fn get(&self, engine: EngineId) -> Cached {
        let mut groups = self.groups.iter();
        let group = groups.find(|(_, engines)| engines.contains(engine));
        group.map_or_else(Cached::default, |(cached, _)| *cached)
    }

    /// Returns the groups, in the order in which they were added.
    pub fn groups(&self) -> impl Iterator<Item = (Cached, &EngineSet)> {
        self.groups
            .iter()
            .map(|(cached, engines)| (*cached, engines))
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        let sets = self.groups.iter().map(|(_, engines)| engines.heap_bytes());
        self.groups.capacity() * size_of::<(Cached, EngineSet)>() + sets.sum::<usize>()
    }
}

/// Groups the matches of single engines. O(engines × groups), so it is for small fleets.
impl FromIterator<(EngineId, Cached)> for Matches {
    fn from_iter<I: IntoIterator<Item = (EngineId, Cached)>>(engines: I) -> Self {
        let mut matches = Self::default();
        for (engine, cached) in engines {
            match matches.groups.iter_mut().find(|group| group.0 == cached) {
                Some((_, engines)) => engines.insert(engine),
                None => matches.push(cached, [engine].into_iter().collect()),
            }
        }
        matches
    }
}

/// Lengths of a cached prefix in tokens. Each includes the faster tiers.
///
/// ```
/// use kvindex_scheduler::Cached;
///
/// // The GPU has the first 1,000 tokens, and the host's memory the next 3,000.
/// let cached = Cached::on_device(1000).with_host(4000);
/// assert_eq!((cached.device, cached.host, cached.all), (1000, 4000, 4000));
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Cached {
    /// The length on the GPU.
    pub device: u32,
    /// The length including host memory.
    pub host: u32,
    /// The length including disks and shared pools.
    pub all: u32,
}

impl Cached {
    /// Returns a prefix that is on the GPU.
    #[must_use]
    pub fn on_device(tokens: u32) -> Self {
        Self {
            device: tokens,
            host: tokens,
            all: tokens,
        }
    }

    /// Sets the length including host memory. [`all`](Self::all) becomes at least as long.
    #[must_use]
    pub fn with_host(mut self, tokens: u32) -> Self {
        self.host = tokens;
        self.all = self.all.max(tokens);
        self
    }

    /// Sets the length with all tiers, including disks and shared pools.
    #[must_use]
    pub fn with_all(mut self, tokens: u32) -> Self {
        self.all = tokens;
        self
    }

    /// Returns half of each length, for a match that may be too long.
    #[must_use]
    pub fn halved(self) -> Self {
        self.map(|tokens| tokens / 2)
    }

    /// Returns the lengths after `tokens` more are pulled (fetched) from another engine. Pulled
    /// tokens count as being on the GPU, because the pull's estimated time includes loading them.
    pub(crate) fn with_pulled(self, tokens: u32) -> Self {
        self.map(|length| length.saturating_add(tokens))
    }

    pub(crate) fn map(self, change: impl Fn(u32) -> u32) -> Self {
        Self {
            device: change(self.device),
            host: change(self.host),
            all: change(self.all),
        }
    }
}
