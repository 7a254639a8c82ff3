//! The matches of one prompt, as sets of engines with equal match lengths.

use hashbrown::HashMap;
use kvindex_core::internal::{TierLengths, grouped_lengths};
use kvindex_core::query::Lengths;
use kvindex_scheduler::{Cached, EngineId, EngineRole, EngineSet, HostPrefixes, Matches};

use super::ModelFleet;
use super::candidates::ResolvedSet;
use crate::pool::PoolReach;

/// A prompt's matches in the index and in the pool (a KV-cache store that engines share).
#[derive(Debug)]
pub(crate) struct PromptMatches {
    /// The engines that have a match in the index, grouped by match length.
    groups: Vec<(TierLengths, EngineSet)>,
    /// The engines for which the index may report more than they have cached. Their matches are
    /// halved.
    suspect: EngineSet,
    pool: Option<PoolReach>,
    /// The candidates that read from the pool.
    pool_users: EngineSet,
    /// Upper bound on the heap size of one `EngineSet`, in bytes.
    set_bytes: usize,
}

impl PromptMatches {
    pub(crate) fn new(
        fleet: &ModelFleet,
        set: &ResolvedSet,
        lengths: &Lengths,
        pool: Option<PoolReach>,
    ) -> Self {
        let roles: &[EngineRole] = pool.as_ref().map_or(&[], |pool| &pool.roles[..]);
        let mut pool_users = EngineSet::default();
        for role in roles {
            pool_users = pool_users.union(&set.with_role(*role));
        }
        Self {
            groups: group_engines(fleet, lengths),
            suspect: fleet.suspect.clone(),
            pool,
            pool_users,
            set_bytes: fleet.roster.set_bytes(),
        }
    }

    /// Returns the length of the longest match in the index, in tokens.
    pub(crate) fn longest(&self) -> u32 {
        let lengths = self.groups.iter().map(|(lengths, _)| lengths.all);
        lengths.max().unwrap_or(0)
    }

    /// Returns true if the index shows a match for one of these engines.
    pub(crate) fn has_any(&self, engines: &EngineSet) -> bool {
        self.groups
            .iter()
            .any(|(_, members)| members.intersects(engines))
    }

    /// Returns an engine's unadjusted match lengths from the index. O(groups).
    pub(crate) fn in_index(&self, engine: EngineId) -> TierLengths {
        let group = self
            .groups
            .iter()
            .find(|(_, members)| members.contains(engine));
        group.map_or_else(TierLengths::default, |(lengths, _)| *lengths)
    }

    /// Returns an engine's effective match: halved if the engine is `suspect`, and combined with
    /// the match in the pool. O(groups).
    pub(crate) fn cached(&self, engine: EngineId) -> Cached {
        self.counted(self.in_index(engine), engine)
    }

    /// Computes an engine's effective match. A suspect match is halved. For an engine that uses the
    /// pool, the result of the pool lookup replaces the index's match on the `external` tier.
    fn counted(&self, lengths: TierLengths, engine: EngineId) -> Cached {
        let mut local = lengths.disk;
        let mut cached = Cached::on_device(lengths.device)
            .with_host(lengths.host)
            .with_all(lengths.all);
        if self.suspect.contains(engine) {
            local /= 2;
            cached = cached.halved();
        }
        if let Some(pool) = &self.pool
            && self.pool_users.contains(engine)
        {
            cached.all = pool.tokens_with(local as usize) as u32;
        }
        cached
    }

    /// Returns the effective matches of all engines in the scheduler's form.
    pub(crate) fn for_scheduler(&self) -> Matches {
        let mut matches = Matches::default();
        let mut only_in_pool = self.pool_users.clone();
        for (lengths, members) in &self.groups {
            self.push_group(&mut matches, *lengths, members.clone());
            if only_in_pool.intersects(members) {
                only_in_pool = only_in_pool.difference(members);
            }
        }
        self.push_group(&mut matches, TierLengths::default(), only_in_pool);
        matches
    }

    /// Splits a group until [`counted`](Self::counted) is the same for all its engines.
    fn push_group(&self, matches: &mut Matches, lengths: TierLengths, members: EngineSet) {
        for part in split(members, &self.suspect) {
            for alike in split(part, &self.pool_users) {
                let first = alike.iter().next();
                if let Some(engine) = first {
                    matches.push(self.counted(lengths, engine), alike);
                }
            }
        }
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        size_of_val(&self.groups[..]) + (self.groups.len() + 2) * self.set_bytes
    }
}

/// Returns the prefixes held by the fleet's sources: the engines from whose host memory others may
/// pull blocks. `lengths` must cover only the host tier.
pub(crate) fn host_prefixes(fleet: &ModelFleet, lengths: &Lengths) -> HostPrefixes {
    let mut prefixes = HostPrefixes::default();
    for (lengths, engines) in group_engines(fleet, lengths) {
        let sources = engines.intersection(&fleet.peers.sources);
        if !sources.is_empty() {
            prefixes.push(lengths.host, sources);
        }
    }
    prefixes
}

/// Groups the matching engines by match length. Costs one array lookup and one bit operation per
/// engine.
fn group_engines(fleet: &ModelFleet, lengths: &Lengths) -> Vec<(TierLengths, EngineSet)> {
    let mut groups = Vec::<(TierLengths, EngineSet)>::new();
    let mut positions = HashMap::<TierLengths, usize>::new();
    for (numbering, shard_groups) in grouped_lengths(lengths) {
        let engines = fleet.roster.engines_by_number(&numbering);
        let engines: &[Option<EngineId>] = &engines;
        for equal in shard_groups.chunk_by(|one, next| one.lengths == next.lengths) {
            let lengths = equal[0].lengths;
            let position = *positions.entry(lengths).or_insert_with(|| {
                groups.push((lengths, EngineSet::default()));
                groups.len() - 1
            });
            let (_, members) = &mut groups[position];
            for group in equal {
                members.extend(group.numbers().filter_map(|number| engines[number]));
            }
        }
    }
    groups
}

/// Returns the engines that are in `other`, and those that are not.
fn split(engines: EngineSet, other: &EngineSet) -> [EngineSet; 2] {
    if engines.intersects(other) {
        [engines.intersection(other), engines.difference(other)]
    } else {
        [EngineSet::default(), engines]
    }
}
