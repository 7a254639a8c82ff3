//! Recovery from a panic, injected at every point of a command at which it accesses a run or an
//! owner.

use std::panic::{AssertUnwindSafe, catch_unwind};

use kvindex_core::internal::visits::inject_panics;
use kvindex_core::limits::MAX_PANICS_PER_GENERATION;
use kvindex_core::{Command, Coverage, IndexLimits, KvEvent, KvIndex};

use crate::history::{Plan, WORKERS, history, registration};
use crate::rig::{Feed, Rig, eviction, stored, stream};

/// Applies a command with a panic at this access. Returns the recovered index, or `None` if there
/// are fewer accesses.
fn recover(index: KvIndex, command: &Command, access: u64) -> Option<KvIndex> {
    inject_panics(access, 0);
    let applied = catch_unwind(AssertUnwindSafe(|| index.apply(command)));
    inject_panics(0, 0);
    applied.is_err().then_some(index)
}

fn copy(index: &KvIndex) -> KvIndex {
    KvIndex::restore(&index.snapshot(), IndexLimits::default()).unwrap()
}

/// Applies a command, and compares the result with that of a panic at each of its accesses. Returns
/// their number.
fn check_command(index: &KvIndex, command: &Command) -> usize {
    let recovered: Vec<KvIndex> = (1..)
        .map_while(|access| recover(copy(index), command, access))
        .collect();
    index.feed(command);
    let worker = command.worker();
    let expected = index;
    for index in &recovered {
        index.internal().check_invariants().unwrap();
        let found = index;
        assert_eq!(
            found.internal().digest(),
            recovered[0].internal().digest(),
            "the point of the panic matters in {command:?}"
        );
        assert_eq!(
            found.internal().filtered_digest(|other| other != worker),
            expected.internal().filtered_digest(|other| other != worker)
        );
        assert_eq!(found.worker(worker), expected.worker(worker));
        assert_eq!(
            found
                .worker_streams(worker)
                .map_or(0, |streams| streams.entries()),
            0
        );
        let id = stream(worker.as_str());
        let stamp = expected.stream(&id).map(|stamp| {
            stamp
                .with_coverage(Coverage::Incomplete)
                .with_is_mostly_unplaced(false)
                .with_has_refused_blocks(false)
                .with_has_hidden_blocks(true)
        });
        assert_eq!(found.stream(&id), stamp, "after {command:?}");
    }
    recovered.len()
}

#[test]
fn panic_at_any_point_costs_only_the_blocks_of_one_worker() {
    let all = Plan {
        sparse: true,
        tiers: true,
        groups: true,
        reregistered: true,
        ..Plan::default()
    };
    let plans = [
        Plan::default(),
        Plan { sizes: true, ..all },
        Plan {
            hostile: true,
            ..all
        },
    ];
    let (histories, min_panics) = kvindex_testkit::count((6, 1000), (24, 5000));
    let mut panics = 0;
    for (seed, plan) in (1..=histories).zip(plans.into_iter().cycle()) {
        let index = KvIndex::default();
        for worker in WORKERS {
            index.feed(&registration(worker));
        }
        for step in history(plan, seed).0 {
            let commands = step
                .command(&index)
                .map_or_else(|| eviction(&index, 5), |command| vec![command]);
            panics += commands
                .iter()
                .map(|command| check_command(&index, command))
                .sum::<usize>();
        }
    }
    assert!(panics > min_panics, "{panics}");
}

#[test]
fn stream_that_keeps_causing_panics_is_ignored_until_its_engine_restarts() {
    let mut rig = Rig::new(&WORKERS);
    for _ in 0..MAX_PANICS_PER_GENERATION {
        assert_eq!(rig.store("a", "pq", 0).stored, 2);
        let command = rig.next_batch("a", vec![KvEvent::BlockStored(stored("a", b"xyz", 0))]);
        rig.index = copy(&recover(rig.index, &command, 1).unwrap());
    }
    let outcome = rig.store("a", "pq", 0);
    assert_eq!(
        (outcome.batches, outcome.refused, rig.hit("a", "pq")),
        (1, 2, 0)
    );
    assert_eq!(rig.store("b", "pq", 0).stored, 2);
    rig.restart("a", 1);
    assert_eq!(rig.store("a", "pq", 0).stored, 2);
    assert_eq!(
        rig.index.stream(&stream("a")).unwrap().coverage,
        Coverage::Complete
    );
}
