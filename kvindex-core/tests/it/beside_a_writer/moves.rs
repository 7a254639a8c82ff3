//! The writer's commands, generated from a seed: several workers on a few chains. Each command
//! comes with its single-block steps.

use std::collections::BTreeSet;

use kvindex_core::command::{Batch, StreamEvents};
use kvindex_core::engine::EngineProfile;
use kvindex_core::hash::BlockHasher;
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::{
    BatchSeq, BlockRemoved, Command, EngineBlockHash, EventBatch, KvEvent, SequenceHash,
    StreamHasher,
};

use crate::history::Dice;
use crate::rig::{engine_hash, spec, stored, stream, tokens};

/// The first two share engine hashes, the others do not. The last one holds every chain of the
/// first family from the start, so that these chains are split into many runs.
pub(super) const WORKERS: [&str; 5] = ["a", "b", "c", "d", "anchor"];
const SALTS: [&str; 5] = ["fleet", "fleet", "c", "d", "fleet"];
const ANCHOR: usize = WORKERS.len() - 1;
/// Chains per family. Each one branches off the previous one a little further down.
pub(super) const CHAINS: usize = 6;

/// A block, identified by the path that ends with it.
pub(super) type Block = Vec<u8>;

/// The smallest change of one worker that a reader can observe.
#[derive(Debug, Clone)]
pub(super) enum WriterStep {
    Stored(Block),
    Removed(Block),
    /// All blocks are removed, in any order.
    Cleared,
}

/// A command with its steps.
#[derive(Debug, Clone)]
pub(super) struct Move {
    pub(super) worker: usize,
    pub(super) command: Command,
    pub(super) steps: Vec<WriterStep>,
}

/// Everything generated from a seed.
#[derive(Debug)]
pub(super) struct RoundPlan {
    /// Blocks that the workers hold at the start.
    pub(super) before: Vec<Move>,
    pub(super) moves: Vec<Move>,
    /// Paths to query.
    pub(super) paths: Vec<Vec<u8>>,
}

/// State of one worker's engine after the commands so far.
#[derive(Debug, Default)]
struct Engine {
    held: BTreeSet<Block>,
    generation: u64,
    next: u64,
}

struct MoveGenerator {
    dice: Dice,
    chains: Vec<Vec<u8>>,
    engines: Vec<Engine>,
}

/// Returns the plan of a seed, with this many commands.
pub(super) fn plan(seed: u64, commands: usize) -> RoundPlan {
    let mut dice = Dice::new(seed);
    let chains: Vec<Vec<u8>> = [b'a', b'A']
        .iter()
        .flat_map(|first| family(&mut dice, *first))
        .collect();
    let engines = WORKERS.map(|_| Engine::default()).into();
    let mut generator = MoveGenerator {
        dice,
        chains,
        engines,
    };
    let mut before = Vec::new();
    for number in 0..CHAINS {
        let chain = generator.chains[number].clone();
        before.push(generator.finish(ANCHOR, |it, batches| it.store(ANCHOR, &chain, batches)));
    }
    for worker in 0..ANCHOR {
        before.push(generator.finish(worker, |it, batches| it.store_some(worker, batches)));
    }
    let moves = (0..commands).map(|_| {
        let worker = generator.dice.below(ANCHOR);
        generator.next(worker)
    });
    let moves = moves.collect();
    let mut paths = generator.chains.clone();
    // Paths that continue with blocks which were never stored.
    paths.extend(
        generator
            .chains
            .iter()
            .step_by(3)
            .map(|chain| [&chain[..chain.len() / 2], b"??"].concat()),
    );
    RoundPlan {
        before,
        moves,
        paths,
    }
}

/// Returns chains with a common start. From where it branches off, each chain has its own letter.
fn family(dice: &mut Dice, first: u8) -> Vec<Vec<u8>> {
    let mut chains: Vec<Vec<u8>> = Vec::new();
    let mut left_at = 0;
    for letter in (first..).take(CHAINS) {
        let mut chain = match chains.last() {
            Some(last) => {
                left_at += 1 + dice.below(last.len() - left_at - 1);
                last[..left_at].to_vec()
            }
            None => Vec::new(),
        };
        chain.extend(std::iter::repeat_n(letter, 4 + dice.below(9)));
        chains.push(chain);
    }
    chains
}

/// Returns the sequence hashes of a path.
pub(super) fn chain(path: &[u8]) -> Vec<SequenceHash> {
    let mut hasher = BlockHasher::new();
    let mut before = None;
    let chained = path.iter().map(|letter| {
        let hash = SequenceHash::chain(before, hasher.local(&tokens(&[*letter]), &[]));
        before = Some(hash);
        hash
    });
    chained.collect()
}

/// Returns the commands that register the workers.
pub(super) fn registrations() -> impl Iterator<Item = Command> {
    WORKERS.iter().map(|worker| Command::register(spec(worker)))
}

/// Events of a command's batches, and their steps.
#[derive(Default)]
struct Batches {
    events: Vec<Vec<KvEvent>>,
    steps: Vec<WriterStep>,
}

