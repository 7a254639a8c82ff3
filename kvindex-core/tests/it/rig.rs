//! Helpers for creating commands and queries.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use kvindex_core::command::{Batch, StreamEvents};
use kvindex_core::engine::EngineProfile;
use kvindex_core::hash::BlockHasher;
use kvindex_core::ids::{Generation, Group, Registration};
use kvindex_core::internal::{Namespace, PreparedQuery, TierLengths, Version, grouped_lengths};
use kvindex_core::{
    BatchSeq, BlockRemoved, BlockStored, Command, DpRank, EngineBlockHash, EventBatch, Filter,
    KvEvent, KvIndex, Matches, Outcome, Prompt, Query, SequenceHash, StreamHasher, StreamId, Tier,
    WorkerId, WorkerMatch, WorkerSpec,
};

pub(crate) const MODEL: &str = "m";
pub(crate) const BLOCK: u32 = 2;

pub(crate) fn stream(worker: &str) -> StreamId {
    StreamId {
        worker: WorkerId::new(worker).unwrap(),
        dp_rank: DpRank(0),
    }
}

/// Returns the engine hash of a prefix. Different for each worker.
pub(crate) fn engine_hash(worker: &str, path: &[u8]) -> EngineBlockHash {
    let bytes = [worker.as_bytes(), &[0xff], path].concat();
    EngineBlockHash(xxhash_rust::xxh3::xxh3_64(&bytes))
}

/// Returns the tokens of a path. Each letter is one block.
pub(crate) fn tokens(path: &[u8]) -> Vec<u32> {
    path.iter()
        .flat_map(|letter| [u32::from(*letter), 7])
        .collect()
}

/// Returns an event that stores the blocks of `path` from block `from` on.
pub(crate) fn stored(worker: &str, path: &[u8], from: usize) -> BlockStored {
    BlockStored::new(
        (from..path.len())
            .map(|i| engine_hash(worker, &path[..=i]))
            .collect(),
        tokens(&path[from..]),
        BLOCK,
    )
    .with_parent((from > 0).then(|| engine_hash(worker, &path[..from])))
}

/// Returns an event that removes one copy of the last block of `path`.
pub(crate) fn removed(worker: &str, path: &[u8]) -> BlockRemoved {
    BlockRemoved::new(vec![engine_hash(worker, path)])
}

/// Returns a worker whose offload tiers store single blocks, as the oracle assumes.
pub(crate) fn spec(worker: &str) -> WorkerSpec {
    WorkerSpec::new(WorkerId::new(worker).unwrap(), MODEL).with_offload_chunk(Some(1))
}

/// Applies a batch with this number, as an embedding program does.
pub(crate) fn publish(index: &KvIndex, worker: &str, seq: u64, events: Vec<KvEvent>) -> Outcome {
    index
        .apply_batch(&stream(worker), BatchSeq(seq), &EventBatch::new(events))
        .unwrap()
}

/// Applies commands in tests that check their effect by queries, and not by their outcome.
pub(crate) trait Feed {
    fn feed(&self, command: &Command);
}

impl Feed for KvIndex {
    fn feed(&self, command: &Command) {
        _ = self.apply(command);
    }
}

/// An index to which batches are applied one at a time.
pub(crate) struct Rig {
    pub(crate) index: KvIndex,
    pub(crate) now_ms: u64,
}

impl Rig {
    pub(crate) fn new(workers: &[&str]) -> Self {
        let index = KvIndex::default();
        for worker in workers {
            index.register(spec(worker)).unwrap();
        }
        Self {
            index,
            now_ms: 1000,
        }
    }

    /// Applies the next batch of the worker's current generation.
    pub(crate) fn send(&mut self, worker: &str, events: Vec<KvEvent>) -> Outcome {
        let command = self.next_batch(worker, events);
        self.index.apply(&command)
    }

