//! Eviction across all shards. The limit and the tenants' shares apply to the whole index: max-min fair in bytes.
//! Tenants above a common level are reduced to it, and the others lose nothing. Ages are counted per shard, so a
//! tenant's loss is divided among the shards in proportion to its entries there.
//!
//! A tenant's loss in bytes is converted to entries at its average bytes per entry. That average includes the fixed
//! memory of its workers and a share of the tables, so tenants at the same level may keep different numbers of entries.

use super::KvIndex;
use crate::command::Command;
use crate::ids::WorkerId;
use crate::index::eviction::{self, EvictionBudget};
use crate::index::usage::TenantUsage;

impl KvIndex {
    /// Returns how many entries to evict so that the index takes at most `target` bytes. This is an estimate, because
    /// the memory per entry varies: check again after the eviction. `filter` selects the workers whose blocks may be
    /// evicted. Costs about as much as [`usage`](Self::usage).
    #[must_use]
    pub fn eviction_to_bytes(
        &self,
        target: usize,
        filter: impl Fn(&WorkerId) -> bool,
    ) -> EvictionBudget {
        let tenants = self.evictable_usage(filter);
        let above = self.bytes().saturating_sub(target);
        let level = level(&tenants, |level| {
            tenants
                .iter()
                .map(|tenant| above_level(tenant, level))
                .sum::<usize>()
                >= above
        });
        budget(&tenants, level)
    }

    /// Returns how many entries to evict so that the index holds at most `target` entries. `filter` selects the workers
    /// whose blocks may be evicted. Costs about as much as [`usage`](Self::usage).
    #[must_use]
    pub fn eviction_to_entries(
        &self,
        target: usize,
        filter: impl Fn(&WorkerId) -> bool,
    ) -> EvictionBudget {
        let tenants = self.evictable_usage(filter);
        let above = self.entry_count().saturating_sub(target);
        let level = level(&tenants, |level| {
            tenants
                .iter()
                .map(|tenant| entries_to_evict(tenant, level))
                .sum::<usize>()
                >= above
        });
        let mut budget = budget(&tenants, level);
        // The level is in bytes, so it may evict many entries too many. The last tenants keep the surplus.
        let mut surplus = budget.values().sum::<usize>().saturating_sub(above);
        for entries in budget.values_mut().rev() {
            let kept = surplus.min(*entries);
            *entries -= kept;
            surplus -= kept;
        }
        budget.retain(|_, entries| *entries > 0);
        budget
    }

    /// Returns commands that evict the entries in `budget` from the workers selected by `filter`. In each shard, least
    /// recently stored blocks go first, and no block before those that follow it. Queries do not change the order. The
    /// commands have the same effect on every index that holds the same blocks of these workers. O(index); changes of
    /// one shard at a time wait meanwhile.
    ///
    /// ```
    /// let index = kvindex_core::KvIndex::default();
    /// let budget = index.eviction_to_entries(1_000_000, |_| true);
    /// for command in index.plan_eviction(&budget, 0, |_| true) {
    ///     index.apply(&command);
    /// }
    /// ```
    #[must_use]
    pub fn plan_eviction(
        &self,
        budget: &EvictionBudget,
        at_ms: u64,
        filter: impl Fn(&WorkerId) -> bool,
    ) -> Vec<Command> {
        let by_shard = self.evictable_entries(&filter);
        let mut evicted = budget.clone();
        let mut held = sum(&by_shard);
        let mut commands = Vec::new();
        for (shard, entries) in self.shards.iter().zip(by_shard) {
            let mut share = EvictionBudget::new();
            for (tenant, here) in entries {
                let Some((evicted, held)) = evicted.get_mut(&tenant).zip(held.get_mut(&tenant))
                else {
                    continue;
                };
                let evicted_here =
                    ((*evicted as u128 * here as u128 / *held as u128) as usize).min(here);
                *evicted -= evicted_here;
                *held -= here;
                share.extend((evicted_here > 0).then_some((tenant, evicted_here)));
            }
            if !share.is_empty() {
                commands.extend(
                    shard.between_commands(|index| {
                        eviction::commands(index, &share, at_ms, &filter)
                    }),
                );
            }
        }
        commands
    }

