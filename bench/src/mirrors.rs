//! Cost of computing the engines' own block hashes, compared with the hashes of the index.

use std::hint::black_box;
use std::time::Instant;

use kvindex_bench_output::{Results, median};
use kvindex_core::SequenceHash;
use kvindex_core::hash::BlockHasher;
use kvindex_core::mirror::{HashProfile, MirrorPrompt, VllmAlgorithm};

const BLOCKS: u32 = 8192;
const BLOCK_SIZE: usize = 16;

/// Measures the median over `rounds` for each algorithm.
///
/// # Errors
/// Returns an error if a hash profile cannot be created, which would be a bug here.
pub(crate) fn run(results: &mut Results, rounds: usize) -> anyhow::Result<()> {
    let tokens = BLOCKS * BLOCK_SIZE as u32;
    let narrow: Vec<u32> = (0..tokens)
        .map(|i| i.wrapping_mul(2_654_435_761) % 151_936)
        .collect();
    let wide: Vec<u64> = narrow.iter().copied().map(u64::from).collect();
    let mut hasher = BlockHasher::new();
    let own = nanos(rounds, &mut || {
        let chained = narrow
            .chunks_exact(BLOCK_SIZE)
            .fold(None, |parent, tokens| {
                Some(SequenceHash::chain(parent, hasher.local(tokens, &[])))
            });
        black_box(chained);
    });
    results
        .conditions
        .set("tokens per block", BLOCK_SIZE)
        .set("rounds", rounds);
    let mut add = |hash: &str, cost: f64| {
        results
            .row("hashes")
            .set("hash", hash)
            .set("ns/block", cost)
            .set("÷ kvindex", cost / own);
    };
    add("kvindex", own);
    for algorithm in HashProfile::algorithms() {
        let seed = algorithm.parse::<VllmAlgorithm>().is_ok().then_some("0");
        let profile = HashProfile::parse(algorithm, seed, None, None)?;
        let prompt = MirrorPrompt {
            extra_key: Some("a"),
            ..MirrorPrompt::tokens(&wide)
        };
        profile.block_hashes(&prompt, BLOCK_SIZE)?;
        let cost = nanos(rounds, &mut || {
            drop(black_box(profile.block_hashes(&prompt, BLOCK_SIZE)));
        });
        add(algorithm, cost);
    }
    Ok(())
}

fn nanos(rounds: usize, run: &mut dyn FnMut()) -> f64 {
    median((0..rounds.max(1)).map(|_| {
        let start = Instant::now();
        run();
        start.elapsed().as_nanos() as f64 / f64::from(BLOCKS)
    }))
}
