//! Envelope of data that is stored in files or sent to other nodes: magic (8 bytes), version (u16
//! LE), 6 zero bytes, length of the body (u64 LE), body, XXH3-64 of everything before it (u64 LE).
//! So foreign, newer, truncated and corrupt data is detected before the body is parsed.

use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use super::SnapshotError;

const HEADER: usize = 24;

/// The magic bytes and version that identify an envelope format.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EnvelopeFormat {
    pub(crate) magic: &'static [u8; 8],
    /// The newest version that is read. The first one is 1.
    pub(crate) newest: u16,
}

impl EnvelopeFormat {
    /// Serializes a body as msgpack, structs as arrays, and returns it in an envelope of `version`.
    pub(crate) fn encode(self, version: u16, body: &impl Serialize) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.extend_from_slice(self.magic);
        bytes.extend_from_slice(&version.to_le_bytes());
        bytes.resize(HEADER, 0);
        // Cannot fail: writing to memory always succeeds, and all map keys are strings.
        let _ = rmp_serde::encode::write(&mut bytes, body);
        let length = ((bytes.len() - HEADER) as u64).to_le_bytes();
        bytes[HEADER - 8..HEADER].copy_from_slice(&length);
        let digest = xxh3_64(&bytes);
        bytes.extend_from_slice(&digest.to_le_bytes());
        bytes
    }

    /// Checks the envelope that `rest` starts with, removes it from `rest` and returns its body.
    pub(crate) fn open_next<'a>(self, rest: &mut &'a [u8]) -> Result<&'a [u8], SnapshotError> {
        let bytes = *rest;
        let damaged = |what: &str| SnapshotError::Damaged(what.to_owned());
        let header = bytes
            .first_chunk::<HEADER>()
            .ok_or(SnapshotError::NotASnapshot)?;
        if !header.starts_with(self.magic) {
            return Err(SnapshotError::NotASnapshot);
        }
        let version = u16::from_le_bytes([header[8], header[9]]);
        if !(1..=self.newest).contains(&version) {
            return Err(SnapshotError::Version {
                found: version,
                read: self.newest,
            });
        }
        let length = header
            .last_chunk::<8>()
            .and_then(|len| usize::try_from(u64::from_le_bytes(*len)).ok());
        let split = length.and_then(|length| bytes.split_at_checked(length.checked_add(HEADER)?));
        let (content, after) = split.ok_or_else(|| damaged("wrong length"))?;
        let (digest, after) = after
            .split_first_chunk::<8>()
            .ok_or_else(|| damaged("truncated"))?;
        if u64::from_le_bytes(*digest) != xxh3_64(content) {
            return Err(damaged("wrong checksum"));
        }
        *rest = after;
        Ok(&content[HEADER..])
    }
}
