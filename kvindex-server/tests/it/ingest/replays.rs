//! Replays that do not end properly, over real sockets. Their batches are used, and the stream
//! continues without the missing ones. The time limits of a replay are tested with a paused clock,
//! in `kvindex-ingest`.

use kvindex_ingest::IngestConfig;
use kvindex_ingest::SyncPhase;
use kvindex_testkit::engine::{EventSocket, ReplaySocket};
use kvindex_testkit::wait;

use crate::ingest::rig::{LED, Rig, impatient, removed, subscription, without_replay_timers};

fn follow(events: &EventSocket, replay: &ReplaySocket, config: IngestConfig) -> Rig {
    let rig = Rig::start(config);
    let source = subscription(0, &events.endpoint(), Some(&replay.endpoint()));
    rig.ingest.subscribe(source, LED).unwrap();
    events.wait_for_subscriber_blocking();
    rig
}

fn is_live_at(rig: &Rig, next: u64) -> bool {
    let status = rig.status(0);
    status.next.0 == next && status.phase == SyncPhase::CaughtUp && status.behind.is_none()
}

#[test]
fn endless_replay_of_one_batch_is_cancelled() {
    let events = EventSocket::start();
    let replay = ReplaySocket::start();
    let rig = follow(&events, &replay, impatient());
    let mut request = None;
    let mut repeat_until_live_at = |next: u64| {
        wait::until_blocking(format!("the stream is live at {next}"), || {
            if let Some(newer) = replay.take_request() {
                request = Some(newer);
            }
            if let Some(request) = &request
                && request.first == 0
            {
                replay.send(request, 0, &removed(1));
            }
            is_live_at(&rig, next)
        });
    };
    repeat_until_live_at(1);
    events.send(1000, &removed(2));
    repeat_until_live_at(1001);
    let view = rig.view(0);
    assert_eq!(view.generation, 0);
    assert_eq!(view.lost(), (1..1000).collect::<Vec<_>>());
    assert_eq!(view.applied(), 2);
}

#[test]
fn batches_of_an_interrupted_replay_are_applied() {
    let events = EventSocket::start();
    let replay = ReplaySocket::start();
    let rig = follow(&events, &replay, without_replay_timers());
    rig.wait("the first replay has ended", |rig| {
        if let Some(request) = replay.take_request() {
            replay.finish(&request);
        }
        is_live_at(rig, 0)
    });
    for seq in 0..5 {
        events.send(seq, &removed(seq));
    }
    rig.wait_live(0, 5);
    events.send(8, &removed(8));
    // Each replay breaks off after batch 5. It starts with the last applied batch, which verifies
    // the generation.
    rig.wait("batch 8 is applied", |rig| {
        if let Some(request) = replay.take_request() {
            for seq in request.first..=5 {
                replay.send(&request, seq, &removed(seq));
            }
            replay.send(&request, u64::MAX, b"an end marker has no payload");
        }
        is_live_at(rig, 9)
    });
    assert_eq!(rig.view(0).generation, 0);
    assert_eq!(rig.view(0).lost(), [6, 7]);
}

#[test]
fn bytes_after_the_sequence_number_are_ignored_live_and_in_replays() {
    for extra_bytes in [1, 16, 1000] {
        let frame = |seq: u64| [seq.to_be_bytes().to_vec(), vec![0xff; extra_bytes]].concat();
        let events = EventSocket::start();
        let replay = ReplaySocket::start();
        let rig = follow(&events, &replay, crate::ingest::rig::quick());
        let replay_two_until_live_at = |next: u64| {
            wait::until_blocking(format!("the stream is live at {next}"), || {
                if let Some(request) = replay.take_request() {
                    for seq in request.first..2 {
                        replay.send_with_frame(&request, &frame(seq), &removed(seq));
                    }
                    replay.send_with_frame(&request, &frame(u64::MAX), b"");
                }
                is_live_at(&rig, next)
            });
        };
        replay_two_until_live_at(2);
        events.send_frames(&[Vec::new(), frame(2), removed(2)]);
        rig.wait("the live batch is applied", |rig| {
            rig.view(0).batches.contains_key(&2)
        });
        assert_eq!(rig.view(0).applied(), 3);
        assert_eq!(rig.ingest.counters().bad_frames.get(), 0);
    }
}
