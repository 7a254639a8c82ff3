//! Eviction: how many blocks are evicted, of which tenants, in which order, and how matches change.

use std::collections::BTreeMap;

use kvindex_core::ids::Registration;
use kvindex_core::internal::{ChangeEvent, TenantUsage};
use kvindex_core::query::Reason;
use kvindex_core::{Command, Coverage, IndexLimits, KvEvent, KvIndex, Outcome, Query};

use crate::rig::{Feed, MODEL, Rig, evict, eviction, removed, spec, state, stored, stream, tokens};

/// Returns a rig in which worker `a` serves tenant `a`, and so on.
fn tenants(names: &[&str]) -> Rig {
    let rig = Rig::new(&[]);
    for name in names {
        let spec = spec(name).with_tenant((*name).into());
        rig.index.feed(&Command::register(spec));
    }
    rig
}

/// Stores `blocks` blocks in chains of ten.
fn fill(rig: &mut Rig, worker: &str, blocks: usize) {
    for chain in 0..blocks / 10 {
        let path: Vec<u8> = [&chain.to_le_bytes()[..3], &[b'x'; 7]].concat();
        rig.send(worker, vec![KvEvent::BlockStored(stored(worker, &path, 0))]);
    }
}

fn held(index: &KvIndex) -> BTreeMap<String, usize> {
    let mut held = BTreeMap::new();
    for block in index.internal().held_blocks() {
        *held.entry(block.stream.worker.to_string()).or_default() += 1;
    }
    held
}

/// Evicts exactly `entries` entries, and checks that the tenants that lose some are reduced to a
/// common level of bytes that no other tenant exceeds.
///
/// The shares are equal in bytes, not in entries. A tenant's bytes per entry depend on its size and
/// on the seeds of the tables, so the check takes them from the index, as the eviction does.
fn evict_to_common_level(index: &KvIndex, entries: usize) {
    let before = index.internal().usage().tenants;
    assert_eq!(evict(index, entries).evicted, entries as u64);
    index.internal().check_invariants().unwrap();
    let after = held(index);
    let kept = |tenant: &TenantUsage| after.get(&tenant.tenant).copied().unwrap_or(0);
    // Each tenant's loss is rounded up to whole entries, and the last tenants keep the surplus of
    // that rounding.
    let max_surplus = before.len() - 1;
    for loser in before.iter().filter(|tenant| kept(tenant) < tenant.entries) {
        for other in &before {
            // Both sides are bytes, multiplied by `loser.entries * other.entries` to avoid a
            // division.
            let above_level = (kept(loser) + 1) * loser.bytes * other.entries;
            let at_most_level =
                kept(other).saturating_sub(max_surplus) * other.bytes * loser.entries;
            assert!(
                at_most_level < above_level,
                "{} lost entries although {} keeps more bytes: {after:?} of {before:?}",
                loser.tenant,
                other.tenant
            );
        }
    }
}

#[test]
fn tenants_with_most_blocks_are_evicted_first() {
    kvindex_testkit::print_seed();
    let mut rig = tenants(&["a", "b", "c"]);
    fill(&mut rig, "a", 10);
    fill(&mut rig, "b", 100);
    fill(&mut rig, "c", 1000);
    let index = &rig.index;
    evict_to_common_level(index, 600);
    assert_eq!(
        held(index).into_values().collect::<Vec<_>>(),
        [10, 100, 400]
    );
    evict_to_common_level(index, 300);
    evict_to_common_level(index, 100);
    assert_eq!(held(index)["a"], 10, "tenant a is below its share");
    evict_to_common_level(index, 81);
    assert_eq!(evict(index, 1000).evicted, 29);
    assert!(held(index).is_empty());
    index.internal().check_invariants().unwrap();
    assert_eq!(evict(index, 5), Outcome::default());
}

