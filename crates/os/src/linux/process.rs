//! Reads the counters of this process from `/proc`.

use procfs::WithCurrentSystemInfo;
use procfs::process::Process;
use rustix::process::{Resource, getrlimit};
use std::time::Duration;

use crate::ProcessUsage;

/// Returns the current usage, or `None` if `/proc` cannot be read.
#[must_use]
pub fn process_usage() -> Option<ProcessUsage> {
    let process = Process::myself().ok()?;
    let stat = process.stat().ok()?;
    // Derive the start time from the constant boot time instead of the clock. The value must never
    // change, because a change would look like a restart.
    let boot_time = procfs::boot_time_secs().ok().map(Duration::from_secs);
    Some(ProcessUsage {
        resident_bytes: stat.rss_bytes().get(),
        cpu_time: duration_of_ticks(stat.utime + stat.stime),
        open_files: process.fd_count().ok(),
        max_open_files: getrlimit(Resource::Nofile).current,
        start_time: boot_time.map(|boot| boot + duration_of_ticks(stat.starttime)),
    })
}

fn duration_of_ticks(ticks: u64) -> Duration {
    Duration::from_millis(ticks * 1000 / procfs::ticks_per_second())
}
