//! Checks the limits of the machine: open files, memory, disk space and disk speed.

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use kvindex_engines::workers::WorkerDefinition;
use kvindex_net::is_within_fair_share;

use super::finding::Finding;
use crate::config::{Config, DescriptorBudget, MemoryLimit};
use crate::node::{RAISE_OPEN_FILES, StreamCost, USUAL_STREAM_DESCRIPTORS};

/// Minimum free disk space in bytes. With less, the Raft log fills the disk within minutes at the
/// maximum rate of KV events.
const MIN_FREE_BYTES: u64 = 1 << 30;
/// Percentage of free disk space below which the check warns.
const LOW_FREE_PERCENT: u64 = 10;
/// Flush latency above which the check warns. Writes are acknowledged after a flush.
const SLOW_FLUSH: Duration = Duration::from_millis(20);
/// Number of flushes to time. The check uses their median.
const FLUSHES: usize = 9;
/// Timeout for all flushes together, after which the disk is reported as hung.
const DISK_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) async fn check(config: &Config, findings: &mut Vec<Finding>) {
    files(config, findings);
    memory(config, findings);
    let Some(folder) = config.cluster.data_dir.clone() else {
        findings.push(Finding::skipped(
            "disk",
            "no server.data_dir; give this command the same settings as the node",
        ));
        return;
    };
    let name = folder.display().to_string();
    let (sender, receiver) = tokio::sync::oneshot::channel();
    // Use a plain thread, because the runtime would wait for a hung blocking task at shutdown.
    std::thread::spawn(move || sender.send(disk(&folder)));
    match tokio::time::timeout(DISK_TIMEOUT, receiver).await {
        Ok(probed) => findings.extend(probed.unwrap_or_default()),
        Err(_) => findings.push(Finding::failed(
            "disk",
            format!("the disk of {name} hangs: a few small writes took more than {DISK_TIMEOUT:?}"),
            "check the disk or the network volume",
        )),
    }
}

fn files(config: &Config, findings: &mut Vec<Finding>) {
    let limit = config.limits.open_files;
    let budget = DescriptorBudget::from_config(config);
    let worker_streams = |worker: &WorkerDefinition| {
        if worker.streams.is_empty() && worker.needs_engine() {
            USUAL_STREAM_DESCRIPTORS
        } else {
            StreamCost::for_worker(worker).descriptors
        }
    };
    let listed: usize = config.workers.iter().map(worker_streams).sum();
    // One tenant may use just under 90% of the file descriptors reserved for event streams.
    let tenant_streams = budget.streams.saturating_mul(9).saturating_sub(1) / 10;
    let what = format!(
        "the limit is {limit}, enough for {} connections and {} event streams with replay",
        budget.public_connections,
        tenant_streams / USUAL_STREAM_DESCRIPTORS
    );
    let needed = listed.max(USUAL_STREAM_DESCRIPTORS);
    let has_enough = budget
        .streams
        .checked_sub(needed)
        .is_some_and(|free| is_within_fair_share(needed, free));
    findings.push(if !has_enough {
        let what = format!("{what}; the workers' streams need {needed} descriptors, and a tenant gets nine tenths of {}", budget.streams);
        Finding::failed("open files", what, RAISE_OPEN_FILES)
    } else if budget.public_connections < config.net.max_connections {
        let what = format!("{what}; limits.max_connections is {}", config.net.max_connections);
        Finding::warning("open files", what, RAISE_OPEN_FILES)
    } else {
        Finding::ok("open files", what)
    });
}

fn memory(config: &Config, findings: &mut Vec<Finding>) {
    let limit = MemoryLimit::for_current_process();
    let available = limit.bytes;
    let source = limit.source();
    let cap = config.limits.index_bytes as u64;
    let what = format!("{available} bytes ({source}); limits.max_index is {cap} bytes");
    let next = "remove limits.max_index, so that it follows from the memory; logs, snapshots and queries need half or more";
    findings.push(match cap {
        0 => Finding::warning(
            "memory",
            format!("{what}: the size of the index is not limited"),
            next,
        ),
        cap if cap > available / 5 * 4 => Finding::failed(
            "memory",
            format!("{what}: more than 80 % of the memory"),
            next,
        ),
        _ => Finding::ok("memory", what),
    });
}

