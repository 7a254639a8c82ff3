//! Compares the index's own memory count with the allocator's, and checks that removed content
//! releases its memory.
#![allow(clippy::unwrap_used)]

mod allocator;

use allocator::{live, take_traffic};
use kvindex_core::command::{Batch, Change, Column, StoredChain, StreamEvents};
use kvindex_core::hash::LocalBlockHash;
use kvindex_core::ids::{Generation, Group};
use kvindex_core::{
    BatchSeq, Command, DpRank, EngineBlockHash, EngineKind, IndexLimits, KvIndex, StreamId, Tier,
    WorkerId, WorkerSpec,
};

/// Maximum relative error of the index's own count.
const TOLERANCE: f64 = 0.05;

/// Number of chains in [`mixture`].
const CHAINS: u64 = 10_000;

fn worker(number: usize) -> WorkerId {
    WorkerId::new(format!("worker-{number}")).unwrap()
}

/// An index under load, with one change per batch.
struct Load {
    before: isize,
    index: KvIndex,
    batches: Vec<u64>,
}

impl Load {
    /// Creates an index whose workers alternate between two tenants.
    fn new(workers: usize) -> Self {
        kvindex_testkit::print_seed();
        let before = live();
        let index = KvIndex::default();
        for number in 0..workers {
            let tenant = if number % 2 == 0 { "even" } else { "odd" };
            let spec = WorkerSpec::new(worker(number), "model").with_tenant(tenant.into());
            index.register(spec).unwrap();
        }
        Self {
            before,
            index,
            batches: Vec::new(),
        }
        .with(workers)
    }

    fn with(mut self, workers: usize) -> Self {
        self.batches = vec![0; workers];
        self
    }

    fn send(&mut self, number: usize, change: Change) {
        let seq = BatchSeq(self.batches[number]);
        self.batches[number] += 1;
        let stream = StreamId {
            worker: worker(number),
            dp_rank: DpRank(0),
        };
        let batches = vec![Batch::new(seq, vec![change].into())].into();
        let events = StreamEvents::new(stream, Generation(0), batches).with_at_ms(1);
        _ = self.index.apply(&Command::Events(events));
    }

    /// Stores the blocks `content` below `parent`, with engine hashes that depend on `salt`.
    fn store(&mut self, number: usize, parent: Option<u64>, content: &[u64], salt: u64) {
        let run = StoredChain::new(
            16,
            content.iter().map(|block| name(*block, salt)).collect(),
            content
                .iter()
                .map(|block| LocalBlockHash(mix(*block)))
                .collect(),
        )
        .with_parent(parent.map(|parent| name(parent, salt)));
        self.send(number, Change::Stored(run));
    }

    fn remove(&mut self, number: usize, block: u64, salt: u64) {
        let hashes: Column<EngineBlockHash> = vec![name(block, salt)].into();
        self.send(number, Change::removed(Tier::Device, Group(0), hashes));
    }

    fn bytes(&self) -> isize {
        live() - self.before
    }

    /// Compares the index's own memory count with the allocated memory.
    fn check(&self, of: &str) {
        let stats = self.index.stats();
        let usage = self.index.internal().usage();
        let live = self.bytes();
        let off = (stats.bytes as f64 - live as f64) / live as f64;
        println!(
            "{of}: {} entries, {live} bytes live, {} counted, {:+.1} %",
            stats.entries,
            stats.bytes,
            off * 100.0
        );
        assert!(
            off.abs() <= TOLERANCE,
            "{of}: {live} bytes live, {} counted",
            stats.bytes
        );
        assert_eq!(usage.bytes, stats.bytes);
        let tenants: usize = usage.tenants.iter().map(|tenant| tenant.bytes).sum();
        assert_eq!(tenants + usage.overhead, usage.bytes);
        assert_eq!(
            usage
                .tenants
                .iter()
                .map(|tenant| tenant.entries)
                .sum::<usize>(),
            stats.entries
        );
    }
}

