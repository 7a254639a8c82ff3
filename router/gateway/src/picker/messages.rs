//! Reads and writes the gRPC messages of an `ext_proc` stream.
//!
//! tonic is not used here, because it neither exposes the memory of a partially received message
//! nor allows a check before decoding. Source: gRPC's PROTOCOL-HTTP2.md.

use axum::body::{Body, BodyDataStream};
use bytes::BufMut;
use futures_util::StreamExt;
use prost::Message;

use super::body_start::{BodyStart, MAX_START_BYTES};
use super::wire::{BodyFields, ProcessingRequest, ProcessingResponse};
use crate::block_buffer::BlockBuffer;
use crate::refusal::{MAX_BODY, Refusal, RefusalReason};

/// Size of the gRPC prefix: a compression flag and the message length.
pub(super) const PREFIX_BYTES: usize = 5;
/// Maximum size of a message, excluding its body chunk. Decoding can expand this part a
/// hundredfold. Envoy allows 60 KiB of headers by default, and a gateway's list of 5,000 allowed
/// endpoints takes 125 KiB.
pub(super) const MAX_STRUCTURE_BYTES: usize = 256 << 10;
/// An incomplete body chunk is forwarded once this much of it has arrived. Envoy sends chunks of up
/// to 1 MiB.
const PART_BYTES: usize = 16 << 10;

/// Decodes the messages from the gateway.
pub(super) struct MessageReader {
    /// The incoming byte stream. `None` after its end or first error.
    body: Option<BodyDataStream>,
    /// The bytes that follow those in `buffer`.
    arriving: BlockBuffer,
    buffer: Vec<u8>,
    /// Bytes at the start of the buffer that have been decoded.
    decoded: usize,
}

impl MessageReader {
    pub(super) fn new(body: Body) -> Self {
        Self {
            body: Some(body.into_data_stream()),
            arriving: BlockBuffer::default(),
            buffer: Vec::new(),
            decoded: 0,
        }
    }

    /// Returns true if no more bytes will arrive.
    pub(super) fn has_ended(&self) -> bool {
        self.body.is_none()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.buffer.capacity() + self.arriving.memory_bytes()
    }

    /// Waits for more bytes, or for the end. Never returns after the end. Cancel safe.
    pub(super) async fn read(&mut self) {
        let Some(body) = &mut self.body else {
            return std::future::pending().await;
        };
        // Yield regularly, so that a sender that never pauses cannot keep the task from noticing
        // that it should stop.
        tokio::task::coop::consume_budget().await;
        match body.next().await {
            Some(Ok(data)) => self.arriving.push(&data),
            Some(Err(_)) | None => self.body = None,
        }
    }

    /// Returns the next complete message, or else the received part of a large body chunk as a
    /// separate message. The message shares no memory with the buffer.
    pub(super) fn next_message(&mut self) -> Result<Option<ProcessingRequest>, Refusal> {
        let Some(length) = self.buffer_next_message()? else {
            return Ok(self.split_off_part());
        };
        let message = decode(&self.buffer[self.decoded..][PREFIX_BYTES..length]);
        self.decoded += length;
        if 2 * self.decoded >= self.buffer.len() {
            // Allocate a new buffer, because the old one may have grown for a large message.
            self.buffer = self.buffer[self.decoded..].to_vec();
            self.decoded = 0;
        }
        message.map(Some)
    }

    /// Returns the received part of an incomplete body chunk, and rewrites the buffered message to
    /// cover only the remainder.
    fn split_off_part(&mut self) -> Option<ProcessingRequest> {
        let rest = &self.buffer[self.decoded..];
        let arrived_bytes = rest.len() + self.arriving.len();
        if arrived_bytes < PART_BYTES {
            return None;
        }
        if rest.len() < MAX_START_BYTES {
            self.buffer = self.arriving.take_after(rest);
            self.decoded = 0;
        }
        let rest = &self.buffer[self.decoded..];
        let start = BodyStart::read(rest)?;
        let next_start = start.encode_without(arrived_bytes - start.encoded_bytes)?;
        let part = self.arriving.take_after(&rest[start.encoded_bytes..]);
        self.buffer = next_start;
        self.decoded = 0;
        Some(start.message_with(part.into()))
    }

