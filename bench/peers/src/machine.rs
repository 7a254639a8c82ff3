//! Information about the machine: CPU time, use by other processes, memory and processor.

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// Clock ticks per second in `/proc/stat`, fixed by the kernel's interface.
const TICKS: f64 = 100.0;
/// Machine load below which the machine counts as idle.
const IDLE: f64 = 0.2;

/// Returns the CPU time of this process in seconds, all threads.
pub(crate) fn process_cpu() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 * 1e-9
}

/// Returns the CPU time of all processes in seconds.
fn machine_busy() -> f64 {
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let first = stat.lines().next().unwrap_or_default();
    let ticks: Vec<f64> = first
        .split_whitespace()
        .skip(1)
        .filter_map(|word| word.parse().ok())
        .collect();
    // user, nice, system, irq, softirq
    [0, 1, 2, 5, 6]
        .iter()
        .filter_map(|at| ticks.get(*at))
        .sum::<f64>()
        / TICKS
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Measures the CPU use of other processes during a sample, so that the least disturbed samples can be selected.
#[derive(Clone, Copy)]
pub(crate) struct Watch {
    started: Instant,
    busy: f64,
    own: f64,
}

impl Watch {
    /// Waits up to `patience` until the machine is mostly idle, then starts.
    pub(crate) fn start(patience: Duration) -> Self {
        let waiting = Instant::now();
        while waiting.elapsed() < patience {
            let probe = Self::now();
            std::thread::sleep(Duration::from_millis(50));
            if probe.others() < IDLE {
                break;
            }
        }
        Self::now()
    }

    fn now() -> Self {
        Self {
            started: Instant::now(),
            busy: machine_busy(),
            own: process_cpu(),
        }
    }

    /// Returns the share of the machine that other processes used since the start.
    pub(crate) fn others(&self) -> f64 {
        let own = process_cpu() - self.own;
        let whole = self.started.elapsed().as_secs_f64() * cores() as f64;
        ((machine_busy() - self.busy - own) / whole).clamp(0.0, 1.0)
    }
}

/// Returns the resident memory of this process in bytes.
pub(crate) fn resident() -> i64 {
    resident_of("self")
}

/// Returns the resident memory of a process in bytes.
pub(crate) fn resident_of(process: &str) -> i64 {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|rest| rest.split_whitespace().next()?.parse::<i64>().ok());
    kilobytes.unwrap_or(0) * 1024
}

/// Returns the load average of the last minute.
pub(crate) fn load() -> Option<f64> {
    let all = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    all.split(' ').next()?.parse().ok()
}

/// Returns the number of cores and the processor's name.
pub(crate) fn describe() -> String {
    let info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let field = |name: &str| {
        let line = info.lines().find(|line| line.starts_with(name))?;
        Some(line.split_once(':')?.1.trim().to_owned())
    };
    let name = field("model name").unwrap_or_else(|| "an unknown processor".into());
    let cache = field("cache size")
        .map(|size| format!(", {size} of cache"))
        .unwrap_or_default();
    format!("{} cores of {name}{cache}", cores())
}
