//! Implements openraft's log storage traits for [`ShardLog`].

use futures_util::{Stream, TryStreamExt};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};

use super::super::raft::{LogEntry, LogId, Raft, Vote};
use super::shard_log::ShardLog;

/// Size of the entries read at once, in bytes, for replication to a follower and while a backlog is
/// applied.
const READ_BYTES: usize = 1 << 20;

/// Returns the first and last index of a range, or `None` if it is empty.
fn bounds(range: &impl RangeBounds<u64>) -> Option<(u64, u64)> {
    let first = match range.start_bound() {
        Bound::Included(first) => Some(*first),
        Bound::Excluded(before) => before.checked_add(1),
        Bound::Unbounded => Some(0),
    };
    let last = match range.end_bound() {
        Bound::Included(last) => Some(*last),
        Bound::Excluded(after) => after.checked_sub(1),
        Bound::Unbounded => Some(u64::MAX),
    };
    first.zip(last).filter(|(first, last)| first <= last)
}

impl RaftLogReader<Raft> for ShardLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<LogEntry>, io::Error> {
        match bounds(&range) {
            Some((first, last)) => Ok(self.entries(first, last, usize::MAX).await?),
            None => Ok(Vec::new()),
        }
    }

    /// Streams the entries to apply. Reads them in batches, because at startup they may span the
    /// whole log.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<LogEntry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let read = futures_util::stream::try_unfold(
            (self.clone(), bounds(&range)),
            async |(log, left)| {
                let Some((first, last)) = left else {
                    return Ok(None);
                };
                let entries = log.entries(first, last, READ_BYTES).await?;
                let Some(next) = entries.last().map(|entry| entry.log_id.index + 1) else {
                    return Ok(None);
                };
                let left = (next <= last).then_some((next, last));
                let entries =
                    futures_util::stream::iter(entries.into_iter().map(Ok::<_, io::Error>));
                Ok::<_, io::Error>(Some((entries, (log, left))))
            },
        );
        Box::pin(read.try_flatten())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.state.lock().vote)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<LogEntry>, io::Error> {
        match end.checked_sub(1) {
            Some(last) => Ok(self.entries(start, last, READ_BYTES).await?),
            None => Ok(Vec::new()),
        }
    }
}

impl RaftLogStorage<Raft> for ShardLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Raft>, io::Error> {
        let state = self.state.lock();
        Ok(LogState {
            last_purged_log_id: state.purged,
            last_log_id: state.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        Ok(self.vote(vote).await?)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        Ok(self.commit(committed).await?)
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.state.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Raft>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().collect();
        Ok(self.append_entries(entries, callback).await?)
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        Ok(self.truncate(last_log_id).await?)
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        Ok(self.purge_until(log_id).await?)
    }
}
