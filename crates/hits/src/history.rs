//! The history of a sample of one model's blocks: which streams hold them, and when they were used
//! or removed. A *copy* is the record of one block at one stream.
//!
//! A block is *tracked* if its sequence hash is below a threshold. A full history first forgets the
//! blocks that were removed over an hour ago, and lowers the threshold only if that is not enough.
//! Source: fixed-size SHARDS (Waldspurger et al., FAST 2015).
//!
//! Each stream has a *clock*: the number of blocks that it has stored. Block ages for `curve.rs`
//! are measured on this clock.
//!
//! A long conversation repeats thousands of cached blocks in each turn, and neighbours among them
//! have about the same age. So a cached prefix is handled in *spans*, of which only the last
//! tracked block is looked up or marked as used. Spans grow with their position, and are the same
//! for all prompts: a prefix of 6,000 blocks has 152.
//!
//! # Limits
//!
//! - The history has a fixed size, so more traffic, or more tenants, make the estimates noisier. A
//!   lowered threshold rises again only after a restart.
//! - A forgotten block counts as `never_seen` when its prompt returns, and the curve misses that
//!   reuse. If a clear or a worker's removal dropped the block, its hour counts from its last known
//!   use.
//! - With queries by engine hashes, evicted and cleared tokens count as `never_seen`.
//! - Of a hybrid model, only the first KV-cache group is tracked.
//! - Blocks that an engine loads from a pool count as computed in the share of recomputed tokens.

use foldhash::HashMap;
use kvindex_core::command::{Change, StreamEvents};
use kvindex_core::hash::HashScheme;
use kvindex_core::ids::Group;
use kvindex_core::internal::{ChangeEvent, EngineRole, StreamRef};
use kvindex_core::{DpRank, SequenceHash, Tier, WorkerId, WorkerSpec};
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::counts::ComputedTokens;
use super::curve::{AgeHistogram, BlockAge};
use super::keys::name_hash;
use super::prompt_checks::{Hashing, WatchFilter, block_key};
use super::{MAX_HISTORY, RECENT_MS, RETENTION_MS};

/// Maximum number of copies visited for one index update (*command*), query or router report. Only
/// input that repeats a block reaches it.
const MAX_VISITS: usize = 4 * MAX_HISTORY;
/// When an engine stores blocks, the prefix before them is searched backwards for a tracked block
/// to mark as used. This is the maximum number of blocks searched, per stored block.
const MAX_SEARCH_PER_BLOCK: usize = 32;
/// Number of spans between a position and twice that position. A span is therefore at most a
/// sixteenth of the prefix before it.
const SPANS_PER_DOUBLING: usize = 16;

/// Tier indices. Non-standard tiers, which an engine names itself, share the index of the disk
/// tier.
const DEVICE: usize = 0;
const EXTERNAL: usize = 3;
const TIERS: usize = 4;

/// Identifies a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct StreamKey {
    /// Hash of the worker id.
    worker: u64,
    dp_rank: DpRank,
}

/// Identifies a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct BlockKey {
    /// The sequence hash.
    hash: u64,
    /// Hash of the adapter's name.
    lora: u64,
}

impl BlockKey {
    fn new(hash: SequenceHash, lora: u64) -> Self {
        Self { hash: hash.0, lora }
    }
}

pub(super) fn stream_key(stream: StreamRef<'_>) -> StreamKey {
    StreamKey {
        worker: name_hash(Some(stream.worker.as_str())),
        dp_rank: stream.dp_rank,
    }
}

/// Returns true if the worker receives the blocks of prompts from prefill workers.
pub(super) fn is_decoder(worker: &WorkerSpec) -> bool {
    EngineRole::from_label(worker.role.as_deref()) == EngineRole::Decode
}

fn tier_number(tier: &Tier) -> usize {
    match tier {
        Tier::Device => DEVICE,
        Tier::Host => 1,
        Tier::External => EXTERNAL,
        _ => 2,
    }
}

