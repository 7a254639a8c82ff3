//! Errors of encoding and decoding log entries.

use super::VERSION;
use crate::ids::NameError;

/// Why bytes are not a log entry, or commands cannot be encoded as one. The log's records have checksums, so in
/// production these errors indicate another program version or a bug, not a disk error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// Written by a newer version of the program.
    #[error("entry of version {0}, this program reads version {VERSION}: upgrade this node first")]
    Newer(u8),
    /// The version number was never used.
    #[error("not a log entry: version {0} does not exist")]
    NotAnEntry(u8),
    /// The entry is truncated.
    #[error("entry ends inside {0}")]
    Truncated(&'static str),
    /// A number exceeds its limit.
    #[error("entry contains {value} as {what}, the limit is {most}")]
    TooLarge {
        /// Meaning of the number.
        what: &'static str,
        /// Value of the number.
        value: u64,
        /// Largest allowed value.
        most: u64,
    },
    /// A number does not fit into 64 bits.
    #[error("entry contains a number of more than 64 bits as {0}")]
    Overlong(&'static str),
    /// A text is not UTF-8.
    #[error("entry contains invalid UTF-8 as {0}")]
    NotText(&'static str),
    /// The name of a worker is invalid.
    #[error("entry contains an invalid worker id: {0}")]
    Name(#[from] NameError),
    /// A chain continues the stream's previous chain, but this entry contains none.
    #[error("entry continues a chain that it does not contain")]
    NoPreviousRun,
    /// More hashes are repeated than allowed. The limit bounds the memory that a few bytes can request.
    #[error("entry repeats {copied} hashes but contains only {literal}")]
    TooManyCopies {
        /// Number of repeated hashes.
        copied: usize,
        /// Number of literal hashes before them.
        literal: usize,
    },
    /// Bytes remain after the last command.
    #[error("entry contains {0} bytes that belong to no command")]
    TrailingBytes(usize),
    /// A worker's description, or a list of blocks to evict, cannot be encoded or decoded.
    #[error("invalid description in the entry: {0}")]
    InvalidDescription(String),
}
