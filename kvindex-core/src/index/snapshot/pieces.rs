//! Splits a shard into pieces of consecutive streams, so that no export blocks the shard for long.
//!
//! For example, worker `a` has ranks 0 to 2, worker `b` has rank 0, and two streams fit into a
//! piece. The first piece then ends at `a/dp1`. The second one has `a/dp2` and `b/dp0`. Both
//! contain the description of `a`.
//!
//! The shard keeps applying commands between the exports of two pieces. Earlier pieces lack those
//! commands, so an import replays them for the streams of these pieces. That requires a stream's
//! commands to have the same effect without the worker's other streams. This holds unless the
//! stream [is coupled](Stream::is_coupled): it has reached the worker's namespace limit or caused a
//! panic. A worker with such a stream is exported as a whole, even if earlier pieces already
//! contain some of its streams.
//!
//! One stream is never cut. So a very large stream, or a worker that is exported as a whole, blocks
//! its shard for longer than other pieces do.

use crate::command::Command;
use crate::ids::{DpRank, StreamId, WorkerId};
use crate::index::Index;
use crate::index::workers::Worker;
use crate::index::workers::stream::Stream;

/// Sentinel rank. A range that ends here includes all remaining ranks of the worker.
const LAST_RANK: DpRank = DpRank(u32::MAX);

/// Consecutive streams, ordered by worker and rank. The default range has all streams.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StreamRange {
    /// Exclusive lower bound, if any.
    pub after: Option<StreamId>,
    /// Inclusive upper bound, if any. The stream need not exist.
    pub last: Option<StreamId>,
}

impl StreamRange {
    /// Returns true if the stream is in the range.
    #[must_use]
    pub fn contains(&self, stream: &StreamId) -> bool {
        self.after.as_ref() < Some(stream) && self.last.as_ref().is_none_or(|last| stream <= last)
    }

    /// Returns true if the range includes any rank of the worker, whether or not its stream exists.
    #[must_use]
    pub fn overlaps(&self, worker: &WorkerId) -> bool {
        let is_before_end = |after: &StreamId| (&after.worker, after.dp_rank) < (worker, LAST_RANK);
        self.after.as_ref().is_none_or(is_before_end)
            && self.last.as_ref().is_none_or(|last| *worker <= last.worker)
    }

    /// Returns true if the command can change a stream in the range.
    #[must_use]
    pub fn is_changed_by(&self, command: &Command) -> bool {
        match command.stream() {
            Some(stream) => self.contains(stream),
            None => self.overlaps(command.worker()),
        }
    }
}

/// A boundary at which a piece may end.
struct PieceEnd {
    last: StreamId,
    /// Number of index entries (held blocks, counted per tier and KV-cache group) since the
    /// previous boundary.
    entries: usize,
}

/// Returns the range of the piece that follows `after`. The piece has up to `max_entries` entries,
/// but at least one stream or worker. The last piece has no upper bound. The cost is linear in the
/// shard's workers plus the (tier, KV-cache group) pairs of the piece's streams.
pub(crate) fn next_piece(
    index: &Index,
    after: Option<&StreamId>,
    max_entries: usize,
) -> StreamRange {
    let remaining = StreamRange {
        after: after.cloned(),
        last: None,
    };
    let workers = index.workers.iter();
    let ends = workers
        .filter(|worker| remaining.overlaps(&worker.spec.id))
        .flat_map(|worker| possible_ends(index, worker, &remaining));
    let mut last = None;
    let mut entries = 0;
    for end in ends {
        entries += 1 + end.entries;
        if entries > max_entries && last.is_some() {
            return StreamRange {
                after: after.cloned(),
                last,
            };
        }
        last = Some(end.last);
    }
    remaining
}

/// Returns the boundaries in a worker's remaining streams at which a piece may end. The last one is
/// the end of the worker.
fn possible_ends(index: &Index, worker: &Worker, remaining: &StreamRange) -> Vec<PieceEnd> {
    let streams = exported_streams(index, worker, remaining);
    let mut ends: Vec<PieceEnd> = streams
        .map(|stream| PieceEnd {
            last: stream.id.clone(),
            entries: index.stream_entry_count(stream),
        })
        .collect();
    let separate = if can_be_cut(index, worker) {
        ends.len().saturating_sub(1)
    } else {
        0
    };
    let entries = ends.drain(separate..).map(|end| end.entries).sum();
    let last = StreamId {
        worker: worker.spec.id.clone(),
        dp_rank: LAST_RANK,
    };
    ends.push(PieceEnd { last, entries });
    ends
}

/// Returns the streams of a worker that the piece with this range contains.
pub(super) fn exported_streams<'a>(
    index: &'a Index,
    worker: &'a Worker,
    range: &StreamRange,
) -> impl Iterator<Item = &'a Stream> {
    let is_whole = !can_be_cut(index, worker);
    let streams = index.workers.streams_for(worker);
    streams.filter(move |stream| is_whole || range.contains(&stream.id))
}

fn can_be_cut(index: &Index, worker: &Worker) -> bool {
    let mut streams = index.workers.streams_for(worker);
    !streams.any(|stream| stream.is_coupled)
}