/// A tracked block of a prompt that represents itself and the earlier tracked blocks of its span.
#[derive(Debug, Clone, Copy)]
struct SampledBlock {
    hash: SequenceHash,
    position: usize,
    /// Number of tracked blocks that this block represents.
    count: usize,
}

/// Returns the last tracked block of each span of a prefix, from the prefix's end to its start.
fn spans_backwards(prefix: &[SequenceHash], threshold: u64) -> impl Iterator<Item = SampledBlock> {
    let mut end = prefix.len();
    let spans = std::iter::from_fn(move || {
        let last = end.checked_sub(1)?;
        let length = 1 << (last / SPANS_PER_DOUBLING).max(1).ilog2();
        let span = last / length * length..end;
        end = span.start;
        Some(span)
    });
    spans.filter_map(move |span| {
        let blocks = &prefix[span.clone()];
        let is_tracked = |hash: &SequenceHash| hash.0 <= threshold;
        let offset = blocks.iter().rposition(is_tracked)?;
        Some(SampledBlock {
            hash: blocks[offset],
            position: span.start + offset,
            count: blocks.iter().filter(|hash| is_tracked(hash)).count(),
        })
    })
}

#[derive(Debug, Clone, Copy)]
enum BlockChange {
    Stored(BlockKey, usize),
    Removed(BlockKey, usize),
    /// A request stored new blocks after this one, so it must have used this block.
    Used(BlockKey),
    Cleared(Option<usize>),
}

/// The changes of one command that the history needs. Collected while the index is locked, and
/// applied afterwards.
#[derive(Debug)]
pub struct BlockChanges {
    pub(super) worker: Arc<WorkerSpec>,
    /// Time of the events in the command; `None` if they are new.
    pub(super) events_ms: Option<u64>,
    /// Whether the changes come from a snapshot of the engine.
    pub(crate) is_restored: bool,
    threshold: u64,
    dp_rank: Option<DpRank>,
    tracked: Vec<BlockChange>,
    filter: Arc<WatchFilter>,
    /// The keys of stored blocks for which a check may be waiting.
    pub(super) watched: Vec<u64>,
    /// How the engine has hashed the blocks that it stored on the device, in any KV-cache group.
    pub(super) device_hashing: Option<Hashing>,
    /// Blocks stored on the device.
    pub(super) stored: usize,
    /// Blocks removed from any tier.
    removed: usize,
    removed_from_device: usize,
    capacity: Option<usize>,
    hashing: Option<(u32, HashScheme)>,
    is_unregistered: bool,
}

impl BlockChanges {
    pub(super) fn new(worker: Arc<WorkerSpec>, threshold: u64, filter: Arc<WatchFilter>) -> Self {
        Self {
            worker,
            events_ms: None,
            is_restored: false,
            threshold,
            dp_rank: None,
            tracked: Vec::new(),
            filter,
            watched: Vec::new(),
            device_hashing: None,
            stored: 0,
            removed: 0,
            removed_from_device: 0,
            capacity: None,
            hashing: None,
            is_unregistered: false,
        }
    }

