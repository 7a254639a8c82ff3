//! Tests of the fake server. The conformance tests also run against the server in
//! `KVINDEX_TEST_KUBECONFIG`.
#![allow(clippy::unwrap_used)]

mod binary;
mod conformance;
mod faults;
mod rig;
