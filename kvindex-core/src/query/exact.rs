//! Decides whether a match is exact, as far as the index alone can know.

use super::answer::WorkerMatch;
use crate::index::workers::stream::Coverage;

impl WorkerMatch {
    /// Returns true if the engine had exactly this prefix after the last batch that the index has
    /// applied: there is such a batch, the coverage is [complete](Coverage::Complete), and the
    /// match has no [doubts](Self::doubts).
    ///
    /// The index does not know what has happened since, so this stays true for an engine that is
    /// gone. The crate `kvindex-ingest` also watches the connection: if it feeds your index, use
    /// its `TrustedMatch::is_exact`.
    ///
    /// # Examples
    /// ```
    /// use kvindex_core::{BatchSeq, DpRank, EventBatch, KvIndex, Query, StreamId, WorkerId, WorkerSpec};
    ///
    /// let index = KvIndex::default();
    /// let stream = StreamId::new(WorkerId::new("vllm-0")?, DpRank(0));
    /// index.register(WorkerSpec::new(stream.worker.clone(), "llama"))?;
    /// let query = Query::tokens("llama", &[1, 2, 3, 4]);
    /// assert!(!index.find(&query)?.workers[0].is_exact_as_of_last_batch());
    ///
    /// index.apply_batch(&stream, BatchSeq(0), &EventBatch::default())?;
    /// assert!(index.find(&query)?.workers[0].is_exact_as_of_last_batch());
    ///
    /// // Batch 1 is lost.
    /// index.apply_batch(&stream, BatchSeq(2), &EventBatch::default())?;
    /// assert!(!index.find(&query)?.workers[0].is_exact_as_of_last_batch());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn is_exact_as_of_last_batch(&self) -> bool {
        self.stream.applied.is_some()
            && self.stream.coverage == Coverage::Complete
            && self.doubts.is_empty()
    }
}
