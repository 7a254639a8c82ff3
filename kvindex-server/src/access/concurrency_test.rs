//! Tests of the queue under simulated loads, and of tasks that wait in it.

use super::*;
use futures_util::future::join_all;
use tokio::time::{advance, sleep};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// A kind of query in a simulated load.
#[derive(Debug, Clone, Copy)]
struct QueryKind {
    timeout: Option<Duration>,
    /// Time for which the node waits for the sender.
    upload: Duration,
    /// The body's chunks. Each takes a millisecond of the core, but no slot.
    chunks: u32,
    /// Time for which the query needs the core and a slot.
    work: Duration,
}

/// A core answers 125 of these in a second.
const LONG: QueryKind = QueryKind {
    timeout: Some(Duration::from_millis(500)),
    upload: Duration::ZERO,
    chunks: 3,
    work: Duration::from_millis(5),
};
const SHORT: QueryKind = QueryKind {
    chunks: 0,
    work: MS,
    ..LONG
};
/// Finishes long after its latest start.
const SLOW_UPLOAD: QueryKind = QueryKind {
    timeout: None,
    upload: Duration::from_secs(2),
    ..SHORT
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Answered,
    RefusedAtHeaders,
    /// Refused after the body was received, or answered too late.
    Wasted,
}

/// A node with one core: a task computes by advancing the clock, so all others wait meanwhile.
struct SimulatedNode {
    limiter: ConcurrencyLimiter,
}

