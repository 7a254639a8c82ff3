//! Longest time that a query waits while the index applies random hostile commands of one worker, next to many runs of
//! other workers.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use kvindex_bench_output::Results;
use kvindex_core::{Command, KvIndex};

use crate::hostile::{HOSTILE, crowded, next, spec};

/// Commands per sequence. The worker is registered again afterwards.
const COMMANDS: usize = 12;

/// Reads that take longer have waited for the writer.
const MIN_WAIT: Duration = Duration::from_micros(5);

/// Measures the waits for the lock.
pub(crate) fn run(results: &mut Results, runs: u64, sequences: u64) {
    let index = crowded(runs);
    let is_done = AtomicBool::new(false);
    let mut waits = std::thread::scope(|scope| {
        scope.spawn(|| {
            (1..=sequences).for_each(|seed| apply_sequence(&index, seed));
            is_done.store(true, Relaxed);
        });
        let reads = std::iter::repeat_with(|| {
            let started = Instant::now();
            std::hint::black_box(index.entry_count());
            started.elapsed()
        });
        Vec::from_iter(
            reads
                .take_while(|_| !is_done.load(Relaxed))
                .filter(|took| *took > MIN_WAIT),
        )
    });
    waits.sort_unstable_by(|a, b| b.cmp(a));
    let ms = |share: f64| {
        waits
            .get((waits.len() as f64 * share) as usize)
            .map_or(0.0, |it| it.as_secs_f64() * 1e3)
    };
    results
        .conditions
        .set("runs per other worker", runs)
        .set("sequences", sequences);
    results
        .row("lock waits")
        .set("waits", waits.len())
        .set("p50, ms", ms(0.5))
        .set("p99, ms", ms(0.01))
        .set("p99.9, ms", ms(0.001))
        .set("longest, ms", ms(0.0));
}

fn apply_sequence(index: &KvIndex, seed: u64) {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut below = |n: usize| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        ((state >> 11) % n as u64) as usize
    };
    index.apply(&Command::register(spec(HOSTILE)));
    for _ in 0..COMMANDS {
        index.apply(&next(index, &mut below));
    }
}
