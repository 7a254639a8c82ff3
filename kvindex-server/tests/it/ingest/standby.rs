//! Several services follow the same engines and share one index. One leads, the others are on
//! standby. When the leader changes, no received batch is lost, with or without replay sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvindex_core::{Command, KvIndex, StreamId, WorkerSpec};
use kvindex_emulator::recording::{Pace, Publisher, PublisherOptions};
use kvindex_ingest::internal::StartMode;
use kvindex_ingest::{CommandSink, Rejected, Resume, StreamStatus, SyncPhase};
use kvindex_testkit::wait;
use parking_lot::Mutex;

use crate::ingest::rig::{
    Handle, REGISTRATION, Replay, View, play_without_unread_messages, quick, recording, stream_id,
    truth, wait_received,
};

/// The shared index, in place of replicated ones.
#[derive(Default)]
struct SharedIndex {
    index: Mutex<(KvIndex, BTreeMap<StreamId, View>)>,
    /// Number of sink calls to reject before the next one is taken.
    refusals: AtomicUsize,
    fell_back: Mutex<BTreeSet<StreamId>>,
    /// If set, the index's position is unavailable to the services.
    hides_position: AtomicBool,
    /// Proposals of engine 0 wait while a test holds this lock.
    engine_0: tokio::sync::Mutex<()>,
    /// Number of proposals of engine 0 that have begun.
    calls_of_engine_0: AtomicUsize,
}

impl CommandSink for SharedIndex {
    fn propose<'a>(
        &'a self,
        stream: &'a StreamId,
        commands: Vec<Command>,
    ) -> BoxFuture<'a, Result<(), Rejected>> {
        Box::pin(async move {
            if *stream == stream_id(0) {
                self.calls_of_engine_0.fetch_add(1, Ordering::Relaxed);
                drop(self.engine_0.lock().await);
            }
            // The result comes later, as in a cluster.
            tokio::task::yield_now().await;
            if self
                .refusals
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1))
                .is_ok()
            {
                self.fell_back.lock().insert(stream.clone());
                return Err(Rejected);
            }
            self.take(stream, commands);
            Ok(())
        })
    }

    fn position(&self, stream: &StreamId) -> Option<Resume> {
        if self.hides_position.load(Ordering::Relaxed) {
            return None;
        }
        self.resume(stream)
    }
}

impl SharedIndex {
    fn take(&self, stream: &StreamId, commands: Vec<Command>) {
        let (index, views) = &mut *self.index.lock();
        for command in commands {
            let outcome = index.apply(&command);
            let ignored = [
                outcome.duplicates,
                outcome.stale,
                outcome.unknown_worker,
                outcome.other_registration,
            ];
            assert_eq!(ignored, [0; 4], "{command:?}");
            views.entry(stream.clone()).or_default().apply(command);
        }
    }

    fn resume(&self, stream: &StreamId) -> Option<Resume> {
        let stamp = self.index.lock().0.stream(stream)?;
        let mut resume = Resume::new(stamp.generation);
        resume.applied = stamp.applied;
        resume.payload_digest = stamp.payload_digest;
        Some(resume)
    }

    fn view(&self, number: u32) -> View {
        self.index
            .lock()
            .1
            .get(&stream_id(number))
            .cloned()
            .unwrap_or_default()
    }
}

/// Services on standby for every engine of a publisher.
struct Fleet {
    publisher: Arc<Publisher>,
    shared: Arc<SharedIndex>,
    services: Vec<Handle>,
}

impl Fleet {
    fn start(case: &str, options: PublisherOptions, services: usize, replay: Replay) -> Self {
        let options = PublisherOptions {
            subscribers: services,
            ..options
        };
        let publisher = Arc::new(Publisher::start(recording(case), options).unwrap());
        let shared = Arc::new(SharedIndex::default());
        for engine in publisher.endpoints() {
            let spec = WorkerSpec::new(stream_id(engine.engine).worker, "m");
            let index = &mut shared.index.lock().0;
            _ = index.apply(&Command::Register(Box::new(spec), REGISTRATION));
        }
        let services = (0..services)
            .map(|_| Self::service(&publisher, &shared, replay))
            .collect();
        let fleet = Self {
            publisher,
            shared,
            services,
        };
        assert!(fleet.publisher.wait_for_subscribers(wait::TIMEOUT));
        fleet.wait("connected", |fleet| {
            fleet
                .engines()
                .all(|n| (0..fleet.services.len()).all(|s| fleet.status(s, n).connected))
        });
        fleet
    }

