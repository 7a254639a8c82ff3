//! Byte format of stored Raft log entries and of a shard's state fields: its vote, and its last
//! committed and last purged entry.
//!
//! ```text
//! entry: version 1 | kind | term u64 | position u64 | payload ...            | checksum u64
//! field: version 1 | a u64 | b u64 | c u64                                   | checksum u64
//! ```
//! Numbers are little-endian. Kinds: 0 blank, 1 commands, 2 membership (voters and nodes as
//! msgpack). `position` is the total size in bytes of the entries before this one, removed ones
//! included, so that the size of a log is the difference of two positions.
//!
//! The numbers of a field: vote = term, node, 1 if a quorum granted it; committed = term, index, 0;
//! purged = term, index, position of the next entry. The checksum is XXH3-64 over the shard, the
//! index (or the field's byte) and all bytes before it, so that it also detects a record stored
//! under the wrong key. openraft's own serialization is not used, because it changes between
//! releases.

use bytes::{BufMut, Bytes, BytesMut};
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::Xxh3;

use super::super::ids::{NodeAddress, NodeId, ShardId};
use super::super::raft::{EncodedCommands, LogEntry, LogId, Vote};
use super::backend::StateField;
use super::error::LogError;

const VERSION: u8 = 1;
const CHECKSUM_BYTES: usize = 8;
const ENTRY_HEADER_BYTES: usize = 18;
const FIELD_BYTES: usize = 25 + CHECKSUM_BYTES;

const BLANK: u8 = 0;
const COMMANDS: u8 = 1;
const MEMBERSHIP: u8 = 2;

/// Identifies a record. The shard and key are inputs to the record's checksum, and all fields
/// appear in error messages.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordContext<'a> {
    pub(super) shard: ShardId,
    pub(super) key: RecordKey,
    /// Directory of the log.
    pub(super) place: &'a str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordKey {
    Entry(u64),
    Field(StateField),
}

impl RecordContext<'_> {
    fn describe(&self) -> String {
        match self.key {
            RecordKey::Entry(index) => format!("entry {index}"),
            RecordKey::Field(field) => format!("field {field:?}").to_lowercase(),
        }
    }

    fn damaged(&self, why: impl Into<String>) -> LogError {
        LogError::Damaged {
            shard: self.shard,
            what: self.describe(),
            place: self.place.to_owned(),
            why: why.into(),
        }
    }

    fn unreadable(&self, why: impl Into<String>) -> LogError {
        LogError::Unreadable {
            what: format!("{}, {}", self.shard, self.describe()),
            place: self.place.to_owned(),
            why: why.into(),
        }
    }

    fn checksum(&self, bytes: &[u8]) -> u64 {
        let mut hasher = Xxh3::new();
        hasher.update(&self.shard.0.to_le_bytes());
        match self.key {
            RecordKey::Entry(index) => hasher.update(&index.to_le_bytes()),
            RecordKey::Field(field) => hasher.update(&[field.byte()]),
        }
        hasher.update(bytes);
        hasher.digest()
    }

    fn add_checksum(&self, mut bytes: BytesMut) -> Bytes {
        let sum = self.checksum(&bytes);
        bytes.put_u64_le(sum);
        bytes.freeze()
    }

    /// Returns the record without its checksum, after verifying checksum and version.
    fn open(&self, record: &Bytes, at_least: usize) -> Result<Bytes, LogError> {
        let found = record
            .first()
            .copied()
            .ok_or_else(|| self.damaged("the record is empty"))?;
        if record.len() < at_least + CHECKSUM_BYTES {
            return Err(self.damaged(format!("the record has only {} bytes", record.len())));
        }
        let body = record.slice(..record.len() - CHECKSUM_BYTES);
        if self.checksum(&body) != read_u64(record, record.len() - CHECKSUM_BYTES) {
            return Err(self.damaged("wrong checksum"));
        }
        if found != VERSION {
            return Err(LogError::Newer {
                shard: self.shard,
                what: self.describe(),
                place: self.place.to_owned(),
                found,
                known: VERSION,
            });
        }
        Ok(body)
    }
}

/// Reads a little-endian `u64` at offset `at`. Returns 0 if there are too few bytes; callers check
/// the length first.
fn read_u64(bytes: &[u8], at: usize) -> u64 {
    let eight = bytes
        .get(at..at + 8)
        .and_then(|slice| slice.try_into().ok());
    u64::from_le_bytes(eight.unwrap_or_default())
}

/// Voters (one set, or two during a change of voters), and the addresses of all members.
#[derive(Serialize, Deserialize)]
struct StoredMembers {
    voters: Vec<BTreeSet<NodeId>>,
    nodes: BTreeMap<NodeId, NodeAddress>,
}

/// An entry, and the total size in bytes of the entries before it.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct StoredEntry {
    pub(super) entry: LogEntry,
    pub(super) position: u64,
}

