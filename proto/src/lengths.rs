//! Per-stream access to the match lengths in a response. A *stream* is one data-parallel rank of a
//! worker, with its own cache.

use crate::v1::{MatchLength, TierMatch, Trust, WorkerMatch};

/// One stream of a [`MatchLength`].
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub struct StreamLength<'a> {
    /// The worker's id.
    pub worker_id: &'a str,
    /// The address that serves this rank, if the worker has one.
    pub address: Option<&'a str>,
    /// The data-parallel rank.
    pub dp_rank: u32,
    /// Generation of the engine's cache, which changes when the engine restarts.
    pub generation: u64,
    /// The match, which other streams may share.
    pub length: &'a MatchLength,
}

impl MatchLength {
    /// Returns the stream at a position of `worker_ids`.
    #[must_use]
    pub fn stream(&self, at: usize) -> Option<StreamLength<'_>> {
        let address = self.addresses.get(at).map(String::as_str);
        Some(StreamLength {
            address: address.filter(|address| !address.is_empty()),
            worker_id: self.worker_ids.get(at)?,
            dp_rank: *self.dp_ranks.get(at)?,
            generation: *self.generations.get(at)?,
            length: self,
        })
    }

    /// Returns the streams that have this match.
    ///
    /// ```
    /// use kvindex_proto::v1::MatchLength;
    ///
    /// let length = MatchLength {
    ///     matched_tokens: 512,
    ///     worker_ids: vec!["a".into(), "b".into()],
    ///     dp_ranks: vec![0, 0],
    ///     generations: vec![1, 1],
    ///     ..Default::default()
    /// };
    /// assert!(length.streams().map(|stream| stream.worker_id).eq(["a", "b"]));
    /// ```
    pub fn streams(&self) -> impl Iterator<Item = StreamLength<'_>> {
        (0..).map_while(|at| self.stream(at))
    }
}

impl StreamLength<'_> {
    /// Converts the match to a `WorkerMatch`, which the `served` method of `kvindex-client` takes.
    /// The result lacks `uncached_tokens` and the worker's description, and its `tiers` contain
    /// only the prefix on the device.
    #[must_use]
    pub fn to_match(&self) -> WorkerMatch {
        let MatchLength {
            matched_tokens,
            device_tokens,
            block_size,
            drained,
            shows_evictions,
            sample_id,
            ..
        } = *self.length;
        let blocks = |tokens: u64| tokens.checked_div(block_size.into()).unwrap_or(0);
        let device = TierMatch {
            tier: "device".into(),
            blocks: blocks(device_tokens),
            prefix_blocks: blocks(device_tokens),
            prefix_tokens: device_tokens,
        };
        let trust = Trust {
            state: self.length.state,
            generation: self.generation,
            ..Trust::default()
        };
        WorkerMatch {
            worker_id: self.worker_id.into(),
            address: self.address.map(Into::into),
            dp_rank: self.dp_rank,
            block_size,
            matched_blocks: blocks(matched_tokens),
            matched_tokens,
            tiers: vec![device],
            trust: Some(trust),
            doubts: self.length.doubts.clone(),
            drained,
            shows_evictions,
            sample_id,
            ..WorkerMatch::default()
        }
    }
}
