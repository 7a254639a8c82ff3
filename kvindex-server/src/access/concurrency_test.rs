//! Tests of the queue under simulated loads, and of tasks that wait in it.

#![allow(
    clippy::disallowed_methods,
    reason = "a test's tasks need no supervisor"
)]

use super::*;
use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::time::{advance, sleep};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

const A: Account = Account::Anonymous;

/// A kind of query in a simulated load.
#[derive(Debug, Clone, Copy)]
struct QueryKind {
    /// The timeout that the caller announces.
    timeout: Option<Duration>,
    /// Time for which the node waits for the sender.
    upload: Duration,
    /// Time for which the query needs the core.
    work: Duration,
}

/// A core answers 125 of these in a second.
const LONG: QueryKind = QueryKind {
    timeout: Some(Duration::from_millis(500)),
    upload: Duration::ZERO,
    work: Duration::from_millis(8),
};
const SHORT: QueryKind = QueryKind { work: MS, ..LONG };
/// Finishes long after its latest start.
const SLOW_UPLOAD: QueryKind = QueryKind {
    timeout: None,
    upload: Duration::from_secs(2),
    ..SHORT
};

/// When a caller gives up that announces no timeout.
const SILENT_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Answered,
    Refused,
    /// Answered after the caller gave up.
    Wasted,
}

/// A node with one core: a task computes by advancing the clock, so all others wait meanwhile.
struct SimulatedNode {
    limiter: ConcurrencyLimiter,
    core: tokio::sync::Mutex<()>,
}

impl SimulatedNode {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            limiter: ConcurrencyLimiter::new(1),
            core: tokio::sync::Mutex::new(()),
        })
    }

    async fn query(&self, account: &Account, kind: QueryKind) -> Outcome {
        let arrived = Instant::now();
        let ask = || {
            let limit = WaitLimit::new(arrived, kind.timeout);
            self.limiter.turn(account, limit)
        };
        if !kind.upload.is_zero() {
            let Ok(turn) = ask().await else {
                return Outcome::Refused;
            };
            sleep(MAX_UPLOAD_IN_TURN).await;
            drop(turn);
            sleep(kind.upload).await;
        }
        let Ok(turn) = ask().await else {
            return Outcome::Refused;
        };
        let hang_up = turn.watch_for_hang_up();
        let _core = self.core.lock().await;
        advance(kind.work).await;
        if arrived.elapsed() > kind.timeout.unwrap_or(SILENT_TIMEOUT + kind.upload) {
            return Outcome::Wasted;
        }
        hang_up.answered();
        Outcome::Answered
    }

    /// Sends queries at a steady rate, without waiting for their answers.
    async fn load(
        self: &Arc<Self>,
        account: &Account,
        kind: QueryKind,
        per_second: u32,
        seconds: u32,
    ) -> Vec<Outcome> {
        let calls = (0..per_second * seconds).map(|number| {
            let node = Arc::clone(self);
            let account = account.clone();
            let due = Instant::now() + SECOND * number / per_second;
            tokio::spawn(async move {
                tokio::time::sleep_until(due).await;
                node.query(&account, kind).await
            })
        });
        join_all(calls)
            .await
            .into_iter()
            .map(Result::unwrap)
            .collect()
    }
}

/// Stops the node for a second.
async fn pause_after(delay: Duration) {
    sleep(delay).await;
    advance(SECOND).await;
}

fn count(outcomes: &[Outcome], expected: Outcome) -> usize {
    outcomes
        .iter()
        .filter(|outcome| **outcome == expected)
        .count()
}

fn assert_all_answered(outcomes: &[Outcome]) {
    assert_eq!(count(outcomes, Outcome::Answered), outcomes.len());
}

fn tenant(number: u32) -> Account {
    Account::Tenant(number.to_string().into())
}

