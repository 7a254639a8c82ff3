//! Decodes event batches. One tolerant decoder handles every schema that vLLM and SGLang have published, and the
//! variant of Mooncake's store. It makes a single pass over the bytes, because decoding tokens is the busiest loop of
//! ingest. Unusable events are skipped and counted; unknown fields are ignored.

mod error;
mod event;
mod hashes;
mod identity;
mod reader;

#[cfg(test)]
mod decode_test;
#[cfg(test)]
mod mooncake_test;
#[cfg(test)]
mod vectors_test;

use kvindex_core::command::{Change, Changes};
use kvindex_core::engine::EngineProfile;
use kvindex_core::hash::BlockHasher;
use kvindex_core::{DpRank, EventBatch, KvEvent};

pub use error::{DecodeError, SkipReason};
use event::DecodedEvent;
use reader::MsgpackReader;

use super::limits::MAX_PAYLOAD_BYTES;

/// A decoded batch, with counts of skipped events.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct DecodedBatch {
    /// The decoded events, in order.
    pub batch: EventBatch,
    /// Events of a type that is unknown, or not about KV blocks.
    pub unknown_events: u32,
    /// Type of the first of them; empty if it has none.
    pub unknown_type: Option<String>,
    /// Skipped events of known types.
    pub skipped: SkippedEvents,
    /// Error in the first of them.
    pub skip_error: Option<DecodeError>,
    /// `BlockStored` events kept with their engine hashes only, because their tokens or extra keys have an unsupported
    /// form (negative IDs, unknown extra keys).
    pub events_without_tokens: u32,
}

/// Number of skipped events, by reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SkippedEvents {
    /// A block hash of unknown width.
    pub hash_width: u32,
    /// A block size over [`kvindex_core::limits::MAX_BLOCK_SIZE`].
    pub block_size: u32,
    /// A field of a wrong kind or range.
    pub malformed: u32,
}

impl DecodedBatch {
    /// Hashes the batch's blocks and returns the changes for the index. Adds [`Change::Unreadable`] if an event was
    /// skipped, because its effect is unknown and answers must be marked as uncertain.
    #[must_use]
    pub fn hash_tokens(&self, engine: &EngineProfile, hasher: &mut BlockHasher) -> Changes {
        let mut changes = self.batch.hash_tokens(engine, hasher);
        if self.skipped.total() > 0 {
            changes.push(Change::Unreadable);
        }
        changes
    }
}

impl SkippedEvents {
    /// Returns the total of all reasons.
    #[must_use]
    pub fn total(&self) -> u32 {
        self.hash_width + self.block_size + self.malformed
    }

    fn count(&mut self, reason: SkipReason) {
        match reason {
            SkipReason::HashWidth => self.hash_width += 1,
            SkipReason::BlockSize => self.block_size += 1,
            SkipReason::Malformed => self.malformed += 1,
        }
    }
}

/// Decodes the payload of one event batch.
///
/// # Errors
/// If the payload as a whole is unusable: too large, truncated, not a batch, with a length beyond its end, or with an
/// event of more than `MAX_BLOCKS_PER_EVENT` blocks. Does not panic on any input.
pub fn decode(payload: &[u8]) -> Result<DecodedBatch, DecodeError> {
    if payload.len() > MAX_PAYLOAD_BYTES {
        return Err(DecodeError::PayloadTooLarge {
            len: payload.len(),
            limit: MAX_PAYLOAD_BYTES,
        });
    }
    let mut reader = MsgpackReader::new(payload);
    let Some(fields) = reader.array("batch")? else {
        return Err(reader.wrong_kind("batch", "an array"));
    };
    if fields < 2 {
        return Err(DecodeError::TooFew {
            field: "batch",
            len: fields,
            least: 2,
        });
    }
    let mut decoded = DecodedBatch::default();
    decoded.batch.engine_time_ms = engine_time_ms(&mut reader)?;
    read_events(&mut reader, &mut decoded)?;
    if fields > 2 {
        decoded.batch.dp_rank = rank(&mut reader)?;
    }
    for _ in 3..fields {
        reader.skip("batch")?;
    }
    match reader.remaining() {
        0 => Ok(decoded),
        len => Err(DecodeError::TrailingBytes { len }),
    }
}

/// Reads the engine's time in milliseconds. Engines send seconds as a float, Mooncake's store sends integer
/// milliseconds. A wrong guess is harmless, because no match depends on this time.
fn engine_time_ms(reader: &mut MsgpackReader<'_>) -> Result<u64, DecodeError> {
    const FIELD: &str = "ts";
    // Seconds since 1970 reach this in the year 5138, milliseconds did in 1973.
    const MILLISECONDS_FROM: f64 = 1e11;
    let time = match (reader.float(FIELD)?, reader.nil()) {
        (Some(time), _) => time,
        (None, true) => return Ok(0),
        (None, false) => match reader.int(FIELD)? {
            Some(time) => time as f64,
            None => {
                reader.skip(FIELD)?;
                return Ok(0);
            }
        },
    };
    let ms = if time < MILLISECONDS_FROM {
        time * 1000.0
    } else {
        time
    };
    Ok(ms as u64) // saturates; NaN and negative times become 0, "unknown"
}

fn rank(reader: &mut MsgpackReader<'_>) -> Result<Option<DpRank>, DecodeError> {
    const FIELD: &str = "data_parallel_rank";
    match reader.int(FIELD)? {
        Some(rank) => Ok(u32::try_from(rank).ok().map(DpRank)),
        None => reader.skip(FIELD).map(|()| None),
    }
}

/// Returns the data-parallel rank of a batch, or `None` if it has none or cannot be read. Skips the events.
pub(super) fn rank_of(payload: &[u8]) -> Option<DpRank> {
    let mut reader = MsgpackReader::new(payload);
    if reader.array("batch").ok()?? < 3 {
        return None;
    }
    reader.skip("ts").ok()?;
    reader.skip("events").ok()?;
    rank(&mut reader).ok()?
}

fn read_events(
    reader: &mut MsgpackReader<'_>,
    decoded: &mut DecodedBatch,
) -> Result<(), DecodeError> {
    let Some(count) = reader.array("events")? else {
        return Err(reader.wrong_kind("events", "an array"));
    };
    for _ in 0..count {
        let start = *reader;
        match event::read(reader) {
            Ok(DecodedEvent {
                event: Some(event),
                tokens_known,
                ..
            }) => {
                decoded.batch.events.push(event);
                decoded.events_without_tokens += u32::from(!tokens_known);
            }
            Ok(DecodedEvent {
                event: None, name, ..
            }) => {
                decoded.unknown_events += 1;
                decoded.unknown_type.get_or_insert_with(|| name.to_owned());
            }
            Err(error) => {
                let Some(reason) = error.skip_reason() else {
                    return Err(error);
                };
                *reader = start;
                reader.skip("event")?;
                decoded.skipped.count(reason);
                decoded.skip_error.get_or_insert(error);
            }
        }
    }
    Ok(())
}

/// Returns the number of blocks that a batch changes.
#[must_use]
pub fn blocks_of(batch: &EventBatch) -> usize {
    batch
        .events
        .iter()
        .map(|event| match event {
            KvEvent::BlockStored(stored) => stored.block_hashes.len(),
            KvEvent::BlockRemoved(removed) => removed.block_hashes.len(),
            _ => 1,
        })
        .sum()
}
