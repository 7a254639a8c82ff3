//! Discovery of engine pods, against a fake Kubernetes API server.

mod cluster;
pub(crate) mod engines;
mod faults;
mod pods;
mod ranks;
pub(crate) mod rig;
mod scale;
