//! The messages of an engine's snapshot socket.

use std::sync::Arc;

use kvindex_core::StreamId;

use super::request::Message;
use super::watchdog::MeteredSocket;
use crate::link::{SnapshotReply, SnapshotRequest};

/// Capacity of the receive queue in chunks. The engine waits while it is full, so it can be small.
const QUEUED_CHUNKS: i32 = 8;

pub(super) fn message(stream: &StreamId, request: SnapshotRequest) -> Message {
    let word = match request {
        SnapshotRequest::Cursor => "cursor",
        SnapshotRequest::Blocks => "snapshot",
    };
    Message {
        label: format!("snapshot of {stream}"),
        frame: word.into(),
        queued_replies: QUEUED_CHUNKS,
    }
}

/// Returns the next message without blocking.
pub(super) fn next_reply(socket: &MeteredSocket) -> zmq::Result<SnapshotReply> {
    let Some(frames) = socket.receive()?.filter(|_| !socket.has_discarded()) else {
        return Ok(if socket.was_cut() {
            SnapshotReply::Cut
        } else {
            SnapshotReply::WouldBlock
        });
    };
    Ok(match &frames[..] {
        [delimiter, header, chunk @ ..] if delimiter.is_empty() && chunk.len() <= 1 => {
            let chunk = chunk.first().map(|chunk| Arc::from(&**chunk));
            SnapshotReply::Frames(Arc::from(&**header), chunk)
        }
        _ => SnapshotReply::Invalid,
    })
}
