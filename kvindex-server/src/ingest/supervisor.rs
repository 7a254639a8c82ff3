//! Recovery from panics and hangs of ingest threads. A panic while a stream is served only causes that stream to be
//! reopened. A thread that ended, or made no progress for [`HANG_TIMEOUT`], is replaced and all its streams are
//! reopened; later calls of the old thread are rejected. A thread that waits for the index cannot be replaced, because
//! its commands may still be applied. Until recovery, the affected streams are *halted*.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kvindex_core::StreamId;
use parking_lot::Mutex;

use super::service::{IngestHooks, Ingester};
use super::status::SharedStatus;

/// Time without a heartbeat after which a thread counts as hung. An idle thread has one each second.
const HANG_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval between two checks of the threads.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Checks without a heartbeat after which a thread counts as hung. Checks are counted instead of time, so that a
/// suspended process does not find its threads hung when it resumes.
const HANG_CHECKS: u32 = (HANG_TIMEOUT.as_millis() / CHECK_INTERVAL.as_millis()) as u32;

/// Shortest and longest delay before a stream that failed recently is reopened.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// How long starting a replacement thread is retried before the process exits.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `call` and converts a panic into an error. Needed because the `zmq` crate panics on libzmq error numbers that
/// it does not know, such as `ENFILE`.
pub(super) fn catch_panic<T>(call: impl FnOnce() -> T) -> io::Result<T> {
    crate::tasks::catch_panic(call).map_err(io::Error::other)
}

/// Progress counter of an ingest thread. Also controls whether the thread may call the node.
#[derive(Debug, Default)]
pub(super) struct Heartbeat {
    beats: AtomicU64,
    /// True if another thread has taken over, or if the thread was abandoned at shutdown. Locked while the thread
    /// calls the node.
    replaced: Mutex<bool>,
}

