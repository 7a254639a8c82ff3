//! Reads and rewrites the start of a gRPC message that carries a body chunk (a *piece*), so that
//! the chunk can be forwarded in parts.
//!
//! prost decodes only whole messages, and waiting for those would cost each stream up to 1 MiB.
//! Protobuf writes such a message as follows, where the lengths after the tags are varints:
//!
//! ```text
//! 0, message length (4 bytes), tag of the piece, piece length, tag of `body`, body length, body, further fields
//! ```
//!
//! Removing the first bytes of the body only requires updating these three lengths.

use bytes::{Buf, BufMut, Bytes};
use prost::{decode_length_delimiter, encode_length_delimiter, length_delimiter_len};

use super::messages::PREFIX_BYTES;
use super::wire::processing_request::Request as Incoming;
use super::wire::{HttpBody, ProcessingRequest};

/// The tags of `request_body` and `response_body` in a `ProcessingRequest`, and of `body` in an
/// `HttpBody`.
const REQUEST_BODY_TAG: u8 = (4 << 3) | LENGTH_DELIMITED;
const RESPONSE_BODY_TAG: u8 = (5 << 3) | LENGTH_DELIMITED;
const BODY_TAG: u8 = (1 << 3) | LENGTH_DELIMITED;
const LENGTH_DELIMITED: u8 = 2;
/// Maximum size of a `BodyStart` on the wire: the gRPC prefix, and two tags with the longest
/// varints.
pub(super) const MAX_START_BYTES: usize = PREFIX_BYTES + 2 * (1 + 10);

/// The framing of a message up to the first byte of its body.
#[derive(Debug)]
pub(super) struct BodyStart {
    /// The encoded length of the framing.
    pub(super) encoded_bytes: usize,
    tag: u8,
    body_bytes: usize,
    /// The lengths of the fields that follow the body in the piece, and of those that follow the
    /// piece in the message.
    bytes_after_body: usize,
    bytes_after_piece: usize,
}

impl BodyStart {
    /// Parses the start of a message. Returns `None` if the message does not begin with a body
    /// chunk.
    pub(super) fn read(message: &[u8]) -> Option<Self> {
        let mut rest = message.strip_prefix(&[0])?;
        let message_bytes = rest.try_get_u32().ok()? as usize;
        let tag = rest.try_get_u8().ok()?;
        if tag != REQUEST_BODY_TAG && tag != RESPONSE_BODY_TAG {
            return None;
        }
        let piece_bytes = decode_length_delimiter(&mut rest).ok()?;
        let piece_offset = message.len() - rest.len();
        rest = rest.strip_prefix(&[BODY_TAG])?;
        let body_bytes = decode_length_delimiter(&mut rest).ok()?;
        let body_offset = message.len() - rest.len();
        let message_end = PREFIX_BYTES + message_bytes;
        let piece_end = piece_offset.checked_add(piece_bytes)?;
        let body_end = body_offset.checked_add(body_bytes)?;
        Some(Self {
            encoded_bytes: body_offset,
            tag,
            body_bytes,
            bytes_after_body: piece_end.checked_sub(body_end)?,
            bytes_after_piece: message_end.checked_sub(piece_end)?,
        })
    }

    /// Encodes the start of the message with the first `part_bytes` of the body removed. Returns
    /// `None` if no body would remain.
    pub(super) fn encode_without(&self, part_bytes: usize) -> Option<Vec<u8>> {
        if part_bytes >= self.body_bytes {
            return None;
        }
        let body_bytes = self.body_bytes - part_bytes;
        let piece_bytes = field_bytes(body_bytes) + self.bytes_after_body;
        let message_bytes = field_bytes(piece_bytes) + self.bytes_after_piece;
        let mut start = vec![0];
        start.put_u32(message_bytes as u32);
        start.put_u8(self.tag);
        encode_length_delimiter(piece_bytes, &mut start).ok()?;
        start.put_u8(BODY_TAG);
        encode_length_delimiter(body_bytes, &mut start).ok()?;
        Some(start)
    }

    /// Wraps a non-final part of the body in a message of the same kind.
    pub(super) fn message_with(&self, part: Bytes) -> ProcessingRequest {
        let piece = HttpBody {
            body: part,
            end_of_stream: false,
        };
        let request = if self.tag == REQUEST_BODY_TAG {
            Incoming::RequestBody(piece)
        } else {
            Incoming::ResponseBody(piece)
        };
        ProcessingRequest {
            request: Some(request),
            ..Default::default()
        }
    }
}

/// Returns the encoded size of a field, including its tag and length.
fn field_bytes(value_bytes: usize) -> usize {
    1 + length_delimiter_len(value_bytes) + value_bytes
}
