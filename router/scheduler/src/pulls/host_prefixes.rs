//! How much of a prompt each engine has available for other engines (its peers) to pull, that is,
//! to fetch instead of computing.

use crate::engine_set::{EngineId, EngineSet};

/// The prefix of one prompt that each engine has cached, counting only its host tier (CPU memory).
/// Engines with equal lengths form one group.
///
/// A peer can read only that tier. So these lengths can be shorter than
/// [`Cached::host`](crate::Cached::host), which includes the blocks on the GPU.
///
/// ```
/// use kvindex_scheduler::{EngineId, HostPrefixes};
///
/// let prefixes: HostPrefixes = [(EngineId(0), 4000), (EngineId(2), 512)].into_iter().collect();
/// assert_eq!(prefixes.get(EngineId(0)), 4000);
/// assert_eq!(prefixes.get(EngineId(1)), 0);
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostPrefixes {
    /// Engines grouped by prefix length in tokens, longest first.
    groups: Vec<(u32, EngineSet)>,
}

impl HostPrefixes {
    /// Adds engines whose host tier has the first `tokens` of the prompt. An engine may be added
    /// only once.
    pub fn push(&mut self, tokens: u32, engines: EngineSet) {
        if tokens == 0 || engines.is_empty() {
            return;
        }
        let position = self.groups.partition_point(|(length, _)| *length > tokens);
        match self.groups.get_mut(position) {
            Some((length, group)) if *length == tokens => group.extend(engines.iter()),
            _ => self.groups.insert(position, (tokens, engines)),
        }
    }

    /// Returns the prefix of one engine, in tokens. O(groups).
    #[must_use]
    pub fn get(&self, engine: EngineId) -> u32 {
        let group = self.groups().find(|(_, engines)| engines.contains(engine));
        group.map_or(0, |(tokens, _)| tokens)
    }

    /// Returns true if no engine has a prefix.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Returns the groups, longest first.
    pub(crate) fn groups(&self) -> impl Iterator<Item = (u32, &EngineSet)> {
        self.groups
            .iter()
            .map(|(tokens, engines)| (*tokens, engines))
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        let sets = self.groups.iter().map(|(_, engines)| engines.heap_bytes());
        self.groups.capacity() * size_of::<(u32, EngineSet)>() + sets.sum::<usize>()
    }
}

/// Groups the prefixes of single engines.
impl FromIterator<(EngineId, u32)> for HostPrefixes {
    fn from_iter<I: IntoIterator<Item = (EngineId, u32)>>(engines: I) -> Self {
        let mut prefixes = Self::default();
        for (engine, tokens) in engines {
            prefixes.push(tokens, [engine].into_iter().collect());
        }
        prefixes
    }
}
