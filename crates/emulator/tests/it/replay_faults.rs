//! The replay socket: its answers, its buffer and its injected faults.

use std::time::Duration;

use kvindex_emulator::recording::{Faults, Publisher, PublisherOptions, ReplayFault, ReplayFrames};
use kvindex_testkit::wait;
use zmq::Context;

use crate::recording;
use crate::subscriber::Asked;

const NOT_AT_ALL: Duration = Duration::from_millis(300);

/// Plays `basic` to its end without a subscriber. Engine 0 can then replay seq 0 to 45.
fn played(options: PublisherOptions) -> (Publisher, Context) {
    let publisher = Publisher::start(recording("basic"), options).unwrap();
    publisher.play_all().unwrap();
    (publisher, Context::new())
}

fn with(fault: ReplayFault) -> PublisherOptions {
    PublisherOptions {
        faults: Faults {
            replay: [(0, fault)].into(),
            ..Faults::default()
        },
        downtime: Duration::from_millis(50),
        ..PublisherOptions::default()
    }
}

/// The batch numbers of a replay, and how it ended.
#[derive(Debug, PartialEq)]
enum Replay {
    WithEndMarker(Vec<u64>),
    WithoutEndMarker(Vec<u64>),
}

/// Requests a replay from `start` on. Checks the received seqs, and whether the end marker arrived.
#[track_caller]
fn assert_answer(publisher: &Publisher, context: &Context, start: u64, expected: &Replay) {
    let messages = match expected {
        Replay::WithEndMarker(seqs) => seqs.len() + 1,
        Replay::WithoutEndMarker(seqs) => seqs.len(),
    };
    assert_eq!(&answer(publisher, context, start, messages), expected);
}

/// Waits for `messages` messages of a replay, then receives until no more arrive.
fn answer(publisher: &Publisher, context: &Context, start: u64, messages: usize) -> Replay {
    let mut asked = Asked::new(context, &publisher.endpoints()[0].replay, start);
    let mut seqs = Vec::new();
    while let Some(frames) = asked.next_frames(if seqs.len() < messages {
        wait::TIMEOUT
    } else {
        NOT_AT_ALL
    }) {
        let [delimiter, topic, seq, payload] = <[Vec<u8>; 4]>::try_from(frames).unwrap();
        assert!(delimiter.is_empty());
        let seq = u64::from_be_bytes(seq.try_into().unwrap());
        if seq == u64::MAX {
            assert!(topic.is_empty() && payload.is_empty());
            return Replay::WithEndMarker(seqs);
        }
        assert_eq!(topic, b"kv-events");
        seqs.push(seq);
    }
    Replay::WithoutEndMarker(seqs)
}

#[test]
fn replay_ends_with_the_end_marker() {
    let (publisher, context) = played(with(ReplayFault::None));
    assert_answer(
        &publisher,
        &context,
        40,
        &Replay::WithEndMarker((40..46).collect()),
    );
    assert_answer(&publisher, &context, 1000, &Replay::WithEndMarker(vec![]));
    wait::until_blocking("the requests are counted", || {
        publisher.stats().replay_requests >= 2
    });
    assert_eq!(publisher.stats().replay_requests, 2);
}

#[test]
fn only_the_buffer_is_replayed() {
    let options = PublisherOptions {
        buffer_steps: 4,
        ..PublisherOptions::default()
    };
    let (publisher, context) = played(options);
    assert_answer(
        &publisher,
        &context,
        0,
        &Replay::WithEndMarker((42..46).collect()),
    );
}

#[test]
fn a_restarted_engine_has_nothing_to_replay() {
    let (publisher, context) = played(with(ReplayFault::None));
    publisher.restart(0).unwrap();
    assert_answer(&publisher, &context, 0, &Replay::WithEndMarker(vec![]));
}

