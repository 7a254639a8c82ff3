//! The log store on real files: truncated and corrupted files, killed processes, and power loss.
#![allow(clippy::unwrap_used)]

mod crash;
mod descriptors;
mod files;
mod io_errors;
mod stores;
