//! Decodes the event batches of engines, for programs that receive the messages themselves.
//!
//! An engine publishes each batch as a ZeroMQ message of three frames: a topic, the batch's number
//! as 8 bytes in big-endian order, and a payload. Pass the payload to [`decode()`], and the result
//! with the number to [`KvIndex::apply_batch`](kvindex_core::KvIndex::apply_batch). An
//! [`Ingest`](crate::Ingest) does all this itself.
//!
//! # Format
//!
//! The payload is [MessagePack](https://msgpack.org): the array
//! `[time, events, data_parallel_rank]`, to which an engine with snapshots appends its publisher's
//! id. Each event is a `BlockStored`, `BlockRemoved` or
//! `AllBlocksCleared`. Depending on the release, it is an array that begins with that name, or a
//! map that has it under `type`.
//!
//! The engines' code is the only specification: `vllm/distributed/kv_events.py` in vLLM, and
//! `sglang/srt/disaggregation/kv_events.py` in SGLang. One decoder reads the schemas of all their
//! supported releases, and the variant of Mooncake's store. It ignores fields that it does not
//! know.

mod error;
mod event;
mod hashes;
mod identity;
mod reader;
pub(crate) mod snapshot;

#[cfg(test)]
mod decode_test;
#[cfg(test)]
mod mooncake_test;
#[cfg(test)]
mod tensorrt_test;
#[cfg(test)]
mod vectors_test;

use kvindex_core::{DpRank, EventBatch};

pub use error::DecodeError;
pub(crate) use error::DecodeErrorKind;
use error::SkipReason;
use event::{DecodedEvent, Owners};
use reader::MsgpackReader;

use super::limits::MAX_PAYLOAD_BYTES;

/// The result of [`decode()`]: a batch for the index, and counts of the events that are not in it.
#[derive(Debug, Clone, PartialEq, Default)]
#[non_exhaustive]
pub struct DecodedBatch {
    /// The decoded events, in order.
    pub batch: EventBatch,
    /// Number of events of a type that is unknown, or not about KV blocks. They are left out.
    pub unknown_events: u32,
    /// Type of the first unknown event; empty if it has none.
    pub unknown_type: Option<String>,
    /// Events of known types that could not be read. If there are any,
    /// [`EventBatch::has_unreadable_events`] is set, so that the index marks this engine rank as
    /// suspect: its matches may be wrong.
    pub skipped: SkippedEvents,
    /// The error in the first skipped event.
    pub skip_error: Option<DecodeError>,
    /// Number of `BlockStored` events that are kept with their engine hashes only, because their
    /// tokens or extra keys have an unsupported form (negative IDs, unknown extra keys).
    pub events_without_tokens: u32,
}

/// Number of skipped events, by reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct SkippedEvents {
    /// A block hash of unknown width.
    pub hash_width: u32,
    /// A field of a wrong kind or range.
    pub malformed: u32,
}

impl SkippedEvents {
    /// Returns the total of all reasons.
    #[must_use]
    pub fn total(&self) -> u32 {
        self.hash_width + self.malformed
    }

    fn count(&mut self, reason: SkipReason) {
        match reason {
            SkipReason::HashWidth => self.hash_width += 1,
            SkipReason::Malformed => self.malformed += 1,
        }
    }
}

/// Decodes the payload of one event batch, in the [format](self#format) of vLLM or SGLang.
///
/// An event that cannot be read does not fail the batch: it is [skipped and
/// counted](DecodedBatch::skipped).
///
/// Time and memory are O(payload), whatever lengths the payload claims. No input causes a panic.
///
/// # Errors
///
/// Returns an error if the payload as a whole is unusable: it is larger than 64 MiB, is truncated,
/// is not a batch, has bytes after the batch, or has an event with more blocks than the
/// [limit](kvindex_core::limits::MAX_BLOCKS_PER_EVENT). In that case, skip the batch without
/// applying a substitute. The index then detects the gap from the next batch's number.
///
/// # Examples
///
/// ```
/// use kvindex_core::{BatchSeq, DpRank, KvIndex, Query, StreamId, WorkerId, WorkerSpec};
/// use kvindex_ingest::decode::decode;
///
/// // The engine cached the tokens 1 to 8 in two blocks of 4, and calls these blocks 11 and 12:
/// // [0, [["BlockStored", [11, 12], null, [1, 2, 3, 4, 5, 6, 7, 8], 4, null]], 0]
/// let payload = b"\x93\x00\x91\x96\xabBlockStored\x92\x0b\x0c\xc0\x98\x01\x02\x03\x04\x05\x06\x07\x08\x04\xc0\x00";
/// let decoded = decode(payload)?;
/// assert_eq!(decoded.batch.events.len(), 1);
/// assert_eq!(decoded.skipped.total(), 0);
///
/// let index = KvIndex::default();
/// let worker = WorkerId::new("vllm-0")?;
/// index.register(WorkerSpec::new(worker.clone(), "llama"))?;
/// let stream = StreamId { worker, dp_rank: DpRank(0) };
/// index.apply_batch(&stream, BatchSeq(0), &decoded.batch)?;
///
/// let found = index.find(&Query::tokens("llama", &[1, 2, 3, 4, 5, 6, 7, 8, 9]))?;
/// assert_eq!(found.workers[0].matched_tokens, 8);
///
/// // A truncated payload is an error.
/// assert!(decode(&payload[..20]).is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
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
    let has_snapshots = snapshot::split_publisher(payload).1.is_some();
    let owners = if has_snapshots {
        Owners::AreTiers
    } else {
        Owners::Ignored
    };
    read_events(&mut reader, owners, &mut decoded)?;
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

/// Reads the batch's timestamp, in milliseconds. Engines send seconds as a float, Mooncake's store
/// sends integer milliseconds. The unit is guessed from the magnitude. A wrong guess is harmless,
/// because no query's match depends on this time.
fn engine_time_ms(reader: &mut MsgpackReader<'_>) -> Result<u64, DecodeError> {
    const FIELD: &str = "ts";
    // Smaller timestamps are read as seconds, larger ones as milliseconds. This value is the year
    // 5138 as Unix seconds, and 1973 as Unix milliseconds.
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

/// Returns the data-parallel rank of a batch, or `None` if it has none or cannot be read. Skips the
/// events.
pub(super) fn parse_rank(payload: &[u8]) -> Option<DpRank> {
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
    owners: Owners,
    decoded: &mut DecodedBatch,
) -> Result<(), DecodeError> {
    let Some(count) = reader.array("events")? else {
        return Err(reader.wrong_kind("events", "an array"));
    };
    for _ in 0..count {
        let start = *reader;
        match event::read(reader, owners) {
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
                decoded.batch.has_unreadable_events = true;
                decoded.skipped.count(reason);
                decoded.skip_error.get_or_insert(error);
            }
        }
    }
    Ok(())
}
