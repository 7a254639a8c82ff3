//! An observer has no influence on the state.

use bytes::Bytes;
use std::sync::Arc;

use kvindex_core::command::{Batch, GapPolicy, StreamEvents};
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::internal::replication::{Entry, LogPosition, ShardCommand};
use kvindex_core::internal::{StreamRange, Version};
use kvindex_core::replication::ShardId;
use kvindex_core::{
    BatchSeq, BlockStored, Command, DpRank, EngineBlockHash, EventBatch, IndexLimits, KvEvent,
    StreamHasher, StreamId, WorkerId,
};
use kvindex_engines::workers::{RawWorker, WorkerDefinition};

use super::{
    Event, HostCommand, IfDifferent, Machine, Observer, State, WorkerChange, WorkerOrigin,
};

const SHARD: ShardId = ShardId(0);

/// Collects the kinds of events. Panics at each event if `panics` is set.
#[derive(Default)]
struct Witness {
    panics: bool,
    kinds: Vec<&'static str>,
}

impl Observer for Witness {
    fn observe(&mut self, event: Event<'_>) {
        self.kinds.push(match event {
            Event::Applying(..) => "applying",
            Event::Changed(_) => "changed",
            Event::Applied(..) => "applied",
            Event::Panicked(..) => "panicked",
            Event::Unlocked => "unlocked",
            Event::Registering(_) => "registering",
            Event::Imported(_) => "imported",
            Event::StreamsEnded(_) => "streams ended",
            Event::RegistryChanged(_) => "registry changed",
            Event::PushRefused(..) => "push refused",
            Event::ObserverPanicked(_) => "observer panicked",
        });
        assert!(!self.panics, "a bug in a statistic");
    }
}

fn definition(worker: &str, model: &str) -> WorkerDefinition {
    let raw = RawWorker {
        worker_id: worker.into(),
        model: model.into(),
        ..RawWorker::default()
    };
    raw.check(GapPolicy::Purge).unwrap()
}

fn change(change: WorkerChange) -> ShardCommand {
    ShardCommand::Host(HostCommand::Worker(change).to_bytes())
}

fn register(worker: &str, model: &str) -> ShardCommand {
    change(WorkerChange::Register {
        definition: Box::new(definition(worker, model)),
        origin: WorkerOrigin::Registered,
        if_different: IfDifferent::Replace,
    })
}

/// Returns a batch with three blocks, for the worker that the entry `registered_at` has registered.
fn events(worker: &str, registered_at: u64, seq: u64) -> StreamEvents {
    let hashes = (0..3).map(|block| EngineBlockHash(10 * seq + block));
    let stored = BlockStored::new(hashes.collect(), vec![seq as u32; 3], 1);
    let spec = definition(worker, "m").spec;
    let batch = EventBatch::new(vec![KvEvent::BlockStored(stored)]);
    let changes = StreamHasher::new(spec.profile()).hash(&batch);
    let batches = [Batch::new(BatchSeq(seq), changes)].into();
    StreamEvents::new(StreamId::new(spec.id, DpRank(0)), Generation(0), batches)
        .with_registration(Registration(registered_at))
}

/// Applies a log, and copies the result by a snapshot. Returns each entry's answer and the digest
/// after it.
fn history(observer: &mut Witness) -> Vec<(Bytes, u64)> {
    let publish = |events| {
        change(WorkerChange::Publish {
            events: Box::new(events),
        })
    };
    let worker = |id| WorkerId::new(id).unwrap();
    let log = [
        register("a", "m"),
        register("b", "m"),
        register("c", "m"),
        ShardCommand::Index(Command::Events(events("a", 1, 0))),
        publish(events("b", 2, 0)),
        publish(events("b", 2, 5)),
        publish(events("c", 3, 0)),
        change(WorkerChange::Clear {
            worker: worker("b"),
            at_ms: 1,
        }),
        register("c", "other"),
        change(WorkerChange::Unregister {
            worker: worker("b"),
        }),
    ];
    let [state, copy] = [(); 2].map(|()| Arc::new(State::new(1, IndexLimits::default())));
    let machine = Machine::new(Arc::clone(&state), 1);
    let mut history = Vec::new();
    for (index, command) in (1..).zip(log) {
        let entry = Entry {
            version: Version::NEWEST,
            commands: vec![command],
        };
        let at = LogPosition { term: 1, index };
        let answer = machine.apply(SHARD, at, entry, observer).unwrap();
        history.push((answer, state.shard_digest(0)));
    }
    assert_eq!(state.index().entry_count(), 3);

    let piece = machine.export(SHARD, None, usize::MAX).bytes;
    Machine::new(Arc::clone(&copy), 1)
        .import(SHARD, &StreamRange::default(), &piece, observer)
        .unwrap();
    assert_eq!(copy.shard_digest(0), state.shard_digest(0));
    history
}

#[test]
fn observer_that_always_panics_changes_no_answer_and_no_digest() {
    let mut healthy = Witness::default();
    let mut broken = Witness {
        panics: true,
        ..Witness::default()
    };
    assert_eq!(history(&mut broken), history(&mut healthy));

    // The broken observer still gets every event, and hears of each of its panics.
    let kinds = healthy.kinds.iter();
    let expected: Vec<_> = kinds
        .flat_map(|kind| [*kind, "observer panicked"])
        .collect();
    assert_eq!(broken.kinds, expected);
    healthy.kinds.sort_unstable();
    healthy.kinds.dedup();
    assert_eq!(healthy.kinds.len(), 9, "{:?}", healthy.kinds);
}
