//! A stream's task with a scripted link and a paused clock.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvindex_core::{Command, KvIndex, StreamId, WorkerId, WorkerSpec};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::*;
use crate::limits::QUEUED_MESSAGES;
use crate::link::{EarlierMessages, Interest, LinkEvent, LiveMessage, Misdirection, ReplayMessage};
use crate::{Ingest, IngestConfig, IngestError, Rejected, StreamStatus};

/// `[0, []]`: a batch without events.
const EMPTY_BATCH: &[u8] = &[0x92, 0, 0x90];
const SECOND: Duration = Duration::from_secs(1);

/// An engine's side of all its links.
#[derive(Default)]
pub(super) struct Script {
    /// Number of batches published.
    published: u64,
    live: VecDeque<u64>,
    /// Bytes wait in the kernel.
    pub(super) has_unread_bytes: bool,
    /// The time at which the kernel last received bytes.
    received_at: Option<tokio::time::Instant>,
    /// The payloads that differ from [`EMPTY_BATCH`], by their numbers.
    payloads: HashMap<u64, Payload>,
    /// Whether a read finds no further message after just over half of the queue's capacity, which is
    /// the fewest with which libzmq's queue can be blocked.
    pub(super) has_queue: bool,
    read_in_a_row: usize,
    replayed: VecDeque<ReplayMessage>,
    answers_replays: bool,
    events: Vec<LinkEvent>,
    /// The end of a replay is not sent yet.
    withholds_end: bool,
    reader: Option<Waker>,
    /// The subscription is always ready, and reading it fails.
    is_broken: bool,
    /// The next call of `end_replay` panics. Every order makes one.
    panics: bool,
}

#[derive(Clone, Default)]
pub(super) struct Engine(pub(super) Arc<Mutex<Script>>);

impl Environment for Engine {
    fn open(&self, _: &Subscription) -> Result<Box<dyn EngineLink>, IngestError> {
        let mut script = self.0.lock();
        script.events = vec![LinkEvent::Joined(1)];
        script.live = VecDeque::new();
        Ok(Box::new(self.clone()))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn unix_ms(&self) -> u64 {
        0
    }
}

impl EngineLink for Engine {
    fn binds(&self) -> bool {
        false
    }