fn mix(x: u64) -> u64 {
    let x = (x ^ (x >> 31)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (x ^ (x >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9) ^ (x >> 32)
}

fn name(block: u64, salt: u64) -> EngineBlockHash {
    EngineBlockHash(mix(block.wrapping_add(salt << 48)))
}

fn chain(number: u64, blocks: u64) -> Vec<u64> {
    (0..blocks)
        .map(|block| number * 10_000 + block + 1)
        .collect()
}

#[test]
fn many_short_runs() {
    let mut load = Load::new(4);
    for number in 0..40_000 {
        let content = chain(number, 1 + number % 5);
        load.store(number as usize % 4, None, &content, 0);
    }
    load.check("many short runs");
}

#[test]
fn long_chains_that_all_share() {
    let mut load = Load::new(64);
    for number in 0..8 {
        let content = chain(number, 4000);
        (0..64).for_each(|worker| load.store(worker, None, &content, 0));
    }
    load.check("long chains that all share");
}

#[test]
fn chains_of_different_lengths() {
    let mut load = Load::new(200);
    for number in 0..20 {
        let content = chain(number, 2000);
        for worker in 0..200 {
            load.store(worker, None, &content[..10 * (worker + 1)], 0);
        }
    }
    load.check("chains of different lengths");
}

#[test]
fn private_hashes_and_copies() {
    let mut load = Load::new(16);
    for number in 0..100 {
        let content = chain(number, 200);
        for worker in 0..16 {
            load.store(worker, None, &content, worker as u64);
            if number % 3 == 0 {
                load.store(worker, None, &content, worker as u64);
            }
        }
    }
    load.check("private hashes and copies");
}

#[test]
fn orphans() {
    let mut load = Load::new(2);
    for number in 0..20_000 {
        load.store(
            number as usize % 2,
            Some(u64::MAX - number),
            &chain(number, 2),
            0,
        );
    }
    load.check("orphans");
}

#[test]
fn memory_is_attributed_to_the_right_tenant() {
    let mut load = Load::new(2);
    for number in 0..30_000 {
        load.store(usize::from(number % 10 == 0), None, &chain(number, 8), 0);
    }
    let usage = load.index.internal().usage();
    let [even, odd] = &usage.tenants[..] else {
        panic!("{usage:?}")
    };
    assert_eq!((even.tenant.as_str(), odd.tenant.as_str()), ("even", "odd"));
    assert_eq!((even.entries, odd.entries), (27_000 * 8, 3000 * 8));
    let ratio = even.bytes as f64 / odd.bytes as f64;
    assert!((8.0..10.0).contains(&ratio), "{ratio}");
    assert!(usage.overhead < usage.bytes / 5, "{usage:?}");
    load.check("two tenants");
}

/// 3,200,000 entries with three kinds of engine hashes. The journal is small in comparison.
fn mixture() -> Load {
    let mut load = Load::new(8);
    for number in 0..CHAINS {
        let content = chain(number, 40);
        for worker in 0..8 {
            load.store(worker, None, &content, worker as u64 % 3);
        }
    }
    load
}

#[test]
fn removing_all_blocks_frees_their_memory() {
    let mut load = mixture();
    load.store(0, Some(9), &chain(50_000, 100), 0);
    load.store(1, None, &chain(1, 40), 1);
    load.check("before removal");
    let full = load.bytes();
    assert!(load.index.stats().entries >= 3_200_000);
    for number in 0..CHAINS {
        for block in chain(number, 40).iter().rev() {
            (0..8).for_each(|worker| load.remove(worker, *block, worker as u64 % 3));
        }
    }
    chain(50_000, 100)
        .iter()
        .for_each(|block| load.remove(0, *block, 0));
    chain(1, 40)
        .iter()
        .for_each(|block| load.remove(1, *block, 1));
    assert_eq!(
        (load.index.stats().entries, load.index.stats().runs),
        (0, 0)
    );
    load.index.internal().check_invariants().unwrap();
    let left = load.bytes();
    println!(
        "{full} bytes live, {left} left, {:.1} %",
        left as f64 / full as f64 * 100.0
    );
    assert!(
        left as f64 <= TOLERANCE * full as f64,
        "{left} of {full} bytes stay"
    );
}

#[test]
fn evicting_all_blocks_frees_their_memory() {
    let load = mixture();
    let full = load.bytes();
    while load.index.stats().entries > 0 {
        let reader = &load.index;
        let keep = reader.entry_count().saturating_sub(800_000);
        for command in reader.internal().plan_eviction(
            &reader.internal().eviction_to_entries(keep, |_| true),
            1,
            |_| true,
        ) {
            _ = load.index.apply(&command);
        }
    }
    let left = load.bytes();
    println!("{full} bytes live, {left} left when all is evicted");
    assert!(
        left as f64 <= TOLERANCE * full as f64,
        "{left} of {full} bytes stay"
    );
}

#[test]
fn removing_all_workers_frees_their_memory() {
    let load = mixture();
    let full = load.bytes();
    for number in 0..8 {
        _ = load.index.apply(&Command::Unregister {
            worker: worker(number),
        });
    }
    let left = load.bytes();
    println!("{full} bytes live, {left} left when all workers are gone");
    assert!(
        left as f64 <= TOLERANCE / 10.0 * full as f64,
        "{left} of {full} bytes stay"
    );
}

/// The largest costs of single events, in bytes.
#[derive(Debug, Default)]
struct Peaks {
    allocated: usize,
    freed: usize,
    /// Copying or rehashing both allocates and frees, whereas a new chunk is only allocated.
    moved: usize,
}

impl Peaks {
    /// Records the event since the last call of [`take_traffic`].
    fn record(&mut self) {
        let traffic = take_traffic();
        self.allocated = self.allocated.max(traffic.allocated);
        self.freed = self.freed.max(traffic.freed);
        self.moved = self.moved.max(traffic.allocated.min(traffic.freed));
    }
}

/// Stores small events until the index has `runs` runs, then removes everything in the same order.
/// Half of the runs are also held under private engine hashes, and some blocks have two copies or
/// no position. Returns the largest costs of its events.
fn grow_and_shrink(runs: u64) -> Peaks {
    let mut load = Load::new(4);
    // Exclude memory with a fixed limit: the journal, and vLLM's repeated hits, which are
    // remembered for a while.
    load.index = KvIndex::new(IndexLimits::default().with_journal_removals(0));
    for number in 0..4 {
        let spec = WorkerSpec::new(worker(number), "model").with_engine(EngineKind::Sglang);
        load.index.register(spec).unwrap();
    }
    let salt = |number: u64| number % 4;
    let mut peaks = Peaks::default();
    for number in 0..runs {
        let content = chain(number, 1 + number % 3);
        take_traffic();
        load.store(0, None, &content, 0);
        peaks.record();
        if number % 2 == 0 {
            load.store(2, None, &content, salt(number));
            peaks.record();
        }
        if number % 8 == 0 {
            load.store(2, None, &content, salt(number));
            peaks.record();
            load.store(1, Some(u64::MAX - number), &[u64::MAX / 2 - number], 0);
            peaks.record();
        }
    }
    assert_eq!(load.index.stats().runs as u64, runs);
    for number in 0..runs {
        for block in chain(number, 1 + number % 3).into_iter().rev() {
            take_traffic();
            load.remove(0, block, 0);
            peaks.record();
            for _ in 0..if number % 8 == 0 { 2 } else { 1 - number % 2 } {
                load.remove(2, block, salt(number));
                peaks.record();
            }
        }
    }
    assert_eq!(load.index.stats().runs, 0);
    load.index.internal().check_invariants().unwrap();
    peaks
}

/// Rehashing a full table or copying a large vector at once would move many megabytes here.
#[test]
fn bytes_moved_by_a_single_event_are_bounded() {
    let peaks = grow_and_shrink(400_000);
    println!("events of three blocks: {peaks:?}");
    assert!(peaks.moved < 512 << 10, "{peaks:?}");
    assert!(peaks.allocated < 1 << 20, "{peaks:?}");
    assert!(peaks.freed < 1 << 20, "{peaks:?}");
}
