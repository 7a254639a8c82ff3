//! Ingest threads that hang, panic or wait, with recorded engines on real sockets. The test index holds sequence
//! numbers only, and checks that every batch is applied once and in order, whichever thread submits it.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use kvindex_core::command::GapPolicy;
use kvindex_core::engine::EngineProfile;
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::{BatchSeq, Command, DpRank, StreamId, WorkerId};
use kvindex_recording::{Publisher, PublisherOptions, Recording};
use parking_lot::Mutex;

use super::subscriber::ControlMessage;
use super::supervisor::catch_panic;
use super::{Handle, IngestConfig, IngestHooks, Resume, StartMode, StreamStatus, Subscription, start};

type Held = BTreeMap<StreamId, Resume>;

/// Called by the sink before it takes the next commands.
type Fault = Arc<Mutex<Option<Box<dyn FnOnce() + Send>>>>;

struct Rig {
    publisher: Publisher,
    ingest: Handle,
    held: Arc<Mutex<Held>>,
    fault: Fault,
}

fn stream(engine: u32) -> StreamId {
    StreamId { worker: WorkerId::new(format!("engine-{engine}")).unwrap(), dp_rank: DpRank(0) }
}

/// Applies commands. Panics if a batch is missing, duplicate, or of another generation.
fn apply(held: &mut Held, commands: Vec<Command>) {
    for command in commands {
        match command {
            Command::Events(events) => {
                let at = held.entry(events.stream.clone()).or_insert(Resume {
                    generation: Generation(0),
                    applied: None,
                    payload_digest: None,
                });
                assert_eq!(at.generation, events.generation);
                for batch in events.batches {
                    assert_eq!(batch.seq.0, at.applied.map_or(0, |seq| seq.0 + 1), "{}", events.stream);
                    at.applied = Some(batch.seq);
                }
                at.payload_digest = events.payload_digest;
            }
            Command::NewGeneration { stream, generation, .. } => {
                let begun = Resume { generation, applied: None, payload_digest: None };
                assert!(held.insert(stream, begun).is_none_or(|before| before.generation < generation));
            }
            other => panic!("{other:?}"),
        }
    }
}

impl Rig {
    fn start() -> Self {
        let cases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../recording/cases");
        let recording = Recording::open(&cases.join("basic")).unwrap();
        let publisher = Publisher::start(recording, PublisherOptions::default()).unwrap();
        let held: Arc<Mutex<Held>> = Arc::default();
        let fault = Fault::default();
        let (index, positions, faults) = (Arc::clone(&held), Arc::clone(&held), Arc::clone(&fault));
        let to_index = IngestHooks::from_fn(move |commands| {
            let fault = faults.lock().take();
            fault.into_iter().for_each(|fault| fault());
            apply(&mut index.lock(), commands);
        });
        let wiring = IngestHooks {
            applied: Arc::new(move |stream| positions.lock().get(stream).copied()),
            ..to_index
        };
        let config = IngestConfig {
            idle_poll: Duration::from_millis(300),
            replay_timeout: Duration::from_secs(20),
            ..IngestConfig::default()
        };
        let ingest = start(config, &wiring).unwrap();
        for engine in publisher.endpoints() {
            let source = Subscription {
                stream: stream(engine.engine),
                registration: Registration(1),
                profile: EngineProfile::default(),
                endpoint: engine.publish.clone(),
                replay_endpoint: Some(engine.replay.clone()),
                topic: String::new(),
                gap_policy: GapPolicy::Purge,
                hash_profile: None,
                block_size: None,
            };
            ingest.subscribe(source, StartMode::Led(None)).unwrap();
        }
        let rig = Self { publisher, ingest, held, fault };
        rig.play_until(20);
        rig
    }

