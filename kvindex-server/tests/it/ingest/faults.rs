//! Lost batches and faulty replay sockets: batches that cannot be recovered are declared lost, and
//! nothing else is affected.

use kvindex_core::BatchSeq;
use kvindex_core::ids::Generation;
use kvindex_emulator::recording::{Faults, Publisher, PublisherOptions, ReplayFault, SeqRange};
use kvindex_ingest::internal::StartMode;
use kvindex_ingest::{Resume, SyncPhase};
use kvindex_testkit::engine::EventSocket;
use kvindex_testkit::{ReservedPort, wait};
use xxhash_rust::xxh3::xxh3_64;

use crate::ingest::rig::{
    LED, Replay, Rig, View, assert_exact, follow, follow_with, impatient, quick, recording,
    subscription, truth, without_replay_timers,
};

fn with(faults: Faults) -> PublisherOptions {
    PublisherOptions {
        faults,
        ..PublisherOptions::default()
    }
}

/// Plays `basic`, where batches 5 to 7 of engine 0 are not published and its replay socket is
/// faulty. Returns the batches declared lost. Engine 1 must not be affected.
fn lost_with(faults: Faults) -> (Vec<u64>, Rig) {
    let config = if faults.replay.is_empty() {
        quick()
    } else {
        impatient()
    };
    let (publisher, rig) = follow_with(config, "basic", with(faults), Replay::Used);
    publisher.play_all().unwrap();
    let expected = truth(publisher.recording(), 0, publisher.position());
    rig.wait_live(0, expected.len() as u64);
    let view = rig.view(0);
    for (seq, batch) in view.batches.iter().filter(|(_, batch)| batch.is_some()) {
        assert_eq!(Some(batch), expected.get(seq), "batch {seq}");
    }
    let other = truth(publisher.recording(), 1, publisher.position());
    rig.wait_live(1, other.len() as u64);
    assert_eq!(rig.view(1).batches, other);
    (view.lost(), rig)
}

fn dropped_with(fault: ReplayFault) -> (Vec<u64>, Rig) {
    let drop = vec![SeqRange::new(0, 5..=7)];
    lost_with(Faults {
        drop,
        replay: [(0, fault)].into(),
        ..Faults::default()
    })
}

#[test]
fn batches_missing_from_the_replay_are_a_gap() {
    let (lost, rig) = lost_with(Faults {
        lose: vec![SeqRange::new(0, 5..=7)],
        ..Faults::default()
    });
    assert_eq!(lost, [5, 6, 7]);
    assert_eq!(
        (
            rig.ingest.counters().gaps.get(),
            rig.ingest.counters().gap_batches.get()
        ),
        (1, 3)
    );
    assert_eq!(rig.status(0).gaps, 1);
}

#[test]
fn without_a_replay_socket_every_drop_is_a_gap() {
    let faults = Faults {
        drop: vec![SeqRange::new(0, 5..=7)],
        ..Faults::default()
    };
    let (publisher, rig) = follow("basic", with(faults), Replay::Unused);
    publisher.play_all().unwrap();
    rig.wait_live(
        0,
        truth(publisher.recording(), 0, publisher.position()).len() as u64,
    );
    assert_eq!(rig.view(0).lost(), [5, 6, 7]);
}

#[test]
fn invalid_replay_loses_only_the_missing_batches() {
    let (lost, rig) = dropped_with(ReplayFault::Garbage);
    assert_eq!(lost, [5, 6, 7]);
    assert!(rig.ingest.counters().replays_failed.get() > 0);
}

#[test]
fn silent_replay_socket_loses_only_the_missing_batches() {
    let (lost, rig) = dropped_with(ReplayFault::Silent);
    assert_eq!(lost, [5, 6, 7]);
    assert!(rig.ingest.counters().replays_failed.get() > 0);
}

#[test]
fn a_replay_without_end_marker_still_fills_the_gap() {
    let faults = Faults {
        drop: vec![SeqRange::new(0, 5..=7)],
        ..Faults::default()
    };
    let (publisher, rig) =
        follow_with(without_replay_timers(), "basic", with(faults), Replay::Used);
    rig.wait_live(0, 0);
    publisher
        .set_replay_fault(0, ReplayFault::NoEndMarker)
        .unwrap();
    // Batch 8 reveals the gap. Later batches would wait for the end of the replay.
    let mut records = publisher.recording().records.iter();
    let end = 1 + records
        .position(|record| record.engine == 0 && record.seq == 8)
        .unwrap();
    publisher.play_until(end).unwrap();
    rig.wait("batch 8 is applied", |rig| rig.view(0).next() == 9);
    assert_eq!(rig.view(0).batches, truth(publisher.recording(), 0, end));
}