#[test]
fn least_recently_used_chains_are_evicted_from_their_end() {
    let mut rig = Rig::new(&["a", "b"]);
    rig.store("a", "pqrs", 0);
    rig.store("a", "vwxyz", 0);
    rig.store("b", "ijk", 0);
    // Storing the chain again and extending it makes it recent.
    rig.store("a", "pq", 0);
    assert_eq!(evict(&rig.index, 2).evicted, 2);
    assert_eq!(
        (
            rig.hit("a", "vwxyz"),
            rig.hit("a", "pqrs"),
            rig.hit("b", "ijk")
        ),
        (3, 4, 3)
    );
    assert_eq!(evict(&rig.index, 4).evicted, 4);
    assert_eq!(
        (
            rig.hit("a", "vwxyz"),
            rig.hit("a", "pqrs"),
            rig.hit("b", "ijk")
        ),
        (0, 4, 2)
    );
    rig.store("b", "ijk", 2);
    assert_eq!(evict(&rig.index, 1).evicted, 1);
    assert_eq!(
        (rig.hit("a", "pqrs"), rig.hit("b", "ijk")),
        (3, 3),
        "a child refreshes its parent"
    );
}

#[test]
fn block_is_evicted_from_all_workers_of_a_tenant() {
    let mut rig = Rig::new(&["a", "b", "c"]);
    ["a", "b", "c"]
        .into_iter()
        .for_each(|worker| assert_eq!(rig.store(worker, "wxyz", 0).stored, 4));
    rig.store("a", "wxyz", 0);
    let mut removals = 0;
    let mut evicted = 0;
    for command in eviction(&rig.index, 4) {
        let outcome = rig
            .index
            .internal()
            .apply_observed(&command, &mut |notice| {
                removals += usize::from(matches!(notice, ChangeEvent::Removed { .. }));
            });
        evicted += outcome.evicted;
    }
    assert_eq!(
        (evicted, removals),
        (6, 6),
        "two blocks of three owners, with all copies"
    );
    for worker in ["a", "b", "c"] {
        assert_eq!(rig.hit(worker, "wxyz"), 2);
        assert_eq!(
            rig.index.stream(&stream(worker)).unwrap().coverage,
            Coverage::Incomplete
        );
        assert_eq!(rig.remove(worker, "wxyz").removed_unknown, 1);
    }
    rig.remove("a", "wx");
    assert_eq!(
        rig.hit("a", "wxyz"),
        2,
        "copies of remaining blocks are kept"
    );
}

#[test]
fn orphans_are_evicted_first() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "wxyz", 0);
    assert_eq!(rig.store("a", "pqrst", 2).orphaned, 3);
    assert_eq!(evict(&rig.index, 2).evicted, 2);
    assert_eq!((rig.hit("a", "wxyz"), rig.index.stats().orphans), (4, 1));
    rig.index.internal().check_invariants().unwrap();
    rig.store("a", "pq", 0);
    assert_eq!(evict(&rig.index, 2).evicted, 2);
    rig.index.internal().check_invariants().unwrap();
}

#[test]
fn explain_reports_evicted_blocks() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "wxyz", 0);
    evict(&rig.index, 2);
    let tokens = tokens(b"wxyz");
    let explained = rig.index.explain(&Query::tokens(MODEL, &tokens)).unwrap();
    assert_eq!(explained.workers[0].broke_at, Some(2));
    assert_eq!(explained.workers[0].reason, Reason::Evicted { at_ms: 77 });
    rig.send("a", vec![KvEvent::AllBlocksCleared]);
    assert_eq!(
        rig.index.stream(&stream("a")).unwrap().coverage,
        Coverage::Complete
    );
}

#[test]
fn suspect_coverage_remains_after_an_eviction() {
    let mut rig = Rig::new(&["a"]);
    rig.store("a", "wxyz", 0);
    let gap = Command::Gap {
        stream: stream("a"),
        generation: kvindex_core::ids::Generation(0),
        first: kvindex_core::BatchSeq(1),
        last: kvindex_core::BatchSeq(1),
        policy: kvindex_core::command::GapPolicy::KeepAsSuspect,
        at_ms: 0,
        registration: Registration::default(),
    };
    rig.index.feed(&gap);
    evict(&rig.index, 1);
    assert_eq!(
        rig.index.stream(&stream("a")).unwrap().coverage,
        Coverage::Suspect
    );
}