    fn wait(&self, what: &str, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !condition() {
            assert!(Instant::now() < deadline, "{what}: {:?}", self.ingest.statuses());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn status(&self, engine: u32) -> StreamStatus {
        self.ingest.status(&stream(engine)).unwrap()
    }

    /// Plays records up to `position` and waits until the index has all of them.
    fn play_until(&self, position: usize) {
        self.publisher.play_until(position).unwrap();
        self.wait_exact();
    }

    fn wait_exact(&self) {
        let position = self.publisher.position();
        for engine in self.publisher.endpoints() {
            let played = self.publisher.recording().records.iter().take(position);
            let last =
                played.filter(|record| record.engine == engine.engine).map(|record| record.seq).next_back();
            self.wait("all is applied", || {
                let held = self.held.lock().get(&stream(engine.engine)).copied();
                held.and_then(|held| held.applied) == last.map(BatchSeq) && !self.status(engine.engine).halted
            });
        }
    }

    /// Runs a function in the ingest thread.
    fn run(&self, run: impl FnOnce() + Send + 'static) {
        self.ingest.send_control(0, ControlMessage::Run(Box::new(run))).unwrap();
    }
}

/// Returns a function that blocks until the sender is dropped.
fn blocker() -> (SyncSender<()>, impl FnOnce() + Send + 'static) {
    let (release, released): (SyncSender<()>, Receiver<()>) = sync_channel(0);
    (release, move || {
        let _ = released.recv();
    })
}

#[test]
fn hung_thread_is_replaced_and_submits_nothing_more() {
    let rig = Rig::start();
    let (release, hang) = blocker();
    rig.run(hang);
    rig.play_until(40);
    rig.wait("the streams are reopened", || rig.ingest.counters().reopened.get() >= 2);
    assert_eq!(rig.ingest.counters().reopened.get(), 2);
    // The old thread continues with the messages it had read.
    drop(release);
    rig.publisher.play_all().unwrap();
    rig.wait_exact();
    let generations = rig.held.lock().values().map(|held| held.generation.0).sum::<u64>();
    assert_eq!(generations, 0, "the index's content was verified, not rebuilt");
}

#[test]
fn callers_do_not_wait_for_a_hung_thread() {
    let rig = Rig::start();
    let (_release, hang) = blocker();
    rig.run(hang);
    assert!(rig.ingest.stand_by(&stream(0)));
    assert!(rig.ingest.unsubscribe(&stream(1)));
    rig.wait("engine 0 is followed again", || {
        let status = rig.status(0);
        status.connected && !status.halted
    });
    assert!(!rig.status(0).led);
    assert_eq!(rig.ingest.status(&stream(1)), None);
    let (_release, hang) = blocker();
    let (begun, begins) = sync_channel(0);
    let hang = move || {
        let _ = begun.send(());
        hang();
    };
    let heartbeat = rig.ingest.send_control(0, ControlMessage::Run(Box::new(hang))).unwrap();
    begins.recv().unwrap();
    rig.ingest.shutdown();
    assert!(heartbeat.is_replaced(), "callers wait for the thread until then");
}

#[test]
fn stream_rejected_by_a_busy_thread_is_reopened_later() {
    let rig = Rig::start();
    let (begun, begins) = sync_channel(0);
    let (_release, hang) = blocker();
    rig.run(move || {
        let _ = begun.send(());
        hang();
    });
    begins.recv().unwrap();
    while rig.ingest.try_send_control(0, ControlMessage::Run(Box::new(|| ()))).is_ok() {}
    rig.ingest.fail_stream(&stream(0));
    // The supervisor must not wait for the thread, which it has to replace.
    rig.play_until(40);
}

#[test]
fn panicked_thread_is_replaced_with_a_pause_after_repeated_panics() {
    let rig = Rig::start();
    for (position, reopened, pause) in [(30, 2, Duration::ZERO), (40, 4, Duration::from_secs(1))] {
        let failed = Instant::now();
        rig.run(|| panic!("a test's panic in the ingest thread"));
        rig.wait("the streams are opened anew", || rig.ingest.counters().reopened.get() == reopened);
        assert!(failed.elapsed() >= pause);
        rig.play_until(position);
    }
}

#[test]
fn sink_panic_affects_only_its_streams() {
    let rig = Rig::start();
    *rig.fault.lock() = Some(Box::new(|| panic!("a test's panic in the sink")));
    rig.play_until(40);
    rig.publisher.play_all().unwrap();
    rig.wait_exact();
    let generations: Vec<_> = rig.held.lock().values().map(|held| held.generation.0).collect();
    rig.wait("reopening is counted", || {
        rig.ingest.counters().reopened.get() >= generations.iter().sum::<u64>()
    });
    // After the panic, the stream's state in the index is not considered reliable.
    assert_eq!(generations.iter().sum::<u64>(), rig.ingest.counters().reopened.get(), "{generations:?}");
    assert!(generations.contains(&1));
}

#[test]
fn a_thread_that_waits_for_the_index_is_not_replaced() {
    let rig = Rig::start();
    let (release, wait) = blocker();
    *rig.fault.lock() = Some(Box::new(wait));
    rig.publisher.play_until(40).unwrap();
    rig.wait("the streams are halted", || rig.status(0).halted && rig.status(1).halted);
    drop(release);
    rig.publisher.play_all().unwrap();
    rig.wait_exact();
    assert_eq!(rig.ingest.counters().reopened.get(), 0);
}

#[test]
fn error_unknown_to_the_zmq_crate_is_returned() {
    const ENFILE: i32 = 23;
    let error = catch_panic(|| zmq::Error::from_raw(ENFILE)).unwrap_err();
    assert!(error.to_string().contains("Too many open files"), "{error}");
}
