//! Seeds and counts of random tests, for the two tiers of tests.
//!
//! By default, tests use small counts and seed 1. `.ci/nightly` sets both variables:
//!
//! - `TEST_FULL=1` selects the full counts.
//! - `TEST_SEED=17` selects another seed.

use std::ops::Range;

use proptest::test_runner::{Config, RngSeed};

/// Returns `full` if `TEST_FULL` is set to a number other than 0, else `everyday`.
pub fn count<T>(everyday: T, full: T) -> T {
    if number_in("TEST_FULL").unwrap_or(0) == 0 {
        everyday
    } else {
        full
    }
}

/// Returns the seed and prints it. The test harness shows that line if the test fails.
pub fn seed() -> u64 {
    let seed = number_in("TEST_SEED").unwrap_or(1);
    println!(
        "random test with TEST_SEED={seed} TEST_FULL={}",
        count(0, 1)
    );
    seed
}

/// Prints the seed, for a test that depends on it only through the index's hash tables, such as a
/// test of their sizes.
pub fn print_seed() {
    seed();
}

/// Returns [`count`] consecutive seeds. The first is [`seed`], so `TEST_SEED` can repeat a failed
/// one at once.
pub fn seeds(everyday: u64, full: u64) -> Range<u64> {
    let first = seed();
    first..first + count(everyday, full)
}

/// Returns the configuration of a property test with [`count`] cases, generated from [`seed`].
pub fn cases(everyday: u32, full: u32) -> Config {
    Config {
        cases: count(everyday, full),
        rng_seed: RngSeed::Fixed(seed()),
        ..Config::default()
    }
}

fn number_in(variable: &str) -> Option<u64> {
    let value = std::env::var(variable).ok()?;
    Some(
        value
            .parse()
            .unwrap_or_else(|_| panic!("{variable} must be a number, not {value:?}")),
    )
}
