//! Tests of the queue under simulated loads, and of tasks that wait in it.
#![allow(clippy::unwrap_used)]

use super::*;
use std::collections::BTreeSet;

const MS: Duration = Duration::from_millis(1);
const US: Duration = Duration::from_micros(1);

/// A query of a simulated load.
#[derive(Debug, Clone, Copy)]
struct Question {
    at: Duration,
    /// Maximum wait.
    limit: Duration,
    /// How long the query holds its slot.
    takes: Duration,
    units: u64,
}

/// Outcome of a query, and the time after which it was known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Started(Duration),
    Refused(Duration),
}

use Outcome::{Refused, Started};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Ends,
    Comes,
    GivesUp,
}

/// Simulates a load. Returns the outcomes in the order of the queries.
fn simulate(queue: &mut QueueState, load: &[Question]) -> Vec<Outcome> {
    let began = Instant::now();
    let mut events: BTreeSet<(Instant, Event, usize)> = load
        .iter()
        .enumerate()
        .map(|(n, question)| (began + question.at, Event::Comes, n))
        .collect();
    let mut waiting = BTreeMap::new();
    let mut places = vec![None; load.len()];
    let mut outcomes = vec![None; load.len()];
    while let Some((now, event, n)) = events.pop_first() {
        let Question {
            at,
            limit,
            takes,
            units,
        } = load[n];
        let mut starts = None;
        match event {
            Event::Ends => {
                queue.finish(now, takes, units);
                // The next query in order, if any, gets the slot.
                if let Some(mut next) = waiting.first_entry() {
                    let (n, slot): &mut (usize, oneshot::Receiver<Instant>) = next.get_mut();
                    assert_eq!(slot.try_recv(), Ok(now));
                    starts = Some(*n);
                    next.remove();
                }
            }
            Event::Comes => match queue.enter(now, now + limit, units) {
                EnterOutcome::Runs => starts = Some(n),
                EnterOutcome::Late => outcomes[n] = Some(Refused(Duration::ZERO)),
                EnterOutcome::Waits(place, slot) => {
                    waiting.insert(place, (n, slot));
                    places[n] = Some(place);
                    events.insert((now + limit, Event::GivesUp, n));
                }
            },
            Event::GivesUp => {
                let place = places[n].unwrap();
                if waiting.remove(&place).is_some() {
                    queue.leave(place);
                    outcomes[n] = Some(Refused(now - (began + at)));
                }
            }
        }
        if let Some(n) = starts {
            outcomes[n] = Some(Started(now - (began + load[n].at)));
            events.insert((now + load[n].takes, Event::Ends, n));
        }
    }
    assert_eq!(
        (queue.running, queue.units, queue.waiting.len()),
        (0, 0, 0),
        "nothing is left behind"
    );
    outcomes.into_iter().map(Option::unwrap).collect()
}

/// Returns `count` queries that arrive at intervals of `every`.
fn load(
    count: u32,
    every: Duration,
    limit: Duration,
    takes: Duration,
    units: u64,
) -> Vec<Question> {
    (0..count)
        .map(|n| Question {
            at: every * n,
            limit,
            takes,
            units,
        })
        .collect()
}

fn refused(outcomes: &[Outcome]) -> usize {
    outcomes
        .iter()
        .filter(|outcome| matches!(outcome, Refused(_)))
        .count()
}

#[test]
fn burst_that_fits_the_maximum_wait_is_not_refused() {
    // (queries, limit, time of each, units of each), on two slots
    let bursts = [
        (64, 20 * MS, 300 * US, 3),
        (1536, 750 * MS, 500 * US, 3),
        (19, 20 * MS, 2 * MS, 1),
        (8, 20 * MS, 5 * MS, 26),
        (3000, 20 * MS, 10 * US, 1),
    ];
    for (count, limit, takes, units) in bursts {
        let mut queue = QueueState::new(2);
        let burst = load(count, Duration::ZERO, limit, takes, units);
        assert_eq!(
            refused(&simulate(&mut queue, &burst)),
            0,
            "{count} on a new node"
        );
        // Queries of one second each, behind which others wait, do not affect the next burst.
        let slow = load(8, Duration::ZERO, 60_000 * MS, 1000 * MS, 1);
        assert_eq!(refused(&simulate(&mut queue, &slow)), 0);
        assert_eq!(
            refused(&simulate(&mut queue, &burst)),
            0,
            "{count} after slow ones"
        );
        // Nor does one slow query in a burst whose others can still be answered in time.
        let mut stalled = burst.clone();
        stalled[0].takes = limit / 2;
        stalled.truncate(stalled.len() / 2);
        assert_eq!(
            refused(&simulate(&mut queue, &stalled)),
            0,
            "{count} with a slow one"
        );
    }
}

#[test]
fn slow_first_queries_do_not_cause_refusals() {
    // The first queries hold their slots for longer, while the others are being received.
    let mut burst = load(1536, 100 * US, 750 * MS, 100 * US, 3);
    burst[..100]
        .iter_mut()
        .for_each(|first| first.takes = 4 * MS);
    assert_eq!(refused(&simulate(&mut QueueState::new(1), &burst)), 0);
}

