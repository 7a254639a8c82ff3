//! Operating system functions: CPU time and core affinity of processes, and the file system of the nodes' data.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

/// Clock ticks per second in `/proc/PID/stat`; the same on every Linux.
const TICKS: f64 = 100.0;

/// Returns the CPU time of a process in seconds, user space and kernel together.
pub(crate) fn cpu_seconds(pid: u32) -> anyhow::Result<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .context("cannot read the process's CPU time")?;
    // The second field is the program's name in parentheses and may contain parentheses itself.
    let (_, fields) = stat
        .rsplit_once(')')
        .context("cannot read the process's CPU time")?;
    let field = |n: usize| {
        fields
            .split_ascii_whitespace()
            .nth(n)
            .and_then(|text| text.parse::<f64>().ok())
    };
    let ticks = field(11)
        .zip(field(12))
        .context("cannot read the process's CPU time")?;
    Ok((ticks.0 + ticks.1) / TICKS)
}

/// Returns the resident memory of a process in bytes.
pub(crate) fn resident_bytes(pid: u32) -> anyhow::Result<f64> {
    status_bytes(pid, "VmRSS:")
}

/// Returns the most resident memory that a process has had, in bytes.
pub(crate) fn peak_resident_bytes(pid: u32) -> anyhow::Result<f64> {
    status_bytes(pid, "VmHWM:")
}

fn status_bytes(pid: u32, key: &str) -> anyhow::Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(key))
        .with_context(|| format!("no {key}"))?;
    Ok(line.trim().trim_end_matches(" kB").parse::<f64>()? * 1024.0)
}

/// Restricts this process and its future children to these cores, for example `0` or `0,1`.
pub(crate) fn pin(cores: &str) -> anyhow::Result<()> {
    let mut taskset = Command::new("taskset");
    taskset
        .args(["-a", "-p", "-c", cores])
        .arg(std::process::id().to_string())
        .stdout(Stdio::null());
    ensure!(
        taskset
            .status()
            .context("taskset, of util-linux")?
            .success(),
        "taskset to cores {cores}"
    );
    Ok(())
}

/// Returns the type of the file system that contains a folder.
pub(crate) fn file_system(folder: &Path) -> String {
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap_or_default();
    let folder = folder
        .canonicalize()
        .unwrap_or_else(|_| folder.to_path_buf());
    let mount = |line: &str| {
        let mut fields = line.split_ascii_whitespace().skip(1);
        let at = fields.next()?.to_owned();
        let kind = fields.next()?.to_owned();
        folder.starts_with(&at).then_some((at.len(), kind))
    };
    let nearest = mounts.lines().filter_map(mount).max();
    nearest.map_or_else(|| "an unknown file system".into(), |(_, kind)| kind)
}

/// Returns the number of cores that this process may use.
pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

/// Returns the total size of the files in a folder whose names end with `suffix`.
pub(crate) fn bytes_in(folder: &Path, suffix: &str) -> anyhow::Result<u64> {
    let mut bytes = 0;
    for file in std::fs::read_dir(folder).with_context(|| format!("folder {}", folder.display()))? {
        let file = file?;
        if file.file_name().to_string_lossy().ends_with(suffix) {
            bytes += file.metadata()?.len();
        }
    }
    Ok(bytes)
}