#[test]
fn two_frame_replay_omits_the_topic() {
    let options = PublisherOptions {
        replay_frames: ReplayFrames::Two,
        ..PublisherOptions::default()
    };
    let (publisher, context) = played(options);
    let mut asked = Asked::new(&context, &publisher.endpoints()[0].replay, 45);
    let message = asked.next_frames(wait::TIMEOUT).unwrap();
    assert_eq!(
        (message.len(), &message[1]),
        (3, &45u64.to_be_bytes().to_vec())
    );
    let end = asked.next_frames(wait::TIMEOUT).unwrap();
    assert_eq!(end, [vec![], vec![0xff; 8], vec![]]);
}

#[test]
fn malformed_requests_get_no_answer() {
    let (publisher, context) = played(PublisherOptions::default());
    let endpoint = &publisher.endpoints()[0].replay;
    // Closing a socket discards a request that is not sent yet.
    let mut open = Vec::new();
    for frames in [
        &[&b""[..]][..],
        &[b"", b"123"],
        &[b"", b"12345678", b"more"],
    ] {
        let mut asked = Asked::raw(&context, endpoint, frames);
        assert_eq!(asked.next_frames(NOT_AT_ALL), None);
        open.push(asked);
    }
    wait::until_blocking("the requests are counted", || {
        publisher.stats().bad_replay_requests >= 3
    });
    assert_eq!(publisher.stats().bad_replay_requests, 3);
    assert!(
        open.iter_mut()
            .all(|asked| asked.next_frames(Duration::ZERO).is_none())
    );
}

#[test]
fn silent_socket_never_answers() {
    let (publisher, context) = played(with(ReplayFault::Silent));
    let mut asked = Asked::new(&context, &publisher.endpoints()[0].replay, 0);
    assert_eq!(asked.next_frames(NOT_AT_ALL), None);
    wait::until_blocking("the requests are counted", || {
        publisher.stats().replay_requests >= 1
    });
    assert_eq!(publisher.stats().replay_requests, 1);
    // The other engine has no fault.
    let mut asked = Asked::new(&context, &publisher.endpoints()[1].replay, 0);
    assert!(asked.next_frames(wait::TIMEOUT).is_some());
}

#[test]
fn end_marker_is_omitted_on_request() {
    let (publisher, context) = played(with(ReplayFault::NoEndMarker));
    assert_answer(
        &publisher,
        &context,
        44,
        &Replay::WithoutEndMarker(vec![44, 45]),
    );
}

#[test]
fn garbage_fault_sends_invalid_messages() {
    let (publisher, context) = played(with(ReplayFault::Garbage));
    let mut asked = Asked::new(&context, &publisher.endpoints()[0].replay, 0);
    let mut seen = Vec::new();
    while let Some(frames) = asked.next_frames(if seen.len() < 4 {
        wait::TIMEOUT
    } else {
        NOT_AT_ALL
    }) {
        seen.push(frames.len());
    }
    assert_eq!(seen, [1, 4, 7, 4]);
}

#[test]
fn stalled_socket_stays_open() {
    let (publisher, context) = played(with(ReplayFault::StallAfter(3)));
    for _ in 0..2 {
        assert_answer(
            &publisher,
            &context,
            10,
            &Replay::WithoutEndMarker(vec![10, 11, 12]),
        );
    }
    wait::until_blocking("the requests are counted", || {
        publisher.stats().replay_requests >= 2
    });
    assert_eq!(
        publisher.stats().replay_requests,
        2,
        "the socket is still open"
    );
}

#[test]
fn closed_socket_reopens_when_the_fault_is_cleared() {
    let (publisher, context) = played(with(ReplayFault::DieMidway(3)));
    assert_answer(
        &publisher,
        &context,
        0,
        &Replay::WithoutEndMarker(vec![0, 1, 2]),
    );
    let mut asked = Asked::new(&context, &publisher.endpoints()[0].replay, 0);
    assert_eq!(asked.next_frames(NOT_AT_ALL), None, "the socket is closed");
    drop(asked);
    publisher.set_replay_fault(0, ReplayFault::None).unwrap();
    assert_answer(
        &publisher,
        &context,
        43,
        &Replay::WithEndMarker((43..46).collect()),
    );
}
