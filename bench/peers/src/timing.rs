//! Timing of event streams and queries.

use std::hint::black_box;
use std::time::Instant;

use crate::indexes::{KvIndex, prepare, prepare_one};
use crate::machine::process_cpu;
use crate::work::stream::Stream;

/// Maximum time per kind of query in seconds, for slow indexes.
const LONGEST: f64 = 0.8;
/// Minimum time per kind of query in seconds. The kernel reports CPU use in steps of 10 ms, so shorter samples would
/// not show disturbances.
const SHORTEST: f64 = 0.1;
/// Events converted at a time during memory measurements.
const CHUNK: usize = 20_000;

/// Applies a whole stream that was converted beforehand. Returns the CPU time in seconds.
pub(crate) fn apply_all<I: KvIndex>(index: &I, stream: &Stream) -> f64 {
    let events = prepare(index, stream);
    let started = process_cpu();
    for event in events {
        index.apply(event);
    }
    index.barrier();
    process_cpu() - started
}

/// Applies a stream without converting all of it at once.
pub(crate) fn apply_in_chunks<I: KvIndex>(index: &I, stream: &Stream) {
    for at in 0..stream.events.len() {
        index.apply(prepare_one(index, stream, at));
        if at % CHUNK == CHUNK - 1 {
            index.barrier();
        }
    }
    index.barrier();
}

/// Query latencies in nanoseconds.
#[derive(Clone, Copy, Default)]
pub(crate) struct Latency {
    pub(crate) p50: f64,
    pub(crate) p99: f64,
}

/// Returns the median and the 99th percentile.
pub(crate) fn quantiles(mut nanoseconds: Vec<f64>) -> Latency {
    nanoseconds.sort_by(f64::total_cmp);
    let at = |share: usize| {
        nanoseconds
            .get(nanoseconds.len() * share / 100)
            .copied()
            .unwrap_or(f64::NAN)
    };
    Latency {
        p50: at(50),
        p99: at(99),
    }
}

/// Runs all queries `rounds` times after a warm-up, or more often if that is too short to measure. Times each query.
pub(crate) fn ask_all<I: KvIndex>(index: &I, queries: &[I::Query], rounds: usize) -> Latency {
    for query in queries.iter().take(64) {
        drop(black_box(index.find(query)));
    }
    let mut nanoseconds = Vec::with_capacity(queries.len() * rounds);
    let started = Instant::now();
    for query in queries.iter().cycle() {
        let asked = Instant::now();
        let answer = black_box(index.find(query));
        nanoseconds.push(asked.elapsed().as_nanos() as f64);
        drop(answer);
        if nanoseconds.len() % 16 == 0 {
            let taken = started.elapsed().as_secs_f64();
            let enough = nanoseconds.len() >= queries.len() * rounds && taken > SHORTEST;
            if enough || taken > LONGEST {
                break;
            }
        }
    }
    quantiles(nanoseconds)
}
