//! Decodes what an engine with a snapshot socket adds to the format: the header of a reply, and the
//! publisher's id in each batch.
//!
//! Source: `KVSnapshotHeader` and `_encode_batch` in `srt/disaggregation/kv_events.py` of SGLang 1.0.2.

use xxhash_rust::xxh3::xxh3_64;

use super::reader::MsgpackReader;

/// The only known version of the reply's format.
const FORMAT: u64 = 1;
/// A header has format, status, cursor, index, total and publisher id. Later fields are ignored.
const HEADER_FIELDS: usize = 6;
/// The marker of an array of four fields, and that of a byte string of 16 bytes.
const FOUR_FIELDS: u8 = 0x94;
const ID_MARKER: [u8; 2] = [0xc4, 16];

/// Whether an engine can send a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SnapshotStatus {
    Available,
    /// The engine has none until it restarts, usually because it holds too many blocks.
    Unavailable,
    /// Too many requests are waiting.
    Busy,
}

/// The first frame of each reply of a snapshot socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SnapshotHeader {
    pub(crate) status: SnapshotStatus,
    /// The last batch that the engine has published, and that the snapshot includes.
    pub(crate) cursor: Option<u64>,
    /// Position of this chunk in the snapshot, from 0.
    pub(crate) index: u64,
    /// Number of chunks in the snapshot.
    pub(crate) total: u64,
    /// XXH3-64 of the publisher's id.
    pub(crate) publisher: u64,
}

impl SnapshotHeader {
    /// Returns `None` if the frame is not a header of the known format.
    pub(crate) fn decode(frame: &[u8]) -> Option<Self> {
        const FIELD: &str = "snapshot header";
        let mut reader = MsgpackReader::new(frame);
        if reader.array(FIELD).ok()?? < HEADER_FIELDS {
            return None;
        }
        let mut number = || reader.int(FIELD).ok()?;
        if u64::try_from(number()?).ok()? != FORMAT {
            return None;
        }
        let status = match number()? {
            0 => SnapshotStatus::Available,
            2 => SnapshotStatus::Busy,
            _ => SnapshotStatus::Unavailable,
        };
        let cursor = match number()? {
            -1 => None,
            cursor => Some(u64::try_from(cursor).ok().filter(|seq| *seq < u64::MAX)?),
        };
        Some(Self {
            status,
            cursor,
            index: number()?.try_into().ok()?,
            total: number()?.try_into().ok()?,
            publisher: xxh3_64(reader.binary(FIELD).ok()??),
        })
    }
}

/// Splits a batch's payload before its publisher's id, and returns the first part and the XXH3-64 of
/// the id. An engine draws the id when it starts. O(1), because it is the last field.
pub(crate) fn split_publisher(payload: &[u8]) -> (&[u8], Option<u64>) {
    let split = payload.split_last_chunk::<16>();
    let split = split.and_then(|(rest, id)| Some((rest.strip_suffix(&ID_MARKER)?, id)));
    match split {
        Some((rest @ [FOUR_FIELDS, ..], id)) => (rest, Some(xxh3_64(id))),
        _ => (payload, None),
    }
}
