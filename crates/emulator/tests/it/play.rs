//! The publisher with a subscriber that repairs gaps: all messages arrive, except lost ones.

use std::time::Duration;

use kvindex_emulator::recording::{
    Faults, Pace, Publisher, PublisherError, PublisherOptions, PublisherStats, ReplayFrames,
    SeqRange, Truth,
};

use kvindex_testkit::{ReservedPort, wait};

use crate::subscriber::{Received, Subscriber, last_generations};
use crate::{case, recording};

fn with(faults: Faults) -> PublisherOptions {
    PublisherOptions {
        faults,
        downtime: Duration::from_millis(100),
        ..PublisherOptions::default()
    }
}

/// Plays a case to its end. Returns the received messages, the publisher's counters and the missing
/// messages.
fn play(name: &str, options: PublisherOptions) -> (Received, PublisherStats, Vec<(usize, u64)>) {
    let frames = match options.replay_frames {
        ReplayFrames::Two => 2,
        ReplayFrames::Three => 3,
    };
    let publisher = Publisher::start(recording(name), options).unwrap();
    let mut subscriber = Subscriber::connect(&publisher, frames);
    let end = subscriber.while_playing(&publisher, || publisher.play_all());
    assert_eq!(end, publisher.recording().records.len());
    assert_eq!(publisher.position(), end);
    let received = subscriber.received;
    let mut missing = Vec::new();
    for (engine, generation) in last_generations(publisher.recording(), end)
        .iter()
        .enumerate()
    {
        for (seq, payload) in generation {
            match received.generations[engine].get(seq) {
                Some(got) => assert_eq!(got, payload, "engine {engine} seq {seq}"),
                None => missing.push((engine, *seq)),
            }
        }
        assert!(
            received.generations[engine]
                .keys()
                .all(|seq| generation.contains_key(seq))
        );
    }
    let stats = publisher.stats();
    publisher.stop().unwrap();
    (received, stats, missing)
}

#[test]
fn all_messages_arrive_without_faults() {
    let (received, stats, missing) = play("basic", with(Faults::default()));
    assert_eq!(missing, []);
    assert_eq!(
        (received.restarts, received.duplicates, received.replays),
        (0, 0, 0)
    );
    assert_eq!(
        stats,
        PublisherStats {
            published: 112,
            ..PublisherStats::default()
        }
    );
}

#[test]
fn large_recording_arrives_completely() {
    let (received, stats, missing) = play("conv-a", with(Faults::default()));
    assert_eq!(missing, []);
    // The recording contains one restart.
    assert_eq!((received.restarts, stats.restarts), (1, 1));
    assert_eq!((received.replays, stats.published), (0, 8421));
}

#[test]
fn dropped_messages_are_replayed() {
    let faults = Faults {
        drop: vec![SeqRange::new(0, 5..=9), SeqRange::new(1, 3..=3)],
        ..Faults::default()
    };
    let (received, stats, missing) = play("basic", with(faults));
    assert_eq!(missing, []);
    assert_eq!(
        (received.replays, stats.dropped, stats.replay_requests),
        (2, 6, 2)
    );
    assert!(stats.replayed >= 6);
}

#[test]
fn dropped_messages_are_replayed_in_two_frames() {
    let faults = Faults {
        drop: vec![SeqRange::new(0, 5..=9)],
        ..Faults::default()
    };
    let options = PublisherOptions {
        replay_frames: ReplayFrames::Two,
        ..with(faults)
    };
    let (received, _, missing) = play("basic", options);
    assert_eq!(missing, []);
    assert_eq!(received.replays, 1);
}

#[test]
fn lost_messages_are_not_replayed() {
    let faults = Faults {
        lose: vec![SeqRange::new(0, 5..=6)],
        ..Faults::default()
    };
    let (_, stats, missing) = play("basic", with(faults));
    assert_eq!(missing, [(0, 5), (0, 6)]);
    assert_eq!(stats.lost, 2);
}

#[test]
fn duplicated_messages_arrive_twice() {
    let faults = Faults {
        dup: vec![SeqRange::new(0, 4..=6)],
        ..Faults::default()
    };
    let (received, stats, missing) = play("basic", with(faults));
    assert_eq!(missing, []);
    assert_eq!((received.duplicates, stats.duplicated), (3, 3));
}