    /// Like [`Self::send`], for an engine with this profile.
    pub(crate) fn send_as(
        &mut self,
        worker: &str,
        events: Vec<KvEvent>,
        profile: &EngineProfile,
    ) -> Outcome {
        let command = self.batch_as(worker, events, profile);
        self.index.apply(&command)
    }

    /// Applies a command by the rules of a cluster version.
    pub(crate) fn apply_in(&self, version: Version, command: &Command) {
        _ = self
            .index
            .internal()
            .writer(0)
            .apply(command, version, None);
    }

    pub(crate) fn next_batch(&mut self, worker: &str, events: Vec<KvEvent>) -> Command {
        self.batch_as(worker, events, &EngineProfile::default())
    }

    fn batch_as(&mut self, worker: &str, events: Vec<KvEvent>, profile: &EngineProfile) -> Command {
        self.now_ms += 10;
        let stamp = self.index.stream(&stream(worker)).unwrap_or_default();
        let seq = BatchSeq(stamp.applied.map_or(0, |seq| seq.0 + 1));
        let batch = EventBatch::new(events);
        let changes = StreamHasher::new(*profile).hash(&batch);
        Command::Events(
            StreamEvents::new(
                stream(worker),
                stamp.generation,
                vec![Batch::new(seq, changes)].into(),
            )
            .with_at_ms(self.now_ms),
        )
    }

    pub(crate) fn store(&mut self, worker: &str, path: &str, from: usize) -> Outcome {
        self.send(
            worker,
            vec![KvEvent::BlockStored(stored(worker, path.as_bytes(), from))],
        )
    }

    pub(crate) fn remove(&mut self, worker: &str, path: &str) -> Outcome {
        self.send(
            worker,
            vec![KvEvent::BlockRemoved(removed(worker, path.as_bytes()))],
        )
    }

    pub(crate) fn restart(&mut self, worker: &str, generation: u64) -> Outcome {
        let generation = Generation(generation);
        let stream = stream(worker);
        let registration = Registration::default();
        self.index.apply(&Command::NewGeneration {
            stream,
            generation,
            at_ms: self.now_ms,
            registration,
        })
    }

    pub(crate) fn ask(&self, path: &str) -> Vec<WorkerMatch> {
        ask(&self.index, path.as_bytes())
    }

    /// Returns the number of blocks that one worker matches.
    pub(crate) fn hit(&self, worker: &str, path: &str) -> usize {
        let found = self.ask(path);
        found
            .iter()
            .find(|w| w.worker.id.as_str() == worker)
            .map_or(0, |w| w.matched_blocks)
    }
}

/// Returns digests of everything that affects queries, later commands and evictions.
pub(crate) fn state(index: &KvIndex) -> [u64; 2] {
    [index.internal().digest(), index.internal().layout_digest()]
}

pub(crate) fn ask(index: &KvIndex, path: &[u8]) -> Vec<WorkerMatch> {
    let tokens = tokens(path);
    index.find(&Query::tokens(MODEL, &tokens)).unwrap().workers
}

/// Moves an event to host memory.
pub(crate) fn on_host(mut event: KvEvent) -> KvEvent {
    match &mut event {
        KvEvent::BlockStored(stored) => stored.tier = Tier::Host,
        KvEvent::BlockRemoved(removed) => removed.tier = Tier::Host,
        _ => {}
    }
    event
}

/// Returns the sequence hashes of a path's blocks.
pub(crate) fn hashes(path: &[u8]) -> Vec<SequenceHash> {
    let tokens = tokens(path);
    let mut hasher = BlockHasher::new();
    let mut before = None;
    let hashes = tokens.chunks_exact(BLOCK as usize).map(|block| {
        before = Some(SequenceHash::chain(before, hasher.local(block, &[])));
        before.unwrap()
    });
    hashes.collect()
}

/// Returns a query by sequence hashes.
pub(crate) fn by_hashes(hashes: &[SequenceHash], block_size: u32) -> Query<'_> {
    Query::new(MODEL, Prompt::SequenceHashes(hashes)).with_block_size(Some(block_size))
}

