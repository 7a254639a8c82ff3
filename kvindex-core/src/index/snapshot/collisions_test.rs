//! Random histories under a narrow hash. One replica applies all commands. Another one is restored
//! from snapshots again and again, so its runs are divided differently. Both must stay equal.

use crate::command::{Batch, Change, StoredChain, StreamEvents};
use crate::hash::{HashScheme, LocalBlockHash, SEQUENCE_HASH_MASK};
use crate::ids::{Generation, Group, Registration};
use crate::index::checksum;
use crate::sharded::ExportedPiece;
use crate::{
    BatchSeq, BlockStored, Command, DpRank, EngineBlockHash, EventBatch, IndexLimits, KvEvent,
    KvIndex, Prompt, Query, SequenceHash, StreamId, Tier, WorkerId, WorkerSpec,
};

const WORKERS: [&str; 3] = ["a", "b", "c"];
/// A worker that only the restored replica has. Its blocks divide the runs before an import.
const FOREIGN: &str = "foreign";
const MODEL: &str = "m";
const BLOCK_SIZE: u32 = 2;
const ROUNDS: usize = 12;
const COMMANDS_PER_ROUND: usize = 30;

/// A source of random numbers.
struct Dice(u64);

impl Dice {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        (checksum::hash_pair(self.0, 7) % limit as u64) as usize
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    /// Returns the local hashes of a prompt. Prompts often share their first blocks.
    fn prompt(&mut self) -> Vec<LocalBlockHash> {
        let len = 1 + self.below(14);
        (0..len)
            .map(|_| LocalBlockHash(self.below(3) as u64))
            .collect()
    }
}

fn worker_id(name: &str) -> WorkerId {
    WorkerId::new(name).unwrap()
}

fn stream(worker: &str, dp_rank: u32) -> StreamId {
    StreamId {
        worker: worker_id(worker),
        dp_rank: DpRank(dp_rank),
    }
}

fn index_with(workers: &[&str]) -> KvIndex {
    let index = KvIndex::default();
    for worker in workers {
        index
            .register(WorkerSpec::new(worker_id(worker), MODEL))
            .unwrap();
    }
    index
}

fn sequence_hashes(prompt: &[LocalBlockHash]) -> Vec<SequenceHash> {
    let mut parent = None;
    let next = |local: &LocalBlockHash| *parent.insert(SequenceHash::chain(parent, *local));
    prompt.iter().map(next).collect()
}

/// Returns the engine hashes of a prompt. Those of `a` never collide. Those of `b` collide whenever
/// sequence hashes do, and those of `c` at random too.
fn engine_hashes(dice: &mut Dice, worker: &str, prompt: &[LocalBlockHash]) -> Vec<EngineBlockHash> {
    let narrow = sequence_hashes(prompt);
    let mut wide = 1;
    let mut hashes = Vec::new();
    for (at, local) in prompt.iter().enumerate() {
        wide = checksum::hash_pair(wide, local.0);
        let hash = match worker {
            "c" if dice.one_in(5) => narrow[dice.below(narrow.len())].0,
            "b" | "c" => narrow[at].0,
            _ => wide,
        };
        hashes.push(EngineBlockHash(hash));
    }
    hashes
}

