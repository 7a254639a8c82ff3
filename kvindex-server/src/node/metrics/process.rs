//! Metrics of the process. Their names are those of the Prometheus client
//! libraries, so that existing dashboards and alerts work.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::sync::atomic::AtomicU64;

type FloatGauge = Gauge<f64, AtomicU64>;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct VersionLabels {
    version: &'static str,
}

/// Returns the current usage of resources.
pub(crate) fn registry() -> Registry {
    let mut registry = Registry::default();
    let build = Family::<VersionLabels, Gauge>::default();
    build
        .get_or_create(&VersionLabels {
            version: env!("CARGO_PKG_VERSION"),
        })
        .set(1);
    registry.register("kvindex_build", "Version of kvindex, as a label", build);
    // Values that cannot be read are omitted, for example on systems without /proc.
    let _ = usage(&mut registry);
    registry
}

fn register_gauge(registry: &mut Registry, name: &str, help: &str, value: f64) {
    let gauge = FloatGauge::default();
    gauge.set(value);
    registry.register(name, help, gauge);
}

#[cfg(target_os = "linux")]
fn usage(registry: &mut Registry) -> procfs::ProcResult<()> {
    use procfs::WithCurrentSystemInfo;
    use prometheus_client::metrics::counter::Counter;

    let process = procfs::process::Process::myself()?;
    let stat = process.stat()?;
    register_gauge(
        registry,
        "process_resident_memory_bytes",
        "Resident memory",
        stat.rss_bytes().get() as f64,
    );
    let ticks = procfs::ticks_per_second() as f64;
    let cpu = Counter::<f64, AtomicU64>::default();
    cpu.inc_by((stat.utime + stat.stime) as f64 / ticks);
    registry.register(
        "process_cpu_seconds",
        "CPU time in user and system mode",
        cpu,
    );
    register_gauge(
        registry,
        "process_open_fds",
        "Open files and sockets",
        process.fd_count()? as f64,
    );
    if let procfs::process::LimitValue::Value(limit) = process.limits()?.max_open_files.soft_limit {
        register_gauge(
            registry,
            "process_max_fds",
            "Maximum open files and sockets",
            limit as f64,
        );
    }
    // The kernel reports the start relative to the boot time, which is constant. As no clock is read, the value is the
    // same at every scrape, and no change looks like a restart.
    let started = procfs::boot_time_secs()? as f64 + stat.starttime as f64 / ticks;
    register_gauge(
        registry,
        "process_start_time_seconds",
        "Start time in seconds since 1970",
        started,
    );
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn usage(_: &mut Registry) -> std::io::Result<()> {
    Ok(())
}