impl Heartbeat {
    /// Records progress.
    pub(super) fn beat(&self) {
        self.beats.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns true if another thread has taken over. Does not block while the thread calls the node.
    pub(super) fn is_replaced(&self) -> bool {
        self.replaced.try_lock().is_some_and(|replaced| *replaced)
    }

    /// Wraps `hooks` for the thread. Calls reach the node only until the thread is replaced.
    pub(super) fn guard(self: &Arc<Self>, hooks: &IngestHooks) -> IngestHooks {
        let IngestHooks { sink, lane, applied, fresh, on_fallback, replicated } = hooks.clone();
        let [for_sink, for_applied, for_fresh, for_fallback] = [(); 4].map(|()| Arc::clone(self));
        IngestHooks {
            // If the call is rejected, `completion` is dropped, which reports the commands as rejected.
            sink: Arc::new(move |commands, completion| {
                for_sink.call(|| sink(commands, completion));
            }),
            lane,
            applied: Arc::new(move |stream| for_applied.call(|| applied(stream)).flatten()),
            fresh: Arc::new(move |stream| for_fresh.call(|| fresh(stream)).unwrap_or(false)),
            on_fallback: Arc::new(move |streams| {
                for_fallback.call(|| on_fallback(streams));
            }),
            replicated,
        }
    }

    fn call<T>(&self, call: impl FnOnce() -> T) -> Option<T> {
        let replaced = self.replaced.lock();
        let answer = (!*replaced).then(call);
        // Beat before the lock is released: a thread that only waited is not hung.
        self.beat();
        answer
    }

    /// Cuts the thread off from the node if it made no progress since the last check of `detector`. Returns false if it
    /// did, or if it is calling the node.
    pub(super) fn replace(&self, detector: &HangDetector) -> bool {
        let Some(mut replaced) = self.replaced.try_lock() else { return false };
        *replaced |= self.beats.load(Ordering::Relaxed) == detector.beats;
        *replaced
    }
}

/// Detects a hang from one heartbeat.
#[derive(Debug, Default)]
pub(super) struct HangDetector {
    beats: u64,
    stalled_checks: u32,
}

impl HangDetector {
    /// Checks the heartbeat. Call it every [`CHECK_INTERVAL`]. Returns true if the thread has made no progress for
    /// [`HANG_TIMEOUT`].
    pub(super) fn hangs(&mut self, heartbeat: &Heartbeat) -> bool {
        let beats = heartbeat.beats.load(Ordering::Relaxed);
        self.stalled_checks = if beats == self.beats { self.stalled_checks + 1 } else { 0 };
        self.beats = beats;
        self.stalled_checks >= HANG_CHECKS
    }
}

/// A stream that is no longer followed because its thread failed.
#[derive(Debug)]
pub(super) struct FailedStream {
    pub(super) stream: StreamId,
    /// Distinguishes this subscription from a later one to the same stream.
    pub(super) status: Arc<SharedStatus>,
    /// Whether the stream's state in the index is reliable.
    pub(super) is_consistent: bool,
}

/// The supervisor's state.
#[derive(Default)]
struct Supervisor {
    detectors: Vec<HangDetector>,
    /// Streams to reopen, with the time when each is due.
    failed: Vec<(Instant, FailedStream)>,
    /// Time of each stream's last failure, and the delay that followed.
    history: HashMap<StreamId, (Instant, Duration)>,
    /// Time of the first failed attempt to start a replacement thread.
    restarting: Option<Instant>,
}

/// Supervises the threads until the service stops.
pub(super) fn run(service: &Ingester) {
    let mut supervisor = Supervisor::default();
    supervisor.detectors.resize_with(service.threads.len(), HangDetector::default);
    while !service.is_stopping() {
        std::thread::park_timeout(CHECK_INTERVAL);
        if service.lookups.is_closed() {
            tracing::error!("the thread that resolves engines' names has ended; ending the process");
            std::process::exit(1);
        }
        // A panic here must not leave the threads unsupervised. Its message is printed to standard error.
        let _ = catch_panic(|| {
            (0..service.threads.len()).for_each(|number| supervisor.check_thread(service, number));
            let reported = std::mem::take(&mut *service.failed.lock());
            reported.into_iter().for_each(|failed| supervisor.schedule(failed));
            supervisor.reopen(service);
        });
    }
}

impl Supervisor {
    fn check_thread(&mut self, service: &Ingester, number: usize) {
        let (Some(detector), Some(thread)) = (self.detectors.get_mut(number), service.threads.get(number))
        else {
            return;
        };
        let (heartbeat, ended) = {
            let thread = thread.lock();
            (Arc::clone(&thread.heartbeat), thread.join.is_finished())
        };
        let was_hanging = detector.stalled_checks >= HANG_CHECKS;
        let hangs = detector.hangs(&heartbeat);
        if service.is_stopping() || !(hangs || ended) {
            if was_hanging {
                tracing::info!(thread = number, "ingest thread resumed");
                service.set_halted(number, false);
            }
            return;
        }
        service.set_halted(number, true);
        if !heartbeat.replace(detector) {
            if !was_hanging {
                tracing::warn!(thread = number, "ingest thread waits for the index; its streams are suspect");
            }
            return;
        }
        match service.replace(number, !ended) {
            Ok(streams) => {
                let cause = if ended { "panicked" } else { "hangs" };
                tracing::error!(thread = number, cause, streams = streams.len(), "ingest thread replaced");
                (*detector, self.restarting) = (HangDetector::default(), None);
                // One of the streams may have caused the failure and may cause it again. `schedule` delays repeated
                // failures.
                streams.into_iter().for_each(|failed| self.schedule(failed));
            }
            Err(error) => {
                let since = *self.restarting.get_or_insert_with(Instant::now);
                if since.elapsed() >= RESTART_TIMEOUT {
                    tracing::error!(%error, "cannot replace an ingest thread; ending the process");
                    std::process::exit(1);
                }
                tracing::error!(%error, "cannot replace an ingest thread; retrying");
            }
        }
    }

    /// Schedules the reopening of a stream: immediately, or after a growing delay if it failed recently.
    fn schedule(&mut self, failed: FailedStream) {
        let now = Instant::now();
        self.history.retain(|_, (at, pause)| now.duration_since(*at) < *pause + BACKOFF.1);
        let pause = match self.history.get(&failed.stream) {
            Some((_, pause)) => (*pause * 2).clamp(BACKOFF.0, BACKOFF.1),
            None => Duration::ZERO,
        };
        self.history.insert(failed.stream.clone(), (now, pause));
        self.failed.push((now + pause, failed));
    }

    fn reopen(&mut self, service: &Ingester) {
        let now = Instant::now();
        let (due, later) = std::mem::take(&mut self.failed).into_iter().partition(|(at, _)| *at <= now);
        self.failed = later;
        for (_, failed) in due {
            if let Err(error) = service.reopen(&failed) {
                tracing::warn!(stream = %failed.stream, %error, "cannot reopen the stream; retrying");
                self.failed.push((now + BACKOFF.0, failed));
            }
        }
    }
}
