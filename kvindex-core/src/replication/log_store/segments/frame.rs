//! Byte format of one commit in a segment file.
//!
//! ```text
//! frame:  commit u64 | oldest segment u64 | body length u64 | body checksum u64 | header checksum u64 | body
//! body:   items, one after another
//! put:    kind u8 | shard u16 | index u64 | length u64 | record
//! remove: 'r'     | shard u16 | first u64 | last u64
//! ```
//! Numbers are little-endian. The kind of a put is `e` for an entry, otherwise the byte of a
//! [`StateField`]. Checksums are XXH3-64. The header checksum is seeded with the frame's offset, so
//! a header is valid only where it was written.

use bytes::{Buf, BufMut};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::replication::ShardId;
use crate::replication::log_store::{LogChange, StateField};

const HEADER_BYTES: usize = 40;
/// Size in bytes of an item's header, that is, of the item without its record.
pub(super) const ITEM_BYTES: usize = 19;

const ENTRY: u8 = b'e';
const REMOVE: u8 = b'r';

/// Identifies an entry or a state field. The entries of a shard sort in log order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FrameKey {
    shard: ShardId,
    kind: u8,
    /// Index of an entry; 0 for a field.
    pub(super) index: u64,
}

impl FrameKey {
    pub(super) fn entry(shard: ShardId, index: u64) -> Self {
        Self {
            shard,
            kind: ENTRY,
            index,
        }
    }

    pub(super) fn field(shard: ShardId, field: StateField) -> Self {
        Self {
            shard,
            kind: field.byte(),
            index: 0,
        }
    }
}

/// One change in a frame.
#[derive(Debug)]
pub(super) enum Item {
    /// Stores the record of `length` bytes at `offset` in the frame's segment.
    Put {
        key: FrameKey,
        offset: u64,
        length: u64,
    },
    /// Removes the entries from `first` to `last` (inclusive).
    Remove { first: FrameKey, last: FrameKey },
}

/// The content of an intact frame.
#[derive(Debug)]
pub(super) struct CommitFrame {
    /// Number of the commit.
    pub(super) commit: u64,
    /// The oldest segment that the log needs after this commit.
    pub(super) oldest_segment: u64,
    /// Size in bytes, including the header.
    pub(super) length: usize,
    pub(super) items: Vec<Item>,
}

/// Encodes a frame item by item.
pub(super) struct FrameWriter {
    bytes: Vec<u8>,
    /// Offset of the frame in its segment.
    offset: u64,
    items: Vec<Item>,
}

impl FrameWriter {
    /// Starts a frame that will be written at `offset` in its segment.
    pub(super) fn new(offset: u64) -> Self {
        Self {
            bytes: vec![0; HEADER_BYTES],
            offset,
            items: Vec::new(),
        }
    }

    pub(super) fn change(&mut self, change: &LogChange) {
        match *change {
            LogChange::Append {
                shard,
                index,
                ref record,
            } => {
                self.put(FrameKey::entry(shard, index), record);
            }
            LogChange::SetField {
                shard,
                field,
                ref record,
            } => {
                self.put(FrameKey::field(shard, field), record);
            }
            LogChange::Remove { shard, first, last } => {
                self.item_header(
                    FrameKey {
                        shard,
                        kind: REMOVE,
                        index: first,
                    },
                    last,
                );
                self.items.push(Item::Remove {
                    first: FrameKey::entry(shard, first),
                    last: FrameKey::entry(shard, last),
                });
            }
        }
    }

    pub(super) fn put(&mut self, key: FrameKey, record: &[u8]) {
        let length = record.len() as u64;
        self.item_header(key, length);
        self.items.push(Item::Put {
            key,
            offset: self.offset + self.bytes.len() as u64,
            length,
        });
        self.bytes.put_slice(record);
    }

