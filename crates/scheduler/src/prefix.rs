//! A small sample of a prompt's block hashes, to find the common beginning of two prompts.

use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Number of samples each time that the length doubles.
const SAMPLES_PER_DOUBLING: usize = 64;

/// The beginning of a prompt. Common lengths are exact up to 128 blocks, and at most 1.6 % too short beyond. 100,000
/// tokens take 4 KiB.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prefix {
    samples: Arc<[u64]>,
    pub(crate) block_size: u32,
}

impl Prefix {
    /// Samples the cumulative hashes of a prompt's blocks. Prompts with different `scope`s have nothing in common.
    #[must_use]
    pub fn new(hashes: &[u64], block_size: u32, scope: u64) -> Self {
        let samples = (1..).map_while(|count| Some(hashes.get(blocks_of(count) - 1)? ^ scope));
        Self {
            samples: samples.collect(),
            block_size,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.samples.is_empty()
    }

    /// Returns the length of the longest common beginning with any of `others` in tokens, but at least `known`. One
    /// comparison for each prompt that has no more.
    pub(crate) fn longest_common<'a>(
        &self,
        others: impl Iterator<Item = &'a Self>,
        known: u32,
    ) -> u32 {
        let mut common = samples_within(known.checked_div(self.block_size).unwrap_or(0) as usize);
        for other in others {
            let is_equal = |at: usize| self.samples[at] == other.samples[at];
            let mut end = self.samples.len().min(other.samples.len());
            if common >= end || !is_equal(common) {
                continue;
            }
            while common < end {
                let middle = common.midpoint(end);
                if is_equal(middle) {
                    common = middle + 1;
                } else {
                    end = middle;
                }
            }
        }
        known.max((blocks_of(common) as u32).saturating_mul(self.block_size))
    }
}

/// Returns the number of blocks that the first `samples` samples cover.
fn blocks_of(samples: usize) -> usize {
    let doublings = (samples / SAMPLES_PER_DOUBLING).saturating_sub(1);
    (samples - doublings * SAMPLES_PER_DOUBLING) << doublings
}

/// Returns the number of samples within the first `blocks` blocks.
fn samples_within(blocks: usize) -> usize {
    let doublings = (blocks / SAMPLES_PER_DOUBLING).checked_ilog2().unwrap_or(0) as usize;
    doublings * SAMPLES_PER_DOUBLING + (blocks >> doublings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_length_is_never_too_long_and_nearly_exact() {
        let prompt = Prefix::new(&Vec::from_iter(0..2000), 16, 7);
        for common in 0..=2000 {
            let hashes = Vec::from_iter((0..common).chain(5000..5100));
            let tokens = common as u32 * 16;
            for known in [0, tokens / 2, tokens] {
                let found =
                    prompt.longest_common([&Prefix::new(&hashes, 16, 7)].into_iter(), known);
                let least = if common <= 128 {
                    tokens
                } else {
                    tokens - tokens / 64
                };
                assert!(
                    (least.max(known)..=tokens).contains(&found),
                    "{common} blocks: {found} tokens"
                );
            }
            assert_eq!(
                prompt.longest_common([&Prefix::new(&hashes, 16, 8)].into_iter(), 0),
                0
            );
        }
    }
}
