//! Export and import of workers: what an import replaces and what it keeps, damaged data, and the
//! format.

use std::cmp::Reverse;
use std::sync::atomic::{AtomicBool, Ordering};

use kvindex_core::SnapshotError;
use kvindex_core::command::GapPolicy;
use kvindex_core::ids::{Generation, Group, Registration};
use kvindex_core::{
    BatchSeq, Command, Coverage, DpRank, KvEvent, KvIndex, StreamId, Tier, WorkerId,
};
use xxhash_rust::xxh3::xxh3_64;

use crate::history::Dice;
use crate::rig::{BLOCK, Feed, Rig, by_hashes, hashes, spec, stored, stream};

fn id(worker: &str) -> WorkerId {
    WorkerId::new(worker).unwrap()
}

/// Returns two workers with common chains and engine hashes, some separate ones, several copies and
/// orphans.
fn rig() -> Rig {
    let mut rig = Rig::new(&["a", "b"]);
    for worker in ["a", "b"] {
        rig.store(worker, "abcd", 0);
        rig.store(worker, "abxy", 0);
        rig.store(worker, "ab", 0);
        rig.store(worker, "pqrs", 2);
    }
    // Engine hashes of the other worker.
    rig.send("b", vec![KvEvent::BlockStored(stored("a", b"uvw", 0))]);
    rig.send("a", vec![KvEvent::BlockStored(stored("a", b"uvwz", 0))]);
    rig.remove("a", "abcd");
    rig
}

/// Returns an index in which the chains of [`rig`] are split into different runs.
fn other() -> Rig {
    let mut rig = Rig::new(&["c", "d"]);
    // Blocks at the start of a run there are in the middle of a run here, and vice versa.
    rig.store("d", "abxz", 0);
    rig.store("c", "abcdef", 0);
    rig.store("d", "uvwx", 0);
    rig
}

fn worker_digest(index: &KvIndex, worker: &str) -> u64 {
    index.internal().filtered_digest(|id| id.as_str() == worker)
}

#[test]
fn import_works_with_differently_split_runs() {
    let source = rig();
    let target = other();
    let before = ["c", "d"].map(|worker| worker_digest(&target.index, worker));
    let share = source
        .index
        .export(&[id("b"), id("nobody"), id("a"), id("b")]);
    assert_eq!(target.index.import(&share).unwrap(), [id("a"), id("b")]);
    target.index.internal().check_invariants().unwrap();
    assert_eq!(["a", "b"].map(|worker| target.hit(worker, "abcd")), [3, 4]);
    assert_eq!(["a", "b"].map(|worker| target.hit(worker, "uvwz")), [4, 3]);
    assert_eq!((target.hit("c", "abcdef"), target.hit("d", "uvwx")), (6, 4));
    for worker in ["a", "b"] {
        assert_eq!(
            worker_digest(&target.index, worker),
            worker_digest(&source.index, worker)
        );
    }
    assert_eq!(
        ["c", "d"].map(|worker| worker_digest(&target.index, worker)),
        before
    );
    assert_eq!(
        target.index.stream(&stream("a")),
        source.index.stream(&stream("a"))
    );
}

/// The source has a run that starts at `abx`. The target creates, moves or removes that block after
/// its search.
#[test]
fn prepared_imports_see_changes_between_them() {
    let mut source = rig();
    source.index.feed(&Command::register(spec("first")));
    source.store("first", "k", 0);
    let pieces = ["first", "a"].map(|worker| source.index.export(&[id(worker)]));
    for before in ["m", "ab", "abxz"] {
        for (clears, between) in [
            (false, "abxz"),
            (true, "abxz"),
            (true, "mnop"),
            (true, "ab"),
        ] {
            let mut target = Rig::new(&["c"]);
            target.store("c", before, 0);
            pieces
                .iter()
                .for_each(|piece| target.index.internal().prepare_import(piece).unwrap());
            target.index.import(&pieces[0]).unwrap();
            if clears {
                target.send("c", vec![KvEvent::AllBlocksCleared]);
            }
            target.store("c", between, 0);
            target.index.import(&pieces[1]).unwrap();
            assert_eq!(
                target.index.internal().check_invariants(),
                Ok(()),
                "{before}, {between}"
            );
            assert_eq!(
                (target.hit("a", "abxy"), target.hit("c", between)),
                (4, between.len())
            );
        }
    }
}

#[test]
fn import_replaces_existing_blocks() {
    let source = rig();
    let mut target = other();
    target.index.feed(&Command::register(spec("a")));
    target.store("a", "ghij", 0);
    target.store("a", "abcdef", 0);
    target
        .index
        .import(&source.index.export(&[id("a")]))
        .unwrap();
    target.index.internal().check_invariants().unwrap();
    assert_eq!((target.hit("a", "ghij"), target.hit("a", "abcdef")), (0, 3));
    assert_eq!(
        worker_digest(&target.index, "a"),
        worker_digest(&source.index, "a")
    );
    assert_eq!(target.index.stats().orphans, 2);
}

