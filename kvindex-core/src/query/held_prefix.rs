//! The longest cached prefix of a prompt: its hashes, where other cached prompts branch off, and
//! how many streams hold how much of it. Used for statistics about frequently requested prefixes.

use super::answer::FoundBy;
use super::hashed::HashedQuery;
use super::measure::Measured;
use super::prompt::BlockHashing;
use crate::hash::SequenceHash;

/// The longest prefix of a prompt that a stream holds.
#[derive(Debug, Clone)]
pub struct HeldPrefix<'a> {
    /// Tokens per block.
    pub block_size: u32,
    /// Sequence hashes of the prefix's blocks, first to last.
    pub hashes: &'a [SequenceHash],
    found: FoundPrefixes,
}

/// Accumulates the prefixes of a prompt found across shards. Lengths are in tokens.
#[derive(Debug, Clone, Default)]
pub(super) struct FoundPrefixes {
    longest: Option<(usize, BlockHashing)>,
    /// Lengths at which a run ends.
    run_ends: Vec<usize>,
}

impl FoundPrefixes {
    /// Adds the lengths of one shard.
    pub(super) fn add(&mut self, measured: &Measured) {
        let searches = || {
            measured
                .searches
                .all
                .iter()
                .filter(|search| search.has_namespace())
        };
        for length in measured.lengths.iter().filter(|length| length.tokens > 0) {
            let tokens = length.tokens as usize;
            let search = match length.found_by {
                FoundBy::Search(number) => Some(&measured.searches.all[number as usize]),
                FoundBy::Layout(_) | FoundBy::Store(_) => {
                    searches().max_by_key(|search| search.path.end())
                }
            };
            if let Some(search) = search
                && self.longest.is_none_or(|(longest, _)| longest < tokens)
            {
                self.longest = Some((tokens, search.hashing));
            }
        }
        for search in searches() {
            self.run_ends.extend(
                search
                    .path
                    .ends()
                    .map(|blocks| blocks * search.hashing.block_size as usize),
            );
        }
    }

    pub(super) fn into_longest<'a>(
        mut self,
        hashed: &'a HashedQuery<'_>,
    ) -> Option<HeldPrefix<'a>> {
        let (tokens, hashing) = self.longest?;
        let hashes = hashed
            .hashes(hashing)
            .get(..tokens / hashing.block_size as usize)?;
        self.run_ends.sort_unstable();
        self.run_ends.dedup();
        (!hashes.is_empty()).then_some(HeldPrefix {
            block_size: hashing.block_size,
            hashes,
            found: self,
        })
    }
}

impl HeldPrefix<'_> {
    /// Returns the lengths, in blocks, at which the index starts a new run, mostly because other
    /// chains branch off there. The last one is the length of the whole prefix.
    pub fn branch_points(&self) -> impl Iterator<Item = usize> {
        let whole = self.hashes.len();
        let size = self.block_size as usize;
        let ends = self
            .found
            .run_ends
            .iter()
            .filter(move |tokens| tokens.is_multiple_of(size));
        ends.map(move |tokens| tokens / size)
            .take_while(move |end| *end < whole)
            .chain([whole])
    }
}
