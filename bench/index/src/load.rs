//! Turns a trace into the queries and events that an index would get.
//!
//! Simulated engines with LRU caches stand behind a cache-aware router. They serve the trace in
//! rounds of 32 requests. In a round, the router first asks about each prompt. Then the engines
//! evict as much as the round needs, compute the prompts, and decode the answers in turns.

use std::collections::{BTreeMap, VecDeque};

use kvindex_core::SequenceHash;
use kvindex_core::hash::BlockHasher;
use kvindex_emulator::recording::splitmix64;
use kvindex_emulator::trace::TracedRequest;
use rustc_hash::FxHashMap;

/// vLLM's default block size.
pub(crate) const BLOCK_TOKENS: usize = 16;
const ROUND_REQUESTS: usize = 32;
/// Blocks in one step of an engine, which make 8,192 tokens.
const STEP_BLOCKS: usize = 512;
/// Sessions that run at the same time, for each engine.
const SESSIONS_PER_ENGINE: usize = 4;
/// The router accepts this many more blocks of recent work at an engine for each cached block.
const CACHE_WEIGHT: f64 = 8.0;
/// Share of an engine's recent work that still counts after a round.
const WORK_DECAY: f64 = 0.95;

/// A block of a prompt or an answer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Block {
    /// The tokens follow from this number.
    seed: u64,
    /// The sequence hash, which engines with equal hashes also use as their own.
    pub(crate) hash: u64,
}

fn block_tokens(seed: u64) -> [u32; BLOCK_TOKENS] {
    std::array::from_fn(|position| seed.rotate_right(4 * position as u32) as u32)
}

pub(crate) fn tokens(blocks: &[Block]) -> Vec<u32> {
    let blocks: Vec<_> = blocks
        .iter()
        .map(|block| block_tokens(block.seed))
        .collect();
    blocks.into_flattened()
}

/// The number of a *passage*: consecutive blocks that prompts share as a whole, with the same
/// prefix before them.
type PassageId = usize;

/// An engine's number, and the leading blocks of a prompt that it holds.
pub(crate) type Match = (usize, usize);

/// A prompt, with the matches of all engines that hold its first block.
#[derive(Debug)]
pub(crate) struct Query {
    passages: Vec<PassageId>,
    pub(crate) expected: Vec<Match>,
}

/// The blocks that an engine stores or removes in one step.
#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) engine: usize,
    /// The block before the first stored one.
    pub(crate) parent: Option<Block>,
    pub(crate) blocks: Vec<Block>,
}

/// What an engine does in a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Prefill,
    Decode,
    Removal,
}

#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) queries: Vec<Query>,
    pub(crate) phases: [(Phase, Vec<Step>); 4],
}

impl Round {
    pub(crate) fn changed_blocks(&self) -> usize {
        let steps = self.phases.iter().flat_map(|(_, steps)| steps);
        steps.map(|step| step.blocks.len()).sum()
    }
}

/// A trace, as the work of an index.
#[derive(Debug)]
pub(crate) struct Load {
    pub(crate) engines: usize,
    pub(crate) rounds: Vec<Round>,
    /// The rounds until every cache is full; `None` if the trace is too short for that.
    pub(crate) filling_rounds: Option<usize>,
    /// The blocks that the engines hold after the last round.
    pub(crate) entries: usize,
    passages: Passages,
}

impl Load {
    pub(crate) fn new(
        trace: &[TracedRequest],
        engines: usize,
        cache_blocks: usize,
        max_requests: usize,
    ) -> Self {
        let mut fleet = Fleet {
            engines: vec![Engine::default(); engines],
            passages: Passages::default(),
            cache_blocks,
            clock: 0,
        };
        let mut requests = in_arrival_order(trace, SESSIONS_PER_ENGINE * engines);
        requests.truncate(max_requests);
        let mut rounds = Vec::new();
        let mut filling_rounds = None;
        for requests in requests.chunks(ROUND_REQUESTS) {
            rounds.push(fleet.serve_round(requests));
            if fleet
                .engines
                .iter()
                .all(|engine| engine.blocks == cache_blocks)
            {
                filling_rounds.get_or_insert(rounds.len());
            }
        }
        Self {
            engines,
            rounds,
            filling_rounds,
            entries: fleet.engines.iter().map(|engine| engine.blocks).sum(),
            passages: fleet.passages,
        }
    }