#[tokio::test(start_paused = true)]
async fn lasting_overload_keeps_the_throughput_and_ends_with_the_load() {
    for timeout in [Some(500 * MS), Some(100 * MS), None] {
        for (accounts, per_second) in [(1, 160), (1, 375), (1, 750), (16, 24), (16, 48)] {
            let node = SimulatedNode::new();
            let kind = QueryKind { timeout, ..LONG };
            let load = async |per_second, seconds| {
                let accounts: Vec<_> = (0..accounts).map(tenant).collect();
                let loads = accounts.iter();
                join_all(loads.map(|account| node.load(account, kind, per_second, seconds))).await
            };
            let outcomes = load(per_second, 10).await.concat();
            let answered = count(&outcomes, Outcome::Answered);
            let wasted = count(&outcomes, Outcome::Wasted);
            assert!(
                answered >= 10 * 100 && wasted <= answered / 10,
                "{timeout:?}, {accounts} x {per_second}: {answered} answered, {wasted} wasted"
            );
            assert_all_answered(&node.load(&A, kind, 110, 2).await);
            assert!(node.limiter.0.lock().accounts.is_empty());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn refusals_end_soon_after_a_pause_at_a_busy_node() {
    for timeout in [Some(500 * MS), None] {
        let node = SimulatedNode::new();
        let load = node.load(&A, QueryKind { timeout, ..LONG }, 100, 6);
        let (outcomes, ()) = tokio::join!(load, pause_after(SECOND));
        assert_all_answered(&outcomes[300..]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_is_not_refused() {
    let node = SimulatedNode::new();
    for (queries, kind) in [
        (40, LONG),
        (350, SHORT),
        (
            1200,
            QueryKind {
                timeout: Some(20 * SECOND),
                ..LONG
            },
        ),
    ] {
        assert_all_answered(&join_all((0..queries).map(|_| node.query(&A, kind))).await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_few_slow_queries_cause_no_refusals_of_those_behind_them() {
    let node = SimulatedNode::new();
    let slow = QueryKind {
        work: 100 * MS,
        ..SHORT
    };
    let (slow, short) = tokio::join!(node.load(&A, slow, 2, 5), node.load(&A, SHORT, 500, 5));
    assert_all_answered(&slow);
    assert_all_answered(&short);
}

#[tokio::test(start_paused = true)]
async fn steady_callers_that_keep_the_node_busy_are_not_refused() {
    let node = SimulatedNode::new();
    let caller = async |_| {
        for _ in 0..30 {
            assert_eq!(node.query(&A, SHORT).await, Outcome::Answered);
        }
    };
    join_all((0..256).map(caller)).await;
}

#[tokio::test(start_paused = true)]
async fn steady_callers_that_retry_at_once_are_not_refused_for_long_after_a_pause() {
    for timeout in [Some(500 * MS), None] {
        let node = SimulatedNode::new();
        let began = Instant::now();
        // Together they keep 240 ms of work queued, which a bounded queue would not admit.
        let caller = async |_| {
            while began.elapsed() < 5 * SECOND {
                let asked = began.elapsed();
                let outcome = node.query(&A, QueryKind { timeout, ..LONG }).await;
                assert!(outcome == Outcome::Answered || asked < 3 * SECOND);
                sleep(MS).await;
            }
        };
        tokio::join!(join_all((0..30).map(caller)), pause_after(SECOND));
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_hang_up_after_a_long_wait_bounds_the_queue() {
    for (wait, hangs_up, is_bounded) in [(200, true, true), (200, false, false), (50, true, false)]
    {
        let limiter = ConcurrencyLimiter::new(1);
        let ask = || limiter.turn(&A, WaitLimit::new(Instant::now(), None));
        let running = [ask().await.unwrap(), ask().await.unwrap()];
        let (turn, ()) = tokio::join!(ask(), async {
            sleep(wait * MS).await;
            drop(running);
        });
        let watch = turn.unwrap().watch_for_hang_up();
        if hangs_up {
            drop(watch);
        } else {
            watch.answered();
        }
        let is_in_force = limiter.0.lock().bound.is_in_force(Instant::now());
        assert_eq!(is_in_force, is_bounded, "{wait} ms, {hangs_up}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_uploads_cause_no_refusals() {
    let node = SimulatedNode::new();
    // 100 uploads are open at any time.
    for ordinary_per_second in [5, 100] {
        let (uploads, ordinary) = tokio::join!(
            node.load(&A, SLOW_UPLOAD, 50, 10),
            node.load(&A, LONG, ordinary_per_second, 10)
        );
        assert_all_answered(&uploads);
        assert_all_answered(&ordinary);
    }
}

#[tokio::test(start_paused = true)]
async fn bursts_do_not_prolong_an_overload() {
    let node = SimulatedNode::new();
    node.load(&A, LONG, 375, 5).await;
    for round in 0..10 {
        let burst = join_all((0..20).map(|_| node.query(&A, LONG)));
        let (outcomes, ()) = tokio::join!(burst, sleep(300 * MS));
        if round >= 3 {
            assert_all_answered(&outcomes);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn slow_uploads_do_not_prolong_an_overload() {
    let node = SimulatedNode::new();
    node.load(&A, LONG, 375, 5).await;
    let (_, ordinary) = tokio::join!(
        node.load(&A, SLOW_UPLOAD, 50, 5),
        node.load(&A, LONG, 20, 5)
    );
    assert_all_answered(&ordinary[20..]);
}

#[tokio::test(start_paused = true)]
async fn one_overloaded_account_causes_no_refusals_of_another() {
    let node = SimulatedNode::new();
    let other = tenant(1);
    let (_, light) = tokio::join!(
        node.load(&A, LONG, 375, 10),
        node.load(&other, LONG, 10, 10)
    );
    assert_all_answered(&light);
}

#[tokio::test(start_paused = true)]
async fn stalled_uploads_cause_no_refusals_of_another_account() {
    let node = SimulatedNode::new();
    let other = tenant(1);
    let (uploads, light) = tokio::join!(
        node.load(&A, SLOW_UPLOAD, 1000, 5),
        node.load(&other, LONG, 50, 5)
    );
    assert!(count(&uploads, Outcome::Refused) > 0);
    assert_all_answered(&light);
}

#[tokio::test(start_paused = true)]
async fn long_deadlines_do_not_delay_short_ones() {
    let node = SimulatedNode::new();
    let patient = QueryKind {
        timeout: Some(10 * SECOND),
        ..SHORT
    };
    let hurried = QueryKind {
        timeout: Some(20 * MS),
        ..SHORT
    };
    let burst = join_all((0..1536).map(|_| node.query(&A, patient)));
    let (burst, others) = tokio::join!(burst, node.load(&A, hurried, 100, 1));
    assert_all_answered(&burst);
    assert_all_answered(&others);
}

#[test]
fn refusals_renew_only_a_bound_that_has_returned_and_only_for_a_while() {
    let mut bound = QueueBound::default();
    let mut now = Instant::now();
    for expected in [BOUNDED_FOR, MAX_RENEWAL + BOUNDED_FOR - MS] {
        let imposed = now;
        bound.impose(now);
        while bound.is_in_force(now) && now - imposed <= expected {
            bound.renew(now);
            now += MS;
        }
        assert_eq!(now - imposed, expected);
    }
}

fn within(timeout: Duration) -> WaitLimit {
    WaitLimit::new(Instant::now(), Some(timeout))
}

/// Takes all turns that an account can get.
async fn take_all(limiter: &ConcurrencyLimiter, account: &Account) -> Vec<QueryTurn> {
    let mut turns = Vec::new();
    while let Ok(turn) = limiter.turn(account, within(4 * MS)).await {
        turns.push(turn);
    }
    turns
}

#[tokio::test(start_paused = true)]
async fn query_waits_for_a_turn_until_its_latest_start() {
    let limiter = ConcurrencyLimiter::new(1);
    let running = take_all(&limiter, &A).await;
    for (timeout, expected) in [(Some(40 * MS), 30 * MS), (None, DEFAULT_WAIT)] {
        let began = Instant::now();
        let refused = limiter.turn(&A, WaitLimit::new(began, timeout)).await;
        assert_eq!(refused.unwrap_err(), NoTurn::Overloaded);
        let waited = began.elapsed();
        assert!(
            (expected..expected + 2 * MS).contains(&waited),
            "{waited:?}"
        );
        assert!(limiter.0.lock().accounts[&A].waiting.is_empty());
    }
    let (next, ()) = tokio::join!(limiter.turn(&A, within(40 * MS)), async {
        sleep(20 * MS).await;
        drop(running);
    });
    assert!(next.is_ok());
}

#[tokio::test(start_paused = true)]
async fn query_past_its_deadline_is_rejected() {
    let limiter = ConcurrencyLimiter::new(1);
    let limit = within(10 * MS);
    sleep(9 * MS).await;
    let late = limiter.turn(&A, limit).await;
    drop(late.expect("no query is before it"));
    sleep(MS).await;
    let refused = limiter.turn(&A, limit).await;
    assert_eq!(refused.unwrap_err(), NoTurn::DeadlinePassed);
    assert_eq!(limiter.0.lock().taken, 0);
}

#[tokio::test(start_paused = true)]
async fn cancelled_query_frees_its_queue_entry_and_turn() {
    let limiter = ConcurrencyLimiter::new(1);
    let running = take_all(&limiter, &A).await;
    let cancelled = tokio::time::timeout(MS, limiter.turn(&A, within(40 * MS)));
    assert!(cancelled.await.is_err());
    assert!(limiter.0.lock().accounts[&A].waiting.is_empty());
    // This query gets a turn, but is dropped before it is polled again.
    let mut gone = Box::pin(limiter.turn(&A, within(40 * MS)));
    assert!(futures_util::poll!(&mut gone).is_pending());
    drop(running);
    assert_eq!(limiter.0.lock().taken, 1);
    drop(gone);
    assert_eq!(limiter.0.lock().taken, 0);
}

#[tokio::test(start_paused = true)]
async fn a_query_yields_before_it_runs_once_for_each_millisecond_of_turns() {
    let limiter = ConcurrencyLimiter::new(1);
    let yields = || limiter.turn(&A, within(SECOND)).now_or_never().is_none();
    advance(SECOND).await;
    assert!(!yields(), "an idle node has read its sockets");
    let turn = limiter.turn(&A, within(SECOND)).await;
    advance(MS).await;
    drop(turn);
    assert!(yields());
    assert!(!yields());
}

#[tokio::test]
async fn very_long_timeouts_are_accepted() {
    let limiter = ConcurrencyLimiter::new(1);
    for timeout in [Duration::from_secs(99_999_999 * 3600), Duration::MAX] {
        assert!(limiter.turn(&A, within(timeout)).await.is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn an_account_cannot_take_the_last_turn_and_free_turns_are_shared() {
    let limiter = ConcurrencyLimiter::new(2);
    let other = tenant(1);
    let mut first_turns = take_all(&limiter, &A).await;
    assert_eq!(first_turns.len(), 4);
    let other_turns = take_all(&limiter, &other).await;
    assert_eq!(other_turns.len(), 1);

    let mut first_next = Box::pin(limiter.turn(&A, within(SECOND)));
    let mut other_next = Box::pin(limiter.turn(&other, within(2 * SECOND)));
    assert!(futures_util::poll!(&mut first_next).is_pending());
    assert!(futures_util::poll!(&mut other_next).is_pending());
    first_turns.pop();
    let _granted = other_next.await.unwrap();
    assert_eq!(first_next.await.unwrap_err(), NoTurn::Overloaded);
}
