//! Runs a few seeds. For more, use `cargo sim --seeds 1000`.

use kvindex_sim::{Mutation, Run};

#[test]
fn invariants_hold_for_odd_seeds() {
    check(1);
}

#[test]
fn invariants_hold_for_even_seeds() {
    check(0);
}

/// Runs every second seed, so that two tests share the work. The seeds are fixed, because few
/// entries are possible with others.
fn check(odd: u64) {
    for seed in (1..=kvindex_testkit::count(4, 24)).filter(|seed| seed % 2 == odd) {
        let report = Run {
            seed,
            ..Run::default()
        }
        .execute();
        assert_eq!(
            report.violation,
            None,
            "seed {seed}: {}\n{}",
            report.plan,
            report.recent.join("\n")
        );
        assert!(
            report.committed.iter().sum::<usize>() > 20,
            "seed {seed} applied too few entries: {}",
            report.plan
        );
    }
}

#[test]
fn each_invariant_of_requests_finds_its_planted_fault() {
    for (mutation, invariant) in [
        (Mutation::ForgetRequest, "each request gets one decision"),
        (Mutation::StretchLease, "no reservation outlives its lease"),
        (Mutation::DropEnd, "the ledger is empty after the last end"),
        (Mutation::CountTwice, "each end counts once"),
        (
            Mutation::ForgetAge,
            "a request keeps its age through a failover",
        ),
        (
            Mutation::ShortestFirst,
            "no request starves within its priority",
        ),
    ] {
        let finds_it = |seed| {
            let run = Run {
                seed,
                mutation,
                ..Run::default()
            };
            run.execute()
                .violation
                .is_some_and(|violation| violation.invariant == invariant)
        };
        assert!((1..=20).any(finds_it), "{mutation:?}");
    }
}

/// Runs repeat only in the build of `cargo sim`. In others, the order in which tokio wakes tasks
/// and the sizes of the index's tables are random.
#[cfg(all(tokio_unstable, kvindex_mutations))]
#[test]
fn same_seed_gives_the_same_trace() {
    for seed in [1, 2, 3, 5, 8, 13, 660] {
        let [first, second] = [(); 2].map(|()| {
            Run {
                seed,
                ..Run::default()
            }
            .execute()
        });
        assert_eq!(first.trace, second.trace, "seed {seed}: {}", first.plan);
    }
    let [one, other] = [21, 22].map(|seed| {
        Run {
            seed,
            ..Run::default()
        }
        .execute()
    });
    assert_ne!(one.trace, other.trace);
}
