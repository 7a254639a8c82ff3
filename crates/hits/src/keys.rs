//! Converts times and names to the keys of the statistics' tables.

use kvindex_traffic::TimeStep;
use std::time::{Duration, UNIX_EPOCH};
use xxhash_rust::xxh3::xxh3_64;

pub(crate) fn step_at(unix_ms: u64) -> TimeStep {
    TimeStep::at(UNIX_EPOCH + Duration::from_millis(unix_ms))
}

pub(crate) fn name_hash(name: Option<&str>) -> u64 {
    name.map_or(0, |name| xxh3_64(name.as_bytes()))
}
