//! kvindex at the size of real fleets, with two tiers: the whole query as a node runs it, and ingest while queries run.
//! The peers have no tiers, so they are not compared here.

use std::hint::black_box;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use kvindex_bench_output::{Results, median};
use kvindex_core::command::Change;
use kvindex_core::engine::GroupKind;
use kvindex_core::hash::LocalBlockHash;
use kvindex_core::ids::Group;
use kvindex_core::internal::Version;
use kvindex_core::{
    Command, IndexLimits, KvIndex, Matches, Prompt, Query, SequenceHash, Tier, WorkerSpec,
};

use crate::allocator;
use crate::indexes::kvindex::{BLOCK_SIZE, MODEL, NODE_SHARDS, command, removed, stored, stream};
use crate::work::RunSize;
use crate::work::random::mix;
use crate::work::stream::Block;

/// Blocks of the system prompt that all engines hold, and of each engine's own conversation below it.
const SYSTEM_BLOCKS: u64 = 32;
const OWN_BLOCKS: u64 = 96;
/// Blocks of a prompt of 100,000 tokens.
const LONG_BLOCKS: u64 = 6250;
const TOP_K: usize = 16;
const QUERY_THREADS: usize = 4;
/// Commands of one log entry, and blocks of one command.
const COMMANDS_PER_ENTRY: usize = 64;
const BLOCKS_PER_COMMAND: u64 = 24;
/// Blocks of the sliding window: 128 tokens, as in gpt-oss.
const WINDOW_BLOCKS: usize = 8;
const WINDOW_GROUP: Group = Group(1);

/// The KV-cache groups of a fleet's model.
#[derive(Clone, Copy)]
enum Model {
    Plain,
    /// Full attention, and a second group with a sliding window.
    Windowed,
}

impl Model {
    /// Returns the changes after which a tier can serve the system prompt and the whole conversation.
    fn cache(self, tier: &Tier, blocks: &[Block]) -> Vec<Change> {
        let store = || stored(tier.clone(), None, blocks, |hash| hash);
        if matches!(self, Self::Plain) {
            return vec![store()];
        }
        let mut full = store();
        if let Change::Stored(chain) = &mut full {
            chain.kind = Some(GroupKind::Full);
        }
        let mut window = store();
        if let Change::Stored(chain) = &mut window {
            chain.group = WINDOW_GROUP;
            chain.kind = Some(GroupKind::SlidingWindow);
            chain.sliding_window = Some(WINDOW_BLOCKS as u32 * BLOCK_SIZE);
        }
        // An engine frees the blocks that have left the window first.
        let (system, own) = blocks.split_at(SYSTEM_BLOCKS as usize);
        let outside = [system, own]
            .into_iter()
            .flat_map(|part| &part[..part.len() - WINDOW_BLOCKS]);
        let mut removal = removed(outside.map(|block| block.engine));
        if let Change::Removed {
            tier: from, group, ..
        } = &mut removal
        {
            *from = tier.clone();
            *group = WINDOW_GROUP;
        }
        vec![full, window, removal]
    }
}

/// An index with the next batch number of each engine.
struct Fleet {
    index: KvIndex,
    next: Vec<u64>,
}

/// Returns the system prompt and `own` blocks of a conversation.
fn conversation(number: u64, own: u64) -> Vec<Block> {
    let of = |i: u64| {
        if i < SYSTEM_BLOCKS {
            mix(i + 1)
        } else {
            mix(mix(number + 1) ^ i)
        }
    };
    (0..SYSTEM_BLOCKS + own)
        .map(|i| Block {
            engine: of(i),
            local: of(i),
        })
        .collect()
}

fn hashes(blocks: &[Block]) -> Vec<SequenceHash> {
    let mut before = None;
    blocks
        .iter()
        .map(|block| *before.insert(SequenceHash::chain(before, LocalBlockHash(block.local))))
        .collect()
}

impl Fleet {
    /// Every engine holds the system prompt and a conversation on the device and in host memory. That of engine 0 is
    /// long.
    fn new(engines: u32, shards: u16, model: Model) -> Self {
        let index = KvIndex::with_shards(shards, IndexLimits::default());
        let mut next = Vec::new();
        for engine in 0..engines {
            let mut spec = WorkerSpec::new(stream(engine).worker, MODEL);
            spec.offload_chunk = Some(1);
            index.register(spec).expect("the worker is valid and new");
            let blocks = conversation(
                engine.into(),
                if engine == 0 { LONG_BLOCKS } else { OWN_BLOCKS },
            );
            let changes = [Tier::Device, Tier::Host]
                .map(|tier| model.cache(&tier, &blocks))
                .concat();
            next.push(changes.len() as u64);
            for (seq, change) in (0..).zip(changes) {
                let _ = index.apply(&command(&stream(engine), seq, change));
            }
        }
        Self { index, next }
    }

    fn find(&self, hashes: &[SequenceHash], top_k: Option<usize>) -> Matches {
        let mut query = Query::tokens(MODEL, &[]);
        query.prompt = Prompt::SequenceHashes(hashes);
        query.block_size = Some(BLOCK_SIZE);
        query.top_k = top_k;
        self.index.find(&query).expect("the query is valid")
    }

    /// Returns the median time of a query in microseconds.
    fn time(&self, prompts: &[Vec<SequenceHash>], top_k: Option<usize>, duration: Duration) -> f64 {
        let started = Instant::now();
        let mut times = Vec::new();
        for prompt in prompts.iter().cycle() {
            let began = Instant::now();
            black_box(self.find(prompt, top_k));
            times.push(began.elapsed());
            if started.elapsed() > duration {
                break;
            }
        }
        times.sort_unstable();
        times[times.len() / 2].as_secs_f64() * 1e6
    }