/// Writes a small file to the folder, and reports the duration of flushes and the free space.
fn disk(folder: &Path) -> Vec<Finding> {
    // The node creates a missing folder, so the closest existing parent must be writable.
    let existing = folder
        .ancestors()
        .find(|folder| folder.exists())
        .unwrap_or(Path::new("."));
    let name = folder.display();
    let median = match median_flush_time(existing) {
        Ok(median) => median,
        Err(error) => {
            let what = format!("server.data_dir = {name} cannot be written: {error}");
            let next = "set server.data_dir to a folder that the node's user can write to";
            return vec![Finding::failed("disk", what, next)];
        }
    };
    let mut findings = vec![flush_time(folder, median)];
    if let Ok(disk) = rustix::fs::statvfs(existing) {
        let free = disk.f_bavail * disk.f_frsize;
        let total = disk.f_blocks * disk.f_frsize;
        findings.push(free_space(folder, free, total));
    }
    findings
}

fn flush_time(folder: &Path, median: Duration) -> Finding {
    let name = folder.display();
    if median > SLOW_FLUSH {
        let millis = median.as_millis();
        let what = format!("{name}: a flush takes {millis} ms (median of {FLUSHES})");
        return Finding::warning("disk", what, "use a faster disk for server.data_dir");
    }
    let state = if folder.exists() {
        "is writable"
    } else {
        "is missing, and the node can create it"
    };
    let what = format!("{name} {state}; a flush takes {} µs", median.as_micros());
    Finding::ok("disk", what)
}

/// Judges a disk by its free and total bytes.
fn free_space(folder: &Path, free: u64, total: u64) -> Finding {
    let name = folder.display();
    let what = format!("{name}: {} MiB of {} are free", free >> 20, total >> 20);
    if free < MIN_FREE_BYTES {
        let next = "free some space: a node stops if the disk is full";
        Finding::failed("free space", what, next)
    } else if free < total / 100 * LOW_FREE_PERCENT {
        let next = "free some space, or monitor kvindex_data_dir_free_bytes";
        Finding::warning("free space", what, next)
    } else {
        Finding::ok("free space", what)
    }
}

fn median_flush_time(folder: &Path) -> std::io::Result<Duration> {
    let path = folder.join(format!(".kvindex-doctor-{}", std::process::id()));
    let mut file = std::fs::File::create(&path)?;
    let mut flush = || {
        let started = Instant::now();
        file.write_all(&[0; 4096])?;
        file.sync_data()?;
        Ok(started.elapsed())
    };
    let timed: std::io::Result<Vec<Duration>> = (0..FLUSHES).map(|_| flush()).collect();
    let removed = std::fs::remove_file(&path);
    let mut timed = timed?;
    removed?;
    timed.sort();
    Ok(timed.get(FLUSHES / 2).copied().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::super::finding::CheckStatus;
    use super::*;

    #[test]
    fn flush_of_more_than_20_ms_is_a_warning() {
        for (millis, expected) in [(20, CheckStatus::Ok), (21, CheckStatus::Warning)] {
            let finding = flush_time(Path::new("data"), Duration::from_millis(millis));
            assert_eq!(finding.verdict, expected, "{millis} ms");
        }
    }

    #[test]
    fn free_space_warns_below_a_tenth_and_fails_below_one_gib() {
        const GIB: u64 = 1 << 30;
        for (free, expected) in [
            (10 * GIB, CheckStatus::Ok),
            (10 * GIB - 1, CheckStatus::Warning),
            (GIB, CheckStatus::Warning),
            (GIB - 1, CheckStatus::Failed),
        ] {
            let finding = free_space(Path::new("data"), free, 100 * GIB);
            assert_eq!(finding.verdict, expected, "{free} bytes");
        }
    }

    #[test]
    fn open_files_warn_if_connections_do_not_fit_and_fail_if_no_stream_does() {
        for (limit, expected) in [
            (20_000, CheckStatus::Ok),
            (16_384, CheckStatus::Warning),
            (64, CheckStatus::Failed),
        ] {
            let mut config = Config::defaults();
            config.limits.open_files = limit;
            let mut findings = Vec::new();
            files(&config, &mut findings);
            assert_eq!(findings[0].verdict, expected, "{limit} files");
        }
    }
}
