//! Random events of a broken or hostile engine, next to many runs of other workers. Used by the
//! test that bounds the cost of a step and by the benchmark that measures it. `below` returns a
//! random number below its argument.

use std::sync::Arc;

use kvindex_core::command::{Batch, Change, EvictedBlocks, GapPolicy, StoredChain, StreamEvents};
use kvindex_core::engine::{GroupKind, GroupSpec};
use kvindex_core::hash::LocalBlockHash;
use kvindex_core::ids::{Generation, Group, Registration};
use kvindex_core::worker::CopyPolicy;
use kvindex_core::{
    BatchSeq, Command, DpRank, EngineBlockHash, KvIndex, StreamId, Tier, WorkerId, WorkerSpec,
};

use crate::rig::Feed;

/// Worker that sends the hostile events.
pub(crate) const HOSTILE: &str = "hostile";

pub(crate) fn spec(worker: &str) -> WorkerSpec {
    WorkerSpec::new(WorkerId::new(worker).unwrap(), "m")
}

pub(crate) fn stream(worker: &str) -> StreamId {
    StreamId {
        worker: WorkerId::new(worker).unwrap(),
        dp_rank: DpRank(0),
    }
}

fn pick<T: Clone>(below: &mut dyn FnMut(usize) -> usize, from: &[T]) -> T {
    from[below(from.len())].clone()
}

fn hash(name: u64) -> EngineBlockHash {
    EngineBlockHash(name.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
}

/// Returns the blocks `from..to` of the chain identified by `seed`.
fn run(seed: u64, from: usize, to: usize) -> StoredChain {
    let name = |i: usize| hash(seed << 24 | i as u64);
    StoredChain::new(
        2,
        (from..to).map(name).collect(),
        (from..to)
            .map(|i| LocalBlockHash(seed << 24 | i as u64))
            .collect(),
    )
    .with_parent(from.checked_sub(1).map(name))
}

fn events(index: &KvIndex, worker: &str, changes: Vec<Change>) -> Command {
    let stamp = index.stream(&stream(worker)).unwrap_or_default();
    let seq = BatchSeq(stamp.applied.map_or(0, |seq| seq.0 + 1));
    Command::Events(
        StreamEvents::new(
            stream(worker),
            stamp.generation,
            vec![Batch::new(seq, changes.into())].into(),
        )
        .with_at_ms(5),
    )
}

/// Returns an index in which two workers hold many short runs.
pub(crate) fn crowded(runs: u64) -> KvIndex {
    let index = KvIndex::default();
    for worker in ["a", "b", HOSTILE] {
        index.feed(&Command::register(spec(worker)));
    }
    for worker in ["a", "b"] {
        let runs = (0..runs).map(|seed| Change::Stored(run(seed, 0, 2)));
        let command = events(&index, worker, runs.collect());
        index.feed(&command);
    }
    index
}

/// Returns the next hostile event.
pub(crate) fn next(index: &KvIndex, below: &mut dyn FnMut(usize) -> usize) -> Command {
    let id = stream(HOSTILE);
    let registration = Registration::default();
    let generation = index.stream(&id).unwrap_or_default().generation;
    // Some chains equal those of the other workers, with the same engine hashes.
    let seed = below(8) as u64 + if below(100) < 70 { 1 << 30 } else { 0 };
    match below(24) {
        0 => Command::NewGeneration {
            stream: id,
            generation: Generation(generation.0 + 1),
            at_ms: 6,
            registration,
        },
        1 => {
            let first = BatchSeq(
                index
                    .stream(&id)
                    .and_then(|it| it.applied)
                    .map_or(0, |it| it.0 + 1),
            );
            let policy = GapPolicy::Purge;
            Command::Gap {
                stream: id,
                generation,
                first,
                last: first,
                policy,
                at_ms: 6,
                registration,
            }
        }
        2 => Command::Unregister { worker: id.worker },
        3..=6 => {
            let groups = (0..below(4) as u16).map(|group| {
                GroupSpec::new(
                    Group(group),
                    GroupKind::SlidingWindow,
                    [1, 2, 4, 0][usize::from(group)],
                )
                .with_sliding_window(Some(5))
            });
            let copies = pick(below, &[CopyPolicy::Count, CopyPolicy::Set]);
            let model = pick(below, &["m", "m", "n"]);
            let groups = groups.collect();
            Command::register(
                spec(HOSTILE)
                    .with_groups(groups)
                    .with_copies(copies)
                    .with_model(model.into()),
            )
        }
        7 => Command::Evict(
            EvictedBlocks::new(
                id,
                generation,
                Tier::Device,
                Group(0),
                run(seed, 0, 20_000)
                    .engine_hashes
                    .into_iter()
                    .rev()
                    .collect(),
            )
            .with_at_ms(6)
            .with_registration(registration),
        ),
        _ => events(
            index,
            HOSTILE,
            (0..1 + below(3))
                .flat_map(|_| changes(seed, below))
                .collect(),
        ),
    }
}

fn changes(seed: u64, below: &mut dyn FnMut(usize) -> usize) -> Vec<Change> {
    let long = pick(below, &[3, 500, 5000, 20_000]);
    let mut whole = run(seed, 0, long);
    whole.tier = pick(below, &[Tier::Device, Tier::Device, Tier::Host]);
    whole.lora = (below(100) < 20).then(|| Arc::from("adapter"));
    match below(9) {
        // Many owners with one block each, then a clear.
        0 => {
            let groups = (0..300).map(|group| {
                let run = run(seed + u64::from(group), 0, 1).with_group(Group(group));
                Change::Stored(run)
            });
            let cleared = (below(100) < 50).then_some(Change::cleared(None));
            groups.chain(cleared).collect()
        }
        // Each block waits for the previous one, and the first one is sent last.
        1 => {
            let ends = run(seed, 1, long.min(5000));
            let mut late = vec![Change::Stored(ends.with_parent(Some(hash(seed << 24))))];
            if below(100) < 70 {
                late.push(Change::Stored(run(seed, 0, 1)));
            }
            late
        }
        // All blocks wait for the same parent.
        2 => {
            let wait = (1..long.min(5000)).map(|i| {
                let one = run(seed, i, i + 1);
                Change::Stored(one.with_parent(Some(hash(seed << 24))))
            });
            wait.chain([Change::Stored(run(seed, 0, 1))]).collect()
        }
        3 => vec![Change::removed(whole.tier, Group(0), whole.engine_hashes)],
        4 => vec![Change::cleared(Some(Tier::Device))],
        // Engine hashes without tokens, or with a wrong number of tokens.
        5 => {
            whole.local_hashes.truncate(below(3) * 300);
            vec![Change::Stored(whole)]
        }
        // Other block sizes, for which all chains of the stream are split again.
        6 => {
            whole.group = Group(1);
            whole.kind = Some(pick(
                below,
                &[GroupKind::Full, GroupKind::SlidingWindow, GroupKind::Mamba],
            ));
            (whole.block_size, whole.hashes_per_block) = pick(below, &[(1, 1), (2, 2), (3, 1)]);
            vec![Change::Stored(whole)]
        }
        _ => vec![Change::Stored(whole)],
    }
}