    fn poll_ready(&mut self, context: &mut Context<'_>, interest: Interest) -> Poll<()> {
        let mut script = self.0.lock();
        script.reader = Some(context.waker().clone());
        let is_ready = script.is_broken
            || !script.events.is_empty()
            || !script.live.is_empty()
            || interest == Interest::LiveAndReplay && !script.replayed.is_empty();
        if is_ready {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    fn take_events(&mut self, _: u64) -> io::Result<Vec<LinkEvent>> {
        Ok(std::mem::take(&mut self.0.lock().events))
    }

    fn keep_connected(&mut self, _: u64, _: EarlierMessages) -> io::Result<Option<String>> {
        Ok(None)
    }

    fn next_message(&mut self) -> io::Result<LiveMessage> {
        let script = &mut *self.0.lock();
        if script.is_broken {
            return Err(io::Error::other("a test's error"));
        }
        let is_queue_empty = script.has_queue && script.read_in_a_row > QUEUED_MESSAGES / 2;
        let Some(seq) = script.live.pop_front_if(|_| !is_queue_empty) else {
            script.read_in_a_row = 0;
            return Ok(LiveMessage::WouldBlock);
        };
        script.read_in_a_row += 1;
        let payload = script.payloads.remove(&seq);
        Ok(LiveMessage::Batch(
            seq,
            payload.unwrap_or(EMPTY_BATCH.into()),
        ))
    }

    fn queue_capacity(&self) -> usize {
        QUEUED_MESSAGES
    }

    fn silence_ms(&self) -> Option<u64> {
        Some(self.0.lock().received_at?.elapsed().as_millis() as u64)
    }

    fn has_unread_bytes(&self) -> bool {
        self.0.lock().has_unread_bytes
    }

    fn was_cut(&self) -> bool {
        false
    }

    fn request_replay(&mut self, from: BatchSeq) -> io::Result<()> {
        let mut script = self.0.lock();
        let batches =
            (from.0..script.published).map(|seq| ReplayMessage::Batch(seq, EMPTY_BATCH.into()));
        let end = (!script.withholds_end).then_some(ReplayMessage::End);
        script.replayed = batches
            .chain(end)
            .filter(|_| script.answers_replays)
            .collect();
        Ok(())
    }

    fn next_replayed(&mut self) -> io::Result<ReplayMessage> {
        Ok(self
            .0
            .lock()
            .replayed
            .pop_front()
            .unwrap_or(ReplayMessage::WouldBlock))
    }

    fn end_replay(&mut self) {
        assert!(
            !std::mem::take(&mut self.0.lock().panics),
            "a test's panic in the link"
        );
        self.0.lock().replayed.clear();
    }
}

/// An index whose proposals take time, or panic.
#[derive(Default)]
pub(super) struct Sink {
    pub(super) proposals: AtomicUsize,
    pub(super) is_replicated: AtomicBool,
    index: KvIndex,
    delay: Mutex<Duration>,
    panics: AtomicUsize,
}

impl CommandSink for Sink {
    fn propose<'a>(
        &'a self,
        stream: &'a StreamId,
        commands: Vec<Command>,
    ) -> BoxFuture<'a, Result<(), Rejected>> {
        Box::pin(async move {
            let panics = self
                .panics
                .fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1))
                .is_ok();
            assert!(!panics, "a test's panic in the sink");
            self.proposals.fetch_add(1, Relaxed);
            let delay = *self.delay.lock();
            sleep(delay).await;
            self.index.propose(stream, commands).await
        })
    }

    fn position(&self, stream: &StreamId) -> Option<Resume> {
        self.index.position(stream)
    }

    fn is_replicated(&self) -> bool {
        self.is_replicated.load(Relaxed)
    }
}

pub(super) struct Rig {
    pub(super) engine: Engine,
    pub(super) sink: Arc<Sink>,
    pub(super) ingest: Ingest,
    pub(super) stream: StreamId,
}

impl Rig {
    /// Follows an engine that has `buffered` batches for a replay.
    pub(super) fn start(buffered: u64, delay: Duration) -> Self {
        Self::with_replay(Some("replay"), buffered, delay)
    }

    fn with_replay(endpoint: Option<&str>, buffered: u64, delay: Duration) -> Self {
        let engine = Engine::default();
        let sink = Arc::new(Sink {
            delay: delay.into(),
            ..Sink::default()
        });
        *engine.0.lock() = Script {
            published: buffered,
            answers_replays: true,
            ..Script::default()
        };
        let worker = WorkerSpec::new(WorkerId::new("w").unwrap(), "m");
        sink.index.register(worker.clone()).unwrap();
        let source = Subscription {
            replay_endpoint: endpoint.map(Into::into),
            ..Subscription::new(&worker, "publisher")
        };
        let ingest = Ingest::in_environment(
            IngestConfig::default(),
            engine.clone(),
            Arc::default(),
            Arc::default(),
        );
        let stream = source.stream.clone();
        ingest.follow(source, Arc::clone(&sink)).unwrap();
        Self {
            engine,
            sink,
            ingest,
            stream,
        }
    }

    pub(super) fn publish(&self) {
        let script = &mut *self.engine.0.lock();
        script.live.push_back(script.published);
        script.published += 1;
        script.reader.take().into_iter().for_each(Waker::wake);
    }

    /// Publishes a batch of a little more than `bytes`, whose only event has an unknown type.
    pub(super) fn publish_padded(&self, bytes: usize) {
        let mut payload = vec![0x92, 0, 0x91, 0x91];
        rmp::encode::write_str(&mut payload, &"x".repeat(bytes)).unwrap();
        let seq = self.engine.0.lock().published;
        self.engine.0.lock().payloads.insert(seq, payload.into());
        self.publish();
    }