    fn service(publisher: &Publisher, shared: &Arc<SharedIndex>, replay: Replay) -> Handle {
        let service = Handle::start(quick(), Arc::clone(shared));
        for engine in publisher.endpoints() {
            let source = replay.subscription(engine);
            service.subscribe(source, StartMode::OnStandby).unwrap();
        }
        service
    }

    fn engines(&self) -> impl Iterator<Item = u32> + '_ {
        self.publisher
            .endpoints()
            .iter()
            .map(|engine| engine.engine)
    }

    fn status(&self, service: usize, number: u32) -> StreamStatus {
        self.services[service].status(&stream_id(number)).unwrap()
    }

    /// Waits for a condition. A timeout shows the streams of all services.
    #[track_caller]
    fn wait(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        wait::until_blocking(what, || {
            if condition(self) {
                Ok(())
            } else {
                Err(self
                    .services
                    .iter()
                    .map(Handle::statuses)
                    .collect::<Vec<_>>())
            }
        });
    }

    fn lead(&self, service: usize, stream: &StreamId) {
        assert!(self.services[service].lead(stream, self.shared.resume(stream)));
    }

    fn lead_all(&self, service: usize) {
        self.engines()
            .for_each(|number| self.lead(service, &stream_id(number)));
    }

    fn hand_over(&self, from: usize, to: usize) {
        for number in self.engines() {
            assert!(self.services[from].stand_by(&stream_id(number)));
            self.lead(to, &stream_id(number));
        }
    }

    /// Plays the recording in 60 parts, and calls `meanwhile` during each.
    fn play(&self, mut meanwhile: impl FnMut(usize)) {
        const PARTS: usize = 60;
        let records = self.publisher.recording().records.len();
        for part in 0..PARTS {
            wait_received(&self.publisher, &self.services);
            let start = self.publisher.position();
            let end = records * (part + 1) / PARTS;
            std::thread::scope(|scope| {
                scope.spawn(|| self.play_until(end));
                wait::until_blocking("a part is being played", || {
                    self.publisher.position() >= start + (end - start) / 4
                });
                meanwhile(part);
            });
        }
    }

    fn play_until(&self, end: usize) {
        play_without_unread_messages(&self.publisher, end, &self.services);
    }

    /// Leads streams that moved to standby again, and waits until the index has all batches of the
    /// engines' last runs.
    fn assert_exact(&self, leader: usize) {
        for number in self.engines() {
            let truth = truth(
                self.publisher.recording(),
                number,
                self.publisher.position(),
            );
            self.wait(&format!("engine {number} at {}", truth.len()), |fleet| {
                fleet.lead_again(leader);
                let status = fleet.status(leader, number);
                // The stream may need another message to verify the generation, but then it has
                // nothing to catch up.
                let still = status.phase != SyncPhase::CatchingUp && status.behind.is_none();
                status.led && still && status.next.0 == truth.len() as u64
            });
            let view = self.shared.view(number);
            let lost = view.lost();
            let generation = view.generation;
            assert!(
                lost.is_empty(),
                "engine {number} in generation {generation}: {lost:?}"
            );
            assert!(
                view.batches == truth,
                "engine {number} in generation {generation}"
            );
        }
        for service in &self.services {
            assert_eq!(
                (
                    service.counters().gaps.get(),
                    service.counters().backlog_dropped.get()
                ),
                (0, 0)
            );
        }
    }

    fn lead_again(&self, leader: usize) {
        let fell_back = std::mem::take(&mut *self.shared.fell_back.lock());
        for stream in &fell_back {
            self.lead(leader, stream);
        }
    }

    /// Asserts that new generations started only after engine restarts. A run without applied
    /// batches needs none.
    fn assert_generations_follow_restarts(&self) {
        let generations = self
            .engines()
            .map(|number| self.shared.view(number).generation)
            .sum::<u64>();
        assert!(
            generations <= self.publisher.stats().restarts,
            "{generations} generations"
        );
    }
}

/// Returns the recording for [`Fleet::play`], which injects as many faults into a short recording
/// as into a long one.
fn case_in_parts() -> &'static str {
    kvindex_testkit::count("synth-a", "conv-a")
}

fn slowly() -> PublisherOptions {
    PublisherOptions {
        pace: Pace::Rate(4_000.0),
        ..PublisherOptions::default()
    }
}

#[test]
fn leadership_moves_between_two_services_and_no_event_is_lost() {
    for replay in Replay::BOTH {
        let fleet = Fleet::start(case_in_parts(), slowly(), 2, replay);
        fleet.lead_all(0);
        let mut leader = 0;
        fleet.play(|_| {
            fleet.hand_over(leader, 1 - leader);
            leader = 1 - leader;
        });
        fleet.assert_exact(leader);
        fleet.assert_generations_follow_restarts();
    }
}