/// A held block with known position.
#[derive(Debug)]
pub(crate) struct PlacedBlock {
    pub(crate) stream: StreamId,
    pub(crate) tier: Tier,
    pub(crate) group: Group,
    pub(crate) namespace: Namespace,
    pub(crate) hash: SequenceHash,
    pub(crate) copies: u32,
}

/// Returns the held blocks with known position.
pub(crate) fn placed(index: &KvIndex) -> impl Iterator<Item = PlacedBlock> {
    index.internal().held_blocks().filter_map(|held| {
        let (namespace, hash) = held.position?;
        Some(PlacedBlock {
            stream: held.stream,
            tier: held.tier,
            group: held.group,
            namespace,
            hash,
            copies: held.copies,
        })
    })
}

/// Checks that an answer without `top_k` is in order, and that its lengths are those of its
/// described streams.
fn check_lengths(found: &Matches) {
    let ranks = found
        .workers
        .iter()
        .map(|it| (Reverse(it.matched_tokens), &it.worker.id, it.dp_rank));
    assert!(
        ranks.is_sorted_by(|one, next| one < next),
        "out of order: {found:?}"
    );
    let compare = |lengths: Vec<(&StreamId, usize)>, tokens: &dyn Fn(&WorkerMatch) -> usize| {
        let mut lengths: Vec<_> = lengths
            .iter()
            .map(|(id, tokens)| (&id.worker, id.dp_rank, *tokens))
            .collect();
        let mut described: Vec<_> = found
            .workers
            .iter()
            .map(|it| (&it.worker.id, it.dp_rank, tokens(it)))
            .collect();
        lengths.sort_unstable();
        described.sort_unstable();
        assert_eq!(lengths, described, "{found:?}");
    };
    compare(found.lengths.iter().collect(), &|it| it.matched_tokens);
    for tier in [Tier::Device, Tier::Host] {
        compare(found.lengths.up_to(&tier).collect(), &|it| {
            let slowest = it.tiers.iter().rfind(|part| part.tier <= tier);
            slowest.map_or(0, |part| part.prefix_blocks * it.block_size as usize)
        });
    }
}

/// Checks that the short form of each match agrees with its row.
fn check_stamped_lengths(index: &KvIndex, query: &Query<'_>, all: &Matches) {
    let short = index
        .find(&query.clone().with_top_k(0).with_stamp_lengths(true))
        .unwrap();
    let mut found: Vec<_> = short.lengths.stamped().unwrap().collect();
    found.sort_by_key(|it| (Reverse(it.tokens), it.id));
    let found = found.iter().map(|it| {
        (
            &it.id.worker,
            it.id.dp_rank,
            it.tokens,
            it.device_tokens,
            it.block_size,
            it.stamp,
            it.doubts,
        )
    });
    let expected = all.workers.iter().map(|it| {
        let device = it.tiers.first().filter(|part| part.tier == Tier::Device);
        let device_tokens = device.map_or(0, |part| part.prefix_blocks * it.block_size as usize);
        (
            &it.worker.id,
            it.dp_rank,
            it.matched_tokens,
            device_tokens,
            it.block_size,
            it.stream,
            it.doubts,
        )
    });
    assert_eq!(
        found.into_iter().collect::<Vec<_>>(),
        expected.into_iter().collect::<Vec<_>>()
    );
}