#[test]
fn a_lost_tail_is_found_while_the_engine_is_idle() {
    let last = truth(&recording("basic"), 0, usize::MAX).len() as u64 - 1;
    let faults = Faults {
        drop: vec![SeqRange::new(0, last - 2..=last)],
        ..Faults::default()
    };
    let (publisher, rig) = follow("basic", with(faults), Replay::Used);
    publisher.play_all().unwrap();
    assert_exact(&publisher, &rig);
    assert_eq!(rig.ingest.counters().gaps.get(), 0);
    assert_eq!(publisher.stats().dropped, 3);
}

#[test]
fn restart_without_new_batches_is_detected() {
    let (publisher, rig) = follow("basic", PublisherOptions::default(), Replay::Used);
    publisher.play_until(40).unwrap();
    assert_exact(&publisher, &rig);
    publisher.restart(0).unwrap();
    rig.wait("new generation", |rig| {
        rig.status(0).generation == Generation(1)
    });
    assert_eq!(
        rig.view(0).batches.len(),
        0,
        "the new generation has no batches yet"
    );
    rig.wait_live(0, 0);
}

#[test]
fn short_replay_buffer_leaves_a_gap_at_the_start() {
    let options = PublisherOptions {
        buffer_steps: 10,
        ..PublisherOptions::default()
    };
    let (publisher, first) = follow("basic", options, Replay::Used);
    publisher.play_all().unwrap();
    assert_exact(&publisher, &first);
    let late = Rig::start(quick());
    let engine = &publisher.endpoints()[0];
    late.ingest
        .subscribe(subscription(0, &engine.publish, Some(&engine.replay)), LED)
        .unwrap();
    let expected = truth(publisher.recording(), 0, publisher.position());
    late.wait_live(0, expected.len() as u64);
    assert_eq!(
        (late.view(0).applied(), late.view(0).lost().len()),
        (10, expected.len() - 10)
    );
}

#[test]
fn a_restored_stream_is_rebuilt_from_the_replay() {
    let (publisher, first) = follow("basic", PublisherOptions::default(), Replay::Used);
    publisher.play_all().unwrap();
    assert_exact(&publisher, &first);
    let later = Rig::start(quick());
    let engine = &publisher.endpoints()[0];
    // Nothing proves that the engine is still in the index's generation.
    let resume = Resume::new(Generation(0)).with_applied(BatchSeq(3));
    let source = subscription(0, &engine.publish, Some(&engine.replay));
    later
        .ingest
        .subscribe(source, StartMode::Led(Some(resume)))
        .unwrap();
    later.wait("rebuilt", |rig| rig.view(0).generation == 1);
    let expected = truth(publisher.recording(), 0, publisher.position());
    later.wait_live(0, expected.len() as u64);
    assert_eq!(later.view(0).batches, expected);
}

/// Starts a service with `view` as the index state of engine 0, and the digest of that engine's
/// last batch.
fn restored(view: View, publisher: &Publisher, replay: Replay) -> Rig {
    let last = publisher
        .recording()
        .records
        .iter()
        .take(publisher.position())
        .rfind(|r| r.engine == 0)
        .unwrap();
    let resume = Resume::new(Generation(view.generation))
        .with_applied(BatchSeq(last.seq))
        .with_payload_digest(xxh3_64(&last.payload));
    let later = Rig::start(quick());
    later.restore(0, view);
    let source = replay.subscription(&publisher.endpoints()[0]);
    later
        .ingest
        .subscribe(source, StartMode::Led(Some(resume)))
        .unwrap();
    later.wait("connected", |rig| rig.is_connected(0));
    later
}