/// Queries during the import of a shard's snapshot: matches of other workers do not change, and
/// imported workers never match blocks that they did not hold.
#[test]
fn queries_return_correct_matches_during_an_import() {
    let source = rig();
    let target = other();
    let share = source.index.export(&[id("a"), id("b")]);
    let done = AtomicBool::new(false);
    let path = hashes(b"abcdef");
    let ask = || {
        let found = target.index.find(&by_hashes(&path, BLOCK)).unwrap().workers;
        let mut found: Vec<usize> = found.iter().map(|it| it.matched_blocks).collect();
        found.sort_unstable_by_key(|blocks| Reverse(*blocks));
        found
    };
    let asked = std::thread::scope(|scope| {
        let asking = scope.spawn(|| {
            let mut asked = 0;
            while !done.load(Ordering::Relaxed) || asked == 0 {
                let found = ask();
                let theirs = found[0] == 6 && found.contains(&2);
                assert!(
                    theirs && found.len() <= 4 && found[1..].iter().all(|n| *n <= 4),
                    "{found:?}"
                );
                asked += 1;
            }
            asked
        });
        for _ in 0..500 {
            target.index.import(&share).unwrap();
        }
        done.store(true, Ordering::Relaxed);
        asking.join().unwrap()
    });
    assert!(asked > 0);
    assert_eq!(ask(), [6, 4, 3, 2]);
}

#[test]
fn digest_covers_only_the_selected_workers() {
    let mut rig = rig();
    let before = worker_digest(&rig.index, "a");
    rig.store("b", "qqq", 0);
    assert_eq!(worker_digest(&rig.index, "a"), before);
    let mut seen = vec![before];
    let registration = Registration::default();
    let events = [
        Command::Gap {
            stream: stream("a"),
            generation: Generation(0),
            first: BatchSeq(90),
            last: BatchSeq(90),
            policy: GapPolicy::KeepAsSuspect,
            at_ms: 1,
            registration,
        },
        Command::NewGeneration {
            stream: stream("a"),
            generation: Generation(1),
            at_ms: 1,
            registration,
        },
        Command::NewGeneration {
            stream: StreamId {
                dp_rank: DpRank(3),
                ..stream("a")
            },
            generation: Generation(0),
            at_ms: 1,
            registration,
        },
        Command::Unregister { worker: id("a") },
    ];
    for command in events {
        rig.index.feed(&command);
        let now = worker_digest(&rig.index, "a");
        assert!(!seen.contains(&now), "{command:?}");
        seen.push(now);
    }
}

#[test]
fn damaged_exports_are_refused_without_changes() {
    let source = rig();
    let target = other();
    let share = source.index.export(&[id("a"), id("b")]);
    let before = target.index.internal().digest();
    for at in 0..share.len() {
        let mut damaged = share.clone();
        damaged[at] ^= 0x20;
        assert!(target.index.import(&damaged).is_err(), "byte {at}");
        assert!(target.index.import(&share[..at]).is_err(), "cut at {at}");
    }
    assert_eq!(target.index.internal().digest(), before);
    assert_eq!(
        target.index.import(b"something else altogether"),
        Err(SnapshotError::NotASnapshot)
    );
    assert_eq!(target.index.stats().workers, 2);
}

/// Random changes with a valid checksum: the index's invariants hold, and other workers keep their
/// blocks. Whether consecutive blocks really follow each other cannot be checked without the
/// tokens.
#[test]
fn forged_exports_keep_the_invariants() {
    let source = rig();
    let share = source.index.export(&[id("a"), id("b")]);
    let mut dice = Dice::new(5);
    let mut taken = 0;
    for _ in 0..20_000 {
        let target = other();
        let before = ["c", "d"].map(|worker| worker_digest(&target.index, worker));
        let mut forged = share.clone();
        let end = forged.len() - 8;
        for _ in 0..1 + dice.below(3) {
            let at = 24 + dice.below(end - 24);
            forged[at] = dice.below(256) as u8;
        }
        let digest = xxh3_64(&forged[..end]).to_le_bytes();
        forged[end..].copy_from_slice(&digest);
        let workers = target.index.import(&forged).unwrap_or_default();
        taken += usize::from(!workers.is_empty());
        let checked = target.index.internal().check_invariants();
        assert!(
            checked
                .as_ref()
                .err()
                .is_none_or(|error| error.to_string().contains("duplicate block")),
            "{checked:?}"
        );
        let theirs = workers
            .iter()
            .any(|worker| ["c", "d"].contains(&worker.as_str()));
        assert!(theirs || ["c", "d"].map(|worker| worker_digest(&target.index, worker)) == before);
    }
    assert!(
        (100..19_900).contains(&taken),
        "{taken} of 20000 were imported"
    );
}

#[test]
fn eviction_plan_affects_only_its_workers_and_generation() {
    let mut rig = rig();
    let a = worker_digest(&rig.index, "a");
    let b = worker_digest(&rig.index, "b");
    let reader = &rig.index;
    let is_a = |worker: &WorkerId| worker.as_str() == "a";
    let plan =
        reader
            .internal()
            .plan_eviction(&reader.internal().eviction_to_entries(0, is_a), 9, is_a);
    for command in &plan {
        assert!(
            matches!(command, Command::Evict(blocks) if blocks.stream == stream("a")
            && blocks.tier == Tier::Device && blocks.group == Group(0))
        );
        rig.index.feed(command);
    }
    assert_eq!(worker_digest(&rig.index, "b"), b);
    assert_ne!(worker_digest(&rig.index, "a"), a);
    assert_eq!((rig.hit("a", "abxy"), rig.hit("b", "abxy")), (0, 4));
    assert_eq!(
        rig.index.stream(&stream("a")).unwrap().coverage,
        Coverage::Incomplete
    );
    rig.index.internal().check_invariants().unwrap();
    // After a restart, the same engine hashes identify other blocks.
    rig.restart("a", 1);
    rig.store("a", "abxy", 0);
    let outcomes: Vec<_> = plan
        .iter()
        .map(|command| rig.index.apply(command))
        .collect();
    assert!(
        outcomes
            .iter()
            .all(|outcome| outcome.stale == 1 && outcome.evicted == 0)
    );
    assert_eq!(rig.hit("a", "abxy"), 4);
}
