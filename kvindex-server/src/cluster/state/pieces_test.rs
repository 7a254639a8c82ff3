//! Tests of snapshots whose pieces divide a worker, and of pieces that cannot be imported.

#![allow(clippy::unwrap_used)]

use kvindex_core::command::GapPolicy;
use kvindex_core::internal::visits;
use kvindex_core::limits::MAX_HASHINGS_PER_WORKER;
use kvindex_core::{BatchSeq, BlockStored, Command, DpRank, EngineBlockHash, EventBatch, KvEvent};
use kvindex_engines::workers::RawWorker;
use xxhash_rust::xxh3::xxh3_64;

use kvindex_core::WorkerId;
use kvindex_core::internal::replication::{ShardCommand, Versions};

use super::*;
use crate::config::Config;
use crate::node::{IfDifferent, Metrics, PushedBatch, PushedContent, WorkerChange, WorkerOrigin};
use kvindex_state::HostCommand;

const SHARD: ShardId = ShardId(0);

fn replica() -> NodeStateMachine {
    let node = Arc::new(Node::new(&Config::defaults(), Metrics::new()));
    NodeStateMachine::new(node, 1, SnapshotContent::Full)
}

fn stream(worker: &str, dp_rank: u32) -> StreamId {
    StreamId {
        worker: WorkerId::new(worker).unwrap(),
        dp_rank: DpRank(dp_rank),
    }
}

fn host(change: WorkerChange) -> ShardCommand {
    ShardCommand::Host(HostCommand::Worker(change).to_bytes())
}

fn register(worker: &str, model: &str, role: &str) -> ShardCommand {
    let raw = RawWorker {
        worker_id: worker.into(),
        model: model.into(),
        role: Some(role.into()),
        ..RawWorker::default()
    };
    host(WorkerChange::Register {
        definition: Box::new(raw.check(GapPolicy::Purge).unwrap()),
        origin: WorkerOrigin::Registered,
        if_different: IfDifferent::Replace,
    })
}

/// Returns an event that stores a prompt of this many blocks. `first` is its first engine hash, and
/// its only token.
fn stored(first: u32, blocks: u32, block_size: u32) -> KvEvent {
    let hashes = (first..first + blocks).map(|hash| EngineBlockHash(hash.into()));
    let tokens = vec![first; (blocks * block_size) as usize];
    KvEvent::BlockStored(BlockStored::new(hashes.collect(), tokens, block_size))
}

/// A piece, after the entries that were applied since the previous one.
struct BuiltFrame {
    entries: std::ops::Range<usize>,
    piece: Piece,
}

/// A replica that applies a log and builds one snapshot.
struct Source {
    machine: NodeStateMachine,
    log: Vec<ShardCommand>,
    frames: Vec<BuiltFrame>,
}

impl Source {
    fn new() -> Self {
        Self {
            machine: replica(),
            log: Vec::new(),
            frames: Vec::new(),
        }
    }

    fn entry(&self, at: usize) -> (LogPosition, Entry) {
        let position = LogPosition {
            term: 1,
            index: at as u64 + 1,
        };
        let entry = Entry {
            version: Versions::OWN.oldest,
            commands: vec![self.log[at].clone()],
        };
        (position, entry)
    }

    fn apply(&mut self, command: ShardCommand) {
        self.log.push(command);
        let (position, entry) = self.entry(self.log.len() - 1);
        self.machine.apply(SHARD, position, entry).unwrap();
    }

    /// Applies the next batch of a stream, if its worker is registered. Every second one is a
    /// pushed batch.
    fn send(&mut self, stream: StreamId, events: Vec<KvEvent>) {
        let stamp = self.machine.node.stream_stamp(&stream).unwrap_or_default();
        let batch = PushedBatch {
            stream,
            generation: stamp.generation,
            seq: BatchSeq(stamp.applied.map_or(0, |seq| seq.0 + 1)),
            content: PushedContent::Events(EventBatch::new(events)),
        };
        let Ok(events) = batch.hash(&self.machine.node) else {
            return;
        };
        if self.log.len().is_multiple_of(2) {
            self.apply(ShardCommand::Index(Command::Events(events)));
        } else {
            let events = Box::new(events);
            self.apply(host(WorkerChange::Publish { events }));
        }
    }