#[test]
fn standby_takes_over_from_a_stopped_service_without_loss() {
    let mut fleet = Fleet::start("conv-a", slowly(), 2, Replay::Unused);
    fleet.lead_all(0);
    let records = fleet.publisher.recording().records.len();
    fleet.play_until(records / 2);
    fleet.services.remove(0).shutdown();
    // Batches that are received during the election are buffered.
    fleet.play_until(records * 3 / 4);
    fleet.lead_all(0);
    fleet.play_until(records);
    fleet.assert_exact(0);
    fleet.assert_generations_follow_restarts();
}

#[test]
fn commands_rejected_by_the_sink_are_sent_again() {
    for replay in Replay::BOTH {
        let fleet = Fleet::start(case_in_parts(), slowly(), 1, replay);
        fleet.lead_all(0);
        // The refusals add up, so all of them happen before the next part's commands are taken,
        // also after a stall.
        fleet.play(|part| {
            fleet.lead_again(0);
            fleet.shared.refusals.fetch_add(part % 3, Ordering::Relaxed);
        });
        fleet.assert_exact(0);
        fleet.assert_generations_follow_restarts();
        assert!(fleet.services[0].counters().fallen_back.get() > 10);
    }
}

#[test]
fn waiting_commands_do_not_delay_other_streams() {
    let fleet = Fleet::start("conv-a", PublisherOptions::default(), 1, Replay::Unused);
    let blocked = fleet.shared.engine_0.blocking_lock();
    fleet.lead_all(0);
    fleet.play_until(fleet.publisher.recording().records.len());
    for number in fleet.engines().filter(|number| *number != 0) {
        let end = truth(
            fleet.publisher.recording(),
            number,
            fleet.publisher.position(),
        )
        .len() as u64;
        fleet.wait("the stream continues", |fleet| {
            fleet.status(0, number).next.0 == end
        });
    }
    let calls = || fleet.shared.calls_of_engine_0.load(Ordering::Relaxed);
    fleet.wait("a call waits", |_| calls() > 0);
    assert_eq!(
        (fleet.shared.view(0).next(), fleet.status(0, 0).next.0),
        (0, 0),
        "none of its commands are taken"
    );
    assert_eq!(calls(), 1, "one call at a time");
    drop(blocked);
    fleet.assert_exact(0);
}

#[test]
fn engines_that_restart_while_leadership_moves_are_followed() {
    for replay in Replay::BOTH {
        let fleet = Fleet::start("restart", slowly(), 2, replay);
        fleet.lead_all(0);
        let mut leader = 0;
        fleet.play(|_| {
            fleet.hand_over(leader, 1 - leader);
            leader = 1 - leader;
        });
        fleet.assert_exact(leader);
        assert!(fleet.publisher.stats().restarts > 0);
        fleet.assert_generations_follow_restarts();
    }
}

#[test]
fn standby_reports_how_far_the_index_is_behind() {
    let fleet = Fleet::start("basic", PublisherOptions::default(), 2, Replay::Unused);
    assert_eq!(
        fleet.status(1, 0).phase,
        SyncPhase::Unverified,
        "nothing received"
    );
    fleet.publisher.play_until(40).unwrap();
    let behind = |fleet: &Fleet| fleet.status(1, 0).behind > Some(Duration::from_millis(300));
    fleet.wait("no leader, so the index is behind", behind);
    fleet.wait("the phase follows", |fleet| {
        fleet.status(1, 0).phase == SyncPhase::CatchingUp
    });
    assert!(!fleet.status(1, 0).led);
    fleet.lead_all(0);
    fleet.wait(
        "the other service leads, so the index is up to date",
        |fleet| {
            let status = fleet.status(1, 0);
            (status.phase, status.behind) == (SyncPhase::CaughtUp, None)
        },
    );
    let next = truth(fleet.publisher.recording(), 0, 40).len() as u64;
    fleet.wait("both report the position", |fleet| {
        (0..2).all(|n| fleet.status(n, 0).next.0 == next)
    });
    // The index's position is unavailable for a while: nothing is dropped, and nothing is applied
    // twice.
    fleet.shared.hides_position.store(true, Ordering::Relaxed);
    fleet.publisher.play_all().unwrap();
    let end = truth(fleet.publisher.recording(), 0, fleet.publisher.position()).len() as u64;
    fleet.wait("the leader has applied everything", |fleet| {
        fleet.status(0, 0).next.0 == end
    });
    fleet.hand_over(0, 1);
    fleet.assert_exact(1);
}
