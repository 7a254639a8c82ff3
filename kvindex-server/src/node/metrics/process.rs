//! Metrics of the process. Their names are those of the Prometheus client
//! libraries, so that existing dashboards and alerts work.

use kvindex_os::ProcessUsage;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::sync::atomic::AtomicU64;

type FloatGauge = Gauge<f64, AtomicU64>;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct VersionLabels {
    version: &'static str,
}

/// Returns a registry with the process's current resource usage.
pub(crate) fn registry() -> Registry {
    let mut registry = Registry::default();
    let build = Family::<VersionLabels, Gauge>::default();
    build
        .get_or_create(&VersionLabels {
            version: env!("CARGO_PKG_VERSION"),
        })
        .set(1);
    registry.register("kvindex_build", "Version of kvindex, as a label", build);
    kvindex_net::register_dropped_log_lines(&mut registry);
    // Values that cannot be read are omitted, for example on systems without /proc.
    if let Some(usage) = kvindex_os::process_usage() {
        register_usage(&mut registry, &usage);
    }
    registry
}

fn register_gauge(registry: &mut Registry, name: &str, help: &str, value: f64) {
    let gauge = FloatGauge::default();
    gauge.set(value);
    registry.register(name, help, gauge);
}

fn register_usage(registry: &mut Registry, usage: &ProcessUsage) {
    register_gauge(
        registry,
        "process_resident_memory_bytes",
        "Resident memory",
        usage.resident_bytes as f64,
    );
    let cpu = Counter::<f64, AtomicU64>::default();
    cpu.inc_by(usage.cpu_time.as_secs_f64());
    registry.register(
        "process_cpu_seconds",
        "CPU time in user and system mode",
        cpu,
    );
    if let Some(open_files) = usage.open_files {
        register_gauge(
            registry,
            "process_open_fds",
            "Open files and sockets",
            open_files as f64,
        );
    }
    if let Some(limit) = usage.max_open_files {
        register_gauge(
            registry,
            "process_max_fds",
            "Maximum open files and sockets",
            limit as f64,
        );
    }
    if let Some(start_time) = usage.start_time {
        register_gauge(
            registry,
            "process_start_time_seconds",
            "Start time in seconds since 1970",
            start_time.as_secs_f64(),
        );
    }
}
