//! `evict_to` ends at or below the size, or says that it cannot.

use kvindex_core::query::Reason;
use kvindex_core::{IndexLimits, KvEvent, KvIndex, Outcome, Query};

use crate::rig::{MODEL, Rig, spec, stored, tokens};

/// Returns a rig in which three workers of two tenants hold the same 400 prompts of ten blocks.
fn filled(shards: u16, journal_removals: usize) -> Rig {
    let limits = IndexLimits::default().with_journal_removals(journal_removals);
    let mut rig = Rig::new(&[]);
    rig.index = KvIndex::with_shards(shards, limits);
    for (worker, tenant) in [("a", "one"), ("b", "one"), ("c", "two")] {
        let spec = spec(worker).with_tenant(tenant.into());
        rig.index.register(spec).unwrap();
        for chain in 0_u16..400 {
            let path = [&chain.to_le_bytes()[..], b"xxxxxxxx"].concat();
            rig.send(worker, vec![KvEvent::BlockStored(stored(worker, &path, 0))]);
        }
    }
    rig
}

#[test]
fn every_size_is_reached_or_reported() {
    // Evicted blocks enter the journal, so with one the index can grow by an eviction.
    for (shards, journal_removals) in [(1, 0), (4, 0), (1, 65_536), (4, 1_000)] {
        for percent in [0, 10, 50, 80, 99] {
            let index = filled(shards, journal_removals).index;
            let entries = index.entry_count();
            let max_bytes = index.bytes() / 100 * percent;
            let evicted = match index.evict_to(max_bytes) {
                Ok(outcome) => {
                    assert!(index.bytes() <= max_bytes);
                    outcome.evicted
                }
                Err(error) => {
                    assert_eq!(index.entry_count(), 0);
                    assert_eq!(error.bytes, index.bytes());
                    assert!(error.bytes > max_bytes);
                    error.evicted
                }
            };
            assert_eq!(evicted, (entries - index.entry_count()) as u64);
            index.internal().check_invariants().unwrap();
        }
    }
}

#[test]
fn index_that_fits_loses_nothing_and_a_small_excess_costs_a_part() {
    let index = filled(1, 0).index;
    let entries = index.entry_count();
    assert_eq!(index.evict_to(index.bytes()), Ok(Outcome::default()));
    assert_eq!(index.plan_eviction_to(index.bytes()), []);

    let outcome = index.evict_to(index.bytes() - 1).unwrap();
    assert!(outcome.evicted > 0);
    assert!(index.entry_count() > entries / 2, "{outcome:?}");
}

#[test]
fn eviction_has_the_time_of_the_last_batch() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "x", 0);
    rig.index.evict_to(0).unwrap_err();
    let explained = rig.index.explain(&Query::tokens(MODEL, &tokens(b"x")));
    let evicted = Reason::Evicted { at_ms: rig.now_ms };
    assert_eq!(explained.unwrap().workers[0].reason, evicted);
}