    /// Returns the length of the next message with its prefix, once all of it is in `buffer`.
    fn buffer_next_message(&mut self) -> Result<Option<usize>, Refusal> {
        loop {
            let rest = &self.buffer[self.decoded..];
            let needed = PREFIX_BYTES + rest.first_chunk().map_or(Ok(0), announced_length)?;
            if rest.len() >= needed {
                return Ok(Some(needed));
            }
            if rest.len() + self.arriving.len() < needed {
                return Ok(None);
            }
            self.buffer = self.arriving.take_after(rest);
            self.decoded = 0;
        }
    }
}

fn announced_length(&[is_compressed, length @ ..]: &[u8; PREFIX_BYTES]) -> Result<usize, Refusal> {
    if is_compressed != 0 {
        return Err(invalid("compression is not supported"));
    }
    let length = u32::from_be_bytes(length) as usize;
    if length > MAX_BODY + MAX_STRUCTURE_BYTES {
        Err(Refusal::body_too_large())
    } else {
        Ok(length)
    }
}

fn decode(encoded: &[u8]) -> Result<ProcessingRequest, Refusal> {
    if encoded.len() > MAX_STRUCTURE_BYTES {
        let BodyFields {
            request_body,
            response_body,
        } = BodyFields::decode(encoded).map_err(invalid)?;
        if encoded.len() - request_body.len() - response_body.len() > MAX_STRUCTURE_BYTES {
            let message =
                format!("headers and metadata exceed the limit of {MAX_STRUCTURE_BYTES} bytes");
            return Err(Refusal::new(RefusalReason::HeadersTooLarge, message));
        }
    }
    ProcessingRequest::decode(encoded).map_err(invalid)
}

fn invalid(cause: impl std::fmt::Display) -> Refusal {
    Refusal::new(
        RefusalReason::GatewayMessage,
        format!("the gateway sent an invalid ext_proc message: {cause}"),
    )
}

/// Appends a message for the gateway to `buffer`.
pub(super) fn write(message: &ProcessingResponse, buffer: &mut Vec<u8>) {
    let length = message.encoded_len();
    buffer.reserve(PREFIX_BYTES + length);
    buffer.put_u8(0);
    buffer.put_u32(length as u32);
    // Encoding into a `Vec` cannot fail.
    let _ = message.encode(buffer);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::picker::wire::HttpBody;
    use crate::picker::wire::processing_request::Request as Incoming;
    use bytes::Bytes;
    use std::convert::Infallible;

    #[tokio::test]
    async fn large_piece_passes_in_parts_and_only_the_last_one_ends_the_body() {
        let text: Bytes = (0..100_000_u32).map(|index| (index % 251) as u8).collect();
        let message = ProcessingRequest {
            request: Some(Incoming::ResponseBody(HttpBody {
                body: text.clone(),
                end_of_stream: true,
            })),
            ..Default::default()
        };
        let length = (message.encoded_len() as u32).to_be_bytes();
        let encoded = [&[0][..], &length, &message.encode_to_vec()].concat();
        // The last two sizes cut just after the text, and within the field that follows it.
        for size in [3, 7, 1000, PART_BYTES, encoded.len() - 2, encoded.len() - 1] {
            let frames: Vec<_> = encoded.chunks(size).map(Bytes::copy_from_slice).collect();
            let frames = futures_util::stream::iter(frames).map(Ok::<_, Infallible>);
            let mut reader = MessageReader::new(Body::from_stream(frames));
            let mut passed = Vec::new();
            let mut has_body_ended = false;
            while !reader.has_ended() {
                reader.read().await;
                while let Some(part) = reader.next_message().unwrap() {
                    let Some(Incoming::ResponseBody(part)) = part.request else {
                        panic!("{size}")
                    };
                    assert!(!has_body_ended, "{size}");
                    has_body_ended = part.end_of_stream;
                    passed.extend_from_slice(&part.body);
                }
                assert!(
                    size > PART_BYTES || reader.memory_bytes() < 4 * PART_BYTES,
                    "{size}"
                );
            }
            assert!(has_body_ended && passed == text, "{size}");
        }
    }
}
