//! Assigns streams to nodes. The leader of a worker's shard *leads* the worker's streams: it
//! proposes their events to the Raft log. Followers subscribe as well, but only buffer the events
//! (*standby*).
//!
//! One task reconciles the actual assignment with the desired one. It runs a *round* whenever
//! workers, leaders or streams change, and once a second. A new leader first commits an empty
//! entry. After that, every proposal of an earlier leader is either applied or discarded, and each
//! stream resumes after its last event batch in the index.
//!
//! Followers subscribe because an election and a new subscription take seconds, and engines publish
//! to sockets that buffer nothing. A replay could fill that gap, but the replay socket is optional,
//! and all streams of a failed node would request one at once.
//!
//! A stream whose commands are not committed returns to standby, and keeps them in its backlog. The
//! leader commits another empty entry, and leads the stream again. If the failed proposal was
//! committed after all, the index drops the duplicates by generation and number.
//!
//! A failed subscription is retried, and never rolls back the worker's registration. So the
//! register call first checks that its node can bind the worker's endpoints.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use kvindex_core::replication::{Replica, Role, ShardId};
use kvindex_core::{StreamId, WorkerId};

use super::proposer::Proposer;
use super::subscriptions::{DesiredStream, Streams};
use crate::cluster::leadership::handover::decline_new_leadership;
use crate::cluster::{Cluster, MemberState};
use crate::node::Node;
use kvindex_ingest::CommandSink;
use kvindex_ingest::internal::has_hash_profile;

/// Interval between reconciliation rounds if nothing wakes the task.
const PERIOD: Duration = Duration::from_secs(1);
/// How long a new leader tries to commit its first entry in one round. The streams of other shards
/// wait meanwhile.
const FIRST_ENTRY_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum number of times that `FIRST_ENTRY_TIMEOUT` is doubled, once after each round that times
/// out. The longest timeout is then about the same as for other log entries.
const MAX_DOUBLINGS: u32 = 4;
/// Delay before the next round if a shard's first entry is not committed.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// State of the assignment task, and its inputs from other tasks.
#[derive(Debug)]
pub(crate) struct StreamAssignment {
    pub(crate) streams: Arc<dyn Streams>,
    assignments: tokio::sync::Mutex<Assignments>,
    /// Maps each worker whose streams are paused to the number of changes to that worker in
    /// progress.
    paused: Mutex<BTreeMap<WorkerId, usize>>,
    /// Streams that cannot be subscribed to, with the last error.
    failed: Mutex<BTreeMap<StreamId, String>>,
    pub(crate) wakeups: Arc<Wakeups>,
    /// Counter that is incremented at the start and at the end of each round, so it is odd during a
    /// round.
    rounds: watch::Sender<u64>,
}

/// Notifications that trigger the next reconciliation round.
#[derive(Debug, Default)]
pub(crate) struct Wakeups {
    /// Streams that *fell back*: they switched to standby by themselves, because their proposals
    /// were not committed.
    fallen_back: Mutex<BTreeSet<StreamId>>,
    wake: Notify,
}

impl Wakeups {
    /// Reports a stream whose commands were not committed, so that it is assigned again.
    pub(crate) fn fell_back(&self, stream: StreamId) {
        self.fallen_back.lock().insert(stream);
        self.wake.notify_one();
    }
}

#[derive(Debug, Default)]
struct Assignments {
    subscriptions: BTreeMap<StreamId, OpenSubscription>,
    /// Maps each ready shard to its current Raft term. A shard is ready if this node leads it and
    /// has applied all its entries from earlier terms.
    ready: BTreeMap<ShardId, u64>,
    /// Number of times that [`FIRST_ENTRY_TIMEOUT`] is doubled in the next round.
    doublings: u32,
    /// Streams whose events must be reread when this node next leads them, to verify a hash profile
    /// (the declared settings of the engine's block hashes). A stream is added when its worker is
    /// redefined with a profile while this node leads its shard.
    to_reread: BTreeSet<StreamId>,
}

