//! Streams of an engine with snapshots, with a scripted link and a paused clock. Each block of that
//! engine is a prompt of one token.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvindex_core::command::EvictedBlocks;
use kvindex_core::ids::{Generation, Group};
use kvindex_core::{
    Command, EngineBlockHash, KvIndex, Query, StreamId, Tier, WorkerId, WorkerSpec,
};
use parking_lot::Mutex;
use proptest::prelude::*;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::*;
use crate::decode::decode;
use crate::link::{
    EarlierMessages, Interest, LinkEvent, LiveMessage, ReplayMessage, SnapshotReply,
    SnapshotRequest,
};
use crate::service::StartMode;
use crate::sink::wants_snapshot_under_cap;
use crate::trust::evaluate::{EventSource, NodeConditions, evaluate_trust};
use crate::{Ingest, IngestConfig, IngestError, Rejected, TrustState};

const SECOND: Duration = Duration::from_secs(1);
const REPLAYED_BATCHES: usize = 3;
const BLOCKS_PER_CHUNK: usize = 2;
const UNAVAILABLE: u8 = 1;
const BUSY: u8 = 2;

#[derive(Default)]
struct Script {
    /// Every byte of the publisher's id.
    id: u8,
    cached: BTreeSet<u32>,
    next_block: u32,
    published: Vec<Payload>,
    live: VecDeque<u64>,
    replayed: VecDeque<ReplayMessage>,
    replies: VecDeque<SnapshotReply>,
    events: Vec<LinkEvent>,
    reader: Option<Waker>,
    /// The statuses of the next snapshots.
    refusals: Vec<u8>,
    /// The number of chunks after which each of the next snapshots stops.
    stops_after: Vec<usize>,
    is_port_closed: bool,
    /// The snapshot socket is that of an engine with this id.
    foreign_id: Option<u8>,
    snapshot_requests: usize,
}

fn stored(block: u32) -> Value {
    json!({"type": "BlockStored", "block_hashes": [block + 1], "token_ids": [block], "block_size": 1})
}

fn with_id(mut array: Vec<u8>, id: u8) -> Payload {
    array[0] += 1;
    array.extend([0xc4, 16]);
    array.extend([id; 16]);
    array.into()
}

impl Script {
    fn header(&self, status: u8, index: usize, total: usize) -> Payload {
        let cursor = self.published.len().cast_signed() - 1;
        let fields = rmp_serde::to_vec(&(1, status, cursor, index, total)).unwrap();
        with_id(fields, self.foreign_id.unwrap_or(self.id))
    }

    fn snapshot(&mut self) -> VecDeque<SnapshotReply> {
        self.snapshot_requests += 1;
        let chunk = |blocks: &[u32]| {
            let events: Vec<_> = blocks.iter().copied().map(stored).collect();
            Some(rmp_serde::to_vec(&(0, events, 0)).unwrap().into())
        };
        if let Some(status) = self.refusals.pop() {
            return [SnapshotReply::Frames(self.header(status, 0, 1), chunk(&[]))].into();
        }
        let blocks: Vec<_> = self.cached.iter().copied().collect();
        let mut chunks: Vec<_> = blocks.chunks(BLOCKS_PER_CHUNK).collect();
        chunks.push(&[]);
        let sent = self.stops_after.pop().unwrap_or(usize::MAX);
        let reply = |(index, blocks): (usize, &&[u32])| {
            SnapshotReply::Frames(self.header(0, index, chunks.len()), chunk(blocks))
        };
        chunks.iter().enumerate().take(sent).map(reply).collect()
    }

    /// Stores a new block, and evicts the oldest one every third time.
    fn publish(&mut self, is_lost: bool) {
        let mut events = vec![stored(self.next_block)];
        if self.next_block % 3 == 2
            && let Some(oldest) = self.cached.pop_first()
        {
            events.push(json!({"type": "BlockRemoved", "block_hashes": [oldest + 1]}));
        }
        self.cached.insert(self.next_block);
        self.next_block += 1;
        if !is_lost {
            self.live.push_back(self.published.len() as u64);
        }
        let payload = rmp_serde::to_vec(&(0, events, 0)).unwrap();
        self.published.push(with_id(payload, self.id));
    }