    /// Returns log entries, each for one shard, in which every engine stores blocks and removes them again.
    fn entries(&mut self, rounds: u64) -> Vec<(u16, Vec<Command>)> {
        let mut entries: Vec<(u16, Vec<Command>)> = Vec::new();
        for _ in 0..rounds {
            let mut by_shard = vec![Vec::new(); self.index.shard_count().into()];
            for (engine, next) in (0..).zip(&mut self.next) {
                let blocks = conversation(mix(*next) ^ u64::from(engine), BLOCKS_PER_COMMAND);
                let (system, own) = blocks.split_at(SYSTEM_BLOCKS as usize);
                let store = stored(
                    Tier::Device,
                    system.last().map(|last| last.engine),
                    own,
                    |hash| hash,
                );
                let remove = removed(own.iter().rev().map(|block| block.engine));
                let id = stream(engine);
                let commands = [command(&id, *next, store), command(&id, *next + 1, remove)];
                by_shard[usize::from(self.index.internal().shard_of(&id.worker))].extend(commands);
                *next += 2;
            }
            for (shard, commands) in (0..).zip(by_shard) {
                entries.extend(
                    commands
                        .chunks(COMMANDS_PER_ENTRY)
                        .map(|commands| (shard, commands.to_vec())),
                );
            }
        }
        entries
    }

    /// Returns the blocks per second of one writer while other threads call `work` without pause.
    fn ingest_rate(&mut self, rounds: u64, work: impl Fn(&Self, usize) + Sync) -> f64 {
        let entries = self.entries(rounds);
        let is_done = AtomicBool::new(false);
        let fleet = &*self;
        std::thread::scope(|scope| {
            for _ in 0..QUERY_THREADS {
                scope.spawn(|| {
                    (0..)
                        .take_while(|_| !is_done.load(Relaxed))
                        .for_each(|i| work(fleet, i));
                });
            }
            let started = Instant::now();
            let mut blocks = 0;
            for (shard, commands) in &entries {
                let mut writer = fleet.index.internal().writer(*shard);
                let outcomes = commands
                    .iter()
                    .map(|command| writer.apply(command, Version::NEWEST, None));
                blocks += outcomes
                    .map(|outcome| outcome.stored + outcome.removed)
                    .sum::<u64>();
            }
            is_done.store(true, Relaxed);
            blocks as f64 / started.elapsed().as_secs_f64()
        })
    }
}

/// Fails unless this is the answer for the conversation of engine 5.
fn check(found: &Matches) -> anyhow::Result<()> {
    let blocks: Vec<_> = found
        .workers
        .iter()
        .map(|row| (row.matched_blocks as u64, row.tiers.len()))
        .collect();
    let expected = [
        vec![(SYSTEM_BLOCKS + OWN_BLOCKS, 2)],
        vec![(SYSTEM_BLOCKS, 2); TOP_K - 1],
    ]
    .concat();
    anyhow::ensure!(
        blocks == expected && found.workers[0].worker.id == stream(5).worker,
        "wrong answer: {found:?}"
    );
    Ok(())
}

/// Measures each fleet size. Fails if an answer is wrong.
pub(crate) fn run(results: &mut Results, size: RunSize) -> anyhow::Result<()> {
    let is_smoke = size == RunSize::Smoke;
    let sizes = if is_smoke {
        &[64][..]
    } else {
        &[64, 1000, 10_000][..]
    };
    let millis = if is_smoke { 1 } else { 500 };
    let commands = if is_smoke { 256 } else { 100_000 };
    let duration = Duration::from_millis(millis);
    for (engines, shards) in sizes
        .iter()
        .flat_map(|engines| [(*engines, 1), (*engines, NODE_SHARDS)])
    {
        let mut fleet = Fleet::new(engines, shards, Model::Plain);
        let windowed = Fleet::new(engines, shards, Model::Windowed);
        let prompts: Vec<_> = (1..64)
            .map(|number| hashes(&conversation(number, OWN_BLOCKS)))
            .collect();
        let lengths = fleet.time(&prompts, Some(0), duration);
        let best = fleet.time(&prompts, Some(TOP_K), duration);
        let best_windowed = windowed.time(&prompts, Some(TOP_K), duration);
        let all = fleet.time(&prompts, None, duration);
        let long = fleet.time(
            &[hashes(&conversation(0, LONG_BLOCKS))],
            Some(TOP_K),
            duration,
        );
        let (found, allocations) =
            allocator::count_allocations(|| fleet.find(&prompts[4], Some(TOP_K)));
        check(&found)?;
        check(&windowed.find(&prompts[4], Some(TOP_K)))?;
        let rounds = commands / 2 / u64::from(engines);
        let ratios = [(); 5].map(|()| {
            let spinning = fleet.ingest_rate(rounds, |_, i| _ = black_box(mix(i as u64)));
            let query = |fleet: &Fleet, i: usize| {
                drop(fleet.find(&prompts[i % prompts.len()], Some(TOP_K)));
            };
            fleet.ingest_rate(rounds, query) / spinning
        });
        results
            .row("fleets")
            .set("engines", engines)
            .set("shards", shards)
            .set("lengths, µs", lengths)
            .set("best 16, µs", best)
            .set("best 16 with a window, µs", best_windowed)
            .set("allocations", allocations)
            .set("long, µs", long)
            .set("all described, µs", all)
            .set("ingest ratio", median(ratios));
    }
    Ok(())
}
