//! How much of a prompt the engines have cached.

use serde::{Deserialize, Serialize};

use crate::engine_set::{EngineId, EngineSet};

/// The cached prefixes of one prompt. Engines with equal lengths form one group, as the index returns them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Matches {
    groups: Vec<(Cached, EngineSet)>,
}

impl Matches {
    /// Adds engines that have `cached`. An engine may be added only once; one that is not added has nothing.
    pub fn push(&mut self, cached: Cached, engines: EngineSet) {
        if cached.all > 0 {
            self.groups.push((cached, engines));
        }
    }

    /// Returns the match of one engine. O(groups).
    #[must_use]
    pub fn of(&self, engine: EngineId) -> Cached {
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
                None => matches.push(cached, EngineSet::from_iter([engine])),
            }
        }
        matches
    }
}

/// Lengths of a cached prefix in tokens. Each includes the faster tiers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Cached {
    /// On the GPU.
    pub device: u32,
    /// With the host's memory.
    pub host: u32,
    /// With disks and shared pools.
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

    /// Returns half of each length, for a match that may be too long.
    #[must_use]
    pub fn halved(self) -> Self {
        self.map(|tokens| tokens / 2)
    }

    pub(crate) fn map(self, change: impl Fn(u32) -> u32) -> Self {
        Self {
            device: change(self.device),
            host: change(self.host),
            all: change(self.all),
        }
    }
}