    pub(crate) fn prompt_tokens(&self, query: &Query) -> Vec<u32> {
        tokens(&self.passages.concat(&query.passages))
    }
}

/// Returns the requests in the order of the trace. If it has sessions, `concurrent` of them take
/// turns.
fn in_arrival_order(trace: &[TracedRequest], concurrent: usize) -> Vec<&TracedRequest> {
    if trace.iter().all(|request| request.session.is_none()) {
        return trace.iter().collect();
    }
    let mut sessions: VecDeque<_> = trace
        .chunk_by(|one, other| one.session == other.session)
        .map(<[_]>::iter)
        .collect();
    let mut requests = Vec::new();
    while !sessions.is_empty() {
        let running = sessions.iter_mut().take(concurrent);
        requests.extend(running.filter_map(Iterator::next));
        sessions.retain(|turns| turns.len() > 0);
    }
    requests
}

#[derive(Debug, Default)]
struct Passages {
    /// The blocks of each passage, indexed by [`PassageId`].
    blocks: Vec<Vec<Block>>,
    /// Maps a passage's parent, its id in the trace and its length to its number.
    known: FxHashMap<(Option<PassageId>, u64, usize), PassageId>,
}

impl Passages {
    fn add(&mut self, parent: Option<PassageId>, len: usize) -> PassageId {
        let id = self.blocks.len();
        let last_block = parent.and_then(|parent| self.blocks[parent].last());
        let mut hash = last_block.map(|block| SequenceHash(block.hash));
        let mut hasher = BlockHasher::new();
        let blocks = (0..len).map(|offset| {
            let seed = splitmix64((id << 24 | offset) as u64);
            let local = hasher.local(&block_tokens(seed), &[]);
            let hash = hash.insert(SequenceHash::chain(hash, local)).0;
            Block { seed, hash }
        });
        self.blocks.push(blocks.collect());
        id
    }

    /// Returns the passages of a prompt's whole blocks.
    fn prompt(&mut self, request: &TracedRequest) -> Vec<PassageId> {
        let mut prompt = Vec::new();
        for (trace_id, tokens) in request.passages() {
            let parent = prompt.last().copied();
            let len = tokens as usize / BLOCK_TOKENS;
            if len == 0 {
                break;
            }
            let key = (parent, trace_id, len);
            let known = self.known.get(&key).copied();
            let id = known.unwrap_or_else(|| self.add(parent, len));
            self.known.insert(key, id);
            prompt.push(id);
        }
        prompt
    }

    fn concat(&self, passages: &[PassageId]) -> Vec<Block> {
        passages
            .iter()
            .flat_map(|id| &self.blocks[*id])
            .copied()
            .collect()
    }
}

/// The leading blocks of a passage that an engine holds.
#[derive(Debug, Clone, Copy)]
struct Cached {
    blocks: usize,
    last_use: u64,
}

#[derive(Debug, Clone, Default)]
struct Engine {
    cache: FxHashMap<PassageId, Cached>,
    /// The cached passages by their last use.
    lru: BTreeMap<u64, PassageId>,
    blocks: usize,
    /// Blocks computed lately, for the router.
    recent_work: f64,
}

impl Engine {
    fn matched_blocks(&self, prompt: &[PassageId], passages: &Passages) -> usize {
        let mut matched = 0;
        for id in prompt {
            let cached = self.cache.get(id).map_or(0, |cached| cached.blocks);
            matched += cached;
            if cached < passages.blocks[*id].len() {
                break;
            }
        }
        matched
    }

    /// Caches a sequence. As in vLLM, its last blocks will be evicted first.
    fn store(&mut self, sequence: &[PassageId], clock: &mut u64, passages: &Passages) {
        for id in sequence.iter().rev() {
            *clock += 1;
            let cached = Cached {
                blocks: passages.blocks[*id].len(),
                last_use: *clock,
            };
            self.blocks += cached.blocks;
            self.lru.insert(*clock, *id);
            if let Some(before) = self.cache.insert(*id, cached) {
                self.blocks -= before.blocks;
                self.lru.remove(&before.last_use);
            }
        }
    }

