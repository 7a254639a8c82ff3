//! Stores that announce no removals, and that workers share. The naive model covers plain events;
//! these are the rest.

use kvindex_core::ids::{Generation, Registration};
use kvindex_core::{
    BatchSeq, BlockStored, Command, Coverage, Doubt, EventBatch, IndexLimits, KvEvent, KvIndex,
    Query, Tier,
};

use crate::rig::{BLOCK, MODEL, engine_hash, evict, find_checked, spec, stored, stream, tokens};

struct StoreFleet(KvIndex);

impl StoreFleet {
    /// Registers each worker with its store.
    fn new(workers: &[(&str, Option<&str>)]) -> Self {
        let index = KvIndex::with_shards(4, IndexLimits::default());
        for (worker, store) in workers {
            let worker = spec(worker).with_shared_store(store.map(Into::into));
            index.register(worker).unwrap();
        }
        Self(index)
    }

    fn send(&self, worker: &str, event: BlockStored) {
        let id = stream(worker);
        let applied = self.0.stream(&id).and_then(|stamp| stamp.applied);
        let next = BatchSeq(applied.map_or(0, |applied| applied.0 + 1));
        let batch = EventBatch::new(vec![KvEvent::BlockStored(event)]);
        self.0.apply_batch(&id, next, &batch).unwrap();
    }

    /// Returns a worker's matched blocks, and whether they have the doubt of a store.
    fn matched(&self, worker: &str, path: &[u8]) -> (usize, bool) {
        let found = find_checked(&self.0, &Query::tokens(MODEL, &tokens(path))).workers;
        let mut rows = found.iter();
        let row = rows.find(|row| row.worker.id.as_str() == worker).unwrap();
        let blocks = row.matched_tokens / BLOCK as usize;
        (blocks, row.doubts.contains(Doubt::ExternalStore))
    }
}

#[test]
fn store_of_large_chunks_counts_for_its_readers_only() {
    let fleet = StoreFleet::new(&[
        ("writer", Some("s")),
        ("reader", Some("s")),
        ("new", Some("s")),
        ("elsewhere", Some("t")),
        ("alone", None),
    ]);
    fleet.send("writer", stored("writer", b"a", 0));
    fleet.send("reader", stored("reader", b"a", 0));
    // The store announces a chunk: one hash of its own for several of the engine's blocks.
    let chunk = BlockStored::new(
        vec![engine_hash("lmcache", b"abcd")],
        tokens(b"abcd"),
        4 * BLOCK,
    );
    fleet.send("writer", chunk.with_tier(Tier::External));

    for worker in ["writer", "reader", "new"] {
        assert_eq!(fleet.matched(worker, b"abcde"), (4, true), "{worker}");
    }
    assert_eq!(fleet.matched("reader", b"abcx"), (1, false));
    assert_eq!(fleet.matched("elsewhere", b"abcde"), (0, false));
    assert_eq!(fleet.matched("alone", b"abcde"), (0, false));
}

#[test]
fn blocks_without_removals_are_evicted_first_in_whichever_shard_they_are() {
    let workers = ["a", "b", "c", "d", "e", "f"];
    let fleet = StoreFleet::new(&workers.map(|worker| (worker, None)));
    for worker in workers {
        fleet.send(worker, stored(worker, &[b'x'; 40], 0));
    }
    // These are the youngest blocks, and their worker has barely more than the others.
    fleet.send("a", stored("a", &[b'y'; 10], 0).with_tier(Tier::External));

    assert_eq!(evict(&fleet.0, 10).evicted, 10);
    assert_eq!(fleet.matched("a", &[b'y'; 10]), (0, false));
    for worker in workers {
        assert_eq!(fleet.matched(worker, &[b'x'; 40]), (40, false));
        let stamp = fleet.0.stream(&stream(worker)).unwrap();
        assert_eq!(stamp.coverage, Coverage::Complete);
    }
}

fn restart(fleet: &StoreFleet, worker: &str) {
    _ = fleet.0.apply(&Command::NewGeneration {
        stream: stream(worker),
        generation: Generation(1),
        at_ms: 0,
        registration: Registration::default(),
    });
}

/// Returns a fleet whose writer has written `abcd` to the store, and has then restarted.
fn after_restart() -> StoreFleet {
    let fleet = StoreFleet::new(&[
        ("writer", Some("s")),
        ("reader", Some("s")),
        ("alone", None),
    ]);
    for worker in ["writer", "alone"] {
        fleet.send(worker, stored(worker, b"abcdef", 0));
        fleet.send(worker, stored(worker, b"abcd", 0).with_tier(Tier::External));
        restart(&fleet, worker);
    }
    fleet
}

#[test]
fn blocks_in_a_named_store_survive_a_restart_and_a_gap_of_their_writer() {
    let fleet = after_restart();
    let check = |fleet: &StoreFleet| {
        for worker in ["writer", "reader"] {
            assert_eq!(fleet.matched(worker, b"abcdef"), (4, true), "{worker}");
        }
        assert_eq!(fleet.matched("alone", b"abcdef"), (0, false));
    };
    check(&fleet);
    fleet.send("writer", stored("writer", b"x", 0));
    check(&fleet);
    _ = fleet
        .0
        .apply_batch(&stream("writer"), BatchSeq(9), &EventBatch::default());
    assert_eq!(fleet.matched("writer", b"x"), (0, false));
    check(&fleet);
}

#[test]
fn restarted_writer_with_another_identity_loses_its_blocks_in_the_store() {
    let other_store = Command::register(spec("writer").with_shared_store(Some("t".into())));
    let fleet = StoreFleet(
        KvIndex::restore(&after_restart().0.snapshot(), IndexLimits::default()).unwrap(),
    );
    _ = fleet.0.apply(&other_store);
    assert_eq!(fleet.matched("writer", b"abcd"), (0, false));

    // The node may also learn of the other weights first, and of the restart only by the next batch.
    let fleet = StoreFleet::new(&[("writer", Some("s"))]);
    fleet.send(
        "writer",
        stored("writer", b"abcd", 0).with_tier(Tier::External),
    );
    _ = fleet.0.apply(&other_store);
    restart(&fleet, "writer");
    assert_eq!(fleet.matched("writer", b"abcd"), (0, false));

    let fleet = after_restart();
    let larger = BlockStored::new(vec![engine_hash("writer", b"xy")], tokens(b"xy"), 2 * BLOCK);
    fleet.send("writer", larger);
    assert_eq!(fleet.matched("reader", b"abcd"), (0, false));
    assert_eq!(fleet.matched("writer", b"xy"), (2, false));
}
