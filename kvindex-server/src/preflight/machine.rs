//! Checks the limits of the machine: open files, memory, disk space and disk speed.

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use super::finding::Finding;
use crate::config::{Config, MemoryLimit};

/// Open files of a node besides those for engines and callers: logs, peers and event descriptors.
const BASE_FILES: u64 = 128;
/// Open files for each stream: libzmq opens sockets and event descriptors for the stream and for its replay,
/// and the node keeps a connection to the engine's HTTP port.
const FILES_PER_STREAM: u64 = 9;
/// Minimum free disk space in bytes. With less, the log fills the disk within minutes at full ingest.
const MIN_FREE_BYTES: u64 = 1 << 30;
/// Percentage of free disk space below which there is a warning.
const LOW_FREE_PERCENT: u64 = 10;
/// Duration of a flush above which there is a warning. Writes are acknowledged after a flush.
const SLOW_FLUSH: Duration = Duration::from_millis(20);
/// Number of flushes to time, of which the median counts.
const FLUSHES: usize = 9;
/// Time for all these flushes after which the disk counts as hanging.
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
    // Not a thread of the runtime, which would wait for it at its end.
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
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let Some(limit) = limit else {
        return findings.push(Finding::ok("open files", "no limit"));
    };
    let streams: usize = config
        .workers
        .iter()
        .map(|worker| worker.streams.len().max(worker.needs_engine().into()))
        .sum();
    let needed = BASE_FILES + FILES_PER_STREAM * streams as u64 + config.limits.streams as u64;
    let what = format!(
        "the limit is {limit}; {streams} engine streams and the allowed calls need about {needed}"
    );
    findings.push(if limit < needed {
        Finding::failed(
            "open files",
            what,
            "raise the hard limit: `ulimit -n` as root, or LimitNOFILE= of systemd",
        )
    } else {
        Finding::ok("open files", what)
    });
}

fn memory(config: &Config, findings: &mut Vec<Finding>) {
    let limit = MemoryLimit::of_this_process();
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
    let mut findings = Vec::new();
    match median_flush_time(existing) {
        Ok(median) if median > SLOW_FLUSH => {
            let what = format!(
                "{name}: a flush takes {} ms (median of {FLUSHES})",
                median.as_millis()
            );
            findings.push(Finding::warning(
                "disk",
                what,
                "use a faster disk for server.data_dir",
            ));
        }
        Ok(median) => {
            let state = if existing == folder {
                "is writable"
            } else {
                "is missing, and the node can create it"
            };
            let what = format!("{name} {state}; a flush takes {} µs", median.as_micros());
            findings.push(Finding::ok("disk", what));
        }
        Err(error) => {
            let next = "set server.data_dir to a folder that the node's user can write to";
            findings.push(Finding::failed(
                "disk",
                format!("server.data_dir = {name} cannot be written: {error}"),
                next,
            ));
            return findings;
        }
    }
    if let Ok(disk) = rustix::fs::statvfs(existing) {
        let free = disk.f_bavail * disk.f_frsize;
        let total = disk.f_blocks * disk.f_frsize;
        let what = format!("{name}: {} MiB of {} are free", free >> 20, total >> 20);
        findings.push(match free {
            free if free < MIN_FREE_BYTES => Finding::failed(
                "free space",
                what,
                "free some space: a node stops if the disk is full",
            ),
            free if free < total / 100 * LOW_FREE_PERCENT => Finding::warning(
                "free space",
                what,
                "free some space, or monitor kvindex_data_dir_free_bytes",
            ),
            _ => Finding::ok("free space", what),
        });
    }
    findings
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