#[test]
fn restored_stream_continues_if_the_replay_has_the_last_batch() {
    let (publisher, first) = follow("basic", PublisherOptions::default(), Replay::Used);
    publisher.play_until(40).unwrap();
    assert_exact(&publisher, &first);
    let later = restored(first.view(0), &publisher, Replay::Used);
    let known = truth(publisher.recording(), 0, 40).len() as u64;
    later.wait_live(0, known);
    publisher.play_all().unwrap();
    let expected = truth(publisher.recording(), 0, publisher.position());
    later.wait_live(0, expected.len() as u64);
    assert_eq!(
        (later.view(0).generation, later.view(0).batches),
        (0, expected.clone())
    );
    assert_eq!(
        later.ingest.counters().applied.get(),
        expected.len() as u64 - known,
        "no batch was applied twice"
    );
}

#[test]
fn restored_stream_continues_without_replay_at_the_next_number() {
    let options = PublisherOptions {
        subscribers: 2,
        ..PublisherOptions::default()
    };
    let publisher = Publisher::start(recording("basic"), options).unwrap();
    publisher.play_until(40).unwrap();
    let first = Rig::start(quick());
    for engine in publisher.endpoints() {
        first
            .ingest
            .subscribe(
                subscription(engine.engine, &engine.publish, Some(&engine.replay)),
                LED,
            )
            .unwrap();
    }
    assert_exact(&publisher, &first);
    let later = restored(first.view(0), &publisher, Replay::Unused);
    assert_eq!(
        later.status(0).phase,
        SyncPhase::Unverified,
        "nothing received yet"
    );
    // Its subscription must have reached the publisher, because earlier batches are lost without a
    // replay socket. The publisher waits for two subscribers of every engine.
    for engine in &publisher.endpoints()[1..] {
        later
            .ingest
            .subscribe(subscription(engine.engine, &engine.publish, None), LED)
            .unwrap();
    }
    assert!(publisher.wait_for_subscribers(wait::TIMEOUT));
    publisher.play_all().unwrap();
    let expected = truth(publisher.recording(), 0, publisher.position());
    later.wait_live(0, expected.len() as u64);
    assert_eq!(
        (later.view(0).generation, later.view(0).batches),
        (0, expected)
    );
}

#[test]
fn restored_stream_is_rebuilt_if_the_engine_restarted() {
    let (publisher, first) = follow("basic", PublisherOptions::default(), Replay::Used);
    publisher.play_until(40).unwrap();
    assert_exact(&publisher, &first);
    let before_restart = first.view(0);
    publisher.restart(0).unwrap();
    let later = restored(before_restart, &publisher, Replay::Used);
    later.wait("rebuilt", |rig| rig.status(0).generation == Generation(1));
    assert_eq!(later.view(0).batches.len(), 0);
}

#[test]
fn late_engine_is_found_and_its_end_detected() {
    let (publisher, rig) = follow("basic", PublisherOptions::default(), Replay::Used);
    let port = ReservedPort::new().unwrap();
    rig.ingest
        .subscribe(
            subscription(7, &format!("tcp://{}", port.address()), None),
            LED,
        )
        .unwrap();
    publisher.play_all().unwrap();
    assert_exact(&publisher, &rig);
    let status = rig.status(7);
    assert_eq!(
        (status.phase, status.connected, status.received),
        (SyncPhase::Unverified, false, 0)
    );
    let socket = EventSocket::bind(port.address());
    rig.wait("connected", |rig| rig.is_connected(7));
    drop(socket);
    rig.wait("disconnected", |rig| !rig.is_connected(7));
}

#[test]
fn unsubscribed_stream_applies_no_more_batches() {
    let (publisher, rig) = follow("basic", PublisherOptions::default(), Replay::Used);
    publisher.play_until(20).unwrap();
    let engine = &publisher.endpoints()[0];
    let source = subscription(0, &engine.publish, Some(&engine.replay));
    let again = rig.ingest.subscribe(source.clone(), LED).unwrap_err();
    assert_eq!(
        again.to_string(),
        "kvindex already subscribes to engine-0/dp0"
    );
    assert!(rig.ingest.unsubscribe(&source.stream));
    assert!(!rig.ingest.unsubscribe(&source.stream));
    assert_eq!(rig.ingest.status(&source.stream), None);
    let seen = rig.view(0);
    publisher.play_until(40).unwrap();
    rig.wait_live(1, truth(publisher.recording(), 1, 40).len() as u64);
    assert_eq!(rig.view(0), seen);
    rig.ingest.shutdown();
    assert_eq!(
        rig.ingest.subscribe(source, LED).unwrap_err().to_string(),
        "ingest is shut down"
    );
}
