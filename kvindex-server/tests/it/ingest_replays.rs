//! Replays that never end, or return a batch only now and then. Their batches are used, and the stream continues
//! without the missing ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use kvindex_ingest::sequencer::SyncPhase;

use crate::ingest_bad_input::{RawEngine, removed};
use crate::ingest_rig::{LED, Rig, impatient, subscription};
use crate::patience::retry;

/// A replay socket that answers each request with an endless series of batches, one every 20 ms.
struct SlowReplay {
    endpoint: String,
    ended: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl SlowReplay {
    /// Starts the socket. `step` is the difference between consecutive batch numbers.
    fn start(step: u64) -> Self {
        let socket = zmq::Context::new().socket(zmq::ROUTER).unwrap();
        socket.set_linger(0).unwrap();
        socket.bind("tcp://127.0.0.1:*").unwrap();
        let endpoint = socket.get_last_endpoint().unwrap().unwrap();
        let ended = Arc::new(AtomicBool::new(false));
        let end = Arc::clone(&ended);
        let thread = std::thread::spawn(move || {
            let mut request: Option<(Vec<u8>, u64)> = None;
            while !end.load(Ordering::Relaxed) {
                if socket.poll(zmq::POLLIN, 20).unwrap() > 0 {
                    let frames = socket.recv_multipart(0).unwrap();
                    let from = u64::from_be_bytes(frames[2].as_slice().try_into().unwrap());
                    request = Some((frames[0].clone(), from));
                }
                if let Some((peer, next)) = &mut request {
                    let frames = [&peer[..], b"", &next.to_be_bytes(), &removed(1)];
                    socket.send_multipart(frames, 0).unwrap();
                    *next += step;
                }
            }
        });
        Self {
            endpoint,
            ended,
            thread: Some(thread),
        }
    }
}

impl Drop for SlowReplay {
    fn drop(&mut self) {
        self.ended.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap();
    }
}

/// Follows an engine with a slow replay socket, which then publishes batch 1000. Returns the number of used batches.
fn assert_continues(step: u64) -> usize {
    let (engine, endpoint) = RawEngine::bind_to("tcp://127.0.0.1:*");
    let replay = SlowReplay::start(step);
    let rig = Rig::start(impatient());
    rig.ingest
        .subscribe(subscription(0, &endpoint, Some(&replay.endpoint)), LED)
        .unwrap();
    rig.wait("the replay has begun", |rig| rig.view(0).next() > 0);
    let is_live =
        |rig: &Rig| rig.status(0).phase == SyncPhase::CaughtUp && rig.status(0).behind_ms.is_none();
    rig.wait("the first replay is cancelled", is_live);
    rig.wait("the live batch is applied", |rig| {
        engine.batch(1000, &removed(2));
        rig.view(0).next() == 1001
    });
    rig.wait("nothing is outstanding", is_live);
    let view = rig.view(0);
    assert_eq!(view.generation, 0);
    assert!(view.lost().last() == Some(&999), "{:?}", view.lost().last());
    view.applied()
}

#[test]
fn endless_slow_replay_is_cancelled() {
    // A stall longer than the replay timeout ends the replay early.
    retry("more than 20 batches are used", || assert_continues(1) > 20);
}

#[test]
fn endless_replay_of_one_batch_is_cancelled() {
    assert!(assert_continues(0) > 1);
}

#[test]
fn slow_replay_is_not_cancelled_before_its_time_limit() {
    // A stall longer than the replay timeout ends the replay early.
    retry("the replay still runs", || {
        let (_engine, endpoint) = RawEngine::bind_to("tcp://127.0.0.1:*");
        let replay = SlowReplay::start(1);
        let rig = Rig::start(impatient());
        rig.ingest
            .subscribe(subscription(0, &endpoint, Some(&replay.endpoint)), LED)
            .unwrap();
        // Twice the pause that is allowed between two batches.
        let pause = impatient().replay_timeout * 2;
        rig.wait("the replay continues", |rig| {
            rig.view(0).next() as u128 * 20 > pause.as_millis()
        });
        rig.status(0).phase == SyncPhase::CatchingUp
    });
    assert!(Duration::from_millis(20) < impatient().replay_timeout);
}