    /// Returns for each shard the entries that the selected workers of each tenant hold.
    fn evictable_entries(&self, filter: impl Fn(&WorkerId) -> bool) -> Vec<EvictionBudget> {
        let shards = self.shards.iter();
        shards
            .map(|shard| {
                shard.between_commands(|index| eviction::evictable_entries(index, &filter))
            })
            .collect()
    }

    /// Returns the tenants, with the share of their entries and bytes that the selected workers hold.
    fn evictable_usage(&self, filter: impl Fn(&WorkerId) -> bool) -> Vec<TenantUsage> {
        let chosen = sum(&self.evictable_entries(filter));
        let share_of = |usage: TenantUsage| {
            let entries = chosen
                .get(usage.tenant.as_str())
                .copied()
                .filter(|entries| *entries > 0)?;
            let bytes =
                (usage.bytes as u128 * entries as u128 / usage.entries.max(1) as u128) as usize;
            Some(TenantUsage {
                entries,
                bytes,
                ..usage
            })
        };
        self.usage()
            .tenants
            .into_iter()
            .filter_map(share_of)
            .collect()
    }
}

fn sum(by_shard: &[EvictionBudget]) -> EvictionBudget {
    let mut all = EvictionBudget::new();
    by_shard
        .iter()
        .flatten()
        .for_each(|(tenant, entries)| *all.entry(tenant.clone()).or_default() += entries);
    all
}

fn above_level(tenant: &TenantUsage, level: usize) -> usize {
    tenant.bytes.saturating_sub(level)
}

/// Returns how many entries a tenant must lose to get down to a level of bytes.
fn entries_to_evict(tenant: &TenantUsage, level: usize) -> usize {
    let above = above_level(tenant, level) as u128;
    (tenant.entries as u128 * above).div_ceil(tenant.bytes.max(1) as u128) as usize
}

/// Returns the highest level for which `enough` returns true; 0 if there is none.
fn level(tenants: &[TenantUsage], enough: impl Fn(usize) -> bool) -> usize {
    let mut low = 0;
    let mut high = tenants.iter().map(|tenant| tenant.bytes).max().unwrap_or(0);
    while low < high {
        let middle = low + (high - low).div_ceil(2);
        if enough(middle) {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    low
}

fn budget(tenants: &[TenantUsage], level: usize) -> EvictionBudget {
    let all = tenants
        .iter()
        .map(|tenant| (tenant.tenant.clone(), entries_to_evict(tenant, level)));
    all.filter(|(_, entries)| *entries > 0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tenant(name: &str, entries: usize, bytes: usize) -> TenantUsage {
        TenantUsage {
            tenant: name.to_owned(),
            entries,
            bytes,
        }
    }

    fn given(tenants: &[TenantUsage], above: usize) -> Vec<(String, usize)> {
        let enough = |level| {
            tenants
                .iter()
                .map(|tenant| above_level(tenant, level))
                .sum::<usize>()
                >= above
        };
        budget(tenants, level(tenants, enough))
            .into_iter()
            .collect()
    }

    #[test]
    fn tenants_with_most_bytes_are_evicted_first() {
        // `b` has the most entries, but they take little memory: its workers all hold the same blocks.
        let tenants = [
            tenant("a", 1_000, 50_000),
            tenant("b", 9_000, 30_000),
            tenant("c", 10, 500),
        ];
        assert_eq!(given(&tenants, 0), []);
        assert_eq!(given(&tenants, 20_000), [("a".to_owned(), 400)]);
        assert_eq!(
            given(&tenants, 40_000),
            [("a".to_owned(), 600), ("b".to_owned(), 3_000)]
        );
        assert_eq!(
            given(&tenants, 79_000),
            [("a".to_owned(), 990), ("b".to_owned(), 8_850)]
        );
        let all = [
            ("a".to_owned(), 1_000),
            ("b".to_owned(), 9_000),
            ("c".to_owned(), 10),
        ];
        assert_eq!(given(&tenants, 1_000_000), all);
        assert_eq!(given(&[], 5), []);
    }
}
