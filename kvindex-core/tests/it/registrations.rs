//! Commands created for one registration of a worker have no effect on another.

use kvindex_core::command::{Batch, EvictedBlocks, GapPolicy, StreamEvents};
use kvindex_core::engine::EngineProfile;
use kvindex_core::ids::{Generation, Group, Registration};
use kvindex_core::{
    BatchSeq, Command, Coverage, EngineBlockHash, EventBatch, IndexLimits, KvEvent, KvIndex,
    Outcome, StreamHasher, Tier, WorkerId,
};

use crate::rig::{Feed, Rig, engine_hash, spec, state, stored, stream};

/// Returns the outcome of a command for another registration.
fn another() -> Outcome {
    let mut outcome = Outcome::default();
    outcome.other_registration = 1;
    outcome
}

fn register(index: &KvIndex, number: u64) {
    index.feed(&Command::Register(
        Box::new(spec("a")),
        Registration(number),
    ));
}

fn worker() -> WorkerId {
    WorkerId::new("a").unwrap()
}

fn batch(seq: u64, registration: u64) -> Command {
    let event = KvEvent::BlockStored(stored("a", b"xy", 0));
    let batch = EventBatch::new(vec![event]);
    let changes = StreamHasher::new(EngineProfile::default()).hash(&batch);
    Command::Events(
        StreamEvents::new(
            stream("a"),
            Generation(0),
            vec![Batch::new(BatchSeq(seq), changes)].into(),
        )
        .with_at_ms(5)
        .with_registration(Registration(registration)),
    )
}

/// Returns one command of each kind that changes a stream.
fn stream_commands(registration: u64) -> [Command; 4] {
    let generation = Generation(0);
    let at_ms = 5;
    let number = Registration(registration);
    let first = BatchSeq(0);
    let last = BatchSeq(9);
    let policy = GapPolicy::Purge;
    [
        batch(7, registration),
        Command::NewGeneration {
            stream: stream("a"),
            generation: Generation(3),
            at_ms,
            registration: number,
        },
        Command::Gap {
            stream: stream("a"),
            generation,
            first,
            last,
            policy,
            at_ms,
            registration: number,
        },
        Command::Evict(
            EvictedBlocks::new(
                stream("a"),
                generation,
                Tier::Device,
                Group(0),
                vec![EngineBlockHash(0), engine_hash("a", b"x")],
            )
            .with_at_ms(at_ms)
            .with_registration(number),
        ),
    ]
}

/// Regression test: a batch proposed by an earlier leader arrived after its worker had been
/// unregistered and registered again. It was applied as the first batch of the new registration,
/// without detecting a gap.
#[test]
fn late_batch_of_an_earlier_registration_is_ignored() {
    let index = KvIndex::default();
    register(&index, 3);
    assert_eq!(index.apply(&batch(0, 3)).batches, 1);
    index.feed(&Command::Unregister { worker: worker() });
    register(&index, 8);
    let before = index.internal().digest();
    assert_eq!(index.apply(&batch(1, 3)), another());
    assert_eq!(
        (index.internal().digest(), index.stream(&stream("a"))),
        (before, None)
    );
    assert_eq!(index.apply(&batch(0, 8)).batches, 1);
    let stamp = index.stream(&stream("a")).unwrap();
    assert_eq!(
        (stamp.applied, stamp.coverage),
        (Some(BatchSeq(0)), Coverage::Complete)
    );
}

#[test]
fn commands_of_other_registrations_do_not_change_a_stream() {
    let index = KvIndex::default();
    register(&index, 8);
    index.feed(&batch(0, 8));
    let before = state(&index);
    for other in [3, 9] {
        for command in stream_commands(other) {
            assert_eq!(index.apply(&command), another(), "{command:?}");
        }
    }
    assert_eq!(state(&index), before);
    for command in stream_commands(8).into_iter().rev() {
        assert_eq!(index.apply(&command).other_registration, 0, "{command:?}");
    }
}

#[test]
fn reregistered_worker_keeps_its_registration_number() {
    let index = KvIndex::default();
    register(&index, 3);
    index.feed(&batch(0, 3));
    register(&index, 8);
    assert_eq!(
        index.internal().registration(&worker()),
        Some(Registration(3))
    );
    assert_eq!(index.apply(&batch(1, 3)).batches, 1);
}

#[test]
fn snapshots_and_exports_keep_registration_numbers() {
    let index = KvIndex::default();
    register(&index, 3);
    let silent = KvIndex::restore(&index.snapshot(), IndexLimits::default()).unwrap();
    index.feed(&batch(0, 3));
    let restored = KvIndex::restore(&index.snapshot(), IndexLimits::default()).unwrap();
    let shared = KvIndex::default();
    shared.import(&index.export(&[worker()])).unwrap();
    assert_eq!(
        [restored.internal().digest(), shared.internal().digest()],
        [index.internal().digest(); 2]
    );
    for index in [silent, restored, shared] {
        assert_eq!(
            index.internal().registration(&worker()),
            Some(Registration(3))
        );
        assert_eq!(index.apply(&batch(1, 2)), another());
        assert_eq!(index.apply(&batch(1, 3)).batches, 1);
    }
}

#[test]
fn digest_covers_the_registration_number() {
    let digest = |number| {
        let index = KvIndex::default();
        register(&index, number);
        index.internal().digest()
    };
    assert_eq!(digest(3), digest(3));
    assert_ne!(digest(3), digest(4));
}

#[test]
fn commands_without_registration_number_are_accepted() {
    let index = KvIndex::default();
    register(&index, 3);
    assert_eq!(
        index.apply(&batch(0, 0)).batches,
        1,
        "logs of older releases have no numbers"
    );
    let mut rig = Rig::new(&["a"]);
    assert_eq!(rig.index.apply(&batch(0, 3)), another());
    assert_eq!(rig.store("a", "xy", 0).batches, 1);
}

#[test]
fn worker_with_an_unsupported_engine_is_refused_and_removed() {
    let sglang = |version: &str| {
        spec("s")
            .with_engine(kvindex_core::EngineKind::Sglang)
            .with_engine_version(Some(version.into()))
    };
    let error = sglang("0.5.5").validate().unwrap_err();
    assert!(error.to_string().contains("0.5.6 or later"), "{error}");
    let index = KvIndex::default();
    let id = sglang("0.5.6").id;
    for (version, is_supported) in [("0.5.5", false), ("0.5.6", true), ("0.5.5", false)] {
        let outcome = index.apply(&Command::register(sglang(version)));
        assert_eq!(outcome.unsupported_engine, u64::from(!is_supported));
        assert_eq!(index.internal().registration(&id).is_some(), is_supported);
    }
}
