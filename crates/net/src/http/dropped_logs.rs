//! The count of log lines that the process has dropped. The log belongs to the whole process, and
//! so does this count.

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::registry::Registry;
use std::sync::OnceLock;

static READ_COUNT: OnceLock<Box<dyn Fn() -> usize + Send + Sync>> = OnceLock::new();

/// Sets the function that returns the count. Only the first call has an effect.
pub fn count_dropped_log_lines_with(read_count: impl Fn() -> usize + Send + Sync + 'static) {
    READ_COUNT.get_or_init(|| Box::new(read_count));
}

/// Registers the present count as `kvindex_log_dropped_lines_total`, in a registry without a
/// prefix.
pub fn register_dropped_log_lines(registry: &mut Registry) {
    let count = READ_COUNT.get().map_or(0, |read_count| read_count());
    registry.register(
        "kvindex_log_dropped_lines",
        "Log lines that were dropped because the log's reader was too slow",
        ConstCounter::new(count as u64),
    );
}