    /// Exports the next piece. Returns false if it was the last one.
    fn export(&mut self, max_entries: usize) -> bool {
        let previous = self.frames.last();
        let after = previous.and_then(|frame| frame.piece.last.as_ref());
        let piece = self.machine.export(SHARD, after, max_entries);
        let first_entry = previous.map_or(self.log.len(), |frame| frame.entries.end);
        let has_more = piece.last.is_some();
        self.frames.push(BuiltFrame {
            entries: first_entry..self.log.len(),
            piece,
        });
        has_more
    }

    /// Checks that the snapshot restores this replica on one that has applied `own` entries.
    fn assert_restores(&self, own: usize) {
        let target = replica();
        for at in 0..own {
            let (position, entry) = self.entry(at);
            target.apply(SHARD, position, entry).unwrap();
        }
        let mut range = StreamRange::default();
        for frame in &self.frames {
            range = StreamRange {
                after: range.last,
                last: frame.piece.last.clone(),
            };
            for at in frame.entries.clone().filter(|at| *at >= own) {
                let (position, entry) = self.entry(at);
                let last = range.after.as_ref().unwrap();
                target.replay(SHARD, position, entry, last).unwrap();
            }
            if frame.entries.end > own {
                target.import(SHARD, &range, &frame.piece.bytes).unwrap();
            }
        }
        let source = &self.machine.node;
        target.node.index().internal().check_invariants().unwrap();
        assert_eq!(
            target.node.registered_workers(),
            source.registered_workers()
        );
        assert_eq!(target.node.digest(), source.digest(), "after {own} entries");
    }
}

#[test]
fn worker_with_many_ranks_is_cut_into_pieces() {
    let mut source = Source::new();
    source.apply(register("a", "m", "decode"));
    for dp_rank in 0..64 {
        source.send(stream("a", dp_rank), vec![stored(1, 100, 1)]);
    }
    while source.export(250) {}
    assert_eq!(source.frames.len(), 32);
    source.assert_restores(0);
}

/// Applies a random command. `random` is a new random number.
fn apply_random(source: &mut Source, random: u64) {
    let [kind, worker, dp_rank, first, ..] = random.to_le_bytes();
    let name = ["a", "b"][usize::from(worker % 2)];
    let stream = stream(name, u32::from(dp_rank % 5));
    let worker = stream.worker.clone();
    match kind % 32 {
        0 => source.apply(host(WorkerChange::Unregister { worker })),
        1 => source.apply(register(name, "other", "decode")),
        2 | 3 => source.apply(register(name, "m", "decode")),
        4 | 5 => source.apply(register(name, "m", "prefill")),
        6 => source.apply(host(WorkerChange::Clear { worker, at_ms: 1 })),
        7 => source.apply(host(WorkerChange::Drain {
            worker,
            drained: true,
        })),
        _ => source.send(stream, vec![stored(u32::from(first % 8) * 10 + 1, 3, 1)]),
    }
}

#[test]
fn commands_between_the_pieces_of_a_worker_are_restored_on_any_older_replica() {
    let mut divided = 0;
    for seed in kvindex_testkit::seeds(16, 2000) {
        let mut random = seed;
        let mut apply_some = |source: &mut Source, count: usize| {
            for _ in 0..count {
                random = xxh3_64(&random.to_le_bytes());
                apply_random(source, random);
            }
        };
        let mut source = Source::new();
        source.apply(register("a", "m", "decode"));
        source.apply(register("b", "m", "decode"));
        apply_some(&mut source, 30);
        while source.export(1) {
            apply_some(&mut source, 5);
        }
        divided += usize::from(source.frames.len() > 2);
        println!("seed {seed}");
        for own in (0..source.log.len()).step_by(11) {
            source.assert_restores(own);
        }
    }
    assert!(divided > 8, "{divided}");
}

