//! The compared indexes behind one trait.

mod baselines;
mod dynamo;
mod kvindex;
mod smg;

use rustix::time::{ClockId, clock_gettime};
use std::time::{Duration, Instant};

use crate::load::Match;

/// The default number of shards of a kvindex node.
const NODE_SHARDS: u16 = 3;

/// The events of one engine step, as they are after decoding.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) engine: usize,
    /// The engine's hashes of the blocks.
    pub(crate) hashes: Vec<u64>,
    pub(crate) change: Change,
}

#[derive(Debug)]
pub(crate) enum Change {
    Stored {
        parent: Option<u64>,
        tokens: Vec<u32>,
    },
    /// vLLM sends an event for each of the blocks.
    Removed,
}

/// An index. The times include the hashing of tokens, but no conversion between this program's
/// types and the index's.
pub(crate) trait Index: Sync {
    /// Applies batches until queries see them, and returns the CPU time.
    fn apply(&self, batches: Vec<Batch>) -> Duration;
    /// Returns the time of a query, and the matches of at least one block in any order.
    fn find(&self, tokens: &[u32]) -> (Duration, Vec<Match>);
    /// Runs the index's periodic cleanup, if it has one. A replay ends before that is due.
    fn sweep(&self) {}
}

/// An index with its settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Contender {
    Kvindex,
    KvindexAsInNode,
    Smg,
    /// SMG's index with a batch's removals in one call. SMG's gateway passes them on one by one.
    SmgWithJoinedRemovals,
    Dynamo,
    RadixTrie,
    Dashmap,
}

impl Contender {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Kvindex => "kvindex",
            Self::KvindexAsInNode => "kvindex, 3 shards",
            Self::Smg | Self::SmgWithJoinedRemovals => "SMG",
            Self::Dynamo => "Dynamo",
            Self::RadixTrie => "radix_trie",
            Self::Dashmap => "dashmap",
        }
    }

    pub(crate) fn create(self, engines: usize) -> Box<dyn Index> {
        match self {
            Self::Kvindex => Box::new(kvindex::Kvindex::new(engines, 1)),
            Self::KvindexAsInNode => Box::new(kvindex::Kvindex::new(engines, NODE_SHARDS)),
            Self::Smg => Box::new(smg::Smg::new(engines, 1)),
            Self::SmgWithJoinedRemovals => Box::new(smg::Smg::new(engines, usize::MAX)),
            Self::Dynamo => Box::new(dynamo::Dynamo::new()),
            Self::RadixTrie => Box::<baselines::Trie>::default(),
            Self::Dashmap => Box::<baselines::HashMap>::default(),
        }
    }
}

/// Returns the CPU time of all threads during `work`.
fn cpu_time(work: impl FnOnce()) -> Duration {
    let start = clock_gettime(ClockId::ProcessCPUTime);
    work();
    let used = clock_gettime(ClockId::ProcessCPUTime) - start;
    used.try_into().expect("CPU time does not decrease")
}

/// Returns the wall time of `work`, with its result.
fn timed<T>(work: impl FnOnce() -> T) -> (Duration, T) {
    let start = Instant::now();
    let result = work();
    (start.elapsed(), result)
}
