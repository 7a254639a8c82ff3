//! Tracks how much of a shard's log this node has applied, and how stale its reads can be.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// Minimum time between two entries of `ProgressState::pending`. Commit indexes that arrive sooner
/// are not queued, which overstates `ShardLag::age` by at most this much.
const RESOLUTION: Duration = Duration::from_millis(10);
/// Maximum number of recorded pending commits, enough for at least ten seconds. Once the limit is
/// reached, the age is overstated further.
const MAX_PENDING: usize = 1024;

/// How far a node's applied entries are behind the committed ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardLag {
    /// Index of the last applied entry; `None` before the first.
    pub applied: Option<u64>,
    /// Number of entries known to be committed but not applied yet.
    pub entries: u64,
    /// Upper bound on the staleness of reads on this node: every entry that was known to be
    /// committed this long ago is applied here. `None` after a start, until the node has received a
    /// commit index and applied the log up to it.
    pub age: Option<Duration>,
}

#[derive(Debug, Default)]
pub(crate) struct LagTracker {
    state: Mutex<ProgressState>,
}

#[derive(Debug, Default)]
struct ProgressState {
    applied: Option<u64>,
    committed: Option<u64>,
    /// Unapplied commit indexes and their arrival times, oldest first. Under steady load a follower
    /// never reaches the newest index, so the age must be derived from the older ones.
    pending: VecDeque<(Option<u64>, Instant)>,
    /// Latest time as of which this node is known to be up to date: the arrival of a commit index
    /// that is now applied or, on a leader, the last confirmation by a quorum.
    caught_up_at: Option<Instant>,
}

impl ProgressState {
    fn update_caught_up(&mut self) {
        while let Some((_, at)) = self
            .pending
            .front()
            .filter(|(commit, _)| *commit <= self.applied)
        {
            self.caught_up_at = self.caught_up_at.max(Some(*at));
            self.pending.pop_front();
        }
    }

    /// Records in `pending` that `self.committed` was the leader's commit index at `now`.
    fn add_pending(&mut self, now: Instant) {
        let is_full = self.pending.len() >= MAX_PENDING;
        match self.pending.back_mut() {
            Some((commit, at)) if *commit == self.committed => *at = now,
            Some((_, at)) if is_full || now.duration_since(*at) < RESOLUTION => {}
            _ => self.pending.push_back((self.committed, now)),
        }
    }
}

impl LagTracker {
    pub(crate) fn record_applied(&self, index: u64) {
        let mut state = self.state.lock();
        state.applied = Some(index);
        state.update_caught_up();
    }

    /// Records the leader's commit index.
    pub(crate) fn record_commit(&self, committed: Option<u64>) {
        let mut state = self.state.lock();
        state.committed = state.committed.max(committed);
        state.add_pending(Instant::now());
        state.update_caught_up();
    }

    /// Returns the lag. On a leader, `quorum` is the time since a quorum last confirmed its
    /// leadership; everything committed by then is applied.
    pub(crate) fn lag(&self, quorum: Option<Duration>) -> ShardLag {
        let mut state = self.state.lock();
        // Remember the quorum's last confirmation. Otherwise a leader that transfers its leadership
        // would appear partitioned until its successor reaches a quorum.
        let confirmed_at = quorum.and_then(|age| Instant::now().checked_sub(age));
        state.caught_up_at = state.caught_up_at.max(confirmed_at);
        let behind = match (state.committed, state.applied) {
            (Some(committed), Some(applied)) => committed.saturating_sub(applied),
            (Some(committed), None) => committed + 1,
            (None, _) => 0,
        };
        let age = quorum.or_else(|| state.caught_up_at.map(|at| at.elapsed()));
        ShardLag {
            applied: state.applied,
            entries: if quorum.is_some() { 0 } else { behind },
            age,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    const MS: Duration = Duration::from_millis(1);

    fn age(tracker: &LagTracker) -> Option<Duration> {
        tracker.lag(None).age
    }

    #[tokio::test(start_paused = true)]
    async fn former_leader_is_as_old_as_its_last_quorum() {
        let tracker = LagTracker::default();
        tracker.record_commit(Some(1));
        advance(60_000 * MS).await;
        tracker.lag(Some(20 * MS));
        tracker.record_applied(1);
        advance(100 * MS).await;
        assert_eq!(age(&tracker), Some(120 * MS));
    }

    #[tokio::test(start_paused = true)]
    async fn steady_lag_is_reported_as_that_lag() {
        // Time between two commits, and the number of entries by which the follower is behind.
        for (interval, behind) in [
            (MS, 1),
            (MS, 25),
            (MS, 2500),
            (7 * MS, 3),
            (100 * MS, 1),
            (100 * MS, 40),
        ] {
            let tracker = LagTracker::default();
            let lag = interval * behind;
            for commit in 0..6000 {
                tracker.record_commit(Some(commit));
                if let Some(applied) = commit.checked_sub(behind.into()) {
                    tracker.record_applied(applied);
                    let is_close =
                        age(&tracker).is_some_and(|age| (lag..=lag + RESOLUTION).contains(&age));
                    assert!(
                        is_close,
                        "{:?} at entry {commit}, expected {lag:?}",
                        age(&tracker)
                    );
                } else {
                    assert_eq!(age(&tracker), None, "nothing is applied yet");
                }
                advance(interval).await;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn growing_lag_is_never_understated_and_takes_bounded_memory() {
        let tracker = LagTracker::default();
        for commit in 0..10_000u32 {
            tracker.record_commit(Some(commit.into()));
            tracker.record_applied((commit / 2).into());
            assert!(
                age(&tracker) >= Some(RESOLUTION * (commit - commit / 2)),
                "at entry {commit}"
            );
            assert!(tracker.state.lock().pending.len() <= MAX_PENDING);
            advance(RESOLUTION).await;
        }
        tracker.record_applied(9_999);
        tracker.record_commit(Some(9_999));
        assert_eq!(
            age(&tracker),
            Some(Duration::ZERO),
            "the next heartbeat after catching up"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn age_grows_without_a_leader_and_without_progress() {
        let tracker = LagTracker::default();
        tracker.record_commit(Some(5));
        advance(4000 * MS).await;
        tracker.record_applied(5);
        assert_eq!(
            age(&tracker),
            Some(4000 * MS),
            "applying old entries is no contact with the leader"
        );
        for _ in 0..10 {
            advance(100 * MS).await;
            tracker.record_commit(Some(6));
        }
        assert_eq!(age(&tracker), Some(5000 * MS), "heartbeats are no progress");
        tracker.record_applied(6);
        assert_eq!(age(&tracker), Some(Duration::ZERO));
    }
}