/// Checks that the hashes of a prompt give the lengths of its unfiltered query, and that their
/// groups say the same.
fn check_grouped_lengths(index: &KvIndex, query: &Query<'_>, all: &Matches) {
    let keys = PreparedQuery::new(index, query)
        .unwrap()
        .into_keys(|| BLOCK);
    let lengths = index
        .internal()
        .lengths(query.tenant, query.model, query.lora, &keys)
        .unwrap();
    assert_eq!(lengths, all.lengths);

    let mut grouped = Vec::new();
    for (numbering, groups) in grouped_lengths(&lengths) {
        for group in groups {
            let TierLengths {
                device,
                host,
                disk,
                all,
                ..
            } = group.lengths;
            for number in group.numbers() {
                let id = numbering.ids()[number].clone().unwrap();
                grouped.push((id, [device, host, disk, all].map(|tokens| tokens as usize)));
            }
        }
    }
    grouped.sort_unstable();

    let mut expected = BTreeMap::<StreamId, [usize; 4]>::new();
    for (position, tier) in [Tier::Device, Tier::Host, Tier::Disk, Tier::External]
        .iter()
        .enumerate()
    {
        for (id, tokens) in all.lengths.up_to(tier).filter(|(_, tokens)| *tokens > 0) {
            expected.entry(id.clone()).or_default()[position] = tokens;
        }
    }
    assert_eq!(grouped, expected.into_iter().collect::<Vec<_>>());
}

/// Returns the tokens of a prompt that a worker holds on its host tier alone, as a node reads them
/// for a pull.
pub(crate) fn host_tokens(index: &KvIndex, query: &Query<'_>, worker: &str) -> usize {
    let keys = PreparedQuery::new(index, query)
        .unwrap()
        .into_keys(|| BLOCK);
    let lengths = index
        .internal()
        .host_lengths(query.tenant, query.model, &keys)
        .unwrap();
    for (numbering, groups) in grouped_lengths(&lengths) {
        for group in groups {
            let mut ids = group.numbers().map(|number| &numbering.ids()[number]);
            if ids.any(|id| id.as_ref().unwrap().worker.as_str() == worker) {
                return group.lengths.host as usize;
            }
        }
    }
    0
}

/// Returns the full answer. Checks that its lengths agree with it, and so do the answers with
/// `top_k` and candidates.
pub(crate) fn find_checked(index: &KvIndex, query: &Query<'_>) -> Matches {
    let all = index.find(query).unwrap();
    check_lengths(&all);
    check_stamped_lengths(index, query, &all);
    if query.filter == Filter::default() && query.min_blocks == 0 {
        check_grouped_lengths(index, query, &all);
    }
    for top_k in [0, 1, 2, 20]
        .into_iter()
        .filter(|top_k| *top_k <= all.workers.len())
    {
        let few = index.find(&query.clone().with_top_k(top_k)).unwrap();
        assert_eq!(few.workers, all.workers[..top_k]);
        assert_eq!(few.lengths, all.lengths);
    }
    let candidates: Vec<&str> = all
        .workers
        .iter()
        .map(|it| it.worker.id.as_str())
        .step_by(2)
        .collect();
    let filter = query.filter.with_candidates(&candidates);
    let chosen = index.find(&query.clone().with_filter(filter)).unwrap();
    check_lengths(&chosen);
    let wanted = all
        .workers
        .iter()
        .filter(|it| candidates.contains(&it.worker.id.as_str()));
    assert_eq!(chosen.workers, wanted.cloned().collect::<Vec<_>>());
    all
}

/// Checks that all forms of the answer for a path agree, and that its hashes match as much as its
/// tokens.
pub(crate) fn compare_lengths(index: &KvIndex, path: &[u8]) {
    let by_tokens = find_checked(index, &Query::tokens(MODEL, &tokens(path)));
    assert_eq!(
        find_checked(index, &by_hashes(&hashes(path), BLOCK)).lengths,
        by_tokens.lengths
    );
}

/// Evicts at least `entries` entries, as a node above its size limit does.
pub(crate) fn evict(index: &KvIndex, entries: usize) -> Outcome {
    let plan = eviction(index, entries);
    plan.iter().fold(Outcome::default(), |mut all, command| {
        all += index.apply(command);
        all
    })
}

/// Returns commands that evict at least `entries` entries.
pub(crate) fn eviction(index: &KvIndex, entries: usize) -> Vec<Command> {
    let keep = index.entry_count().saturating_sub(entries);
    index.internal().plan_eviction(
        &index.internal().eviction_to_entries(keep, |_| true),
        77,
        |_| true,
    )
}