impl Assignments {
    /// Returns the streams that this node led in a past term, and clears their term. Another node
    /// may have led them since, so their position is outdated.
    fn take_outdated(
        &mut self,
        terms: &BTreeMap<ShardId, u64>,
        shard_of: impl Fn(&StreamId) -> ShardId,
    ) -> Vec<StreamId> {
        let outdated = self
            .subscriptions
            .iter_mut()
            .filter_map(|(stream, subscription)| {
                let over = Some(&subscription.leader_term?) != terms.get(&shard_of(stream));
                over.then(|| subscription.leader_term = None)
                    .map(|()| stream.clone())
            });
        outdated.collect()
    }
}

#[derive(Debug)]
struct OpenSubscription {
    desired: DesiredStream,
    /// Term in which this node proposes the stream's events; `None` on standby.
    leader_term: Option<u64>,
}

/// Guard that stops this node from proposing a worker's events until it is dropped.
#[derive(Debug)]
pub(crate) struct PauseGuard<'a> {
    assignment: &'a StreamAssignment,
    worker: WorkerId,
}

impl Drop for PauseGuard<'_> {
    fn drop(&mut self) {
        let mut paused = self.assignment.paused.lock();
        if let Some(count) = paused.get_mut(&self.worker) {
            *count -= 1;
            if *count == 0 {
                paused.remove(&self.worker);
            }
        }
        self.assignment.wakeups.wake.notify_one();
    }
}

/// Cancellation guard for moving a stream to standby. If the caller is cancelled, in-flight
/// proposals may still be committed. Dropping the guard then reports the stream as fallen back, so
/// that its shard commits another empty entry before the stream is led again.
struct StandbyGuard<'a> {
    assignment: &'a StreamAssignment,
    stream: Option<StreamId>,
}

impl StandbyGuard<'_> {
    fn disarm(mut self) {
        self.stream = None;
    }
}

impl Drop for StandbyGuard<'_> {
    fn drop(&mut self) {
        if let Some(stream) = self.stream.take() {
            self.assignment.wakeups.fell_back(stream);
        }
    }
}

/// Assigns streams for as long as the node runs.
pub(crate) async fn run(cluster: Arc<Cluster>) {
    cluster.until_joined().await;
    let Some(member) = cluster.member.get() else {
        return;
    };
    let mut workers = member.machine.changes();
    loop {
        // Start watching before the round, so that no change during the round is missed.
        let leaders = member.replica.watch();
        cluster.assignment.rounds.send_modify(|count| *count += 1);
        let all_ready = cluster.assignment.reconcile(&cluster, member).await;
        cluster.assignment.rounds.send_modify(|count| *count += 1);
        tokio::select! {
            biased;
            () = leaders => {}
            _ = workers.changed() => {}
            () = cluster.assignment.wakeups.wake.notified() => {}
            () = tokio::time::sleep(if all_ready { PERIOD } else { RETRY_DELAY }) => {}
        }
    }
}

impl StreamAssignment {
    pub(crate) fn new(streams: Arc<dyn Streams>) -> Self {
        Self {
            streams,
            assignments: tokio::sync::Mutex::default(),
            paused: Mutex::default(),
            failed: Mutex::default(),
            wakeups: Arc::default(),
            rounds: watch::Sender::default(),
        }
    }

    pub(crate) fn failed_subscriptions(&self) -> BTreeMap<WorkerId, String> {
        self.failed
            .lock()
            .iter()
            .map(|(stream, error)| (stream.worker.clone(), error.clone()))
            .collect()
    }

