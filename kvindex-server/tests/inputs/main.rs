//! Feeds randomly mutated inputs to the entry points of the fuzz targets, with any toolchain.
#![allow(clippy::unwrap_used)]

mod change;
mod seeds;

use change::Random;
use kvindex_server::fuzz;

/// Feeds mutated inputs to a target. A panic prints its input, so that it can become a regression
/// test.
fn test_target(target: &str, seeds: &[Vec<u8>], accepts: fn(&[u8]) -> bool) {
    let valid_seeds = seeds.iter().filter(|seed| accepts(seed)).count();
    assert_eq!(valid_seeds, seeds.len(), "every seed of {target} is valid");
    let count = kvindex_testkit::count(5_000u64, 10_000_000);
    let mut random = Random::new(kvindex_testkit::seed() ^ target.len() as u64);
    let mut valid = 0u64;
    let mut input = Vec::new();
    for number in 0..count {
        change::create_input(&mut random, seeds, &mut input);
        let accepted = std::panic::catch_unwind(|| accepts(&input));
        valid += u64::from(
            accepted.unwrap_or_else(|_| panic!("{target}: input {number} panics: {input:?}")),
        );
    }
    println!("{target}: {count} inputs, {valid} of them valid");
    assert!(
        valid > 0 && valid < count,
        "{target}: {valid} of {count} inputs are valid; expected some of both"
    );
}

#[test]
fn frames() {
    test_target("frames", &seeds::frames(), fuzz::event_batch);
}

#[test]
fn log_entries() {
    test_target("log entries", &seeds::entries(), fuzz::log_entry);
}

#[test]
fn http_bodies() {
    test_target("HTTP bodies", &seeds::http(), fuzz::http_body);
}

#[test]
fn dialect_bodies() {
    test_target("dialect bodies", &seeds::dialects(), fuzz::dialect_body);
}

#[test]
fn grpc_messages() {
    test_target("gRPC messages", &seeds::grpc(), fuzz::grpc_message);
}

#[test]
fn configurations() {
    test_target(
        "configurations",
        &seeds::configurations(),
        fuzz::configuration,
    );
}

#[test]
fn snapshots() {
    test_target("snapshots", &seeds::snapshots(), fuzz::snapshot);
}
