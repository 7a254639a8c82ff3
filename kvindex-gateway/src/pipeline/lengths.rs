//! The index's answer for one prompt, by worker.

use kvindex_client::v1::{MatchLength, StreamLength};
use prost::Message;

/// The length of each stream's match.
#[derive(Debug, Default)]
pub(super) struct Lengths {
    all: Vec<MatchLength>,
    /// The entry of each stream and its position there. Sorted by worker id, then longest first.
    by_worker: Vec<(usize, usize)>,
}

impl Lengths {
    /// O(streams × log streams).
    pub(super) fn new(all: Vec<MatchLength>) -> Self {
        let counts = all.iter().map(|length| length.streams().count()).enumerate();
        let mut by_worker = Vec::from_iter(counts.flat_map(|(entry, n)| (0..n).map(move |at| (entry, at))));
        by_worker.sort_unstable_by_key(|(entry, at)| (&all[*entry].worker_ids[*at], *entry));
        Self { all, by_worker }
    }

    /// Returns the match of a worker's rank; without a rank, its longest one.
    pub(super) fn get(&self, worker: &str, dp_rank: Option<u32>) -> Option<StreamLength<'_>> {
        let first = self.by_worker.partition_point(|(entry, at)| *self.all[*entry].worker_ids[*at] < *worker);
        let streams = self.by_worker[first..].iter().filter_map(|(entry, at)| self.all[*entry].stream(*at));
        let mut ranks = streams.take_while(|stream| stream.worker_id == worker);
        ranks.find(|stream| dp_rank.is_none_or(|dp_rank| dp_rank == stream.dp_rank))
    }

    /// Returns its memory in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        let per_stream = size_of::<(String, u32, u64, usize, usize)>();
        let entries = self.all.iter().map(|length| size_of::<MatchLength>() + length.encoded_len());
        self.by_worker.len() * per_stream + entries.sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(matched_tokens: u64, streams: &[(&str, u32)]) -> MatchLength {
        MatchLength {
            matched_tokens,
            worker_ids: streams.iter().map(|(worker, _)| (*worker).to_owned()).collect(),
            dp_ranks: streams.iter().map(|(_, rank)| *rank).collect(),
            generations: vec![1; streams.len()],
            ..MatchLength::default()
        }
    }

    #[test]
    fn each_rank_has_its_own_length() {
        let torn = MatchLength { generations: Vec::new(), ..entry(8, &[("d", 0)]) };
        let lengths =
            Lengths::new(vec![entry(32, &[("c", 0), ("a", 1)]), entry(16, &[("b", 0), ("a", 0)]), torn]);
        let asked =
            [("a", Some(0)), ("a", Some(1)), ("a", None), ("b", Some(0)), ("b", Some(1)), ("d", None)];
        let found = asked.map(|(worker, rank)| Some(lengths.get(worker, rank)?.length.matched_tokens));
        assert_eq!(found, [Some(16), Some(32), Some(32), Some(16), None, None]);
    }
}
