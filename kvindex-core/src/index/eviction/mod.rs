//! Turns a number of entries to evict into commands. The commands list each block, so that replicas
//! stay equal.

mod plan;

use std::collections::BTreeMap;

use super::Index;
use crate::command::{Command, EvictedBlocks};
use crate::ids::WorkerId;
use plan::{EvictionPlan, OwnerVictims};

/// Maximum number of blocks per command, chosen so that a command fits into a log entry and applies
/// in tens of milliseconds.
const BLOCKS_PER_COMMAND: usize = 16_384;

/// Number of (block, owner) entries to evict, by tenant.
pub type EvictionBudget = BTreeMap<String, usize>;

/// Entry and stream counts of one tenant's selected workers in one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct TenantHolding {
    /// Number of (block, owner) entries.
    pub(crate) entries: usize,
    /// Number of entries on tiers that drop blocks without a removal event, such as external
    /// stores. These entries are evicted first.
    pub(crate) without_removals: usize,
    /// Number of streams, including those without blocks. Eviction does not change it.
    pub(crate) streams: usize,
}

/// The holdings in one shard, by tenant.
pub(crate) type TenantHoldings = BTreeMap<String, TenantHolding>;

/// Counts the entries and streams of the selected workers per tenant. Omits tenants without
/// entries. O(owners).
pub(crate) fn holdings(index: &Index, filter: impl Fn(&WorkerId) -> bool) -> TenantHoldings {
    let mut tenants: BTreeMap<&str, TenantHolding> = BTreeMap::new();
    for stream in index
        .workers
        .streams()
        .filter(|stream| filter(&stream.id.worker))
    {
        let holding = tenants.entry(&stream.spec.tenant).or_default();
        holding.entries += index.stream_entry_count(stream);
        for owner in &stream.owners {
            if !owner.tier.announces_removals() {
                holding.without_removals += index.blocks.owner(owner.number).len();
            }
        }
        holding.streams += 1;
    }
    tenants
        .into_iter()
        .filter(|(_, holding)| holding.entries > 0)
        .map(|(name, holding)| (name.into(), holding))
        .collect()
}

/// Returns commands that evict at least the number of entries in `budget`, if the selected workers
/// hold that many. Empties the tiers that announce no removals before it evicts from any other
/// tier. O(index).
pub(crate) fn commands(
    index: &Index,
    budget: &EvictionBudget,
    at_ms: u64,
    filter: impl Fn(&WorkerId) -> bool,
) -> Vec<Command> {
    let holdings = holdings(index, &filter);
    let mut without_removals = EvictionBudget::new();
    let mut with_removals = EvictionBudget::new();
    for (tenant, entries) in budget {
        let holding = holdings.get(tenant).copied().unwrap_or_default();
        let first = holding.without_removals.min(*entries);
        without_removals.insert(tenant.clone(), first);
        with_removals.insert(tenant.clone(), entries - first);
    }
    let first = EvictionPlan::new(index, &without_removals, |stream, owner| {
        filter(&stream.id.worker) && !owner.tier.announces_removals()
    });
    let second = EvictionPlan::new(index, &with_removals, |stream, owner| {
        filter(&stream.id.worker) && owner.tier.announces_removals()
    });
    let mut commands = Vec::new();
    for OwnerVictims {
        stream,
        owner,
        hashes,
    } in first.victims().chain(second.victims())
    {
        commands.extend(hashes.chunks(BLOCKS_PER_COMMAND).map(|hashes| {
            Command::Evict(EvictedBlocks {
                stream: stream.id.clone(),
                generation: stream.stamp.generation,
                tier: owner.tier.clone(),
                group: owner.group,
                hashes: hashes.to_vec(),
                at_ms,
                registration: stream.registration,
            })
        }));
    }
    commands
}