/// Encodes an entry as a record.
pub(super) fn encode_entry(
    shard: ShardId,
    entry: &LogEntry,
    position: u64,
) -> Result<Bytes, LogError> {
    let at = RecordContext {
        shard,
        key: RecordKey::Entry(entry.log_id.index),
        place: "memory",
    };
    let (kind, payload) = match &entry.payload {
        EntryPayload::Blank => (BLANK, Bytes::new()),
        EntryPayload::Normal(EncodedCommands(bytes)) => (COMMANDS, bytes.clone()),
        EntryPayload::Membership(members) => {
            let nodes = members
                .nodes()
                .map(|(id, node)| (*id, node.clone()))
                .collect();
            let stored = StoredMembers {
                voters: members.get_joint_config().clone(),
                nodes,
            };
            let bytes =
                rmp_serde::to_vec(&stored).map_err(|error| at.damaged(error.to_string()))?;
            (MEMBERSHIP, bytes.into())
        }
    };
    let mut bytes = BytesMut::with_capacity(ENTRY_HEADER_BYTES + payload.len() + CHECKSUM_BYTES);
    bytes.put_u8(VERSION);
    bytes.put_u8(kind);
    bytes.put_u64_le(entry.log_id.leader_id.term);
    bytes.put_u64_le(position);
    bytes.put_slice(&payload);
    Ok(at.add_checksum(bytes))
}

/// Decodes the record of the entry at `index`.
pub(super) fn decode_entry(
    shard: ShardId,
    index: u64,
    record: &Bytes,
    place: &str,
) -> Result<StoredEntry, LogError> {
    let at = RecordContext {
        shard,
        key: RecordKey::Entry(index),
        place,
    };
    let body = at.open(record, ENTRY_HEADER_BYTES)?;
    let payload = body.slice(ENTRY_HEADER_BYTES..);
    let payload = match body.get(1) {
        Some(&BLANK) => EntryPayload::Blank,
        Some(&COMMANDS) => EntryPayload::Normal(EncodedCommands(payload)),
        Some(&MEMBERSHIP) => {
            let StoredMembers { voters, nodes } = rmp_serde::from_slice(&payload)
                .map_err(|error| at.unreadable(error.to_string()))?;
            let members = openraft::Membership::new(voters, nodes)
                .map_err(|error| at.unreadable(error.to_string()))?;
            EntryPayload::Membership(members)
        }
        kind => return Err(at.unreadable(format!("unknown kind {kind:?}"))),
    };
    let log_id = LogId::new_term_index(read_u64(&body, 2), index);
    Ok(StoredEntry {
        entry: LogEntry { log_id, payload },
        position: read_u64(&body, 10),
    })
}

fn encode_field(shard: ShardId, field: StateField, numbers: [u64; 3]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(FIELD_BYTES);
    bytes.put_u8(VERSION);
    numbers.iter().for_each(|number| bytes.put_u64_le(*number));
    RecordContext {
        shard,
        key: RecordKey::Field(field),
        place: "memory",
    }
    .add_checksum(bytes)
}

fn decode_field(
    shard: ShardId,
    field: StateField,
    record: &Bytes,
    place: &str,
) -> Result<[u64; 3], LogError> {
    let body = RecordContext {
        shard,
        key: RecordKey::Field(field),
        place,
    }
    .open(record, FIELD_BYTES - CHECKSUM_BYTES)?;
    Ok([read_u64(&body, 1), read_u64(&body, 9), read_u64(&body, 17)])
}

/// Encodes a vote as a field.
pub(super) fn encode_vote(shard: ShardId, vote: &Vote) -> Bytes {
    let numbers = [
        vote.leader_id.term,
        vote.leader_id.voted_for.0,
        u64::from(vote.committed),
    ];
    encode_field(shard, StateField::Vote, numbers)
}

/// Decodes a vote from a field.
pub(super) fn decode_vote(shard: ShardId, record: &Bytes, place: &str) -> Result<Vote, LogError> {
    let [term, node, committed] = decode_field(shard, StateField::Vote, record, place)?;
    Ok(if committed == 0 {
        Vote::new(term, NodeId(node))
    } else {
        Vote::new_committed(term, NodeId(node))
    })
}

/// Encodes a log id and a byte position as a field.
pub(super) fn encode_log_id(shard: ShardId, field: StateField, id: &LogId, position: u64) -> Bytes {
    encode_field(shard, field, [id.leader_id.term, id.index, position])
}

/// Decodes a log id and a byte position from a field.
pub(super) fn decode_log_id(
    shard: ShardId,
    field: StateField,
    record: &Bytes,
    place: &str,
) -> Result<(LogId, u64), LogError> {
    let [term, index, position] = decode_field(shard, field, record, place)?;
    Ok((LogId::new_term_index(term, index), position))
}
