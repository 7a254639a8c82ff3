//! Generated loads: seeded, and equal for all implementations.

pub(crate) mod long;
pub(crate) mod random;
pub(crate) mod stream;
pub(crate) mod trace;
pub(crate) mod zipf;

/// Query lengths in blocks.
pub(crate) const LENGTHS: [usize; 4] = [8, 128, 1024, 4096];

/// A worker and its number of leading blocks of a query.
pub(crate) type Credit = (u32, u32);

/// A query and its correct answer by worker.
pub(crate) struct Question {
    pub(crate) locals: Vec<u64>,
    pub(crate) right: Vec<Credit>,
}

/// Whether a run measures, or only checks that the benchmarks work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RunSize {
    Full,
    Smoke,
}

/// Size of the loads.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Scale {
    pub(crate) seed: u64,
    /// (Block, worker) entries of the Zipf load.
    pub(crate) entries: usize,
    /// Workers of the Zipf load.
    pub(crate) workers: usize,
    /// System prompts of the Zipf load.
    pub(crate) prompts: usize,
    /// Queries per length of the Zipf load.
    pub(crate) questions: usize,
    /// Blocks per chain of the long loads; more than 64.
    pub(crate) depth: usize,
    /// Maximum number of workers of the long loads.
    pub(crate) most_workers: usize,
    /// Maximum number of chains of the long loads.
    pub(crate) most_chains: usize,
}

impl Scale {
    /// Returns the size used for the published figures.
    pub(crate) fn full(seed: u64) -> Self {
        Self {
            seed,
            entries: 4_000_000,
            workers: 64,
            prompts: 1000,
            questions: 2000,
            depth: 4096,
            most_workers: usize::MAX,
            most_chains: usize::MAX,
        }
    }

    /// Returns a size for quick checks that takes seconds.
    pub(crate) fn smoke(seed: u64) -> Self {
        Self {
            entries: 20_000,
            workers: 16,
            prompts: 50,
            questions: 100,
            depth: 512,
            most_workers: 100,
            most_chains: 2,
            ..Self::full(seed)
        }
    }

    /// Returns the query lengths that chains of this depth allow.
    pub(crate) fn lengths(&self) -> impl Iterator<Item = usize> {
        let depth = self.depth;
        LENGTHS.into_iter().filter(move |len| *len <= depth)
    }
}
