//! Finds out what an engine serves, how it is configured and how busy it is. `describe.rs` reads
//! its settings, and `metrics.rs` its load. Neither runs an inference.

pub(crate) mod completion;
pub(crate) mod describe;
pub(crate) mod event_advice;
pub(crate) mod event_sources;
pub(crate) mod flags;
pub(crate) mod load;
pub(crate) mod metrics;
pub(crate) mod pull_counters;
pub(crate) mod reader;
pub(crate) mod scrape_cost;
pub(crate) mod transfer_report;
