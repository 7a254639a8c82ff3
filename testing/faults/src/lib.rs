//! Controls real `kvindex serve` processes. Used by the fault tests and the replication benchmark.

pub mod cluster;
pub mod network;
pub mod program;
pub mod progress;
pub mod secrets;
