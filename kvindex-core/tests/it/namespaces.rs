//! Namespaces are created with their first block and removed with their last, and their numbers are
//! reused.

use std::sync::atomic::{AtomicBool, Ordering};

use kvindex_core::internal::PreparedQuery;
use kvindex_core::limits::MAX_NAMESPACES_PER_WORKER;
use kvindex_core::{BlockRemoved, Command, EngineBlockHash, IndexLimits, KvEvent, KvIndex, Query};

use crate::rig::{Feed, MODEL, Rig, evict, publish, spec, stored, tokens};

/// First engine hash in the events of an adapter. Different adapters have different ranges.
fn first(adapter: usize) -> u64 {
    1 + 100 * adapter as u64
}

fn name(adapter: usize) -> Option<String> {
    Some(format!("adapter-{adapter}"))
}

/// Returns an event that stores the blocks of `path` from block `from` on, for an adapter.
fn store(adapter: usize, path: &[u8], from: usize) -> KvEvent {
    let hash = |at: usize| EngineBlockHash(first(adapter) + at as u64);
    KvEvent::BlockStored(
        stored("", path, from)
            .with_block_hashes((from..path.len()).map(hash).collect())
            .with_parent(from.checked_sub(1).map(hash))
            .with_lora_name(name(adapter)),
    )
}

fn remove(adapter: usize, at: u64) -> KvEvent {
    let block_hashes = vec![EngineBlockHash(first(adapter) + at)];
    KvEvent::BlockRemoved(BlockRemoved::new(block_hashes))
}

/// Returns the number of blocks of `path` that each worker holds for an adapter.
fn hits(index: &KvIndex, adapter: usize, path: &[u8]) -> Vec<(String, usize)> {
    let tokens = tokens(path);
    let lora = name(adapter);
    let query = Query::tokens(MODEL, &tokens)
        .with_lora(lora.as_deref())
        .with_min_blocks(1);
    let found = index.find(&query).unwrap().workers;
    found
        .into_iter()
        .map(|found| (found.worker.id.to_string(), found.matched_blocks))
        .collect()
}

fn namespaces(rig: &Rig) -> usize {
    rig.index.internal().check_invariants().unwrap();
    assert_eq!(
        rig.index.internal().namespaces().len(),
        rig.index.stats().namespaces
    );
    rig.index.stats().namespaces
}

/// Returns a rig in which worker `a` uses the maximum number of adapters per worker.
fn full() -> Rig {
    let mut rig = Rig::new(&[]);
    // No journal, which would keep removed blocks.
    rig.index = KvIndex::new(IndexLimits::default().with_journal_removals(0));
    for worker in ["a", "b"] {
        rig.index.feed(&Command::register(spec(worker)));
    }
    for some in (0..MAX_NAMESPACES_PER_WORKER)
        .collect::<Vec<_>>()
        .chunks(1000)
    {
        rig.send(
            "a",
            some.iter()
                .map(|adapter| store(*adapter, b"x", 0))
                .collect(),
        );
    }
    let refused = rig
        .send("a", vec![store(MAX_NAMESPACES_PER_WORKER, b"x", 0)])
        .refused;
    assert_eq!((refused, namespaces(&rig)), (1, MAX_NAMESPACES_PER_WORKER));
    let again = (0..MAX_NAMESPACES_PER_WORKER)
        .step_by(7)
        .map(|adapter| store(adapter, b"x", 0))
        .collect();
    assert_eq!(
        rig.send("a", again).refused,
        0,
        "existing namespaces are found"
    );
    rig
}