#[test]
fn random_drops_follow_the_seed_except_for_last_messages() {
    let lossy = |seed| {
        with(Faults {
            drop_fraction: 0.3,
            seed,
            ..Faults::default()
        })
    };
    let (_, first, missing) = play("basic", lossy(7));
    assert_eq!(missing, []);
    assert!((10..60).contains(&first.dropped), "{first:?}");
    let (_, again, _) = play("basic", lossy(7));
    assert_eq!(again.dropped, first.dropped);
    let all = with(Faults {
        drop_fraction: 1.0,
        ..Faults::default()
    });
    let (received, stats, missing) = play("basic", all);
    assert_eq!(missing, []);
    // Each engine's last message reveals the gap.
    assert_eq!((stats.published, received.replays), (2, 2));
}

#[test]
fn restart_publishes_the_generation_again() {
    let faults = Faults {
        restart_after: vec![(0, 10)],
        ..Faults::default()
    };
    let (received, stats, missing) = play("basic", with(faults));
    assert_eq!(missing, []);
    assert_eq!((received.restarts, stats.restarts), (1, 1));
    assert_eq!(stats.published, 112 + 11);
}

#[test]
fn recorded_restarts_are_played() {
    for name in ["restart", "restart-v0.20.2"] {
        let (received, stats, missing) = play(name, with(Faults::default()));
        assert_eq!(missing, []);
        assert_eq!(
            (received.restarts, stats.restarts, received.replays),
            (2, 2, 0)
        );
    }
}

#[test]
fn requested_restart_keeps_ports_and_continues_with_next_play() {
    let publisher = Publisher::start(recording("basic"), with(Faults::default())).unwrap();
    let endpoints = publisher.endpoints().to_vec();
    let mut subscriber = Subscriber::connect(&publisher, 3);
    subscriber.while_playing(&publisher, || publisher.play_until(60));
    subscriber.while_playing(&publisher, || publisher.restart(1).map(|()| 0));
    assert_eq!(
        subscriber.received.restarts, 0,
        "nothing is published before the next play"
    );
    // Plays no new records, but publishes the restarted engine's generation again.
    assert_eq!(
        subscriber.while_playing(&publisher, || publisher.play_until(60)),
        60
    );
    assert_eq!(subscriber.received.restarts, 1);
    assert_eq!(
        subscriber.received.generations,
        last_generations(publisher.recording(), 60)
    );
    subscriber.while_playing(&publisher, || publisher.play_all());
    assert_eq!(
        subscriber.received.generations,
        last_generations(publisher.recording(), 112)
    );
    assert_eq!(publisher.endpoints(), endpoints);
    assert!(matches!(
        publisher.restart(9),
        Err(PublisherError::UnknownEngine {
            engine: 9,
            engines: 2
        })
    ));
}

#[test]
fn play_until_stops_at_every_checkpoint() {
    let publisher = Publisher::start(recording("dup"), with(Faults::default())).unwrap();
    let mut subscriber = Subscriber::connect(&publisher, 3);
    for checkpoint in Truth::open(&case("dup")).unwrap().step_by(12) {
        let checkpoint = checkpoint.unwrap();
        let at = subscriber.while_playing(&publisher, || publisher.play_until(checkpoint.pos));
        assert_eq!((at, publisher.position()), (checkpoint.pos, checkpoint.pos));
        let next: Vec<u64> = subscriber
            .received
            .generations
            .iter()
            .map(|l| l.len() as u64)
            .collect();
        assert_eq!(next, checkpoint.next_seq);
    }
}

#[test]
fn pace_is_kept_and_progress_is_reported() {
    // At either pace, the play would take more than an hour.
    for pace in [Pace::Rate(0.001), Pace::Speed(1e-9)] {
        let options = PublisherOptions {
            pace,
            ..PublisherOptions::default()
        };
        let publisher = Publisher::start(recording("restart"), options).unwrap();
        let mut reports_since_first_record = 0;
        let played = publisher.play_until_with(12, |position| {
            reports_since_first_record += usize::from(position > 0);
            if reports_since_first_record == 3 {
                publisher.halt();
            }
        });
        assert!(
            matches!(played, Err(PublisherError::Stopped)),
            "{pace:?}: {played:?}"
        );
        assert!(publisher.position() < 12, "{pace:?}");
    }
}

