//! The messages of a replay, in which an engine resends its buffered batches from a sequence number on.

use std::sync::Arc;

use kvindex_core::{BatchSeq, StreamId};

use super::request::Message;
use super::sequence_frame;
use super::watchdog::MeteredSocket;
use crate::link::ReplayMessage;

/// Sequence number of the end marker.
const END_SEQ: u64 = u64::MAX;
/// Capacity of a replay's receive queue in messages, the same as the engine's send queue. Batches
/// that the engine drops because both are full are requested again.
const QUEUED_BATCHES: i32 = 1000;

/// Returns the request for all batches from `from` on.
pub(super) fn message(stream: &StreamId, from: BatchSeq) -> Message {
    Message {
        label: format!("replay of {stream}"),
        frame: from.0.to_be_bytes().into(),
        queued_replies: QUEUED_BATCHES,
    }
}

/// Returns the next message without blocking.
pub(super) fn next_message(socket: &MeteredSocket) -> zmq::Result<ReplayMessage> {
    let Some(frames) = socket.receive()?.filter(|_| !socket.has_discarded()) else {
        return Ok(if socket.was_cut() {
            ReplayMessage::Cut
        } else {
            ReplayMessage::WouldBlock
        });
    };
    // The empty delimiter is followed by 2 or 3 frames; the sequence number is always the last but
    // one.
    let ([delimiter, seq, payload] | [delimiter, _, seq, payload]) = &frames[..] else {
        return Ok(ReplayMessage::Invalid);
    };
    Ok(match sequence_frame::number(seq) {
        _ if !delimiter.is_empty() => ReplayMessage::Invalid,
        Some(END_SEQ) if payload.is_empty() => ReplayMessage::End,
        Some(END_SEQ) | None => ReplayMessage::Invalid,
        Some(seq) => ReplayMessage::Batch(seq, Arc::from(&**payload)),
    })
}
