//! Generates the random ids of a client, its requests and their KV-cache transfers between engines.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, PoisonError};

#[derive(Debug)]
pub(crate) struct Ids(Mutex<fastrand::Rng>);

impl Ids {
    pub(crate) fn new(seed: Option<u64>) -> Self {
        // Avoid the default seed of `fastrand`, which two processes that start together may share.
        let seed = seed.unwrap_or_else(|| RandomState::new().hash_one(()));
        Self(Mutex::new(fastrand::Rng::with_seed(seed)))
    }

    /// Returns a random number other than 0.
    pub(crate) fn next(&self) -> u64 {
        let mut random = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        random.u64(1..)
    }
}