#[test]
fn progress_ends_with_the_last_position() {
    let publisher = Publisher::start(recording("basic"), PublisherOptions::default()).unwrap();
    let mut reported = Vec::new();
    publisher
        .play_until_with(50, |position| reported.push(position))
        .unwrap();
    assert!(reported.is_sorted(), "{reported:?}");
    assert_eq!(reported.last(), Some(&50));
}

#[test]
fn stop_interrupts_a_slow_play() {
    let options = PublisherOptions {
        pace: Pace::Rate(0.001),
        ..PublisherOptions::default()
    };
    let publisher = Publisher::start(recording("basic"), options).unwrap();
    std::thread::scope(|scope| {
        let playing = scope.spawn(|| publisher.play_all());
        wait::until_blocking("the play begins", || publisher.position() > 0);
        publisher.halt();
        wait::until_blocking("the play ends", || playing.is_finished());
        assert!(matches!(
            playing.join().unwrap(),
            Err(PublisherError::Stopped)
        ));
    });
    assert!(matches!(publisher.play_all(), Err(PublisherError::Stopped)));
    publisher.stop().unwrap();
}

#[test]
fn configured_ports_are_used_and_occupied_ones_rejected() {
    let ports = ReservedPort::consecutive(2).unwrap();
    let publish = ports.port();
    let replay = publish + 1;
    let options = PublisherOptions {
        port: Some(publish),
        replay_port: Some(replay),
        ..PublisherOptions::default()
    };
    let first = Publisher::start(recording("dup"), options.clone()).unwrap();
    let taken = Publisher::start(recording("dup"), options.clone()).unwrap_err();
    assert!(
        taken
            .to_string()
            .contains(&format!("cannot bind tcp://127.0.0.1:{publish}")),
        "{taken}"
    );
    first.stop().unwrap();
    let chosen = Publisher::start(recording("dup"), options).unwrap();
    assert_eq!(
        chosen.endpoints()[0].publish,
        format!("tcp://127.0.0.1:{publish}")
    );
    assert_eq!(
        chosen.endpoints()[0].replay,
        format!("tcp://127.0.0.1:{replay}")
    );
}

#[test]
fn invalid_options_are_rejected_by_name() {
    let fault = |faults| PublisherOptions {
        faults,
        ..PublisherOptions::default()
    };
    let plain = PublisherOptions::default;
    for (field, options) in [
        (
            "pace",
            PublisherOptions {
                pace: Pace::Rate(0.0),
                ..plain()
            },
        ),
        (
            "pace",
            PublisherOptions {
                pace: Pace::Speed(f64::NAN),
                ..plain()
            },
        ),
        (
            "port",
            PublisherOptions {
                port: Some(65535),
                ..plain()
            },
        ),
        (
            "port",
            PublisherOptions {
                port: Some(0),
                ..plain()
            },
        ),
        (
            "replay_port",
            PublisherOptions {
                port: Some(5557),
                replay_port: Some(5558),
                ..plain()
            },
        ),
        ("hwm", PublisherOptions { hwm: -1, ..plain() }),
        (
            "buffer_steps",
            PublisherOptions {
                buffer_steps: 0,
                ..plain()
            },
        ),
        (
            "publish_to",
            PublisherOptions {
                publish_to: [(2, "tcp://h:1".into())].into(),
                ..plain()
            },
        ),
        (
            "publish_to",
            PublisherOptions {
                publish_to: [(0, "h:1".into())].into(),
                ..plain()
            },
        ),
        (
            "faults.drop_fraction",
            fault(Faults {
                drop_fraction: 1.5,
                ..Faults::default()
            }),
        ),
        (
            "faults.lose",
            fault(Faults {
                lose: vec![SeqRange::new(2, 0..=1)],
                ..Faults::default()
            }),
        ),
        (
            "faults.restart_after",
            fault(Faults {
                restart_after: vec![(5, 1)],
                ..Faults::default()
            }),
        ),
    ] {
        let error = Publisher::start(recording("basic"), options).unwrap_err();
        assert!(
            matches!(error, PublisherError::BadOption { field: named, .. } if named == field),
            "{field}: {error}"
        );
    }
}