#[test]
fn overload_keeps_slots_busy_and_refuses_immediately() {
    for (limit, takes, units) in [
        (20 * MS, 100 * US, 3),
        (100 * MS, 100 * US, 3),
        (20 * MS, MS, 1),
    ] {
        for slots in [1, 4] {
            let slot_count = u32::try_from(slots).unwrap();
            // Twice as many queries as can be answered, for 20 times the maximum wait. The first
            // half fills the queue.
            let every = takes / slot_count / 2;
            let count = u32::try_from((limit * 10).as_nanos() / every.as_nanos()).unwrap();
            let mut outcomes = simulate(
                &mut QueueState::new(slots),
                &load(2 * count, every, limit, takes, units),
            );
            outcomes.drain(..count as usize);
            let case = format!("{limit:?} {takes:?} {slots}");
            for outcome in &outcomes {
                let (Started(after) | Refused(after)) = outcome;
                assert!(*after <= limit, "{case}: {outcome:?}");
            }
            let refused = refused(&outcomes);
            let share = refused as f64 / f64::from(count);
            assert!((0.4..0.51).contains(&share), "{case}: {share} refused");
            let at_once = outcomes
                .iter()
                .filter(|outcome| **outcome == Refused(Duration::ZERO))
                .count();
            assert!(
                at_once * 10 >= refused * 8,
                "{case}: {at_once} of {refused} at once"
            );
        }
    }
}

#[test]
fn long_deadlines_do_not_delay_short_ones() {
    let mut mixed = load(1536, Duration::ZERO, 750 * MS, 200 * US, 3);
    let patient = mixed.len();
    mixed.extend(load(100, MS, 20 * MS, 100 * US, 1));
    let outcomes = simulate(&mut QueueState::new(1), &mixed);
    assert_eq!(refused(&outcomes), 0);
    for outcome in &outcomes[patient..] {
        assert!(
            matches!(outcome, Started(after) if *after <= MS),
            "{outcome:?}"
        );
    }
}

#[test]
fn short_queries_behind_long_prompts_are_not_refused() {
    // 100,000 tokens are 25 units, so a short query behind many such prompts waits long.
    let mut queue = QueueState::new(1);
    let mut mixed = load(2000, Duration::ZERO, 750 * MS, 250 * US, 25);
    mixed.extend(load(10, 400 * MS, 750 * MS, 10 * US, 1));
    let outcomes = simulate(&mut queue, &mixed);
    assert!(
        outcomes.iter().all(|outcome| matches!(outcome, Started(_))),
        "{outcomes:?}"
    );
}

const A: Account = Account::Anonymous;

fn within(timeout: Duration) -> WaitLimit {
    WaitLimit::new(Instant::now(), Some(timeout))
}

#[tokio::test(start_paused = true)]
async fn query_waits_for_a_slot_until_its_deadline() {
    let queue = ConcurrencyLimiter::new(1);
    let running = queue.enter(&A, 1, within(MS)).await.unwrap();
    for (timeout, waited) in [(Some(40 * MS), 30 * MS), (None, DEFAULT_WAIT)] {
        let began = Instant::now();
        let limit = WaitLimit::new(began, timeout);
        assert_eq!(
            queue.enter(&A, 1, limit).await.unwrap_err(),
            NoSlot::Overloaded
        );
        assert!(
            (waited..waited + 2 * MS).contains(&began.elapsed()),
            "{:?}",
            began.elapsed()
        );
        assert_eq!(queue.0.lock().queues[&A].units, 0);
    }
    let (next, ()) = tokio::join!(queue.enter(&A, 1, within(40 * MS)), async {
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
        queue
            .enter(&A, 1, limit)
            .await
            .expect("late, but no query is before it"),
    );
    tokio::time::sleep(MS).await;
    assert_eq!(queue.check(&A, limit).unwrap_err(), NoSlot::DeadlinePassed);
    assert_eq!(
        queue.enter(&A, 1, limit).await.unwrap_err(),
        NoSlot::DeadlinePassed
    );
    assert_eq!(queue.0.lock().running, 0);
}

#[tokio::test(start_paused = true)]
async fn cancelled_query_frees_its_queue_entry_and_slot() {
    let queue = ConcurrencyLimiter::new(1);
    let running = queue.enter(&A, 1, within(MS)).await.unwrap();
    assert!(
        tokio::time::timeout(MS, queue.enter(&A, 7, within(40 * MS)))
            .await
            .is_err()
    );
    assert_eq!(queue.0.lock().queues[&A].units, 0);
    // This query gets the slot, but is dropped before it is polled again.
    let mut gone = Box::pin(queue.enter(&A, 7, within(40 * MS)));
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
        let _slot = queue.enter(&A, 1, within(40 * MS)).await.unwrap();
        assert_eq!(asked.get(), 60);
    }));
    answers.await;
}

#[test]
fn very_long_timeouts_are_accepted() {
    for timeout in [Duration::from_secs(99_999_999 * 3600), Duration::MAX] {
        assert!(
            ConcurrencyLimiter::new(1)
                .check(&A, within(timeout))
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
        while let Ok(slot) = queue.enter(account, 1, within(4 * MS)).await {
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
