//! A small sample of a prompt's block hashes, to find the common prefix of two prompts.

use std::sync::Arc;

/// Number of samples per doubling of the prompt length.
const SAMPLES_PER_DOUBLING: usize = 64;
/// Number of anchors per doubling of the prompt length.
const ANCHORS_PER_DOUBLING: usize = 4;

/// A sample of a prompt's block hashes. The common prefix length computed from two samples is exact
/// up to 128 blocks, and at most 1.6 % too short beyond that. A prompt of 100,000 tokens takes
/// 4 KiB.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Prefix {
    samples: Arc<[u64]>,
    pub(crate) block_size: u32,
    pub(crate) scope: u64,
}

/// A prompt's prefix at one of a few fixed lengths. Its hash serves as a table key, to find other
/// prompts with the same prefix.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Anchor {
    pub(crate) tokens: u32,
    /// Cumulative hash of the first `tokens` tokens.
    pub(crate) hash: u64,
}

impl Prefix {
    /// Samples the cumulative hashes of a prompt's blocks. Prompts with different `namespace`s,
    /// such as those of two adapters, have nothing in common.
    #[must_use]
    pub fn new(hashes: &[u64], block_size: u32, namespace: u64) -> Self {
        let samples =
            (1..).map_while(|count| Some(hashes.get(blocks_covered(count) - 1)? ^ namespace));
        Self {
            samples: samples.collect(),
            block_size,
            scope: 0,
        }
    }

    /// Sets the scope, such as a hash of a credential. A prompt in flight counts as cached only for
    /// requests with the same scope.
    #[must_use]
    pub fn with_scope(self, scope: u64) -> Self {
        Self { scope, ..self }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.samples.is_empty()
    }

    /// Returns the length that the samples cover.
    pub(crate) fn tokens(&self) -> u32 {
        self.tokens_covered(self.samples.len())
    }

    /// Rounds `tokens` down to the whole blocks that the index can show. Excludes the last token,
    /// because some engines announce a block only with the next token.
    pub(crate) fn whole_blocks(&self, tokens: u32) -> u32 {
        let block_size = self.block_size.max(1);
        tokens.saturating_sub(1) / block_size * block_size
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        size_of_val(&*self.samples)
    }

    /// Returns the anchors, shortest first. They are at 1 to 8 blocks, then at 10, 12, 14, 16, 20,
    /// 24 and so on.
    pub(crate) fn anchors(&self) -> impl Iterator<Item = Anchor> {
        (1..).map_while(|number| {
            let samples = samples_within(length_after_steps(number, ANCHORS_PER_DOUBLING));
            Some(Anchor {
                hash: *self.samples.get(samples - 1)?,
                tokens: self.tokens_covered(samples),
            })
        })
    }

    fn tokens_covered(&self, samples: usize) -> u32 {
        (blocks_covered(samples) as u32).saturating_mul(self.block_size)
    }

    /// Returns the length in tokens of the longest common prefix with any of `others`, but at least
    /// `known`. A prompt that cannot improve the result costs one comparison.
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
        known.max(self.tokens_covered(common))
    }
}

/// Returns the number of blocks that the first `samples` samples cover.
fn blocks_covered(samples: usize) -> usize {
    length_after_steps(samples, SAMPLES_PER_DOUBLING)
}

/// Returns the length in blocks after `steps` steps. Steps start at one block and grow, so that the
/// length doubles every `steps_per_doubling` steps after the first `steps_per_doubling`.
fn length_after_steps(steps: usize, steps_per_doubling: usize) -> usize {
    let doublings = (steps / steps_per_doubling).saturating_sub(1);
    (steps - doublings * steps_per_doubling) << doublings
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
        let prompt = Prefix::new(&(0..2000).collect::<Vec<_>>(), 16, 7);
        for common in 0..=2000 {
            let hashes: Vec<_> = (0..common).chain(5000..5100).collect();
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