    fn item_header(&mut self, key: FrameKey, number: u64) {
        self.bytes.put_u8(key.kind);
        self.bytes.put_u16_le(key.shard.0);
        self.bytes.put_u64_le(key.index);
        self.bytes.put_u64_le(number);
    }

    /// Returns the frame and its bytes.
    pub(super) fn finish(mut self, commit: u64, oldest_segment: u64) -> (CommitFrame, Vec<u8>) {
        let body = &self.bytes[HEADER_BYTES..];
        let mut header = Vec::with_capacity(HEADER_BYTES);
        for number in [commit, oldest_segment, body.len() as u64, xxh3_64(body)] {
            header.put_u64_le(number);
        }
        header.put_u64_le(xxh3_64_with_seed(&header, self.offset));
        self.bytes[..HEADER_BYTES].copy_from_slice(&header);
        (
            CommitFrame {
                commit,
                oldest_segment,
                length: self.bytes.len(),
                items: self.items,
            },
            self.bytes,
        )
    }
}

/// Returns the fields of the header at `offset` without its checksum, or `None` if there is no
/// intact header.
fn header_at(segment: &[u8], offset: usize) -> Option<&[u8]> {
    let header = segment.get(offset..)?.first_chunk::<HEADER_BYTES>()?;
    let (fields, checksum) = header.split_last_chunk()?;
    (xxh3_64_with_seed(fields, offset as u64) == u64::from_le_bytes(*checksum)).then_some(fields)
}

/// Returns whether a frame begins anywhere after `offset`. O(bytes after `offset`).
pub(super) fn any_frame_after(segment: &[u8], offset: usize) -> bool {
    (offset + 1..segment.len()).any(|later| header_at(segment, later).is_some())
}

/// Returns the numbers of the commit and of the oldest segment, and the body, of the frame at
/// `offset`. Returns `None` if the frame is incomplete or has a wrong checksum.
fn intact_frame_at(segment: &[u8], offset: usize) -> Option<(u64, u64, &[u8])> {
    let mut header = header_at(segment, offset)?;
    let commit = header.get_u64_le();
    let oldest_segment = header.get_u64_le();
    let body_length = header.get_u64_le();
    let checksum = header.get_u64_le();
    let body = segment
        .get(offset + HEADER_BYTES..)?
        .get(..usize::try_from(body_length).ok()?)?;
    (xxh3_64(body) == checksum).then_some((commit, oldest_segment, body))
}

/// Returns true if the frame at `offset` has right checksums, but cannot be decoded.
pub(super) fn is_unreadable(segment: &[u8], offset: usize) -> bool {
    intact_frame_at(segment, offset).is_some() && frame_at(segment, offset).is_none()
}

/// Decodes the frame at `offset`. Returns `None` if it is incomplete, damaged or unreadable.
pub(super) fn frame_at(segment: &[u8], offset: usize) -> Option<CommitFrame> {
    let (commit, oldest_segment, mut body) = intact_frame_at(segment, offset)?;
    let length = HEADER_BYTES + body.len();
    let mut items = Vec::new();
    while !body.is_empty() {
        items.push(next_item(&mut body, offset + length)?);
    }
    Some(CommitFrame {
        commit,
        oldest_segment,
        length,
        items,
    })
}

/// Takes the first item from `body`, which ends at the offset `end` in its segment.
fn next_item(body: &mut &[u8], end: usize) -> Option<Item> {
    let mut header = body.split_off(..ITEM_BYTES)?;
    let kind = header.get_u8();
    let shard = ShardId(header.get_u16_le());
    let index = header.get_u64_le();
    let number = header.get_u64_le();
    if kind == REMOVE {
        return Some(Item::Remove {
            first: FrameKey::entry(shard, index),
            last: FrameKey::entry(shard, number),
        });
    }
    let offset = (end - body.len()) as u64;
    body.split_off(..usize::try_from(number).ok()?)?;
    Some(Item::Put {
        key: FrameKey { shard, kind, index },
        offset,
        length: number,
    })
}