    /// Stops proposing the worker's events until the returned guard is dropped.
    pub(crate) async fn pause(&self, worker: &WorkerId) -> PauseGuard<'_> {
        let mut assignments = self.assignments.lock().await;
        *self.paused.lock().entry(worker.clone()).or_default() += 1;
        let paused = PauseGuard {
            assignment: self,
            worker: worker.clone(),
        };
        for (stream, subscription) in assignments
            .subscriptions
            .iter_mut()
            .filter(|(stream, _)| stream.worker == *worker)
        {
            if subscription.leader_term.take().is_some() {
                // The caller may be cancelled during this await.
                let guard = StandbyGuard {
                    assignment: self,
                    stream: Some(stream.clone()),
                };
                self.streams.stand_by(stream).await;
                guard.disarm();
            }
        }
        paused
    }

    /// Waits up to [`PERIOD`] for a round that starts after this call.
    pub(crate) async fn next_round(&self) {
        let mut rounds = self.rounds.subscribe();
        let end_of_next = rounds.borrow().next_multiple_of(2) + 2;
        self.wakeups.wake.notify_one();
        // Ignore a timeout: a later round still updates the subscriptions.
        let _ = timeout(PERIOD, rounds.wait_for(|count| *count >= end_of_next)).await;
    }

    /// Runs one reconciliation round. Returns true if every shard led by this node is ready for its
    /// streams.
    async fn reconcile(&self, cluster: &Cluster, member: &MemberState) -> bool {
        let node = &*cluster.node;
        let replica = &*member.replica;
        let mut assignments = self.assignments.lock().await;
        self.stand_by_fallen_back(&mut assignments, |stream| {
            replica.worker_shard(&stream.worker)
        })
        .await;
        let all_ready = self
            .commit_first_entries(&mut assignments, cluster, member)
            .await;
        let wanted = wanted(node);
        self.failed
            .lock()
            .retain(|stream, _| wanted.contains_key(stream));
        let Assignments {
            to_reread, ready, ..
        } = &mut *assignments;
        to_reread.retain(|stream| {
            wanted.contains_key(stream) && ready.contains_key(&replica.worker_shard(&stream.worker))
        });
        self.unsubscribe_unwanted(&mut assignments, &wanted, replica)
            .await;
        for (stream, wanted) in wanted {
            let leader_term = assignments
                .ready
                .get(&replica.worker_shard(&wanted.worker))
                .copied();
            self.assign(
                &mut assignments,
                &member.proposer,
                stream,
                wanted,
                leader_term,
            )
            .await;
        }
        all_ready
    }

    /// Moves each stream that reported a fallback to standby. Its proposals may still be committed,
    /// so its shard must commit another empty entry.
    async fn stand_by_fallen_back(
        &self,
        assignments: &mut Assignments,
        shard_of: impl Fn(&StreamId) -> ShardId,
    ) {
        let fallen_back = std::mem::take(&mut *self.wakeups.fallen_back.lock());
        for stream in fallen_back {
            assignments.ready.remove(&shard_of(&stream));
            let subscription = assignments.subscriptions.get_mut(&stream);
            // Request standby explicitly: `lead` may have been called after the stream fell back,
            // in which case it is proposing again.
            if subscription
                .and_then(|subscription| subscription.leader_term.take())
                .is_some()
            {
                self.streams.stand_by(&stream).await;
            }
        }
    }

    /// Commits an empty entry in each shard that this node newly leads. Returns true if every shard
    /// that it leads has committed one.
    async fn commit_first_entries(
        &self,
        assignments: &mut Assignments,
        cluster: &Cluster,
        MemberState {
            replica, proposer, ..
        }: &MemberState,
    ) -> bool {
        let Ok(empty_entry) = replica.internal().encode(&[]) else {
            return true;
        };
        let shards = replica.status();
        proposer.set_has_peers(shards.iter().any(|shard| shard.members.len() > 1));
        let led: BTreeMap<ShardId, u64> = (shards.into_iter())
            .filter(|status| status.role == Role::Leader)
            .map(|status| (status.shard, status.term))
            .collect();
        assignments
            .ready
            .retain(|shard, term| led.get(shard) == Some(term));
        // Move outdated streams to standby first, so that the empty entry follows everything that
        // they proposed.
        for stream in assignments.take_outdated(&led, |stream| replica.worker_shard(&stream.worker))
        {
            self.streams.stand_by(&stream).await;
        }
        let began = Instant::now();
        let time_limit = FIRST_ENTRY_TIMEOUT * (1 << assignments.doublings);
        let new = led
            .iter()
            .filter(|(shard, _)| !assignments.ready.contains_key(shard));
        let committed = new.map(async |(shard, term)| {
            if decline_new_leadership(cluster, replica, *shard).await {
                return None;
            }
            // Wait until no other proposal of this shard is in progress, because a stream whose
            // move to standby was cancelled may still be proposing.
            let _turn = timeout(time_limit, proposer.turn(*shard)).await.ok()?;
            let remaining = time_limit.saturating_sub(began.elapsed());
            let done = replica
                .internal()
                .propose_as_leader(*shard, Bytes::clone(&empty_entry), remaining)
                .await;
            done.is_ok_and(|(at, _)| at.term == *term)
                .then_some((*shard, *term))
        });
        let committed = futures_util::future::join_all(committed).await;
        assignments.ready.extend(committed.into_iter().flatten());
        let all_ready = led
            .keys()
            .all(|shard| assignments.ready.contains_key(shard));
        if all_ready {
            assignments.doublings = 0;
        } else if began.elapsed() >= time_limit {
            if assignments.doublings == MAX_DOUBLINGS {
                tracing::warn!(
                    ?time_limit,
                    "the log commits too slowly; streams stay on standby"
                );
            }
            assignments.doublings = MAX_DOUBLINGS.min(assignments.doublings + 1);
        }
        all_ready
    }

    async fn unsubscribe_unwanted(
        &self,
        assignments: &mut Assignments,
        wanted: &BTreeMap<StreamId, DesiredStream>,
        replica: &Replica,
    ) {
        let ready = assignments.ready.clone();
        let revision = |stream: &StreamId| wanted.get(stream).map(|wanted| wanted.since);
        let gone: Vec<StreamId> = (assignments.subscriptions.iter())
            .filter(|(stream, subscription)| revision(stream) != Some(subscription.desired.since))
            .map(|(stream, _)| stream.clone())
            .collect();
        for stream in gone {
            self.streams.unsubscribe(&stream).await;
            assignments.subscriptions.remove(&stream);
            let has_profile = wanted
                .get(&stream)
                .is_some_and(|wanted| has_hash_profile(&wanted.source));
            if has_profile && ready.contains_key(&replica.worker_shard(&stream.worker)) {
                assignments.to_reread.insert(stream);
            }
        }
    }

    async fn assign(
        &self,
        assignments: &mut Assignments,
        proposer: &Arc<Proposer>,
        stream: StreamId,
        wanted: DesiredStream,
        leader_term: Option<u64>,
    ) {
        if !assignments.subscriptions.contains_key(&stream) {
            if let Err(error) = self
                .streams
                .subscribe(wanted.source.clone(), Arc::clone(proposer) as _)
            {
                let error = error.to_string();
                if self
                    .failed
                    .lock()
                    .insert(stream.clone(), error.clone())
                    .as_ref()
                    != Some(&error)
                {
                    tracing::warn!(%stream, error, "subscription failed; retrying");
                }
                return;
            }
            self.failed.lock().remove(&stream);
            assignments.subscriptions.insert(
                stream.clone(),
                OpenSubscription {
                    desired: wanted.clone(),
                    leader_term: None,
                },
            );
        }
        let Some(subscription) = assignments.subscriptions.get_mut(&stream) else {
            return;
        };
        if subscription.desired.source != wanted.source {
            self.streams.update(wanted.source.clone());
            subscription.desired = wanted;
        }
        let leader_term = leader_term.filter(|_| !self.paused.lock().contains_key(&stream.worker));
        if leader_term != subscription.leader_term {
            subscription.leader_term = leader_term;
            match leader_term {
                Some(_) => {
                    // To reread a stream, clear the digest of its last batch. Ingest then cannot
                    // confirm that the engine has not restarted, so it reads the stream from the
                    // start.
                    let rereads = assignments.to_reread.remove(&stream);
                    let mut resume = proposer.position(&stream);
                    if rereads && let Some(resume) = &mut resume {
                        resume.payload_digest = None;
                    }
                    self.streams.lead(&stream, resume);
                }
                None => self.streams.stand_by(&stream).await,
            }
        }
    }
}

