//! Recorded engines replayed into an index: the real decoder, the real sealing, the real index.

use kvindex_core::command::{Batch, StreamEvents};
use kvindex_core::engine::{ClearPolicy, GroupKind, GroupSpec, HiddenIdentity};
use kvindex_core::ids::{Generation, Group};
use kvindex_core::{
    BatchSeq, Command, DpRank, EngineKind, EventBatch, IndexLimits, KvIndex, StreamId, WorkerId,
    WorkerSpec,
};
use kvindex_emulator::recording::{EventGroupKind, GroupHeader, Header, Record};
use kvindex_ingest::decode::decode;
use kvindex_ingest::internal::PrefixRecovery;

/// The model that the recorded engines are registered with.
pub(super) const MODEL: &str = "m";

/// Optional settings of a worker's registration.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Setting {
    pub(super) cleared: ClearPolicy,
    pub(super) hidden_identity: HiddenIdentity,
    /// Whether the chunk size of an offload tier is learned from events instead of registered.
    pub(super) learn_chunk: bool,
    /// Whether the registration contains the KV-cache groups even if the events do.
    pub(super) register_groups: bool,
}

/// An index, and the state of each recorded engine in it.
pub(super) struct Replayed {
    pub(super) index: KvIndex,
    pub(super) recovery: PrefixRecovery,
    /// Number of prefixes that `recovery` has inserted.
    pub(super) recovered: usize,
    streams: Vec<StreamId>,
    generations: Vec<u64>,
    next: Vec<u64>,
}

impl Replayed {
    pub(super) fn new(header: &Header, setting: Setting) -> Self {
        let specs: Vec<WorkerSpec> = (0..header.engines.len())
            .map(|e| worker_spec(header, e, setting))
            .collect();
        let index = KvIndex::new(IndexLimits::default());
        for spec in &specs {
            index.register(spec.clone()).unwrap();
        }
        let rank = |e: usize| DpRank(header.engines[e].dp_rank);
        let streams = (0..specs.len()).map(|e| StreamId {
            worker: specs[e].id.clone(),
            dp_rank: rank(e),
        });
        Self {
            streams: streams.collect(),
            generations: vec![0; specs.len()],
            next: vec![0; specs.len()],
            index,
            recovery: PrefixRecovery::default(),
            recovered: 0,
        }
    }

    /// Applies one message.
    pub(super) fn apply(&mut self, record: &Record) {
        self.apply_as(record, &[decode(&record.payload).unwrap().batch]);
    }

    /// Applies `batches` in place of one message.
    pub(super) fn apply_as(&mut self, record: &Record, batches: &[EventBatch]) {
        let engine = record.engine as usize;
        self.follow_restart(record);
        let stream = &self.streams[engine];
        let generation = Generation(self.generations[engine]);
        for batch in batches {
            let mut hasher = self.index.stream_hasher(stream, generation).unwrap();
            let mut changes = hasher.hash(batch);
            self.recovered +=
                self.recovery
                    .insert_prefixes(&self.index, stream, &hasher, &mut changes);
            let batch = Batch::new(BatchSeq(self.next[engine]), changes);
            self.next[engine] += 1;
            let events = StreamEvents::new(stream.clone(), generation, [batch].into())
                .with_at_ms(record.t_us / 1000);
            let outcome = self.index.apply(&Command::Events(events));
            assert_eq!((outcome.batches, outcome.duplicates), (1, 0));
        }
    }

    /// Misses one message.
    pub(super) fn skip(&mut self, record: &Record) {
        self.follow_restart(record);
        self.next[record.engine as usize] += 1;
    }

    /// Starts a new generation if a message's sequence number starts again, as the sequencer does.
    fn follow_restart(&mut self, record: &Record) {
        let engine = record.engine as usize;
        if record.seq == 0 && self.next[engine] > 0 {
            self.generations[engine] += 1;
            self.next[engine] = 0;
        }
    }

    /// Returns the worker and rank of an engine.
    pub(super) fn stream(&self, engine: usize) -> &StreamId {
        &self.streams[engine]
    }
}

fn worker_spec(header: &Header, engine: usize, setting: Setting) -> WorkerSpec {
    let recorded = &header.engines[engine];
    let mut spec = WorkerSpec::new(WorkerId::new(recorded.name.clone()).unwrap(), MODEL);
    spec.engine = match header.engine {
        kvindex_emulator::recording::EngineKind::Vllm => EngineKind::Vllm,
        kvindex_emulator::recording::EngineKind::Sglang => EngineKind::Sglang,
    };
    spec.engine_version = Some(header.version.to_string());
    // The events of all other engines contain the groups, so the index must learn them from there.
    if header.lacks_group_kinds() || setting.register_groups {
        spec.groups = (0..)
            .zip(&recorded.groups)
            .map(|(at, group)| group_spec(at, group))
            .collect();
    }
    spec.cleared = setting.cleared;
    spec.hidden_identity = setting.hidden_identity;
    spec.offload_chunk = header
        .offload_chunk()
        .filter(|blocks| *blocks > 1 && !setting.learn_chunk);
    spec
}

fn group_spec(at: u16, group: &GroupHeader) -> GroupSpec {
    let kind = match group.event_kind() {
        Some(EventGroupKind::FullAttention) => GroupKind::Full,
        Some(EventGroupKind::SlidingWindow) => GroupKind::SlidingWindow,
        Some(EventGroupKind::Mamba) => GroupKind::Mamba,
        // Only the layers of a DFlash drafter have a kind that events do not contain.
        None => GroupKind::DrafterWindow,
    };
    GroupSpec::new(Group(at), kind, group.block_size).with_sliding_window(group.sliding_window)
}
