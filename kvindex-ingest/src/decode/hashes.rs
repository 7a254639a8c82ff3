//! Decodes block hashes: signed or unsigned integers, or byte strings.

use kvindex_core::EngineBlockHash;
use kvindex_core::limits::MAX_BLOCKS_PER_EVENT;

use super::error::DecodeError;
use super::reader::MsgpackReader;

/// Reads one hash. Negative integers, as sent by SGLang and old vLLM releases, are converted to
/// unsigned 64 bits.
pub(super) fn hash(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
) -> Result<EngineBlockHash, DecodeError> {
    if let Some(value) = reader.int(field)? {
        // The wire format limits the value to -2^63..2^64, so the low 64 bits contain all of it.
        return Ok(EngineBlockHash(value as u64));
    }
    if let Some(bytes) = reader.binary(field)? {
        let width = bytes.len();
        return EngineBlockHash::from_bytes(bytes).ok_or(DecodeError::HashWidth { field, width });
    }
    reader.peek(field)?;
    Err(DecodeError::HashWidth { field, width: 0 })
}

/// Reads a hash or nil.
pub(super) fn optional_hash(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
) -> Result<Option<EngineBlockHash>, DecodeError> {
    if reader.nil() {
        Ok(None)
    } else {
        hash(reader, field).map(Some)
    }
}

/// Reads a list of at most `MAX_BLOCKS_PER_EVENT` hashes.
pub(super) fn hash_list(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
) -> Result<Vec<EngineBlockHash>, DecodeError> {
    if reader.nil() {
        return Ok(Vec::new());
    }
    let Some(count) = reader.array(field)? else {
        return Err(reader.wrong_kind(field, "an array"));
    };
    if count > MAX_BLOCKS_PER_EVENT {
        return Err(DecodeError::TooManyBlocks {
            field,
            count,
            limit: MAX_BLOCKS_PER_EVENT,
        });
    }
    let mut hashes = Vec::with_capacity(count);
    for _ in 0..count {
        hashes.push(hash(reader, field)?);
    }
    Ok(hashes)
}
