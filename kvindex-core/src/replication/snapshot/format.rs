//! Byte format of a shard's snapshot, on disk and between nodes.
//!
//! The file is little-endian, and consists of a header followed by frames. The header is
//! `KVXSHARD`, the version (u16), the shard (u16), and the XXH3-64 of these fields. Its layout is
//! the same in every version, so that a damaged version field is not mistaken for a newer version.
//!
//! A frame consists of its length (u32), a checksum (u64), and a [`Frame`] as msgpack in a
//! size-prefixed LZ4 block. The checksum is the XXH3-64 of the block, seeded with the previous
//! checksum so that a missing frame is detected. The first seed is the shard id.

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};
use std::io;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::store::SnapshotFile;
use crate::ids::StreamId;
use crate::replication::ShardId;
use crate::replication::blocking::run_blocking;
use crate::replication::protocol::wire::{WirePosition, WireStoredMembership};
use crate::replication::raft::SnapshotMeta;
use crate::replication::unreadable::REMEDY;

const MAGIC: &[u8; 8] = b"KVXSHARD";
const VERSION: u16 = 1;
const HEADER_BYTES: usize = 20;
const FRAME_HEADER_BYTES: usize = 12;
/// Maximum compression ratio of LZ4.
const MAX_RATIO: usize = 255;

/// Why a snapshot cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotFileError {
    #[error("not a snapshot of a shard")]
    NotASnapshot,
    #[error(
        "it has format version {0}, this program reads up to {VERSION}: upgrade this node first"
    )]
    Version(u16),
    #[error("it belongs to {0}")]
    OtherShard(ShardId),
    #[error("damaged: {0}")]
    Damaged(&'static str),
    #[error("{0}. {REMEDY}")]
    Unreadable(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// One piece of the shard's state, covering a range of streams, preceded by the log entries that
/// were applied since the previous piece was exported.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Frame {
    pub(crate) entries: Vec<(WirePosition, Bytes)>,
    /// Last applied entry when the piece was exported.
    pub(crate) applied: Option<WirePosition>,
    pub(crate) membership: WireStoredMembership,
    /// End of the stream range that the piece covers; `None` in the last frame.
    pub(crate) last: Option<StreamId>,
    pub(crate) piece: Bytes,
}

impl Frame {
    pub(crate) fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.applied.map(Into::into),
            last_membership: self.membership.clone().into(),
        }
    }

    pub(crate) fn decode(block: &[u8]) -> Result<Self, SnapshotFileError> {
        let invalid = || SnapshotFileError::Unreadable("a frame cannot be decoded".into());
        let (size, packed) = lz4_flex::block::uncompressed_size(block).map_err(|_| invalid())?;
        if size / MAX_RATIO > packed.len() {
            return Err(invalid());
        }
        let bytes = lz4_flex::block::decompress(packed, size).map_err(|_| invalid())?;
        rmp_serde::from_slice(&bytes).map_err(|_| invalid())
    }
}

pub(crate) fn encode_header(version: u16, shard: ShardId) -> Bytes {
    let mut header = [&MAGIC[..], &version.to_le_bytes(), &shard.0.to_le_bytes()].concat();
    let checksum = xxh3_64(&header);
    header.extend(checksum.to_le_bytes());
    header.into()
}

/// Writes frames to a file.
pub(crate) struct Writer<'a> {
    file: &'a dyn SnapshotFile,
    checksum: u64,
}

impl<'a> Writer<'a> {
    pub(crate) async fn start(shard: ShardId, file: &'a dyn SnapshotFile) -> io::Result<Self> {
        file.append(encode_header(VERSION, shard)).await?;
        Ok(Self {
            file,
            checksum: shard.0.into(),
        })
    }

    pub(crate) async fn write(&mut self, frame: &Frame) -> io::Result<()> {
        let bytes = run_blocking(|| self.encode(frame))?;
        self.file.append(bytes).await
    }

