//! Malformed messages and endpoints are counted or rejected. Valid messages around them are
//! processed.

use kvindex_core::EngineBlockHash;
use kvindex_core::command::{Change, GapPolicy};
use kvindex_ingest::IngestError;
use kvindex_testkit::engine::EventSocket;

use crate::ingest::rig::{LED, Rig, hashed, quick, removed, subscription};

/// Returns a followed engine without replay, whose batch 0 is applied.
fn followed() -> (EventSocket, Rig) {
    let engine = EventSocket::start();
    let rig = Rig::start(quick());
    rig.ingest
        .subscribe(subscription(0, &engine.endpoint(), None), LED)
        .unwrap();
    engine.wait_for_subscriber_blocking();
    rig.wait("the engine is connected", |rig| rig.is_connected(0));
    engine.send(0, &removed(1));
    rig.wait_live(0, 1);
    (engine, rig)
}

#[test]
fn bad_frames_between_good_ones_are_counted() {
    let (engine, rig) = followed();
    let good = removed(2);
    let seq = 1u64.to_be_bytes();
    let bad: [&[&[u8]]; 7] = [
        &[b"kv"],
        &[b"kv", &seq],
        &[b"kv", &seq, &good, b"more"],
        &[b"kv", b"\0\0\0\x01", &good],
        &[b"kv", b"", &good],
        &[b"kv", &[0xff; 8], b""],
        &[b"", b"", b"", b"", b"", b"", b"", b""],
    ];
    bad.iter().for_each(|frames| engine.send_frames(frames));
    engine.send(1, &good);
    rig.wait_live(0, 2);
    assert_eq!(rig.view(0).batches[&1], Some(hashed(&good)));
    assert_eq!(rig.ingest.counters().bad_frames.get(), bad.len() as u64);
}

#[test]
fn undecodable_batches_are_declared_lost() {
    let (engine, rig) = followed();
    engine.send(1, b"");
    // Ends after the first of the 12 letters of an event's name.
    engine.send(2, b"\x92\x00\x91\x92\xacB");
    engine.send(3, b"not msgpack at all");
    engine.send(4, &removed(4));
    rig.wait_live(0, 5);
    let view = rig.view(0);
    assert_eq!(view.lost(), [1, 2, 3]);
    let expected = Change::removed(
        Default::default(),
        Default::default(),
        vec![EngineBlockHash(4)].into(),
    );
    assert_eq!(view.batches[&4], Some(vec![expected].into()));
    let errors: Vec<_> = rig
        .ingest
        .counters()
        .decode_errors()
        .filter(|(_, n)| *n > 0)
        .collect();
    assert_eq!(
        errors,
        [
            ("truncated", 1),
            ("length_beyond_payload", 1),
            ("wrong_kind", 1)
        ]
    );
}

#[test]
fn unusable_events_are_counted_and_the_others_applied() {
    let (engine, rig) = followed();
    let odd = [
        &[0x92, 0, 0x93, 0x91, 0xa3][..],
        b"New",
        &[0x92, 0xac],
        b"BlockRemoved",
        &[0x91, 0xc4, 1, 9, 0x91, 0xb0],
        b"AllBlocksCleared",
    ]
    .concat();
    engine.send(1, &odd);
    rig.wait_live(0, 2);
    // The unreadable event may have been a removal, so the index is informed.
    let changes = [
        Change::cleared(Some(kvindex_core::Tier::Host)),
        Change::cleared(Some(kvindex_core::Tier::Device)),
        Change::Unreadable,
    ];
    assert_eq!(rig.view(0).batches[&1].as_deref().unwrap(), changes);
    let counters = rig.ingest.counters();
    assert_eq!(
        (
            counters.unknown_events.get(),
            counters.skipped_hash_width.get()
        ),
        (1, 1)
    );
}

#[test]
fn only_batches_of_the_subscribed_topic_are_applied() {
    let engine = EventSocket::start();
    let rig = Rig::start(quick());
    let mut source = subscription(0, &engine.endpoint(), None);
    source.topic = "kv-a".into();
    rig.ingest.subscribe(source, LED).unwrap();
    engine.wait_for_subscriber_blocking();
    engine.send_frames(&[&b"kv-b"[..], &9u64.to_be_bytes(), &removed(1)]);
    engine.send_frames(&[&b"kv-a1"[..], &0u64.to_be_bytes(), &removed(1)]);
    rig.wait("a batch is applied", |rig| rig.view(0).next() > 0);
    assert_eq!(rig.view(0).next(), 1);
}

#[test]
fn invalid_endpoints_are_rejected_with_the_field() {
    let rig = Rig::start(quick());
    let refusal = |endpoint: &str, replay: Option<&str>| {
        rig.ingest
            .subscribe(subscription(0, endpoint, replay), LED)
            .unwrap_err()
            .to_string()
    };
    let good = "tcp://127.0.0.1:1";
    let impossible = [
        "",
        "nonsense",
        "http://h:1",
        "inproc://x",
        "ipc://",
        "tcp://",
        "tcp://h",
        "tcp://h:notaport",
    ];
    let more = [
        "tcp://h:99999",
        "tcp://h:0",
        "tcp://:5557",
        "tcp://a b:5557",
        "tcp://a/b:5557",
        "tcp://*:0",
    ];
    for bad in impossible
        .into_iter()
        .chain(more)
        .chain(["bind+tcp://engine:5557", "bind+tcp://127.0.0.1:0"])
    {
        assert!(
            refusal(bad, None).starts_with("endpoint: "),
            "{}",
            refusal(bad, None)
        );
        assert!(
            refusal(good, Some(bad)).starts_with("replay_endpoint: "),
            "{}",
            refusal(good, Some(bad))
        );
    }
    // Errors that ZeroMQ itself reports.
    assert!(refusal("tcp://a!b:5557", None).starts_with("endpoint: cannot connect to "));
    assert!(
        refusal(good, Some("tcp://a!b:5557")).starts_with("replay_endpoint: cannot connect to ")
    );
    // An engine always binds its replay socket, so kvindex cannot bind that endpoint.
    for bound in [
        "tcp://*:5557",
        "tcp://0.0.0.0:5557",
        "bind+tcp://127.0.0.1:5557",
    ] {
        assert!(refusal(good, Some(bound)).contains("always binds its replay socket"));
    }
    assert!(refusal(&format!("tcp://{}:1", "h".repeat(2000)), None).contains("the limit is 1024"));
    assert!(
        rig.ingest.statuses().is_empty(),
        "rejected subscriptions leave no stream"
    );
    let mut source = subscription(0, good, None);
    source.topic = "t".repeat(2000);
    source.gap_policy = GapPolicy::KeepAsSuspect;
    let error = rig.ingest.subscribe(source, LED).unwrap_err();
    assert!(matches!(
        error,
        IngestError::TooLong {
            field: "topic",
            len: 2000,
            limit: 1024
        }
    ));
}