    fn reconnect(&mut self) {
        self.live.clear();
        self.events
            .extend([LinkEvent::Left(0), LinkEvent::Joined(1)]);
    }

    fn restart(&mut self) {
        self.id += 1;
        self.cached.clear();
        self.published.clear();
        self.replayed.clear();
        self.replies.clear();
        self.reconnect();
    }
}

#[derive(Clone, Default)]
struct Engine(Arc<Mutex<Script>>);

impl Environment for Engine {
    fn open(&self, _: &Subscription) -> Result<Box<dyn EngineLink>, IngestError> {
        self.0.lock().events = vec![LinkEvent::Joined(1)];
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
        let has_replies = !script.replayed.is_empty() || !script.replies.is_empty();
        let is_ready = !script.events.is_empty()
            || !script.live.is_empty()
            || interest == Interest::LiveAndReplay && has_replies;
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
        let mut script = self.0.lock();
        Ok(script
            .live
            .pop_front()
            .map_or(LiveMessage::WouldBlock, |seq| {
                LiveMessage::Batch(seq, Arc::clone(&script.published[seq as usize]))
            }))
    }

    fn was_cut(&self) -> bool {
        false
    }

    fn request_replay(&mut self, from: BatchSeq) -> io::Result<()> {
        let mut script = self.0.lock();
        let oldest = script.published.len().saturating_sub(REPLAYED_BATCHES);
        let batches = (0..).zip(script.published.clone());
        let batches = batches.skip(oldest.max(from.0 as usize));
        let batches = batches.map(|(seq, payload)| ReplayMessage::Batch(seq, payload));
        script.replayed = batches.chain([ReplayMessage::End]).collect();
        Ok(())
    }

    fn next_replayed(&mut self) -> io::Result<ReplayMessage> {
        let next = self.0.lock().replayed.pop_front();
        Ok(next.unwrap_or(ReplayMessage::WouldBlock))
    }

    fn end_replay(&mut self) {
        self.0.lock().replayed.clear();
    }

    fn request_snapshot(&mut self, request: SnapshotRequest) -> io::Result<()> {
        let mut script = self.0.lock();
        script.replies = match request {
            _ if script.is_port_closed => VecDeque::new(),
            SnapshotRequest::Cursor => [SnapshotReply::Frames(script.header(0, 0, 0), None)].into(),
            SnapshotRequest::Blocks => script.snapshot(),
        };
        Ok(())
    }

    fn next_snapshot_reply(&mut self) -> io::Result<SnapshotReply> {
        let next = self.0.lock().replies.pop_front();
        Ok(next.unwrap_or(SnapshotReply::WouldBlock))
    }

    fn end_snapshot(&mut self) {
        self.0.lock().replies.clear();
    }
}

/// An index that may be near its cap, and that rejects a proposal after some parts of a snapshot.
#[derive(Default)]
struct Sink {
    index: KvIndex,
    is_near_cap: AtomicBool,
    /// The number of the part that is rejected next; 0 for none.
    rejected_part: AtomicUsize,
}