impl MoveGenerator {
    fn next(&mut self, worker: usize) -> Move {
        match self.dice.below(100) {
            0..=2 => self.restart(worker),
            3..=5 => {
                self.engine(worker).generation += 1;
                self.engine(worker).next = 0;
                self.finish(worker, |it, batches| {
                    it.forget(worker, batches);
                    it.store_some(worker, batches);
                })
            }
            6..=13 => self.finish(worker, |it, batches| {
                batches.events.push(vec![KvEvent::AllBlocksCleared]);
                it.forget(worker, batches);
                if it.dice.chance(60) {
                    it.store_some(worker, batches);
                }
            }),
            14..=44 => self.finish(worker, |it, batches| it.remove_some(worker, batches)),
            45..=59 => self.finish(worker, |it, batches| {
                it.remove_some(worker, batches);
                it.store_some(worker, batches);
                it.remove_some(worker, batches);
            }),
            _ => self.finish(worker, |it, batches| it.store_some(worker, batches)),
        }
    }

    fn engine(&mut self, worker: usize) -> &mut Engine {
        &mut self.engines[worker]
    }

    fn restart(&mut self, worker: usize) -> Move {
        let mut batches = Batches::default();
        self.forget(worker, &mut batches);
        let engine = self.engine(worker);
        engine.generation += 1;
        engine.next = 0;
        let generation = Generation(engine.generation);
        let command = Command::NewGeneration {
            stream: stream(WORKERS[worker]),
            generation,
            at_ms: 5,
            registration: Registration::default(),
        };
        Move {
            worker,
            command,
            steps: batches.steps,
        }
    }

    /// Returns one command with all batches created by `fill`.
    fn finish(&mut self, worker: usize, fill: impl FnOnce(&mut Self, &mut Batches)) -> Move {
        let mut batches = Batches::default();
        fill(self, &mut batches);
        let engine = self.engine(worker);
        let mut hash = |events| {
            engine.next += 1;
            let changes = EventBatch::new(events);
            let changes = StreamHasher::new(EngineProfile::default()).hash(&changes);
            Batch::new(BatchSeq(engine.next - 1), changes)
        };
        let hashed = batches.events.into_iter().map(&mut hash).collect();
        let stream = stream(WORKERS[worker]);
        let generation = Generation(engine.generation);
        let command = Command::Events(StreamEvents::new(stream, generation, hashed).with_at_ms(5));
        Move {
            worker,
            command,
            steps: batches.steps,
        }
    }

    fn forget(&mut self, worker: usize, batches: &mut Batches) {
        self.engine(worker).held.clear();
        batches.steps.push(WriterStep::Cleared);
    }

    fn store_some(&mut self, worker: usize, batches: &mut Batches) {
        let chain = self.dice.pick(&self.chains);
        let end = if self.dice.chance(60) {
            chain.len()
        } else {
            1 + self.dice.below(chain.len())
        };
        self.store(worker, &chain[..end], batches);
    }

    /// Stores the blocks of a path that the worker does not hold, with one event per gap. No block
    /// is stored twice, so one removal is enough.
    fn store(&mut self, worker: usize, path: &[u8], batches: &mut Batches) {
        let salt = SALTS[worker];
        let held = &mut self.engine(worker).held;
        let missing: Vec<usize> = (1..=path.len())
            .filter(|end| held.insert(path[..*end].to_vec()))
            .collect();
        batches.steps.extend(
            missing
                .iter()
                .map(|end| WriterStep::Stored(path[..*end].to_vec())),
        );
        let gaps = missing.chunk_by(|end, next| end + 1 == *next);
        let events = gaps.map(|gap| {
            let from = gap[0] - 1;
            let end = gap[gap.len() - 1];
            KvEvent::BlockStored(stored(salt, &path[..end], from).with_carries_extra_keys(true))
        });
        let events: Vec<KvEvent> = events.collect();
        if self.dice.chance(50) {
            batches
                .events
                .extend(events.into_iter().map(|event| vec![event]));
        } else {
            batches.events.push(events);
        }
    }

    /// Removes blocks of one chain: from its end, as engines do, from its start, or at random.
    fn remove_some(&mut self, worker: usize, batches: &mut Batches) {
        let chain = self.dice.pick(&self.chains);
        let order = self.dice.below(3);
        let held: Vec<Block> = self.engine(worker).held.iter().cloned().collect();
        let mut gone: Vec<Block> = (1..=chain.len()).map(|end| chain[..end].to_vec()).collect();
        match order {
            0 => gone.reverse(),
            1 => drop(gone.drain(..self.dice.below(chain.len()))),
            _ if held.is_empty() => {}
            _ => gone = (0..chain.len()).map(|_| self.dice.pick(&held)).collect(),
        }
        gone.truncate(1 + self.dice.below(16));
        let known = &mut self.engine(worker).held;
        gone.retain(|block| known.remove(block));
        let name = |block: &Block| engine_hash(SALTS[worker], block);
        let block_hashes: Vec<EngineBlockHash> = gone.iter().map(name).collect();
        batches
            .steps
            .extend(gone.into_iter().map(WriterStep::Removed));
        batches
            .events
            .push(vec![KvEvent::BlockRemoved(BlockRemoved::new(block_hashes))]);
    }
}
