//! The remedy for stored data that has a right checksum, but that this program cannot read.
//!
//! Such data is not damaged: another release has written it, or a program has a bug. All nodes may
//! have the same data, so no node replaces it by that of its cluster.

/// The end of each error message about such data.
pub(crate) const REMEDY: &str = "The checksum is right, but this program cannot read the data, and leaves it as it is. \
     Start the release that wrote it, or a later one. To start without this data, move the data directory aside";
