//! Recordings of real engines, played over real sockets: every batch arrives once, in order, with
//! the content of the file.

use kvindex_emulator::recording::{Faults, PublisherOptions, ReplayFrames, SeqRange};

use crate::ingest::rig::{
    LED, Replay, Rig, assert_exact, follow, play_without_unread_messages, quick,
};

#[test]
fn recordings_without_faults_are_applied_exactly() {
    for case in [
        "basic",
        "basic-v0.11.0",
        "bytes-cbor",
        "dup",
        "dp",
        "sglang-v0.5.14",
        "sglang-v0.5.23",
    ] {
        for replay in Replay::BOTH {
            let (publisher, rig) = follow(case, PublisherOptions::default(), replay);
            publisher.play_all().unwrap();
            assert_exact(&publisher, &rig);
            let counters = rig.ingest.counters();
            assert_eq!(counters.gaps.get(), 0, "{case}");
            assert_eq!(
                counters.applied.get(),
                publisher.recording().records.len() as u64,
                "{case}"
            );
        }
    }
}

#[test]
fn engines_that_restart_inside_a_recording_are_followed() {
    for case in ["restart", "restart-v0.20.2"] {
        for replay in Replay::BOTH {
            let (publisher, rig) = follow(case, PublisherOptions::default(), replay);
            let end = publisher.recording().records.len();
            play_without_unread_messages(&publisher, end, std::slice::from_ref(&rig.ingest));
            rig.wait("restarts", |rig| {
                rig.ingest.counters().new_generations.get() >= publisher.stats().restarts
            });
            assert_exact(&publisher, &rig);
            assert_eq!(
                rig.ingest.counters().new_generations.get(),
                publisher.stats().restarts,
                "{case}"
            );
        }
    }
}

#[test]
fn dropped_batches_are_fetched_in_both_framings() {
    for replay_frames in [ReplayFrames::Two, ReplayFrames::Three] {
        let faults = Faults {
            drop_fraction: 0.3,
            seed: kvindex_testkit::seed(),
            ..Faults::default()
        };
        let options = PublisherOptions {
            replay_frames,
            faults,
            ..PublisherOptions::default()
        };
        let (publisher, rig) = follow("basic", options, Replay::Used);
        publisher.play_all().unwrap();
        assert_exact(&publisher, &rig);
        assert!(publisher.stats().dropped > 10);
        assert_eq!(publisher.stats().bad_replay_requests, 0);
        assert_eq!(rig.ingest.counters().gaps.get(), 0);
    }
}

#[test]
fn duplicate_batches_are_applied_once() {
    let faults = Faults {
        dup: vec![SeqRange::new(0, 0..=30)],
        ..Faults::default()
    };
    let (publisher, rig) = follow(
        "basic",
        PublisherOptions {
            faults,
            ..Default::default()
        },
        Replay::Unused,
    );
    publisher.play_all().unwrap();
    assert_exact(&publisher, &rig);
    assert_eq!(
        rig.ingest.counters().duplicates.get(),
        publisher.stats().duplicated
    );
}

#[test]
fn a_late_subscriber_gets_everything_from_the_replay() {
    let (publisher, rig) = follow("basic", PublisherOptions::default(), Replay::Used);
    publisher.play_all().unwrap();
    assert_exact(&publisher, &rig);
    // The same engines with a new, empty service, after the last batch was published.
    let late = Rig::start(quick());
    for engine in publisher.endpoints() {
        let source = Replay::Used.subscription(engine);
        late.ingest.subscribe(source, LED).unwrap();
    }
    assert_exact(&publisher, &late);
    assert_eq!(late.ingest.counters().received.get(), 0);
}

#[test]
fn restarted_engine_is_followed_with_and_without_replay() {
    for replay in Replay::BOTH {
        let (publisher, rig) = follow("basic", PublisherOptions::default(), replay);
        publisher.play_until(40).unwrap();
        assert_exact(&publisher, &rig);
        publisher.restart(0).unwrap();
        publisher.play_all().unwrap();
        // The second run repeats the first byte for byte, unlike a real engine, so its batches may
        // count as duplicates.
        assert_exact(&publisher, &rig);
        assert_eq!(
            rig.view(1).generation,
            0,
            "the other engine did not restart"
        );
    }
}

#[test]
fn eight_engines_with_losses_duplicates_and_a_restart_are_exact() {
    let faults = Faults {
        drop_fraction: 0.05,
        seed: kvindex_testkit::seed(),
        dup: vec![SeqRange::new(2, 100..=400)],
        restart_after: vec![(4, 300)],
        ..Faults::default()
    };
    let (publisher, rig) = follow(
        "conv-a",
        PublisherOptions {
            faults,
            ..Default::default()
        },
        Replay::Used,
    );
    publisher.play_all().unwrap();
    assert_exact(&publisher, &rig);
    // Engine 1 restarts in the recording.
    assert_eq!(
        [0, 2, 3, 5, 6, 7].map(|engine| rig.view(engine).generation),
        [0; 6]
    );
    assert!(publisher.stats().dropped > 100 && publisher.stats().duplicated > 100);
}
