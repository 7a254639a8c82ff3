//! Many streams in one thread: all are followed, and the thread sleeps while they are idle.

use kvindex_ingest::IngestConfig;
use kvindex_testkit::engine::EventSocket;

use crate::ingest::rig::{LED, Rig, subscription};

const STREAMS: u32 = 240;

/// More streams than fit into one ZeroMQ context, on a few publishers.
#[test]
fn one_thread_follows_hundreds_of_streams() {
    let publishers: Vec<_> = (0..8).map(|_| EventSocket::start()).collect();
    let rig = Rig::start(IngestConfig::default());
    for (number, publisher) in (0..STREAMS).zip(publishers.iter().cycle()) {
        rig.ingest
            .subscribe(subscription(number, &publisher.endpoint(), None), LED)
            .unwrap();
    }
    for (number, publisher) in (0..STREAMS).zip(publishers.iter().cycle()) {
        publisher.wait_for_subscriber_blocking();
        rig.wait("the stream is connected", |rig| rig.is_connected(number));
    }
    for publisher in &publishers {
        publisher.publish(&[]);
    }
    for number in 0..STREAMS {
        rig.wait_live(number, 1);
    }
    // One stream in a busy loop would prevent this.
    rig.wait("the thread sleeps", |rig| rig.ingest.is_parked());
    rig.ingest.shutdown();
}