fn random_change(dice: &mut Dice, worker: &str) -> Change {
    let prompt = dice.prompt();
    let hashes = engine_hashes(dice, worker, &prompt);
    let tier = if dice.one_in(4) {
        Tier::Host
    } else {
        Tier::Device
    };
    let from = if dice.one_in(2) {
        0
    } else {
        dice.below(prompt.len())
    };
    let mut stored = StoredChain {
        lora: dice.one_in(10).then(|| "adapter".into()),
        block_size: BLOCK_SIZE,
        hashes_per_block: 1,
        scheme: HashScheme::default(),
        tier,
        group: Group(0),
        kind: None,
        sliding_window: None,
        parent: from.checked_sub(1).map(|parent| hashes[parent]),
        engine_hashes: hashes[from..].iter().copied().collect(),
        local_hashes: prompt[from..].iter().copied().collect(),
        is_recovered: false,
    };
    match dice.below(60) {
        0 => {
            return Change::Cleared {
                tier: Some(stored.tier),
            };
        }
        1..=20 => {
            return Change::Removed {
                tier: stored.tier,
                group: Group(0),
                hashes: stored.engine_hashes,
            };
        }
        // Blocks without tokens.
        21..=23 => stored.local_hashes.clear(),
        // A group of a hybrid model, with large blocks or with only some blocks.
        24..=27 => {
            stored.group = Group(1);
            stored.hashes_per_block = 1 + dice.below(2) as u32;
            stored.engine_hashes = hashes[from..].iter().copied().skip(1).step_by(2).collect();
        }
        _ => {}
    }
    Change::Stored(stored)
}

/// Returns the next batch of one of a worker's streams.
fn random_events(dice: &mut Dice, index: &KvIndex, worker: &str) -> Command {
    let stream = stream(worker, dice.below(2) as u32);
    let applied = index.stream(&stream).and_then(|stamp| stamp.applied);
    let batch = Batch {
        seq: BatchSeq(applied.map_or(0, |seq| seq.0 + 1)),
        changes: (0..3).map(|_| random_change(dice, worker)).collect(),
    };
    Command::Events(StreamEvents {
        stream,
        generation: Generation(0),
        at_ms: 1,
        batches: [batch].into(),
        payload_digest: None,
        registration: Registration::default(),
    })
}

/// Imports all streams of `source`, in pieces of a random size and in a random order.
fn copy_in_pieces(dice: &mut Dice, source: &KvIndex, target: &KvIndex) {
    let max_entries = dice.below(400);
    let first = source.internal().export_piece(0, None, max_entries);
    let next = |piece: &ExportedPiece| {
        let after = piece.range.last.as_ref()?;
        Some(source.internal().export_piece(0, Some(after), max_entries))
    };
    let mut pieces: Vec<ExportedPiece> = std::iter::successors(Some(first), next).collect();
    for piece in &pieces {
        target.internal().prepare_import(&piece.bytes).unwrap();
    }
    while !pieces.is_empty() {
        let piece = pieces.swap_remove(dice.below(pieces.len()));
        assert_eq!(
            target
                .internal()
                .import_piece(0, &piece.range, &piece.bytes),
            Ok(())
        );
    }
    target.internal().writer(0).end_imports();
}

fn digest(index: &KvIndex) -> u64 {
    index
        .internal()
        .filtered_digest(|worker| worker.as_str() != FOREIGN)
}

fn apply_to_both(original: &KvIndex, restored: &KvIndex, command: &Command) {
    assert_eq!(
        original.apply(command),
        restored.apply(command),
        "{command:?}"
    );
    assert_eq!(digest(original), digest(restored), "{command:?}");
}

/// Checks that queries return, and that they report no more blocks than the prompt has.
fn query(dice: &mut Dice, index: &KvIndex) {
    let hashes = sequence_hashes(&dice.prompt());
    let query =
        Query::new(MODEL, Prompt::SequenceHashes(&hashes)).with_block_size(Some(BLOCK_SIZE));
    for found in index.find(&query).unwrap().workers {
        assert!(found.matched_tokens <= hashes.len() * BLOCK_SIZE as usize);
    }
    index.explain(&query).unwrap();
}

