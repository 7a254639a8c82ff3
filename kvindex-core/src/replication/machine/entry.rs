//! Byte format of a log entry: its [`Version`] as one byte, then a [`Body`] in
//! [postcard](https://postcard.jamesmunns.com).
//!
//! The body contains the entry's commands one after another, each in postcard too, and usually
//! compressed with LZ4. postcard stores neither names nor types: any change of a command's fields
//! or variants needs a new version.
//!
//! An entry can be decoded without earlier entries. For any input, decoding never panics, and
//! allocates at most a constant multiple of the input's length. A flipped bit may decode to a
//! different entry; the checksum of the log record detects that.
//!
//! msgpack would make the log larger. A custom bit format would make it only slightly smaller, and
//! would be far more code.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;

use super::command::ShardCommand;
use super::version::{Version, VersionError, Versions};
use crate::command::Command;

/// Maximum ratio of uncompressed to compressed size. Bounds the allocation that a small input can
/// cause. Commands that compress better are stored uncompressed.
const MAX_COMPRESSION: usize = 8;

/// A decoded log entry.
#[derive(Debug, Clone, PartialEq)]
pub struct Entry {
    /// The cluster version when the entry was written. It selects the rules by which the commands
    /// are applied, even if a node applies them after an upgrade.
    pub version: Version,
    /// The commands, in order.
    pub commands: Vec<ShardCommand>,
}

/// The encoded commands of an entry.
#[derive(Serialize, Deserialize)]
enum Body<'a> {
    Plain(#[serde(with = "serde_bytes")] &'a [u8]),
    Lz4 {
        /// Uncompressed size in bytes.
        size: usize,
        #[serde(with = "serde_bytes")]
        block: &'a [u8],
    },
}

/// Why bytes are not a log entry, or commands cannot be encoded as one. The log's records have
/// checksums, so in production these errors indicate another program version or a bug, not a disk
/// error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CodecError {
    /// This program does not support the entry's version.
    #[error(transparent)]
    Version(#[from] VersionError),
    /// The entry does not have the format of its version.
    #[error("invalid log entry: {0}")]
    Invalid(String),
}

fn invalid(why: impl std::fmt::Display) -> CodecError {
    CodecError::Invalid(why.to_string())
}

/// Returns an error for a command that a version lacks entirely.
fn check_version(version: Version, command: &ShardCommand) -> Result<(), CodecError> {
    if version < Version::THREE && matches!(command, ShardCommand::Index(Command::Snapshot(_))) {
        return Err(invalid(format!(
            "version {version} has no snapshots of engines"
        )));
    }
    Ok(())
}

/// Encodes commands as one log entry, in the format of `version` and
/// [restricted](Version::restrict) to it.
///
/// # Errors
/// Returns an error if a command cannot be serialized, or if this program does not support the
/// version.
pub fn encode(version: Version, commands: &[ShardCommand]) -> Result<Bytes, CodecError> {
    let mut encoder = EntryEncoder::new(version);
    for command in commands {
        encoder.push(command)?;
    }
    encoder.finish()
}

/// Encodes commands one by one, so that the caller can limit the size of the entry.
#[derive(Debug)]
pub struct EntryEncoder {
    version: Version,
    commands: Vec<u8>,
}

impl EntryEncoder {
    /// Creates an encoder for an entry of `version`, without commands.
    #[must_use]
    pub fn new(version: Version) -> Self {
        Self {
            version,
            commands: Vec::new(),
        }
    }

    /// Returns the current size in bytes, before compression. The finished entry is at most 12
    /// bytes larger.
    #[must_use]
    pub fn size(&self) -> usize {
        self.commands.len()
    }

    /// Returns whether no command has been added.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// Adds a command, [restricted](Version::restrict) to the entry's version.
    ///
    /// # Errors
    /// See [`encode`]. The entry is unchanged after an error.
    pub fn push(&mut self, command: &ShardCommand) -> Result<(), CodecError> {
        check_version(self.version, command)?;
        let restricted = match command {
            ShardCommand::Index(command) => self.version.restrict(command).map(ShardCommand::Index),
            ShardCommand::Host(_) => None,
        };
        let command = restricted.as_ref().unwrap_or(command);
        let before = self.commands.len();
        let written = postcard::to_io(command, &mut self.commands).map(drop);
        written
            .map_err(invalid)
            .inspect_err(|_| self.commands.truncate(before))
    }

    /// Returns the finished entry.
    ///
    /// # Errors
    /// See [`encode`].
    pub fn finish(self) -> Result<Bytes, CodecError> {
        let version = self.version;
        Versions::OWN.check(version)?;
        let size = self.commands.len();
        let block = lz4_flex::block::compress(&self.commands);
        let body = if block.len() < size && size <= block.len() * MAX_COMPRESSION {
            Body::Lz4 {
                size,
                block: &block,
            }
        } else {
            Body::Plain(&self.commands)
        };
        #[cfg(kvindex_next_version)]
        if version == Version::NEWEST {
            return postcard::to_stdvec(&(version, u8::MAX, body))
                .map(Bytes::from)
                .map_err(invalid);
        }
        postcard::to_stdvec(&(version, body))
            .map(Bytes::from)
            .map_err(invalid)
    }
}

/// Decodes a log entry into exactly the version and commands that were encoded.
///
/// # Errors
/// Returns an error if the bytes are not an entry that this program can read.
pub fn decode(entry: &[u8]) -> Result<Entry, CodecError> {
    let (version, body) = match entry {
        [] | [0, ..] => return Err(invalid("no format version")),
        #[cfg(kvindex_next_version)]
        [version, u8::MAX, body @ ..] if Version(*version) == Version::NEWEST => {
            (Version::NEWEST, body)
        }
        [version, body @ ..] => (Version(*version), body),
    };
    Versions::OWN.check(version)?;
    let bytes = decompress(body)?;
    let mut commands = Vec::new();
    let mut rest = &*bytes;
    while !rest.is_empty() {
        let (command, after) = postcard::take_from_bytes(rest).map_err(invalid)?;
        check_version(version, &command)?;
        commands.push(command);
        rest = after;
    }
    Ok(Entry { version, commands })
}

/// Returns the encoded commands in a body.
fn decompress(body: &[u8]) -> Result<Cow<'_, [u8]>, CodecError> {
    let (body, rest) = postcard::take_from_bytes(body).map_err(invalid)?;
    if !rest.is_empty() {
        return Err(invalid(format!("{} bytes follow its end", rest.len())));
    }
    match body {
        Body::Plain(commands) => Ok(commands.into()),
        Body::Lz4 { size, block } if size > block.len() * MAX_COMPRESSION => Err(invalid(format!(
            "{} compressed bytes cannot contain {size} bytes",
            block.len()
        ))),
        Body::Lz4 { size, block } => lz4_flex::block::decompress(block, size)
            .map(Cow::from)
            .map_err(invalid),
    }
}