    /// Records a change of the index. A hybrid model has several KV-cache groups, of which only the
    /// first is tracked.
    #[inline]
    pub fn record(&mut self, change: ChangeEvent<'_>) {
        let is_tracked = |block: &&SequenceHash| block.0 <= self.threshold;
        match change {
            ChangeEvent::Stored {
                stream,
                tier,
                group,
                namespace,
                blocks,
                before,
                ..
            } => {
                let tier = tier_number(tier);
                let lora = name_hash(namespace.lora.as_deref());
                self.dp_rank = Some(stream.dp_rank);
                self.stored += if tier == DEVICE { blocks.len() } else { 0 };
                let keys = blocks.iter().map(|block| block_key(block.0, lora));
                self.watched.extend(self.filter.select(keys));
                if group != Group(0) {
                    return;
                }
                if tier == DEVICE {
                    self.hashing = Some((namespace.block_size, namespace.scheme));
                    let used = before
                        .iter()
                        .rev()
                        .take(blocks.len() * MAX_SEARCH_PER_BLOCK)
                        .find(is_tracked);
                    self.tracked
                        .extend(used.map(|block| BlockChange::Used(BlockKey::new(*block, lora))));
                }
                self.tracked.extend(
                    blocks
                        .iter()
                        .filter(is_tracked)
                        .map(|block| BlockChange::Stored(BlockKey::new(*block, lora), tier)),
                );
            }
            ChangeEvent::Removed {
                stream,
                tier,
                group,
                namespace,
                block,
                ..
            } => {
                self.dp_rank = Some(stream.dp_rank);
                self.removed += 1;
                self.removed_from_device += usize::from(matches!(tier, Tier::Device));
                if is_tracked(&&block) && group == Group(0) {
                    let key = BlockKey::new(block, name_hash(namespace.lora.as_deref()));
                    self.tracked
                        .push(BlockChange::Removed(key, tier_number(tier)));
                }
            }
            ChangeEvent::Cleared { stream, tier, .. } => {
                self.dp_rank = Some(stream.dp_rank);
                self.tracked
                    .push(BlockChange::Cleared(tier.map(tier_number)));
            }
            ChangeEvent::Unregistered { .. } => self.is_unregistered = true,
            ChangeEvent::Gap { .. }
            | ChangeEvent::Generation { .. }
            | ChangeEvent::Registered { .. } => {}
        }
    }

    /// Marks the blocks as coming from a snapshot of their engine, which has computed them earlier.
    pub fn mark_as_restored(&mut self) {
        self.is_restored = true;
    }

    /// Reads what only the engine's events show: their time, their own hashes, and the block sizes
    /// of their KV-cache groups.
    pub fn read_events(&mut self, events: &StreamEvents) {
        self.events_ms = Some(events.at_ms);
        let has_engine_hashes = self.filter.has_engine_hashes.load(Relaxed);
        for change in events.batches.iter().flat_map(|batch| batch.changes.iter()) {
            let Change::Stored(chain) = change else {
                continue;
            };
            if has_engine_hashes {
                let keys = chain.engine_hashes.iter().map(|hash| hash.0);
                self.watched.extend(self.filter.select(keys));
            }
            // An empty chain has no lookahead tokens, so it does not show the engine's hash scheme.
            let has_blocks = chain.block_size > 0 && !chain.engine_hashes.is_empty();
            // A chain without local hashes may have smaller blocks than the index hashes.
            let shows_unit = !chain.local_hashes.is_empty() || self.device_hashing.is_none();
            if chain.tier == Tier::Device && has_blocks && shows_unit {
                let known = self.device_hashing.map_or(1, |known| known.group_blocks);
                self.device_hashing = Some(Hashing {
                    block_size: chain.block_size,
                    scheme: chain.scheme,
                    group_blocks: chain.hashes_per_block.max(known),
                });
            }
        }
    }