#[test]
fn restored_index_evicts_the_same_blocks() {
    let mut rig = Rig::new(&["a", "b", "c"]);
    for chain in 0..60u8 {
        let path: Vec<u8> = (0..20)
            .map(|i| {
                if i < chain % 7 {
                    b'p'
                } else {
                    b'a' + chain / 3
                }
            })
            .collect();
        let worker = ["a", "b", "c"][usize::from(chain) % 3];
        rig.send(worker, vec![KvEvent::BlockStored(stored("a", &path, 0))]);
        // Add and remove runs, so that their numbers differ after a restore.
        rig.send(worker, vec![KvEvent::BlockRemoved(removed("a", &path))]);
    }
    let mut twin = KvIndex::restore(&rig.index.snapshot(), IndexLimits::default()).unwrap();
    while rig.index.stats().entries > 0 {
        assert_eq!(evict(&rig.index, 13), evict(&twin, 13));
        assert_eq!(state(&rig.index), state(&twin));
        twin = KvIndex::restore(&twin.snapshot(), IndexLimits::default()).unwrap();
        rig.index.internal().check_invariants().unwrap();
    }
}

/// The node that plans evictions may change in the middle of a round, and two nodes may plan the
/// same eviction.
#[test]
fn overlapping_plans_evict_each_block_once() {
    kvindex_testkit::print_seed();
    let mut rig = tenants(&["a", "b"]);
    [("a", 600), ("b", 200)]
        .into_iter()
        .for_each(|(worker, n)| fill(&mut rig, worker, n));
    let all = |_: &kvindex_core::WorkerId| true;
    let plan = |index: &KvIndex| {
        let reader = index;
        reader
            .internal()
            .plan_eviction(&reader.internal().eviction_to_entries(500, all), 9, all)
    };
    let first = plan(&rig.index);
    let second = plan(&rig.index);
    let half = first.len().div_ceil(2);
    let apply = |index: &KvIndex, commands: &[Command]| {
        commands
            .iter()
            .map(|command| index.apply(command).evicted)
            .sum::<u64>()
    };
    let mut evicted = apply(&rig.index, &first[..half]);
    // The next node plans from the applied state. The rest of the first plan arrives late, and a
    // copy of it too.
    let next = plan(&rig.index);
    evicted += apply(&rig.index, &next);
    evicted += apply(&rig.index, &first[half..]);
    evicted += apply(&rig.index, &second);
    assert_eq!((evicted, rig.index.stats().entries), (300, 500));
    assert_eq!(held(&rig.index)["b"], 200, "tenant b is below its share");
    assert!(plan(&rig.index).is_empty());
}

#[test]
fn tenants_are_compared_by_bytes() {
    kvindex_testkit::print_seed();
    let mut rig = Rig::new(&[]);
    // Eight workers of one tenant hold the same blocks under the same engine hashes: many entries,
    // few bytes.
    for name in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        rig.index
            .feed(&Command::register(spec(name).with_tenant("alike".into())));
        fill(&mut rig, name, 2000);
    }
    rig.index
        .feed(&Command::register(spec("x").with_tenant("alone".into())));
    fill(&mut rig, "x", 12_000);
    let usage = rig.index.internal().usage();
    let [alike, alone] = &usage.tenants[..] else {
        panic!("{usage:?}")
    };
    assert!(
        alike.entries > alone.entries && alike.bytes < alone.bytes,
        "{usage:?}"
    );
    let target = usage.bytes - (alone.bytes - alike.bytes) / 2;
    let budget = rig.index.internal().eviction_to_bytes(target, |_| true);
    assert_eq!(budget.keys().collect::<Vec<_>>(), ["alone"]);
    for command in rig.index.internal().plan_eviction(&budget, 9, |_| true) {
        rig.index.feed(&command);
    }
    // The journal keeps evicted blocks for a while, which in such a small index takes more memory
    // than they did. Entries are exact.
    let now = rig.index.internal().usage();
    let evicted = budget["alone"];
    let entries: BTreeMap<&str, usize> = now
        .tenants
        .iter()
        .map(|tenant| (tenant.tenant.as_str(), tenant.entries))
        .collect();
    assert_eq!(
        entries,
        BTreeMap::from([("alike", alike.entries), ("alone", alone.entries - evicted)])
    );
    assert!(
        evicted > 0 && now.tenants.iter().all(|tenant| tenant.bytes < alone.bytes),
        "{now:?} after {usage:?}"
    );
    rig.index.internal().check_invariants().unwrap();
}