/// Returns every stream of every registered worker.
fn wanted(node: &Node) -> BTreeMap<StreamId, DesiredStream> {
    let streams = node.subscriptions().into_iter().map(|(source, since)| {
        (
            source.stream.clone(),
            DesiredStream {
                worker: source.stream.worker.clone(),
                since,
                source,
            },
        )
    });
    streams.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use futures_util::future::{BoxFuture, pending};
    use kvindex_core::{DpRank, WorkerSpec};
    use kvindex_ingest::{IngestError, Resume, Subscription};

    fn stream(shard: u16) -> StreamId {
        StreamId {
            worker: WorkerId::new(format!("w{shard}")).unwrap(),
            dp_rank: DpRank(0),
        }
    }

    fn followed(stream: &StreamId, led: Option<u64>) -> OpenSubscription {
        let worker = WorkerSpec::new(stream.worker.clone(), "model");
        let source = Subscription::new(&worker, "tcp://127.0.0.1:1").with_rank(stream.dp_rank);
        OpenSubscription {
            desired: DesiredStream {
                worker: stream.worker.clone(),
                since: 0,
                source,
            },
            leader_term: led,
        }
    }

    /// A fake ingest whose streams never acknowledge a command.
    #[derive(Debug)]
    struct Stuck;

    impl Streams for Stuck {
        fn subscribe(&self, _: Subscription, _: Arc<dyn CommandSink>) -> Result<(), IngestError> {
            Ok(())
        }
        fn update(&self, _: Subscription) {}
        fn unsubscribe<'a>(&'a self, _: &'a StreamId) -> BoxFuture<'a, ()> {
            pending().boxed()
        }
        fn lead(&self, _: &StreamId, _: Option<Resume>) {}
        fn reception(&self, _: &StreamId) -> Option<kvindex_ingest::internal::Reception> {
            None
        }
        fn stand_by<'a>(&'a self, _: &'a StreamId) -> BoxFuture<'a, ()> {
            pending().boxed()
        }
    }

    #[tokio::test]
    async fn cancelled_hold_reports_its_streams_as_fallen_back() {
        let assignment = StreamAssignment::new(Arc::new(Stuck));
        let one = stream(0);
        assignment
            .assignments
            .lock()
            .await
            .subscriptions
            .insert(one.clone(), followed(&one, Some(3)));
        let gone =
            tokio::time::timeout(Duration::from_millis(20), assignment.pause(&one.worker)).await;
        assert!(gone.is_err() && assignment.paused.lock().is_empty());
        assert!(assignment.wakeups.fallen_back.lock().contains(&one));
    }

    #[tokio::test]
    async fn round_waits_until_a_reported_stream_is_on_standby() {
        let assignment = StreamAssignment::new(Arc::new(Stuck));
        let one = stream(0);
        let mut assignments = Assignments::default();
        assignments
            .subscriptions
            .insert(one.clone(), followed(&one, Some(3)));
        assignment.wakeups.fell_back(one);
        assert!(
            assignment
                .stand_by_fallen_back(&mut assignments, |_| ShardId(0))
                .now_or_never()
                .is_none()
        );
    }

    /// A round may take seconds, so a node may lose and regain a shard's leadership before the next
    /// round notices.
    #[test]
    fn streams_led_in_an_earlier_term_are_overtaken() {
        let mut assignments = Assignments::default();
        let terms = BTreeMap::from([(ShardId(0), 3), (ShardId(1), 5)]);
        for (shard, led) in [(0, Some(3)), (1, Some(3)), (2, Some(3)), (3, None)] {
            assignments
                .subscriptions
                .insert(stream(shard), followed(&stream(shard), led));
        }
        let shard_of = |of: &StreamId| ShardId(of.worker.as_str()[1..].parse().unwrap());
        assert_eq!(
            assignments.take_outdated(&terms, shard_of),
            [stream(1), stream(2)]
        );
        let led: Vec<Option<u64>> = assignments
            .subscriptions
            .values()
            .map(|subscription| subscription.leader_term)
            .collect();
        assert_eq!(led, [Some(3), None, None, None]);
        assert_eq!(assignments.take_outdated(&terms, shard_of), []);
    }
}