/// Runs one history. Returns the number of snapshots that contained a sequence hash twice.
fn run_history(dice: &mut Dice) -> usize {
    let original = index_with(&WORKERS);
    let mut restored = index_with(&WORKERS);
    let mut with_duplicates = 0;
    for _ in 0..ROUNDS {
        for _ in 0..COMMANDS_PER_ROUND {
            let worker = WORKERS[dice.below(WORKERS.len())];
            apply_to_both(
                &original,
                &restored,
                &random_events(dice, &original, worker),
            );
            query(dice, &restored);
        }
        let budget = original
            .internal()
            .eviction_to_entries(original.entry_count() * 9 / 10, |_| true);
        for command in original.internal().plan_eviction(&budget, 1, |_| true) {
            apply_to_both(&original, &restored, &command);
        }
        original.internal().check_structure().unwrap();
        restored.internal().check_structure().unwrap();
        with_duplicates += usize::from(original.internal().check_invariants().is_err());
        let whole = KvIndex::restore(&restored.snapshot(), IndexLimits::default()).unwrap();
        assert_eq!(whole.internal().digest(), restored.internal().digest());

        if dice.one_in(2) {
            restored = index_with(&[FOREIGN]);
            for _ in 0..dice.below(20) {
                _ = restored.apply(&random_events(dice, &restored, FOREIGN));
            }
        }
        copy_in_pieces(dice, &original, &restored);
        restored.internal().check_structure().unwrap();
        for worker in WORKERS.map(worker_id) {
            assert_eq!(
                original.internal().worker_blocks(&worker),
                restored.internal().worker_blocks(&worker)
            );
        }
        assert_eq!(digest(&original), digest(&restored));
    }
    with_duplicates
}

#[test]
fn restored_replica_stays_equal_under_collisions() {
    for bits in [8, 4] {
        SEQUENCE_HASH_MASK.set((1 << bits) - 1);
        let mut snapshots = 0;
        let mut with_duplicates = 0;
        for seed in kvindex_testkit::seeds(12, 2000) {
            println!("{bits} bits, seed {seed}");
            snapshots += ROUNDS;
            with_duplicates += run_history(&mut Dice(seed));
        }
        assert!(
            with_duplicates > snapshots / 4,
            "only {with_duplicates} of {snapshots} snapshots had a collision"
        );
    }
    SEQUENCE_HASH_MASK.set(u64::MAX);
}

/// As a first block, these tokens have the real sequence hash of the second block of the prompt
/// `1..=32`.
const COLLIDING_BLOCK: [u32; 16] = [
    14965, 1098, 10073, 27787, 10422, 11859, 5905, 1592, 7501, 12762, 24243, 3542, 8718, 13432,
    15356, 15084,
];

#[test]
fn both_prompts_of_a_real_collision_match_after_an_import() {
    let long: Vec<u32> = (1..=32).collect();
    let prompts = [("a", &long[..]), ("b", &COLLIDING_BLOCK[..])];
    let source = index_with(&["a", "b"]);
    for (worker, tokens) in prompts {
        let hashes = (1..=tokens.len() as u64 / 16)
            .map(EngineBlockHash)
            .collect();
        let stored = BlockStored::new(hashes, tokens.to_vec(), 16);
        let batch = EventBatch::new(vec![KvEvent::BlockStored(stored)]);
        source
            .apply_batch(&stream(worker, 0), BatchSeq(0), &batch)
            .unwrap();
    }
    let duplicate = source.internal().check_invariants().unwrap_err();
    assert!(duplicate.0.starts_with("duplicate block"), "{duplicate}");

    // The workers of each export.
    for order in ["a b", "a,b", "b,a"] {
        let target = KvIndex::default();
        for workers in order.split(',') {
            let workers: Vec<WorkerId> = workers.split(' ').map(worker_id).collect();
            target.import(&source.export(&workers)).unwrap();
        }
        assert_eq!(target.internal().digest(), source.internal().digest());
        for (worker, tokens) in prompts {
            let found = target.find(&Query::tokens(MODEL, tokens)).unwrap().workers;
            let own = found
                .iter()
                .find(|found| found.worker.id.as_str() == worker);
            assert_eq!(own.unwrap().matched_tokens, tokens.len(), "{order}");
        }
    }
}