/// Returns a rig with eight shards, in which worker `wN` of one tenant holds `blocks[N]` blocks.
fn sharded_fleet(blocks: &[usize]) -> Rig {
    let mut rig = Rig::new(&[]);
    let limits = IndexLimits::default().with_journal_removals(0);
    rig.index = KvIndex::with_shards(8, limits);
    for (number, blocks) in blocks.iter().enumerate() {
        let name = format!("w{number}");
        rig.index.feed(&Command::register(spec(&name)));
        fill(&mut rig, &name, *blocks);
    }
    rig
}

/// The leaders of all shards evict at once, and each gets its limit again from other nodes.
#[test]
fn shards_that_evict_independently_reach_the_limit_in_sum() {
    kvindex_testkit::print_seed();
    let one_huge = [20_000, 100, 100, 100, 100, 100, 100, 100, 100];
    let fewer_than_shards = [6_000, 3_000];
    let even = [1_000; 20];
    for blocks in [&one_huge[..], &fewer_than_shards, &even] {
        let rig = sharded_fleet(blocks);
        let index = &rig.index;
        let limits = index.internal().shard_limits(index.bytes() / 3 * 2);
        let plan = |(shard, limit)| {
            index
                .internal()
                .plan_shard_eviction(shard, &limit, usize::MAX, 9)
        };
        let at_once: Vec<Command> = limits.clone().into_iter().flat_map(plan).collect();
        for command in &at_once {
            index.feed(command);
        }
        let keep = limits.values().next().unwrap().index_entries;
        let kept = index.entry_count();
        // All workers of a shard lose a block together.
        assert!(
            kept <= keep && kept + blocks.len() > keep,
            "{kept} entries of {blocks:?} are left, the limit is {keep}"
        );
        assert!(keep > blocks.iter().sum::<usize>() / 4, "{keep}");
        assert_eq!(limits.into_iter().flat_map(plan).count(), 0);
    }
}

#[test]
fn shards_below_their_share_have_no_limit() {
    kvindex_testkit::print_seed();
    let rig = sharded_fleet(&[20_000, 100, 100, 100, 100, 100, 100, 100, 100]);
    let limits = rig.index.internal().shard_limits(rig.index.bytes() / 3 * 2);
    let huge_shard = rig.index.internal().worker_shard(&stream("w0").worker);
    assert_eq!(limits.into_keys().collect::<Vec<_>>(), [huge_shard]);
}

/// A node that lags behind computes its limits from blocks that are gone by now.
#[test]
fn old_limit_evicts_nothing_from_an_index_that_has_shrunk() {
    kvindex_testkit::print_seed();
    let rig = sharded_fleet(&[1_000; 20]);
    let index = &rig.index;
    let mut limits = index.internal().shard_limits(index.bytes() / 3 * 2);
    let (shard, limit) = limits.pop_first().unwrap();
    assert!(
        !index
            .internal()
            .plan_shard_eviction(shard, &limit, 1, 9)
            .is_empty()
    );
    for known in index.workers() {
        let worker = known.worker.id.clone();
        if index.internal().worker_shard(&worker) != shard {
            index.feed(&Command::Unregister { worker });
        }
    }
    assert_eq!(
        index
            .internal()
            .plan_shard_eviction(shard, &limit, usize::MAX, 9),
        []
    );
}

#[test]
fn empty_streams_of_one_tenant_cost_another_no_blocks() {
    kvindex_testkit::print_seed();
    let mut rig = tenants(&["a", "b"]);
    fill(&mut rig, "b", 100);
    let target = 8 * rig.index.bytes();
    let mut workers = 0;
    while rig.index.bytes() < 3 * target {
        let name = format!("a{workers}");
        let spec = spec(&name).with_tenant("a".into());
        rig.index.feed(&Command::register(spec));
        rig.store(&name, "x", 0);
        rig.remove(&name, "x");
        workers += 1;
    }
    assert_eq!(rig.index.internal().tenant_stream_count("a"), workers);
    assert_eq!(rig.index.internal().shard_limits(target), BTreeMap::new());

    fill(&mut rig, "a", 100);
    let limits = rig.index.internal().shard_limits(target);
    let mut losers = limits.values().flat_map(|limit| limit.tenants.keys());
    assert!(!limits.is_empty() && losers.all(|tenant| tenant == "a"));
}