    /// Adds a batch to the running replay.
    fn replay(&self, seq: u64) {
        let script = &mut *self.engine.0.lock();
        script
            .replayed
            .push_back(ReplayMessage::Batch(seq, EMPTY_BATCH.into()));
        script.reader.take().into_iter().for_each(Waker::wake);
    }

    fn reconnect(&self) {
        let script = &mut *self.engine.0.lock();
        script
            .events
            .extend([LinkEvent::Left(0), LinkEvent::Joined(1)]);
        script.reader.take().into_iter().for_each(Waker::wake);
    }

    pub(super) fn status(&self) -> StreamStatus {
        self.ingest.status(&self.stream).unwrap()
    }

    fn counters(&self) -> &IngestCounters {
        self.ingest.table.counters()
    }

    /// Asserts that the index has all published batches, in the first generation.
    pub(super) fn assert_complete(&self) {
        let position = self.sink.position(&self.stream).unwrap();
        let published = self.engine.0.lock().published;
        assert_eq!(
            (position.generation.0, position.applied),
            (0, Some(BatchSeq(published - 1)))
        );
        assert_eq!(
            (
                self.counters().gaps.get(),
                self.status().phase,
                self.status().halted
            ),
            (0, SyncPhase::CaughtUp, false)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn slow_proposals_do_not_make_a_replay_fail() {
    let rig = Rig::start(5 * crate::limits::MESSAGES_PER_ROUND as u64, 30 * SECOND);
    sleep(300 * SECOND).await;
    rig.assert_complete();
    assert_eq!(rig.counters().replays_failed.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn unanswered_replay_fails_and_is_requested_again() {
    let rig = Rig::start(3, Duration::ZERO);
    rig.engine.0.lock().answers_replays = false;
    sleep(IngestConfig::default().replay_timeout + SECOND / 10).await;
    assert_eq!(rig.counters().replays_failed.get(), 1);
    rig.engine.0.lock().answers_replays = true;
    sleep(20 * SECOND).await;
    rig.assert_complete();
}

#[tokio::test(start_paused = true)]
async fn replay_without_end_marker_fails_and_keeps_its_batches() {
    let rig = Rig::start(3, Duration::ZERO);
    rig.engine.0.lock().withholds_end = true;
    sleep(IngestConfig::default().replay_timeout + SECOND / 10).await;
    assert_eq!(rig.counters().replays_failed.get(), 1);
    // A replay that made progress is repeated once more.
    sleep(IngestConfig::default().replay_timeout).await;
    rig.assert_complete();
}

#[tokio::test(start_paused = true)]
async fn replay_that_falls_silent_loses_only_the_remaining_batches() {
    let rig = Rig::start(5, Duration::ZERO);
    sleep(SECOND).await;
    rig.engine.0.lock().answers_replays = false;
    rig.engine.0.lock().published = 8;
    rig.publish();
    sleep(SECOND / 10).await;
    // Batch 4 verifies the generation.
    rig.replay(4);
    rig.replay(5);
    sleep(10 * SECOND).await;
    let position = rig.sink.position(&rig.stream).unwrap();
    assert_eq!(position.generation.0, 0);
    assert_eq!(position.applied, Some(BatchSeq(8)));
    assert_eq!(rig.counters().gap_batches.get(), 2);
}

#[tokio::test(start_paused = true)]
async fn endless_slow_replay_is_cancelled_at_its_time_limit() {
    let pause = IngestConfig::default().replay_timeout / 2;
    let rig = Rig::start(0, Duration::ZERO);
    rig.engine.0.lock().answers_replays = false;
    sleep(pause / 2).await;
    let mut replayed = 0;
    while rig.counters().replays_failed.get() == 0 && replayed < 100 {
        if replayed > 0 {
            assert_eq!(rig.status().phase, SyncPhase::CatchingUp);
        }
        rig.replay(replayed);
        replayed += 1;
        sleep(pause).await;
    }
    // The limit is ten timeouts, and the stream notices it when the next batch or tick comes.
    assert!((20..=21).contains(&replayed), "{replayed} batches");
    assert_eq!(rig.counters().applied.get(), replayed);
    assert_eq!(rig.status().phase, SyncPhase::CaughtUp);

    rig.engine.0.lock().published = 1000;
    rig.publish();
    sleep(10 * SECOND).await;
    let position = rig.sink.position(&rig.stream).unwrap();
    assert_eq!(position.generation.0, 0);
    assert_eq!(position.applied, Some(BatchSeq(1000)));
    assert_eq!(rig.counters().gap_batches.get(), 1000 - replayed);
}

#[tokio::test(start_paused = true)]
async fn stream_receives_and_is_behind_during_a_proposal_and_orders_wait_for_it() {
    let rig = Rig::start(0, 3 * SECOND);
    sleep(SECOND).await;
    for received in 1..=2 {
        rig.publish();
        sleep(SECOND).await;
        assert_eq!(
            (rig.status().received, rig.status().behind),
            (received, Some(Duration::from_secs(received)))
        );
    }
    assert!(rig.ingest.internal().stand_by(&rig.stream).await);
    let position = rig.sink.position(&rig.stream);
    assert_eq!(position.unwrap().applied, Some(BatchSeq(0)));
    sleep(10 * SECOND).await;
    assert_eq!(
        rig.sink.position(&rig.stream),
        position,
        "nothing is proposed on standby"
    );
    assert!(rig.ingest.internal().lead(&rig.stream, position));
    sleep(10 * SECOND).await;
    rig.assert_complete();
}

#[tokio::test(start_paused = true)]
async fn stream_that_fetches_batches_of_unknown_age_reports_a_growing_lag() {
    let rig = Rig::start(0, Duration::ZERO);
    rig.engine.0.lock().answers_replays = false;
    sleep(SECOND / 2).await;
    for seq in 0..5 {
        rig.replay(seq);
        sleep(SECOND).await;
    }
    let status = rig.status();
    assert_eq!(status.phase, SyncPhase::CatchingUp);
    assert!(status.behind >= Some(5 * SECOND), "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn reception_shows_the_connection_and_the_last_published_batch() {
    let rig = Rig::start(3, Duration::ZERO);
    let reception = || rig.ingest.table.reception(&rig.stream).unwrap();
    sleep(SECOND).await;
    assert_eq!(reception().last_batch, None, "replays do not count");
    rig.publish();
    sleep(SECOND).await;
    rig.reconnect();
    sleep(SECOND).await;
    assert_eq!(reception().connected_for, SECOND);
    assert_eq!(reception().last_batch, Some((BatchSeq(3), 2 * SECOND)));
}

#[tokio::test(start_paused = true)]
async fn stream_is_reopened_after_panics_with_growing_pauses() {
    let rig = Rig::start(3, Duration::ZERO);
    sleep(SECOND).await;
    rig.sink.panics.store(3, Relaxed);
    rig.publish();
    // Pauses of 0, 1 and 2 s.
    sleep(SECOND / 2).await;
    assert_eq!(
        (rig.counters().reopened.get(), rig.status().halted),
        (1, true)
    );
    sleep(2 * SECOND).await;
    assert_eq!(
        (rig.counters().reopened.get(), rig.status().halted),
        (2, true)
    );
    sleep(SECOND).await;
    rig.assert_complete();
}

#[tokio::test(start_paused = true)]
async fn halted_stream_obeys_orders() {
    let rig = Rig::start(3, Duration::ZERO);
    rig.sink.panics.store(2, Relaxed);
    sleep(SECOND / 2).await;
    assert!(rig.status().halted && rig.ingest.internal().stand_by(&rig.stream).await);
    sleep(10 * SECOND).await;
    assert!(!rig.status().halted && !rig.status().led && rig.sink.position(&rig.stream).is_none());
    assert!(rig.ingest.unfollow(&rig.stream).await);
    assert_eq!(rig.counters().held_bytes.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn order_that_panics_still_takes_effect() {
    let rig = Rig::start(3, Duration::ZERO);
    sleep(SECOND).await;
    rig.engine.0.lock().panics = true;
    assert!(rig.ingest.internal().stand_by(&rig.stream).await);
    rig.publish();
    sleep(10 * SECOND).await;
    let position = rig.sink.position(&rig.stream);
    assert_eq!(
        (rig.counters().reopened.get(), position.unwrap().applied),
        (1, Some(BatchSeq(2)))
    );
    rig.engine.0.lock().panics = true;
    assert!(rig.ingest.internal().lead(&rig.stream, position));
    sleep(10 * SECOND).await;
    assert_eq!(rig.counters().reopened.get(), 2);
    rig.assert_complete();
}

#[tokio::test(start_paused = true)]
async fn failing_socket_is_read_with_pauses() {
    let rig = Rig::start(0, 5 * SECOND);
    sleep(SECOND).await;
    rig.publish();
    sleep(SECOND).await;
    rig.engine.0.lock().is_broken = true;
    // During the proposal, and after it.
    sleep(10 * SECOND).await;
    assert!((100..=300).contains(&rig.counters().socket_errors.get()));
}

#[tokio::test(start_paused = true)]
async fn stream_is_halted_only_while_its_task_does_not_run() {
    let rig = Rig::start(1, 30 * SECOND);
    // During a slow proposal, and while it is idle.
    for _ in 0..60 {
        sleep(SECOND).await;
        assert!(!rig.status().halted);
    }
    // Moves the clock without running the task, as if its thread hung.
    assert!(futures_util::FutureExt::now_or_never(tokio::time::advance(3 * SECOND)).is_none());
    assert!(rig.status().halted);
    sleep(SECOND).await;
    rig.assert_complete();
}

#[tokio::test(start_paused = true)]
async fn stream_proposes_nothing_while_others_have_half_of_the_budget_in_flight() {
    let rig = Rig::start(0, Duration::ZERO);
    sleep(SECOND).await;
    let mut other = rig.ingest.shared.budget.share();
    other.record(0, IngestConfig::default().budget / 2 + 1);
    sleep(SECOND).await;
    rig.publish();
    sleep(10 * SECOND).await;
    assert_eq!(
        rig.sink
            .position(&rig.stream)
            .and_then(|position| position.applied),
        None
    );
    assert_eq!(
        (rig.status().behind, rig.status().halted),
        (Some(10 * SECOND), false)
    );
    assert!(
        rig.ingest.internal().stand_by(&rig.stream).await
            && rig.ingest.internal().lead(&rig.stream, None)
    );
    sleep(SECOND).await;
    assert_eq!(
        rig.sink.position(&rig.stream),
        None,
        "a stream that is newly led waits too"
    );
    other.record(0, 0);
    sleep(SECOND).await;
    rig.assert_complete();
}

#[tokio::test(start_paused = true)]
async fn engine_that_reconnects_while_the_stream_waits_is_unverified_at_once() {
    let rig = Rig::start(1, 3 * SECOND);
    sleep(4 * SECOND).await;
    rig.publish();
    sleep(SECOND).await;
    assert_eq!(rig.status().phase, SyncPhase::CaughtUp);
    // The stream waits for its proposal, and then for the budget.
    let mut other = rig.ingest.shared.budget.share();
    other.record(0, IngestConfig::default().budget / 2 + 1);
    rig.reconnect();
    for _ in 0..100 {
        sleep(SECOND / 10).await;
        assert_eq!(rig.status().phase, SyncPhase::Unverified);
    }
    other.record(0, 0);
    sleep(SECOND).await;
    rig.assert_complete();
}

#[tokio::test(start_paused = true)]
async fn silence_before_a_reconnect_counts_behind_a_backlog_of_any_length() {
    for backlog in [0, 1, 3].map(|rounds| rounds * crate::limits::MESSAGES_PER_ROUND + 10) {
        let rig = Rig::with_replay(None, 0, 30 * SECOND);
        sleep(SECOND).await;
        rig.publish();
        sleep(SECOND).await;
        (0..backlog).for_each(|_| rig.publish());
        // Long enough for a restarted engine to reach the next number.
        sleep(10 * SECOND).await;
        rig.reconnect();
        sleep(SECOND).await;
        rig.publish();
        sleep(300 * SECOND).await;
        assert_eq!(
            rig.sink.position(&rig.stream).unwrap().generation.0,
            1,
            "{backlog} batches"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn replay_ends_although_a_batch_arrives_during_every_proposal() {
    let rig = Rig::start(3, SECOND / 10);
    rig.engine.0.lock().withholds_end = true;
    for number in 0..100 {
        sleep(SECOND / 30).await;
        rig.publish();
        rig.engine
            .0
            .lock()
            .replayed
            .extend((number == 10).then_some(ReplayMessage::End));
    }
    assert_eq!(
        (rig.status().phase, rig.counters().replays_failed.get()),
        (SyncPhase::CaughtUp, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn stream_is_behind_as_long_as_its_socket_has_unread_batches() {
    let rig = Rig::start(1, Duration::ZERO);
    sleep(SECOND).await;
    for _ in 0..4 * crate::limits::MESSAGES_PER_ROUND {
        rig.publish();
    }
    let unread = || rig.engine.0.lock().live.len();
    let published = unread();
    while unread() > 0 {
        if unread() < published {
            assert!(rig.status().behind.is_some(), "{} are unread", unread());
        }
        // Unlike yielding, this lets the paused clock reach the sink's timer.
        tokio::time::advance(Duration::from_millis(1)).await;
    }
    sleep(SECOND).await;
    rig.assert_complete();
    assert_eq!(rig.status().behind, None);
}

/// Publishes a batch every 10 ms, and returns the lag at the end.
async fn lag_after(rig: &Rig, millis: u64, has_unread_bytes: bool) -> Duration {
    rig.engine.0.lock().has_unread_bytes = has_unread_bytes;
    for _ in 0..millis / 10 {
        rig.publish();
        sleep(Duration::from_millis(10)).await;
    }
    rig.status().behind.unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn stream_is_behind_until_the_kernel_has_no_bytes_and_gets_no_more() {
    let rig = Rig::start(1, Duration::ZERO);
    lag_after(&rig, 1000, false).await;
    let lag = lag_after(&rig, 5000, true).await;
    assert!((4800..=5000).contains(&lag.as_millis()), "{lag:?}");
    // The engine needs a round trip to refill the buffer.
    assert!(lag_after(&rig, 30, false).await > lag);
    assert!(lag_after(&rig, 200, true).await > lag);
    // It may also have to repeat a segment.
    assert!(lag_after(&rig, 300, false).await > lag);
    assert!(lag_after(&rig, 400, false).await < SECOND / 10);
}

#[tokio::test(start_paused = true)]
async fn one_empty_moment_after_a_pause_does_not_end_the_lag() {
    let rig = Rig::start(1, Duration::ZERO);
    lag_after(&rig, 1000, false).await;
    tokio::time::advance(10 * SECOND).await;
    assert!(lag_after(&rig, 20, false).await >= 9 * SECOND);
    assert!(lag_after(&rig, 500, true).await >= 9 * SECOND);
    // Bursts that are read at once are no delay.
    for has_unread_bytes in [false, true].repeat(20) {
        lag_after(&rig, 20, has_unread_bytes).await;
    }
    assert!(lag_after(&rig, 10, false).await < SECOND / 10);
}

#[tokio::test(start_paused = true)]
async fn silence_after_a_pause_with_a_full_buffer_keeps_the_lag_for_as_long_again() {
    let rig = Rig::start(1, Duration::ZERO);
    sleep(SECOND).await;
    rig.engine.0.lock().received_at = Some(tokio::time::Instant::now());
    rig.publish_padded(100_000);
    tokio::time::advance(10 * SECOND).await;
    sleep(9 * SECOND).await;
    assert!(rig.status().behind.is_some());
    sleep(2 * SECOND).await;
    assert_eq!(rig.status().behind, None);
}

#[tokio::test(start_paused = true)]
async fn idle_engine_is_verified_on_standby_whenever_the_order_is_repeated() {
    for repeat_after_ms in (0..2500).step_by(250) {
        let rig = Rig::start(3, Duration::ZERO);
        sleep(SECOND).await;
        assert!(rig.ingest.internal().stand_by(&rig.stream).await);
        rig.engine.0.lock().answers_replays = false;
        rig.reconnect();
        sleep(Duration::from_millis(repeat_after_ms)).await;
        assert!(rig.ingest.internal().stand_by(&rig.stream).await);
        rig.engine.0.lock().answers_replays = true;
        sleep(30 * SECOND).await;
        let phase = rig.status().phase;
        assert_eq!(phase, SyncPhase::CaughtUp, "after {repeat_after_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn busy_or_idle_stream_that_keeps_up_has_no_lag() {
    let rig = Rig::start(1, Duration::from_millis(5));
    for pause_ms in [0, 990].repeat(20) {
        sleep(Duration::from_millis(pause_ms)).await;
        assert!(lag_after(&rig, 200, true).await <= SECOND / 4);
        assert!(lag_after(&rig, 30, false).await <= SECOND / 4);
    }
}

#[tokio::test(start_paused = true)]
async fn batches_that_came_during_a_halt_may_be_as_old_as_the_halt() {
    let rig = Rig::start(1, 10 * SECOND);
    sleep(20 * SECOND).await;
    assert_eq!(rig.status().behind, None);
    rig.publish();
    // The clock jumps before the stream's task runs again.
    tokio::time::advance(5 * SECOND).await;
    sleep(Duration::from_millis(1)).await;
    let status = rig.status();
    assert!(!status.halted, "{status:?}");
    assert!(status.behind >= Some(5 * SECOND), "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn only_the_next_batch_leaves_a_stream_caught_up_during_its_proposal() {
    for (case, seq, phase) in [
        ("next batch", 2, SyncPhase::CaughtUp),
        ("gap", 5, SyncPhase::CatchingUp),
    ] {
        for replay in [None, Some("replay")] {
            let rig = Rig::with_replay(replay, 0, SECOND);
            rig.publish();
            rig.publish();
            sleep(3 * SECOND).await;
            rig.engine.0.lock().published = seq;
            rig.publish();
            sleep(SECOND / 2).await;
            assert_eq!(rig.status().phase, phase, "{case}, {replay:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_wrong_publisher_costs_the_blocks_at_once() {
    for (kind, generation) in [
        (Misdirection::NameMoved, 0),
        (Misdirection::WrongPublisher, 1),
    ] {
        let rig = Rig::with_replay(None, 0, Duration::ZERO);
        rig.publish();
        sleep(SECOND).await;
        rig.engine.0.lock().events = vec![LinkEvent::Misdirected(kind)];
        sleep(2 * SECOND).await;
        assert!(!rig.status().connected);
        let position = rig.sink.position(&rig.stream).unwrap();
        assert_eq!(position.generation.0, generation, "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn batch_that_fits_no_log_entry_counts_as_lost() {
    const EVENTS: u32 = 350_000;
    // `[0, [["AllBlocksCleared"], ...]]`. Each event counts as 96 bytes of a log entry.
    let mut payload = vec![0x92, 0];
    rmp::encode::write_array_len(&mut payload, EVENTS).unwrap();
    payload.extend(b"\x91\xb0AllBlocksCleared".repeat(EVENTS as usize));

    let rig = Rig::start(0, Duration::ZERO);
    rig.engine.0.lock().answers_replays = false;
    sleep(SECOND / 10).await;
    let large = ReplayMessage::Batch(0, payload.into());
    rig.engine.0.lock().replayed.push_back(large);
    rig.replay(1);
    sleep(SECOND).await;
    assert_eq!(rig.counters().too_large.get(), 1);
    assert_eq!(rig.counters().gap_batches.get(), 1);
    let position = rig.sink.position(&rig.stream).unwrap();
    assert_eq!(position.applied, Some(BatchSeq(1)));
}