    fn encode(&mut self, frame: &Frame) -> io::Result<Bytes> {
        let bytes = rmp_serde::to_vec(frame).map_err(io::Error::other)?;
        if bytes.len() > i32::MAX as usize {
            return Err(io::Error::other(
                "one piece of a snapshot takes more than 2 GiB; lower limits.max_index",
            ));
        }
        let block = lz4_flex::block::compress_prepend_size(&bytes);
        self.checksum = xxh3_64_with_seed(&block, self.checksum);
        Ok([
            &(block.len() as u32).to_le_bytes()[..],
            &self.checksum.to_le_bytes(),
            &block,
        ]
        .concat()
        .into())
    }
}

/// Reads the frames of a file in order.
pub(crate) struct Reader<'a> {
    file: &'a dyn SnapshotFile,
    offset: u64,
    checksum: u64,
}

impl<'a> Reader<'a> {
    pub(crate) async fn start(
        shard: ShardId,
        file: &'a dyn SnapshotFile,
    ) -> Result<Self, SnapshotFileError> {
        let mut reader = Self {
            file,
            offset: 0,
            checksum: shard.0.into(),
        };
        let header = reader.take(HEADER_BYTES).await?;
        let Some(mut fields) = header.strip_prefix(MAGIC) else {
            return Err(SnapshotFileError::NotASnapshot);
        };
        let version = fields.get_u16_le();
        let found = ShardId(fields.get_u16_le());
        if header != encode_header(version, found) {
            return Err(SnapshotFileError::Damaged("wrong checksum in the header"));
        }
        if version != VERSION {
            return Err(SnapshotFileError::Version(version));
        }
        if found != shard {
            return Err(SnapshotFileError::OtherShard(found));
        }
        Ok(reader)
    }

    /// Returns the next frame for [`Frame::decode`], with its checksum verified.
    pub(crate) async fn next_block(&mut self) -> Result<Bytes, SnapshotFileError> {
        let mut header = self.take(FRAME_HEADER_BYTES).await?;
        let block = self.take(header.get_u32_le() as usize).await?;
        self.checksum = xxh3_64_with_seed(&block, self.checksum);
        if self.checksum == header.get_u64_le() {
            Ok(block)
        } else {
            Err(SnapshotFileError::Damaged("wrong checksum"))
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.offset == self.file.size()
    }

    async fn take(&mut self, len: usize) -> Result<Bytes, SnapshotFileError> {
        if len as u64 > self.file.size() - self.offset {
            return Err(SnapshotFileError::Damaged("truncated"));
        }
        let bytes = self.file.read(self.offset, len).await?;
        self.offset += len as u64;
        Ok(bytes)
    }
}

/// Decodes the frames of a file, and passes them to `visit` in order. `visit` may block.
pub(crate) async fn for_each_frame(
    shard: ShardId,
    file: &dyn SnapshotFile,
    mut visit: impl FnMut(Frame) -> Result<(), SnapshotFileError>,
) -> Result<(), SnapshotFileError> {
    let mut reader = Reader::start(shard, file).await?;
    while !reader.is_done() {
        let block = reader.next_block().await?;
        run_blocking(|| visit(Frame::decode(&block)?))?;
    }
    Ok(())
}

/// Verifies all checksums and returns the snapshot's position and membership. Decodes only the last
/// frame.
pub(crate) async fn verify(
    shard: ShardId,
    file: &dyn SnapshotFile,
) -> Result<SnapshotMeta, SnapshotFileError> {
    let mut reader = Reader::start(shard, file).await?;
    let mut block = reader.next_block().await?;
    while !reader.is_done() {
        block = reader.next_block().await?;
    }
    let frame = run_blocking(|| Frame::decode(&block))?;
    if frame.last.is_some() {
        Err(SnapshotFileError::Damaged("truncated"))
    } else {
        Ok(frame.meta())
    }
}
