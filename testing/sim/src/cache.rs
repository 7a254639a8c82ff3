//! Random events of an engine: the simulated engine's cache, with clears, duplicate copies and an
//! offload tier.

use kvindex_core::engine::ClearPolicy;
use kvindex_core::internal::mirror::{HashProfile, MirrorPrompt};
use kvindex_core::{BlockRemoved, BlockStored, EngineBlockHash, KvEvent, Tier};
use kvindex_emulator::model::BlockCache;
use std::cell::RefCell;
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::query::{BLOCK, tokens};
use crate::rng::Rng;

/// Number of copies of each block on each tier.
pub(crate) type Truth = BTreeMap<(Tier, EngineBlockHash), u32>;

/// Cache of one run of an engine.
#[derive(Debug)]
pub(crate) struct Cache {
    salt: Option<u64>,
    /// The vLLM hash of each prefix that was hashed so far.
    vllm_hashes: RefCell<BTreeMap<Vec<u8>, EngineBlockHash>>,
    capacity: usize,
    /// The tiers that a clear empties.
    cleared: ClearPolicy,
    eviction: BlockCache,
    /// Number of copies of each block.
    device: BTreeMap<Vec<u8>, u32>,
    host: BTreeMap<Vec<u8>, u64>,
    clock: u64,
}

impl Cache {
    /// Creates an empty cache. `salt` makes the block hashes differ from those of other runs, as a
    /// random seed does. Without one, they are vLLM's default hashes, from which missed prefixes
    /// can be recovered.
    #[must_use]
    pub(crate) fn new(salt: Option<u64>, capacity: usize, cleared: ClearPolicy) -> Self {
        let device = BTreeMap::new();
        let host = BTreeMap::new();
        Self {
            salt,
            vllm_hashes: RefCell::default(),
            capacity,
            cleared,
            eviction: BlockCache::new(capacity),
            device,
            host,
            clock: 0,
        }
    }

    fn engine_hash(&self, path: &[u8]) -> EngineBlockHash {
        if let Some(salt) = self.salt {
            return EngineBlockHash(xxh3_64_with_seed(path, salt));
        }
        let mut known = self.vllm_hashes.borrow_mut();
        *known
            .entry(path.to_vec())
            .or_insert_with(|| vllm_hash(path))
    }

    /// Returns the current content.
    #[must_use]
    pub(crate) fn truth(&self) -> Truth {
        let device = self
            .device
            .iter()
            .map(|(path, copies)| ((Tier::Device, self.engine_hash(path)), *copies));
        let host = self
            .host
            .keys()
            .map(|path| ((Tier::Host, self.engine_hash(path)), 1));
        device.chain(host).collect()
    }

    /// Runs one scheduler step and returns its events, which are published as one batch.
    pub(crate) fn step(&mut self, prompts: &[Vec<u8>], rng: &mut Rng) -> Vec<KvEvent> {
        self.clock += 1;
        let mut events = Vec::new();
        match rng.below(100) {
            0..2 => {
                self.device.clear();
                self.eviction = BlockCache::new(self.capacity);
                if self.cleared == ClearPolicy::AllTiers {
                    self.host.clear();
                }
                events.push(KvEvent::AllBlocksCleared);
            }
            2..8 => events.extend(self.copy(rng)),
            8..20 => events.extend(self.offload(rng)),
            _ => {}
        }
        if events.is_empty() {
            for _ in 0..=rng.below(2) {
                if let Some(path) = rng.pick(prompts) {
                    self.request(path, &mut events);
                }
            }
        }
        events
    }

    fn request(&mut self, path: &[u8], events: &mut Vec<KvEvent>) {
        let path = &path[..path.len().min(self.capacity)];
        let blocks: Vec<_> = (1..=path.len())
            .map(|len| self.engine_hash(&path[..len]).0)
            .collect();
        let hit = self.eviction.prefix(&blocks);
        let mut gone = Vec::new();
        for evicted in self
            .eviction
            .touch(&blocks)
            .into_iter()
            .map(EngineBlockHash)
        {
            let path = self
                .device
                .keys()
                .find(|path| self.engine_hash(path) == evicted)
                .cloned();
            let copies = path
                .and_then(|path| self.device.remove(&path))
                .expect("an evicted block was stored");
            gone.extend((0..copies).map(|_| evicted));
        }
        if !gone.is_empty() {
            events.push(removed(gone, Tier::Device));
        }
        if hit < path.len() {
            events.push(self.stored(path, hit, Tier::Device));
            for len in hit + 1..=path.len() {
                self.device.insert(path[..len].to_vec(), 1);
            }
        }
    }

    /// Stores a duplicate of a chain, as an engine does that computes the same prompt twice at
    /// once.
    fn copy(&mut self, rng: &mut Rng) -> Option<KvEvent> {
        let path = self.any(rng)?;
        for len in 1..=path.len() {
            *self.device.get_mut(&path[..len])? += 1;
        }
        Some(self.stored(&path, 0, Tier::Device))
    }

    /// Moves a block to host memory or back.
    fn offload(&mut self, rng: &mut Rng) -> Option<KvEvent> {
        if self.host.len() >= self.capacity / 2 {
            let (path, _) = self.host.iter().min_by_key(|(_, at)| **at)?;
            let path = path.clone();
            self.host.remove(&path);
            return Some(removed(vec![self.engine_hash(&path)], Tier::Host));
        }
        let path = self.any(rng)?;
        if self.host.contains_key(&path) {
            return None;
        }
        self.host.insert(path.clone(), self.clock);
        Some(self.stored(&path, path.len() - 1, Tier::Host))
    }

    fn any(&self, rng: &mut Rng) -> Option<Vec<u8>> {
        self.device
            .keys()
            .nth(rng.below(self.device.len()))
            .cloned()
    }

    fn stored(&self, path: &[u8], from: usize, tier: Tier) -> KvEvent {
        KvEvent::BlockStored(
            BlockStored::new(
                (from..path.len())
                    .map(|last| self.engine_hash(&path[..=last]))
                    .collect(),
                tokens(&path[from..]),
                BLOCK,
            )
            .with_parent((from > 0).then(|| self.engine_hash(&path[..from])))
            .with_tier(tier),
        )
    }
}

/// Returns vLLM's default hash of a prompt's last block.
fn vllm_hash(path: &[u8]) -> EngineBlockHash {
    let profile =
        HashProfile::parse("sha256", None, None, None).expect("the default profile is valid");
    let tokens: Vec<u64> = tokens(path).into_iter().map(u64::from).collect();
    let mut hashes = Vec::new();
    let hashed = profile.extend_block_hashes(
        &MirrorPrompt::tokens(&tokens),
        BLOCK as usize,
        &mut hashes,
        usize::MAX,
    );
    hashed.expect("a prompt of tokens can be hashed");
    hashes[path.len() - 1].wire
}

fn removed(block_hashes: Vec<EngineBlockHash>, tier: Tier) -> KvEvent {
    KvEvent::BlockRemoved(BlockRemoved::new(block_hashes).with_tier(tier))
}