impl CommandSink for Sink {
    fn propose<'a>(
        &'a self,
        _: &'a StreamId,
        commands: Vec<Command>,
    ) -> BoxFuture<'a, Result<(), Rejected>> {
        Box::pin(async move {
            sleep(SECOND / 100).await;
            for command in &commands {
                let rejected = self.rejected_part.load(Relaxed);
                if matches!(command, Command::Snapshot(part) if rejected > 0 && part.number as usize == rejected)
                {
                    self.rejected_part.store(0, Relaxed);
                    return Err(Rejected);
                }
                _ = self.index.apply(command);
            }
            Ok(())
        })
    }

    fn position(&self, stream: &StreamId) -> Option<Resume> {
        self.index.position(stream)
    }

    fn wants_snapshot(&self, stream: &StreamId) -> bool {
        wants_snapshot_under_cap(&self.index, stream, || self.is_near_cap.load(Relaxed))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Replays {
    Yes,
    No,
}

const BOTH: [Replays; 2] = [Replays::Yes, Replays::No];

struct Rig {
    engine: Engine,
    sink: Arc<Sink>,
    ingest: Ingest,
    source: Subscription,
}

impl Rig {
    /// Follows an engine that has published `earlier` batches. The stream's task runs at the next wait.
    fn start(replays: Replays, earlier: usize) -> Self {
        let engine = Engine::default();
        let sink = Arc::new(Sink::default());
        let worker = WorkerSpec::new(WorkerId::new("w").unwrap(), "m");
        sink.index.register(worker.clone()).unwrap();
        let source = Subscription {
            replay_endpoint: (replays == Replays::Yes).then(|| "replay".into()),
            ..Subscription::new(&worker, "publisher").with_snapshots("snapshots")
        };
        let ingest = Ingest::in_environment(
            IngestConfig::default(),
            engine.clone(),
            Arc::default(),
            Arc::default(),
        );
        ingest.follow(source.clone(), Arc::clone(&sink)).unwrap();
        let rig = Self {
            engine,
            sink,
            ingest,
            source,
        };
        rig.lose(earlier);
        rig
    }

    fn script<T>(&self, change: impl FnOnce(&mut Script) -> T) -> T {
        let mut script = self.engine.0.lock();
        script.reader.take().into_iter().for_each(Waker::wake);
        change(&mut script)
    }

    fn publish(&self) {
        self.script(|script| script.publish(false));
    }

    fn lose(&self, batches: usize) {
        self.script(|script| (0..batches).for_each(|_| script.publish(true)));
    }

    /// Replaces the stream's task by a new one, which knows only the index.
    async fn replace_task(&self, mode: impl FnOnce(Option<Resume>) -> StartMode) {
        assert!(self.ingest.unfollow(&self.source.stream).await);
        let mode = mode(self.sink.position(&self.source.stream));
        let sink = Arc::clone(&self.sink);
        let internal = self.ingest.internal();
        internal.subscribe(self.source.clone(), mode, sink).unwrap();
    }

    fn state(&self) -> TrustState {
        let stamp = self
            .sink
            .index
            .stream(&self.source.stream)
            .unwrap_or_default();
        let source = EventSource::Followed(self.ingest.status(&self.source.stream).unwrap());
        evaluate_trust(&stamp, &source, NodeConditions::default()).state
    }

    fn generation(&self) -> u64 {
        self.sink
            .position(&self.source.stream)
            .unwrap()
            .generation
            .0
    }

    fn matched(&self) -> BTreeSet<u32> {
        let is_matched = |block: &u32| {
            let found = self
                .sink
                .index
                .find(&Query::tokens("m", &[*block]))
                .unwrap();
            found.workers.iter().any(|found| found.matched_tokens > 0)
        };
        (0..self.engine.0.lock().next_block)
            .filter(is_matched)
            .collect()
    }

    #[track_caller]
    fn assert_exact(&self) {
        let cached = self.engine.0.lock().cached.clone();
        assert_eq!((self.state(), self.matched()), (TrustState::Live, cached));
    }

    fn snapshot_requests(&self) -> usize {
        self.engine.0.lock().snapshot_requests
    }
}

#[tokio::test(start_paused = true)]
async fn late_start_is_exact_within_a_second_and_goes_on_at_the_cursor() {
    for replays in BOTH {
        let rig = Rig::start(replays, 20);
        sleep(SECOND).await;
        rig.assert_exact();
        (0..9).for_each(|_| rig.publish());
        sleep(60 * SECOND).await;
        rig.assert_exact();
        assert_eq!((rig.snapshot_requests(), rig.generation()), (1, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn cursor_shows_a_lost_last_batch_and_only_a_replay_spares_the_snapshot() {
    for (replays, snapshots) in [(Replays::Yes, 0), (Replays::No, 1)] {
        let rig = Rig::start(replays, 0);
        rig.publish();
        sleep(SECOND).await;
        rig.lose(2);
        sleep(3 * SECOND).await;
        rig.assert_exact();
        assert_eq!(rig.snapshot_requests(), snapshots);
    }
}

#[tokio::test(start_paused = true)]
async fn publisher_id_tells_a_gap_from_a_restart_whatever_the_numbers_are() {
    for replays in BOTH {
        for (restarts, batches) in [(false, 0), (false, 10), (true, 5), (true, 10)] {
            let rig = Rig::start(replays, 0);
            rig.script(|script| script.is_port_closed = true);
            (0..5).for_each(|_| rig.publish());
            sleep(60 * SECOND).await;
            rig.script(if restarts {
                Script::restart
            } else {
                Script::reconnect
            });
            rig.lose(batches);
            rig.publish();
            sleep(SECOND).await;
            assert_eq!(
                rig.generation(),
                u64::from(restarts),
                "{replays:?} {batches}"
            );
            assert!(rig.matched().is_subset(&rig.engine.0.lock().cached));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn new_task_confirms_an_idle_engine_by_its_cursor() {
    let modes: [fn(Option<Resume>) -> StartMode; 2] = [StartMode::Led, |_| StartMode::OnStandby];
    for mode in modes {
        let rig = Rig::start(Replays::No, 20);
        sleep(SECOND).await;
        rig.replace_task(mode).await;
        sleep(SECOND / 2).await;
        rig.assert_exact();
        assert_eq!((rig.snapshot_requests(), rig.generation()), (1, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_that_a_leader_leaves_halfway_is_partial_until_the_next_one_fetches_it() {
    let rig = Rig::start(Replays::Yes, 20);
    rig.sink.rejected_part.store(3, Relaxed);
    sleep(SECOND).await;
    assert_eq!(rig.matched().len(), 3 * BLOCKS_PER_CHUNK);
    assert_ne!(rig.state(), TrustState::Live);
    rig.replace_task(StartMode::Led).await;
    sleep(SECOND).await;
    rig.assert_exact();
    assert_eq!(rig.generation(), 0);
}

#[tokio::test(start_paused = true)]
async fn refusals_are_retried_with_a_backoff_while_live_batches_are_applied() {
    for status in [BUSY, UNAVAILABLE] {
        let rig = Rig::start(Replays::Yes, 20);
        rig.script(|script| script.refusals = vec![status; 9]);
        sleep(10 * SECOND).await;
        assert!((5..=8).contains(&rig.snapshot_requests()));
        rig.publish();
        sleep(SECOND / 10).await;
        assert!(rig.matched().contains(&20));
        assert_eq!(rig.state(), TrustState::Partial);
        sleep(60 * SECOND).await;
        rig.assert_exact();
    }
}

#[tokio::test(start_paused = true)]
async fn snapshots_that_always_break_off_stop_dropping_the_blocks() {
    let rig = Rig::start(Replays::Yes, 20);
    rig.script(|script| script.stops_after = vec![1; 9]);
    sleep(100 * SECOND).await;
    rig.publish();
    sleep(600 * SECOND).await;
    assert!(rig.matched().contains(&20));
    assert_eq!(
        (rig.snapshot_requests(), rig.state()),
        (3, TrustState::Partial)
    );
}

#[tokio::test(start_paused = true)]
async fn socket_that_is_closed_or_of_another_engine_delays_and_changes_nothing() {
    let faults: [fn(&mut Script); 2] = [
        |script| script.is_port_closed = true,
        |script| script.foreign_id = Some(9),
    ];
    for fault in faults {
        let rig = Rig::start(Replays::Yes, 20);
        rig.script(fault);
        rig.publish();
        for block in 21..121 {
            rig.publish();
            sleep(SECOND / 5).await;
            assert!(rig.matched().contains(&block));
            assert_eq!(rig.state(), TrustState::Partial);
        }
        assert_eq!((rig.snapshot_requests(), rig.generation()), (0, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn eviction_fetches_a_snapshot_only_when_the_index_has_room() {
    let rig = Rig::start(Replays::Yes, 0);
    (0..20).for_each(|_| rig.publish());
    sleep(SECOND).await;
    rig.sink.is_near_cap.store(true, Relaxed);
    let evict = || {
        let newest = EngineBlockHash(rig.engine.0.lock().next_block.into());
        let stream = rig.source.stream.clone();
        let blocks =
            EvictedBlocks::new(stream, Generation(0), Tier::Device, Group(0), vec![newest]);
        assert_eq!(rig.sink.index.apply(&Command::Evict(blocks)).evicted, 1);
    };
    evict();
    sleep(60 * SECOND).await;
    assert_eq!(
        (rig.snapshot_requests(), rig.state()),
        (0, TrustState::Partial)
    );

    // A gap is healed near the cap too, and the eviction that follows is not.
    rig.lose(10);
    sleep(5 * SECOND).await;
    evict();
    sleep(60 * SECOND).await;
    assert_eq!(rig.snapshot_requests(), 1);

    rig.sink.is_near_cap.store(false, Relaxed);
    sleep(2 * SECOND).await;
    rig.assert_exact();
}

#[test]
fn host_blocks_of_a_storage_backend_are_a_tier_of_their_own_if_snapshots_omit_them() {
    let event = json!({"type": "BlockRemoved", "block_hashes": [1], "medium": "CPU_PINNED", "ownership": "kvcr"});
    let plain = rmp_serde::to_vec(&(0, [event], 0)).unwrap();
    let tier = |payload: &[u8]| match &decode(payload).unwrap().batch.events[0] {
        kvindex_core::KvEvent::BlockRemoved(removed) => removed.tier.clone(),
        other => panic!("{other:?}"),
    };
    assert_eq!(tier(&plain), Tier::Host);
    assert_eq!(tier(&with_id(plain, 1)), Tier::Other("kvcr".into()));
}

/// Applies one fault or ordinary step, chosen by `kind`.
async fn disturb(rig: &Rig, kind: u8, amount: usize) {
    match kind {
        0 => rig.lose(amount),
        1 => rig.script(Script::reconnect),
        2 => rig.script(Script::restart),
        3 => rig.script(|script| script.refusals = vec![BUSY; amount % 3]),
        4 if rig.snapshot_requests() < 2 => rig.script(|script| script.stops_after = vec![amount]),
        5 => rig.sink.rejected_part.store(amount, Relaxed),
        6 => rig.replace_task(StartMode::Led).await,
        7 | 8 => sleep(SECOND / 50 * 2u32.pow(amount as u32)).await,
        _ => (0..amount).for_each(|_| rig.publish()),
    }
}

proptest! {
    #[test]
    fn stream_is_exact_whenever_it_is_live_and_heals_after_any_faults(
        replays in prop::sample::select(&BOTH[..]),
        earlier in 0..12usize,
        steps in prop::collection::vec((0..12u8, 0..9usize), 0..30),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(async {
            let rig = Rig::start(replays, earlier);
            for (kind, amount) in steps {
                disturb(&rig, kind, amount).await;
                if amount % 2 == 0 {
                    // This batch shows any earlier loss.
                    rig.publish();
                    sleep(SECOND / 20).await;
                    if rig.state() == TrustState::Live {
                        rig.assert_exact();
                    }
                }
            }
            rig.sink.rejected_part.store(0, Relaxed);
            if !rig.ingest.status(&rig.source.stream).unwrap().led {
                rig.replace_task(StartMode::Led).await;
            }
            rig.lose(1);
            sleep(120 * SECOND).await;
            rig.assert_exact();
        });
    }
}
