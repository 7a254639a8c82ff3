//! Hash functions for the terms that add up to a digest, the checksum by which replicas compare
//! their indexes. The results are the same on every machine.

use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

/// A sum of terms that can be added and subtracted in any order. Equal sets have equal sums,
/// whatever their history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RunningSum(pub(crate) u64);

impl RunningSum {
    #[inline]
    pub(crate) fn add(&mut self, term: u64) {
        self.0 = self.0.wrapping_add(term);
    }

    #[inline]
    pub(crate) fn subtract(&mut self, term: u64) {
        self.0 = self.0.wrapping_sub(term);
    }
}

impl FromIterator<u64> for RunningSum {
    fn from_iter<I: IntoIterator<Item = u64>>(terms: I) -> Self {
        Self(terms.into_iter().fold(0, u64::wrapping_add))
    }
}

/// Hashes two words. Uses only two multiplications, because it runs for every stored and removed
/// block.
#[inline]
pub(crate) fn hash_pair(first: u64, second: u64) -> u64 {
    let fold = |a: u64, b: u64| {
        let product = u128::from(a) * u128::from(b);
        product as u64 ^ (product >> 64) as u64
    };
    fold(
        fold(
            first ^ 0x243f_6a88_85a3_08d3,
            second ^ 0x1319_8a2e_0370_7344,
        ),
        0x9e37_79b9_7f4a_7c15,
    )
}

/// Returns a hash of a list of words.
pub(crate) fn hash_words(words: impl IntoIterator<Item = u64>) -> u64 {
    words.into_iter().fold(0, hash_pair)
}

/// Returns a hash of a value's msgpack encoding.
pub(crate) fn hash_record(record: &impl Serialize) -> u64 {
    xxh3_64(&rmp_serde::to_vec(record).unwrap_or_default())
}
