//! Seeds of the index's hash tables.
//!
//! Engines choose the keys and could force collisions, so each table has an unpredictable seed. But
//! the seed also changes a table's size and order, and a failed test must be repeatable. So in a
//! build with debug assertions, the environment variable `TEST_SEED` determines all seeds if it is
//! set. `.cargo/config.toml` sets it for the tests. A release build never reads it.

/// Builds the hashers of maps and sets.
#[cfg(not(debug_assertions))]
pub(crate) type MapState = foldhash::fast::RandomState;
/// Builds the hashers of maps and sets.
#[cfg(debug_assertions)]
pub(crate) type MapState = repeatable::State<foldhash::fast::SeedableRandomState>;

/// Builds the hashers of `NumberTable`, the index's compact hash table.
#[cfg(all(not(kvindex_mutations), not(debug_assertions)))]
pub(crate) type TableState = foldhash::quality::RandomState;
/// Builds the hashers of `NumberTable`, the index's compact hash table.
#[cfg(all(not(kvindex_mutations), debug_assertions))]
pub(crate) type TableState = repeatable::State<foldhash::quality::SeedableRandomState>;
/// Builds the hashers of `NumberTable` in the simulation build. The seed is fixed, because a
/// simulation must be reproducible regardless of earlier runs on its thread.
#[cfg(kvindex_mutations)]
pub(crate) type TableState = foldhash::quality::FixedState;

#[cfg(debug_assertions)]
mod repeatable {
    use std::cell::Cell;
    use std::hash::BuildHasher;
    use std::sync::LazyLock;

    use foldhash::{SharedSeed, fast, quality};
    use xxhash_rust::xxh3::xxh3_64_with_seed;

    static TEST_SEED: LazyLock<Option<u64>> =
        LazyLock::new(|| std::env::var("TEST_SEED").ok()?.parse().ok());

    thread_local! {
        /// Number of tables that this thread has created. Each test has its own thread, so other
        /// tests do not affect its seeds.
        static TABLES: Cell<u64> = const { Cell::new(0) };
    }

    /// Returns the seed of this thread's next table, or `None` if `TEST_SEED` is not set. Tables
    /// get different seeds, so that a test with two indexes notices a result that depends on a
    /// table's order.
    fn next_seed() -> Option<u64> {
        let test_seed = (*TEST_SEED)?;
        let table = TABLES.replace(TABLES.get() + 1);
        Some(xxh3_64_with_seed(&table.to_le_bytes(), test_seed))
    }

    /// Builds hashers with a seed derived from `TEST_SEED`, or with a random seed if that is unset.
    #[derive(Debug, Clone)]
    pub(crate) struct State<S>(S);

    impl Default for State<fast::SeedableRandomState> {
        fn default() -> Self {
            Self(match next_seed() {
                Some(seed) => {
                    fast::SeedableRandomState::with_seed(seed, SharedSeed::global_fixed())
                }
                None => fast::SeedableRandomState::random(),
            })
        }
    }

    impl Default for State<quality::SeedableRandomState> {
        fn default() -> Self {
            Self(match next_seed() {
                Some(seed) => {
                    quality::SeedableRandomState::with_seed(seed, SharedSeed::global_fixed())
                }
                None => quality::SeedableRandomState::random(),
            })
        }
    }

    impl<S: BuildHasher> BuildHasher for State<S> {
        type Hasher = S::Hasher;

        #[inline(always)]
        fn build_hasher(&self) -> S::Hasher {
            self.0.build_hasher()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::hash::BuildHasher;

    /// Returns the hashes of one key in the first two tables of a new thread.
    fn hashes_in_new_thread<S: BuildHasher + Default + 'static>() -> [u64; 2] {
        let hashes = || std::array::from_fn(|_| S::default().hash_one(7_u64));
        std::thread::spawn(hashes).join().unwrap()
    }

    fn check_seeds<S: BuildHasher + Default + 'static>() {
        let first = hashes_in_new_thread::<S>();
        let second = hashes_in_new_thread::<S>();
        assert_ne!(first[0], first[1], "two tables have the same seed");
        let is_seeded = cfg!(debug_assertions) && std::env::var_os("TEST_SEED").is_some();
        assert_eq!(first == second, is_seeded, "{first:?} and {second:?}");
    }

    #[test]
    fn seeds_differ_between_tables_and_repeat_only_with_a_test_seed() {
        check_seeds::<MapState>();
        #[cfg(not(kvindex_mutations))]
        check_seeds::<TableState>();
    }
}
