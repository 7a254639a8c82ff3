//! Byte format of a shard's snapshot, on disk and when sent to a node that is too far behind.
//!
//! Layout, little-endian: `KVXSHARD`, version (u16), shard (u16), length of the head (u32), head as msgpack (last
//! applied position, membership), number of pieces (u32), pieces, XXH3-64 of all bytes before it (u64). A piece is its
//! uncompressed length (u32), its compressed length (u32), and its bytes as an LZ4 block.

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::ids::ShardId;
use super::raft::SnapshotMeta;
use super::wire::{WirePosition, WireStoredMembership};

const MAGIC: &[u8; 8] = b"KVXSHARD";
const VERSION: u16 = 1;
/// Largest uncompressed piece, in bytes. Limits the memory that a damaged length can make the reader allocate.
const MAX_PIECE: usize = 1 << 30;

/// Why bytes are not a usable snapshot of a shard.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ContainerError {
    /// Not a shard snapshot.
    #[error("not a snapshot of a shard")]
    NotASnapshot,
    /// Written in an unsupported format version.
    #[error("it has format version {0}, this program reads up to {VERSION}: upgrade this node first")]
    Version(u16),
    /// Snapshot of another shard.
    #[error("it belongs to {0}")]
    OtherShard(ShardId),
    /// Truncated, or changed since it was written.
    #[error("damaged: {0}")]
    Damaged(&'static str),
}

#[derive(Serialize, Deserialize)]
struct ContainerHeader(Option<WirePosition>, WireStoredMembership);

/// Builds a snapshot piece by piece.
pub(crate) struct Packer {
    bytes: Vec<u8>,
    count_at: usize,
    count: u32,
}

impl Packer {
    pub(crate) fn new(shard: ShardId, meta: &SnapshotMeta) -> Self {
        let head = ContainerHeader(meta.last_log_id.map(Into::into), (&meta.last_membership).into());
        let head = rmp_serde::to_vec(&head).unwrap_or_default();
        let mut bytes = Vec::new();
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&shard.0.to_le_bytes());
        bytes.extend_from_slice(&(head.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&head);
        let count_at = bytes.len();
        bytes.extend_from_slice(&[0; 4]);
        Self { bytes, count_at, count: 0 }
    }

    pub(crate) fn push(&mut self, piece: &[u8]) {
        let packed = lz4_flex::block::compress(piece);
        self.bytes.extend_from_slice(&(piece.len() as u32).to_le_bytes());
        self.bytes.extend_from_slice(&(packed.len() as u32).to_le_bytes());
        self.bytes.extend_from_slice(&packed);
        self.count += 1;
    }

    pub(crate) fn finish(mut self) -> Bytes {
        self.bytes[self.count_at..self.count_at + 4].copy_from_slice(&self.count.to_le_bytes());
        let digest = xxh3_64(&self.bytes);
        self.bytes.extend_from_slice(&digest.to_le_bytes());
        self.bytes.into()
    }
}

/// Returns a snapshot's metadata and pieces.
///
/// # Errors
/// Returns an error if the bytes are not a snapshot of this shard, have an unsupported version, or are damaged.
pub(crate) fn unpack(shard: ShardId, bytes: &Bytes) -> Result<(SnapshotMeta, Vec<Bytes>), ContainerError> {
    let damaged = ContainerError::Damaged;
    let start = bytes.first_chunk::<12>().ok_or(ContainerError::NotASnapshot)?;
    if !start.starts_with(MAGIC) {
        return Err(ContainerError::NotASnapshot);
    }
    let version = u16::from_le_bytes([start[8], start[9]]);
    if version != VERSION {
        return Err(ContainerError::Version(version));
    }
    let (content, digest) = bytes.split_last_chunk::<8>().ok_or(damaged("truncated"))?;
    if u64::from_le_bytes(*digest) != xxh3_64(content) {
        return Err(damaged("wrong checksum"));
    }
    let stored_shard = ShardId(u16::from_le_bytes([start[10], start[11]]));
    if stored_shard != shard {
        return Err(ContainerError::OtherShard(stored_shard));
    }
    let mut rest = content.get(start.len()..).ok_or(damaged("truncated"))?;
    let head =
        read_u32(&mut rest).and_then(|len| read_bytes(&mut rest, len)).ok_or(damaged("truncated header"))?;
    let ContainerHeader(last, membership) =
        rmp_serde::from_slice(head).map_err(|_| damaged("invalid header"))?;
    let count = read_u32(&mut rest).ok_or(damaged("truncated"))?;
    let mut pieces = Vec::new();
    for _ in 0..count {
        let size =
            read_u32(&mut rest).filter(|size| *size <= MAX_PIECE).ok_or(damaged("a piece is too large"))?;
        let packed = read_u32(&mut rest)
            .and_then(|len| read_bytes(&mut rest, len))
            .ok_or(damaged("truncated piece"))?;
        let piece = lz4_flex::block::decompress(packed, size);
        pieces.push(piece.map_err(|_| damaged("a piece cannot be decompressed"))?.into());
    }
    if !rest.is_empty() {
        return Err(damaged("unexpected bytes after the last piece"));
    }
    let meta = SnapshotMeta { last_log_id: last.map(Into::into), last_membership: membership.into() };
    Ok((meta, pieces))
}

fn read_u32(rest: &mut &[u8]) -> Option<usize> {
    (rest.len() >= 4).then(|| rest.get_u32_le() as usize)
}

fn read_bytes<'a>(rest: &mut &'a [u8], len: usize) -> Option<&'a [u8]> {
    let (part, after) = rest.split_at_checked(len)?;
    *rest = after;
    Some(part)
}