    /// Estimates the cache's capacity after an engine's events: an engine that removes blocks has a
    /// full cache. `entries` returns the number of the stream's entries in the index.
    pub fn read_capacity(&mut self, entries: impl FnOnce() -> usize) {
        if self.dp_rank.is_some() && self.removed > 0 {
            self.capacity = Some(entries() + self.removed.saturating_sub(self.stored));
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct StreamHistory {
    pub(super) clock: u64,
    /// Size of the cache in blocks; `None` until it is full.
    pub(super) capacity: Option<usize>,
    /// Number of blocks that the engine evicted to make space for running requests whose own blocks
    /// are not stored yet.
    reserved: usize,
    pub(super) stored_ms: u64,
    is_decoder: bool,
    /// For each tier, the epoch that began with its last clear.
    epochs: [u32; TIERS],
}

/// A block that a stream holds or held.
#[derive(Debug, Clone, Copy)]
struct BlockCopy {
    stream: StreamKey,
    /// One bit for each tier that has not removed the block. A cache clear leaves the bits set, and
    /// is detected by comparing `epoch` with the stream's epochs.
    tiers: u8,
    epoch: u32,
    /// The stream's clock at the last known use, or at the removal from the last tier.
    clock: u64,
    /// Time of the last store, use or removal.
    seen_ms: u64,
}

impl BlockCopy {
    /// Returns a bit mask of the tiers that hold the block.
    fn held_tiers(&self, stream: &StreamHistory) -> u8 {
        (0..TIERS)
            .filter(|tier| stream.epochs[*tier] <= self.epoch)
            .map(|tier| self.tiers & (1 << tier))
            .sum()
    }

    /// Returns true if any tier still holds the block. `stream` is `None` if the worker was
    /// removed.
    fn is_held(&self, stream: Option<&StreamHistory>) -> bool {
        stream.is_some_and(|stream| self.held_tiers(stream) != 0)
    }

    /// Returns true if no tier holds the block, and it was last seen before `cutoff_ms`.
    fn is_expired(&self, stream: Option<&StreamHistory>, cutoff_ms: u64) -> bool {
        self.seen_ms < cutoff_ms && !self.is_held(stream)
    }

    /// Returns the age of the block at `position` of a prompt; `None` if the cache size does not
    /// affect whether the block is a hit. `last_use` is the stream's clock at the last use of the
    /// prompt's later blocks, and is updated.
    fn age(
        &self,
        stream: &StreamHistory,
        position: usize,
        matched: usize,
        last_use: &mut u64,
    ) -> Option<BlockAge> {
        let turnovers = |blocks: u64| {
            stream
                .capacity
                .map_or(0.0, |size| blocks as f64 / size.max(1) as f64)
        };
        if position >= matched {
            let is_evicted = self.tiers == 0 && self.epoch >= stream.epochs[DEVICE];
            return is_evicted
                .then(|| BlockAge::Evicted(turnovers(stream.clock.saturating_sub(self.clock))));
        }
        if !self.is_held(Some(stream)) {
            return None;
        }
        *last_use = self.clock.max(*last_use);
        // Add the block's position and the reserved blocks to its age, because engines evict a
        // prompt from its end, and must also reserve space for running requests.
        let ahead = (position + stream.reserved) as u64;
        Some(BlockAge::Cached(turnovers(
            stream.clock.saturating_sub(*last_use) + ahead,
        )))
    }
}

/// Result of looking up a prompt in the history. Values are estimates in blocks, accurate only when
/// summed over many prompts.
#[derive(Debug, Default)]
pub(super) struct PromptHistory {
    pub(super) evicted: f64,
    pub(super) cleared: f64,
    /// The prompt's blocks by the age of their youngest copy.
    pub(super) youngest: AgeHistogram,
    /// All copies of the prompt's blocks, by age.
    pub(super) all: AgeHistogram,
    /// Number of copies that the lookup visited.
    pub(super) visits: usize,
}

/// Origin of a block that an engine stores on the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BlockSource {
    Computed,
    /// Computed, although another engine had it cached.
    Recomputed,
    /// Computed, after all engines that had it have evicted it.
    Evicted,
    /// Loaded from a prefill worker, a slower tier or a shared store.
    Transferred,
}

#[derive(Debug)]
pub(super) struct BlockHistory {
    pub(super) threshold: u64,
    pub(super) max_copies: usize,
    pub(super) streams: HashMap<StreamKey, StreamHistory>,
    /// Block size and hash scheme of the last stored block.
    pub(super) hashing: Option<(u32, HashScheme)>,
    /// When any stream last stored a block on its device.
    pub(super) stored_ms: u64,
    blocks: HashMap<BlockKey, SmallVec<[BlockCopy; 1]>>,
    pub(super) copies: usize,
    /// Counter that increases with each cache clear and each new stream. A copy with an older epoch
    /// than its tier's last clear counts as cleared, so a clear need not visit blocks.
    epoch: u32,
}

impl BlockHistory {
    pub(super) fn new() -> Self {
        Self {
            threshold: u64::MAX,
            max_copies: MAX_HISTORY,
            streams: HashMap::default(),
            hashing: None,
            stored_ms: 0,
            blocks: HashMap::default(),
            copies: 0,
            epoch: 0,
        }
    }

    /// Returns the number of blocks that each tracked block represents.
    pub(super) fn weight(&self) -> f64 {
        u64::MAX as f64 / self.threshold.max(1) as f64
    }

    /// Applies the changes of a command. Returns the tokens that its engine computed.
    pub(super) fn apply(&mut self, changes: &BlockChanges, now_ms: u64) -> ComputedTokens {
        let mut computed = ComputedTokens::default();
        if changes.is_unregistered {
            self.remove_worker(&changes.worker.id);
            return computed;
        }
        let Some(dp_rank) = changes.dp_rank else {
            return computed;
        };
        let key = stream_key(StreamRef {
            worker: &changes.worker.id,
            dp_rank,
        });
        self.update_stream(key, changes, now_ms);
        let block_size = changes.hashing.map_or(0.0, |(size, _)| f64::from(size));
        let mut visits = 0;
        for change in &changes.tracked {
            match *change {
                BlockChange::Cleared(tier) => self.clear(key, tier),
                // The threshold may have fallen since the changes were collected.
                BlockChange::Stored(block, _)
                | BlockChange::Removed(block, _)
                | BlockChange::Used(block)
                    if block.hash > self.threshold || visits > MAX_VISITS => {}
                BlockChange::Stored(block, tier) => {
                    let source = (tier == DEVICE).then(|| self.source(key, block));
                    match source {
                        Some(BlockSource::Computed) => {
                            computed.add_new_block(block_size * self.weight());
                        }
                        Some(BlockSource::Recomputed) => {
                            computed.add_recomputed_block(block_size * self.weight());
                        }
                        Some(BlockSource::Evicted) => {
                            computed.add_evicted_block(block_size * self.weight());
                        }
                        _ => {}
                    }
                    visits += self.update_copy(key, block, now_ms, |tiers| tiers | (1 << tier));
                }
                BlockChange::Removed(block, tier) => {
                    visits += self.update_copy(key, block, now_ms, |tiers| tiers & !(1 << tier));
                }
                BlockChange::Used(block) => visits += self.mark_used(key, block, now_ms),
            }
            self.enforce_limit(now_ms);
        }
        computed
    }

    /// Removes a worker's streams. Their blocks then count as cleared.
    pub(super) fn remove_worker(&mut self, worker: &WorkerId) {
        let worker = name_hash(Some(worker.as_str()));
        self.streams.retain(|key, _| key.worker != worker);
    }

    fn update_stream(&mut self, key: StreamKey, changes: &BlockChanges, now_ms: u64) {
        let stream = self.streams.entry(key).or_insert_with(|| {
            self.epoch = self.epoch.wrapping_add(1);
            StreamHistory {
                epochs: [self.epoch; TIERS],
                ..StreamHistory::default()
            }
        });
        stream.clock += changes.stored as u64;
        stream.capacity = changes.capacity.or(stream.capacity);
        // Cap the reserved blocks, because engines also evict for partial blocks, which they never
        // store.
        let reserved =
            (stream.reserved + changes.removed_from_device).saturating_sub(changes.stored);
        stream.reserved = reserved.min(stream.capacity.unwrap_or(0) / 4);
        stream.is_decoder = is_decoder(&changes.worker);
        if changes.stored > 0 {
            stream.stored_ms = now_ms;
            self.stored_ms = now_ms;
        }
        self.hashing = changes.hashing.or(self.hashing);
    }

    /// Returns the origin of a block that a stream is about to store on the device.
    fn source(&self, key: StreamKey, block: BlockKey) -> BlockSource {
        if self
            .streams
            .get(&key)
            .is_some_and(|stream| stream.is_decoder)
        {
            return BlockSource::Transferred;
        }
        let mut source = BlockSource::Computed;
        for copy in self.blocks.get(&block).into_iter().flatten() {
            let Some(stream) = self.streams.get(&copy.stream) else {
                continue;
            };
            match copy.held_tiers(stream) {
                // The bits of a cleared copy stay set.
                0 if copy.tiers == 0 && source == BlockSource::Computed && !stream.is_decoder => {
                    source = BlockSource::Evicted;
                }
                0 => {}
                tiers if copy.stream == key || tiers & (1 << EXTERNAL) != 0 => {
                    return BlockSource::Transferred;
                }
                _ if stream.is_decoder => {}
                _ => source = BlockSource::Recomputed,
            }
        }
        source
    }

    /// Changes the tiers on which a stream holds a block. Returns the number of the block's other
    /// copies.
    fn update_copy(
        &mut self,
        key: StreamKey,
        block: BlockKey,
        now_ms: u64,
        change: impl Fn(u8) -> u8,
    ) -> usize {
        let Some(stream) = self.streams.get(&key) else {
            return 0;
        };
        let copies = self.blocks.entry(block).or_default();
        let mut new = BlockCopy {
            stream: key,
            tiers: change(0),
            epoch: self.epoch,
            clock: stream.clock,
            seen_ms: now_ms,
        };
        if let Some(copy) = copies.iter_mut().find(|copy| copy.stream == key) {
            let before = copy.held_tiers(stream);
            new.tiers = change(before);
            // A move between tiers is not a use, unless it loads the block onto the device.
            let is_loaded = (new.tiers & !before) == 1 << DEVICE;
            if before != 0 && new.tiers != 0 && !is_loaded {
                new.clock = copy.clock;
            }
            *copy = new;
        } else {
            copies.push(new);
            self.copies += 1;
        }
        copies.len() - 1
    }

    /// Records that a stream has used the blocks of a prompt.
    pub(super) fn mark_prompt_used(
        &mut self,
        key: StreamKey,
        hashes: &[SequenceHash],
        lora: u64,
        now_ms: u64,
    ) {
        let mut visits = 0;
        for block in spans_backwards(hashes, self.threshold) {
            if visits <= MAX_VISITS {
                visits += self.mark_used(key, BlockKey::new(block.hash, lora), now_ms);
            }
        }
    }

    /// Marks a stream's copy of a block as used. Returns the number of the block's copies.
    fn mark_used(&mut self, key: StreamKey, block: BlockKey, now_ms: u64) -> usize {
        let Some((copies, stream)) = self.blocks.get_mut(&block).zip(self.streams.get(&key)) else {
            return 0;
        };
        if let Some(copy) = copies
            .iter_mut()
            .find(|copy| copy.stream == key && copy.tiers != 0)
        {
            copy.clock = stream.clock;
            copy.seen_ms = now_ms;
        }
        copies.len()
    }

    fn clear(&mut self, key: StreamKey, tier: Option<usize>) {
        let Some(stream) = self.streams.get_mut(&key) else {
            return;
        };
        self.epoch = self.epoch.wrapping_add(1);
        stream.epochs[tier.map_or(0..TIERS, |tier| tier..tier + 1)].fill(self.epoch);
    }

    /// Looks up a prompt. `matched` maps each stream that could serve the prompt to its match in
    /// blocks.
    pub(super) fn look_up(
        &self,
        hashes: &[SequenceHash],
        lora: u64,
        matched: &HashMap<StreamKey, usize>,
        now_ms: u64,
    ) -> PromptHistory {
        let mut found = PromptHistory::default();
        let best = matched.values().copied().max().unwrap_or(0);
        let cached = &hashes[..best.min(hashes.len())];
        let missed = hashes.iter().enumerate().skip(cached.len());
        let missed = missed.filter(|(_, hash)| hash.0 <= self.threshold);
        let missed = missed.map(|(position, &hash)| SampledBlock {
            hash,
            position,
            count: 1,
        });
        // Iterate from the end, because a request that used a block also used all blocks before it.
        let mut last_uses = HashMap::<StreamKey, u64>::default();
        for block in missed.rev().chain(spans_backwards(cached, self.threshold)) {
            let weight = self.weight() * block.count as f64;
            let is_missed = block.position >= best;
            let copies = self
                .blocks
                .get(&BlockKey::new(block.hash, lora))
                .map_or(&[][..], SmallVec::as_slice);
            found.visits += 1 + copies.len();
            if found.visits > MAX_VISITS {
                break;
            }
            let mut was_evicted = false;
            let mut was_cleared = false;
            let mut youngest = None;
            for copy in copies {
                let stream = self.streams.get(&copy.stream);
                if copy.is_expired(stream, now_ms.saturating_sub(RETENTION_MS)) {
                    continue;
                }
                was_evicted |= copy.tiers == 0;
                was_cleared |= copy.tiers != 0 && !copy.is_held(stream);
                let Some((stream, &matched)) = stream.zip(matched.get(&copy.stream)) else {
                    continue;
                };
                let last_use = last_uses.entry(copy.stream).or_default();
                if let Some(age) = copy.age(stream, block.position, matched, last_use) {
                    found.all.add(age, weight);
                    youngest = youngest.filter(|known| *known < age).or(Some(age));
                }
            }
            // Ignore an eviction age for a matched block. Such a block is cached, but the history
            // lacks the cached copy if the index loaded it from a snapshot.
            if let Some(age) =
                youngest.filter(|age| is_missed || matches!(age, BlockAge::Cached(_)))
            {
                found.youngest.add(age, weight);
            }
            if is_missed && was_evicted {
                found.evicted += weight;
            } else if is_missed && was_cleared {
                found.cleared += weight;
            }
        }
        found
    }

    /// Shrinks a history that is too large to seven eighths of its limit. O(1) if it is not.
    pub(super) fn enforce_limit(&mut self, now_ms: u64) {
        if self.copies <= self.max_copies {
            return;
        }
        let target = self.max_copies / 8 * 7;
        self.forget(now_ms.saturating_sub(RETENTION_MS));
        let an_hour_ago_ms = now_ms.saturating_sub(RECENT_MS);
        if self.copies > target {
            self.forget(an_hour_ago_ms);
        }
        while self.copies > target {
            self.threshold = self.threshold / 4 * 3;
            self.forget(an_hour_ago_ms);
        }
        self.blocks.shrink_to(self.max_copies);
    }

    /// Forgets the blocks that are no longer tracked, and those that were removed before
    /// `cutoff_ms`.
    fn forget(&mut self, cutoff_ms: u64) {
        self.copies = 0;
        self.blocks.retain(|block, copies| {
            copies.retain(|copy| {
                block.hash < self.threshold
                    && !copy.is_expired(self.streams.get(&copy.stream), cutoff_ms)
            });
            self.copies += copies.len();
            !copies.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_cover_each_tracked_block_once_and_do_not_depend_on_the_end_of_the_prefix() {
        let hashes: Vec<_> = (0..6000)
            .map(|position| SequenceHash(position % 3))
            .collect();
        let positions = |length: usize, threshold| {
            let spans: Vec<_> = spans_backwards(&hashes[..length], threshold).collect();
            let tracked = hashes[..length].iter().filter(|hash| hash.0 <= threshold);
            assert_eq!(
                spans.iter().map(|block| block.count).sum::<usize>(),
                tracked.count()
            );
            spans.iter().map(|block| block.position).collect::<Vec<_>>()
        };
        assert_eq!(positions(6000, u64::MAX).len(), 152);
        for threshold in [0, u64::MAX] {
            let whole = positions(6000, threshold);
            for length in 1..600 {
                assert!(
                    whole.ends_with(&positions(length, threshold)[1..]),
                    "{length}"
                );
            }
        }
    }
}
