//! Engines with a host name as endpoint: they are found, followed across restarts, and used for
//! replays.

use std::time::Duration;

use kvindex_emulator::recording::{Publisher, PublisherOptions};
use kvindex_testkit::engine::EventSocket;
use kvindex_testkit::{ReservedPort, wait};

use crate::ingest::rig::{LED, Rig, assert_exact, quick, recording, subscription};

fn by_name(endpoint: &str) -> String {
    endpoint.replace("127.0.0.1", "localhost")
}

#[test]
fn engines_are_followed_by_host_name_across_restarts() {
    let options = PublisherOptions {
        downtime: Duration::from_millis(100),
        ..PublisherOptions::default()
    };
    let publisher = Publisher::start(recording("restart"), options).unwrap();
    let rig = Rig::start(quick());
    for engine in publisher.endpoints() {
        assert!(engine.publish.contains("127.0.0.1"), "{}", engine.publish);
        let publish = by_name(&engine.publish);
        let replay = by_name(&engine.replay);
        rig.ingest
            .subscribe(subscription(engine.engine, &publish, Some(&replay)), LED)
            .unwrap();
    }
    assert!(publisher.wait_for_subscribers(wait::TIMEOUT));
    publisher.play_all().unwrap();
    assert_exact(&publisher, &rig);
}

#[test]
fn unresolvable_and_late_host_names_delay_no_stream() {
    let publisher = Publisher::start(recording("restart"), PublisherOptions::default()).unwrap();
    let first = publisher.endpoints()[0].clone();
    let rig = Rig::start(quick());
    // No engine listens there yet.
    let port = ReservedPort::new().unwrap();
    rig.ingest
        .subscribe(
            subscription(9, &format!("tcp://localhost:{}", port.port()), None),
            LED,
        )
        .unwrap();
    // The delay is the input: the engine starts after the first attempts to connect.
    std::thread::sleep(Duration::from_millis(500));
    assert!(!rig.is_connected(9));
    let _late = EventSocket::bind(port.address());
    rig.wait("the late engine", |rig| rig.is_connected(9));
    // A name that does not resolve does not delay other streams.
    let unresolvable = subscription(8, "tcp://no-such-engine.invalid:5557", None);
    rig.ingest.subscribe(unresolvable, LED).unwrap();
    let replay = by_name(&first.replay);
    let named = subscription(first.engine, &by_name(&first.publish), Some(&replay));
    rig.ingest.subscribe(named, LED).unwrap();
    rig.wait("the engine", |rig| rig.is_connected(first.engine));
    assert!(!rig.is_connected(8));
    assert!(rig.ingest.unsubscribe(&crate::ingest::rig::stream_id(8)));
}
