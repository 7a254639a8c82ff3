//! Whether all replicas of a shard hold the same state.
//!
//! Start with [`divergence`], which compares the voters' digests, and copies a shard that has
//! diverged. [`majority`] decides which replica is right.

pub(super) mod divergence;
mod majority;

#[cfg(test)]
mod divergence_test;
