//! What only other crates of the kvindex workspace need. It can change in any release.

#[cfg(feature = "replication")]
pub mod replication;