#[test]
fn removed_adapters_free_their_namespaces() {
    kvindex_testkit::print_seed();
    let other = MAX_NAMESPACES_PER_WORKER;
    let unregister = |worker: &str| Command::Unregister {
        worker: spec(worker).id,
    };
    let mut rig = full();
    let before = rig.index.stats().bytes;
    // One adapter is removed and another one added in the same batch.
    assert_eq!(
        rig.send("a", vec![remove(8, 0), store(other, b"x", 0)])
            .refused,
        0
    );
    assert_eq!(rig.send("a", vec![store(other + 1, b"x", 0)]).refused, 1);
    assert_eq!(
        rig.send("b", vec![store(other + 1, b"x", 0)]).refused,
        0,
        "the limit is per worker"
    );
    rig.send("b", vec![KvEvent::AllBlocksCleared]);
    assert_eq!(hits(&rig.index, other, b"x"), [("a".to_owned(), 1)]);
    // All adapters are removed and as many others added in one batch.
    let mut all = vec![KvEvent::AllBlocksCleared];
    all.extend((0..other).map(|adapter| store(other + adapter, b"x", 0)));
    assert_eq!(rig.send("a", all).refused, 0);
    assert_eq!(
        (
            namespaces(&rig),
            hits(&rig.index, 2 * other - 1, b"x").len()
        ),
        (other, 1)
    );
    // Namespaces restored from a snapshot are removed too.
    let limits = IndexLimits::default().with_journal_removals(0);
    let restored = KvIndex::restore(&rig.index.snapshot(), limits).unwrap();
    for index in [&rig.index, &restored] {
        index.feed(&unregister("a"));
        index.internal().check_invariants().unwrap();
        let left = index.stats();
        assert_eq!((left.namespaces, left.entries), (0, 0));
        assert!(
            left.bytes < before / 50,
            "{} of {before} bytes are left",
            left.bytes
        );
    }
    rig.index = restored;
    let model = spec("c").with_model("another".into());
    rig.index.feed(&Command::register(model));
    assert_eq!(rig.send("c", vec![store(1, b"x", 0)]).refused, 0);
}

/// Together the workers have more adapters than one of them may have.
#[test]
fn adapters_of_two_workers_give_equal_digests_in_any_order() {
    const ADAPTERS: usize = 8_200;
    const { assert!(2 * ADAPTERS > MAX_NAMESPACES_PER_WORKER) };
    let digests = [[0, 0, 1, 1], [1, 1, 0, 0], [0, 1, 0, 1], [1, 0, 0, 1]].map(|order| {
        let mut rig = Rig::new(&["a", "b"]);
        let mut adapters = [0..ADAPTERS, ADAPTERS..2 * ADAPTERS];
        for worker in order {
            let half = adapters[worker]
                .by_ref()
                .take(ADAPTERS / 2)
                .map(|adapter| store(adapter, b"x", 0));
            assert_eq!(rig.send(["a", "b"][worker], half.collect()).refused, 0);
        }
        assert_eq!(namespaces(&rig), 2 * ADAPTERS);
        rig.index.internal().digest()
    });
    assert_eq!(digests, [digests[0]; 4]);
}

#[test]
fn refused_blocks_create_no_namespace() {
    let limits = IndexLimits::default().with_max_orphans_per_owner(1);
    let mut rig = Rig::new(&[]);
    rig.index = KvIndex::new(limits);
    rig.index.feed(&Command::register(spec("a")));
    rig.send("a", vec![store(0, b"xy", 1)]);
    assert_eq!(
        rig.send(
            "a",
            (1..50).map(|adapter| store(adapter, b"xy", 1)).collect()
        )
        .unjoinable,
        49
    );
    assert_eq!(namespaces(&rig), 1, "only the orphan has one");
}

/// Covers every way in which the last waiting block of a namespace can be removed or placed.
#[test]
fn namespace_exists_while_it_has_orphans() {
    let mut rig = Rig::new(&["a"]);
    let wait = |rig: &mut Rig| {
        rig.send("a", vec![store(1, b"xyz", 1)]);
        assert_eq!(
            (
                rig.index.stats().orphans,
                rig.index.stats().runs,
                namespaces(rig)
            ),
            (2, 0, 1)
        );
    };
    wait(&mut rig);
    rig.send("a", vec![remove(1, 1)]);
    assert_eq!(namespaces(&rig), 1);
    rig.send("a", vec![remove(1, 2)]);
    assert_eq!(namespaces(&rig), 0);
    wait(&mut rig);
    rig.send("a", vec![store(1, b"x", 0)]);
    assert_eq!((rig.index.stats().orphans, namespaces(&rig)), (0, 1));
    assert_eq!(hits(&rig.index, 1, b"xyz"), [("a".to_owned(), 3)]);
    rig.send("a", vec![KvEvent::AllBlocksCleared]);
    assert_eq!(namespaces(&rig), 0);
    wait(&mut rig);
    rig.restart("a", 2);
    assert_eq!(namespaces(&rig), 0);
    wait(&mut rig);
    let restored = KvIndex::restore(&rig.index.snapshot(), IndexLimits::default()).unwrap();
    assert_eq!(
        (restored.stats().namespaces, restored.internal().digest()),
        (1, rig.index.internal().digest())
    );
    rig.index = restored;
    evict(&rig.index, 9);
    assert_eq!(namespaces(&rig), 0);
}