/// Returns a source whose worker has two ranks. The second one uses all block sizes that the worker
/// may have.
fn source_at_the_limit() -> Source {
    let mut source = Source::new();
    source.apply(register("a", "m", "decode"));
    source.send(stream("a", 0), Vec::new());
    let sizes = 1..=MAX_HASHINGS_PER_WORKER as u32;
    source.send(
        stream("a", 1),
        sizes.map(|size| stored(size, 1, size)).collect(),
    );
    source
}

/// Stores a block of a new size in the first rank. Returns true if the index has accepted it.
fn store_another_size(source: &mut Source) -> bool {
    let before = source.machine.node.entry_count();
    source.send(stream("a", 0), vec![stored(1, 1, 100)]);
    source.machine.node.entry_count() > before
}

#[test]
fn block_that_a_later_rank_has_kept_out_is_not_restored() {
    let mut source = source_at_the_limit();
    assert!(source.export(1));
    assert!(!store_another_size(&mut source));
    while source.export(1) {}
    (0..source.log.len()).for_each(|own| source.assert_restores(own));
}

#[test]
fn outdated_later_rank_keeps_no_block_out() {
    let mut source = source_at_the_limit();
    assert!(source.export(1));
    source.send(stream("a", 1), vec![KvEvent::AllBlocksCleared]);
    assert!(store_another_size(&mut source));
    while source.export(1) {}
    (0..source.log.len()).for_each(|own| source.assert_restores(own));
}

/// Returns the only piece of a snapshot in which worker `a` holds three blocks.
fn only_piece() -> Vec<u8> {
    let mut source = Source::new();
    source.apply(register("a", "m", "decode"));
    source.send(stream("a", 0), vec![stored(1, 3, 1)]);
    source
        .machine
        .export(SHARD, None, usize::MAX)
        .bytes
        .to_vec()
}

#[test]
fn panic_in_an_import_is_an_error() {
    let piece = only_piece();
    let target = replica();
    visits::inject_panics(1, 0);
    let imported = target.import(SHARD, &StreamRange::default(), &piece.into());
    assert_eq!(
        imported.unwrap_err().to_string(),
        "snapshot is invalid: the import panicked"
    );
}

#[test]
fn undecodable_piece_is_refused_whatever_its_checksum() {
    /// Size of the envelope's header, and a byte that msgpack never uses.
    const BODY_OFFSET: usize = 24;
    const RESERVED_BYTE: u8 = 0xc1;
    let mut piece = only_piece();
    let export_start = piece.iter().position(|byte| *byte == b'\n').unwrap() + 1;
    piece[export_start + BODY_OFFSET] = RESERVED_BYTE;
    let damaged = replica().import(SHARD, &StreamRange::default(), &piece.clone().into());
    assert_eq!(
        damaged.unwrap_err().to_string(),
        "snapshot is damaged: wrong checksum"
    );

    let end = piece.len() - size_of::<u64>();
    let checksum = xxh3_64(&piece[export_start..end]);
    piece[end..].copy_from_slice(&checksum.to_le_bytes());
    let invalid = replica().import(SHARD, &StreamRange::default(), &piece.into());
    let error = invalid.unwrap_err().to_string();
    assert!(error.starts_with("snapshot is invalid: "), "{error}");
}

/// The log accepts any definition that it can decode, whatever the checks and settings of this
/// node.
#[test]
fn definition_that_fails_every_check_reads_back() {
    let raw = RawWorker {
        worker_id: "a".into(),
        model: "m".into(),
        ..RawWorker::default()
    };
    let mut definition = raw.check(GapPolicy::Purge).unwrap();
    let text = "\n\0\"\\\u{2028}\u{10ffff}".repeat(1000);
    definition.spec.tenant = String::new();
    definition.spec.model = text.clone();
    definition.spec.labels.insert(text.clone(), text.clone());
    definition.spec.offload_chunk = Some(u32::MAX);
    definition.base_names = vec![text];
    let mut source = Source::new();
    source.apply(host(WorkerChange::Register {
        definition: Box::new(definition),
        origin: WorkerOrigin::Registered,
        if_different: IfDifferent::Replace,
    }));
    source.send(stream("a", u32::MAX), vec![stored(1, 3, 1)]);
    while source.export(1) {}
    source.assert_restores(0);
}
