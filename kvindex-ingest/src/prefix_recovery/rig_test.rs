//! One vLLM engine in an index, fed as a stream task would feed it.

use std::ops::Range;
use std::sync::Arc;

use kvindex_core::command::{Batch, StreamEvents};
use kvindex_core::engine::{GroupKind, Release};
use kvindex_core::hash::ExtraKey;
use kvindex_core::ids::Generation;
use kvindex_core::internal::SampleNeed;
use kvindex_core::internal::mirror::{HashProfile, MirrorLora, MirrorPrompt};
use kvindex_core::query::Tokens;
use kvindex_core::worker::CopyPolicy;
use kvindex_core::{
    BatchSeq, BlockRemoved, BlockStored, Command, DpRank, EngineBlockHash, EngineKind, EventBatch,
    Filter, IndexLimits, KvEvent, KvIndex, Prompt, Query, StreamId, WorkerId, WorkerMatch,
    WorkerSpec,
};

use super::sample::{SampledPrompt, TokenSample};
use super::{HashSettings, PrefixRecovery};

pub(super) const MODEL: &str = "m";
/// Tokens per block.
pub(super) const BLOCK: usize = 16;
pub(super) const ADAPTER_PATH: &str = "/adapters/sql";

pub(super) fn vllm(version: &str) -> WorkerSpec {
    WorkerSpec::new(WorkerId::new("engine").unwrap(), MODEL)
        .with_engine_version(Some(version.into()))
}

/// A request whose prompt has one block for each letter.
#[derive(Debug, Clone)]
pub(super) struct Request {
    pub(super) tokens: Vec<u32>,
    pub(super) salt: Option<&'static str>,
    pub(super) adapter: Option<&'static str>,
    /// How the engine hashes.
    pub(super) profile: HashProfile,
}

impl Request {
    pub(super) fn new(letters: &str) -> Self {
        Self {
            tokens: letters
                .bytes()
                .flat_map(|letter| [u32::from(letter); BLOCK])
                .collect(),
            salt: None,
            adapter: None,
            profile: HashProfile::parse("sha256", None, None, Some(Release::new(0, 36, 0)))
                .unwrap(),
        }
    }

    pub(super) fn query(&self) -> Query<'_> {
        let prompt = Prompt::tokens(Tokens::Ids(&self.tokens), self.salt, &[]);
        Query::new(MODEL, prompt).with_lora(self.adapter)
    }

    pub(super) fn hashes(&self) -> Vec<EngineBlockHash> {
        let tokens: Vec<u64> = self.tokens.iter().copied().map(u64::from).collect();
        let prompt = MirrorPrompt {
            cache_salt: self.salt,
            lora: self.adapter.map(|name| MirrorLora {
                name,
                id: None,
                path: Some(ADAPTER_PATH),
            }),
            ..MirrorPrompt::tokens(&tokens)
        };
        let mut hashes = Vec::new();
        self.profile
            .extend_block_hashes(&prompt, BLOCK, &mut hashes, usize::MAX)
            .unwrap();
        hashes.iter().map(|hash| hash.wire).collect()
    }

    /// Returns the event that stores some blocks on the device, in a group with full attention.
    pub(super) fn store(&self, blocks: Range<usize>) -> BlockStored {
        let hashes = self.hashes();
        let tokens = self.tokens[blocks.start * BLOCK..blocks.end * BLOCK].to_vec();
        let keys = |block: usize| {
            let salt = self.salt.filter(|_| block == 0);
            salt.map(|salt| ExtraKey::Text(salt.into()))
                .into_iter()
                .collect()
        };
        BlockStored::new(hashes[blocks.clone()].to_vec(), tokens, BLOCK as u32)
            .with_parent(blocks.start.checked_sub(1).map(|before| hashes[before]))
            .with_kind(Some(GroupKind::Full))
            .with_lora_name(self.adapter.map(Into::into))
            .with_carries_extra_keys(true)
            .with_extra_keys(blocks.map(keys).collect())
    }

    pub(super) fn stored(&self, blocks: Range<usize>) -> KvEvent {
        KvEvent::BlockStored(self.store(blocks))
    }

    pub(super) fn removed(&self, block: usize) -> KvEvent {
        KvEvent::BlockRemoved(BlockRemoved::new(vec![self.hashes()[block]]))
    }
}

pub(super) struct Rig {
    pub(super) index: Arc<KvIndex>,
    pub(super) recovery: Arc<PrefixRecovery>,
    pub(super) settings: HashSettings,
    pub(super) worker: WorkerSpec,
    /// Number of the engine's next batch.
    pub(super) next_seq: u64,
}

impl Rig {
    /// Registers an engine that has not published anything yet.
    pub(super) fn new(worker: WorkerSpec) -> Self {
        Self::sharing(
            Arc::new(KvIndex::new(IndexLimits::default())),
            Arc::default(),
            worker,
        )
    }