    /// Evicts blocks until the cache has `capacity`, or none is left that was last used by
    /// `used_by`. Returns them.
    fn evict(&mut self, capacity: usize, used_by: u64, passages: &Passages) -> Vec<Block> {
        let mut evicted = Vec::new();
        while self.blocks > capacity
            && let Some(oldest) = self.lru.first_entry()
            && *oldest.key() <= used_by
        {
            let id = *oldest.get();
            let cached = self.cache.get_mut(&id).expect("the passage is cached");
            let kept = cached.blocks.saturating_sub(self.blocks - capacity);
            evicted.extend(passages.blocks[id][kept..cached.blocks].iter().rev());
            self.blocks -= cached.blocks - kept;
            cached.blocks = kept;
            if kept == 0 {
                self.cache.remove(&id);
                oldest.remove();
            }
        }
        evicted
    }
}

struct Fleet {
    engines: Vec<Engine>,
    passages: Passages,
    cache_blocks: usize,
    /// Counts the uses of passages.
    clock: u64,
}

impl Fleet {
    fn matches(&self, prompt: &[PassageId]) -> impl Iterator<Item = Match> {
        let engines = self.engines.iter();
        engines
            .map(|engine| engine.matched_blocks(prompt, &self.passages))
            .enumerate()
    }

    fn route(&self, prompt: &[PassageId]) -> Match {
        let cost = |(engine, matched): &Match| {
            self.engines[*engine].recent_work - CACHE_WEIGHT * *matched as f64
        };
        let best = self
            .matches(prompt)
            .min_by(|one, other| cost(one).total_cmp(&cost(other)));
        best.expect("the fleet has engines")
    }

    fn serve_round(&mut self, requests: &[&TracedRequest]) -> Round {
        let mut queries = Vec::new();
        for request in requests {
            let passages = self.passages.prompt(request);
            let expected = self
                .matches(&passages)
                .filter(|(_, blocks)| *blocks > 0)
                .collect();
            queries.push(Query { passages, expected });
        }

        let round_start = self.clock;
        let mut prefills = Vec::new();
        let mut decodes = Vec::new();
        for (request, query) in requests.iter().zip(&queries) {
            let (engine, matched) = self.route(&query.passages);
            let answer_blocks = request.output_length as usize / BLOCK_TOKENS;
            let answer = self
                .passages
                .add(query.passages.last().copied(), answer_blocks);
            let sequence = [&query.passages[..], &[answer]].concat();
            let blocks = self.passages.concat(&sequence);
            self.engines[engine].store(&sequence, &mut self.clock, &self.passages);
            self.engines[engine].recent_work += (blocks.len() - matched) as f64;

            let step = |start: usize, end: usize| Step {
                engine,
                parent: blocks[..start].last().copied(),
                blocks: blocks[start..end].to_vec(),
            };
            let prompt_end = blocks.len() - answer_blocks;
            let starts = (matched..prompt_end).step_by(STEP_BLOCKS);
            prefills.extend(starts.map(|start| step(start, prompt_end.min(start + STEP_BLOCKS))));
            decodes.extend(
                (prompt_end..blocks.len())
                    .map(|at| step(at, at + 1))
                    .enumerate(),
            );
        }
        decodes.sort_by_key(|(turn, _)| *turn);
        for engine in &mut self.engines {
            engine.recent_work *= WORK_DECAY;
        }

        Round {
            queries,
            phases: [
                (Phase::Removal, self.evict(round_start)),
                (Phase::Prefill, prefills),
                (
                    Phase::Decode,
                    decodes.into_iter().map(|(_, step)| step).collect(),
                ),
                // An engine whose share of the round exceeds its cache also evicts some of that.
                (Phase::Removal, self.evict(u64::MAX)),
            ],
        }
    }

    /// Returns the removals that bring all caches back to their size, among the blocks last used by
    /// `used_by`.
    fn evict(&mut self, used_by: u64) -> Vec<Step> {
        let mut removals = Vec::new();
        for (number, engine) in self.engines.iter_mut().enumerate() {
            let evicted = engine.evict(self.cache_blocks, used_by, &self.passages);
            removals.extend(evicted.chunks(STEP_BLOCKS).map(|blocks| Step {
                engine: number,
                parent: None,
                blocks: blocks.to_vec(),
            }));
        }
        removals
    }
}
