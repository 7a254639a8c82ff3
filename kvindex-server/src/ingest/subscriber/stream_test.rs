//! Poll rounds of one stream, at times that the test controls.
#![allow(clippy::unwrap_used)]

use std::sync::mpsc::sync_channel;

use kvindex_core::command::{Batch, Change, GapPolicy};
use kvindex_core::engine::EngineProfile;
use kvindex_core::ids::{Generation, Group, Registration};
use kvindex_core::{BatchSeq, DpRank, EngineBlockHash, Tier, WorkerId};

use super::*;
use crate::ingest::limits::MAX_ROUND_SIZE;
use crate::ingest::sequencer::{Arrival, SequencerConfig};
use crate::ingest::service::Subscription;
use crate::ingest::watchdog::MeteredContext;
use kvindex_net::Endpoint;

const LISTENS: ReadySockets =
    ReadySockets { monitor: false, subscription: false, replay: false, buffer_only: true };
const DECIDES: ReadySockets = ReadySockets { buffer_only: false, ..LISTENS };

/// A led stream that has just connected, and the engine's replay socket.
struct Rig {
    subscriber: Subscriber,
    stream: Stream,
    batcher: Batcher,
    budget: Budget,
    engine: zmq::Socket,
}

impl Rig {
    fn new(has_replay: bool) -> Self {
        let context = zmq::Context::new();
        let engine = context.socket(zmq::ROUTER).unwrap();
        engine.bind("tcp://127.0.0.1:*").unwrap();
        let source = Subscription {
            stream: StreamId { worker: WorkerId::new("w").unwrap(), dp_rank: DpRank(0) },
            registration: Registration(1),
            profile: EngineProfile::default(),
            endpoint: "tcp://127.0.0.1:1".into(),
            replay_endpoint: has_replay.then(|| engine.get_last_endpoint().unwrap().unwrap()),
            topic: String::new(),
            gap_policy: GapPolicy::Purge,
            hash_profile: None,
            block_size: None,
        };
        let (metered, endpoint) =
            (MeteredContext::for_test().unwrap(), Endpoint::parse(&source.endpoint).unwrap());
        let link = EngineLink::open(&metered, &source.stream, &endpoint, "").unwrap();
        let mut follower = Follower::new(SequencerConfig { has_replay, idle_poll_ms: 1_000 });
        follower.lead(None);
        follower.link_changed(true, 0);
        let status = Arc::new(SharedStatus::new(false));
        let timeout = Duration::from_secs(2);
        let (orders, receiver) = sync_channel(1);
        let waker = Arc::new(Mutex::new(context.socket(zmq::PAIR).unwrap()));
        let counters: Arc<IngestCounters> = Arc::default();
        let subscriber = Subscriber {
            control: receiver,
            wake: context.socket(zmq::PAIR).unwrap(),
            hooks: IngestHooks::from_fn(|_| ()),
            counters: Arc::clone(&counters),
            clock: Clock::start(),
            idle_poll: Duration::from_secs(1),
            resolver: ResolverChannels { lookups: tokio::sync::mpsc::channel(1).0, control: orders, waker },
            heartbeat: Arc::default(),
            failed: Arc::default(),
            budget: 1 << 20,
        };
        let stream = Stream::new(source, status, metered, link, follower, timeout);
        Self {
            subscriber,
            stream,
            batcher: Batcher::default(),
            budget: Budget::new(1 << 20, counters),
            engine,
        }
    }

    fn serve(&mut self, now_ms: u64, ready: ReadySockets) {
        let times = RoundTimes { now_ms, waited_ms: 0, tick_ms: 250 };
        let sinks = (&mut self.batcher, &mut self.budget);
        self.subscriber.serve(&mut self.stream, ready, times, sinks, &mut BlockHasher::new());
    }

    /// Returns the number of requested replays, replayed batches and failed replays.
    fn replays(&self) -> [u64; 3] {
        let counters = &self.subscriber.counters;
        [&counters.replays_requested, &counters.replayed, &counters.replays_failed]
            .map(|counter| counter.get())
    }

    fn behind_ms(&self, now_ms: u64) -> Option<u64> {
        self.stream.status.read(now_ms).behind_ms
    }
}

#[test]
fn unread_replay_does_not_count_as_failed() {
    let mut rig = Rig::new(true);
    rig.serve(0, DECIDES);
    let request = rig.engine.recv_multipart(0).unwrap();
    rig.engine.send_multipart([&request[0][..], b"", &0u64.to_be_bytes(), b"batch"], 0).unwrap();
    assert_eq!(rig.stream.replay.as_ref().unwrap().socket().lock().poll(zmq::POLLIN, 30_000), Ok(1));
    let hashes = (0..MAX_ROUND_SIZE.0 as u64).map(EngineBlockHash).collect();
    let changes = vec![Change::Removed { tier: Tier::Device, group: Group(0), hashes }].into();
    let batch = (Batch { seq: BatchSeq(0), changes }, 0);
    rig.batcher.batch(rig.stream.source.registered_stream(), Generation(0), batch, 0);
    rig.serve(10_000, ReadySockets { replay: true, ..DECIDES });
    assert_eq!(rig.replays(), [1, 0, 0], "the poll round is full");
    rig.batcher.take();
    rig.serve(10_000, DECIDES);
    assert_eq!(rig.replays(), [1, 1, 0], "the reply arrived after the sockets were polled");
    rig.serve(20_000, DECIDES);
    assert_eq!(rig.replays(), [2, 1, 1], "missing batches are requested again");
}

#[test]
fn idle_timers_due_on_a_busy_lane_run_later() {
    let mut rig = Rig::new(true);
    rig.serve(0, DECIDES);
    rig.serve(10_000, DECIDES);
    assert_eq!(rig.replays(), [1, 0, 1]);
    rig.stream.tick_due = true;
    rig.serve(20_000, LISTENS);
    assert_eq!(rig.replays(), [1, 0, 1]);
    rig.serve(20_001, DECIDES);
    assert_eq!(rig.replays(), [2, 0, 1]);
    assert!(!rig.stream.tick_due);
}

#[test]
fn a_stream_is_behind_while_a_batch_waits_for_its_lane() {
    let mut rig = Rig::new(false);
    rig.serve(0, DECIDES);
    rig.stream.publish_status();
    assert_eq!(rig.behind_ms(100), None);
    let batch = Arc::from(&b"batch"[..]);
    rig.stream.follower.receive(Arrival { seq: 0, digest: 0, bytes: 5, batch }, 100);
    rig.serve(150, LISTENS);
    assert_eq!(rig.behind_ms(200), Some(100));
    // The previous sink call has finished.
    rig.stream.publish_status();
    assert_eq!(rig.behind_ms(200), Some(100));
    rig.serve(200, DECIDES);
    rig.stream.publish_status();
    assert_eq!(rig.behind_ms(200), None);
}