    /// Registers an SGLang that hashes like [`Request::new`].
    pub(super) fn sglang() -> Self {
        let worker = vllm("1.0.1").with_engine(EngineKind::Sglang);
        let mut rig = Self::new(worker.with_copies(CopyPolicy::Count));
        rig.settings.profile = Some(Request::new("").profile);
        rig
    }

    pub(super) fn sharing(
        index: Arc<KvIndex>,
        recovery: Arc<PrefixRecovery>,
        worker: WorkerSpec,
    ) -> Self {
        index.register(worker.clone()).unwrap();
        Self {
            index,
            recovery,
            settings: HashSettings::default(),
            worker,
            next_seq: 0,
        }
    }

    /// Misses 100 batches, and then applies one with an unrelated block, which shows the block
    /// size.
    pub(super) fn joined_late(mut self) -> Self {
        self.next_seq += 100;
        self.apply([Request::new("?").stored(0..1)]);
        self
    }

    pub(super) fn stream(&self) -> StreamId {
        StreamId {
            worker: self.worker.id.clone(),
            dp_rank: DpRank(0),
        }
    }

    /// Returns the engine's next batch as a command, and the number of inserted prefixes.
    pub(super) fn prepare(&mut self, events: impl Into<Vec<KvEvent>>) -> (Command, usize) {
        let stream = self.stream();
        let mut hasher = self.index.stream_hasher(&stream, Generation(0)).unwrap();
        let mut changes = hasher.hash(&EventBatch::new(events.into()));
        let inserted = self
            .recovery
            .insert_prefixes(&self.index, &stream, &hasher, &mut changes);
        let batch = Batch::new(BatchSeq(self.next_seq), changes);
        self.next_seq += 1;
        (
            Command::Events(StreamEvents::new(stream, Generation(0), [batch].into())),
            inserted,
        )
    }

    /// Applies the engine's next batch, and returns the number of inserted prefixes.
    pub(super) fn apply(&mut self, events: impl Into<Vec<KvEvent>>) -> usize {
        let (command, inserted) = self.prepare(events);
        assert_eq!(self.index.apply(&command).batches, 1);
        self.index.internal().check_invariants().unwrap();
        inserted
    }

    /// Offers a query as the worker's tenant, and hashes it. Returns true if it was sampled.
    pub(super) fn sample(&self, request: &Request) -> bool {
        let query = request.query().with_tenant(&self.worker.tenant);
        let lengths = || self.index.find(&query).unwrap().lengths;
        self.recovery.offer(&self.index, &query, lengths);
        self.hash_sample()
    }

    /// Like [`sample`](Self::sample), but regardless of the budget, and so of the clock.
    pub(super) fn force_sample(&self, request: &Request) {
        let query = request.query();
        let sample = TokenSample::new(&query, Tokens::Ids(&request.tokens), request.salt, &[]);
        self.recovery.enqueue(
            &query,
            SampledPrompt::Tokens(sample),
            SampleNeed::MissedEvents,
        );
        assert!(self.hash_sample());
    }

    /// Like [`sample`](Self::sample), for a query of SGLang's router.
    pub(super) fn sample_hashes(&self, hashes: &[EngineBlockHash]) -> bool {
        self.recovery
            .offer_engine_hashes(&self.index, &self.hash_query(hashes), 0);
        self.hash_sample()
    }

    pub(super) fn force_hash_sample(&self, hashes: Vec<EngineBlockHash>) {
        self.recovery.enqueue(
            &self.hash_query(&[]),
            SampledPrompt::EngineHashes(hashes),
            SampleNeed::MissedEvents,
        );
        assert!(self.hash_sample());
    }

    pub(super) fn matched_by_hashes(&self, hashes: &[EngineBlockHash]) -> usize {
        self.index.find(&self.hash_query(hashes)).unwrap().workers[0].matched_blocks
    }

    fn hash_query<'a>(&'a self, hashes: &'a [EngineBlockHash]) -> Query<'a> {
        Query::new(MODEL, Prompt::EngineHashes(hashes))
            .with_tenant(&self.worker.tenant)
            .with_block_size(Some(BLOCK as u32))
    }

    fn hash_sample(&self) -> bool {
        let Some(sample) = self.recovery.try_next_sample() else {
            return false;
        };
        self.recovery
            .hash(&self.index, &sample, |_| self.settings.clone());
        true
    }

    pub(super) fn find(&self, request: &Request, tier: Option<&str>) -> Option<WorkerMatch> {
        let query = request
            .query()
            .with_tenant(&self.worker.tenant)
            .with_filter(Filter::default().with_tier(tier));
        self.index.find(&query).unwrap().workers.pop()
    }

    /// Returns the matched blocks on a tier, or on all tiers.
    pub(super) fn matched_on(&self, request: &Request, tier: Option<&str>) -> usize {
        self.find(request, tier)
            .map_or(0, |found| found.matched_tokens / BLOCK)
    }

    pub(super) fn matched(&self, request: &Request) -> usize {
        self.matched_on(request, None)
    }
}
