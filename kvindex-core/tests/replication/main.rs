//! Replicas on an in-process network: elections, proposals, read levels, snapshots, membership
//! changes.
#![allow(clippy::unwrap_used)]

mod copies;
mod full_disk;
mod machine;
mod members;
mod network;
mod refusals;
mod replicated_index;
mod rig;
mod snapshots;
mod storage;
mod writes;