impl SimulatedNode {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            limiter: ConcurrencyLimiter::new(1),
        })
    }

    async fn query(&self, account: &Account, kind: QueryKind) -> Outcome {
        let arrived = Instant::now();
        let limit = || WaitLimit::new(arrived, kind.timeout);
        let progress = QueryProgress::default();
        if self.limiter.admit(account, limit(), &progress).is_err() {
            return Outcome::RefusedAtHeaders;
        }
        sleep(kind.upload).await;
        for _ in 0..kind.chunks {
            advance(MS).await;
        }
        let Ok(_slot) = self.limiter.enter(account, limit(), &progress).await else {
            return Outcome::Wasted;
        };
        advance(kind.work).await;
        if kind
            .timeout
            .is_some_and(|timeout| arrived.elapsed() > timeout)
        {
            return Outcome::Wasted;
        }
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

fn count(outcomes: &[Outcome], expected: Outcome) -> usize {
    outcomes
        .iter()
        .filter(|outcome| **outcome == expected)
        .count()
}

fn assert_all_answered(outcomes: &[Outcome]) {
    assert_eq!(count(outcomes, Outcome::Answered), outcomes.len());
}

#[tokio::test(start_paused = true)]
async fn lasting_overload_is_refused_at_the_headers_and_ends_with_the_load() {
    for timeout in [Some(500 * MS), Some(100 * MS), None] {
        for per_second in [160, 375, 750] {
            let node = SimulatedNode::new();
            let kind = QueryKind { timeout, ..LONG };
            let outcomes = node.load(&A, kind, per_second, 15).await;
            let last_5_seconds = &outcomes[10 * per_second as usize..];
            let answered = count(last_5_seconds, Outcome::Answered);
            let wasted = count(last_5_seconds, Outcome::Wasted);
            assert!(
                answered >= 5 * 110 && wasted <= answered / 20,
                "{timeout:?} {per_second}: {answered} {wasted}"
            );
            assert_all_answered(&node.load(&A, kind, 110, 2).await);
            assert!(node.limiter.0.lock().loads.is_empty());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn callers_that_leave_without_sending_their_timeout_show_overload_too() {
    let node = SimulatedNode::new();
    let began = Instant::now();
    let calls = (0..375 * 10).map(|number| {
        let node = Arc::clone(&node);
        tokio::spawn(async move {
            tokio::time::sleep_until(began + SECOND * number / 375).await;
            let query = node.query(
                &A,
                QueryKind {
                    timeout: None,
                    ..LONG
                },
            );
            tokio::time::timeout(300 * MS, query)
                .await
                .unwrap_or(Outcome::Wasted)
        })
    });
    let outcomes: Vec<_> = join_all(calls)
        .await
        .into_iter()
        .map(Result::unwrap)
        .collect();
    let answered = count(&outcomes[375 * 5..], Outcome::Answered);
    assert!(answered >= 5 * 100, "{answered}");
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
    let other = Account::Tenant("b".into());
    let (_, light) = tokio::join!(
        node.load(&A, LONG, 375, 10),
        node.load(&other, LONG, 10, 10)
    );
    assert_eq!(count(&light, Outcome::RefusedAtHeaders), 0);
    assert_all_answered(&light[40..]);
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

#[tokio::test(start_paused = true)]
async fn a_parsed_query_neither_waits_again_nor_is_refused() {
    // The query goes on at once, waits for a leader, or waits for an engine.
    let pauses: [Option<fn(&QueryProgress)>; 3] = [
        None,
        Some(QueryProgress::release_kept_slot),
        Some(QueryProgress::close),
    ];
    for pause in pauses {
        let limiter = ConcurrencyLimiter::new(1);
        let progress = QueryProgress::default();
        let limit = within(40 * MS);
        progress.keep(limiter.enter(&A, limit, &progress).await.unwrap());
        let mut next = Box::pin(enter(&limiter, &A, within(SECOND)));
        assert!(futures_util::poll!(&mut next).is_pending());
        if let Some(pause) = pause {
            pause(&progress);
        }
        sleep(50 * MS).await;
        let slot = limiter.enter(&A, limit, &progress).await.unwrap();
        assert_eq!(limiter.0.lock().running, 1 + usize::from(pause.is_some()));
        drop(slot);
        drop(next.await.unwrap());
        assert_eq!(limiter.0.lock().running, 0);
    }
}

/// Waits for a slot as a call that is no query.
async fn enter(
    limiter: &ConcurrencyLimiter,
    account: &Account,
    limit: WaitLimit,
) -> Result<QuerySlot, NoSlot> {
    limiter
        .enter(account, limit, &QueryProgress::default())
        .await
}

const A: Account = Account::Anonymous;

fn within(timeout: Duration) -> WaitLimit {
    WaitLimit::new(Instant::now(), Some(timeout))
}

#[tokio::test(start_paused = true)]
async fn query_waits_for_a_slot_until_its_deadline() {
    let queue = ConcurrencyLimiter::new(1);
    let running = enter(&queue, &A, within(MS)).await.unwrap();
    for (timeout, waited) in [(Some(40 * MS), 30 * MS), (None, DEFAULT_WAIT)] {
        let began = Instant::now();
        let limit = WaitLimit::new(began, timeout);
        assert_eq!(
            enter(&queue, &A, limit).await.unwrap_err(),
            NoSlot::Overloaded
        );
        assert!(
            (waited..waited + 2 * MS).contains(&began.elapsed()),
            "{:?}",
            began.elapsed()
        );
        assert_eq!(queue.0.lock().queues[&A].waiting.len(), 0);
    }
    let (next, ()) = tokio::join!(enter(&queue, &A, within(40 * MS)), async {
        tokio::time::sleep(20 * MS).await;
        drop(running);
    });
    assert!(next.is_ok());
}

#[tokio::test(start_paused = true)]
async fn query_past_its_deadline_is_rejected() {
    let queue = ConcurrencyLimiter::new(1);
    let limit = within(10 * MS);
    tokio::time::sleep(9 * MS).await;
    drop(
        enter(&queue, &A, limit)
            .await
            .expect("late, but no query is before it"),
    );
    tokio::time::sleep(MS).await;
    assert_eq!(
        queue
            .admit(&A, limit, &QueryProgress::default())
            .unwrap_err(),
        NoSlot::DeadlinePassed
    );
    assert_eq!(
        enter(&queue, &A, limit).await.unwrap_err(),
        NoSlot::DeadlinePassed
    );
    assert_eq!(queue.0.lock().running, 0);
}

#[tokio::test(start_paused = true)]
async fn cancelled_query_frees_its_queue_entry_and_slot() {
    let queue = ConcurrencyLimiter::new(1);
    let running = enter(&queue, &A, within(MS)).await.unwrap();
    assert!(
        tokio::time::timeout(MS, enter(&queue, &A, within(40 * MS)))
            .await
            .is_err()
    );
    assert_eq!(queue.0.lock().queues[&A].waiting.len(), 0);
    // This query gets the slot, but is dropped before it is polled again.
    let mut gone = Box::pin(enter(&queue, &A, within(40 * MS)));
    assert!(futures_util::poll!(&mut gone).is_pending());
    drop(running);
    assert_eq!(queue.0.lock().running, 1);
    drop(gone);
    assert_eq!(queue.0.lock().running, 0);
}

/// 60 queries at once, as from a socket that was not read for a while.
#[tokio::test(start_paused = true)]
async fn simultaneous_queries_are_received_before_one_runs() {
    let queue = ConcurrencyLimiter::new(1);
    let asked = std::cell::Cell::new(0);
    let answers = futures_util::future::join_all((0..60).map(|_| async {
        asked.set(asked.get() + 1);
        let _slot = enter(&queue, &A, within(40 * MS)).await.unwrap();
        assert_eq!(asked.get(), 60);
    }));
    answers.await;
}

#[test]
fn very_long_timeouts_are_accepted() {
    for timeout in [Duration::from_secs(99_999_999 * 3600), Duration::MAX] {
        assert!(
            ConcurrencyLimiter::new(1)
                .admit(&A, within(timeout), &QueryProgress::default())
                .is_ok()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn each_account_gets_its_part_of_the_slots_at_once() {
    let queue = ConcurrencyLimiter::new(4);
    let b = Account::Tenant("b".into());
    let fill = async |account| {
        let mut running = Vec::new();
        while let Ok(slot) = enter(&queue, account, within(4 * MS)).await {
            running.push(slot);
        }
        running
    };
    let mut a_calls = fill(&A).await;
    assert_eq!(
        a_calls.len(),
        4,
        "an account without competition gets all slots"
    );
    let b_calls = fill(&b).await;
    assert_eq!(b_calls.len(), 2);
    a_calls.truncate(1);
    a_calls.extend(fill(&A).await);
    assert_eq!(
        a_calls.len(),
        2,
        "ended queries are replaced only up to an equal part"
    );
    drop(b_calls);
    a_calls.extend(fill(&A).await);
    assert_eq!(a_calls.len(), 4);
    drop(a_calls);
    assert!(queue.0.lock().queues.is_empty());
}
