//! Integration tests in one binary: the real server over real sockets.
#![allow(clippy::unwrap_used)]

mod access;
mod api;
mod architecture;
mod cluster;
mod compat;
mod discovery;
mod engines;
mod ingest;
mod recorded_engines;
mod self_check;
