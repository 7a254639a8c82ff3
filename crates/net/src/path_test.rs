//! Tests state changes with sequences of calls, and with concurrent calls.

use super::CallOutcome::{Refused, TimedOut};
use super::PathState::{Blocked, Limited, Normal};
use super::*;

const GOOD: CallOutcome = CallOutcome::Answered(Duration::from_millis(3));
const LATE: CallOutcome = CallOutcome::Answered(Duration::from_millis(900));

/// Records each signal at its time; returns the state changes.
fn moves(path: &PathHealth, history: &[(u64, CallOutcome)]) -> Vec<(u64, PathState)> {
    let moved =
        |(at, signal): &(u64, CallOutcome)| path.record(*signal, *at).map(|(_, to)| (*at, to));
    history.iter().filter_map(moved).collect()
}

/// Returns a path that was blocked at 2,000 ms.
fn blocked() -> PathHealth {
    let path = PathHealth::default();
    let history: Vec<_> = (0..=4).map(|n| (n * 500, TimedOut)).collect();
    assert_eq!(moves(&path, &history), [(1000, Limited), (2000, Blocked)]);
    path
}

#[test]
fn isolated_failures_leave_a_path_normal() {
    let path = PathHealth::default();
    let history = [
        (0, TimedOut),
        (1, TimedOut),
        (2, GOOD),
        (3, Refused),
        (4, LATE),
        (5, GOOD),
        (6, LATE),
    ];
    assert_eq!(moves(&path, &history), []);
    assert_eq!(path.state(), Normal);
}

#[test]
fn three_bad_calls_limit_and_three_good_ones_restore() {
    for bad in [TimedOut, Refused, LATE] {
        let path = PathHealth::default();
        let history = [
            (0, bad),
            (1, bad),
            (2, bad),
            (3, GOOD),
            (4, GOOD),
            (5, bad),
            (6, GOOD),
            (7, GOOD),
            (8, GOOD),
        ];
        assert_eq!(
            moves(&path, &history),
            [(2, Limited), (8, Normal)],
            "{bad:?}"
        );
    }
}

#[test]
fn refusals_and_slowness_never_block() {
    let path = PathHealth::default();
    let history: Vec<_> = (0..200)
        .map(|n| (n * 100, if n % 2 == 0 { Refused } else { LATE }))
        .collect();
    assert_eq!(moves(&path, &history), [(200, Limited)]);
}

#[test]
fn simultaneous_timeouts_do_not_block_a_path() {
    let path = PathHealth::default();
    let history: Vec<_> = (0..300).map(|n| (1000 + n, TimedOut)).collect();
    assert_eq!(moves(&path, &history), [(1002, Limited)]);
    assert_eq!(moves(&path, &[(3100, TimedOut)]), [(3100, Blocked)]);
}

#[test]
fn blocked_path_admits_calls_after_three_successes() {
    let path = blocked();
    assert_eq!(moves(&path, &[(3000, GOOD), (3100, GOOD)]), []);
    assert!(!path.allows_call(3101));
    assert_eq!(moves(&path, &[(3200, GOOD)]), []);
    // A node that was unreachable gets changes again at once, although its path still counts as
    // blocked.
    assert!(path.allows_call(3201) && path.state() == Blocked);
    assert_eq!(moves(&path, &[(3300, TimedOut)]), []);
    assert!(!path.allows_call(3301));
    let history: Vec<_> = (4..17).map(|s| (s * 1000 - 1, GOOD)).collect();
    assert_eq!(moves(&path, &history), []);
    assert_eq!(path.state(), Blocked);
    assert_eq!(moves(&path, &[(17_000, GOOD)]), [(17_000, Limited)]);
    assert!(path.allows_call(17_001));
    assert_eq!(
        moves(&path, &[(17_002, GOOD), (17_003, GOOD)]),
        [(17_003, Normal)]
    );
}

#[test]
fn one_call_probes_a_path_after_the_hold_time() {
    let path = blocked();
    assert!(path.allows_call(17_000));
    assert!(!path.allows_call(17_001), "one probe at a time");
    // The probe succeeds.
    assert_eq!(moves(&path, &[(17_005, GOOD)]), [(17_005, Limited)]);
    // The probe fails: blocked for another 15 s.
    let path = blocked();
    assert!(path.allows_call(20_000));
    assert_eq!(moves(&path, &[(21_000, TimedOut)]), []);
    assert!(!path.allows_call(35_999) && path.allows_call(36_000));
    // The probe does not end: another call may probe.
    assert!(!path.allows_call(37_999) && path.allows_call(38_000));
    assert_eq!(path.state(), Blocked);
}

#[test]
fn refused_probe_unblocks_a_path() {
    let path = blocked();
    assert!(path.allows_call(17_000));
    assert_eq!(moves(&path, &[(17_001, Refused)]), [(17_001, Limited)]);
}

#[test]
fn concurrent_calls_change_each_state_once() {
    use std::sync::atomic::AtomicUsize;
    let path = PathHealth::default();
    let signals = [GOOD, TimedOut, TimedOut, TimedOut, Refused, GOOD, GOOD];
    let counts: [[AtomicUsize; 3]; 3] = Default::default();
    std::thread::scope(|scope| {
        for thread in 0..4_u64 {
            let path = &path;
            let counts = &counts;
            scope.spawn(move || {
                for n in 0..20_000_u64 {
                    // All threads use the same times. Long streaks of good and bad calls alternate.
                    let signal = signals[usize::try_from((n / 40 + thread / 2) % 7).unwrap()];
                    if let Some((from, to)) = path.record(signal, n * 50) {
                        counts[from as usize][to as usize].fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    let count =
        |from: PathState, to: PathState| counts[from as usize][to as usize].load(Ordering::Relaxed);
    let into = |to| count(Normal, to) + count(Limited, to) + count(Blocked, to);
    let out = |from| count(from, Normal) + count(from, Limited) + count(from, Blocked);
    assert!(
        count(Normal, Limited) > 1 && count(Limited, Blocked) > 1,
        "{counts:?}"
    );
    assert_eq!(
        count(Normal, Blocked) + count(Blocked, Normal),
        0,
        "no state is skipped: {counts:?}"
    );
    // Each state is left as often as it is entered, except for the first and the current one.
    for state in [Normal, Limited, Blocked] {
        let here = usize::from(path.state() == state);
        let began = usize::from(state == Normal);
        assert_eq!(
            into(state) + began,
            out(state) + here,
            "{state:?}: {counts:?}"
        );
    }
    let path = blocked();
    let probes = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                path.allows_call(20_000)
                    .then(|| probes.fetch_add(1, Ordering::Relaxed))
            });
        }
    });
    assert_eq!(probes.load(Ordering::Relaxed), 1);
}
