//! Scoring from other threads while the index changes.

use super::matches::Scratch;
use super::prompt::QueryError;
use super::score::{Score, ScoreQuery, best, score_plain_owners};
use crate::index::{Index, ReadHandle, View};

/// Scores queries like [`score`](super::score()), while another thread applies commands. Cheap to clone; use one per
/// thread.
///
/// An [`Index`] has a single owner, which applies commands. A scorer reads the part of the index that queries by
/// sequence hashes need. That part is locked only while one run of blocks changes, not while a whole event is applied,
/// so a result may include some blocks of an event and not others.
///
/// ```
/// use kvindex_core::{Index, ScoreQuery, Scratch};
/// let index = Index::default();
/// let scorer = index.scorer();
/// let handle = std::thread::spawn(move || {
///     let query = ScoreQuery::new("llama", 16, &[]);
///     scorer.score(&query, &mut Scratch::default()).map(|found| found.map(<[_]>::len))
/// });
/// assert_eq!(handle.join().unwrap(), Ok(Some(0)));
/// ```
#[derive(Debug, Clone)]
pub struct Scorer {
    view: ReadHandle<View>,
}

impl Scorer {
    /// Returns the length of the prefix that each stream holds, longest first; equal scores are in no particular order.
    /// Returns `None` if a stream with several tiers or KV-cache groups may hold a part of the chain. Use
    /// [`score`](super::score()) then, which needs access to the whole index.
    ///
    /// # Errors
    /// Returns an error if the block size is 0 or too large, or if the chain is longer than the maximum prompt.
    pub fn score<'s>(
        &self,
        query: &ScoreQuery<'_>,
        scratch: &'s mut Scratch,
    ) -> Result<Option<&'s [Score]>, QueryError> {
        let (first, others) = score_plain_owners(&self.view.read(), query, scratch)?;
        Ok((!others).then(|| best(scratch, first, query)))
    }
}

impl Index {
    /// Returns a scorer for use in other threads.
    #[must_use]
    pub fn scorer(&self) -> Scorer {
        Scorer { view: self.share_view() }
    }
}