#[test]
fn import_removes_namespaces_without_blocks() {
    let mut source = Rig::new(&["a"]);
    let mut target = Rig::new(&["a", "b"]);
    source.send("a", vec![store(1, b"xyz", 0), store(2, b"xyz", 1)]);
    target.send(
        "a",
        vec![store(3, b"xy", 0), store(4, b"xy", 1), store(1, b"xy", 0)],
    );
    target.send("b", vec![store(5, b"x", 0)]);
    let worker = spec("a").id;
    target
        .index
        .import(&source.index.export(&[worker]))
        .unwrap();
    assert_eq!(namespaces(&target), 3);
    assert_eq!(hits(&target.index, 1, b"xyz"), [("a".to_owned(), 3)]);
    assert_eq!(hits(&target.index, 3, b"xy"), []);
}

/// The namespace is removed between hashing the prompt and looking it up.
#[test]
fn prepared_query_never_matches_another_adapter() {
    let mut rig = Rig::new(&["a"]);
    rig.send("a", vec![store(1, b"xy", 0)]);
    let ids = tokens(b"xy");
    let lora = name(1);
    let query = Query::tokens(MODEL, &ids).with_lora(lora.as_deref());
    let mut prepared = PreparedQuery::new(&rig.index, &query).unwrap();
    prepared.hash();
    let found = |prepared: &mut PreparedQuery<'_>, rig: &Rig| {
        prepared.find(&rig.index).workers[0].matched_blocks
    };
    // The namespace of another adapter gets the same number.
    rig.send("a", vec![KvEvent::AllBlocksCleared, store(2, b"xy", 0)]);
    assert_eq!(found(&mut prepared, &rig), 0);
    // The first namespace is created again, with another number.
    rig.send("a", vec![store(1, b"x", 0)]);
    assert_eq!(found(&mut prepared, &rig), 1);
}

/// Two workers serve the same prompt with different adapters that are added and removed, so that
/// namespace numbers are constantly reused. A query for one adapter must never return the other
/// worker.
#[test]
fn concurrent_query_never_matches_another_adapter() {
    let rig = Rig::new(&["a", "b"]);
    let over = AtomicBool::new(false);
    let index = &rig.index;
    std::thread::scope(|scope| {
        let over = &over;
        let readers = [0, 1].map(|reader| {
            scope.spawn(move || {
                let mut matched = 0;
                loop {
                    // The last round starts after the last change and finds the remaining blocks.
                    let last = over.load(Ordering::SeqCst);
                    for adapter in (0..6).map(|adapter| (adapter + reader) % 6) {
                        let found = hits(index, adapter, b"xyz");
                        assert!(
                            found
                                .iter()
                                .all(|(worker, _)| worker == ["a", "b"][adapter % 2])
                        );
                        matched += found.len();
                    }
                    if last {
                        return matched;
                    }
                }
            })
        });
        for round in 0..4000 {
            let worker = ["a", "b"][round % 2];
            let adapter = round % 6;
            publish(
                index,
                worker,
                round as u64 / 2,
                vec![KvEvent::AllBlocksCleared, store(adapter, b"xyz", 0)],
            );
        }
        over.store(true, Ordering::SeqCst);
        assert!(readers.into_iter().all(|reader| reader.join().unwrap() > 0));
    });
    assert_eq!(namespaces(&rig), 2);
}
